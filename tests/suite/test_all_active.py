"""`active = "all"` is the number of nodes, wherever it is written."""

import numpy as np
import pytest

import teleport_bench as tb

RUN = {"rounds": 5, "lr": 0.1, "problem": "quadratic", "algorithm": "teleportation"}


def suite(**keys):
    source = {"title": "All", "run": RUN, "grid": {"nodes": [4, 8]}, "method": [{}]}
    return tb.Suite.from_source("all", source | keys)


@pytest.mark.parametrize(
    "changes", [{}, {"algorithm": "dsgd"}, {"rounds": "60 gradients"}, {"nodes": np.int64(6)}]
)
def test_a_run_has_the_id_of_the_number(changes):
    settings = RUN | {"nodes": 6} | changes
    assert tb.RunSpec(**settings, active="all").id == tb.RunSpec(**settings, active=6).id


def test_a_copy_and_a_budget_take_it():
    few, every = (tb.RunSpec(**RUN, nodes=6, active=k) for k in (2, 6))
    assert tb.run(few.varied(active="all")).id == every.id
    assert tb.with_budget(few, tb.Network(), "30 gradients", active="all").id == every.id


def test_invalid_nodes_are_the_only_mistake():
    with pytest.raises(tb.UserError, match="nodes") as error:
        tb.RunSpec(**RUN, nodes=0, active="all")
    assert "active" not in str(error.value)


@pytest.mark.parametrize(
    "keys",
    [
        {"run": RUN | {"active": "all"}},
        {"method": [{"active": "all"}]},
        {"method": [{"active": "all"}], "equal": "epochs"},
        {"method": [{"grid": {"active": ["all"]}}]},
        {"grid": {"nodes": [4, 8], "*": [{"active": "all"}]}},
        {"method": [{"active": 2}], "set": {"active": "all"}},
    ],
)
def test_it_does_not_matter_where_a_suite_says_it(keys):
    runs = suite(**keys).planned()
    assert [run.spec.id for run in runs] == [
        tb.RunSpec(**RUN, nodes=n, active=n).id for n in (4, 8)
    ]
    assert {run.label for run in runs} == {"TELEPORTATION, k=n"}


@pytest.mark.parametrize("search", [{}, {"strategy": "box", "trials": 8}])
def test_tuning_tries_all_nodes_once(search):
    tune = {"seeds": [100], "metric": "objective_gap"} | search
    trials = suite(tune=tune, method=[{"tune": {"active": [2, 4, "all"]}}]).tuning
    sizes = sorted((trial.spec.nodes, trial.spec.active) for trial in trials)
    assert sizes == [(4, 2), (4, 4), (8, 2), (8, 4), (8, 8)]


@pytest.mark.parametrize(
    "methods", [[{"active": 4}, {"active": "all"}], [{"grid": {"active": [4, "all"]}}]]
)
def test_a_fixed_k_shares_the_runs_where_it_is_all_nodes(methods, tmp_path):
    table = {"name": "gap", "values": ["objective_gap"], "pivot": "nodes"}
    results = tb.run_suite(suite(method=methods, table=[table]), tmp_path, progress=False)
    assert len(results.records) == 3
    frame = results.table("gap").to_frame().filter(like="_mean")
    assert frame.notna().all(axis=None)
    assert frame.nunique().tolist() == [1, 2]


def test_one_label_cannot_count_a_run_twice():
    with pytest.raises(tb.UserError, match="are the same run"):
        suite(method=[{"label": "T", "grid": {"active": [4, "all"]}}])


@pytest.mark.parametrize(
    ("tables", "methods"),
    [
        ([{"nodes": 4, "active": 4}], [{}, {"grid": {"active": [2]}}]),
        ([{"nodes": 4, "active": 4}, {"nodes": 8}], [{"active": 2}]),
    ],
)
def test_nobody_is_told_to_remove_a_setting_that_some_runs_need(tables, methods):
    assert not [
        note for note in suite(grid={"*": tables}, method=methods).notes() if "active" in note
    ]


@pytest.mark.parametrize(
    ("allowed", "shown"),
    [("all", [(4, 4), (8, 8)]), (["all", 2], [(4, 2), (4, 4), (8, 2), (8, 8)])],
)
def test_a_filter_takes_it(allowed, shown):
    table = {"name": "t", "values": ["distance"], "where": {"active": allowed}}
    planned = suite(method=[{"grid": {"active": [2, 3, "all"]}}], table=[table])
    runs = planned.spec.table[0].select(planned.planned())
    assert sorted((run.spec.nodes, run.spec.active) for run in runs) == shown
    assert not planned.notes()
