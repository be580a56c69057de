"""Time the commands that users repeat while they edit a report, as multiples of `import torch`.

    pytest suites/bench/test_commands.py

Each sample is a new process. A command runs once before it is timed, so it finds its own results.
"""

from __future__ import annotations

import functools
import subprocess
import sys
import time
from pathlib import Path

import pytest
from races import Result, Results, entrant
from timing import Ratio, Turns, in_turns, timed

pytestmark = pytest.mark.filterwarnings("ignore:Benchmark fixture was not used")  # if untimed

OWN_TABLE = """
title = "Mine"
runs_from = "versus/trained"

[[table]]
name = "accuracy"
values = ["test_accuracy_rows"]
methods = ["D-SGD", "TELEPORTATION, k=16"]
rows = ["problem.data", "topology"]
pivot = "nodes"
"""
IMPORT = "import torch"
COMMANDS = {
    "own table": "report mine.toml",
    "published report": "report versus/trained",
    "finished run": "run versus/quick --device cpu",
    "dry run": "run versus/trained --device cpu --dry-run",
}


def seconds_of(name: str, folder: Path) -> float:
    """Execute a command, or the import, in a folder."""
    words = ["-c", IMPORT]
    if name != IMPORT:
        words = ["-m", "teleport_bench", *COMMANDS[name].split(), "--out", "out"]
    run = functools.partial(subprocess.run, cwd=folder, capture_output=True, check=True)
    return timed(lambda: run([sys.executable, *words]), time.perf_counter)[0]


@pytest.mark.parametrize(
    "who", [entrant(who, group="commands", rival=who == IMPORT) for who in (IMPORT, *COMMANDS)]
)
def test_command(benchmark, races, who, tmp_path):
    if races.is_brief:
        pytest.skip("these commands have only one size")

    def race(entrants: list[str]) -> Results:
        (tmp_path / "mine.toml").write_text(OWN_TABLE, "utf-8")
        timers = {
            name: functools.partial(seconds_of, name, tmp_path) for name in (IMPORT, *entrants)
        }
        in_turns(timers, Turns(1))
        times = in_turns(timers, races.turns)
        return {
            name: Result(times[name], Ratio.of(times[name], times[IMPORT]).facts("times_import"))
            for name in entrants
        }

    races.enter(benchmark, who, race)
