"""The methods in examples/ follow their equations, and cost what is counted by hand."""

import runpy
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import teleport_bench as tb

EXAMPLES = Path(__file__).parents[2] / "examples"
N, SHARD, T, LR = 6, 4, 8, 0.1
VECTOR = 8 * (2 * 3 + 2)
W = (np.eye(N) + np.roll(np.eye(N), 1, 1) + np.roll(np.eye(N), -1, 1)) / 3
RANDOM = np.random.default_rng(0)
INPUTS = RANDOM.normal(size=(N, SHARD, 3)).astype("f4")
TARGETS = (RANDOM.normal(size=(N, SHARD, 2)) + RANDOM.normal(size=(N, 1, 2))).astype("f4")


def errors(x):
    """Return the errors of each node's linear model on its samples, (nodes, samples, 2)."""
    return INPUTS @ x[:, :6].reshape(N, 2, 3).transpose(0, 2, 1) + x[:, None, 6:] - TARGETS


def gradients(x):
    slopes = errors(x) / SHARD
    return np.hstack([(slopes.transpose(0, 2, 1) @ INPUTS).reshape(N, 6), slopes.sum(1)])


def trained(name, **options):
    """Return the models before and after a run of an example with full batches, and its record."""
    runpy.run_path(str(EXAMPLES / f"{name}.py"))

    @tb.PARTITIONS.register("in_order")
    def in_order(labels, n_nodes, shard_size, rng):  # noqa: ARG001
        return np.arange(n_nodes * shard_size).reshape(n_nodes, shard_size)

    data = INPUTS.reshape(-1, 3), TARGETS.reshape(-1, 2)
    batches = {"partition_by": "in_order", "batch_size": SHARD, "batches": "shuffle"}
    problem = tb.from_module(
        lambda: nn.Linear(3, 2), train=data, test=data, validation=0, loss="mse", **batches
    )
    settings = {"nodes": N, "problem": problem, "lr": LR, "rounds": T, "precision": "float64"}
    spec = tb.RunSpec(algorithm={"name": name, **options}, eval_every=1, **settings)
    records = [tb.run(each, keep="rows") for each in (spec.varied(lr=0.0, rounds=1), spec)]
    before, after = (
        np.stack([torch.cat([*map(torch.ravel, record.state_dict(i).values())]) for i in range(N)])
        for record in records
    )
    return before, after, records[1]


def test_event_triggered():
    x, result, record = trained("event_triggered", threshold=0.15)
    sent, n_senders = x, []
    for _ in range(T):
        y = x - LR * gradients(x)
        fires = np.linalg.norm(y - sent, axis=1, keepdims=True) > 0.15
        sent = np.where(fires, y, sent)
        x = y + W @ sent - sent
        n_senders.append(fires.sum())
    np.testing.assert_allclose(result, x, atol=1e-12)
    assert 0 < sum(n_senders) < N * T
    assert record.final("bytes_total") == sum(n_senders) * 2 * VECTOR
    np.testing.assert_allclose(record.curves["log.sending"][1:], np.array(n_senders) / N)


@pytest.mark.parametrize("score", ["loss", "distance"])
def test_similar_peers(score):
    x, result, record = trained("similar_peers", score=score)
    for _ in range(T):
        y = x - LR * gradients(x)
        models = np.stack([np.roll(y, by, 0) for by in (-1, 0, 1)])
        losses = np.stack([(errors(model) ** 2).mean((1, 2)) for model in models])
        weights = np.exp(-(losses if score == "loss" else ((models - y) ** 2).sum(2)))[:, :, None]
        x = (weights * models).sum(0) / weights.sum(0)
    np.testing.assert_allclose(result, x, atol=1e-12)
    assert (record.final("bytes_total"), record.final("gradients")) == (T * 2 * N * VECTOR, T * N)
    time = tb.simulate(record, tb.Network(latency=1, compute=10, forward=0.5), [1]).time[0]
    assert time == 10 + 1 + 3 * 5 * (score == "loss")


def test_demuon():
    def orthogonalised(a):
        left, values, right = np.linalg.svd(a / (np.linalg.norm(a) + 1e-7), full_matrices=False)
        for _ in range(5):
            values = 3.4445 * values - 4.775 * values**3 + 2.0315 * values**5
        return (left * values @ right).ravel()

    x, result, record = trained("demuon")
    m = v = np.zeros_like(x)
    for _ in range(T):
        m, before = 0.8 * m + 0.2 * gradients(x), m
        v = W @ (v + m - before)
        parts = [[orthogonalised(u[:6].reshape(2, 3)), orthogonalised(u[6:, None])] for u in v]
        x = W @ (x - LR * np.block(parts))
    np.testing.assert_allclose(result, x, atol=1e-12)
    assert record.final("bytes_total") == T * 2 * 2 * N * VECTOR
