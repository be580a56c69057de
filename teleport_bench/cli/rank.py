"""The command `rank`: tunes and runs methods on the tasks, and ranks them among the baselines."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from teleport_bench.benchmark.contests import (
    Contest,
    Outcome,
    are_up_to_date,
    notes_on,
    plan_contests,
    rank_contests,
    users_methods,
)
from teleport_bench.benchmark.own_tasks import OwnTask, read_tasks
from teleport_bench.cli import OK, WAITING, execute, report, warn
from teleport_bench.core import plugins
from teleport_bench.core.errors import UserError
from teleport_bench.execution.executors.choice import ExecutorChoice
from teleport_bench.report.folders import PAGE
from teleport_bench.suite.styles import StyleSpec, given_style, users_style


def rank(options: argparse.Namespace) -> int:
    """Execute the missing runs of the methods on the tasks, and print their places.

    Args:
        options: The parsed command line.

    Returns:
        The exit code: `WAITING` if other processes have yet to execute runs.

    Raises:
        UserError: If there is no method, or one cannot be ranked.
    """
    setup = execute.checked_setup(options)
    setup.apply()
    tasks = read_tasks(options.tasks)
    has_own_baselines = all(isinstance(task, OwnTask) for task in tasks)
    methods = chosen_methods(options, "rank", may_be_empty=has_own_baselines)
    contests = plan_contests(methods, tasks, options.out)
    for note in notes_on(contests, tasks):
        warn(note)
    is_elsewhere = options.shard or ExecutorChoice.parse(options.executor).name == "slurm"
    code = OK
    results: list[Outcome] = []
    for number, planned in enumerate(contests, 1):
        contest = planned.after_baselines() or (planned if options.dry_run else None)
        if contest is None:
            results.append((planned, None))
            continue
        entries = None if options.rerun else contest.entries()
        if are_up_to_date(entries) and not options.dry_run:
            results.append((contest, entries))
            continue
        if is_elsewhere and any(entry.outdated for entry in entries or ()):
            raise UserError(
                f"the runs of '{contest.method}' on {contest.task.name} are outdated, but shards "
                f"cannot replace runs: delete {contest.out}, or choose another --out"
            )
        print(
            f"{number} of {len(contests)}: {contest.method} on {contest.task.name}", file=sys.stderr
        )
        of_suite = _as_run(options, contest, update=not is_elsewhere)
        with execute.stoppable():
            status = execute.execute_suite(
                of_suite, setup, contest.task.suite, contest.suite, shown=()
            )
        code = max(code, status)
        results.append((contest, None if options.dry_run else contest.entries()))
    if options.dry_run:
        return code
    if is_elsewhere and any(entries is None for _, entries in results):
        warn("when all runs have finished, run this command again to get the ranks")
        return WAITING
    look = StyleSpec.model_validate(users_style() | given_style(options.styles))
    ranking = rank_contests(results, options.out, look)
    tables = ranking.tables
    settings = [table for name, table in tables.items() if name.startswith("settings-")]
    own = [tables[task.name] for task in tasks if isinstance(task, OwnTask) and task.name in tables]
    shown = [*settings, *own, *([tables["places"]] if methods else [])]
    report.show([*tables.values()] if options.verbose else shown)
    print(f"\nThe page: {options.out / PAGE}")
    print(f"For a paper: {options.out / 'figures'}, {options.out / 'tables' / 'scores.tex'}")
    return code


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


def _as_run(options: argparse.Namespace, contest: Contest, *, update: bool) -> argparse.Namespace:
    """Return the options of the command `run` that executes a contest, as Slurm's jobs do."""
    words = ["run", contest.task.suite]
    for override in contest.suite.overrides:
        words += ["--set", override]
    words += ["--out", str(contest.out)]
    words += ["--device", options.device, "--compile", options.compile]
    words += ["--data", options.data] if options.data else []
    words += ["--deterministic"] if options.deterministic else []
    for path in options.plugins:
        words += ["--plugin", path]
    changes = {"suite": contest.task.suite, "out": contest.out, "arguments": words}
    return argparse.Namespace(**(vars(options) | changes | {"update": update}))
