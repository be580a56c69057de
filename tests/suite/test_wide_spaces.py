"""One declaration gives each method its wide space, and the one that stored suites have."""

from pathlib import Path

import pytest

import teleport_bench as tb
from teleport_bench.suite.spaces import with_search_spaces

ROOT = Path(__file__).parents[2]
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


def source_of(algorithm, *, wide, **run):
    run = {"nodes": 4, "rounds": "100 epochs", "problem": "quadratic"} | run
    tune = TUNE | {"strategy": "climb", "stages": 1, "seeds": [100, 101, 102]} if wide else TUNE
    source = {"title": "Search", "run": run, "method": [{"algorithm": algorithm}], "tune": tune}
    return with_search_spaces(source)


def space_of(algorithm, **more):
    tune = source_of(algorithm, **more)["method"][0]["tune"]
    return {key: tune[key] for key in tune if key not in ("simpler", "usual")}


def test_only_the_wide_space_has_the_additions():
    earlier, wide = (space_of("streaming_diloco", wide=wide) for wide in (False, True))
    options = {"algorithm.fragments", "algorithm.delay", "algorithm.local_share"}
    assert wide.keys() - earlier.keys() == options | {"algorithm.compressor", "accumulate"}
    assert (earlier["momentum"], wide["momentum"]) == ([0.0], MOMENTA)
    assert wide["accumulate"]["low"] == 1
    assert "accumulate" not in space_of("dsgd", wide=True, accumulate=2)


def test_a_plugin_reads_the_earlier_values_of_a_widened_entry():
    assert tb.ALGORITHMS["choco_sgd"].component.search_space["consensus_lr"].low == 0.03
    assert space_of("choco_sgd", wide=True)["algorithm.consensus_lr"]["low"] == 0.01


def test_a_plugin_may_copy_a_space_whose_additions_are_not_among_its_options():
    base = tb.ALGORITHMS["streaming_diloco"].component

    @tb.ALGORITHMS.register("copied")
    class Copied(base):
        search_space = base.search_space | {"outer_lr": [1.0]}

        def __init__(self, *, outer_lr: float = 1.0, outer_momentum: float = 0.0):
            super().__init__(outer_lr=outer_lr, outer_momentum=outer_momentum)

    assert space_of("copied", wide=False)["momentum"] == [0.0]
    assert "algorithm.delay" not in space_of("copied", wide=True)


@pytest.mark.parametrize("name", ["allreduce", "diloco", "slowmo", "scaffold"])
def test_a_search_keeps_the_chosen_mean_and_pays_for_the_last_answer_of_a_server(name):
    assert "algorithm.mean_by" not in space_of(name, wide=True)
    assert "ending" not in space_of({"name": name, "mean_by": "server"}, wide=True)
    reduced = space_of({"name": name, "mean_by": "all_reduce"}, wide=True)
    assert reduced["ending"] == ["none"]
    assert "algorithm.sampled" not in reduced


@pytest.mark.parametrize(
    ("members", "in_earlier", "in_wide"),
    [
        ({}, False, True),
        ({"search_space": {}}, False, True),
        ({"search_space": None}, False, False),
        ({"step": lambda _, state, __: state}, False, False),
        ({"momentum": True}, True, True),
    ],
)
def test_subclasses_only_search_the_buffer_in_the_wide_space(members, in_earlier, in_wide):
    tb.ALGORITHMS.register("mine")(type("Mine", (tb.ALGORITHMS["nids"].component,), members))
    earlier, wide = (space_of("mine", wide=wide) for wide in (False, True))
    assert ("momentum" in earlier, "momentum" in wide) == (in_earlier, in_wide)
    assert ("accumulate" in earlier, "accumulate" in wide) == (False, True)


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
def test_all_trials_of_a_wide_space_are_valid_and_have_the_aids(name):
    trials = [run.spec for run in tb.Suite.from_source("wide", source_of(name, wide=True)).tuning]
    momenta = MOMENTA if tb.ALGORITHMS[name].component.momentum else [0.0]
    assert {spec.momentum for spec in trials} == {*momenta}
    assert min(spec.accumulate for spec in trials) == 1 < max(spec.accumulate for spec in trials)
