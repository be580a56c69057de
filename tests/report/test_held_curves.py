"""Curves of runs that end at a target, when seeds that have ended keep their last value."""

import numpy as np
import pytest

import teleport_bench as tb
from teleport_bench.report.items.figures import draw, points
from teleport_bench.report.results import Results

SUITE = {
    "title": "Held",
    "run": {
        "nodes": 6,
        "rounds": 400,
        "eval_every": 5,
        "lr": 0.1,
        "problem": {"name": "quadratic", "dim": 3, "sigma2": 0.0, "zeta2": 0.0},
        "stop": {"metric": "distance_rows", "value": 0.001, "window": 1},
    },
    "grid": {"seed": [0, 1, 2]},
    "method": [{"algorithm": "dsgd"}],
    "figure": [{"name": ended, "y": "distance_rows", "ended": ended} for ended in ("stop", "hold")],
}


def test_a_held_curve_goes_on_to_the_last_seed():
    suite = tb.Suite.from_source("held", SUITE)
    records = tb.run_fleet([run.spec for run in suite.planned()], "cpu")
    runs = Results.of(suite, {record.id: record for record in records}).runs
    stopped, held = (points(runs, figure) for figure in suite.spec.figure)
    ends = [record.reached_at for record in records]
    assert stopped[-1]["rounds"] <= min(ends) < max(ends) == held[-1]["rounds"]
    assert held[: len(stopped)] == stopped
    last = np.mean([record.final("distance_rows") for record in records])
    assert held[-1]["mean"] == pytest.approx(last)


def test_a_figure_names_a_method_whose_records_lack_its_metric():
    suite = tb.Suite.from_source("held", SUITE)
    records = {r.id: r for r in tb.run_fleet([run.spec for run in suite.planned()], "cpu")}
    del next(iter(records.values())).curves["distance_rows"]
    drawing = draw(Results.of(suite, records), suite.spec.figure[0])
    assert not drawing.points
    assert "D-SGD, n = 6: 1 of 3 stored without this metric" in drawing.forms["svg"].decode()
