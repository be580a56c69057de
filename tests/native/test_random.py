"""Noise and batches from the library equal NumPy's bit for bit; otherwise NumPy draws them."""

from __future__ import annotations

import platform
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray
from watched import Gradient, WatchedFleet

from teleport_bench import RunSpec, native
from teleport_bench.algorithms import State
from teleport_bench.native import random as module
from teleport_bench.native.random import batches, normals

pytestmark = pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")
TAIL = 3.6541529


@pytest.fixture(autouse=True)
def fresh() -> Iterator[None]:
    trials = module._same_normals, module._same_batches
    for trial in trials:
        trial.cache_clear()
    yield
    for trial in trials:
        trial.cache_clear()


def stream(key: int) -> np.random.Generator:
    return np.random.Generator(np.random.Philox(key=key))


def by_numpy(key: int, shape: Any, scale: float) -> NDArray[np.float32]:
    return stream(key).standard_normal(shape, dtype=np.float32) * np.float32(scale)


def same_bits(a: NDArray[np.float32], b: NDArray[np.float32]) -> bool:
    return a.shape == b.shape and bool((a.view(np.uint32) == b.view(np.uint32)).all())


by_the_library = pytest.mark.skipif(
    not module._same_normals() and platform.machine() not in ("x86_64", "AMD64"),
    reason="the library draws normals on x86-64 alone",
)


@by_the_library
@settings(deadline=None)
@given(st.integers(0, 2**128 - 1), st.integers(0, 3000), st.floats(0, 10, width=32))
def test_any_stream_of_any_length_equals_numpy_s(key: int, n: int, scale: float) -> None:
    rng = stream(key)
    found = module._normals(rng, (n,), scale)
    assert found is not None
    assert same_bits(found, by_numpy(key, n, scale))
    np.testing.assert_equal(rng.bit_generator.state, stream(key).bit_generator.state)
    assert same_bits(normals(rng, (n,), scale, compiled=True), found)


@by_the_library
def test_millions_of_numbers_equal_numpy_s_also_in_the_tail() -> None:
    beyond = 0
    for key in range(8):
        found = module._normals(stream(key << 60), (250, 40, 100), 1.0)
        assert found is not None
        assert same_bits(found, by_numpy(key << 60, found.shape, 1.0))
        beyond += int((np.abs(found) > TAIL).sum())
    assert beyond > 1500  # of 8 million 0.026 %
    assert module._same_normals()


def altered(**changes: Any) -> np.random.Generator:
    """Return an unused stream in which these parts of the state are changed."""
    rng = stream(1)
    rng.bit_generator.state = rng.bit_generator.state | changes
    return rng


def test_a_used_stream_is_drawn_by_numpy() -> None:
    begun, half, other = stream(1), stream(1), np.random.default_rng(1)
    begun.standard_normal(1)
    half.standard_normal(1, dtype=np.float32)
    kept = altered(has_uint32=1, uinteger=12345)
    for rng in (begun, half, altered(buffer_pos=2), kept, other):
        copy = np.random.Generator(type(rng.bit_generator)())  # type: ignore[arg-type]
        copy.bit_generator.state = rng.bit_generator.state
        expected = copy.standard_normal(500, dtype=np.float32)
        assert same_bits(normals(rng, (500,), 1.0, compiled=True), expected)


def test_numpy_draws_if_the_library_differs_from_it(monkeypatch: pytest.MonkeyPatch) -> None:
    drawn = module._normals

    def other(*given: Any) -> NDArray[np.float32] | None:
        found = drawn(*given)
        if found is not None:
            found[-1:] += 1
        return found

    monkeypatch.setattr(module, "_normals", other)
    assert not module._same_normals()
    assert same_bits(normals(stream(5), (100,), 2.0, compiled=True), by_numpy(5, 100, 2.0))


def test_the_library_is_not_used_without_compile(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "library", lambda: pytest.fail("loaded"))
    assert same_bits(normals(stream(6), (9, 3), 2.0, compiled=False), by_numpy(6, (9, 3), 2.0))


