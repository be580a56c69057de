"""Cuts a suite into units of work, executes one, and reports the progress of all.

A *unit* is one fleet of a suite, in a form that any process on any machine can execute. A *shard*
is the share of the units that one of several independent commands executes.
"""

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
"""The two phases of a suite: runs that choose step sizes, then the runs that its report shows."""

MAX_KILLS = 3
"""Number of processes that may die on a unit, for instance for lack of memory, before it fails."""


@dataclass(frozen=True)
class Setup:
    """The options with which a process executes runs."""

    device: str = "cpu"
    """The device: "cpu", "cuda" or "cuda:N"."""
    compiled: bool = False
    """Whether to use C++ on the CPU, or graphs on CUDA, where possible."""
    deterministic: bool = False
    """Whether torch may only use deterministic algorithms."""
    plugins: tuple[str, ...] = ()
    """The Python files to load first, which register the user's components."""
    data: str | None = None
    """The folder of the data sets; None to leave that to the environment variable."""
    keep: Keep | None = None
    """The trained models of reported runs to save: "mean", "rows" or None."""

    def apply(self) -> None:
        """Configure this process, before it executes its first unit.

        Raises:
            UserError: If a plugin cannot be loaded.
        """
        if self.data is not None:
            os.environ[DATA_VARIABLE] = self.data
        limit_threads()
        if self.deterministic:
            be_deterministic()
        for path in self.plugins:
            load_plugin(path)


@dataclass(frozen=True)
class Unit:
    """A fleet of a suite with its options. It can be pickled, and written as JSON by pydantic."""

    specs: tuple[RunSpec, ...]
    """All runs of the fleet, including those that are done."""
    setup: Setup
    """The options of the process that executes it."""
    done: frozenset[str] = frozenset()
    """The ids of the runs that already have records, and are not executed again."""
    models: str | None = None
    """The folder for the trained models, relative to the results folder; None to save none."""

    @functools.cached_property
    def id(self) -> str:
        """20 hex digits that identify the unit: a hash of the ids of its runs."""
        return hashlib.sha256(" ".join(spec.id for spec in self.specs).encode()).hexdigest()[:20]

    @functools.cached_property
    def cost(self) -> float:
        """Estimated seconds in torch on one core, the same on every machine."""
        return core_seconds(self.specs)


Done = Callable[[Unit, dict[str, Status]], None]
"""A callback for a finished unit, with the status of each run that was executed, by run id."""


class Executor(Protocol):
    """Gets units executed, here or on other machines, by a call of `perform` for each."""

    def map(self, units: Sequence[Unit], folder: Path, done: Done) -> None:
        """Execute units in any order, and return when all have finished.

        Args:
            units: The units.
            folder: The results folder, into which `perform` writes the records.
            done: Called in this process with each finished unit and the result of its `perform`.
        """

    def close(self) -> None:
        """Stop all processes that were started for units, also if units are still running."""


def units(
    suite: Suite, phase: Phase, setup: Setup, records: Mapping[str, Record] | None = None
) -> list[Unit]:
    """Cut all runs of a phase into units, whether they have records or not.

    Machines with the same kind of device therefore get the same units, whatever their progress.

    Args:
        suite: The suite.
        phase: "tuning" or "reported".
        setup: The options of the units.
        records: The records of the tuning runs by id, which decide the reported runs.

    Returns:
        The units.
    """
    runs = suite.tuning if phase == "tuning" else decided(suite, records or {})
    return cut(runs, setup, alone=suite.spec.alone)


def cut(runs: Sequence[PlannedRun], setup: Setup, *, alone: bool = False) -> list[Unit]:
    """Group runs into units.

    Args:
        runs: The runs. Duplicates are executed once.
        setup: The options of the units. Its device decides how large a unit may be.
        alone: Whether each run gets a unit of its own.

    Returns:
        The units.
    """
    # a tuned k may equal another method's fixed k: both have the same run
    specs = list({run.spec.id: run.spec for run in runs}.values())
    max_bytes = fleet_bytes(torch.device(setup.device))
    fleets = [[spec] for spec in specs] if alone else group(specs, max_bytes)
    return [Unit(tuple(fleet), setup) for fleet in fleets]


def perform(
    unit: Unit,
    folder: Path,
    begin: Callable[[Sequence[RunSpec]], None] = lambda _: None,
    on_tick: Callable[[Tick], None] = lambda _: None,
    note: Callable[[str], None] = lambda _: None,
    execute: Callable[..., list[Record]] = execute_fleet,
) -> dict[str, Status]:
    """Execute the runs of a unit that have no record or a failed one, and save their records.

    If an earlier process ended during the unit, this one resumes from its checkpoint. After
    `MAX_KILLS` processes in a row were killed, the runs are recorded as failed instead.

    Args:
        unit: The unit.
        folder: The results folder of its suite.
        begin: Called with the remaining runs, before they start.
        on_tick: Called with the progress of the rounds.
        note: Called with the reason if a checkpoint cannot be used.
        execute: The function that executes the runs, with the signature of `execute_fleet`.

    Returns:
        The status of each run that was executed, by run id.
    """
    store = Store(folder)
    with store.unit(unit.id, runs=len(unit.specs) - len(unit.done)) as (checkpoints, kills):
        saved = store.saved(unit.id)  # also those of a killed process
        finished_ids = unit.done | (saved.keys() - saved.failed)
        remaining = [spec for spec in unit.specs if spec.id not in finished_ids]
        if not remaining:
            return {}
        begin(remaining)
        device = torch.device(unit.setup.device)
        if kills >= MAX_KILLS:
            error = (
                f"{kills} processes in a row were killed while they executed it: it may need more "
                "memory than there is"
            )
            records = failures(remaining, error, device)
        else:
            options = {"keep": unit.setup.keep} if unit.models else {}
            compiled = unit.setup.compiled
            records = execute(remaining, device, on_tick, compiled, checkpoints, note, **options)
        # Models are saved first: a run that has a record is not repeated to get its model.
        if unit.models:
            refuse_link(folder / unit.models)
            for record in records:
                if record.models:
                    save_models(record, folder / unit.models)
        store.save(*records, unit=unit.id)
    return {record.id: record.status for record in records}


