"""Checkpoints survive an upgrade. Those in `checkpoints_of_0_7_0` were saved by that release."""

import shutil
from pathlib import Path

import pytest

from teleport_bench.analysis.recount import counted_like
from teleport_bench.engine.fleet import Fleet
from teleport_bench.record import Store, checkpoint, corrections
from teleport_bench.record.corrections import Correction

KEPT = Path(__file__).with_name("checkpoints_of_0_7_0")

FILES = {  # the checkpoints have the hashes of these
    "share_of_lazy.py": "SHARE = 0.5\n",
    "lazy.py": """
import teleport_bench as tb
from share_of_lazy import SHARE


@tb.ALGORITHMS.register("lazy")
class Lazy(tb.Algorithm):
    def step(self, state, r):
        x = state["x"]
        y = r.sgd_step(x, r.gradient(x), state.get("momentum"))
        return state | {"x": r.combine((1 - SHARE, y), (SHARE, r.mix(y)))}
""",
    "s.toml": """
title = "Interrupted"
method = [{ algorithm = "lazy" }, { algorithm = "teleportation", active = 2 }]

[run]
nodes = 4
rounds = 100
eval_every = 10
lr = 0.1
momentum = 0.5
problem = { name = "quadratic", dim = 3, draw_optimum = false }
""",
}
COMMANDS = {"run": ("run", "--device", "cpu"), "launch": ("launch", "--processes", "2")}


@pytest.fixture
def resume(bench, tmp_path, monkeypatch):
    """Continue a command of 0.7.0, and return its messages and the number of resumed fleets."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    for name, text in FILES.items():
        Path(name).write_bytes(text.encode())
    resumed = []
    restore = Fleet.restore_progress

    def watch(fleet, saved, on_tick):
        resumed.append(saved["round"])
        restore(fleet, saved, on_tick)

    monkeypatch.setattr(Fleet, "restore_progress", watch)

    def resume(command, *words):
        shutil.copytree(KEPT / command, "results/s/checkpoints")
        done = bench(*COMMANDS[command], "s.toml", "--plugin", "lazy.py", *words)
        assert done.code == 0, done.err
        return done.err, sum(0 < begin < 100 for begin in resumed)

    return resume


@pytest.mark.parametrize("command", COMMANDS)
def test_they_resume_and_end_like_an_uninterrupted_run(command, resume, bench):
    said, n_resumed = resume(command)
    assert (n_resumed, "start again" in said) == (2, False)
    bench("run", "s.toml", "--plugin", "lazy.py", "--device", "cpu", "--out", "whole")
    records = Store(Path("results/s")).read()
    for whole in Store(Path("whole/s")).every():
        for name, curve in counted_like(whole, records[whole.id]).curves.items():
            assert records[whole.id].curves[name] == pytest.approx(curve, rel=2e-4)


@pytest.mark.parametrize(
    ("edited", "named"), [("lazy.py", "lazy.py"), ("share_of_lazy.py", "the module share_of_lazy")]
)
def test_an_edit_only_starts_the_run_again_that_has_this_code(edited, named, resume):
    Path(edited).write_text(FILES[edited] + "# a comment\n")
    said, n_resumed = resume("run")
    assert n_resumed == 1
    assert f"it is outdated ({named} has been edited), and is kept" in said


@pytest.mark.parametrize("command", COMMANDS)
def test_an_edit_can_be_accepted(command, resume):
    Path("lazy.py").write_text(FILES["lazy.py"] + "# a comment\n")
    assert resume(command, "--accept-outdated")[1] == 2


def test_a_correction_only_starts_the_runs_again_that_it_affects(resume, monkeypatch):
    later = (
        Correction(10**6, "k was wrong", lambda record: record.spec["active"] == 2),
        Correction(10**6, "the end was wrong", lambda record: record.status == "finished"),
    )
    monkeypatch.setattr(corrections, "CORRECTIONS", later)
    monkeypatch.setattr("teleport_bench.execution.fleets.code", lambda: {"corrections": 10**6})
    said, n_resumed = resume("run")
    assert n_resumed == 1
    assert "it is outdated (k was wrong)" in said
    # what only a finished run can tell is found then
    assert "Some runs (1) were made by earlier rules, by which the end was wrong" in said


def test_another_format_is_kept_and_not_used(resume, monkeypatch):
    monkeypatch.setattr(checkpoint, "FORMAT", checkpoint.FORMAT + 1)
    said, n_resumed = resume("run")
    assert (n_resumed, said.count("kept for the version of teleport-bench")) == (0, 2)
    assert len([*Path("results").rglob("checkpoints/*/*.pt")]) == 2
