"""A unit contains everything that another process needs to execute its runs."""

from __future__ import annotations

import json
import os
import pickle
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from forked import call_in_a_process
from pydantic import TypeAdapter

from teleport_bench import RunSpec, load_plugin
from teleport_bench.execution.executors.local import LocalExecutor
from teleport_bench.execution.progress import Meter
from teleport_bench.execution.shards import Shard
from teleport_bench.execution.suites import run_shard
from teleport_bench.execution.work_units import Setup, Unit, perform, units
from teleport_bench.record import Record, Store
from teleport_bench.record.store import OWNER_FILE
from teleport_bench.suite.suite import Suite

PLUGIN = """
from teleport_bench import ALGORITHMS
from teleport_bench.algorithms.dsgd import DSGD


@ALGORITHMS.register("halved")
class Halved(DSGD):
    'D-SGD with half of the gradient.'

    def step(self, state, r):
        x = r.fetch(state["x"])
        return {"x": r.sgd_mix(x, r.gradient(x) / 2, state.get("momentum"))}
"""


def perform_all(given: list[Unit], folder: Path) -> None:
    torch.set_num_threads(1)
    for unit in given:
        unit.setup.apply()
        perform(unit, folder)


def made_by(folder: Path, unit: Unit) -> list[Record]:
    found = Store(folder).read()
    return [found[spec.id] for spec in unit.specs if spec.id in found]


def test_a_unit_has_the_same_records_in_a_new_process(tmp_path: Path) -> None:
    given = []
    for compiled in (True, False):
        plugin = tmp_path / f"halved_{compiled}.py"
        plugin.write_text(PLUGIN.replace("halved", f"halved_{compiled}"))
        load_plugin(plugin)
        common = {"nodes": 4, "lr": 0.1, "rounds": 70, "problem": {"name": "quadratic", "dim": 5}}
        specs = [
            RunSpec.model_validate({"algorithm": f"halved_{compiled}", "seed": seed} | common)
            for seed in range(3)
        ]
        given.append(Unit(tuple(specs), Setup(compiled=compiled, plugins=(str(plugin),))))
    call_in_a_process(perform_all, given, tmp_path / "there")
    for unit in given:
        assert list(perform(unit, tmp_path / "here").values()) == ["finished"] * 3
        here, there = (made_by(tmp_path / name, unit) for name in ("here", "there"))
        assert [record.result() for record in there] == [record.result() for record in here]
        assert there[0].made.code["plugins"] == here[0].made.code["plugins"]
        assert there[0].made.engine == here[0].made.engine


def test_a_unit_contains_the_folder_of_its_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TELEPORT_BENCH_DATA", "elsewhere")
    pickle.loads(pickle.dumps(Setup(data=str(tmp_path)))).apply()
    assert os.environ["TELEPORT_BENCH_DATA"] == str(tmp_path)


@pytest.fixture
def tuned(write, texts) -> Suite:
    return Suite.load(str(write(texts["tuned"], "tuned")))


def test_units_include_all_runs_and_can_be_written_as_json(tuned: Suite) -> None:
    first, again = (units(tuned, "tuning", Setup()) for _ in range(2))
    assert [unit.id for unit in first] == [unit.id for unit in again]
    assert {s.id for unit in first for s in unit.specs} == {run.spec.id for run in tuned.tuning}
    form = TypeAdapter(Unit)
    assert form.validate_json(form.dump_json(first[0])) == first[0]
    assert units(tuned, "reported", Setup()) == []  # the choice has no records yet


def test_a_unit_is_executed_once_and_lost_records_are_made_again(
    tuned: Suite, tmp_path: Path
) -> None:
    unit = units(tuned, "tuning", Setup())[0]
    assert len(perform(unit, tmp_path)) == len(unit.specs)
    assert perform(unit, tmp_path) == {}
    others = frozenset(spec.id for spec in unit.specs[1:])
    (tmp_path / "runs" / f"{unit.id}.1.jsonl").unlink()
    assert list(perform(replace(unit, done=others), tmp_path)) == [unit.specs[0].id]
    assert not list((tmp_path / "checkpoints").iterdir())


def test_a_unit_that_kills_its_processes_is_recorded_as_failed(
    tuned: Suite, tmp_path: Path
) -> None:
    unit = units(tuned, "tuning", Setup())[0]
    for kills in range(3):
        with Store(tmp_path).unit(unit.id) as (folder, killed):
            assert killed == kills
            left = (folder / OWNER_FILE).read_bytes()
        folder.mkdir()
        (folder / OWNER_FILE).write_bytes(left)
    assert set(perform(unit, tmp_path).values()) == {"failed"}
    error = made_by(tmp_path, unit)[0].error
    assert error is not None
    assert error.startswith("3 processes in a row were killed while they executed it")
    assert set(perform(unit, tmp_path).values()) != {"failed"}  # a failed run is tried again


def test_units_stopped_by_the_user_do_not_count_as_killed(tuned: Suite, tmp_path: Path) -> None:
    """After Ctrl-C, Dask and Ray kill workers that still execute units."""
    unit = units(tuned, "tuning", Setup())[0]
    with Store(tmp_path) as store:
        store.prepare()
        with store.unit(unit.id) as (folder, _):
            mark = json.loads((folder / OWNER_FILE).read_bytes())
        folder.mkdir()
        (folder / OWNER_FILE).write_text(json.dumps(mark | {"started": "earlier"}))
    with Store(tmp_path).unit(unit.id) as (_, killed):
        assert killed == 0


def test_a_shard_uses_the_records_of_a_killed_earlier_release(tuned: Suite, tmp_path: Path) -> None:
    unit = units(tuned, "tuning", Setup())[0]
    perform(unit, tmp_path / "killed")
    store, meter = Store(tmp_path / "here"), Meter(show=False)
    unsaved = store.checkpoints / unit.id / "unsaved.jsonl"  # as earlier releases kept them
    unsaved.parent.mkdir(parents=True)
    unsaved.write_bytes(b"".join(r.to_line() for r in made_by(tmp_path / "killed", unit)))
    store.join()
    run_shard(tuned, store, LocalExecutor(meter), meter, Setup(), Shard(1, 1), compile="off")
    assert made_by(store.folder, unit) == made_by(tmp_path / "killed", unit)
    assert list(store.checkpoints.iterdir()) == []
