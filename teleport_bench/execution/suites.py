"""Runs suites: first the tuning runs, then the reported ones."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch

from teleport_bench.analysis.other_suites import records_to_borrow
from teleport_bench.analysis.outdated import note_changed_data, without_outdated
from teleport_bench.analysis.tune import remember_choices, tuned_runs, tuning_runs, tuning_stages
from teleport_bench.core.errors import UserError, counted
from teleport_bench.core.global_settings import default_settings
from teleport_bench.core.registry import refresh_versions, replaced
from teleport_bench.core.waiting import with_progress
from teleport_bench.data.watched import forget_changed_data
from teleport_bench.execution.device import pick_engine
from teleport_bench.execution.kept import MODELS_FOLDER
from teleport_bench.execution.progress import Meter
from teleport_bench.execution.shards import Shard, assign
from teleport_bench.execution.work_units import (
    Executor,
    Phase,
    Setup,
    Unit,
    group_into_units,
    units,
)
from teleport_bench.record.own_components import namesakes_in, replaces_built_ins
from teleport_bench.record.provenance import code
from teleport_bench.record.records import Records
from teleport_bench.record.schema import Status
from teleport_bench.record.store import Store
from teleport_bench.spec.run import RunSpec, warn_of_users_code
from teleport_bench.suite.plan import PlannedRun
from teleport_bench.suite.stored import to_json
from teleport_bench.suite.suite import Suite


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
    """Execute the runs of a suite that have no record yet, or a failed one.

    Args:
        suite: The suite.
        store: Its results folder, into which the records are written.
        executor: Executes the fleets (runs trained together), here or on other machines.
        meter: Shows the progress.
        setup: The options of the processes that execute the runs.
        compile: "on" for C++ or CUDA graphs, "off" for plain PyTorch, or "auto" to fall back to
            PyTorch with a warning.
        rerun: Whether to execute all runs, even those that have records.
        tuning_only: Whether to stop after the tuning runs.
        exhaustive: If the suite searches for the number of active nodes, whether to also run each
            candidate separately.
        update: Whether to also repeat the runs that a correction, changed data or an edited
            plugin have outdated.

    Returns:
        The records of the suite's runs, by run id.

    Raises:
        UserError: If a run is invalid, or if the results folder cannot be used.
    """
    forget_changes()
    setup = _prepare_setup(suite, meter, setup, compile)
    store.prepare()
    records = store.pack()
    if not rerun and not update:
        _refuse_namesakes(suite, store, records)
    store.keep(to_json(suite))
    if suite.spec.runs_from and not rerun:
        _borrow_records(suite, store, records)
    note_changed_data(suite, records)
    store.keep_changed_data(records)
    if update:
        suite.plan.choices = {}  # today's code decides again
        records = without_outdated(records, suite)

    sweep = _Sweep(suite, store, executor, meter, setup, Records() if rerun else records, rerun)
    trials: list[PlannedRun] = []
    extra = suite.exhaustive.tuning if exhaustive and suite.exhaustive else []
    planned = [] if tuning_only else [run.spec for run in suite.planned()]
    for runs, n_later in sweep.stages(extra):
        trials += runs
        tuning = sweep.pending_of(runs)
        # The bar counts placeholders for the runs that are not known yet: the reported ones, and
        # later stages, which are about as long as this one.
        meter.start([*sweep.left(tuning) * (1 + n_later), *planned] if tuning else [])
        sweep.execute("tuning", tuning)
    reported = tuned_runs(suite, sweep.records)
    remember_choices(suite, sweep.records)
    store.keep(to_json(suite))  # with the choices, and the lengths of the runs that they added
    if not tuning_only:
        sweep.run("reported", sweep.pending_of(reported))
        if unused := store.clear_checkpoints():
            meter.note(
                f"{store.checkpoints} keeps {counted(len(unused), 'checkpoint')} from which no "
                "run has finished: remove that folder unless you want to resume"
            )
    stored = store.pack()
    if stored.changed_data:  # some of those runs may have been repeated
        note_changed_data(suite, stored)
        store.keep_changed_data(stored)
    runs = trials if tuning_only else [*trials, *tuned_runs(suite, sweep.records)]
    return sweep.records.of(run.id for run in runs)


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
    """Execute one part (`--shard I/N`) of the missing runs, while other processes do the rest.

    The reported runs are only known once all shards have finished their tuning runs. If some have
    not, this returns early and must be called again later.

    Args:
        suite: The suite.
        store: Its results folder, which all shards share.
        executor: Executes the fleets.
        meter: Shows the progress.
        setup: The options of the processes that execute the runs.
        shard: The part to execute.
        compile: "on" for C++ or CUDA graphs, "off" for plain PyTorch, or "auto" to fall back to
            PyTorch with a warning.
        tuning_only: Whether to stop after the tuning runs. Only then are failed tuning runs
            repeated, since another shard may already have chosen learning rates without them.

    Returns:
        For each shard that this one is waiting for, its number of unfinished fleets of tuning runs.
        The dict is empty if this shard is done.

    Raises:
        UserError: If a run is invalid, or if the results folder cannot be used.
    """
    setup = _prepare_setup(suite, meter, setup, compile)
    records = store.read()
    _refuse_namesakes(suite, store, records)
    note_changed_data(suite, records)
    store.keep_changed_data(records)
    sweep = _Sweep(suite, store, executor, meter, setup, records)

    for trials, n_later in sweep.stages():
        tuning = group_into_units(trials, setup, alone=suite.spec.alone)
        shard_of_unit = assign(tuning, shard.count)
        pending = sweep.pending([unit for unit in tuning if shard_of_unit[unit.id] == shard.index])
        sweep.run("tuning", [unit for unit in pending if tuning_only or sweep.lacks(unit)])
        if tuning_only and not n_later:
            return {}
        sweep.records = store.read()  # other shards may have ended meanwhile
        if waiting := Counter(shard_of_unit[unit.id] for unit in tuning if sweep.lacks(unit)):
            return dict(sorted(waiting.items()))
    reported = units(suite, "reported", setup, sweep.records)
    shard_of_unit = assign(reported, shard.count)
    assigned = [unit for unit in reported if shard_of_unit[unit.id] == shard.index]
    sweep.run("reported", sweep.pending(assigned))
    return {}


def _refuse_namesakes(suite: Suite, store: Store, records: Records) -> None:
    """Raise UserError if stored runs have the ids of the suite's, but had other components."""
    if not (replaces_built_ins() or records.mentions("plugins") or records.mentions("own")):
        return
    for run in (*tuning_runs(suite, records), *tuned_runs(suite, records)):
        if records.has_result(run.spec.id) and (namesakes := namesakes_in(records[run.spec.id])):
            raise UserError(
                f"{store.folder} has runs of {run.label} in which {namesakes[0]}: load the same "
                "plugins as then, choose another folder with --out, or replace these runs with "
                "--update"
            )


