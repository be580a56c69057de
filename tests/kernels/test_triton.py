"""Tests of the strategies and sizes that the Triton launchers choose."""

from __future__ import annotations

import functools
import importlib.util
import itertools
from collections.abc import Sequence
from contextvars import ContextVar
from typing import Any
from unittest.mock import MagicMock

import pytest
import torch

if importlib.util.find_spec("triton") is None:
    pytest.skip("the package triton is missing", allow_module_level=True)

from teleport_bench import topology
from teleport_kernels import Mixing, block_diag
from teleport_kernels.backends import sizes, strategies, triton
from teleport_kernels.backends.reference import Step

CPU = torch.device("cpu")
DTYPES = [torch.float32, torch.float64, torch.bfloat16]


@pytest.mark.parametrize("units", [1, 132])
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("k", [1, 2, 7, 8, 64, 1000, 4096, 10**6])
def test_the_sizes_of_a_launch_fit_a_multiprocessor(
    k: int, dtype: torch.dtype, units: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sizes, "multiprocessors", lambda _: units)
    itemsize = max(4, dtype.itemsize)
    for n_runs, way, unroll, width in itertools.product(
        {1, 2, k}, ("gathered", "staged", "stepping"), (1, 4), (100, 10**6)
    ):
        stepping = way == "stepping"
        how = {"staged": way == "staged", "streamed": stepping, "stepping": stepping}
        c = sizes.configuration(k, n_runs, width, dtype, CPU, unroll=unroll, **how)
        assert all(n & (n - 1) == 0 for n in c[:4]), "Triton's sizes are powers of two"
        assert c.block * itemsize >= sizes.NARROWEST
        assert c.step_rows * c.block >= c.threads, "each thread has momentum of its own"
        access = 4 * dtype.itemsize if stepping and dtype.itemsize == 2 else 16
        assert c.rows * c.block * dtype.itemsize >= access * c.threads, "and a widest access"
        assert not stepping or c.rows < 2 * n_runs, "no thread works on rows that are not there"
        registers = sizes.STEPPING if stepping else sizes.REGISTERS
        assert 1 <= c.programs <= 2**16 // (c.threads * registers)
        if c.block * itemsize > sizes.NARROWEST and not stepping:
            assert c.programs * k * c.block * itemsize <= sizes.CACHE_BYTES
        if k > 1 and width > 10**5:
            assert sizes.programs(c, width, CPU) >= units


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("rows", [1, 2, 8, 32])
@pytest.mark.parametrize("width", [1, 50, 10**6])
def test_each_thread_has_its_own_values_of_a_tile(
    rows: int, width: int, dtype: torch.dtype
) -> None:
    c = sizes.on_chip(rows, width, dtype)
    assert c.threads <= rows * c.block <= 8 * c.threads
    assert c.programs >= 1


@pytest.mark.parametrize(
    ("units", "mebibytes"),
    [(40, 4), (30, 3), (80, 6), (108, 40)],
    ids=["T4", "2060", "V100", "A100"],
)
@pytest.mark.parametrize("k", [16, 64, 100, 128, 500, 1024])
def test_the_scratch_fits_into_the_cache_of_the_device(k, units, mebibytes, monkeypatch):
    monkeypatch.setattr(sizes, "multiprocessors", lambda _: units)
    monkeypatch.setattr(sizes, "second_level_bytes", lambda _: mebibytes * 2**20)
    assert sizes.scratch_bytes(k, 2**20, torch.float32, CPU) < mebibytes * 2**20


def form_of(graph: str, nodes: int, runs: int, call: str) -> strategies.Mix:
    """Describe a mix of 50 columns. call: whether it "steps", "moves" or is "in place"."""
    mixing = block_diag([topology(graph, nodes).mixing(0)] * runs)
    flags = (word in call for word in ("steps", "in place", "moves"))
    return strategies.Mix(mixing, torch.empty(mixing.n_rows, 50), *flags)


@pytest.mark.parametrize(
    ("graph", "nodes", "runs", "call", "name"),
    [
        ("ring", 16, 1, "moves", "direct"),
        ("ring", 16, 1, "in place", "on_chip"),
        ("exponential", 32, 1, "steps, moves, in place", "on_chip"),
        ("ring", 8, 4, "steps, moves, in place", "on_chip"),
        ("ring", 8, 8, "steps, moves", "on_chip"),
        ("ring", 8, 8, "steps, moves, in place", "scratch"),
        ("ring", 33, 1, "steps", "scratch"),
        ("star", 8, 1, "steps", "on_chip"),
        ("star", 9, 1, "steps", "scratch"),
        ("complete", 8, 1, "steps, in place", "streamed"),
        ("complete", 8, 1, "steps, moves, in place", "on_chip"),
        ("ring", 2000, 1, "steps", "two_launches"),
    ],
)
def test_the_choice_of_a_strategy(graph, nodes, runs, call, name, monkeypatch):
    monkeypatch.setattr(sizes, "multiprocessors", lambda _: 132)
    assert strategies.choose(form_of(graph, nodes, runs, call)).name == name


def test_a_strategy_is_only_forced_on_a_mix_that_it_supports() -> None:
    form = form_of("ring", 33, 1, "steps")
    assert strategies.choose(form, "two_launches").name == "two_launches"
    with pytest.raises(ValueError, match="use one of two_launches, scratch"):
        strategies.choose(form, "on_chip")
    with pytest.raises(ValueError, match="unknown strategy"), strategies.force("chip"):
        pass