def choices_of(spec: RunSpec, *, compiled: bool) -> NDArray[np.float32]:
    """Return the noise or the batches of all gradients of a run."""
    seen: list[NDArray[np.float32]] = []

    def on_round(_: int, __: State, gradients: list[Gradient]) -> None:
        seen.extend(gradient.data.numpy().copy() for gradient in gradients)

    WatchedFleet([spec], on_round, compiled=compiled).advance()
    return np.stack(seen)


@by_the_library
def test_both_engines_see_the_same_noise(monkeypatch: pytest.MonkeyPatch) -> None:
    asked, drawn = [], module._normals
    monkeypatch.setattr(module, "_normals", lambda *given: asked.append(1) or drawn(*given))
    settings = {"algorithm": "teleportation", "nodes": 9, "active": 3, "lr": 0.1, "rounds": 70}
    spec = RunSpec.model_validate({"problem": {"name": "quadratic", "sigma2": 3}} | settings)
    compiled = choices_of(spec, compiled=True)
    assert asked
    asked.clear()
    assert same_bits(compiled, choices_of(spec, compiled=False))
    assert not asked


@settings(deadline=None)
@given(
    st.integers(0, 2**128 - 1),
    st.lists(st.integers(1, 70), min_size=1, max_size=9),
    st.integers(1, 40),
    st.booleans(),
)
def test_batches_of_any_shards_equal_numpy_s(
    key: int, lengths: list[int], batch: int, uneven: bool
) -> None:
    rng = np.random.default_rng(0)
    shards = rng.integers(2**31, size=(len(lengths), max(lengths)), dtype=np.int32)
    sizes = np.array(lengths, np.int32) if uneven else None
    holders = rng.integers(len(shards), size=(30, 6))[::2, :5]
    position = stream(key).integers(
        sizes[holders, None] if uneven else max(lengths), size=(*holders.shape, batch)
    )
    wanted = shards[holders[..., None], position]
    arguments = shards, sizes, holders, batch
    np.testing.assert_array_equal(module._batches(stream(key), *arguments), wanted)
    np.testing.assert_array_equal(batches(stream(key), *arguments, compiled=False), wanted)


def test_words_that_would_favour_some_samples_are_skipped_as_by_numpy() -> None:
    size, n = 3 * 2**20, 50_000
    words = stream(3).integers(2**32, size=n)
    assert (words * size % 2**32 < 2**32 % size).sum() >= 5
    shards = np.arange(size, dtype=np.int32)[None]
    found = module._batches(stream(3), shards, None, np.zeros(n // 10, np.int64), 10)
    np.testing.assert_array_equal(found.ravel(), stream(3).integers(size, size=n))


@pytest.mark.parametrize(("holder", "size"), [(2, 3), (-1, 3), (1, 0), (1, 4)])
def test_the_library_reads_nothing_outside_of_the_shards(holder: int, size: int) -> None:
    shards, sizes = np.zeros((2, 3), np.int32), np.array([3, size], np.int32)
    assert module._batches(stream(0), shards, sizes, np.array([0, holder]), 4) is None


def test_numpy_draws_batches_if_the_library_differs(monkeypatch: pytest.MonkeyPatch) -> None:
    assert module._same_batches()
    module._same_batches.cache_clear()
    drawn = module._batches
    monkeypatch.setattr(module, "_batches", lambda *arguments: drawn(*arguments) + 1)
    shards = np.arange(9, dtype=np.int32)[None]
    found = batches(stream(4), shards, None, np.array([0]), 50, compiled=True)
    np.testing.assert_array_equal(found[0], stream(4).integers(9, size=50))


def test_both_engines_see_the_same_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    asked, drawn = [], module._batches
    assert module._same_batches()
    monkeypatch.setattr(module, "_batches", lambda *given: asked.append(1) or drawn(*given))
    problem = {"name": "classification", "model": "logistic", "data": "digits"}
    spec = RunSpec(algorithm="fedavg", nodes=9, active=3, problem=problem, lr=0.1, rounds=70)
    compiled = choices_of(spec, compiled=True)
    assert asked
    asked.clear()
    np.testing.assert_array_equal(compiled, choices_of(spec, compiled=False))
    assert not asked
