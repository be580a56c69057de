"""The examples work as described."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest
import torch

import teleport_bench as tb
import teleport_kernels as tk

# `torch.manual_seed` formats the stack, and Python warns of a frame that `runpy` has made.
pytestmark = pytest.mark.filterwarnings("ignore:Module globals is missing a __spec__.loader")

EXAMPLES = Path(__file__).parents[1] / "examples"


@pytest.mark.parametrize("method", ["dsgd", "teleportation", "adam"])
def test_your_own_modules_are_trained_in_place(method) -> None:
    loss, distance = runpy.run_path(str(EXAMPLES / "modules_in_place.py"))["train"](method)
    assert loss < 0.1
    assert distance < 0.5


@pytest.mark.parametrize(("topology", "k"), [("ring", 5), ("base-2", 6), ("exponential", 12)])
@pytest.mark.parametrize("nesterov", [False, True])
def test_the_optimiser_has_the_bits_of_the_simulator(topology, k, nesterov):
    n, rounds = 12, 40
    method = {"algorithm": "teleportation", "active": k} if k < n else {"algorithm": "dsgd"}
    step = {"lr": 0.01, "momentum": 0.9, "nesterov": nesterov}
    settings = {"nodes": n, "topology": topology, "rounds": rounds, "problem": "quadratic"}
    spec = tb.RunSpec(**method, **step, **settings)
    run = spec.resolve()
    problem = run.problem.fleet([run.member], torch.device("cpu"))
    holders, noise = run.holders(0), torch.from_numpy(problem.draw(0, 0, run.holders(0)))
    models = [torch.nn.ParameterList([problem.initial(0).flatten().clone()]) for _ in range(n)]
    graph = tb.topology(topology, k)
    matrices = [graph.mixing(t) for t in range(graph.period)]
    optimizer = tk.GossipSGD(models, matrices, **step, active=holders[0])
    for t in range(rounds):
        optimizer.zero_grad()
        x = torch.stack([models[node][0] for node in optimizer.active])
        x.backward(problem.gradient(x.detach(), torch.tensor(optimizer.active), noise[t]))
        optimizer.step(active=holders[t + 1])
    record = tb.run(spec, "cpu", keep="rows", compile="off")
    for row, node in enumerate(optimizer.active):
        assert torch.equal(models[node][0], record.state_dict(row)["x"])


@pytest.mark.parametrize("topology", ["ring", "exponential"])
def test_algorithm_1_on_all_rows_has_the_bits_of_the_simulator(topology, capsys):
    names = runpy.run_path(str(EXAMPLES / "algorithm_1.py"), run_name="__main__")
    assert float(capsys.readouterr().out.split()[-1]) < 0.01
    n, k, rounds = 12, 5, 40
    settings = {"nodes": n, "active": k, "topology": topology, "lr": 0.05, "rounds": rounds}
    spec = tb.RunSpec(algorithm="teleportation", problem="quadratic", **settings)
    run = spec.resolve()
    problem = run.problem.fleet([run.member], torch.device("cpu"))
    noise = iter(torch.from_numpy(problem.draw(0, 0, run.holders(0))))
    models = names["teleportation"](
        problem.initial(0).repeat(n, 1),
        lambda x, nodes: problem.gradient(x, nodes, next(noise)),
        tb.topology(topology, k).mixing(0),
        spec.lr,
        torch.tensor(run.holders(0)[:rounds]),
    )
    record = tb.run(spec, "cpu", keep="rows", compile="off")
    assert torch.equal(models, torch.stack([record.state_dict(row)["x"] for row in range(k)]))


def test_a_language_model_is_trained_on_texts_of_different_subjects() -> None:
    names = runpy.run_path(str(EXAMPLES / "language_model.py"))
    table = names["main"](nodes=4, rounds=3, lrs=(0.01,), n_pages=5)
    assert [line.split()[0] for line in table.splitlines()[2:]] == ["dsgd", "teleportation"]


def test_regression_on_a_table_is_better_than_guessing_the_mean(tmp_path: Path) -> None:
    names = runpy.run_path(str(EXAMPLES / "tabular_regression.py"))
    table = names["main"](nodes=4, rounds=40, lrs=(0.03,), out=tmp_path)
    errors = [float(line.split()[-2]) for line in table.splitlines()[2:]]
    assert max(errors) < 70  # of the patients' progress, whose standard deviation is 77
