"""`teleport-bench launch`: runs in several processes, over local sockets."""

from __future__ import annotations

import multiprocessing
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from systems import needs_linux, needs_posix

import teleport_bench as tb
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.record import Record, Store, checkpoint

PAGE = Path(__file__).parents[2] / "docs/guides/distributed.md"

SUITE = """\
title = "Real nodes"

[run]
nodes = 5
rounds = 6
lr = 0.1

[run.problem]
name = "quadratic"
dim = 6

[[table]]
name = "gap"
values = ["objective_gap", "round_time"]
"""


def method(name: str) -> str:
    active = "active = 3\n" if ALGORITHMS[name].component.partial_participation else ""
    return f'\n[[method]]\nalgorithm = "{name}"\n{active}'


def same_as_simulated(folder: Path) -> list[Record]:
    """Check that the records of a folder have the curves of the simulator, and return them."""
    records = list(Store(folder).every())
    specs = [tb.RunSpec.model_validate(record.spec) for record in records]
    for record, simulated in zip(records, tb.run_fleet(specs, "cpu"), strict=True):
        assert record.curves == simulated.curves
        assert record.made.engine == "distributed"
        assert record.made.network is not None
        assert (record.made.network.bytes_sent > 0) == (record.reached_at is None)
    return records


def test_the_command_in_the_docs_makes_the_records_of_the_simulator(
    bench: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    (suite,) = re.findall(r"^```toml\n(.*?)^```", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    suite += '\n[[figure]]\nname = "accuracy"\ny = "test_accuracy"\nx = "seconds"\n'
    Path("ours.toml").write_text(suite)
    (command,) = re.findall(r"^teleport-bench (launch ours.toml.*)", PAGE.read_text(), re.MULTILINE)
    done = bench(*command.split(), "--set", "rounds=8")
    assert done.code == 0, done.err
    assert "2 processes hold the nodes" in done.err
    assert len(same_as_simulated(Path("results/ours"))) == 2
    points = Path("results/ours/figures/accuracy.csv").read_text().splitlines()
    assert points[0].startswith("method,seconds,mean")
    assert "2 runs in distributed mode" in Path("results/ours/index.html").read_text()


@pytest.mark.slow
def test_all_algorithms_have_the_same_records_over_sockets_as_simulated(
    bench: Callable[..., Any], write: Callable[..., Path], tmp_path: Path
) -> None:
    names = sorted(entry.name for entry in ALGORITHMS if not entry.component.asynchronous)
    suite = write(SUITE + "".join(map(method, names)))
    done = bench("launch", suite, "--processes", 4, "--out", tmp_path)
    assert done.code == 0, done.err
    made = [record.spec["algorithm"]["name"] for record in same_as_simulated(tmp_path / "tiny")]
    assert sorted(made) == names


@pytest.mark.slow
@needs_linux
@pytest.mark.parametrize(
    "starter",
    ["teleport_bench spawn --processes=4", "torch.distributed.run --standalone --nproc-per-node=4"],
)
def test_the_example_is_restarted_after_a_node_is_killed(tmp_path: Path, starter: str) -> None:
    command = ["-m", *starter.split(), "--max-restarts=1"]
    example = PAGE.parents[2] / "examples" / "real_nodes.py"
    run = subprocess.Popen(
        [sys.executable, *command, example], cwd=tmp_path, stdout=subprocess.PIPE, text=True
    )
    while not list(tmp_path.glob("checkpoints/node3-100.pt")):
        assert run.poll() is None
        time.sleep(0.01)
    children = Path(f"/proc/{run.pid}/task/{run.pid}/children").read_text().split()
    os.kill(int(children[-1]), signal.SIGKILL)
    out, _ = run.communicate(timeout=300)
    assert run.returncode == 0
    assert re.findall(r"from round (\d+)", out) == ["0"] * 4 + ["100"] * 4
    assert len(re.findall(r"accuracy 0\.9", out)) == 4


@needs_posix
def test_a_killed_process_ends_the_run_at_once_and_finished_runs_are_kept(
    bench: Callable[..., Any], write: Callable[..., Path], tmp_path: Path
) -> None:
    long = method("local_sgd").replace("\n[[method]]", "\n[[method]]\nrounds = 100_000")
    # ends before rounds for whose messages all are ready, which the next run must not take for its
    early = method("dsgd") + 'stop = { metric = "objective_gap", value = 1e9, window = 1 }\n'
    suite, runs = write(SUITE + early + method("d2") + long), tmp_path / "tiny" / "runs"

    def kill() -> None:
        until = time.monotonic() + 100
        while len(list(runs.glob("*.jsonl"))) < 2 and time.monotonic() < until:
            time.sleep(0.01)
        time.sleep(0.3)
        pid = multiprocessing.active_children()[0].pid
        assert pid
        os.kill(pid, signal.SIGKILL)

    thread = threading.Thread(target=kill)
    thread.start()
    done = bench("launch", suite, "--processes", 3, "--out", tmp_path)
    thread.join()
    assert done.code == 2
    last = done.err.splitlines()[-1]
    assert re.fullmatch(
        r"teleport-bench: process \d has stopped, .*: see its last output, and run the command "
        r"again; process \d ended by SIGKILL",
        last,
    )
    assert len(same_as_simulated(tmp_path / "tiny")) == 2
    assert not multiprocessing.active_children()


@needs_posix
def test_a_run_resumes_after_a_process_was_killed(bench, write, tmp_path, monkeypatch):
    save = checkpoint.Checkpoint.save
    rounds = []

    def save_and_kill(self, state):
        save(self, state)
        rounds.append(state["round"])
        if len(rounds) == 2:
            multiprocessing.active_children()[0].kill()

    monkeypatch.setattr(checkpoint, "EVERY", 0)
    monkeypatch.setattr(checkpoint.Checkpoint, "save", save_and_kill)
    suite = write(SUITE + method("teleportation") + "eval_every = 1\nmomentum = 0.5\n")
    for code in (2, 0):
        done = bench("launch", suite, "--processes", 3, "--out", tmp_path)
        assert done.code == code, done.err
    assert rounds == [1, 2, 3, 4, 5]
    assert len(same_as_simulated(tmp_path / "tiny")) == 1


@needs_posix
def test_a_stopped_process_ends_the_run_after_the_silence_and_it_resumes(
    bench, write, tmp_path, monkeypatch
):
    save = checkpoint.Checkpoint.save
    rounds = []
    stopped = []

    def save_and_stop(self, state):
        save(self, state)
        rounds.append(state["round"])
        if len(rounds) == 2:
            stopped.append(multiprocessing.active_children()[0].pid)
            os.kill(stopped[0], signal.SIGSTOP)

    monkeypatch.setattr(checkpoint, "EVERY", 0)
    monkeypatch.setattr(checkpoint.Checkpoint, "save", save_and_stop)
    suite = write(SUITE + method("dsgd") + "eval_every = 1\n")
    done = bench("launch", suite, "--processes", 3, "--out", tmp_path, "--silence", 12)
    assert done.code == 2
    silent = rf"process \d \(pid {stopped[0]} on .+\) has been silent for 12 s: it does not answer"
    assert re.search(silent, done.err.splitlines()[-1]), done.err
    assert not multiprocessing.active_children()
    assert bench("launch", suite, "--processes", 3, "--out", tmp_path).code == 0
    assert rounds == [1, 2, 3, 4, 5]
    assert len(same_as_simulated(tmp_path / "tiny")) == 1


def test_launch_says_how_it_differs_from_the_suites_network(bench, write, tmp_path):
    network = '[network]\ncompute = 0.01\nlatency = 0.01\nlinks = "ring"\nform = "fused"\n'
    suite = write(SUITE + network + method("teleportation"))
    options = "launch", suite, "--processes", 1, "--out", tmp_path
    assert "real messages go straight to their receivers" in bench(*options).err


def test_each_run_is_fused_if_it_can_be_and_a_finished_one_keeps_its_form(bench, write, tmp_path):
    noisy = method("teleportation") + 'noise = 0.1\nlabel = "noisy"\n'
    text = SUITE + method("teleportation") + noisy

    def launch(out, *options, network=""):
        suite = write(text + network)
        done = bench("launch", suite, "--processes", 1, "--out", tmp_path / out, *options)
        assert done.code == 0, done.err
        records = sorted(Store(tmp_path / out / "tiny").every(), key=lambda r: "noise" in r.spec)
        return [record.made.network.form for record in records], " 0 of them" not in done.err

    assert launch("new") == (["fused", "simple"], True)
    assert launch("new", network='[network]\nform = "simple"\n') == (["simple"] * 2, True)
    assert launch("old", "--form", "simple") == (["simple"] * 2, True)
    assert launch("old") == (["simple"] * 2, False)


@pytest.mark.parametrize(
    ("refused", "options", "reason"),
    [
        (method("swift"), ("--method", "swift"), "'swift' is asynchronous"),
        (method("swift"), (), "'swift' is asynchronous"),
        (method("teleportation") + "noise = 0.1\n", ("--form", "fused"), 'need form = "simple"'),
    ],
)
def test_a_method_is_refused_before_the_others_run(
    refused, options, reason, bench, write, tmp_path
):
    suite = write(SUITE + "[network]\ncompute = 0.01\nlatency = 0.01\n" + method("dsgd") + refused)
    done = bench("launch", suite, *options, "--processes", 2, "--out", tmp_path / "out")
    assert done.code == 2
    assert reason in done.err
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize(("options", "n_models"), [((), 1), (("--keep", "none"), 0)])
def test_launch_keeps_the_mean_model_unless_that_is_declined(
    options, n_models, bench, write, tmp_path
):
    suite = write(SUITE + method("dsgd"))
    done = bench("launch", suite, *options, "--processes", 1, "--out", tmp_path)
    assert done.code == 0, done.err
    assert len([*tmp_path.glob("tiny/models/*.pt")]) == n_models
    assert "; with evaluations and checkpoints, " in done.err


def test_a_budget_is_planned_with_the_given_data(bench, write, tmp_path, monkeypatch):
    for name, size in (("given", 200), ("default", 800)):
        (tmp_path / name).mkdir()
        x = np.random.default_rng(0).normal(size=(size, 4)).astype("f")
        np.savez(tmp_path / name / "d.npz", x=x, y=x[:, :2].argmax(1))
    suite = write(
        'title = "Epochs"\nmethod = [{ algorithm = "dsgd" }]\n'
        '[run]\nnodes = 2\nlr = 0.1\nrounds = "2 epochs"\n'
        '[run.problem]\nname = "classification"\nmodel = "logistic"\n'
        'data = { name = "npz", source = "d" }\n'
    )
    for command in (("launch", "--processes", 1), ("run",)):
        monkeypatch.setenv("TELEPORT_BENCH_DATA", str(tmp_path / "default"))
        done = bench(*command, suite, "--data", tmp_path / "given", "--out", tmp_path / command[0])
        assert done.code == 0, done.err
    launched, simulated = (Store(tmp_path / out / "tiny").read() for out in ("launch", "run"))
    assert [*launched] == [*simulated]
