"""`exclude` leaves out the points that it names, and nothing else."""

import json

import pytest

import teleport_bench as tb
from teleport_bench.suite.items import TableSpec
from teleport_bench.suite.other_network import without_machines
from teleport_bench.suite.stored import from_json, to_json

RUN = {"rounds": 5, "lr": 0.1, "problem": "quadratic"}
GRID = {
    "nodes": [4, 8],
    "topology": ["ring", "base-2", {"name": "base", "degree": 2}],
    "*": [{"problem": {"dim": 3, "name": "quadratic"}}, {"noise": 0.1}],
    "seed": [0, 1],
}
METHODS = [{"algorithm": "dsgd"}, {"algorithm": "teleportation", "active": "all"}]
TUNE = {"lr": [0.1, 0.2], "seeds": [100], "metric": "objective_gap"}


def suite(grid, methods=METHODS, **keys):
    return tb.Suite.from_source(
        "s", {"title": "Cells", "run": RUN, "grid": grid, "method": methods} | keys
    )


def ids(runs):
    return [run.id for run in runs]


@pytest.mark.parametrize(
    "where",
    [
        {"nodes": 8, "topology": "ring"},
        {"topology": "base-2"},
        {"topology": ["ring", "base (degree 2)"], "seed": 1},
        {"topology.name": "base", "nodes": [4]},
        {"topology.degree": 1},
        {"algorithm.name": "teleportation", "active": 8},
        {"noise": 0.0},
        {"problem.dim": 3, "momentum": 0.0},
    ],
    ids=str,
)
def test_it_matches_as_where_does(where):
    whole = suite(GRID).planned()
    selected = ids(TableSpec(name="t", values=["consensus"], where=where).select(whole))
    assert 0 < len(selected) < len(whole)
    rest = suite(GRID | {"exclude": [where]})
    assert ids(rest.planned()) == [run.id for run in whole if run.id not in selected]
    assert set(ids(from_json(to_json(rest)).planned())) == set(ids(rest.planned()))
    assert not rest.notes()


def test_a_method_s_entries_add_to_the_suite_s_and_excluded_cells_are_not_tuned():
    methods = [METHODS[0], METHODS[1] | {"grid": {"exclude": [{"nodes": 4}]}}]
    grid = {"nodes": [4, 6, 8], "exclude": [{"nodes": 8}]}
    tuned = suite(grid, methods, run={"rounds": 5, "problem": "quadratic"}, tune=TUNE)
    for runs in (tuned.planned(), tuned.tuning):
        cells = {(run.spec.algorithm["name"], run.spec.nodes) for run in runs}
        assert cells == {("dsgd", 4), ("dsgd", 6), ("teleportation", 6)}


@pytest.mark.parametrize(
    "entry",
    [
        {"nodes": 4, "active": 8},
        {"nodes": 4, "active": 8, "problem": {"name": "quadratic"}, "topology": "base-2"},
    ],
    ids=str,
)
def test_an_excluded_cell_need_not_be_a_valid_run(entry):
    grid = {"nodes": [4, 8], "active": [2, 8], "exclude": [entry]}
    runs = suite(grid, [{"algorithm": "teleportation", "topology": "base-2"}]).planned()
    assert {(run.spec.nodes, run.spec.active) for run in runs} == {(4, 2), (8, 2), (8, 8)}


def test_budgets_match_as_written_and_networks_by_their_key():
    grid = {"rounds": ["1 s", "2 s"], "network.latency": [0.1, 0.2]}
    grid["exclude"] = [{"rounds": "2 s", "network.latency": 0.1}]
    timed = suite(grid, METHODS[:1], run=RUN | {"nodes": 4}, network={"compute": 0.1})
    cells = {(run.written["rounds"], run.network["latency"]) for run in timed.planned()}
    assert cells == {("1 s", 0.1), ("1 s", 0.2), ("2 s", 0.2)}
    assert without_machines(timed.source)[0]["grid"] == {"rounds": ["1 s", "2 s"]}


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ({"node": 4}, "unknown setting 'node'; did you mean 'nodes'"),
        ({"lr": 0.1}, r"\[tune\] chooses lr, so exclude cannot name it"),
        ("nodes", "exclude needs tables of settings, as in"),
        ({}, "exclude needs tables of settings"),
        ({"nodes": [{"n": 4}]}, "expected a string, a number"),
        ({"nodes": [4, 8]}, "exclude leaves this method no run"),
    ],
    ids=str,
)
def test_a_mistake_is_refused(entry, message):
    run = {"rounds": 5, "problem": "quadratic"}
    with pytest.raises(tb.UserError, match=message):
        suite({"nodes": [4, 8], "exclude": [entry]}, run=run, tune=TUNE)


def test_an_entry_without_effect_or_outside_of_a_grid_is_named():
    (note,) = suite({"nodes": [4], "exclude": [{"nodes": 5}]}).notes()
    assert "exclude has no effect, since no run has {'nodes': 5}" in note
    with pytest.raises(tb.UserError, match=r"write grid\.exclude"):
        suite({"nodes": [4]}, [METHODS[0] | {"exclude": [{"nodes": 4}]}])


