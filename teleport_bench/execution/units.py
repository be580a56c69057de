"""Units: fleets of a suite that any process on any machine can execute, and their progress."""

from __future__ import annotations

import functools
import hashlib
import heapq
import itertools
import os
import re
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, Protocol

import torch

from teleport_bench.analysis.tune import decided
from teleport_bench.core.errors import UserError
from teleport_bench.core.files import Worker
from teleport_bench.core.registry import load_plugin
from teleport_bench.data.source import DATA_VARIABLE
from teleport_bench.engine.fleet import Tick, fleet_bytes, group
from teleport_bench.execution.duration import core_seconds
from teleport_bench.execution.kept import save_models
from teleport_bench.execution.runs import be_deterministic, execute_fleet, failures, limit_threads
from teleport_bench.record import Record
from teleport_bench.record.records import Records
from teleport_bench.record.schema import Keep, Status
from teleport_bench.record.store import Store, refuse_link
from teleport_bench.spec.run import RunSpec
from teleport_bench.suite.expand import PlannedRun
from teleport_bench.suite.suite import Suite

Phase = Literal["tuning", "reported"]

MAX_KILLS = 3  # processes that a unit may kill, for lack of memory for instance, before it fails


@dataclass(frozen=True)
class Setup:
    """How a process executes runs. compiled: see `pick_engine`. deterministic: see
    `be_deterministic`. plugins: Python files. data: the folder of data sets; None for the folder in
    the environment. keep: the trained models of reported runs that are saved; see `run_fleet`."""

    device: str = "cpu"
    compiled: bool = False
    deterministic: bool = False
    plugins: tuple[str, ...] = ()
    data: str | None = None
    keep: Keep | None = None

    def apply(self) -> None:
        """Set up this process, before it executes its first unit. Raises UserError for a plugin
        that cannot be loaded."""
        if self.data is not None:
            os.environ[DATA_VARIABLE] = self.data
        limit_threads()
        if self.deterministic:
            be_deterministic()
        for path in self.plugins:
            load_plugin(path)


@dataclass(frozen=True)
class Unit:
    """A fleet of a suite, and how to execute it; can be pickled, and written as JSON by pydantic.
    done: the ids of runs that have records and are not executed again. models: the folder for the
    models that the setup keeps, relative to the results folder; None for tuning runs."""

    specs: tuple[RunSpec, ...]
    setup: Setup
    done: frozenset[str] = frozenset()
    models: str | None = None

    @functools.cached_property
    def id(self) -> str:
        """20 hex digits that identify the unit: a hash of the ids of its runs."""
        return hashlib.sha256(" ".join(spec.id for spec in self.specs).encode()).hexdigest()[:20]

    @functools.cached_property
    def cost(self) -> float:
        """Estimated seconds in torch on one core, the same on every machine."""
        return core_seconds(self.specs)


Done = Callable[[Unit, dict[str, Status]], None]  # called with each result of `perform`


class Executor(Protocol):
    """Executes units, here or on other machines: it moves them and calls `perform`, which writes
    the records."""

    def map(self, units: Sequence[Unit], folder: Path, done: Done) -> None:
        """Execute all units, in any order, and call `done` with the result of `perform` for
        each."""

    def close(self) -> None:
        """Stop all processes that were started for units, also if units are still running."""


def units(
    suite: Suite, phase: Phase, setup: Setup, records: Mapping[str, Record] | None = None
) -> list[Unit]:
    """Cut all runs of a phase into units, with records or not, so that machines with the same kind
    of device have the same units. records: the records of the tuning runs, which choose the
    reported runs."""
    runs = suite.tuning if phase == "tuning" else decided(suite, records or {})
    return cut(runs, setup, alone=suite.spec.alone)


def cut(runs: Sequence[PlannedRun], setup: Setup, *, alone: bool = False) -> list[Unit]:
    """Cut runs into units. alone: each run is a separate unit."""
    # a tuned k may equal another method's fixed k: both have the same run
    specs = list({run.spec.id: run.spec for run in runs}.values())
    most = fleet_bytes(torch.device(setup.device))
    fleets = [[spec] for spec in specs] if alone else group(specs, most)
    return [Unit(tuple(fleet), setup) for fleet in fleets]


