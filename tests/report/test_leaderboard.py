"""The leaderboard: ranks over common tasks, which depend on the axis."""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import numpy as np
import pytest
from pages import Page
from scipy.stats import rankdata

import teleport_bench as tb
from teleport_bench import Suite
from teleport_bench.analysis.tune import choose, step_sizes
from teleport_bench.core.metrics import METRICS
from teleport_bench.report import overview
from teleport_bench.report.overview import COMPARED_COSTS, PAPER, Task, comparable_groups, tasks
from teleport_bench.report.results import Results
from teleport_bench.report.statistics import Result

SOURCE: dict[str, Any] = {
    "title": "Tasks",
    "run": {"rounds": 100, "eval_every": 100, "lr": 0.1, "problem": "quadratic"},
    "grid": {"nodes": [4, 8], "seed": [0, 1, 2, 3, 4]},
    "method": [
        {"algorithm": "dsgd"},
        {"algorithm": "teleportation", "active": 2, "label": "TELEPORTATION"},
    ],
}


def found(
    make_record: Callable[..., Any], of: Callable[[Any], Any], axis: str, **run: Any
) -> list[Task]:
    """Return the tasks on 4 and on 8 nodes. of: returns a record's values, or its status."""
    suite = Suite.from_source("tasks", SOURCE | {"run": SOURCE["run"] | run})
    records = {}
    for planned in suite.planned():
        values = of(planned)
        given = {"status": values} if isinstance(values, str) else values
        finals = {"objective_gap": 0.5, "gradient_norm2": 0.5, "consensus": 0.5} | given
        records[planned.spec.id] = make_record(planned.spec, **finals)
    return list(tasks(Results.of(suite, records), axis))


def best(*arguments: Any, **run: Any) -> list[set[str]]:
    """Return the best methods of the tasks."""
    return [set(task.best) for task in found(*arguments, **run)]


def test_the_best_method_depends_on_the_axis(make_record: Callable[..., Any]) -> None:
    """D-SGD ends with half the norm, for four times the bytes; at a quarter it is worse."""

    def values(run: Any) -> dict[str, float]:
        noise = 1 + 0.01 * run.spec.seed
        if run.label == "D-SGD":
            return {"gradient_norm2": 0.1 * noise, "bytes_per_node": 401.0}
        return {"gradient_norm2": 0.2 * noise, "bytes_per_node": 101.0}

    def with_a_quarter(spec: Any, **finals: float) -> Any:
        record = make_record(spec, **finals)
        curves = {name: [a, a + (b - a) / 4, b] for name, (a, b) in record.curves.items()}
        return record.model_copy(update={"curves": curves})

    assert best(with_a_quarter, values, "rounds") == [{"D-SGD"}] * 2
    assert best(with_a_quarter, values, "bytes_per_node") == [{"TELEPORTATION"}] * 2


@pytest.mark.parametrize("status", ["diverged", "failed"])
def test_lost_runs_rank_last_and_noise_does_not_decide(
    make_record: Callable[..., Any], status: str
) -> None:
    """One lucky seed of D-SGD widens every interval of the means, but it is only one win."""

    def values(run: Any) -> Any:
        if run.spec.nodes == 8:
            return status if run.label == "D-SGD" else {}
        lucky = run.label == "D-SGD" and run.spec.seed == 3
        return {"gradient_norm2": 1e-9 if lucky else 0.2 if run.label == "D-SGD" else 0.1}

    few, many = found(make_record, values, "rounds")
    assert (few.best, many.best) == ({"TELEPORTATION"}, {"TELEPORTATION"})
    assert few.ranks(["D-SGD", "TELEPORTATION"]).mean(0).tolist() == [1.8, 1.2]
    assert many.ranks(["D-SGD", "TELEPORTATION"]).mean(0).tolist() == [2, 1]
    assert many.cell("D-SGD") == f"{status} (5 of 5)"
    assert best(make_record, lambda _: status, "rounds") == [set(), set()]


def task(values: Any, lost: Any, better: str = "lower") -> Task:
    """A task with methods 0, 1, ..; values, lost: by seed and method."""
    results = {
        str(i): [Result(float(v), bool(c)) for v, c in zip(values[:, i], lost[:, i], strict=True)]
        for i in range(values.shape[1])
    }
    metric = replace(METRICS["objective_gap"], better=better)
    return Task(
        (), "rounds", metric, results, dict.fromkeys(results, 0), {name: name for name in results}
    )


