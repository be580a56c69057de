"""The baselines that a leaderboard's folder has, and the contests of those that it lacks.

Only their settings, scores and curves are kept in `BASELINES`. The records of their trials are many
times as large, and are only needed to resume.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import get_args

from teleport_bench.benchmark.contestants import Contestant
from teleport_bench.benchmark.contests import Contest, suite_of
from teleport_bench.benchmark.entries import Entry, entries_of, read_entries, to_json
from teleport_bench.benchmark.tasks import Task, all_tasks
from teleport_bench.record.store import SUITE_FILE
from teleport_bench.report import folders, ownership
from teleport_bench.report.file_names import BASELINES
from teleport_bench.report.results import Results
from teleport_bench.report.stored_reports import Report
from teleport_bench.search.keys import Simpler, Simplest


def stored_entries(folder: Path) -> dict[Task, list[Entry]]:
    """Return the entries in a leaderboard's `BASELINES`; none if it has no such file."""
    return read_entries(folder / BASELINES) if (folder / BASELINES).is_file() else {}


def all_entries(folder: Path) -> dict[Task, list[Entry]]:
    """Return the stored entries, updated by those of the tasks that were run as whole suites."""
    entries = stored_entries(folder)
    for task in all_tasks().values():
        if (folder / task.name / SUITE_FILE).is_file():
            results = Results.of(*folders.open_report(folder / task.name))
            if not results.suite.overrides:  # or else it has other settings than the task fixes
                complete = [entry for entry in entries_of(task, results) if entry.is_complete]
                entries = _updated(entries, task, complete)
    return entries


def store_entries(folder: Path, task: Task, new: Sequence[Entry]) -> None:
    """Add entries to a leaderboard's `BASELINES`, in place of earlier ones of the same methods."""
    content = to_json(_updated(stored_entries(folder), task, new))
    ownership.write(folder, Report.LEADERBOARD, {BASELINES: content})


def _updated(
    entries: dict[Task, list[Entry]], task: Task, new: Sequence[Entry]
) -> dict[Task, list[Entry]]:
    """Return the entries with some new ones, in an order that does not depend on the history."""
    by_key = {entry.key: entry for entry in (*entries.get(task, ()), *new)}
    entries = entries | {task: [by_key[key] for key in sorted(by_key)]}
    return {each: entries[each] for each in (*all_tasks().values(), *entries) if entries.get(each)}


def missing_baselines(folder: Path, *, everything: bool = False) -> list[tuple[Task, Contestant]]:
    """List the methods of the tasks that have no valid entry, in the order of their tuning.

    Args:
        folder: The folder of the leaderboard, such as `results/leaderboard`.
        everything: Whether those with an entry are listed too.

    Returns:
        Each task with each such method. Those from whose settings the others start come first.
    """
    stored = {} if everything else stored_entries(folder)
    missing = []
    for task in all_tasks().values():
        done = {entry.key for entry in stored.get(task, ()) if entry.is_up_to_date}
        listed = map(Contestant.listed, task.source["method"])
        for contestant in sorted(listed, key=_place_in_tuning):
            if contestant.name not in done:
                missing.append((task, contestant))
    return missing


def _place_in_tuning(contestant: Contestant) -> tuple[bool, bool]:
    """Return a key that sorts each method behind those from which its climb starts."""
    return contestant.name not in get_args(Simplest), contestant.name not in get_args(Simpler)


def baseline_contest(
    folder: Path, task: Task, contestant: Contestant, *, needs_starts: bool = True
) -> Contest | None:
    """Plan a baseline as `rank` plans a user's method.

    Args:
        folder: The folder of the leaderboard.
        task: The task.
        contestant: One of the methods that it lists.
        needs_starts: Whether it must wait for the methods from whose settings its climb starts.

    Returns:
        The contest; None if it must wait.
    """
    starts = []
    if contestant.algorithm not in get_args(Simplest):
        stored = stored_entries(folder).get(task, ())
        listed = {Contestant.listed(method).name for method in task.source["method"]}
        needed = contestant.starts_from(task) & listed - {contestant.name}
        starts = [entry for entry in stored if entry.key in needed]
        if needs_starts and len(starts) < len(needed):
            return None
    out = folder / folders.TRIALS / contestant.name
    return Contest(task, contestant, suite_of(contestant, task, starts), out)
