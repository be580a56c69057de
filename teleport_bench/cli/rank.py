"""The commands `rank` and `run leaderboard`, which tune and run methods on the tasks."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from teleport_bench.benchmark.contests import (
    Contest,
    Outcome,
    are_up_to_date,
    note_on_other_tasks,
    notes_on,
    plan_contests,
    rank_contests,
    users_methods,
)
from teleport_bench.benchmark.entries import Entry
from teleport_bench.benchmark.own_tasks import OwnTask, read_tasks
from teleport_bench.benchmark.stored_baselines import (
    baseline_contest,
    missing_baselines,
    store_entries,
)
from teleport_bench.benchmark.summary import summaries, warnings_on
from teleport_bench.benchmark.tasks import GROUP
from teleport_bench.cli import BAD_INPUT, OK, WAITING, execute, report, warn
from teleport_bench.cli.side_by_side import run_side_by_side
from teleport_bench.core import plugins
from teleport_bench.core.errors import UserError, counted
from teleport_bench.core.machine import cores
from teleport_bench.data.watched import forget_changed_data
from teleport_bench.execution.executors.choice import ExecutorChoice
from teleport_bench.execution.work_units import Setup
from teleport_bench.report.file_names import PAGE, files_of_leaderboard
from teleport_bench.report.ownership import refuse_foreign
from teleport_bench.report.stored_reports import Report
from teleport_bench.suite.styles import StyleSpec, given_style, users_style


def rank(options: argparse.Namespace) -> int:
    """Execute the missing runs of the methods on the tasks, and print their ranks.

    Args:
        options: The parsed command line.

    Returns:
        The exit code: `WAITING` if other processes have yet to execute runs.

    Raises:
        UserError: If there is no method, or one cannot be ranked.
    """
    # A caller in Python may have registered components that other processes would lack.
    may_spread = options.is_program and not options.has_executor
    setup = execute.checked_setup(options)
    setup.apply()
    forget_changed_data()
    tasks = read_tasks(options.tasks)
    has_own_baselines = all(isinstance(task, OwnTask) for task in tasks)
    methods = chosen_methods(options, "rank", may_be_empty=has_own_baselines)
    contests = plan_contests(methods, tasks, options.out)
    for note in notes_on(contests, tasks):
        warn(note)
    done = _execute_side_by_side(options, setup, contests) if may_spread else {}
    code = OK
    results: list[Outcome] = []
    for index, planned in enumerate(contests):
        contest = planned.after_baselines() or (planned if options.dry_run else None)
        if contest is None:
            results.append((planned, None))
            continue
        position = f"{index + 1} of {len(contests)}"
        status, entries = done.get(index) or _execute(options, setup, contest, position)
        code = max(code, status)
        results.append((contest, entries))
    if options.dry_run:
        return code
    if _is_elsewhere(options) and any(entries is None for _, entries in results):
        warn("when all runs have finished, run this command again to get the ranks")
        return WAITING
    look = StyleSpec.model_validate(users_style() | given_style(options.styles))
    ranking = rank_contests(results, options.out, look)
    if not options.verbose:  # the full tables have these as notes
        for text in warnings_on(ranking.standings):
            warn(text.removeprefix("Warning: "))
    if left_out := note_on_other_tasks(tasks, options.out):
        warn(left_out)
    print(f"The page: {options.out / PAGE}")
    print(f"For a paper: {options.out / 'figures'}, {options.out / 'tables' / 'scores.tex'}")
    report.show([*(ranking.tables.values() if options.verbose else summaries(ranking.standings))])
    return code


def run_leaderboard(options: argparse.Namespace) -> int:
    """Tune and run the baselines that the leaderboard in `--out` lacks, and write its pages."""
    setup = execute.checked_setup(options)
    setup.apply()
    folder = options.out / GROUP
    missing = missing_baselines(folder, everything=options.rerun)
    names = files_of_leaderboard({task.name for task, _ in missing})
    refuse_foreign(folder, Report.LEADERBOARD, names)
    code = OK
    for number, (task, contestant) in enumerate(missing, 1):
        entries = None
        if contest := baseline_contest(folder, task, contestant, needs_starts=not options.dry_run):
            status, entries = _execute(options, setup, contest, f"{number} of {len(missing)}")
            code = max(code, status)
        if entries:
            store_entries(folder, task, entries)
        elif not options.dry_run:
            code = max(code, WAITING)
    if options.dry_run:
        print(f"{counted(len(missing), 'baseline')} to tune and run")
        return code
    if code == WAITING:
        warn("when all runs have finished, run this command again to go on")
    code = max(code, report.leaderboard(options.out, check=False))
    report.update_overview(options.out, is_wanted=False)
    return code


def _is_elsewhere(options: argparse.Namespace) -> bool:
    """Tell whether runs are left to other commands, as with Slurm or `--shard`."""
    return bool(options.shard) or ExecutorChoice.parse(options.executor).name == "slurm"


def _execute_side_by_side(
    options: argparse.Namespace, setup: Setup, contests: Sequence[Contest]
) -> dict[int, tuple[int, list[Entry] | None]]:
    """Give each unfinished contest on a small task a core.

    The runs of these tasks are too small for several threads, and their planning takes as long as
    they do. Nothing is executed unless that keeps several cores busy. It returns what `_execute`
    does, by index, for the contests that it has executed or found finished.
    """
    if options.dry_run or options.shard or cores() == 1:
        return {}
    done: dict[int, tuple[int, list[Entry] | None]] = {}
    indices = {}
    for index, contest in enumerate(contests):
        if isinstance(contest.task, OwnTask) or contest.task.needs_download:
            continue
        runs = (run.spec for run in contest.suite.planned())
        if setup.device != "cpu" and any(d.type != "cpu" for d in setup.runs_by_device(runs)):
            continue
        if not options.rerun and are_up_to_date(entries := contest.entries()):
            done[index] = OK, entries
        else:
            indices[f"{contest.method} on {contest.task.name}"] = index
    if len(indices) < 2:
        return done
    flags = ["--rerun"] if options.rerun else []
    commands = {label: [*_words(options, contests[i]), *flags] for label, i in indices.items()}
    with execute.stoppable():
        codes = run_side_by_side(commands)
    # A contest that was refused is left to the caller, which then ends with its error.
    return done | {
        i: (codes[label], contests[i].entries())
        for label, i in indices.items()
        if codes[label] != BAD_INPUT
    }


def _execute(
    options: argparse.Namespace, setup: Setup, contest: Contest, position: str
) -> tuple[int, list[Entry] | None]:
    """Execute what a contest has left to run. Return the exit code and its `Contest.entries`."""
    entries = None if options.rerun else contest.entries()
    if are_up_to_date(entries) and not options.dry_run:
        return OK, entries
    title = f"{position}: {contest.method} on {contest.task.name}"
    if options.dry_run or _is_elsewhere(options) or not sys.stderr.isatty():
        print(title, file=sys.stderr)  # otherwise the progress bar shows it
    of_suite = _as_run(options, contest)
    with execute.stoppable():
        code = execute.execute_suite(
            of_suite, setup, contest.task.suite, contest.suite, shown=(), title=title
        )
    return code, None if options.dry_run else contest.entries()


def chosen_methods(
    options: argparse.Namespace, command: str, *, may_be_empty: bool = False
) -> list[str]:
    """Return the algorithms of `--method`, or else those that the files of `--plugin` register."""
    if options.methods:
        return list(options.methods)
    loaded = (plugins.LOADED[Path(path).name] for path in options.plugins)
    registered = {name for plugin in loaded for name in plugin.components}
    methods = [name for name in users_methods() if name in registered]
    if methods or may_be_empty:
        return methods
    if options.plugins:
        raise UserError(
            "the plugins register no algorithm: add one with @tb.ALGORITHMS.register, or name a "
            "method with --method"
        )
    raise UserError(
        f"{command} needs a method: add --plugin FILE for your own, or --method NAME for a "
        "built-in one"
    )


def _as_run(options: argparse.Namespace, contest: Contest) -> argparse.Namespace:
    """Return the options of the command `run` that executes a contest."""
    changes = {"suite": contest.task.suite, "out": contest.out}
    return argparse.Namespace(**(vars(options) | changes | {"arguments": _words(options, contest)}))


def _words(options: argparse.Namespace, contest: Contest) -> list[str]:
    """Return the command with which another process, such as a job of Slurm, runs a contest."""
    words = ["run", contest.task.suite]
    for override in contest.suite.overrides:
        words += ["--set", override]
    words += ["--out", str(contest.out)]
    words += ["--device", options.device, "--compile", options.compile]
    words += ["--data", options.data] if options.data else []
    words += [] if options.deterministic else ["--no-deterministic"]
    words += ["--update"] if options.update else []
    words += ["--accept-outdated"] if options.accept_outdated else []
    for path in options.plugins:
        words += ["--plugin", path]
    return words
