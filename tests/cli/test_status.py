"""`status` names the runs that a later correction affects."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from teleport_bench.record import Store

SUITE = """title = "Stopped"
run = { nodes = 4, rounds = 60, lr = 0.1, problem = "quadratic" }
method = [
  { label = "plain", algorithm = "dsgd" },
  { label = "stopped", algorithm = "dsgd", stop = { metric = "objective_gap", value = 1e9 } },
]
"""


def test_status_names_outdated_runs_and_the_command_that_updates_them(
    bench: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("suites").mkdir()
    Path("suites/s.toml").write_text(SUITE)
    assert bench("run", "suites/s.toml", "--out", "out").code == 0
    store = Store(Path("out/s"))
    for record in store.every():
        del record.made.code["corrections"]  # as before the first numbered correction
        store.save(record)

    done = bench("status", "out/s")
    assert (done.code, done.out.splitlines()[-1]) == (0, "outdated 1 run, by a later correction")
    assert "Results of stopped are outdated" in done.err
    _, *update = shlex.split(done.err.splitlines()[-1].replace("\\", "/"))
    assert "2 runs, 1 of them new" in bench(*update).err
    assert "outdated" not in bench("status", "out/s").out
