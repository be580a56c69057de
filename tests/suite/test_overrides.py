"""Settings that override those of a file: --set and [small]."""

from __future__ import annotations

import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from teleport_bench import RunSpec, Suite, UserError
from teleport_bench.suite.stored import from_json, to_json

DEEP = 3000

SHORT = """title = "short"
run = { nodes = 4, rounds = 2, lr = 0.1, problem = { name = "quadratic", dim = 3 } }
method = [{ algorithm = "dsgd" }]
"""


@pytest.fixture
def source(texts):
    return tomllib.loads(texts["tiny"])


@pytest.fixture
def load(write, texts):
    """Load the tiny suite with overrides, and return the specs of its planned runs."""

    def load(*overrides, text=texts["tiny"]):
        return [run.spec for run in Suite.load(str(write(text)), overrides).planned()]

    return load


@pytest.mark.parametrize("key", ["grid.problem.dim", 'grid."problem.dim"'])
def test_a_dotted_key_of_the_grid_can_be_set(load, key):
    text = SHORT + 'grid = { "problem.dim" = [2, 3] }'
    assert [spec.problem["dim"] for spec in load(f"{key}=[5, 6]", text=text)] == [5, 6]


def test_a_file_without_overrides_loads_unchanged(load, source):
    assert [spec.id for spec in load()] == [
        run.spec.id for run in Suite.from_source("tiny", source).planned()
    ]


VALUES = {
    "integer": ("rounds=16", "rounds", 16),
    "float": ("lr=0.25", "lr", 0.25),
    "float with an exponent": ("lr=1e-3", "lr", 1e-3),
    "boolean": ("nesterov=false", "nesterov", False),
    "bare word": ("topology=star", "topology", {"name": "star"}),
    "quoted word": ('topology="star"', "topology", {"name": "star"}),
    "inline table": (
        'topology={ name = "random_regular", degree = 1, seed = 4 }',
        "topology",
        {"name": "random_regular", "degree": 1, "seed": 4},
    ),
    "spaces around": (" rounds = 16 ", "rounds", 16),
}


@pytest.mark.parametrize(("override", "key", "value"), VALUES.values(), ids=VALUES)
def test_set_accepts_values_of_every_toml_type(load, override, key, value):
    specs = load(override, text=TELEPORTATION_ONLY)
    assert specs
    assert all(getattr(spec, key) == value for spec in specs)


TELEPORTATION_ONLY = """
title = "t"
run = { rounds = 8, lr = 0.1, nodes = 4, problem = { name = "quadratic", dim = 5 } }
[[method]]
algorithm = "teleportation"
active = 2
"""


def test_set_accepts_a_list(load):
    assert sorted({spec.nodes for spec in load("grid.nodes=[3, 5, 7]")}) == [3, 5, 7]


def test_a_key_without_a_table_applies_to_all_runs_and_replaces_the_grid(load):
    specs = load("nodes=3")
    assert {spec.nodes for spec in specs} == {3}
    assert len(specs) == 6


def test_a_key_without_a_table_replaces_settings_of_methods_and_their_grids(load, texts):
    text = texts["tiny"].replace('"dsgd"', '"dsgd"\nmomentum = 0.5\ngrid.weight_decay = [0.1]')
    specs = load("momentum=0.75", "weight_decay=0.25", text=text)
    assert {(spec.momentum, spec.weight_decay) for spec in specs} == {(0.75, 0.25)}


def test_an_option_of_a_component_is_set_for_all_runs(load, texts):
    assert {spec.problem["dim"] for spec in load("problem.dim=7")} == {7}
    grid = texts["tiny"].replace("[grid]", '[grid]\n"problem.dim" = [2, 3]')
    assert {spec.problem["dim"] for spec in load("problem.dim=7", text=grid)} == {7}


@pytest.mark.parametrize(
    "place",
    [
        'topology = "random_regular"',
        'topology = { name = "random_regular" }',
        'topology = { name = "random_regular", degree = 3 }',
        'grid.topology = [{ name = "random_regular", degree = 3 }]',
    ],
)
def test_set_changes_an_option_of_a_component_that_a_method_chooses(load, place):
    text = TELEPORTATION_ONLY + place
    assert [spec.topology["degree"] for spec in load("topology.degree=1", text=text)] == [1]


def test_a_dotted_path_of_the_suite_is_set_exactly(load):
    specs = load("run.rounds=6", "grid.seed=[9]", "title=Another")
    assert {(spec.rounds, spec.seed) for spec in specs} == {(6, 9)}


def test_setting_the_step_size_replaces_tuning(write, texts):
    suite = Suite.load(str(write(texts["tuned"])), ["lr=0.3"])
    assert suite.spec.tune is None
    assert suite.tuning == []
    assert {run.spec.lr for run in suite.reported()} == {0.3}


