"""Suite files: their runs, how tables are merged, and what reports can show."""

from __future__ import annotations

import itertools
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from teleport_bench import Suite, UserError
from teleport_bench.suite.catalog import built_in
from teleport_bench.suite.items import TableSpec
from teleport_bench.suite.method_runs import default_label
from teleport_bench.suite.settings import settings_of, value_of
from teleport_bench.suite.sources import suite_name
from teleport_bench.suite.stored import from_json, to_json


@pytest.fixture
def source(texts):
    return tomllib.loads(texts["tiny"])


def expand(source, **parts):
    """Return the runs of the suite with other parts, without its tables, which may not fit."""
    return Suite.from_source("tiny", source | {"table": []} | parts).planned()


def settings(runs, *keys):
    return [tuple(getattr(run.spec, key) for key in keys) for run in runs]


def test_a_grid_is_the_product_of_its_lists_in_their_order(source):
    runs = expand(
        source,
        grid={"nodes": [4, 6, 8], "seed": [3, 1], "momentum": [0.0, 0.5]},
        method=[{"algorithm": "dsgd"}],
    )
    expected = list(itertools.product([4, 6, 8], [3, 1], [0.0, 0.5]))
    assert settings(runs, "nodes", "seed", "momentum") == expected


@pytest.mark.parametrize("label", ["D-SGD", "at {lr:g}", "from {seed}"])
def test_a_run_of_a_grid_equals_the_same_run_planned_by_itself(source, label):
    method = [{"algorithm": "dsgd", "label": label}]
    grid = {"nodes": [4, 6], "lr": [0.5, 1, 0.0, 0.25], "seed": [3, 1]}
    for run, values in zip(
        expand(source, grid=grid, method=method), itertools.product(*grid.values()), strict=True
    ):
        point = {key: [value] for key, value in zip(grid, values, strict=True)}
        (alone,) = expand(source, grid=point, method=method)
        assert (run.label, run.cell, run.spec.id) == (alone.label, alone.cell, alone.spec.id)


@pytest.mark.parametrize("wrong", [-0.5, float("inf"), float("nan"), True])
def test_every_step_size_of_a_grid_is_checked(source, wrong):
    with pytest.raises(UserError, match="lr"):
        expand(source, grid={"nodes": [4], "lr": [0.5, wrong]})


def test_items_are_checked_against_every_seed_and_step_size(source):
    grid = {"nodes": [4], "lr": [0.1, 0.2], "seed": [0, 1, 2]}
    table = {"name": "gap", "values": ["objective_gap"]}
    assert expand(source, grid=grid, table=[table | {"where": {"seed": 1}}])
    assert expand(source, grid=grid, table=[table | {"where": {"lr": 0.2}}])


def test_every_method_runs_on_the_whole_grid_and_on_its_own(source):
    runs = expand(source)
    assert len(runs) == 2 * 2 * (1 + 2)
    tokens = {(r.spec.algorithm["name"], r.spec.nodes, r.spec.n_active) for r in runs}
    assert tokens == {
        ("dsgd", 4, 4),
        ("dsgd", 6, 6),
        *(("teleportation", n, k) for n in (4, 6) for k in (1, 2)),
    }


def one(**settings: Any) -> dict[str, Any]:
    return {"method": [{"algorithm": "dsgd"} | settings]}


