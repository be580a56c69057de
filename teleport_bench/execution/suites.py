"""Runs suites: first the tuning runs, then the reported ones."""

from __future__ import annotations

import dataclasses
import functools
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Concatenate

import torch

from teleport_bench.analysis.outdated import ExecutionOf, note_changed_data
from teleport_bench.analysis.tune import (
    choose,
    remember_choices,
    tuned_runs,
    tuning_stages,
)
from teleport_bench.core.data_folders import beside_suite, suite_folder
from teleport_bench.core.errors import UserError, counted
from teleport_bench.core.global_settings import default_settings
from teleport_bench.core.registry import holding_versions, replaced
from teleport_bench.core.waiting import with_progress
from teleport_bench.data.watched import forget_changed_data
from teleport_bench.execution.device import pick_engine
from teleport_bench.execution.exchange import borrow
from teleport_bench.execution.kept import MODELS_FOLDER
from teleport_bench.execution.progress import Meter
from teleport_bench.execution.review import ask_user, carry_out, review
from teleport_bench.execution.set_aside import set_aside, set_models_aside
from teleport_bench.execution.shards import Shard, assign
from teleport_bench.execution.work_units import (
    Executor,
    Phase,
    RealExecutor,
    Setup,
    Unit,
    group_into_units,
    units,
)
from teleport_bench.record.own_components import code_of_suite
from teleport_bench.record.provenance import code
from teleport_bench.record.records import Records
from teleport_bench.record.schema import Status
from teleport_bench.record.store import Store
from teleport_bench.record.validity import SIMULATED
from teleport_bench.spec.run import RunSpec, check_users_code
from teleport_bench.suite.items import ClaimSpec, FigureSpec, Item, TableSpec
from teleport_bench.suite.plan import PlannedRun
from teleport_bench.suite.stored import to_json
from teleport_bench.suite.suite import Suite


def _beside_its_suite[**P, T](
    execute: Callable[Concatenate[Suite, P], T],
) -> Callable[Concatenate[Suite, P], T]:
    """Let a function of a suite find the data whose paths are relative to that suite."""

    @functools.wraps(execute)
    def beside(suite: Suite, /, *args: P.args, **options: P.kwargs) -> T:
        with beside_suite(suite.folder):
            return execute(suite, *args, **options)

    return beside


@default_settings()
@_beside_its_suite
@holding_versions()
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
    """Execute the runs of a suite that have no valid record yet, or a failed one.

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
        update: Whether to also repeat the runs that an upgrade has outdated. Those that the user's
            own edit has outdated are always repeated, unless the setup accepts them.

    Returns:
        The records of the suite's runs, by run id.

    Raises:
        UserError: If a run is invalid, if the results folder cannot be used, or if an upgrade has
            outdated runs that are neither to be updated nor accepted.
    """
    forget_changed_data()
    setup = _prepare_setup(suite, meter, setup, compile)
    store.prepare()
    records = store.pack()
    if update:
        suite.plan.choices = {}  # today's code decides again
    _note_planning(suite)
    spared: frozenset[str] = frozenset()
    if not rerun:
        if suite.spec.runs_from:
            borrow(suite, store, records, meter.warn)
        execution_of = None if tuning_only else _execution_of(suite, executor)
        choice = {"update": update, "accept_outdated": setup.accept_outdated}
        decided = review(suite, store, records, execution_of=execution_of, **choice)
        carry_out(decided, store, records, meter.warn)
        spared = decided.spared
    store.keep(to_json(suite))

    if spared:
        records = records.without(spared)
    known = Records() if rerun else records
    sweep = _Sweep(suite, store, executor, meter, setup, known, rerun, {*spared})
    trials: list[PlannedRun] = []
    has_long_stages = bool(suite.spec.tune and suite.spec.tune.trials)
    for runs, n_later in sweep.stages(suite.exhaustive if exhaustive else None):
        trials += runs
        tuning = sweep.pending_of(runs, "tuning")
        # The bar counts placeholders for the runs that are not known yet: the reported ones, and
        # later stages of trials, which are about as long as this one. `extend` adds few runs.
        n_stages = 1 + n_later * has_long_stages
        reported_later = sweep.missing_reported() if tuning and not tuning_only else []
        meter.start([*sweep.left(tuning) * n_stages, *reported_later])
        sweep.execute("tuning", tuning)
    reported = tuned_runs(suite, sweep.records)
    remember_choices(suite, sweep.records)
    store.keep(to_json(suite))  # with the choices, and the lengths of the runs that they added
    if not tuning_only:
        sweep.run("reported", sweep.pending_of(reported, "reported"))
        if unused := store.clear_checkpoints():
            meter.note(
                f"{store.checkpoints} keeps {counted(len(unused), 'checkpoint')} from which no "
                "run has finished: remove that folder unless you want to resume"
            )
    if sweep.has_executed:
        stored = store.pack()
        if stored.changed_data or rerun:  # those runs may have been repeated, and others have not
            note_changed_data(suite, stored)
            store.keep_changes(stored)
    runs = trials if tuning_only else [*trials, *tuned_runs(suite, sweep.records)]
    return sweep.records.of(run.id for run in runs)