def _borrow_records(suite: Suite, store: Store, records: Records) -> None:
    """Copy missing records from the suite that `runs_from` names, in the same output folder."""
    source = records_to_borrow(suite, store.folder)
    note_changed_data(suite, source)
    note_changed_data(suite, records)
    source = without_outdated(source, suite)
    run_ids = [run.spec.id for run in (*tuning_runs(suite, source), *tuned_runs(suite, source))]
    usable = without_outdated(records, suite)
    missing = [
        run_id for run_id in run_ids if source.has_result(run_id) and not usable.has_result(run_id)
    ]
    if missing:
        records.take(source.of(missing))
        store.write(records)


def forget_changes() -> None:
    """Drop what this process has cached of data files and of scripts that have changed since."""
    refresh_versions()
    forget_changed_data()


def check_runs(suite: Suite) -> None:
    """Make the checks of a suite's runs that need their data or graphs, or raise UserError."""
    # Only these settings decide whether a problem exists and a method supports its graph.
    keys = ("problem", "nodes", "algorithm", "topology", "active", "weight_decay")
    distinct = {tuple(getattr(run.spec, key) for key in keys): run for run in suite.all_runs()}
    for run in with_progress("checking runs", distinct.values()):
        try:
            run.spec.check()
        except UserError as error:
            raise UserError(f"{suite.name}, {run.label}, nodes {run.spec.nodes}: {error}") from None


