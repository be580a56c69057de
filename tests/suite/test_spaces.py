"""What a method searches does not depend on where its settings are written."""

import pytest

import teleport_bench as tb

PLACES = (
    *("run", "method", "grid", "method's grid"),
    *("tables", "method's tables", "one of the tables", "set"),
)
RANGE = {"low": 0.001, "high": 2.0, "log": True}
CLIMB = {"strategy": "climb", "trials": 4, "seeds": [100, 101, 102], "lr": RANGE}


def source_with(place, settings, algorithm="dsgd", tune=CLIMB):
    """Return a suite with one method, which has these settings in one place."""
    run = {"nodes": 4, "rounds": 10, "problem": {"name": "quadratic", "dim": 3}}
    method = {} if "algorithm" in settings else {"algorithm": algorithm}
    source = {"title": "Places", "run": run, "method": [method]}
    source["network"] = {"name": "datacenter-v2", "compute": "10 ms"}
    source["tune"] = {"seeds": [100], "metric": "objective_gap"} | tune
    owner = method if place.startswith("method") else source
    if place == "method":
        method |= settings
    elif place in ("run", "set"):
        source.setdefault(place, {}).update(settings)
    elif place.endswith("grid"):
        owner["grid"] = {key: [value] for key, value in settings.items()}
    elif place == "one of the tables":
        source["grid"] = {"*": [{"nodes": 5}, settings]}
    else:
        owner["grid"] = {"*": [settings]}
    return source


def suite_with(*arguments, **keywords):
    return tb.Suite.from_source("places", source_with(*arguments, **keywords))


CLIP = "clip", {"clip": 3.0}
WARMUP = "schedule.warmup", {"schedule": {"name": "cosine", "warmup": 3}}
MOMENTUM = CLIMB | {"momentum": [0.0, 0.9], "nesterov": [False, True]}
GRAPHS = CLIMB | {"topology": ["ring", "one_peer_exponential"]}


@pytest.mark.parametrize(
    ("settings", "algorithm", "tune", "searched"),
    [
        ({"rounds": "1 s"}, "dsgd", CLIMB, {"lr", "accumulate"}),
        ({"rounds": "9 epochs"}, "dsgd", CLIMB, {"lr", "accumulate"}),
        ({"rounds": "1 MB"}, "dsgd", CLIMB, {"lr"}),
        ({"rounds": "1 s", "accumulate": 2}, "dsgd", CLIMB, {"lr"}),
        ({"optimizer": "adamw"}, "dsgd", MOMENTUM, {"lr"}),
        ({"momentum": 0.0}, "dsgd", CLIMB | {"nesterov": [False, True]}, {"lr"}),
        ({"algorithm": "gossip_pga"}, None, CLIMB, {"lr", "algorithm.every"}),
        ({"algorithm": {"name": "gossip_pga", "every": 3}}, None, CLIMB, {"lr"}),
        ({"nodes": 2}, "extra", GRAPHS, {"lr", "topology"}),
    ],
)
def test_every_place_of_a_setting_gives_the_same_trials(settings, algorithm, tune, searched):
    places = [place for place in PLACES if place != "one of the tables"]
    suites = [suite_with(place, settings, algorithm, tune) for place in places]
    assert set(suites[0].planned()[0].tuned) == searched
    trials = {tuple(run.spec.id for run in suite.all_runs()) for suite in suites}
    assert len(trials) == 1


@pytest.mark.parametrize("place", PLACES[1:])
def test_a_written_value_holds_against_the_space_of_the_algorithm(place):
    suite = suite_with(place, {"momentum": 0.25}, "diloco")
    assert {run.spec.momentum for run in suite.all_runs() if run.spec.nodes == 4} == {0.25}


def test_the_tables_of_a_grid_keep_their_accumulation():
    source = source_with("run", {"rounds": "1 s"})
    source["grid"] = {"*": [{"nodes": 8, "accumulate": 4}, {"nodes": 16, "accumulate": 2}]}
    runs = tb.Suite.from_source("tables", source).all_runs()
    assert {(run.spec.nodes, run.spec.accumulate) for run in runs} == {(8, 4), (16, 2)}


def test_a_method_without_a_budget_gets_no_free_accumulation():
    source = source_with("run", {"rounds": "1 s"})
    source["method"] += [{"algorithm": "dsgd", "rounds": 10, "label": "Ten rounds"}]
    runs = tb.Suite.from_source("two", source).planned()
    assert ["accumulate" in run.tuned for run in runs] == [True, False]


@pytest.mark.parametrize("tune", [{"lr": [0.1]}, CLIMB], ids=["grid", "climb"])
@pytest.mark.parametrize(
    ("place", "key", "settings"), [("run", *CLIP), ("grid", *CLIP), ("run", *WARMUP)]
)
def test_a_setting_that_is_both_written_and_tuned_is_refused(place, tune, key, settings):
    with pytest.raises(tb.UserError, match=f"chooses {key}: remove {key} here"):
        suite_with(place, settings, tune=tune | {key: [1, 2]})


@pytest.mark.parametrize("grid", [{"clip": [3.0, 4.0]}, {"*": [{"clip": 3.0}, {"clip": 4.0}]}])
def test_the_tune_of_a_method_replaces_the_suite_s_grid(grid):
    source = source_with("run", {}, tune={"lr": [0.1]}) | {"grid": grid}
    source["method"][0]["tune"] = {"clip": [1.0, 2.0]}
    suite = tb.Suite.from_source("own", source)
    assert [run.spec.clip for run in suite.tuning] == [1.0, 2.0]


@pytest.mark.parametrize(
    "grid",
    [
        {"algorithm": ["dsgd", "extra"]},
        {"algorithm.name": ["dsgd", "extra"]},
        {"*": [{"algorithm": "dsgd"}, {"algorithm": "extra"}]},
    ],
)
@pytest.mark.parametrize("outside", [{}, {"algorithm": "dsgd"}])
def test_a_search_tunes_several_algorithms_in_one_method(grid, outside):
    source = source_with("run", outside) | {"grid": grid, "method": [{}]}
    runs = tb.Suite.from_source("several", source).planned()
    assert [(run.spec.algorithm["name"], "lr" in run.tuned) for run in runs] == [
        ("dsgd", True),
        ("extra", True),
    ]


@pytest.mark.parametrize("tune", [{"lr": [0.1]}, CLIMB], ids=["grid", "climb"])
@pytest.mark.parametrize(
    ("place", "key", "settings"),
    [("tables", *CLIP), ("one of the tables", *CLIP), ("tables", *WARMUP), ("grid", *WARMUP)],
)
def test_a_tuned_value_overrides_the_tables_with_a_warning(place, tune, key, settings):
    suite = suite_with(place, settings, tune=tune | {key: [1, 2]})
    assert {run.settings[key] for run in suite.all_runs()} <= {1, 2}
    assert sum(f"chooses {key}, so the tuned value holds" in note for note in suite.notes()) == 1
