"""A method has one search space, whatever the strategy."""

import pytest

import teleport_bench as tb
from teleport_bench.core.spaces import is_range_table, read_range
from teleport_bench.suite.spaces import with_search_spaces

MOMENTA = [0.0, 0.9]
TUNE = {
    "trials": 16,
    "seeds": [100],
    "metric": "objective_gap",
    "lr": [0.01, 0.1],
    "momentum": MOMENTA,
    "active": [2, 4],
    "algorithm.sampled": [2, 4],
    "algorithm.local_steps": [1, 2, 8],
}


def source_of(algorithm, strategy="climb", **run):
    run = {"nodes": 4, "rounds": "100 epochs", "problem": "quadratic"} | run
    tune = TUNE | {"strategy": strategy, "stages": 1, "seeds": [100, 101, 102]}
    source = {"title": "Search", "run": run, "method": [{"algorithm": algorithm}], "tune": tune}
    return with_search_spaces(source)


def space_of(algorithm, **more):
    tune = source_of(algorithm, **more)["method"][0]["tune"]
    return {key: tune[key] for key in tune if key not in ("simpler", "usual")}


@pytest.mark.parametrize("name", ["allreduce", "diloco", "slowmo", "scaffold"])
def test_a_search_keeps_the_chosen_mean_and_pays_for_the_last_answer_of_a_server(name):
    assert "algorithm.mean_by" not in space_of(name)
    assert "ending" not in space_of({"name": name, "mean_by": "server"})
    reduced = space_of({"name": name, "mean_by": "all_reduce"})
    assert reduced["ending"] == ["none"]
    assert "algorithm.sampled" not in reduced


@pytest.mark.parametrize(
    ("members", "has_momentum"),
    [
        ({}, True),
        ({"search_space": {}}, True),
        ({"search_space": None}, True),
        ({"step": lambda _, state, __: state}, False),
        ({"momentum": True}, False),  # its step then never applies the run's momentum
    ],
)
def test_subclasses_that_keep_the_buffer_search_the_momentum(members, has_momentum):
    tb.ALGORITHMS.register("mine")(type("Mine", (tb.ALGORITHMS["nids"].component,), members))
    assert ("momentum" in space_of("mine")) == has_momentum


@pytest.mark.parametrize("name", tb.ALGORITHMS.names())
def test_both_strategies_search_the_same_values(name):
    def values(strategy):
        space = space_of(name, strategy=strategy)
        ranges = {key: read_range(each) for key, each in space.items() if is_range_table(each)}
        return {key: each for key, each in (space | ranges).items() if key != "accumulate"}

    assert values("box") == values("climb")


def test_a_local_search_adds_larger_batches_unless_they_are_fixed():
    assert space_of("dsgd")["accumulate"]["low"] == 1
    assert "accumulate" not in space_of("dsgd", accumulate=2)


def test_a_search_may_decline_the_final_average_but_not_add_it():
    assert space_of("moshpit", ending="average")["ending"] == ["average", "none"]
    assert "ending" not in space_of("moshpit")


@pytest.mark.parametrize(
    "written",
    [
        {"schedule.decay": 0.5},
        {"schedule": {"decay": 0.5}},
        {"schedule": {"name": "trapezoid", "decay": 0.5}},
    ],
)
def test_a_start_has_its_decay_however_it_is_written(written):
    tune = TUNE | {"strategy": "climb", "schedule.decay": [0.1, 0.5], "start": {"dsgd": written}}
    source = {"run": {"nodes": 4}, "method": [{"algorithm": "local_sgd"}], "tune": tune}
    assert with_search_spaces(source)["tune"]["start"]["dsgd"]["schedule.decay"] == 0.5


@pytest.mark.parametrize("name", tb.ALGORITHMS.names())
def test_all_trials_of_a_space_are_valid_and_have_the_aids(name):
    trials = [run.spec for run in tb.Suite.from_source("wide", source_of(name)).tuning]
    momenta = MOMENTA if tb.ALGORITHMS[name].component.momentum else [0.0]
    assert {spec.momentum for spec in trials} == {*momenta}
    assert min(spec.accumulate for spec in trials) == 1 < max(spec.accumulate for spec in trials)