@default_settings()
@_beside_its_suite
@holding_versions()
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
    update: bool = False,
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
        update: Whether to also repeat the runs that an upgrade has outdated.

    Returns:
        For each shard that this one is waiting for, its number of unfinished fleets of tuning runs.
        The dict is empty if this shard is done.

    Raises:
        UserError: If a run is invalid, or if the results folder cannot be used.
    """
    setup = _prepare_setup(suite, meter, setup, compile)
    records = review_for_shards(
        suite, store, meter.warn, update=update, accept_outdated=setup.accept_outdated
    )
    store.keep(to_json(suite))
    sweep = _Sweep(suite, store, executor, meter, setup, records)

    for trials, n_later in sweep.stages():
        tuning = group_into_units(trials, setup, alone=suite.run_alone(trials, "tuning"))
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


def review_for_shards(
    suite: Suite, store: Store, note: Callable[[str], None], *, update: bool, accept_outdated: bool
) -> Records:
    """Deal with the outdated runs of a folder that several processes share, and return the rest.

    The first process sets them aside while the others wait, and these then find none.

    Raises:
        UserError: If the user has to decide first, or if earlier shards are still running.
    """
    if update:
        suite.plan.choices = {}  # today's code decides again
    _note_planning(suite)
    decide = functools.partial(
        review, suite, store, update=update, accept_outdated=accept_outdated, may_spare=False
    )
    records = store.read()
    decided = decide(records)
    if not decided.changes_folder:
        if decided.must_ask:
            raise ask_user(decided, store)
        return records
    with store.turn():
        records = store.read()
        if (decided := decide(records)).replaced or decided.returning:
            store.refuse_workers()
            records = store.combine()
            decided = decide(records)
        carry_out(decided, store, records, note)
    return records


def _note_planning(suite: Suite) -> None:
    """Note the code that the rounds of a suite's budgets hold for, so that an edit is noticed."""
    if suite.plan.lengths or suite.plan.epoch_lengths:
        suite.planned_with = code_of_suite(suite.source)


def _execution_of(suite: Suite, executor: Executor) -> ExecutionOf | None:
    """Return how the reported runs must have been executed; None if any way gives their results."""
    if isinstance(executor, RealExecutor):
        return executor.execution_of
    # Real nodes compute what the simulator does, so only their measured times are of no use to it.
    if any(item.is_timed for item in suite.spec.items):
        return lambda _: SIMULATED
    return None


def check_runs(suite: Suite) -> None:
    """Make the checks of a suite's runs that need their data or graphs, or raise UserError."""
    # Only these settings decide whether a problem exists and a method supports its graph.
    keys = ("problem", "nodes", "algorithm", "topology", "active", "weight_decay", "optimizer")
    distinct = {
        (*(getattr(run.spec, key) for key in keys), bool(run.spec.away)): run
        for run in suite.all_runs()
    }
    for run in with_progress("checking runs", distinct.values()):
        try:
            run.spec.check()
        except UserError as error:
            raise UserError(f"{suite.name}, {run.label}, nodes {run.spec.nodes}: {error}") from None
    for item in suite.spec.items:
        # A table or a figure shows such a cost as unknown.
        if item.depends_on_messages and not isinstance(item, TableSpec | FigureSpec):
            _check_messages(suite, item)


