"""The simulated costs of the page's menu are stored, and change nothing else."""

from __future__ import annotations

import json
import shutil

import pytest

from teleport_bench.report import menu_costs, results
from teleport_bench.report.menu_costs import MENU_FILE

pytestmark = pytest.mark.usefixtures("undrawn")


@pytest.fixture
def folder(finished, tmp_path):
    shutil.copytree(finished / "out", tmp_path / "out")
    return tmp_path / "out" / "suite"


@pytest.fixture
def report(finished, folder, bench, monkeypatch):
    """Write the report; return the outcome, the number of simulations, and the files."""
    monkeypatch.setattr(menu_costs, "MIN_ROUNDS", 0)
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
    assert not (folder / MENU_FILE).exists()  # the suite is too small
    _, n_first, first = report()
    _, n_second, second = report()
    assert (n_first, n_second) == (12, 0)
    assert second == first
    assert MENU_FILE in first


def test_a_damaged_file_or_a_correction_of_the_clock_simulates_again(folder, report, monkeypatch):
    _, _, first = report()
    short = {key: {"time": [1], "bytes_busiest": None} for key in json.loads(first[MENU_FILE])}
    for text in ("{", json.dumps(short)):
        (folder / MENU_FILE).write_text(text)
        assert report()[1:] == (12, first)
    monkeypatch.setattr(menu_costs, "LATEST", menu_costs.LATEST + 1)
    assert report("--check")[0].code == 0
    assert report()[1] == 12


def test_wrong_costs_only_reach_the_page_and_a_check_names_them(folder, report):
    _, _, first = report()
    costs = json.loads(first[MENU_FILE])
    for curves in costs.values():
        curves["time"][-1] *= 2
    (folder / MENU_FILE).write_text(json.dumps(costs))
    _, _, second = report()
    assert {name for name in first if first[name] != second[name]} == {"index.html", MENU_FILE}
    done, _, _ = report("--check")
    assert done.code == 1
    assert f"{MENU_FILE}: differs: remove it" in done.out


def test_a_suite_that_borrows_runs_borrows_their_costs(
    finished, folder, report, bench, monkeypatch
):
    report()
    mine = folder.parents[1] / "mine.toml"
    mine.write_text(f'title = "Mine"\nruns_from = "{(finished / "suite.toml").as_posix()}"\n')
    monkeypatch.setattr(results, "simulate_planned", None)
    done = bench("report", mine, "--out", folder.parent)
    assert done.code == 0, done.err
    costs = (each / MENU_FILE for each in (folder.with_name("mine"), folder))
    assert next(costs).read_bytes() == next(costs).read_bytes()
