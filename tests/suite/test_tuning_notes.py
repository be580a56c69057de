"""Tuning warns if a tuned setting changes the problem or the budget."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import teleport_bench as tb
from teleport_bench.cli import main

DIGITS = {"name": "logistic_regression", "data": "digits", "positive": [0, 1], "l2": 0.01}
DIRICHLET = {"problem": DIGITS | {"partition": {"name": "dirichlet", "alpha": 1.0}}}
BATCHES = {"problem": DIGITS | {"batch_size": 4}}
OUTAGES = {"share": 0.1, "spell": 3}
STOP = {"stop": {"metric": "objective_gap", "value": 0.1, "every": 1, "window": 1}}
LOCAL = {"algorithm": "local_sgd"}


def notes(lists: dict[str, Any], metric: str = "objective_gap", **run: Any) -> list[str]:
    usual = {"algorithm": "dsgd", "nodes": 4, "rounds": 8, "lr": 0.1, "problem": "quadratic"}
    source = {"title": "T", "run": usual | run, "method": [{"label": "Mine", "tune": lists}]}
    return tb.Suite.from_source("t", source | {"tune": {"seeds": [9], "metric": metric}}).notes()


@pytest.mark.parametrize(
    ("key", "values", "run", "effect"),
    [
        ("problem.zeta2", [0.0, 1.0], {}, "problem"),
        ("problem", [{"name": "quadratic", "dim": d} for d in (2, 3)], {}, "problem"),
        ("problem.partition.alpha", [0.1, 10.0], DIRICHLET, "problem"),
        ("problem.partition", ["iid", "by_class"], {"problem": DIGITS}, "problem"),
        ("message_loss", [0.0, 0.2], {}, "faults"),
        ("loss", [0.1, 0.2], {}, "faults"),
        ("away.share", [0.0, 0.2], {"away": OUTAGES}, "faults"),
        ("bursts.spell", [2, 4], {"bursts": OUTAGES}, "faults"),
        ("noise", [0.0, 0.2], {}, "faults"),
        ("byzantine.share", [0.0, 0.3], {}, "faults"),
        ("algorithm.slow", [0.0, 0.5], {"algorithm": "ad_psgd"}, "faults"),
        ("stop.value", [0.1, 0.2], STOP, "target"),
        ("rounds", [8, 16], {}, "budget"),
        ("problem.data", ["digits", "mnist5k"], {"problem": DIGITS}, "problem"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_condition_cannot_be_tuned(key, values, run, effect):
    with pytest.raises(tb.UserError, match=rf"{key} cannot be tuned.* the {effect}.*\[grid\]"):
        notes({"clip": [0.0, 0.5], key: values}, **run)


def test_a_range_of_a_condition_is_refused_too():
    run = {"algorithm": "dsgd", "nodes": 4, "rounds": 8, "lr": 0.1, "problem": "quadratic"}
    tune = {"trials": 4, "metric": "objective_gap", "noise": {"low": 0.0, "high": 0.1}}
    with pytest.raises(tb.UserError, match="noise cannot be tuned"):
        tb.Suite.from_source("t", {"title": "T", "run": run, "method": [{}], "tune": tune})


@pytest.mark.parametrize(
    ("key", "values", "run", "effect"),
    [
        ("weight_decay", [0.0, 0.1], {}, "objective"),
        ("problem.l2", [0.01, 0.1], {"problem": DIGITS}, "objective"),
        ("algorithm.local_steps", [1, 2], LOCAL, "budget"),
        ("problem.batch_size", [2, 4], BATCHES, "budget"),
        ("topology", ["ring", "complete"], {}, "budget"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_setting_that_changes_the_task_gets_a_note(
    key: str, values: list[Any], run: dict[str, Any], effect: str
) -> None:
    (note,) = notes({"clip": [0.0, 0.5], key: values}, **run)
    assert note.startswith(f"Tuning {key} (Mine) changes the {effect}")


def test_fair_tuning_gets_no_note() -> None:
    decay = {"weight_decay": [0.0, 0.1]}
    steps = {"algorithm.local_steps": [1, 2]}
    classifier = {"name": "classification", "data": "digits", "model": "logistic"}
    assert not notes({"lr": [0.1, 0.2], "momentum": [0.0, 0.5], "clip": [1.0, 2.0]})
    assert not notes({"lr": [0.1, 0.2], "weight_decay": [0.1], "rounds": [4]})
    assert not notes(decay, "validation_accuracy", problem=classifier)
    assert not notes(decay, optimizer="adamw")
    assert not notes(steps, rounds="4 epochs", **LOCAL, **BATCHES)
    assert not notes({"problem.batch_size": [2, 4]}, rounds="2 epochs", **BATCHES)
    assert not notes({"active": [2, 3]}, algorithm="teleportation")
    assert notes(decay, "rounds_to_target", **STOP)


def test_the_warning_is_in_the_terminal_in_python_and_on_the_page(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "s.toml"
    file.write_text(
        'title = "T"\nrun = { nodes = 4, rounds = 5, lr = 0.1, problem = "quadratic" }\n'
        'method = [{ algorithm = "dsgd" }]\n'
        'tune = { weight_decay = [0.0, 1.0], seeds = [9], metric = "objective_gap" }\n'
    )
    text = "Tuning weight_decay (D-SGD) changes the objective"
    for flags in (["--dry-run"], []):
        assert main(["run", str(file), "--out", str(tmp_path), *flags]) == 0
        assert text in " ".join(capsys.readouterr().err.split())
    assert text in (tmp_path / "s" / "index.html").read_text(encoding="utf-8")
    with pytest.warns(RuntimeWarning, match="Tuning weight_decay"):
        tb.run_suite(file, out=tmp_path, progress=False)


def warnings_of(algorithm, key, values, rounds=16, tune=(), equal="rounds"):
    source = {
        "title": "T",
        "equal": equal,
        "network": {"compute": "10 ms", "latency": 0.001},
        "run": {"nodes": 8, "rounds": rounds, "lr": 0.1, "problem": "quadratic"},
        "method": [{"algorithm": algorithm, "tune": {key: values}}],
        "tune": {"seeds": [9], "metric": "objective_gap", **dict(tune)},
    }
    source["run"] |= BATCHES if key.startswith("problem") else {}
    return " ".join(tb.Suite.from_source("t", source).tuning_warnings)


@pytest.mark.parametrize(
    "tune", [{}, {"strategy": "box", "trials": 4, "declared": False}], ids=["grid", "trials"]
)
@pytest.mark.parametrize(
    ("algorithm", "key", "values", "unfair"),
    [
        ("dsgd", "problem.batch_size", [2, 64], [16, "1 s", "1 MB", "400 gradients"]),
        ("local_sgd", "algorithm.local_steps", [1, 4], [16, "1 MB"]),
        ("accelerated_gossip", "algorithm.gossips", [1, 8], [16, "400 gradients", "8 epochs"]),
        ("choco_sgd", "algorithm.compressor", ["sign", "qsgd"], [16, "400 gradients", "8 epochs"]),
        ("choco_sgd", "algorithm.consensus_lr", [0.1, 0.5], []),
        ("dsgd", "topology", ["one_peer_exponential", {"name": "base", "degree": 1}], []),
    ],
)
def test_a_warning_is_given_unless_the_budget_pays(algorithm, key, values, unfair, tune):
    budgets = [16, "1 s", "1 MB", "400 gradients", "8 epochs"]
    assert [b for b in budgets if warnings_of(algorithm, key, values, b, tune)] == unfair


@pytest.mark.parametrize("equal", ["rounds", "time", "bytes"])
def test_only_a_length_in_epochs_is_recommended_for_batch_sizes(equal):
    warning = warnings_of("dsgd", "problem.batch_size", [2, 64], equal=equal)
    assert "give rounds in epochs, or list" in warning


def test_the_options_of_a_plugin_are_judged_by_their_costs_and_not_their_names():
    @tb.ALGORITHMS.register("mine")
    class Mine(tb.Algorithm):
        label = "Mine"

        def __init__(self, *, looks: int = 1, talks: int = 1, every: float = 1.0):
            self.looks, self.talks, self.every = looks, talks, every

        def step(self, state, r):
            x = state["x"]
            for _ in range(self.looks):
                x = r.sgd_step(x, self.every * r.gradient(x), None)
            for _ in range(self.talks):
                x = r.mix(x)
            return {"x": x}

    assert "fewer gradients" in warnings_of("mine", "algorithm.looks", [1, 2])
    assert "fewer bytes" in warnings_of("mine", "algorithm.talks", [1, 2])
    assert not warnings_of("mine", "algorithm.every", [1.0, 2.0])