def _check_messages(suite: Suite, item: Item) -> None:
    """Raise UserError if a step communicates outside of `r` in a run that an item compares."""
    runs = item.select(suite.planned())
    if isinstance(item, ClaimSpec):
        runs = [run for run in runs if any(item.sides_of(run.label))]
    for planned in {run.cell: run for run in runs}.values():
        run = planned.spec.resolve()
        if run.has_users_code and (reason := run.users_code().uncounted_messages(run.spec.rounds)):
            raise UserError(
                f"{suite.name}, {planned.label}: '{item.name}' compares bytes or time, but {reason}"
            )


def _prepare_setup(suite: Suite, meter: Meter, setup: Setup, mode: str) -> Setup:
    """Check the runs, which reads their data, and return the setup with the chosen engine."""
    if any("data" in run.spec.problem for run in suite.all_runs()):
        meter.stage("reading data")
    check_runs(suite)
    check_users_code(run.spec for run in suite.all_runs())
    code()  # hashes the files as they are now: runs may take hours, in which somebody edits them
    compiled = pick_engine(mode, torch.device(setup.device))
    return dataclasses.replace(
        setup, compiled=compiled, replaced=frozenset(replaced()), suite_folder=str(suite_folder())
    )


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
    spared: set[str] = field(default_factory=set)
    """The ids of outdated records in the folder, which are set aside once their runs are needed."""
    has_executed: bool = False
    """Whether any fleet was executed."""

    def stages(self, extra: Suite | None = None) -> Iterator[tuple[list[PlannedRun], int]]:
        """Yield the runs of each stage of tuning, and the number of later stages.

        The caller executes them before it asks for the next stage, which their records decide.
        Each stage also has that of the `extra` suite, which has no more stages.
        """
        suites = [self.suite, extra] if extra else [self.suite]
        n_stages = len(tuning_stages(self.suite, self.records))
        yield [run for suite in suites for run in suite.tuning], n_stages - 1
        for stage in range(1, n_stages):
            known = (tuning_stages(suite, self.records)[stage : stage + 1] for suite in suites)
            yield [run for stages in known for runs in stages for run in runs], n_stages - 1 - stage

    def pending_of(self, runs: Sequence[PlannedRun], phase: Phase) -> list[Unit]:
        """Group runs into fleets, and return the fleets that have unfinished runs.

        Finished runs are grouped too, so that every process forms the same fleets.
        """
        if all(self.records.has_result(run.id) for run in runs):
            # skips forming the fleets, which takes as long as reading the records
            return self.pending([])
        alone = self.suite.run_alone(runs, phase)
        return self.pending(group_into_units(runs, self.setup, alone=alone))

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

    def missing_reported(self) -> list[RunSpec]:
        """Return the reported runs that have no result, with placeholders where tuning goes on."""
        choices = choose(self.suite, self.records)
        planned = self.suite.planned()
        undecided = [run for run in planned if run.tuned and run.search_key not in choices]
        decided = tuned_runs(self.suite, self.records)
        missing = {run.id: run for run in decided if not self.records.has_result(run.id)}
        return [run.spec for run in (*missing.values(), *undecided)]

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
        run_ids = {spec.id for spec in self.left(units)}
        if needed := self.spared & run_ids:
            aside = set_aside(self.store, self.store.combine(), needed)
            self.meter.warn(f"{counted(len(needed), 'more outdated run')}: set aside in {aside}")
            self.spared -= needed
        if self.starts_again:
            self.store.discard_checkpoints(run_ids)
        if run_ids and (target := set_models_aside(self.store, run_ids)):
            self.meter.warn(f"the earlier models of the repeated runs are set aside in {target}")
        self.has_executed |= bool(units)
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