def perform(
    unit: Unit,
    folder: Path,
    begin: Callable[[Sequence[RunSpec]], None] = lambda _: None,
    on_tick: Callable[[Tick], None] = lambda _: None,
    note: Callable[[str], None] = lambda _: None,
    execute: Callable[..., list[Record]] = execute_fleet,
) -> dict[str, Status]:
    """Execute the runs of a unit that have no record, or a failed one, save their records, and
    return their status by run id. If a process ends early, another one resumes from the unit's
    checkpoint; if MAX_KILLS were killed in a row, the runs count as failed. folder: the results
    folder. begin: called with the runs before they are executed. execute: the function that
    advances them."""
    store = Store(folder)
    with store.unit(unit.id, runs=len(unit.specs) - len(unit.done)) as (checkpoints, kills):
        saved = store.saved(unit.id)  # also those of a killed process
        done = unit.done | (saved.keys() - saved.failed)
        left = [spec for spec in unit.specs if spec.id not in done]
        if not left:
            return {}
        begin(left)
        device = torch.device(unit.setup.device)
        if kills >= MAX_KILLS:
            why = f"{kills} processes in a row were killed while they executed it"
            records = failures(left, f"{why}: it may need more memory than there is", device)
        else:
            options = {"keep": unit.setup.keep} if unit.models else {}
            compiled = unit.setup.compiled
            records = execute(left, device, on_tick, compiled, checkpoints, note, **options)
        if unit.models:  # before the records, with which the runs would not be repeated
            refuse_link(folder / unit.models)
            for record in (record for record in records if record.models):
                save_models(record, folder / unit.models)
        store.save(*records, unit=unit.id)
    return {record.id: record.status for record in records}


def perform_here(unit: Unit, folder: Path) -> dict[str, Status]:
    """Apply the unit's setup to this process, and perform it. Other threads wait meanwhile."""
    with _ONE_AT_A_TIME:
        unit.setup.apply()
        return perform(unit, folder)


_ONE_AT_A_TIME = threading.Lock()


@dataclass(frozen=True)
class Shard:
    """Part `index` of `count`, from 1 on."""

    index: int
    count: int

    @classmethod
    def parse(cls, text: str) -> Shard:
        """Read "I/N"; raises UserError unless 1 <= I <= N."""
        match = re.fullmatch(r"([0-9]{1,6})/([0-9]{1,6})", text)
        if not match or not 1 <= int(match[1]) <= int(match[2]):
            raise UserError(f"--shard needs a part of all, such as 1/3, got {text!r}")
        return cls(int(match[1]), int(match[2]))

    def __str__(self) -> str:
        return f"{self.index}/{self.count}"


def assign(units: Sequence[Unit], count: int) -> dict[str, int]:
    """Assign units to shards, numbered from 1, in the same way on all machines. The longest
    remaining unit goes to the shard with the least work, which takes at most 4/3 of the optimal
    time (Graham, 1969)."""
    loads = [(0.0, index) for index in range(1, count + 1)]
    found = {}
    for unit in sorted(units, key=lambda unit: (-unit.cost, unit.id)):
        load, index = loads[0]
        found[unit.id] = index
        heapq.heapreplace(loads, (load + unit.cost, index))
    return found


LOOKED_AT = 200  # number of records from which the remaining time is estimated


@dataclass(frozen=True)
class State:
    """Numbers of the runs of a phase. left: without a record and a process. chosen: False for
    reported runs whose step sizes have not been tuned yet."""

    phase: Phase
    done: int
    running: int
    failed: int
    left: int
    chosen: bool = True


def states(
    suite: Suite, records: Records, working: Mapping[str, Worker]
) -> tuple[list[State], float | None]:
    """Return the state of each phase, and the estimated remaining seconds with the present number
    of processes, at least one; None if nothing is finished yet. working: as in `Store.working`."""
    tuned = all(run.spec.id in records for run in suite.tuning)
    running = sum(int(worker.facts.get("runs", 0)) for worker in working.values())
    reported = decided(suite, records) if tuned else suite.planned()
    phases: list[tuple[Phase, Sequence[PlannedRun]]] = [("reported", reported)]
    if suite.tuning:
        phases.insert(0, ("tuning", suite.tuning))
    found, work = [], 0
    for phase, runs in phases:
        specs = {run.spec.id: run.spec for run in runs}
        missing = [spec for key, spec in specs.items() if key not in records]
        done = sum(records.sound(key) for key in specs)
        now = min(running, len(missing)) if tuned == (phase == "reported") else 0
        failed = len(specs) - len(missing) - done
        chosen = phase == "tuning" or tuned
        found.append(State(phase, done, now, failed, len(missing) - now, chosen))
        work += sum(spec.n_active * spec.rounds for spec in missing)
    pace = _pace(records) if work else 0.0
    return found, None if pace is None else work * pace / max(1, len(working))


def _pace(records: Records) -> float | None:
    """Return the seconds of one row round, or None if no run has finished."""
    seconds, work = 0.0, 0.0
    for record in itertools.islice(records.values(), LOOKED_AT):
        if record.status == "finished":
            rows = record.spec["active"]
            seconds += record.made.seconds * rows / record.made.fleet["rows"]
            work += rows * record.curves["rounds"][-1]
    return seconds / work if work else None
