"""Stored runs are trained again as they were, also the beginning of some committed ones."""

from __future__ import annotations

import dataclasses
import math
from pathlib import Path

import pytest

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.analysis.deviations import Comparison
from teleport_bench.analysis.spot_sample import Stretch
from teleport_bench.execution import repeats
from teleport_bench.execution.work_units import Setup
from teleport_bench.record import Store

RESULTS = Path(__file__).parents[2] / "results"
SPEC = tb.RunSpec(
    algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=200, eval_every=70
).varied(schedule={"name": "cosine"}, ending="average")


def repeated(record, until=None, seconds=math.inf):
    stretch = Stretch(tb.RunSpec.model_validate(record.spec), record, until, 0.0)
    return repeats.repeat([stretch], Setup(), "auto", seconds).comparisons.get(record.id)


def test_a_run_stops_early_in_its_engine_with_its_schedule_and_without_its_ending(compiled):
    record = tb.run(SPEC.validated(), "cpu", "on" if compiled else "off")
    comparison = repeated(record, until=70)
    assert comparison.repeated.curves == {name: v[:2] for name, v in record.curves.items()}
    assert (comparison.verdict, comparison.rounds) == ("identical", 70)
    assert not comparison.has_final_value
    assert comparison.changes == {}
    assert comparison.must_be_identical == compiled


def test_a_run_that_the_deadline_stops_before_an_evaluation_is_not_compared(monkeypatch):
    record = tb.run(SPEC.validated(), "cpu")
    clock = iter(range(1000))
    monkeypatch.setattr(repeats, "time", type("Clock", (), {"monotonic": lambda: next(clock)}))
    assert repeated(record, seconds=1) is None


@pytest.mark.skipif(not native.available(), reason="only C++ repeats a run exactly")
@pytest.mark.parametrize(("seconds", "chosen"), [(1e6, 1), (1500, 0), (500, None)])
def test_it_begins_with_the_cheapest_whole_run_that_is_exact_and_fits(seconds, chosen):
    specs = [SPEC.varied(seed=seed).validated() for seed in range(3)]
    records = [tb.run(spec, "cpu", "on") for spec in specs]
    records[0].made.environment.pop("instructions")
    whole = [Stretch(specs[i], records[i], None, 1000 * (1 + i)) for i in range(3)]
    done = repeats.repeat([], Setup(), "auto", seconds, whole)
    assert [*done.comparisons] == ([] if chosen is None else [specs[chosen].id])


def test_a_run_that_amplifies_rounding_is_recognised_by_a_nudge():
    problem = {"name": "classification", "model": "logistic", "data": "digits"}
    spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem=problem, lr=30.0, rounds=100)
    verdicts = {}
    for lr, factor in ((30.0, 1 + 1e-6), (0.1, 1.1)):
        record = tb.run(spec.varied(lr=lr), "cpu")
        record.made.code["sources"] = "other"
        moved = tb.run(spec.varied(lr=lr * factor), "cpu")
        comparison = repeated(record.model_copy(update={"curves": moved.curves}))
        assert dataclasses.replace(comparison, nudged=None).verdict == "different"
        verdicts[lr] = comparison.verdict
    assert verdicts == {30.0: "rounding", 0.1: "different"}


@pytest.mark.parametrize(
    ("precision", "first_change", "verdict"),
    [("ieee", 100, "different"), ("ieee", 50, "rounding"), ("float64", 100, "rounding")],
)
def test_a_run_that_began_identically_has_no_rounding_to_amplify(precision, first_change, verdict):
    settings = {"nodes": 4, "problem": "quadratic", "lr": 0.01, "rounds": 150, "eval_every": 50}
    record = tb.run(tb.RunSpec(algorithm="dsgd", precision=precision, **settings), "cpu")

    def moved(factor):
        pairs = zip(record.curves["rounds"], record.curves["consensus"], strict=True)
        curve = [value * factor if t >= first_change else value for t, value in pairs]
        return record.model_copy(update={"curves": record.curves | {"consensus": curve}}, deep=True)

    again, nudged, within_bound = moved(1.2), moved(1.4), moved(1.001)
    record.made.code["sources"] = "other"
    assert Comparison(record, again, nudged).verdict == verdict
    assert Comparison(record, within_bound).verdict == "rounding"


@pytest.mark.skipif(not native.available(), reason="takes ten times as long in torch")
@pytest.mark.parametrize(
    ("suite", "data"),
    [("paper/fig2", None), ("demo", "mnist5k"), ("versus/trained", "mnist")],
)
def test_committed_runs_begin_as_they_did(suite, data, require_data):
    """A change that alters published results fails here: it needs an entry in corrections.py."""
    if data == "mnist":
        require_data(data)
    records = Store(RESULTS / suite).read()
    rows = (RESULTS / suite / "runs.csv").read_text("utf-8").splitlines()[1:]
    reported = [records[row.rpartition(",")[2]] for row in rows]

    def beyond_first_block(record):
        """Rounds are drawn in blocks of 64, and some bugs only show in the second."""
        return next((t for t in record.curves.get("rounds", ()) if t > 64), math.inf)

    for algorithm in ("dsgd", "teleportation"):
        candidates = [
            record
            for record in reported
            if record.spec["algorithm"]["name"] == algorithm
            and record.spec["problem"].get("data", {}).get("name") == data
            and record.spec["active"] > 1
        ]
        record = min(candidates, key=lambda r: (r.spec["active"] * beyond_first_block(r), r.id))
        comparison = repeated(record, until=round(beyond_first_block(record)))
        assert comparison.rounds > 64
        assert comparison.verdict != "different", record
        if data is None:  # quadratics do not amplify rounding
            assert max(deviation.size for deviation in comparison.deviations) < 1e-4
