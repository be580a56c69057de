"""Masks of dropout from the library equal torch's bit for bit; otherwise torch draws them."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from ways import Wiggle

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.native import masks

pytestmark = pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")

CPU = torch.device("cpu")
MASK = torch.ops.aten.bernoulli.p
NOISE = torch.ops.aten.randn_like.default

DRAWS = st.tuples(
    st.sampled_from([0, 1, 311, 312, 313, 1000]),  # the generator is refilled after 312 decisions
    st.sampled_from([torch.float32, torch.float64, torch.bfloat16]),
    st.sampled_from([None, 0.0, 1.0]) | st.floats(0, 1),  # None draws noise
)


@settings(deadline=None, max_examples=100)
@given(st.lists(st.integers(0, 2**63 - 1), min_size=1, max_size=3), st.lists(DRAWS, max_size=5))
def test_each_model_draws_what_it_would_after_manual_seed(seeds, draws):
    def drawn_by(call, *rows):
        results = []
        for size, dtype, probability in draws:
            like = torch.empty(*rows, size, dtype=dtype)
            is_noise = probability is None
            results.append(call(NOISE, like) if is_noise else call(MASK, like, probability))
        return results

    generators = masks.fastest_generators(seeds, CPU)
    assert isinstance(generators, masks.NativeGenerators)
    together = drawn_by(generators.draw, len(seeds))
    for row, seed in enumerate(seeds):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            alone = drawn_by(lambda operation, *arguments: operation(*arguments))
        torch.testing.assert_close([each[row] for each in together], alone, rtol=0, atol=0)


@pytest.mark.parametrize("inplace", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("words_before", [0, 1, 2, 624])  # C++ only takes them in pairs
def test_dropout_of_one_model_has_the_bits_of_torch(words_before, dtype, inplace):
    assert masks._continues_torch()
    results = []
    for dropout in (masks.dropout, nn.functional.dropout):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(3)
            torch.rand(words_before)
            x = torch.linspace(-1, 1, 20 * 312, dtype=dtype).view(20, 4, 78).requires_grad_()
            first = dropout(x.clone(), 0.3, inplace=inplace)
            y = dropout(first.clone().permute(2, 0, 1), 0.1, inplace=inplace)[1:]
            y = dropout(y[:, :, :3], 0.6)
            results.append([y, *torch.autograd.grad(y.sum(), x), torch.randn(5)])
    torch.testing.assert_close(*results, rtol=0, atol=0)


def test_an_invalid_probability_gets_the_error_of_torch():
    with pytest.raises(RuntimeError, match=r"expects p to be in \[0, 1\]"):
        masks.fastest_generators([0], CPU).draw(MASK, torch.empty(1, 3), 1.5)


def test_torch_draws_if_its_masks_are_others(monkeypatch):
    monkeypatch.setattr(masks, "threshold_of", lambda probability: int(probability * 2**52))
    assert not masks._has_masks_of_torch.__wrapped__()
    assert not masks._continues_torch.__wrapped__()


def test_a_run_has_the_same_curves_with_masks_from_either(monkeypatch):
    def make():
        return nn.Sequential(nn.Linear(4, 8), Wiggle(), nn.Dropout(0.3), nn.Linear(8, 2))

    data = torch.linspace(-1, 1, 256).view(64, 4), torch.arange(64) % 2
    problem = tb.from_module(make, data, data, validation=data, batch_size=4)
    spec = tb.RunSpec(algorithm="dsgd", nodes=3, problem=problem, lr=0.1, rounds=20)
    calls = []
    draw_masks = masks.NativeGenerators._masks
    monkeypatch.setattr(
        masks.NativeGenerators, "_masks", lambda *args: calls.append(1) or draw_masks(*args)
    )
    with_cpp = tb.run(spec).curves
    assert len(calls) > 10
    calls.clear()
    monkeypatch.setattr(masks, "_has_masks_of_torch", lambda: False)
    assert tb.run(spec).curves == with_cpp
    assert not calls