def test_tiles_join_small_blocks_and_cut_none() -> None:
    rings = [topology("ring", nodes).mixing(0) for nodes in (5, 16, 3, 4, 9, 13)]
    tiles = block_diag(rings).row_tiles
    assert (tiles.bounds.tolist(), tiles.rows, tiles.degree) == ([0, 5, 21, 37, 50], 16, 3)


def test_more_groups_than_the_second_dimension_of_a_grid_are_launched(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    grids = []
    monkeypatch.setattr(triton.consensus_kernel, "run", lambda *_, grid, **__: grids.append(grid))
    x = torch.ones(70_000, 3)
    triton.consensus(x, torch.arange(70_001))
    assert grids == [(70_000,)]


@pytest.fixture
def launched(monkeypatch):
    """Collect the thread blocks and the constants of each launch on an H100, and make none."""
    launches = []

    def record(*_, grid, **constants):
        launches.append((grid[0], constants))

    monkeypatch.setattr(sizes, "multiprocessors", lambda _: 132)
    for kernel in triton.KERNELS.values():
        monkeypatch.setattr(kernel, "run", record)
    return launches


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("steps", [False, True])
@pytest.mark.parametrize(
    ("graph", "nodes", "runs"),
    [("ring", 100, 200), ("ring", 20_000, 1), ("star", 100, 200), ("complete", 8, 2500)],
)
def test_tall_matrices_occupy_all_multiprocessors(graph, nodes, runs, steps, in_place, launched):
    mixing = block_diag([topology(graph, nodes).mixing(0)] * runs)
    x, grad, momentum, out = torch.empty(4, nodes * runs, 50)
    step = Step(grad, torch.empty(len(x)), momentum, 0.9) if steps else None
    triton.mix(x, mixing, x if in_place else out, step)
    assert min(blocks for blocks, _ in launched) >= 132


def test_step_size_momentum_and_weight_decay_are_not_compiled_in(launched):
    mixing = topology("ring", 8).mixing(0)
    x, grad, momentum, out = torch.empty(4, 8, 64)
    for value in (0.1, 0.2, 1.0):
        triton.mix(x, mixing, out, Step(grad, torch.tensor(value), momentum, value, False, value))
    assert len(mixing.plans) == 1
    assert launched == 3 * launched[:1]


@pytest.mark.parametrize("strategy", ["on_chip", "scratch"])
def test_a_repeated_call_is_launched_like_the_first_one(
    strategy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also with other mixes in between: each form of tensors has separate launches."""
    monkeypatch.setattr(strategies, "forced", ContextVar("forced", default=strategy))
    kernel = triton.KERNELS[strategy]
    names = kernel.arg_names
    launched: list[Any] = []

    def record(grid: Any, arguments: Sequence[Any]) -> None:
        values = [a.data_ptr() if isinstance(a, torch.Tensor) else a for a in arguments]
        if "scratch" in names:
            values[names.index("scratch")] = None  # new for each call
        launched.append((grid, values))

    def run(*arguments: Any, grid: Any, **named: Any) -> Any:
        record(grid, [*arguments, *(named[name] for name in names[len(arguments) :])])
        compiled = MagicMock()
        compiled.__getitem__.side_effect = lambda grid: lambda *arguments: record(grid, arguments)
        return compiled

    monkeypatch.setattr(kernel, "run", run)
    mixing, rate, index = Mixing.identity(5), torch.zeros(5), torch.arange(5)
    x, other, grad, momentum = torch.zeros(4, 5, 40)
    calls = [
        functools.partial(
            triton.mix,
            *(x[:, columns], mixing, out[:, columns]),
            *(step and step._replace(grad=grad[:, columns]), source, target),
        )
        for columns in (slice(0, 32), slice(0, 33), slice(1, 33))
        for out in (x, other)
        for step in (None, Step(grad, rate), Step(grad, rate, momentum, 0.5))
        for source, target in ((None, None), (index, None), (None, index))
    ]
    expected = []
    for call in calls:
        mixing.plans.clear()
        call()
        expected.append(launched.copy())
        launched.clear()
    for _ in range(2):
        for call, first in zip(calls, expected, strict=True):
            call()
            assert launched == first
            launched.clear()
        monkeypatch.setattr(kernel, "run", None)  # nothing is looked up again


@pytest.mark.parametrize(
    ("dtype", "stride", "begin", "width", "cuts"),
    [
        (torch.float32, 64, 0, 64, [(4, 0, 64)]),
        (torch.float32, 68, 4, 63, [(4, 0, 60), (1, 60, 63)]),
        (torch.float32, 64, 1, 63, [(1, 0, 63)]),
        (torch.float32, 63, 0, 63, [(1, 0, 63)]),
        (torch.float32, 64, 0, 3, [(1, 0, 3)]),
        (torch.bfloat16, 64, 0, 60, [(8, 0, 56), (1, 56, 60)]),
        (torch.bfloat16, 68, 0, 60, [(4, 0, 60)]),
        (torch.float32, 25_450, 0, 25_450, [(2, 0, 25_450)]),
        (torch.float64, 2, 0, 2, [(2, 0, 2)]),
    ],
)
def test_rows_are_read_as_many_bytes_at_a_time_as_their_alignment_allows(
    dtype: torch.dtype, stride: int, begin: int, width: int, cuts: list[tuple[int, int, int]]
) -> None:
    x = torch.empty(3, stride, dtype=dtype)[:, begin : begin + width]
    assert x.data_ptr() % 16 == begin * x.element_size() % 16
    assert triton._cuts([x], width) == cuts