@pytest.mark.parametrize("seed", range(5))
def test_ranks_equal_scipy_s(seed: int) -> None:
    draw = np.random.default_rng(seed)
    values, lost = draw.integers(0, 4, (6, 5)), draw.random((6, 5)) < 0.3
    for better, sign in (("lower", 1), ("higher", -1)):
        ranks = task(values, lost, better).ranks(list("01234"))
        expected = rankdata(np.where(lost, np.inf, sign * values), axis=1)
        np.testing.assert_array_equal(ranks, expected)


def test_an_interval_contains_the_mean_and_narrows_with_more_tasks() -> None:
    draw = np.random.default_rng(0)
    every = [task(draw.random((5, 3)), np.zeros((5, 3))) for _ in range(40)]
    widths = []
    for n in (4, 40):
        ranking = overview.rank_methods(
            list("012"), [dict.fromkeys(COMPARED_COSTS, t) for t in every[:n]]
        )
        means = []
        for mean, low, high in (ranks["rounds"] for ranks in ranking["ranks"].values()):
            assert 1 <= low <= mean <= high <= 3
            means.append(mean)
            widths.append(high - low)
        assert means == sorted(means)
        assert sum(means) == pytest.approx(6)
    assert max(widths[3:]) < min(widths[:3])


def test_the_methods_of_the_paper_come_first() -> None:
    draw = np.random.default_rng(0)
    names = ["other", *PAPER]
    made = task(np.arange(15.0).reshape(5, 3) + draw.random(3), np.zeros((5, 3)))
    made = replace(made, results=dict(zip(names, made.results.values(), strict=True)))
    made = replace(made, chosen={name: name for name in names})
    ranking = overview.rank_methods(names, [dict.fromkeys(COMPARED_COSTS, made)])
    assert [*ranking["ranks"]] == [*PAPER, "other"]
    assert ranking["ranks"]["other"]["rounds"][0] == 1


@pytest.mark.parametrize("seed", range(20))
def test_methods_are_ranked_on_common_tasks(seed: int) -> None:
    draw = random.Random(seed)
    names = [*PAPER, *"abcdefgh"]
    share = {name: draw.random() for name in names}
    tasks = [{name for name in names if draw.random() < share[name]} for _ in range(30)]
    both = set(PAPER) & set().union(*tasks)
    once: list[str] = []
    for methods, common in comparable_groups(tasks):
        assert common == {i for i, ran in enumerate(tasks) if ran.issuperset(methods)} != set()
        if any(ran.issuperset(both) for ran in tasks):
            assert both.issubset(methods)
            once += [name for name in methods if name not in PAPER]
    assert len(once) == len(set(once))


def test_methods_with_few_tasks_are_ranked_separately() -> None:
    """`new` has run two of the eleven tasks, and `other` has no task in common with
    TELEPORTATION."""
    tasks = [{*PAPER, "old"}] * 9 + [{*PAPER, "old", "new"}] * 2 + [{"D-SGD", "other"}]
    assert list(comparable_groups(tasks)) == [
        ([*PAPER, "old"], set(range(11))),
        ([*PAPER, "new"], {9, 10}),
    ]
    assert list(comparable_groups([set(PAPER)])) == [([*PAPER], {0})]
    assert list(comparable_groups([{"a", "b"}, {"a"}])) == [(["a", "b"], {0})]
    assert list(comparable_groups([{"a"}])) == []


def test_tuning_seeds_choose_the_k_that_represents_a_method(
    make_record: Callable[..., Any],
) -> None:
    """k = 4 is better on the tuning seeds, and worse on the reported ones."""
    methods = [{"algorithm": "dsgd"}] + [
        {"algorithm": "teleportation", "active": k, "label": f"k = {k}"} for k in (2, 4)
    ]
    run = {key: value for key, value in SOURCE["run"].items() if key != "lr"}
    tune = {"lr": [0.1, 0.2], "seeds": [100, 101], "metric": "gradient_norm2"}
    suite = Suite.from_source("k", SOURCE | {"run": run, "method": methods, "tune": tune})

    def record(planned: Any) -> Any:
        norm = 0.1 if (planned.label == "k = 4") == (planned.spec.seed >= 100) else 0.2
        return make_record(planned.spec, objective_gap=0.5, consensus=0.5, gradient_norm2=norm)

    records = {planned.spec.id: record(planned) for planned in suite.tuning}
    for planned in suite.reported(step_sizes(choose(suite, records))):
        records[planned.spec.id] = record(planned)
    few, many = tasks(Results.of(suite, records), "rounds")
    assert few.chosen == many.chosen == {"D-SGD": "D-SGD", "TELEPORTATION": "k = 4"}