MERGED: dict[str, tuple[str, dict[str, Any], dict[str, list[Any]]]] = {
    # a suite, its other parts, and what its runs have in the end
    "a method overrides the settings of all": ("tiny", one(lr=0.01), {"lr": [0.01]}),
    "its grid replaces a list": ("tiny", one(grid={"nodes": [9]}), {"nodes": [9], "seed": [0, 1]}),
    "its own setting wins over a list": (
        "tiny",
        one(topology="complete") | {"grid": {"nodes": [4], "topology": ["ring", "torus"]}},
        {"topology.name": ["complete"]},
    ),
    "a dotted key reaches into components": (
        "digits",
        one(nodes=4) | {"grid": {"problem.partition.alpha": [0.1, 10.0]}},
        {"problem.partition.alpha": [0.1, 10.0], "problem.model.name": ["logistic"]},
    ),
    "and gives options to one that is only named": (
        "tiny",
        one(topology="random_regular") | {"grid": {"topology.degree": [2, 3], "nodes": [6]}},
        {"topology.degree": [2, 3]},
    ),
    "settings go together in tables": (
        "tiny",
        one() | {"grid": {"*": [{"nodes": 4, "problem": {"dim": 3}}, {"nodes": 9}]}},
        {"nodes": [4, 9], "problem.dim": [3, 5]},
    ),
    "a table without a name is merged": (
        "tiny",
        one(problem={"sigma2": 0.5}),
        {"problem.name": ["quadratic"], "problem.dim": [5], "problem.sigma2": [0.5]},
    ),
    "one with a name replaces the whole": (
        "tiny",
        one(problem={"name": "quadratic", "sigma2": 0.5}),
        {"problem.dim": [50], "problem.sigma2": [0.5]},
    ),
    "inner tables are merged too": (
        "digits",
        one(problem={"partition": {"alpha": 7.0}}),
        {"problem.partition.name": ["dirichlet"], "problem.partition.alpha": [7.0]},
    ),
    "or replaced": (
        "digits",
        one(problem={"partition": {"name": "iid"}}),
        {"problem.partition.name": ["iid"], "problem.partition.alpha": [None]},
    ),
}


@pytest.mark.parametrize(("name", "parts", "expected"), MERGED.values(), ids=MERGED)
def test_settings_are_merged_from_the_general_to_the_particular(texts, name, parts, expected):
    settings = [settings_of(run.spec) for run in expand(tomllib.loads(texts[name]), **parts)]
    found = {key: list(dict.fromkeys(value_of(s, key) for s in settings)) for key in expected}
    assert found == expected


def test_expanding_leaves_the_source_as_it_was(source, texts):
    expand(source, grid=source["grid"] | {"problem.dim": [3, 4]})
    assert source == tomllib.loads(texts["tiny"])


def test_labels_have_the_algorithm_and_k_if_it_is_a_setting(source):
    labels = list(dict.fromkeys(run.label for run in expand(source)))
    assert labels == ["D-SGD", "TELEPORTATION, k=1", "TELEPORTATION, k=2"]
    assert default_label(expand(source)[0].spec) == "D-SGD"


def test_a_label_template_is_filled_with_settings(source):
    method = {
        "algorithm": "dsgd",
        "label": "{{n}} = {nodes} on a {topology[name]}, {problem[dim]:03d}",
    }
    labels = {run.label for run in expand(source, method=[method])}
    assert labels == {"{n} = 4 on a ring, 005", "{n} = 6 on a ring, 005"}


def test_runs_of_a_cell_differ_only_in_step_size_seed_and_evaluations(source):
    runs = expand(source)
    cells = {}
    for run in runs:
        cells.setdefault(run.cell, []).append(run)
    assert len(cells) == 6
    for mine in cells.values():
        assert sorted(run.spec.seed for run in mine) == [0, 1]
        kept = {"lr", "seed", "eval_every"}
        assert len({run.spec.model_dump_json(exclude=kept) for run in mine}) == 1


def test_a_suite_that_tunes_tries_every_value_on_every_tuning_seed_of_every_cell(texts):
    suite = Suite.from_source("tuned", tomllib.loads(texts["tuned"]))
    trials = {(run.cell, run.spec.lr, run.spec.seed) for run in suite.tuning}
    cells = {cell for cell, _, _ in suite.cells()}
    assert trials == set(itertools.product(cells, [0.05, 0.1, 1e6], [100, 101]))
    assert len(suite.tuning) == len(trials) == 36
    assert len(suite.planned()) == 12


