"""DeMo: its transform against SciPy, its messages, and that it trains on few bytes."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from scipy import fft

import teleport_bench as tb
from teleport_bench.compressors.cosines import (
    StrongestFrequencies,
    from_frequencies,
    to_frequencies,
)
from teleport_bench.compressors.sparse import keep_only, largest
from teleport_bench.problems.learning import Learning

LAYERS = tb.Layers(
    names=("by columns", "convolution", "prime", "scalar"),
    shapes=((8, 6), (4, 2, 2, 2), (5,), ()),
    transposed=(True, False, False, False),
)
SIDE = 4
X = torch.from_numpy(np.random.default_rng(0).normal(size=(3, LAYERS.n_params)))


def spec(algorithm: Any = "demo", model: str = "logistic", **settings: Any) -> tb.RunSpec:
    problem = {"name": "classification", "model": model, "data": "digits"}
    defaults = {"nodes": 4, "problem": problem, "lr": 0.01, "rounds": 3}
    return tb.RunSpec(algorithm=algorithm, **defaults | settings)


def test_each_chunk_of_each_layer_has_its_own_cosine_transform() -> None:
    matrix, convolution, prime, scalar = (layer[1].numpy() for layer in LAYERS.split(X))
    chunks = [matrix[i : i + 4, j : j + 3] for i in (0, 4) for j in (0, 3)]
    chunks += np.hsplit(convolution.reshape(4, 8), 2)
    expected = [*(fft.dctn(chunk, norm="ortho").ravel() for chunk in chunks), prime, [scalar]]
    q = to_frequencies(X, LAYERS, SIDE)
    np.testing.assert_allclose(q[1], np.concatenate(expected), atol=1e-14)
    torch.testing.assert_close(from_frequencies(q, LAYERS, SIDE), X)


@pytest.mark.parametrize(("k", "values", "indices"), [(2, 18, 12), (12, 78, 24), (99, 86, 0)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_a_message_has_the_strongest_values_and_their_indices(
    k: int, values: int, indices: int, dtype: torch.dtype
) -> None:
    """There are four chunks of 12 entries, two of 16, and six of one."""
    compressor = StrongestFrequencies(SIDE, k)
    compressor.layers, compressor.dtype = LAYERS, dtype
    x = (X * torch.tensor([[1], [0], [1]])).to(dtype)  # zeros are sent too
    key = torch.zeros(3, 1, dtype=torch.int64)
    compressed = compressor.compress(x.repeat(1, 2), key)
    assert {*compressed[0, :12].abs().tolist()} - {0} == {*sorted(x[0, :12].abs().tolist())[-k:]}
    for row in compressed:
        message = compressor.pack(row, key[:1])
        assert len(message) == compressor.size(len(row)) == dtype.itemsize * values + 2 * indices
        assert torch.equal(compressor.unpack(message, len(row), key[:1]), row)


@pytest.mark.parametrize("k", [1, 3, 11])
def test_equal_strengths_and_nan_are_chosen_as_by_sorting(k: int) -> None:
    compressor = StrongestFrequencies(12, k)
    compressor.layers, compressor.dtype = tb.Layers.of({"x": (12,)}), X.dtype
    x = X[:, :84].reshape(-1, 12).clone()
    x[:14] = x[:14].round()
    x[0], x[1, 5:], x[2, 7], x[15, 4], x[16, :2] = 0, torch.nan, torch.nan, torch.nan, torch.inf
    indices = largest(x.abs(), k)
    expected = torch.cat([keep_only(x, indices), keep_only(torch.ones_like(x), indices)], 1)
    message = compressor.compress(x.repeat(1, 2), torch.zeros(len(x), 1, dtype=torch.int64))
    torch.testing.assert_close(message, expected, rtol=0, atol=0, equal_nan=True)


def test_runs_of_a_fleet_take_their_own_steps() -> None:
    specs = [spec(seed=0), spec(seed=1), spec(seed=1, lr=0.02)]
    for alone, record in zip(specs, tb.run_fleet(specs), strict=True):
        assert record.curves == tb.run(alone).curves
        assert record.made.fleet["runs"] == 3


def test_each_node_sends_to_all_others_at_once_and_the_record_knows_how_much(monkeypatch) -> None:
    """The 10 x 64 weights are one chunk, and the 10 biases are sent whole."""
    record = tb.run(spec())
    message = 32 * (4 + 2) + 10 * 4
    assert record.final("bytes_total") == 3 * 4 * 3 * message
    monkeypatch.delattr(Learning, "parameter_layers")
    network = tb.Network(compute=10, latency=1, upload=message)
    assert tb.simulate(record, network, [1]).time == [10 + 1 + 3]


def test_it_trains_like_all_reduce_with_adamw_on_a_tenth_of_the_bytes() -> None:
    settings = {"model": "mlp", "rounds": 150, "schedule": "cosine"}
    demo = tb.run(spec(**settings))
    adamw = tb.run(spec("allreduce", optimizer="adamw", **settings))
    assert demo.final("test_accuracy") > adamw.final("test_accuracy") - 0.02
    assert demo.final("bytes_total") < 0.1 * adamw.final("bytes_total")
    assert demo.final("consensus") < 1e-12