def test_the_page_follows_from_the_records(
    finished: Path,
    tmp_path: Path,
    bench: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shutil.copytree(finished / "out" / "suite", tmp_path / "all" / "50 % für #1?")
    refused = bench("report", "--leaderboard", tmp_path / "all")
    assert refused.code == 2
    assert "compares two methods on at least 5 seeds" in " ".join(refused.err.split())
    monkeypatch.setattr(overview, "MIN_SEEDS", 2)
    assert bench("report", "--leaderboard", tmp_path / "all").code == 0
    page = (tmp_path / "all" / "leaderboard.html").read_text("utf-8")
    assert page.count("<td><b>") >= 3
    assert bench("report", "--leaderboard", tmp_path / "all", "--check").code == 0
    bench("report", "--index", tmp_path / "all")
    for name in ("leaderboard.html", "index.html"):
        links = Page((tmp_path / "all" / name).read_text("utf-8")).links
        files = {unquote(urlsplit(link).path) for link in links}
        assert "50 % für #1?/index.html" in files
        assert all((tmp_path / "all" / file).exists() for file in files)
    assert "leaderboard.html" in files


def tasks_of(tmp_path, axis, **keys):
    run = {"rounds": 40, "lr": 0.1, "problem": {"name": "quadratic", "dim": 4}} | keys.pop("run")
    methods = [{"algorithm": "dsgd"}, {"algorithm": "teleportation", "active": 4}]
    grid = {"nodes": keys.pop("nodes", [16]), "seed": [*range(5)]}
    source = {"title": "t", "run": run, "grid": grid, "method": methods} | keys
    loaded = tb.run_suite(tb.Suite.from_source("t", source), out=tmp_path, progress=False)
    return loaded, list(overview.tasks(Results.of(loaded.suite, loaded.records), axis))


def test_a_value_at_equal_cost_is_one_that_a_run_had(tmp_path):
    loaded, (task,) = tasks_of(tmp_path, "gradients", run={"eval_every": 3})
    curves = loaded.curves
    evaluated = curves[(curves["method"] == "D-SGD") & (curves["rounds"] == 9)]
    assert [r.value for r in task.results["D-SGD"]] == evaluated["gradient_norm2"].tolist()


def test_runs_that_were_never_evaluated_at_one_cost_are_not_compared(tmp_path):
    _, (task,) = tasks_of(tmp_path, "gradients", run={"eval_every": 40})
    assert task.cell("D-SGD") == "not evaluated at one cost"
    assert "<td>not evaluated</td>" in overview.leaderboard(tmp_path)


@pytest.mark.parametrize("keys", [{"equal": "epochs", "run": {}}, {"run": {"rounds": "40 epochs"}}])
def test_lengths_that_differ_between_methods_do_not_split_a_task(tmp_path, keys):
    _, tasks = tasks_of(tmp_path, "gradients", nodes=[4, 16], **keys)
    assert [len(task.results) for task in tasks] == [2, 2]


def test_the_frame_of_tuning_has_the_metric_that_decided(tmp_path):
    run = {"nodes": 4, "rounds": 50, "problem": "quadratic"}
    run["stop"] = {"metric": "objective_gap", "value": 0.5, "window": 1}
    tune = {"lr": [0.1, 0.2], "seeds": [100], "metric": "rounds_to_target"}
    source = {"title": "t", "run": run, "tune": tune, "method": [{"algorithm": "dsgd"}]}
    loaded = tb.run_suite(tb.Suite.from_source("t", source), out=tmp_path, progress=False)
    reached = [loaded.records[run_id].reached_at for run_id in loaded.tuning.index]
    assert loaded.tuning["rounds_to_target"].tolist() == reached