def test_a_suite_that_tunes_reports_each_cell_at_its_chosen_step_size(texts):
    suite = Suite.from_source("tuned", tomllib.loads(texts["tuned"]))
    first, second, *_ = [cell for cell, _, _ in suite.cells()]
    reported = suite.reported({first: {"lr": 0.05}, second: {"lr": 0.1}})
    assert {(run.cell, run.spec.lr) for run in reported} == {(first, 0.05), (second, 0.1)}
    assert sorted(run.spec.seed for run in reported) == [0, 0, 1, 1]
    assert suite.reported({}) == []


def test_a_suite_without_tuning_reports_its_planned_runs(source):
    suite = Suite.from_source("tiny", source)
    assert suite.tuning == []
    assert suite.reported() == suite.planned() == suite.all_runs()


def test_a_suite_comes_back_from_json_with_the_same_runs(texts):
    for text in texts.values():
        suite = Suite.from_source("some", tomllib.loads(text))
        back = from_json(to_json(suite))
        assert back.name == "some"
        assert [run.spec.id for run in back.all_runs()] == [r.spec.id for r in suite.all_runs()]
        assert [run.label for run in back.all_runs()] == [run.label for run in suite.all_runs()]
        assert to_json(back) == to_json(suite)


WITH_MANY_BUDGETS = ("versus/images", "versus/quadratics")
"""Suites that take a minute to plan. tests/test_versus.py loads a part of each."""


@pytest.mark.parametrize(
    "name",
    [
        n for n in built_in() if not n.startswith("leaderboard/") and n not in WITH_MANY_BUDGETS
    ],  # tests/benchmark loads these
)
def test_every_built_in_suite_loads_by_its_name(name):
    suite = Suite.load(name)
    assert suite.name == name
    assert suite.spec.title
    assert suite.planned() or suite.spec.theory


@pytest.mark.parametrize(
    ("given", "name"), [("demo", "demo"), ("some/where/mine.toml", "mine"), ("mine.toml", "mine")]
)
def test_results_have_the_built_in_name_or_the_file_s_stem(given, name):
    assert suite_name(given) == name


def test_a_grid_that_is_too_large_is_refused(source, monkeypatch):
    monkeypatch.setattr("teleport_bench.suite.expand.MAX_RUNS", 10)
    with pytest.raises(UserError, match="more than 10 runs: make the grid smaller"):
        expand(source)


@pytest.mark.parametrize("reverse", [False, True])
def test_the_order_of_a_file_s_keys_does_not_change_its_runs(reverse: bool) -> None:
    component = {"name": "quadratic", "dim": 4}
    forms: list[dict[str, Any]] = [
        {"grid": {"problem": [component], "problem.dim": [7]}},
        {"grid": {"*": [{"problem": component, "lr": 0.3}], "problem.dim": [7]}},
        {"set": {"problem": component, "problem.dim": 7}},
    ]
    run = {"nodes": 4, "rounds": 2, "lr": 0.1, "problem": "quadratic"}
    for form in forms:
        for key, table in form.items():
            ordered = dict(sorted(table.items(), reverse=reverse))
            source = {"title": "t", "run": run, "method": [{"algorithm": "dsgd"}], key: ordered}
            (planned,) = Suite.from_source("t", source).planned()
            assert planned.spec.problem["dim"] == 7


def test_a_byte_order_mark_is_accepted(texts: dict[str, str], write: Callable[..., Path]) -> None:
    assert Suite.load(str(write("\ufeff" + texts["tiny"]))).planned()


# What a report shows

FIGURE = '[[figure]]\nname = "f"\ny = "objective_gap"\ncolumns = "nodes"\n'


def test_a_setting_of_some_runs_can_only_be_an_axis_for_these_runs(source):
    source["method"][0] |= {"topology": {"name": "random_regular", "degree": 3}}
    table = {"name": "t", "values": ["objective_gap"], "pivot": "topology.degree"}
    with pytest.raises(
        UserError, match=r"'topology\.degree' is a setting of only some of these runs"
    ):
        expand(source, table=[table])
    assert expand(source, table=[table | {"methods": ["D-SGD"], "where": {"nodes": 4}}])


