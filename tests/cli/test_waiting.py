"""A terminal shows what a command is waiting for, and its bar only moves forward."""

import itertools
import re
import sys
from types import SimpleNamespace

import pytest

from teleport_bench import RunSpec
from teleport_bench.cli import main
from teleport_bench.core import waiting
from teleport_bench.execution import progress
from teleport_bench.execution.executors import local
from teleport_bench.report import build


@pytest.mark.parametrize("is_terminal", [True, False])
def test_only_a_terminal_gets_bars(is_terminal, finished_tables, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    assert main(["report", str(finished_tables / "out/suite"), "--to", str(tmp_path)]) == 0
    shown = capsys.readouterr().err
    assert {task in shown for task in ("planning", "reading records", "drawing")} == {is_terminal}


def test_a_bar_is_there_during_the_first_slow_item(monkeypatch, capsys):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with waiting.showing_progress():
        for _ in waiting.with_progress("drawing", [1]):
            assert "drawing" in capsys.readouterr().err


@pytest.mark.parametrize(("cores", "busy", "n_notes"), [(4, 1, 1), (4, 3, 0), (2, 0.5, 0)])
def test_many_idle_cores_get_one_suggestion(cores, busy, n_notes, run, write, monkeypatch):
    wall, cpu = itertools.count(0, 30), itertools.count(0, 30 * busy)
    clocks = SimpleNamespace(monotonic=lambda: next(wall), process_time=lambda: next(cpu))
    monkeypatch.setattr(local, "time", clocks)
    monkeypatch.setattr(local, "torch", SimpleNamespace(get_num_threads=lambda: cores))
    suite = """
    title = "Six fleets"
    method = [{ algorithm = "dsgd" }]
    run = { nodes = 4, lr = 0.1, problem = "quadratic" }
    grid = { rounds = [1, 2, 3, 4, 5, 6] }
    """
    assert run(write(suite)).err.count("--executor processes") == n_notes


def test_one_item_is_built_alone(bench, finished_tables, tmp_path, monkeypatch):
    monkeypatch.delattr(build, "parts_of")
    folder = finished_tables / "out/suite"
    assert bench("report", folder, "--only", "gap", "--to", tmp_path).code == 0
    assert next(tmp_path.rglob("gap.tex")).read_bytes() == (folder / "tables/gap.tex").read_bytes()


def test_neither_new_nor_lost_work_moves_the_bar_back(monkeypatch, capsys):
    monkeypatch.setattr(progress, "LOG_SECONDS", 0)
    spec = RunSpec(algorithm="dsgd", nodes=1, problem="quadratic", lr=0.1, rounds=100)
    meter = progress.Meter()
    for n_runs, steps in ((1, [60]), (10, [500, -300, 800])):
        meter.start([spec] * n_runs)
        for work in steps:
            meter._last_line = 0
            meter.moved(work)
    assert re.findall(r"(\d+)%", capsys.readouterr().err) == ["60", "80", "80", "100"]
