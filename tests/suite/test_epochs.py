"""Equal epochs: rounds are multiplied so that all runs make equally many passes over the data."""

from __future__ import annotations

import tomllib
from typing import Annotated

import pytest

from teleport_bench import Suite
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import SCHEDULES
from teleport_bench.core.strict_model import ROUNDS

SUITE = """
title = "Equal epochs"

[run]
rounds = 70
topology = "ring"
problem = { name = "quadratic", dim = 5 }

[grid]
nodes = [5, 9]
seed = [0, 1]

[tune]
lr = [0.05, 0.1]
seeds = [100, 101]
metric = "objective_gap"
"""


def equal_epochs(**changes):
    source = tomllib.loads(SUITE)
    del source["tune"]
    source["run"] |= {"lr": 0.1, "eval_every": 10, "schedule": {"name": "cosine", "warmup": 7}}
    methods = [{"algorithm": "dsgd"}, {"algorithm": "teleportation", "active": 2}]
    new = {"grid": {"nodes": [6]}, "method": methods, "equal": "epochs"} | changes
    return Suite.from_source("equal", source | new)


def test_at_equal_epochs_fewer_active_nodes_take_more_rounds():
    dsgd, teleportation = (run.spec for run in equal_epochs().planned())
    assert (dsgd.rounds, dsgd.eval_every, dsgd.schedule["warmup"]) == (70, 10, 7)
    spec = teleportation
    assert (spec.rounds, spec.eval_every, spec.schedule["warmup"]) == (210, 30, 21)
    assert spec.rounds * spec.n_active == dsgd.rounds * dsgd.nodes
    assert len(spec.resolve().evaluations()) == len(dsgd.resolve().evaluations())


def test_at_equal_epochs_local_steps_take_fewer_rounds():
    local = {"algorithm": {"name": "local_sgd", "local_steps": 2}}
    one = {"algorithm": {"name": "teleportation", "local_steps": 5}, "active": 6}
    run = {"rounds": 70, "eval_every": 10, "lr": 0.1, "problem": "quadratic"}
    specs = [r.spec for r in equal_epochs(method=[local, one], run=run).planned()]
    assert {(s.rounds, s.eval_every) for s in specs} == {(35, 5), (14, 2)}


def test_fractional_numbers_of_rounds_are_refused():
    with pytest.raises(UserError, match="but 70 x 5 / 4 is not"):
        equal_epochs(grid={"nodes": [5]}, method=[{"algorithm": "teleportation", "active": 4}])
    search = {"algorithm": "teleportation", "active": "search"}
    with pytest.raises(UserError, match="a search for k compares equal rounds"):
        Suite.from_source("equal", tomllib.loads(SUITE) | {"method": [search], "equal": "epochs"})


def stretched(**run):
    """The settings of D-SGD and of TELEPORTATION with 4 of 20 nodes at equal epochs."""
    source = tomllib.loads(SUITE)
    del source["tune"]
    source["run"] |= {"lr": 0.1, "rounds": 100, "eval_every": 20} | run
    methods = [{"algorithm": "dsgd"}, {"algorithm": "teleportation", "active": 4}]
    new = {"grid": {"nodes": [20]}, "method": methods, "equal": "epochs"}
    return [run.spec for run in Suite.from_source("equal", source | new).planned()]


SCHEDULES_OF_ROUNDS = {
    "step": {"name": "step", "milestones": [50, 75], "warmup": 10},
    "cosine": {"name": "cosine", "warmup": 10},
    "constant": {"name": "constant", "warmup": 10},
    "inverse_time": {"name": "inverse_time", "offset": 20, "warmup": 10},
    "trapezoid": {"name": "trapezoid", "decay": 0.5, "warmup": 10},
}


@pytest.mark.parametrize("name", SCHEDULES.names())
def test_at_equal_epochs_schedules_agree_after_equally_many_gradients(name):
    """The warm-up is stretched too: the factors agree at its end, and after it."""
    dsgd, other = (s.resolve().schedule for s in stretched(schedule=SCHEDULES_OF_ROUNDS[name]))
    factors = [dsgd(t) for t in range(10, 101)]
    assert [other(5 * t) for t in range(10, 101)] == pytest.approx(factors, rel=0, abs=1e-15)
    assert other(49) < 1 == other(50)


