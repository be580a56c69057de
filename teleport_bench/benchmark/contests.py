"""Prepares the runs of new methods on tasks, and ranks their results among the baselines."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import get_args

from teleport_bench.algorithms.declarations import as_declared
from teleport_bench.benchmark.entries import Entry, baselines, entries_of
from teleport_bench.benchmark.ranking import Ranking
from teleport_bench.benchmark.ranks import Standings
from teleport_bench.benchmark.rules import check_rules
from teleport_bench.benchmark.tasks import Task
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.record.store import SUITE_FILE
from teleport_bench.report import folders
from teleport_bench.report.drawing import PLAIN
from teleport_bench.report.results import Results, grouped
from teleport_bench.spec.components import build_algorithm
from teleport_bench.spec.run import flatten
from teleport_bench.suite.keys import Simplest
from teleport_bench.suite.settings import check_name
from teleport_bench.suite.styles import StyleSpec
from teleport_bench.suite.suite import Suite


@dataclass(frozen=True)
class Contest:
    """One method on one task."""

    task: Task
    """The task."""
    method: str
    """The name of the algorithm."""
    suite: Suite
    """The suite of the task, with this method in place of the baselines."""
    out: Path
    """The folder into which that suite is run, as with `--out`."""

    def entry(self) -> Entry | None:
        """Read the method's results; None unless all of its runs have records."""
        folder, _ = folders.place_of(self.suite, self.out / self.suite.name)
        if not (folder / SUITE_FILE).is_file():
            return None
        stored, records = folders.open_report(folder)
        if stored.source != self.suite.source:
            return None
        (entry,) = entries_of(self.task, Results.of(stored, records))
        return entry if entry.is_complete else None


def users_methods() -> list[str]:
    """Return the names of the algorithms that plugins or scripts have registered."""
    return [name for name in ALGORITHMS.names() if ALGORITHMS.is_users(name)]


def plan_contests(methods: Iterable[str], tasks: Sequence[Task], out: Path) -> list[Contest]:
    """Plan every method on every task, and check the rules, before anything is executed.

    Args:
        methods: The names of the algorithms.
        tasks: The tasks.
        out: The folder of the ranking. Each method has its records below `methods/NAME`.

    Returns:
        The contests, method by method. A method that only works with SGD skips the tasks that
        have another optimiser.

    Raises:
        UserError: If a method is unknown, cannot run a task, or breaks a rule.
    """
    contests = []
    for method in dict.fromkeys(methods):
        folder = out / "methods" / check_name(ALGORITHMS[method].name)
        has_optimizers = getattr(ALGORITHMS[method].component, "optimizers", True)
        possible = [task for task in tasks if has_optimizers or not task.needs_optimizer]
        for task in possible or tasks:
            try:
                only = f"method=[{{algorithm={json.dumps(method, ensure_ascii=False)}}}]"
                suite = Suite.load(task.suite, [only, *_starts_of_climbs(task)])
                suite.planned()[0].spec.check()  # the data set may be missing
            except UserError as error:
                raise UserError(f"'{method}' cannot run the task {task.name}: {error}") from None
            check_rules(task, suite)
            contests.append(Contest(task, method, suite, folder))
    return contests


def _starts_of_climbs(task: Task) -> Iterator[str]:
    """Yield the overrides by which a method starts from the same settings as the baselines did."""
    if task.source["tune"].get("strategy") != "climb":
        return
    for entry in baselines(task):
        if entry.method in get_args(Simplest):
            for key, value in flatten(entry.settings).items():
                yield f"tune.start.{entry.method}.{key}={json.dumps(value)}"


def notes_on(contests: Sequence[Contest], tasks: Sequence[Task]) -> Iterator[str]:
    """Yield a note for each method that skips a task, or is tuned less than the baselines were."""
    for method, own in grouped(contests, lambda contest: contest.method).items():
        for task in tasks:
            if task not in [contest.task for contest in own]:
                yield f"'{method}' skips {task.name}, since it does not declare optimizers = True"
        algorithm = build_algorithm(own[0].suite.planned()[0].spec.algorithm)
        if as_declared(algorithm).search_space is None:
            yield (
                f"'{method}' declares no search_space, so only its step size is searched, and k if "
                "it has one. Set search_space = {} in its class to search momentum, local steps "
                "and the graph as the baselines do, and add its own options there"
            )


def rank_contests(
    results: Sequence[tuple[Contest, Entry | None]], out: Path, look: StyleSpec = PLAIN
) -> Ranking:
    """Rank the results of contests among the baselines, and write the page, figure and tables.

    Args:
        results: Each contest with its `Contest.entry`.
        out: The folder of the ranking.
        look: The style of the figure and tables.

    Returns:
        The ranking.

    Raises:
        UserError: If runs are missing, or the folder cannot be written.
    """
    entries = {contest.task: baselines(contest.task) for contest, _ in results}
    taken = {entry.label for of_task in entries.values() for entry in of_task}
    labels: dict[str, str] = {}
    for contest, entry in results:
        if entry is None:
            raise UserError(
                f"runs of '{contest.method}' on {contest.task.name} are missing: repeat the "
                "command to resume"
            )
        if entry.method not in labels:
            kind = "yours" if ALGORITHMS.is_users(entry.method) else "repeated"
            names = (entry.label, f"{entry.label} ({kind})", f"{entry.label} ({entry.method})")
            labels[entry.method] = next(name for name in names if name not in taken)
            taken.add(labels[entry.method])
        new = dataclasses.replace(entry, label=labels[entry.method], is_baseline=False)
        entries[contest.task].append(new)
    ranking = Ranking([Standings.of(task, of_task) for task, of_task in entries.items()], look)
    folders.write(out, ranking.files(), folders.earlier_files(out))
    return ranking