def perform_here(unit: Unit, folder: Path) -> dict[str, Status]:
    """Configure this process for a unit and execute it, as a task of Dask or Ray does.

    Threads that call this take turns, since the configuration applies to the whole process.

    Args:
        unit: The unit.
        folder: The results folder of its suite.

    Returns:
        The status of each run that was executed, by run id.
    """
    with _ONE_AT_A_TIME:
        unit.setup.apply()
        return perform(unit, folder)


_ONE_AT_A_TIME = threading.Lock()


@dataclass(frozen=True)
class Shard:
    """One of several parts of a suite, as in `--shard 1/3`."""

    index: int
    """The number of this part, from 1."""
    count: int
    """The number of parts."""

    @classmethod
    def parse(cls, text: str) -> Shard:
        """Parse the value of `--shard`.

        Args:
            text: "I/N", such as "1/3".

        Returns:
            Part I of N.

        Raises:
            UserError: Unless I and N are integers with 1 <= I <= N.
        """
        match = re.fullmatch(r"([0-9]{1,6})/([0-9]{1,6})", text)
        if not match or not 1 <= int(match[1]) <= int(match[2]):
            raise UserError(f"--shard needs a part of all, such as 1/3, got {text!r}")
        return cls(int(match[1]), int(match[2]))

    def __str__(self) -> str:
        return f"{self.index}/{self.count}"


def assign(units: Sequence[Unit], count: int) -> dict[str, int]:
    """Distribute units among shards, in the same way on every machine.

    The longest remaining unit goes to the shard with the least work. That takes at most 4/3 of the
    optimal time (Graham, 1969).

    Args:
        units: The units.
        count: The number of shards.

    Returns:
        For each unit's id, the number of its shard, from 1.
    """
    loads = [(0.0, index) for index in range(1, count + 1)]
    shard_of_unit = {}
    for unit in sorted(units, key=lambda unit: (-unit.cost, unit.id)):
        load, index = loads[0]
        shard_of_unit[unit.id] = index
        heapq.heapreplace(loads, (load + unit.cost, index))
    return shard_of_unit


LOOKED_AT = 200
"""Number of records from which the remaining time is estimated."""


@dataclass(frozen=True)
class State:
    """The progress of one phase of a suite."""

    phase: Phase
    """The phase: "tuning" or "reported"."""
    done: int
    """Number of runs that have finished or diverged."""
    running: int
    """Number of runs that a process is executing."""
    failed: int
    """Number of runs whose record is a failure."""
    left: int
    """Number of runs that have neither a record nor a process."""
    chosen: bool = True
    """False for the reported runs as long as tuning has not chosen their step sizes."""


def states(
    suite: Suite, records: Records, working: Mapping[str, Worker]
) -> tuple[list[State], float | None]:
    """Count the runs of a suite by their progress, and estimate the remaining time.

    Args:
        suite: The suite.
        records: Its records so far.
        working: The processes that are executing its units, from `Store.working`.

    Returns:
        The progress of each phase, and the remaining seconds with the present number of processes
        (at least one). The seconds are None if no run has finished yet.
    """
    is_tuned = all(run.spec.id in records for run in suite.tuning)
    current_phase = "reported" if is_tuned else "tuning"
    n_in_processes = sum(int(worker.facts.get("runs", 0)) for worker in working.values())
    phases: dict[Phase, Sequence[PlannedRun]] = {}
    if suite.tuning:
        phases["tuning"] = suite.tuning
    phases["reported"] = decided(suite, records) if is_tuned else suite.planned()

    progress = []
    remaining_work = 0  # rows times rounds
    for phase, runs in phases.items():
        specs = {run.spec.id: run.spec for run in runs}
        missing = [spec for run_id, spec in specs.items() if run_id not in records]
        n_done = sum(records.sound(run_id) for run_id in specs)
        n_running = min(n_in_processes, len(missing)) if phase == current_phase else 0
        state = State(
            phase,
            done=n_done,
            running=n_running,
            failed=len(specs) - len(missing) - n_done,
            left=len(missing) - n_running,
            chosen=phase == "tuning" or is_tuned,
        )
        progress.append(state)
        remaining_work += sum(spec.n_active * spec.rounds for spec in missing)
    if not remaining_work:
        return progress, 0.0
    pace = _estimate_pace(records)
    if pace is None:
        return progress, None
    return progress, remaining_work * pace / max(1, len(working))


def _estimate_pace(records: Records) -> float | None:
    """Return the seconds that one row took for one round, or None if no run has finished."""
    seconds = 0.0
    work = 0.0
    for record in itertools.islice(records.values(), LOOKED_AT):
        if record.status == "finished":
            rows = record.spec["active"]
            seconds += record.made.seconds * rows / record.made.fleet["rows"]
            work += rows * record.curves["rounds"][-1]
    return seconds / work if work else None