def test_at_equal_epochs_all_settings_in_rounds_are_stretched():
    stop = {"metric": "objective_gap", "value": 1e-9, "every": 4, "window": 3}
    dsgd, other = stretched(stop=stop)
    assert (dsgd.stop.every, other.stop.every) == (4, 20)
    assert dsgd.stop.window == other.stop.window  # looks, not rounds
    dsgd, other = stretched(away={"share": 0.1, "spell": 3})
    # D-SGD loses about a tenth of its gradients, while tokens only move to nodes that are present
    factor = other.rounds / dsgd.rounds
    assert 4.25 < factor < 4.75
    assert (dsgd.away.spell, other.away.spell) == (3.0, pytest.approx(3 * factor, rel=0.01))
    dsgd, other = stretched(rounds=130, eval_every=None)
    assert [5 * t for t in dsgd.resolve().evaluations()] == other.resolve().evaluations()


def test_fractional_rounds_within_a_run_are_rounded():
    source = tomllib.loads(SUITE)
    del source["tune"]
    schedule = {"name": "step", "milestones": [1, 75], "warmup": 0}
    stop = {"metric": "objective_gap", "value": 1.0, "every": 5}
    source["run"] |= {"lr": 0.1, "rounds": 110, "schedule": schedule, "stop": stop}
    methods = [{"algorithm": "teleportation", "active": 4}]
    new = {"grid": {"nodes": [6]}, "method": methods, "equal": "epochs"}
    (run,) = Suite.from_source("equal", source | new).planned()
    assert (run.spec.rounds, run.spec.eval_every, run.spec.stop.every) == (165, 8, 8)
    assert run.spec.schedule["milestones"] == (2, 113)
    assert run.spec.schedule["warmup"] == 0
    del stop["every"]
    (note,) = Suite.from_source("equal", source | new).notes()
    assert "does not stretch the checks" in note


def test_equal_epochs_refuse_different_batch_sizes():
    problem = {"name": "classification", "model": "logistic", "data": "digits", "batch_size": 8}
    small = {"algorithm": "dsgd", "label": "small batches", "problem": {"batch_size": 2}}
    run = {"nodes": 4, "problem": problem, "lr": 0.1, "rounds": 100}
    source = {"title": "Batches", "run": run, "method": [{"algorithm": "dsgd"}, small]}
    with pytest.raises(UserError, match="equally many batches"):
        Suite.from_source("batches", source | {"equal": "epochs"})
    advised = Suite.from_source("batches", source | {"run": run | {"rounds": "60 epochs"}})
    assert not list(advised.notes())
    large_rounds, small_rounds = (run.spec.rounds for run in advised.planned())
    assert small_rounds == pytest.approx(4 * large_rounds, abs=2)


def test_your_own_component_declares_which_options_count_rounds():
    def warm(rounds: int, *, until: Annotated[int, ROUNDS] = 5, scale: int = 5):  # noqa: ARG001
        return lambda t: 0.5 if t < until else 1.0

    SCHEDULES.register("warm")(warm)
    _, other = stretched(schedule={"name": "warm", "until": 6, "scale": 7})
    assert other.schedule == {"name": "warm", "until": 30, "scale": 7}


def test_at_equal_epochs_tuning_runs_are_as_long_as_reported_ones():
    """Their only evaluation, at the end, is stretched once: 3 rounds of 4 nodes for 2 of 6."""
    source = tomllib.loads(SUITE)
    source["run"] |= {"rounds": 2, "eval_every": 2}
    methods = [{"algorithm": "teleportation", "active": 4}]
    suite = Suite.from_source(
        "equal", source | {"grid": {"nodes": [6]}, "method": methods, "equal": "epochs"}
    )
    assert {(r.spec.rounds, r.spec.eval_every) for r in suite.all_runs()} == {(3, 3)}
