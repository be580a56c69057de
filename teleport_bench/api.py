"""`run_suite` and `rank`, which do in Python what the commands `run` and `rank` do."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from teleport_bench.analysis.outdated import with_current_lengths
from teleport_bench.analysis.tune import tuned_runs
from teleport_bench.benchmark.contests import (
    Outcome,
    are_up_to_date,
    notes_on,
    plan_contests,
    rank_contests,
    users_methods,
)
from teleport_bench.benchmark.own_tasks import OwnTask, Written, read_tasks
from teleport_bench.benchmark.ranking import Ranking
from teleport_bench.core.data_folders import beside_suite
from teleport_bench.core.errors import TeleportRuntimeWarning, UserError, counted
from teleport_bench.core.registry import holding_versions
from teleport_bench.data.watched import forget_changed_data
from teleport_bench.execution.callbacks import Callback
from teleport_bench.execution.device import pick_device
from teleport_bench.execution.executors.local import LocalExecutor
from teleport_bench.execution.kept import MODELS_FOLDER, count_unkept
from teleport_bench.execution.progress import Meter
from teleport_bench.execution.suites import run_suite as execute
from teleport_bench.execution.work_units import Setup
from teleport_bench.record import Records, Store
from teleport_bench.record.schema import Keep, check_keep
from teleport_bench.report import folders
from teleport_bench.report.file_names import files_of_results
from teleport_bench.report.folders import place_of
from teleport_bench.report.loaded_results import LoadedResults, load_results
from teleport_bench.report.ownership import refuse_foreign
from teleport_bench.report.stored_reports import Report
from teleport_bench.report.table_checks import check_tables
from teleport_bench.suite.keys import Scale
from teleport_bench.suite.sources import is_built_in
from teleport_bench.suite.suite import Suite, suite_of_dict


@holding_versions()
def run_suite(
    suite: str | Path | Mapping[str, Any] | Suite,
    out: str | Path = "results",
    *,
    scale: Scale = "full",
    device: str = "auto",
    compile: str = "auto",  # noqa: A002
    rerun: bool = False,
    progress: bool = True,
    callbacks: Iterable[Callback] = (),
    keep: Keep | None = None,
    update: bool = False,
    share_frozen: bool = False,
    accept_outdated: bool = False,
    deterministic: bool = True,
) -> LoadedResults:
    """Run a suite and write its report, like `teleport-bench run`.

    Runs that already have a record are not repeated, unless you have edited their code or data.
    After an interrupt, the results so far are returned without a new report, and the same call
    resumes.

    Args:
        suite: The name of a built-in suite, the path of a suite file, a `Suite`, or a dict with the
            keys of a suite file. The dict may also have a `name`, which is "suite" by default.
        out: The results are stored in `out/NAME`, where NAME is the name of the suite.
        scale: "full", or "small" for the suite's quick variant. Ignored for a `Suite`.
        device: "cpu", "cuda", "cuda:N", or "auto" for CUDA if it is available.
        compile: "on" for C++ or CUDA graphs, "off" for plain PyTorch, "auto" to fall back with a
            warning.
        rerun: Repeat all runs, even those that have a record.
        progress: Whether to show a progress bar.
        callbacks: Receive the progress of the runs, for example to log it to TensorBoard.
        keep: The trained models of the reported runs to save: "mean" for the mean of all nodes'
            models, "rows" for each active node's model too, or None. They are written to the
            subfolder `models`, in the format of `save_models`.
        update: Repeat the runs that an upgrade has outdated, such as a correction of ours.
        share_frozen: Save the frozen parameters once for all kept models, which must then be read
            with `tb.load_state_dict`.
        accept_outdated: Keep outdated runs as they are, as after an edit of a comment.
        deterministic: Whether runs on CUDA are repeatable. False allows faster algorithms.

    Returns:
        The results as data frames, tables and figures.

    Raises:
        UserError: If the suite or an option is invalid, if the folder cannot be written, or if an
            upgrade has outdated runs and neither `update` nor `accept_outdated` is given.

    Example:
        >>> run = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 10}
        >>> methods = [{"algorithm": "dsgd"}, {"algorithm": "teleportation", "active": 2}]
        >>> suite = {"name": "two", "title": "Two", "run": run, "method": methods}
        >>> tb.run_suite(suite, compile="off", progress=False)
        <Results of two: 2 runs, 2 finished>
    """
    check_keep(keep)
    file = None
    forget_changed_data()
    if isinstance(suite, Mapping):
        suite = suite_of_dict(suite, scale, check=check_tables)
    elif not isinstance(suite, Suite):
        name = str(suite)
        planned = None if rerun or update else folders.load_planned(name, (), scale, Path(out))
        suite = planned or Suite.load(name, (), scale, check=check_tables)
        file = None if is_built_in(name) else Path(name)
    else:
        check_tables(suite)
        if not accept_outdated:
            suite = with_current_lengths(suite, Records())
    suite = folders.with_stored_ids(suite.renewed(), Path(out) / suite.name)
    folder, folder_note = place_of(suite, Path(out) / suite.name)
    refuse_foreign(folder, Report.SUITE, files_of_results(suite))
    if folder_note:
        print(f"{suite.name}: {folder_note}", file=sys.stderr)
    for note in suite.notes():
        if note in (*suite.search_warnings, *suite.tuning_warnings):
            warnings.warn(
                f"teleport_bench: {suite.name}: {note}", TeleportRuntimeWarning, stacklevel=3
            )
        else:
            print(f"{suite.name}: {note}", file=sys.stderr)
    if not (rerun or update):
        suite = folders.with_stored_tuning(suite, folder)
    if file:
        suite.file = folders.path_in_project(folder, file)
    setup = Setup(
        str(pick_device(device)),
        is_auto=device == "auto",
        deterministic=deterministic,
        keep=keep,
        share_frozen=share_frozen,
        accept_outdated=accept_outdated,
    )
    with (
        beside_suite(suite.folder),
        Store(folder) as store,
        Meter(show=progress, callbacks=callbacks) as meter,
    ):
        executor = LocalExecutor(meter)
        try:
            records = execute(
                suite, store, executor, meter, setup, compile=compile, rerun=rerun, update=update
            )
        except KeyboardInterrupt:
            print("interrupted: repeat the call to resume", file=sys.stderr)
            return load_results(folder)
        results = load_results(folder)
        reported = (records[run.spec.id] for run in tuned_runs(suite, records))
        if keep and (n_unsaved := count_unkept(reported, folder / MODELS_FOLDER, keep)):
            print(
                f"{suite.name}: the models of {counted(n_unsaved, 'run')} were not kept; use "
                "rerun=True to repeat all of them",
                file=sys.stderr,
            )
        results.to_report(folder)
    return results


@holding_versions()
def rank(
    methods: str | Mapping[str, Any] | Iterable[str | Mapping[str, Any]] | None = None,
    tasks: Written | Iterable[Written] = (),
    out: str | Path = "ranking",
    *,
    device: str = "auto",
    progress: bool = True,
    update: bool = False,
    accept_outdated: bool = False,
) -> Ranking:
    """Tune and run methods as the baselines were, and rank them, like `teleport-bench rank`.

    Runs that have a record are not repeated, unless their algorithm or data have changed since.

    Args:
        methods: The names of registered algorithms. By default all that are not built in. One may
            fix options and settings, which are then not searched, as in "diloco:outer_lr=1" or
            `{"name": "diloco", "outer_lr": 1}`.
        tasks: The names of tasks, or "all". By default those that need no download. Your own task
            is the path of a suite file, or a dict of its keys, which may also have a `name`. The
            methods that it lists are tuned as its baselines.
        out: The folder for the page, the figure, the tables and the records.
        device: "cpu", "cuda", "cuda:N", or "auto" for CUDA if it is available.
        progress: Whether to show progress bars.
        update: Repeat the runs that an upgrade has outdated, such as a correction of ours.
        accept_outdated: Keep outdated runs as they are, as after an edit of a comment.

    Returns:
        The places of the methods among the baselines, as tables and a figure.

    Raises:
        UserError: If a name is unknown, a method breaks a rule of the benchmark, an upgrade has
            outdated runs that are neither updated nor accepted, or the call is interrupted.

    Example:
        >>> ranking = tb.rank("allreduce", "quadratic-v3", progress=False)
        >>> ranking.tables["places"].to_frame()["method"].tolist()
        ['All-reduce SGD (repeated)']
    """
    if isinstance(tasks, Suite):
        raise UserError("a task is not a Suite: pass the path of its file, or the dict of its keys")
    forget_changed_data()
    written = [tasks] if isinstance(tasks, str | Path | Mapping) else [*tasks]
    chosen = read_tasks(written)
    names = [methods] if isinstance(methods, str | Mapping) else [*(methods or users_methods())]
    lacks_methods = not names and not all(isinstance(task, OwnTask) for task in chosen)
    if lacks_methods or not all(isinstance(name, str | Mapping) for name in names):
        raise UserError(
            "rank needs the name of a method: register yours with @tb.ALGORITHMS.register or "
            'tb.load_plugin, or name a built-in one, as in tb.rank("dsgd")'
        )
    contests = plan_contests(names, chosen, Path(out))
    for note in notes_on(contests, chosen):
        warnings.warn(f"teleport_bench: {note}", TeleportRuntimeWarning, stacklevel=3)
    results: list[Outcome] = []
    for planned in contests:
        contest = planned.after_baselines() or planned
        entries = contest.entries()
        if not are_up_to_date(entries):
            run_suite(
                contest.suite,
                contest.out,
                device=device,
                progress=progress,
                update=update,
                accept_outdated=accept_outdated,
            )
            entries = contest.entries()
        results.append((contest, entries))
        if entries is None:
            break  # it was interrupted, which is reported below
    return rank_contests(results, Path(out))
