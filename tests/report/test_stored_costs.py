"""Simulated costs are stored, which changes no result."""

from __future__ import annotations

import json
import shutil

import pytest

import teleport_bench as tb
from teleport_bench.report import results, stored_costs
from teleport_bench.report.stored_costs import COSTS_FILE

pytestmark = pytest.mark.usefixtures("undrawn")


@pytest.fixture
def folder(finished, tmp_path):
    shutil.copytree(finished / "out", tmp_path / "out")
    return tmp_path / "out" / "suite"


@pytest.fixture
def report(finished, folder, bench, monkeypatch):
    """Write the report; return the outcome, the number of simulations, and the files."""
    monkeypatch.setattr(stored_costs, "MIN_ROUNDS", 0)
    calls = []
    simulate = results.simulate_planned
    monkeypatch.setattr(results, "simulate_planned", lambda *a: calls.append(a) or simulate(*a))

    def report(*options):
        calls.clear()
        done = bench("report", finished / "suite.toml", "--out", folder.parent, *options)
        paths = (
            path for path in folder.rglob("[!.]*") if path.suffix in (".html", ".csv", ".json")
        )
        return done, len(calls), {path.name: path.read_bytes() for path in paths}

    return report


def test_a_second_report_is_the_same_without_simulating(folder, report):
    assert not (folder / COSTS_FILE).exists()  # the suite is too small
    _, n_first, first = report()
    _, n_second, second = report()
    assert (n_first, n_second) == (12, 0)
    assert second == first
    assert COSTS_FILE in first


def test_a_damaged_file_or_a_correction_of_the_clock_simulates_again(folder, report, monkeypatch):
    _, _, first = report()
    short = {key: {"time": [1], "bytes_busiest": None} for key in json.loads(first[COSTS_FILE])}
    for text in ("{", json.dumps(short)):
        (folder / COSTS_FILE).write_text(text)
        assert report()[1:] == (12, first)
    monkeypatch.setattr(stored_costs, "LATEST", stored_costs.LATEST + 1)
    assert report("--check")[0].code == 0
    assert report()[1] == 12


def test_an_edited_number_is_simulated_again(folder, report):
    _, _, first = report()
    costs = json.loads(first[COSTS_FILE])
    next(iter(costs.values()))["time"][-1] *= 2
    (folder / COSTS_FILE).write_text(json.dumps(costs))
    assert report()[1:] == (1, first)


def test_a_check_names_costs_of_another_clock(report, monkeypatch):
    report()
    simulate = results._simulate
    monkeypatch.setattr(results, "_simulate", lambda *a: simulate(*a) | {"time": [0, 1, 2]})
    done, _, _ = report("--check")
    assert done.code == 1
    assert f"{COSTS_FILE}: differs: remove it" in done.out


def test_a_suite_that_borrows_runs_borrows_their_costs(
    finished, folder, report, bench, monkeypatch
):
    report()
    mine = folder.parents[1] / "mine.toml"
    mine.write_text(f'title = "Mine"\nruns_from = "{(finished / "suite.toml").as_posix()}"\n')
    monkeypatch.setattr(results, "simulate_planned", None)
    done = bench("report", mine, "--out", folder.parent)
    assert done.code == 0, done.err
    costs = (each / COSTS_FILE for each in (folder.with_name("mine"), folder))
    assert next(costs).read_bytes() == next(costs).read_bytes()


TIMED = """
title = "Timed"
network = { preferred = "mine", tau = 5, form = "simple" }
run = { nodes = 6, problem = "quadratic", lr = 0.05, rounds = 8, topology = "ring" }
method = [{ algorithm = "teleportation", active = 3 }, { algorithm = "dsgd" }]
table = [{ name = "costs", values = ["time", "bytes_total"] }]
"""
GRAPHS = {
    "ring": lambda n: tb.topology("ring", n),
    "complete": lambda n: tb.topology("complete", n),
}


@pytest.fixture
def timed_table(tmp_path, bench, monkeypatch):
    """Run or report a suite whose network has a user's graph; return its table of costs."""
    monkeypatch.setattr(stored_costs, "MIN_ROUNDS", 0)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "timed.toml").write_text(TIMED)

    def table(command, graph):
        tb.TOPOLOGIES.register("mine")(GRAPHS[graph])
        done = bench(command, "timed.toml")
        assert done.code == 0, done.err
        return (tmp_path / "results/timed/tables/costs.csv").read_text()

    return table


def test_a_table_neither_simulates_nor_counts_bytes_twice(timed_table, monkeypatch):
    first = timed_table("run", "ring")
    monkeypatch.setattr(results, "simulate_planned", None)
    monkeypatch.setattr(results, "recount", None)
    assert timed_table("report", "ring") == first


def test_an_edit_of_the_networks_graph_changes_the_time(timed_table, tmp_path):
    first = timed_table("run", "ring")
    edited = timed_table("report", "complete")
    (tmp_path / "results/timed" / COSTS_FILE).unlink()
    assert edited == timed_table("report", "complete") != first


def test_costs_of_an_edited_method_are_not_kept_for_its_records(timed_table, tmp_path):
    suite = TIMED.replace('preferred = "mine", ', "").replace('"ring"', '"mine"')
    (tmp_path / "timed.toml").write_text(suite)
    first = timed_table("run", "ring")
    (tmp_path / "results/timed" / COSTS_FILE).unlink()
    timed_table("report", "complete")
    assert timed_table("report", "ring") == first