@pytest.mark.parametrize(
    "graphs",
    [{"topology": ["ring", "star"]}, {"*": [{"topology": "ring"}, {"topology": "star"}]}],
    ids=["list", "tables"],
)
def test_all_reduce_runs_once_for_all_graphs_and_needs_no_line(graphs):
    both = suite(graphs | {"nodes": [4], "seed": [0, 1]}, [METHODS[0], {"algorithm": "allreduce"}])
    assert [run.label for run in both.planned()] == 4 * ["D-SGD"] + 2 * ["All-reduce SGD"]
    assert not both.notes()


DSGD, ALL_REDUCE = {"algorithm": "dsgd"}, {"algorithm": "allreduce"}
OURS = {"algorithm": "teleportation", "active": 4, "label": "Ours"}


def left(planned):
    return [(run.spec.algorithm["name"], run.spec.nodes) for run in planned.planned()]


@pytest.mark.parametrize("graph", ["complete", "ring"])
def test_a_graph_does_not_remove_a_method_that_has_none(graph):
    grid = {"nodes": [4, 8], "exclude": [{"nodes": 8, "topology": graph}]}
    graphs = {"topology": ["ring", "complete"]}
    for planned in (
        suite(grid | graphs, [DSGD, ALL_REDUCE]),
        suite(grid, [DSGD | {"grid": graphs}, ALL_REDUCE]),
    ):
        assert left(planned) == [("dsgd", 4)] * 2 + [
            ("dsgd", 8),
            ("allreduce", 4),
            ("allreduce", 8),
        ]


def test_k_does_not_remove_a_method_without_active_nodes():
    grid = {"nodes": [4, 8], "exclude": [{"nodes": 4, "active": 4}]}
    assert left(suite(grid, [DSGD, OURS])) == [("dsgd", 4), ("dsgd", 8), ("teleportation", 8)]


def test_rounds_do_not_remove_a_budget_that_pays_for_as_many():
    grid = {"nodes": [4], "rounds": [5, "20 gradients"], "exclude": [{"rounds": 5}]}
    (run,) = suite(grid, [DSGD]).planned()
    assert (run.written["rounds"], run.spec.rounds) == ("20 gradients", 5)


@pytest.mark.parametrize("method", [ALL_REDUCE, OURS])
@pytest.mark.parametrize("default", [{}, {"weight_decay": 0}, {"problem.sigma2": 1}], ids=str)
@pytest.mark.parametrize("key", ["message_loss", "loss"])
def test_an_entry_may_mix_names_renamed_settings_and_defaults(method, default, key):
    entry = {"algorithm": method["algorithm"], key: 0.2} | default
    planned = suite({"nodes": [8], "message_loss": [0, 0.2], "exclude": [entry]}, [DSGD, method])
    assert [run.spec.message_loss for run in planned.planned()] == [0, 0.2, 0]


@pytest.mark.parametrize("value", [[32, 32], [[32, 32]], [[32, 32], [8]]], ids=str)
def test_a_setting_that_is_a_list_can_be_named(value):
    key = "problem.model.hidden"
    run = RUN | {
        "nodes": 4,
        "problem": {"name": "classification", "model": "mlp", "data": "digits"},
    }
    planned = suite({key: [[32], [32, 32]], "exclude": [{key: value}]}, [DSGD], run=run)
    assert [run.settings[key] for run in planned.planned()] == ["[32]"]
    assert len(planned.notes()) == ([8] in value)


def test_a_misspelt_value_in_a_list_is_named():
    grid = {"nodes": [4], "topology": ["ring", "star", "exponential"]}
    (note,) = suite(grid | {"exclude": [{"topology": ["star", "exponental"]}]}, [DSGD]).notes()
    assert "no run has topology = 'exponental'" in note


def test_an_empty_list_leaves_out_nothing():
    grid = {"nodes": [4], "exclude": []}
    assert left(suite(grid, [DSGD | {"grid": {"exclude": []}}])) == [("dsgd", 4)]


def test_thousands_of_entries_leave_the_rest_and_few_notes():
    entries = [{"seed": seed} for seed in range(1, 6500, 2)]
    planned = suite({"nodes": [4], "seed": [*range(200)], "exclude": entries}, [DSGD])
    assert [run.spec.seed for run in planned.planned()] == [*range(0, 200, 2)]
    assert "3140 further values without effect" in planned.notes()[-1]


@pytest.mark.parametrize(
    ("entry", "then"),
    [
        ({"nodes": 4, "active": 4}, [("dsgd", 8), ("teleportation", 8)]),
        (
            {"algorithm": "teleportation", "message_loss": 0.2, "nodes": 4},
            [("dsgd", 4), ("dsgd", 8), ("teleportation", 4), ("teleportation", 8)],
        ),
    ],
)
def test_a_suite_that_0_7_0_stored_keeps_its_runs(entry, then):
    today = suite({"nodes": [4, 8], "message_loss": [0.2], "exclude": [entry]}, [DSGD, OURS])
    stored = from_json(json.dumps({"name": "s", "suite": today.source}))
    assert left(stored) == left(from_json(to_json(stored))) == then
    assert left(today) == left(from_json(to_json(today))) != then
