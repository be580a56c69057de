"""Only a run that was executed alone has a measured time, and items that show one see to that."""

import pytest

import teleport_bench as tb
from teleport_bench.record.store import Store

SUITE = {
    "name": "times",
    "title": "Measured times",
    "run": {"nodes": 8, "rounds": 20, "eval_every": 2, "problem": "quadratic"},
    "tune": {"lr": [0.01, 0.05], "seeds": [100], "extend": 0, "metric": "distance_rows"},
    "grid": {"seed": [0, 1]},
    "method": [
        {"algorithm": "teleportation", "active": 2, "label": "few"},
        {"algorithm": "teleportation", "active": 4, "label": "many"},
        {"algorithm": "dsgd"},
    ],
    "style": {"formats": []},
}
CURVES = {"figure": [{"name": "curves", "y": "distance_rows"}]}
TIMED = {"name": "time", "methods": ["few", "many"]}
ITEMS = {
    "table": {"table": [TIMED | {"values": ["round_time"]}]},
    "y": {"figure": [TIMED | {"y": "round_time", "x": "nodes"}]},
    "x": {"figure": [TIMED | {"y": "distance_rows", "x": "seconds"}]},
}


def timed_methods(results):
    runs = results.runs
    return set(runs["method"][runs["round_time"].notna()]) if "round_time" in runs else set()


@pytest.mark.parametrize("item", ITEMS)
def test_only_the_runs_whose_time_is_shown_go_alone(item, tmp_path):
    results = tb.run_suite(SUITE | ITEMS[item], tmp_path, progress=False)
    assert timed_methods(results) == {"few", "many"}
    (file,) = tmp_path.rglob("suite.json")
    records = Store(file.parent).read().values()
    alone = [record.spec for record in records if record.made.fleet["runs"] == 1]
    assert sorted(spec["seed"] for spec in alone) == [0, 0, 1, 1]


@pytest.mark.parametrize("alone", [False, True])
def test_the_page_only_offers_the_measured_time_of_runs_that_went_alone(alone, tmp_path):
    results = tb.run_suite(SUITE | CURVES | {"alone": alone}, tmp_path, progress=False)
    assert len(timed_methods(results)) == 3 * alone
    axes = results.figure(CURVES["figure"][0]["name"]).chart.other_axes.values()
    assert any("measured time" in axis.label for axis in axes) == alone


def test_a_table_of_times_that_is_added_later_repeats_its_runs_alone(tmp_path):
    before = tb.run_suite(SUITE | CURVES, tmp_path, progress=False)
    after = tb.run_suite(SUITE | CURVES | ITEMS["table"], tmp_path, progress=False)
    assert timed_methods(after) == {"few", "many"}
    assert after.runs["distance_rows"].equals(before.runs["distance_rows"])
