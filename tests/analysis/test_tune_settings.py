"""Tuning of any setting, with lists for each method, against a search by hand with `tb.run`."""

from __future__ import annotations

import csv
import itertools
import statistics

import pytest

import teleport_bench as tb
from teleport_bench.suite.keys import override
from teleport_bench.suite.stored import from_json, to_json

pytestmark = pytest.mark.usefixtures("undrawn")

RUN = {"nodes": 4, "rounds": 12, "problem": {"name": "quadratic", "dim": 3}}
TUNE = {"seeds": [100, 101], "extend": 0, "metric": "objective_gap"}
STEP_SIZES = [0.02, 0.1]
MOMENTA = [0.0, 0.9, 0.5]


def source_of(methods, tune, **keys):
    source = {"title": "Tuned", "run": RUN, "method": methods, "tune": TUNE | tune}
    return source | {"grid": {"seed": [0, 1]}} | keys


def suite_of(methods, tune, **keys):
    return tb.Suite.from_source("tuned", source_of(methods, tune, **keys))


def run_suite(suite, folder):
    return tb.run_suite(suite, folder, device="cpu", compile="off", progress=False)


def mean_gap(**settings):
    specs = [tb.RunSpec(**RUN | settings, seed=seed) for seed in TUNE["seeds"]]
    records = tb.run_fleet(specs, device="cpu", compile="off")
    return statistics.fmean(record.final("objective_gap") for record in records)


def rows_of(results, name):
    table = results.table(name)
    return [dict(zip(table.keys, row, strict=True)) for row in table.rows]


@pytest.mark.filterwarnings("ignore:.*changes the budget")
def test_each_method_gets_the_best_combination_of_its_own_lists(tmp_path):
    local = {"lr": [0.05, 0.1], "algorithm": {"local_steps": [1, 3]}}
    methods = [
        {"algorithm": "dsgd", "tune": {"momentum": MOMENTA}},
        {"algorithm": "local_sgd", "tune": local, "label": "local"},
        {"algorithm": "allreduce", "label": "all-reduce"},
    ]
    table = {"name": "momentum", "chosen": "momentum", "pivot": "nodes", "methods": ["D-SGD"]}
    results = run_suite(suite_of(methods, {"lr": STEP_SIZES}, table=[table]), tmp_path)

    of_dsgd = {
        (lr, momentum): mean_gap(algorithm="dsgd", lr=lr, momentum=momentum)
        for lr, momentum in itertools.product(STEP_SIZES, MOMENTA)
    }
    of_local = {
        (lr, steps): mean_gap(algorithm={"name": "local_sgd", "local_steps": steps}, lr=lr)
        for lr, steps in itertools.product([0.05, 0.1], [1, 3])
    }
    runs = results.runs.set_index(["method", "seed"])
    best = min(of_dsgd, key=of_dsgd.get)
    assert best[1] != MOMENTA[0]  # which is the placeholder
    assert tuple(runs.loc["D-SGD", 1][["lr", "momentum"]]) == best
    assert tuple(runs.loc["local", 1][["lr", "algorithm.local_steps"]]) == min(
        of_local, key=of_local.get
    )
    assert set(runs["status"]) == {"finished"}
    assert results.table("momentum").rows == [["D-SGD", best[1]]]

    dsgd, local_sgd, _ = rows_of(results, "step-sizes")
    assert dsgd["lr0.05"] == local_sgd["lr0.02"] == ""
    at_smallest = min(of_dsgd[0.02, momentum] for momentum in MOMENTA)
    assert float(dsgd["lr0.02"].rstrip(" *")) == pytest.approx(at_smallest, rel=0.01)
    momentum, steps = rows_of(results, "tuned-settings")
    assert (momentum["setting"], float(momentum["chosen"])) == ("momentum", best[1])
    assert steps["setting"] == "algorithm.local_steps"
    costs = [(row["combinations"], row["trials"]) for row in rows_of(results, "tuning-cost")]
    assert costs == [(6, 12), (4, 8), (2, 4)]


@pytest.mark.filterwarnings("ignore:.*changes the budget")
def test_a_claim_compares_methods_with_different_choices_and_an_untuned_one(tmp_path):
    methods = [
        {"algorithm": "dsgd", "tune": {"momentum": MOMENTA, "topology": ["star", "complete"]}},
        {"algorithm": "gradient_tracking", "label": "untuned"},
    ]
    claim = {"name": "c", "text": "Better.", "source": "assumed", "metric": "objective_gap"}
    claim |= {"better": "D-SGD", "than": "untuned", "min_seeds": 2, "min_tuning_seeds": 2}
    grid = {"seed": [0, 1], "problem.sigma2": [0.0, 1000.0]}
    items = {"claim": [claim], "table": [{"name": "gap", "values": ["objective_gap"]}]}
    suite = suite_of(methods, {"runners_up": True}, run=RUN | {"lr": 0.05}, grid=grid, **items)
    assert {run.label for run in suite.tuning} == {"D-SGD"}
    results = run_suite(suite, tmp_path)
    assert len({row["momentum"] for row in rows_of(results, "gap") if row["method"] == "D-SGD"}) > 1
    with (tmp_path / "tuned" / "tables" / "claim-c.csv").open(encoding="utf-8") as file:
        cases = list(csv.DictReader(file))
    assert [(case["problem.sigma2"], case["seeds"]) for case in cases] == [
        ("0", "2"),
        ("1000", "2"),
    ]
    assert all(case["resamples"] for case in cases)


