"""Runs suites: first the tuning runs, then the reported ones."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch

from teleport_bench.analysis.outdated import without_outdated
from teleport_bench.analysis.tune import decided
from teleport_bench.core.ambient import default_settings
from teleport_bench.core.errors import UserError, counted
from teleport_bench.core.registry import refresh_versions
from teleport_bench.engine.fleet import fleet_bytes
from teleport_bench.execution.kept import MODELS_FOLDER
from teleport_bench.execution.progress import Meter
from teleport_bench.execution.runs import pick_engine
from teleport_bench.execution.units import Executor, Phase, Setup, Shard, Unit, assign, cut, units
from teleport_bench.record.provenance import code
from teleport_bench.record.records import Records
from teleport_bench.record.schema import Status
from teleport_bench.record.store import Store
from teleport_bench.spec.run import RunSpec
from teleport_bench.suite.expand import PlannedRun
from teleport_bench.suite.suite import Suite, suite_name, to_json


@default_settings()
def run_suite(
    suite: Suite,
    store: Store,
    executor: Executor,
    meter: Meter,
    setup: Setup,
    *,
    compile: str = "auto",  # noqa: A002
    rerun: bool = False,
    tuning_only: bool = False,
    exhaustive: bool = False,
    update: bool = False,
) -> Records:
    """Execute all runs of a suite that have no record yet, or a failed one, and return the records
    of the runs by id. compile: as in `pick_engine`. rerun: execute all runs. tuning_only: skip the
    reported runs. exhaustive: if the suite searches for k, also run each k separately. update:
    also execute the runs whose records a later correction affects."""
    refresh_versions()
    setup = _checked(suite, meter, setup, compile)
    store.prepare()
    records = store.pack()
    if rerun:
        store.clear_checkpoints(of_all=True)
    store.keep(to_json(suite))
    if suite.spec.runs_from and not rerun:
        _borrow(suite, store, records)
    if update:
        records = without_outdated(records)

    sweep = _Sweep(suite, store, executor, meter, setup, Records() if rerun else records)
    every_k = suite.exhaustive if exhaustive else None
    trials = [*suite.tuning, *(every_k.tuning if every_k else ())]
    tuning = sweep.pending_of(trials)
    # the reported runs, and thus their records, are only known after tuning
    planned = [run.spec for run in suite.planned()] if tuning and not tuning_only else []
    meter.start([*sweep.left(tuning), *planned])
    sweep.execute("tuning", tuning)
    if not tuning_only:
        sweep.run("reported", sweep.pending_of(decided(suite, sweep.records)))
        store.clear_checkpoints()  # the remaining ones belong to other settings
    store.pack()
    runs = trials if tuning_only else [*trials, *decided(suite, sweep.records)]
    return sweep.records.of(run.spec.id for run in runs)


@default_settings()
def run_shard(
    suite: Suite,
    store: Store,
    executor: Executor,
    meter: Meter,
    setup: Setup,
    shard: Shard,
    *,
    compile: str = "auto",  # noqa: A002
    tuning_only: bool = False,
) -> dict[int, int]:
    """Execute the runs of one shard that have no record yet, in parallel with other shards. The
    reported runs are only known when all tuning runs have records: if other shards have not
    finished theirs, return the number of their remaining units, by index. Failed tuning runs are
    repeated only with tuning_only, since another shard may already have tuned without them."""
    setup = _checked(suite, meter, setup, compile)
    sweep = _Sweep(suite, store, executor, meter, setup, store.read())

    tuning = units(suite, "tuning", setup)
    shards = assign(tuning, shard.count)
    mine = [unit for unit in tuning if shards[unit.id] == shard.index]
    if tuning_only:
        sweep.run("tuning", sweep.pending(mine))
        return {}
    sweep.run("tuning", [unit for unit in sweep.pending(mine) if sweep.lacks(unit)])
    sweep.records = store.read()  # other shards may have ended meanwhile
    waiting = Counter(shards[unit.id] for unit in tuning if sweep.lacks(unit))
    if not waiting:
        reported = units(suite, "reported", setup, sweep.records)
        shards = assign(reported, shard.count)
        mine = [unit for unit in reported if shards[unit.id] == shard.index]
        sweep.run("reported", sweep.pending(mine))
    return dict(sorted(waiting.items()))


def _borrow(suite: Suite, store: Store, records: Records) -> None:
    """Add the missing records that the suite named by `runs_from` has in the same output folder."""
    assert suite.spec.runs_from
    name = suite_name(suite.spec.runs_from, "small" if suite.scale_note else "full")
    out = store.folder.absolute().parents[suite.name.count("/")]
    other = without_outdated(Store(out / name).read())
    wanted = [run.spec.id for run in (*suite.tuning, *decided(suite, other))]
    usable = without_outdated(records)
    if missing := [key for key in wanted if other.sound(key) and not usable.sound(key)]:
        records.take(other.of(missing))
        store.write(records)


def _checked(suite: Suite, meter: Meter, setup: Setup, mode: str) -> Setup:
    """Return the setup with the engine. Raises UserError if a problem does not exist for the nodes
    of a run, or if its method does not support its graph. Reads the data."""
    keys = ("problem", "nodes", "algorithm", "topology", "active")
    every = {tuple(getattr(r.spec, key) for key in keys): r for r in suite.all_runs()}
    if any("data" in posed.spec.problem for posed in every.values()):
        meter.stage("reading data")
    for posed in every.values():
        try:
            posed.spec.check()
        except UserError as error:
            raise UserError(
                f"{suite.name}, {posed.label}, nodes {posed.spec.nodes}: {error}"
            ) from None
    code()  # hashes the files as they are now: runs may take hours, in which somebody edits them
    compiled = pick_engine(mode, torch.device(setup.device))
    return dataclasses.replace(setup, compiled=compiled)


@dataclass
class _Sweep:
    """The runs of a suite while they are executed, and their records so far. Runs without a record,
    or with a failed one, are executed."""

    suite: Suite
    store: Store
    executor: Executor
    meter: Meter
    setup: Setup
    records: Records

    def pending_of(self, runs: Sequence[PlannedRun]) -> list[Unit]:
        """Return the units of these runs that have runs left. Runs with records are included, so
        that every process has the same units."""
        if all(self.records.sound(run.spec.id) for run in runs):
            return self.pending([])  # cutting many takes as long as reading their records
        return self.pending(cut(runs, self.setup, alone=self.suite.spec.alone))

    def pending(self, units: Sequence[Unit]) -> list[Unit]:
        """Return the units that have runs left."""
        for text in self.store.faults.say(lost=True):
            self.meter.note(f"{text}; repeating its runs")
        known = [
            dataclasses.replace(
                unit, done=frozenset(s.id for s in unit.specs if self.records.sound(s.id))
            )
            for unit in units
        ]
        return [unit for unit in known if len(unit.done) < len(unit.specs)]

    def lacks(self, unit: Unit) -> bool:
        """Whether a run of the unit has no record; the record of a failure counts."""
        return any(spec.id not in self.records for spec in unit.specs)

    def left(self, pending: Sequence[Unit]) -> list[RunSpec]:
        """Return the runs of these units that are to be executed."""
        return [spec for unit in pending for spec in unit.specs if spec.id not in unit.done]

    def run(self, phase: Phase, units: Sequence[Unit]) -> None:
        """Count these units in the progress, and execute them."""
        self.meter.start(self.left(units))
        self.execute(phase, units)

    def execute(self, phase: Phase, units: Sequence[Unit]) -> None:
        """Execute these units, in any order, and load their records."""
        self.meter.phase(phase, len(units))
        if phase == "reported" and self.setup.keep:
            models = self.store.report.relative_to(self.store.folder) / MODELS_FOLDER
            units = [dataclasses.replace(unit, models=models.as_posix()) for unit in units]
        if len(units) > 1:
            runs = [len(self.left([unit])) for unit in units]
            each = f"{min(runs)} to {max(runs)}" if min(runs) < max(runs) else f"{min(runs)}"
            most = fleet_bytes(torch.device(self.setup.device)) / 2**20
            self.meter.note(
                f"{sum(runs)} runs in {len(runs)} fleets of {each}, at most {most:.4g} MiB of "
                "parameters each"
            )
        self.executor.map(units, self.store.folder, self._done)

    def _done(self, unit: Unit, ran: Mapping[str, Status]) -> None:
        """Load the records of a unit, including those that a killed process saved."""
        self.records.take(self.store.saved(unit.id))
        if left := [spec for spec in unit.specs if spec.id not in self.records]:
            raise UserError(
                f"the records of {counted(len(left), 'run')} are not in {self.store.runs}, since "
                "another process wrote them: choose a folder with --out that all machines share"
            )