def test_setting_the_seed_does_not_change_the_tuning_seeds(write, texts):
    suite = Suite.load(str(write(texts["tuned"])), ["seed=5"])
    assert {run.spec.seed for run in suite.tuning} == {100, 101}
    assert {run.spec.seed for run in suite.planned()} == {5}


def test_a_step_size_in_set_together_with_tuning_is_refused(texts):
    source = tomllib.loads(texts["tuned"]) | {"set": {"lr": 0.1}}
    with pytest.raises(UserError, match="remove lr"):
        Suite.from_source("tuned", source)


def test_overrides_apply_in_order(load):
    assert {spec.rounds for spec in load("rounds=5", "rounds=6")} == {6}


def test_overrides_are_stored_with_the_records(write, texts):
    suite = Suite.load(str(write(texts["tiny"])), ["problem.dim=7"])
    assert {run.spec.problem["dim"] for run in from_json(to_json(suite)).planned()} == {7}


def test_a_suite_and_python_make_the_same_spec(load):
    spec = RunSpec(
        algorithm="teleportation",
        nodes=4,
        active=2,
        problem={"name": "quadratic", "dim": 5},
        lr=0.1,
        rounds=8,
    )
    assert [planned.id for planned in load(text=TELEPORTATION_ONLY)] == [spec.id]


NO_SMALL = {"a word": 'small = "x"\n{}', "empty": "{}\n[small]\n", "missing": "{}"}


@pytest.mark.parametrize("form", NO_SMALL.values(), ids=NO_SMALL)
def test_without_a_small_table_there_is_no_small_scale(
    texts: dict[str, str], write: Callable[..., Path], form: str
) -> None:
    with pytest.raises(UserError, match="table, and so no other scale: remove --scale"):
        Suite.load(str(write(form.format(texts["tiny"]))), scale="small")


SMALL = {
    "a key": ("[small]\ncliam = 3\n", "line 33: cliam: unknown key 'cliam'; did you mean 'claim'?"),
    "a setting": ("[small.run]\nround = 3\n", "line 33: round: unknown key 'round'; did you mean"),
    "a setting in a grid": ("[small.grid]\nsede = [3]\n", "line 33: sede: unknown key 'sede'"),
    "an option": ("[small.run.problem]\ndin = 2\n", "line 33: problem.din: unknown key 'din'"),
    "a value": ("[small]\nrun = { rounds = -8 }\n", "line 33: rounds: input should be greater"),
    "what does not suit": ("[small.grid]\nnodes = [1]\n", "line 22: active: active = 2 is more"),
}


@pytest.mark.parametrize("scale", ["full", "small"])
@pytest.mark.parametrize(("table", "words"), SMALL.values(), ids=SMALL)
def test_a_mistake_under_small_is_refused_at_any_scale(
    texts: dict[str, str], write: Callable[..., Path], table: str, words: str, scale: Any
) -> None:
    path = write(texts["tiny"] + table)
    for overrides in ([], ["lr=0.2"]):
        with pytest.raises(UserError) as error:
            Suite.load(str(path), overrides, scale)
        assert f"{path} at small scale, {words}" in str(error.value)


def test_overrides_at_full_scale_need_not_fit_the_small_one(
    write: Callable[..., Path],
) -> None:
    small = (
        SHORT.replace('"dsgd"', '"teleportation", active = 1') + "small = { run = { nodes = 2 } }\n"
    )
    assert Suite.load(str(write(small)), ["active=4"])
    assert Suite.load(str(write(small.replace("lr = 0.1, ", ""))), ["lr=0.1"])


OVERRIDES = {
    "run..lr=3": "--set needs KEY=VALUE, as in",
    "lr.=3": "got 'lr.=3'",
    "grid.=[3]": "got 'grid.=[3]'",
    "run.lr=nan": "--set run.lr=nan: run.lr: expected a finite number",
    "run=3": "--set run=3: run: expected a table",
    "grid.nodes=4": "grid.nodes: input should be a valid list, got 4",
    "method.0.label=x": "cannot set method.0.label: method is [{",
    "title=3": "title: input should be a valid string, got 3",
    "tune=3": "--set tune=3: tune: ",
    "lr=3\nrounds=5": r"lr: input should be a valid number",
    "stop.metric=consensus": "stop.value: is missing",
    "stop=": "stop: expected a table",
    "lr=2024-01-01": "cannot have dates or times",
    f"problem.dim={'[' * DEEP}{']' * DEEP}": "tables or lists are nested",
    f"problem.{'a.' * DEEP}b=3": "tables or lists are nested",
    "active=serach": "active: input should be a valid integer, got 'serach'",
}


@pytest.mark.parametrize(("override", "words"), OVERRIDES.items(), ids=lambda text: text[:20])
def test_a_mistake_in_an_override_is_explained(
    texts: dict[str, str], write: Callable[..., Path], override: str, words: str
) -> None:
    with pytest.raises(UserError) as error:
        Suite.load(str(write(texts["tiny"])), [override])
    assert words in str(error.value)
    assert len(str(error.value)) < 1000