def _prepare_setup(suite: Suite, meter: Meter, setup: Setup, mode: str) -> Setup:
    """Check the runs, which reads their data, and return the setup with the chosen engine."""
    if any("data" in run.spec.problem for run in suite.all_runs()):
        meter.stage("reading data")
    check_runs(suite)
    warn_of_users_code(run.spec for run in suite.all_runs())
    code()  # hashes the files as they are now: runs may take hours, in which somebody edits them
    compiled = pick_engine(mode, torch.device(setup.device))
    return dataclasses.replace(setup, compiled=compiled, replaced=frozenset(replaced()))


@dataclass
class _Sweep:
    """Executes those runs of a suite that have no record or a failed one, and collects records."""

    suite: Suite
    """The suite."""
    store: Store
    """Its results folder."""
    executor: Executor
    """Executes the fleets."""
    meter: Meter
    """Shows the progress."""
    setup: Setup
    """The options of the fleets."""
    records: Records
    """The records so far, which grow as fleets finish."""
    starts_again: bool = False
    """Whether runs start at round 0 even if they have a checkpoint."""

    def stages(self, extra: Sequence[PlannedRun] = ()) -> Iterator[tuple[list[PlannedRun], int]]:
        """Yield the runs of each stage of tuning, and the number of later stages.

        The caller executes them before it asks for the next stage, which their records decide.
        The first stage also has the `extra` runs.
        """
        n_stages = len(tuning_stages(self.suite, self.records))
        yield [*self.suite.tuning, *extra], n_stages - 1
        for stage in range(1, n_stages):
            yield tuning_stages(self.suite, self.records)[stage], n_stages - 1 - stage

    def pending_of(self, runs: Sequence[PlannedRun]) -> list[Unit]:
        """Group runs into fleets, and return the fleets that have unfinished runs.

        Finished runs are grouped too, so that every process forms the same fleets.
        """
        if all(self.records.has_result(run.id) for run in runs):
            # skips forming the fleets, which takes as long as reading the records
            return self.pending([])
        return self.pending(group_into_units(runs, self.setup, alone=self.suite.spec.alone))

    def pending(self, units: Sequence[Unit]) -> list[Unit]:
        """Mark the finished runs in each fleet, and return the fleets with unfinished ones."""
        for text in self.store.faults.unreported(lost=True):
            self.meter.note(f"{text}; repeating its runs")
        pending = []
        for unit in units:
            finished = frozenset(spec.id for spec in unit.specs if self.records.has_result(spec.id))
            if len(finished) < len(unit.specs):
                pending.append(dataclasses.replace(unit, done=finished))
        return pending

    def lacks(self, unit: Unit) -> bool:
        """Whether a run of the fleet has no record; the record of a failure counts."""
        return any(spec.id not in self.records for spec in unit.specs)

    def left(self, pending: Sequence[Unit]) -> list[RunSpec]:
        """Return the runs in these fleets that still have to be executed."""
        return [spec for unit in pending for spec in unit.specs if spec.id not in unit.done]

    def run(self, phase: Phase, units: Sequence[Unit]) -> None:
        """Count these fleets in the progress, and execute them."""
        self.meter.start(self.left(units))
        self.execute(phase, units)

    def execute(self, phase: Phase, units: Sequence[Unit]) -> None:
        """Execute these fleets, in any order, and load their records."""
        self.meter.phase(phase, len(self.left(units)))
        if phase == "reported" and self.setup.keep:
            models = self.store.report.relative_to(self.store.folder) / MODELS_FOLDER
            units = [dataclasses.replace(unit, models=models.as_posix()) for unit in units]
        if self.starts_again:
            self.store.discard_checkpoints({spec.id for spec in self.left(units)})
        self.executor.map(units, self.store.folder, self._load_records)

    def _load_records(self, unit: Unit, statuses: Mapping[str, Status]) -> None:
        """Load the records of a fleet, including those that a killed process saved."""
        self.records.take(self.store.saved(unit.id))
        if missing := [spec for spec in unit.specs if spec.id not in self.records]:
            raise UserError(
                f"the records of {counted(len(missing), 'run')} are not in {self.store.runs}, "
                "since another process wrote them: choose a folder with --out that all machines "
                "share"
            )
