"""The C++ forms of what DeMo and RelaySGD do to rows, against torch and SciPy, and their replay."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from scipy import fft
from sessions import threads

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.algorithms.two_trees import FirstHalf, join_halves, second_half_first
from teleport_bench.compressors import cosines
from teleport_bench.engine.fleet import Fleet
from teleport_bench.native.row_functions import call_of_compressor, call_of_function

pytestmark = pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")

LAYERS = tb.Layers(
    names=("by columns", "convolution", "prime", "scalar", "one column", "large", "bias"),
    shapes=((8, 6), (4, 2, 2, 2), (5,), (), (12, 1), (130, 63), (130,)),
    transposed=(True, False, False, False, False, True, False),
)
SIDES = [1, 4, 13, 128]


def normal(rows, width, seed=0, dtype=torch.float32):
    return torch.from_numpy(np.random.default_rng(seed).normal(size=(rows, width))).to(dtype)


def computed(call, *inputs, threads=1):
    out = inputs[0].new_full((len(inputs[0]), call.width), 7)
    call.prepare(*inputs, out, threads=threads)()
    return out


def in_cpp(function, *inputs, threads=1, **options):
    return computed(call_of_function(function, inputs, options), *inputs, threads=threads)


def assert_same(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)


def strongest(side, k, layers=LAYERS):
    compressor = cosines.StrongestFrequencies(side, k)
    compressor.layers, compressor.dtype = layers, torch.float32
    return compressor


def test_a_chunk_has_the_cosine_transform_of_scipy():
    layers = tb.Layers.of({"weights": (14, 9)})
    x = normal(2, layers.n_params)
    chunks = np.split(x[1].double().numpy().reshape(14, 9), 2)
    expected = np.concatenate([fft.dctn(chunk, norm="ortho").ravel() for chunk in chunks])
    q = in_cpp(cosines.to_frequencies, x, layers=layers, side=10)
    np.testing.assert_allclose(q[1], expected, rtol=1e-7)


@pytest.mark.parametrize("side", SIDES)
def test_frequencies_are_those_of_torch_for_every_kind_of_layer(side):
    x = normal(3, LAYERS.n_params)
    q = in_cpp(cosines.to_frequencies, x, layers=LAYERS, side=side)
    torch.testing.assert_close(q, cosines.to_frequencies(x, LAYERS, side), rtol=2e-7, atol=1e-12)


@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("n_threads", [1, 3])
def test_signs_are_those_of_torch_for_equal_and_diverged_rows(side, n_threads):
    shares = (normal(3, LAYERS.n_params, seed=1) > 0) / 4
    shares[2] = 0  # nothing was sent
    distinct = torch.cat([normal(3, LAYERS.n_params) * shares, shares], 1)
    received = distinct.repeat_interleave(torch.tensor([9, 8, 3]), 0)
    received[4, [0, LAYERS.n_params]] = torch.tensor([torch.nan, 1])
    signs = in_cpp(cosines.signs_of_mean, received, threads=n_threads, layers=LAYERS, side=side)
    assert_same(signs, cosines.signs_of_mean(received, LAYERS, side))
    assert signs.isnan().any(1).nonzero().tolist() == [[4]]


@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("k", [1, 5, 32, 10**4])
def test_the_strongest_frequencies_are_those_of_torch_with_ties_and_nan(side, k):
    q = normal(5, LAYERS.n_params)
    q[0], q[1], q[2, ::7], q[3, ::3] = 0, q[1].round(), torch.nan, -torch.inf
    x, compressor = cosines.with_room_for_marks(q), strongest(side, k)
    expected = compressor.compress(x, torch.zeros(5, 1, dtype=torch.int64))
    assert_same(computed(call_of_compressor(compressor, x), x), expected)


@pytest.mark.parametrize("width", [1, 2, 11, 70_000])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_copies_of_columns_are_those_of_torch(width, dtype):
    x, y = (normal(4, width, seed, dtype) for seed in (0, 1))
    for function, *inputs in (
        (second_half_first, x),
        (join_halves, x, y),
        (cosines.with_room_for_marks, x),
        (cosines.without_marks, torch.cat([x, y], 1)),
    ):
        assert_same(in_cpp(function, *inputs, threads=2), function(*inputs))
    half = FirstHalf()
    assert_same(computed(call_of_compressor(half, x), x), half.compress(x, None))


MLP = {"name": "classification", "model": "mlp", "data": "digits", "eval_samples": 8}
TWO_TREES = {"name": "relaysgd", "trees": 2}
CASES = {
    "DeMo": {"algorithm": "demo"},
    "DeMo with layers": {"algorithm": "demo", "problem": MLP, "weight_decay": 0.1},
    "DeMo with aids": {"algorithm": "demo", "momentum": 0.5, "accumulate": 2, "clip": 1.0},
    "two trees": {"algorithm": TWO_TREES},
    "two trees with layers": {"algorithm": TWO_TREES, "problem": MLP, "momentum": 0.5},
    "two trees in float64": {"algorithm": TWO_TREES, "precision": "float64"},
}


@pytest.mark.parametrize("name", CASES)
def test_the_steps_are_replayed_with_the_bits_of_separate_calls(name):
    usual = {"nodes": 6, "problem": {"name": "quadratic", "dim": 11}, "lr": 0.01, "rounds": 135}
    spec = tb.RunSpec(**usual | {"eval_every": 50} | CASES[name])
    with threads(2):
        replayed = Fleet([spec, spec.varied(seed=1, lr=0.02)], compiled=True)
        curves = replayed.advance()[0].curves
    called = Fleet([spec], compiled=True, replay=False)
    assert curves == called.advance()[0].curves
    assert replayed.round_engine.tapes
