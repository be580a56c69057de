"""The objective and the error of the paper's Section 5.1, against its formulas in NumPy."""

import math

import numpy as np
import pytest
import torch

import teleport_bench as tb
from teleport_bench.core.metrics import Metric, _Metrics
from teleport_bench.core.seeds import generator
from teleport_bench.problems import Member

NODES, DIM, ZETA2 = 12, 5, 10.0
PAPER = {"name": "quadratic", "family": "paper", "dim": DIM, "zeta2": ZETA2, "sigma2": 0.0}
PAPER["draw_optimum"] = False


def functions(seed):
    """A_i = i / sqrt(n), and b_i ~ N(0, zeta2 / i^2)."""
    i = np.arange(1, NODES + 1)[:, None]
    stream = generator(seed, "quadratic", family="paper", nodes=NODES, dim=DIM)
    return i / math.sqrt(NODES), stream.standard_normal((NODES, DIM)) * math.sqrt(ZETA2) / i


def test_b_is_inside_the_bracket():
    a, b = functions(3)
    problem = tb.PROBLEMS.build(tb.PROBLEMS.resolve(PAPER))
    fleet = problem.fleet([Member(3, NODES, NODES)], torch.device("cpu"))
    x = torch.randn(NODES, DIM, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    x.requires_grad_()
    (0.5 * (torch.tensor(a) * (x - torch.tensor(b))).square().sum()).backward()
    found = fleet.gradient(x.detach().float(), torch.arange(NODES), torch.empty(NODES, 0))
    np.testing.assert_allclose(found, x.grad, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize(
    "method", [{"algorithm": "dsgd"}, {"algorithm": "teleportation", "active": 5}]
)
def test_the_error_is_the_mean_squared_distance_of_the_rows_to_the_minimum(method):
    spec = tb.RunSpec(nodes=NODES, problem=PAPER, lr=0.02, rounds=30, seed=1, **method)
    record = tb.run(spec, "cpu", keep="rows")
    a, b = functions(1)
    optimum = (a**2 * b).sum(0) / (a**2).sum()
    rows = np.stack([record.state_dict(row)["x"].double() for row in range(spec.n_active)])
    error = ((rows - optimum) ** 2).sum(1).mean()
    assert record.final("distance_rows") == pytest.approx(error, rel=1e-5)
    assert record.final("distance") == pytest.approx(
        ((rows.mean(0) - optimum) ** 2).sum(), rel=1e-4
    )
    assert record.final("distance") < 0.99 * error


def test_dsgd_reaches_the_target_in_the_round_of_a_numpy_loop():
    stop = {"metric": "distance_rows", "value": 0.05, "window": 1, "every": 1}
    spec = tb.RunSpec(algorithm="dsgd", nodes=NODES, problem=PAPER, lr=0.005, rounds=500, stop=stop)
    a, b = functions(0)
    optimum = (a**2 * b).sum(0) / (a**2).sum()
    x = np.tile(generator(0, "init", dim=DIM).standard_normal(DIM), (NODES, 1))
    rounds = 0
    while ((x - optimum) ** 2).sum(1).mean() > 0.05 and rounds < 500:
        y = x - 0.005 * a**2 * (x - b)
        x = (np.roll(y, 1, 0) + y + np.roll(y, -1, 0)) / 3
        rounds += 1
    assert tb.run(spec, "cpu").reached_at == rounds < 500


def test_a_plugin_may_take_the_name_of_a_newer_metric_once():
    metrics = _Metrics()
    metrics.add_built_in({"distance": Metric("ours", "lower", "{:.3g}")})
    with pytest.warns(RuntimeWarning, match="your metric 'distance' takes the place"):
        metrics["distance"] = Metric("theirs", "lower", "{:.3g}")
    with pytest.raises(tb.UserError, match="already exists"):
        metrics["distance"] = Metric("a third", "lower", "{:.3g}")