def test_conditions_take_a_value_or_a_list_of_them(source):
    def shown(**where):
        suite = Suite.from_source("tiny", source | {"table": []})
        table = TableSpec(name="t", values=["objective_gap"], where=where)
        return [r for r in suite.planned() if table.shows(r.label, settings_of(r.spec))]

    assert {run.spec.nodes for run in shown(nodes=4)} == {4}
    assert {run.spec.nodes for run in shown(nodes=[4, 6])} == {4, 6}
    assert {(r.spec.nodes, r.spec.n_active) for r in shown(nodes=4, active=[1, 4])} == {
        (4, 1),
        (4, 4),
    }
    assert len(shown(topology="ring")) == 12
    assert shown(topology="star") == []


def test_a_tuned_setting_cannot_be_a_condition(texts):
    source = tomllib.loads(texts["tuned"])
    figure = {"name": "f", "y": "objective_gap", "x": "nodes"}
    with pytest.raises(UserError, match=r"\[tune\] chooses lr"):
        Suite.from_source("tuned", source | {"figure": [figure | {"where": {"lr": 0.1}}]})
    assert Suite.from_source("tuned", source | {"figure": [figure | {"where": {"nodes": 4}}]})


def test_rounds_to_a_target_have_no_curve(source):
    source["run"]["stop"] = {"metric": "objective_gap", "value": 0.1}
    figure = {"name": "f", "y": "rounds_to_target", "columns": "nodes"}
    with pytest.raises(UserError, match="and no curve: set x to a setting"):
        Suite.from_source("tiny", source | {"figure": [figure]})
    assert Suite.from_source("tiny", source | {"figure": [figure | {"x": "active"}]})


def test_settings_have_dotted_keys_and_components_a_name_and_options(source):
    run = source["run"] | {"topology": {"name": "random_regular", "degree": 3}}
    settings = settings_of(expand(source, run=run)[0].spec)
    assert settings["problem.dim"] == 5
    assert settings["topology.name"] == "random_regular"
    assert value_of(settings, "topology") == "random_regular (degree 3)"
    assert value_of(settings, "algorithm") == "dsgd"
    assert value_of(settings, "stop.value") is None


@pytest.mark.parametrize(
    ("network", "words"),
    [
        ("network = { tua = 5 }", ["unknown key 'tua'", "did you mean 'tau'?"]),
        ("network = { tau = 0.5 }", ["tau: input should be greater than or equal to 1"]),
        ('network = { preferred = "ringg" }', ["did you mean 'ring'?"]),
        (
            'network = { preferred = { name = "random_regular", degree = 1 } }',
            ["network.preferred: ", "on 4 nodes"],
        ),
    ],
)
@pytest.mark.parametrize("of_figure", [True, False])
def test_an_impossible_network_is_refused_if_an_item_uses_it(
    write, texts, network, words, of_figure
):
    silent = f"{network}\n{texts['tiny']}"
    assert Suite.load(str(write(silent))).planned()
    figure = FIGURE + 'x = "time"\n'
    text = f"{texts['tiny']}\n{figure}{network}" if of_figure else f"{silent}\n{figure}"
    with pytest.raises(UserError) as error:
        Suite.load(str(write(text)))
    at = next(i for i, line in enumerate(text.splitlines(), 1) if line == network)
    assert f", line {at}: " in str(error.value)
    for word in words:
        assert word in str(error.value)


def test_labels_and_tables_accept_both_names_of_a_renamed_setting(source):
    run = source["run"] | {"message_loss": 0.25}
    for name in ("loss", "message_loss"):
        method = {"algorithm": "dsgd", "label": f"q = {{{name}}}"}
        table = {"name": "t", "values": ["objective_gap"], "pivot": name, "where": {name: 0.25}}
        runs = expand(source, run=run, method=[method], grid={"nodes": [4]}, table=[table])
        assert {planned.label for planned in runs} == {"q = 0.25"}
