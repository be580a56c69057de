"""The examples work as described."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest
import torch

import teleport_bench as tb

EXAMPLES = Path(__file__).parents[1] / "examples"


def test_your_own_modules_are_mixed_in_place() -> None:
    names = runpy.run_path(str(EXAMPLES / "modules_in_place.py"))
    models = [torch.nn.Linear(2, 1), torch.nn.Linear(2, 1)]
    rows = names["as_rows"](models)
    rows[1] = 7.0
    assert all(bool((p == 7.0).all()) for p in models[1].parameters()), "parameters are the rows"
    loss, distance = names["main"]()
    assert loss < 0.1
    assert distance < 0.5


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