def test_two_methods_may_choose_the_same_run(tmp_path):
    methods = [{"label": "a"}, {"label": "b", "tune": {"lr": [0.001, 0.1]}}]
    run = {"algorithm": "dsgd", "nodes": 4, "problem": RUN["problem"], "rounds": 12}
    results = run_suite(suite_of(methods, {"lr": STEP_SIZES}, run=run), tmp_path)
    assert results.runs["method"].tolist() == ["a", "a", "b", "b"]
    assert results.runs.index.nunique() == 2
    assert len(results.tuning) == 8


def test_each_listed_step_size_has_its_own_choice_if_it_is_not_tuned():
    grid = {"seed": [0, 1], "lr": STEP_SIZES}
    suite = suite_of([{"algorithm": "dsgd"}], {"momentum": MOMENTA}, grid=grid)
    assert len(suite.cells()) == 2
    assert {(run.spec.lr, run.spec.momentum) for run in suite.tuning} == {
        *itertools.product(STEP_SIZES, MOMENTA)
    }


def test_settings_that_follow_from_a_tuned_one_follow_its_choice():
    method = {"algorithm": "teleportation", "tune": {"active": [1, 2]}}
    suite = suite_of([method], {"lr": STEP_SIZES}, equal="epochs")
    assert {(run.spec.active, run.spec.rounds) for run in suite.tuning} == {(1, 48), (2, 24)}
    ((cell, label, _),) = suite.cells()
    assert label == "TELEPORTATION, best k"
    for run in from_json(to_json(suite)).reported({cell: {"lr": 0.1, "active": 2}}):
        by_hand = RUN | {"algorithm": "teleportation", "active": 2, "rounds": 24, "eval_every": 2}
        assert run.spec.id == tb.RunSpec(**by_hand, lr=0.1, seed=run.spec.seed).id


def test_set_fixes_one_setting_and_leaves_the_others_to_tuning():
    methods = [{"algorithm": "dsgd", "tune": {"lr": [0.3, 0.4]}}]
    source = source_of(methods, {"lr": STEP_SIZES, "momentum": MOMENTA})
    override(source, "lr=0.2")
    trials = tb.Suite.from_source("set", source).tuning
    assert {(run.spec.lr, run.spec.momentum) for run in trials} == {(0.2, m) for m in MOMENTA}
    override(source, "momentum=0.1")
    assert not tb.Suite.from_source("set", source).tuning


@pytest.mark.parametrize(
    ("method", "tune", "message"),
    [
        ({}, {"momentum": 0.9}, "tune.momentum: expected a list of the values to try, got 0.9"),
        ({}, {"momentum": [0.5, 0.5]}, "expected each value once"),
        ({}, {"momentum": [0.5, 2.0]}, "momentum: input should be less than 1, got 2.0"),
        ({}, {"momentun": [0.5]}, "did you mean 'momentum'"),
        ({}, {"nodes": [2, 4]}, r"nodes cannot be tuned: list its values in \[grid\]"),
        ({}, {"problem.dim": [2, 4]}, r"\[tune\] chooses problem.dim: remove problem.dim here"),
        ({"momentum": 0.5}, {"momentum": [0.1]}, "or give this method its own values"),
        ({"tune": {"seeds": [5]}}, {}, r"the same for all methods: set it in \[tune\]"),
        ({"tune": [0.1]}, {}, "expected a table"),
        ({"label": "{momentum}"}, {"momentum": MOMENTA}, "cannot be filled in"),
    ],
)
def test_mistakes_in_the_lists_are_refused_in_one_line(method, tune, message):
    with pytest.raises(tb.UserError, match=message) as refusal:
        suite_of([{"algorithm": "dsgd"} | method], {"lr": STEP_SIZES} | tune)
    assert "\n" not in str(refusal.value)


def test_lists_and_the_seeds_of_tuning_need_each_other():
    run = RUN | {"lr": 0.1}
    with pytest.raises(tb.UserError, match=r"\[tune\] has no values to try"):
        suite_of([{"algorithm": "dsgd"}], {}, run=run)
    methods = [{"algorithm": "dsgd", "tune": {"momentum": MOMENTA}}]
    with pytest.raises(tb.UserError, match="tune needs the seeds and the metric"):
        tb.Suite.from_source("alone", {"title": "Alone", "run": run, "method": methods})
