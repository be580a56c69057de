"""`eval_samples` limits the samples of an evaluation; plain torch gives the expected values."""

import numpy as np
import pytest
import torch
from torch import nn

import teleport_bench as tb

NODES = 4
INPUTS = torch.randn(120, 5, generator=torch.Generator().manual_seed(0))
LABELS = (INPUTS[:, 0] + INPUTS[:, 1] * INPUTS[:, 2] > 0).long()
DATA = (INPUTS, LABELS)


def lowered():
    return nn.Sequential(nn.Linear(5, 6), nn.ReLU(), nn.Linear(6, 2))


def general():
    return nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 2))


def run(make, **options):
    problem = tb.from_module(make, DATA, DATA, validation=DATA, batch_size=4, **options)
    spec = tb.RunSpec(algorithm="dsgd", nodes=NODES, problem=problem, lr=0.8, rounds=9)
    return tb.run(spec, "cpu", keep="rows")


def outputs(make, state, samples):
    module = make()
    module.load_state_dict(state)
    return module(INPUTS[samples]).detach()


def accuracy(make, state, samples):
    return float((outputs(make, state, samples).argmax(1) == LABELS[samples]).double().mean())


@pytest.mark.parametrize("make", [lowered, general])
@pytest.mark.parametrize(("limit", "of_mean", "of_rows"), [(120, 1, 4), (40, 3, 12), (240, 1, 2)])
def test_models_are_evaluated_on_every_m_th_sample(make, limit, of_mean, of_rows):
    record = run(make, eval_samples=limit)
    samples = slice(None, None, of_mean)
    loss = nn.functional.cross_entropy(outputs(make, record.state_dict(), samples), LABELS[samples])
    assert record.final("train_loss") == pytest.approx(float(loss), rel=1e-5)
    assert record.final("test_accuracy") == pytest.approx(
        accuracy(make, record.state_dict(), samples)
    )
    each = [
        accuracy(make, record.state_dict(row), slice(row % of_rows, None, of_rows))
        for row in range(NODES)
    ]
    assert record.final("test_accuracy_rows") == pytest.approx(np.mean(each))


def test_a_limit_changes_no_training_and_a_large_one_no_value():
    plain, large, small = run(lowered), run(lowered, eval_samples=480), run(lowered, eval_samples=1)
    assert large.curves == plain.curves
    assert small.curves["consensus"] == plain.curves["consensus"]
    assert "eval_samples" not in plain.spec["problem"]  # so that earlier runs keep their ids
