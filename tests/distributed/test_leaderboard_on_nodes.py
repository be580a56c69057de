"""Real nodes run every synchronous entry of the leaderboard, with the results of the simulator."""

from __future__ import annotations

import dataclasses

import pytest
import torch

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.benchmark.entries import baselines, load_as_ranked
from teleport_bench.benchmark.tasks import all_tasks
from teleport_bench.distributed import runs
from teleport_bench.engine.fleet import Fleet
from teleport_bench.record import Store

NODES, ROUNDS, WIDTH, MAX_STEPS = 4, 3, 12, 4
COUNTS_OF_NODES = ("active", "algorithm.sampled", "algorithm.group_size", "algorithm.clique_size")


def entries():
    """Yield all entries. Those of the case studies are slow if they only bring other numbers."""
    covered = set()
    for task in all_tasks().values():
        for entry in baselines(task):
            if not tb.ALGORITHMS[entry.method].component.asynchronous:
                choices = choices_of(task, entry)
                is_repeated = not task.per_seed and choices <= covered
                covered |= choices
                marks = pytest.mark.slow if is_repeated else ()
                yield pytest.param(task, entry, id=f"{task.name}-{entry.key}", marks=marks)


def choices_of(task, entry):
    """Return what an entry sets for its method. Of a number, only whether it is 0, 1 or another."""
    settings = {key: task.source["run"].get(key) for key in ("topology", "ending")}
    settings |= entry.settings | {"form": task.source["network"]["form"]}
    for key, value in settings.items():
        if isinstance(value, int | float) and value not in (0, 1):
            settings[key] = "another number"
    return {(entry.key, key, str(value)) for key, value in settings.items()}


def tiny_spec(task, entry):
    """Return the entry's run with few nodes, rounds and local steps, on a small quadratic."""
    small = {}
    for key, value in entry.settings.items():
        if key in COUNTS_OF_NODES and isinstance(value, int):
            value = NODES if value >= task.source["run"]["nodes"] else min(value, NODES - 2)
        elif key in ("algorithm.local_steps", "accumulate"):
            value = min(value, MAX_STEPS)
        small[key] = "ring" if (key, value) == ("topology", "network") else value
    settings = task.source["run"] | dataclasses.replace(entry, settings=small).as_method(task)
    settings.pop("metrics", None)
    settings |= {"nodes": NODES, "rounds": ROUNDS, "eval_every": 2, "schedule": "cosine"}
    # a step size that suits the task's own problem might diverge on this one
    settings |= {"problem": {"name": "quadratic", "dim": WIDTH}, "lr": min(settings["lr"], 0.01)}
    return tb.RunSpec(**settings)


@pytest.mark.parametrize(("task", "entry"), [*entries()])
def test_an_entry_runs_as_it_was_ranked(task, entry, together, monkeypatch):
    spec = tiny_spec(task, entry)
    form = task.source["network"]["form"]
    compiled = native.available()
    simulator = Fleet([spec], compiled=compiled)
    (simulated,) = simulator.advance()
    all_nodes = []

    def set_up(*arguments, original=runs.set_up_run, **options):
        fleet, nodes = original(*arguments, **options)
        all_nodes.append(nodes)
        return fleet, nodes

    monkeypatch.setattr(runs, "set_up_run", set_up)
    results = together(lambda wire: runs.execute(spec, wire, compiled=compiled, form=form), NODES)
    ((_, outcome),) = results[0].outcomes
    assert outcome.diverged_at is None
    assert outcome.curves == simulated.curves
    if spec.ending == "average":
        assert all(torch.equal(nodes.mean, simulator.recorder.mean) for nodes in all_nodes)
    algorithm = spec.resolve().algorithm
    # test_payload.py has the bytes of a server, of hops, and of compressed all-reduces
    is_reduced = algorithm.communication == "all_reduce" and algorithm.compressor
    if not (
        algorithm.communication == "server" or algorithm.physical_graph(NODES, 0) or is_reduced
    ):
        network = tb.Network(form=results[0].network.form)
        assert results[0].network.bytes_sent == tb.simulate(spec, network).total_bytes[-1]


def test_launch_reproduces_a_shipped_score_without_tuning(bench, tmp_path):
    task = all_tasks()["quadratic-v3"]
    (entry,) = (each for each in baselines(task) if each.method == "teleportation")
    options = "--method", entry.label, "--set", "grid.seed=[0]", "--processes", 2
    done = bench("launch", task.suite, *options, "--out", tmp_path)
    assert done.code == 0, done.err
    (record,) = Store(tmp_path / f"{task.suite}-real").every()
    assert record.made.network.form == "fused"
    assert record.final(task.averaged_score) == pytest.approx(entry.scores[0], rel=1e-3)


def test_a_changed_task_has_no_shipped_settings():
    assert load_as_ranked("leaderboard/quadratic-v3", ["nodes=8"], "full") is None
    assert load_as_ranked("demo", [], "full") is None
