"""Prepares the runs of new methods on tasks, and ranks their results among the baselines."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from teleport_bench.analysis.outdated import note_changed_data
from teleport_bench.benchmark.contestants import Contestant, assignments
from teleport_bench.benchmark.entries import Entry, baselines, entries_of
from teleport_bench.benchmark.own_tasks import OwnTask
from teleport_bench.benchmark.ranking import Ranking
from teleport_bench.benchmark.ranks import Standings
from teleport_bench.benchmark.rules import check_rules
from teleport_bench.benchmark.tasks import GROUP, Task, all_tasks
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.execution.suites import check_runs
from teleport_bench.record.store import SUITE_FILE
from teleport_bench.report import folders, overview, ownership
from teleport_bench.report.drawing import PLAIN
from teleport_bench.report.file_names import files_of_ranking
from teleport_bench.report.results import Results, grouped
from teleport_bench.report.stored_reports import Report
from teleport_bench.spec.run import canonical
from teleport_bench.suite.defaults import as_then
from teleport_bench.suite.styles import StyleSpec
from teleport_bench.suite.suite import Suite

METHODS = "methods"
"""The subfolder of a ranking that has a folder for the records of each method."""


@dataclass(frozen=True)
class Contest:
    """One method on one task, or all baselines of a user's task."""

    task: Task
    """The task."""
    contestant: Contestant | None
    """The method; None for the baselines."""
    suite: Suite
    """The suite of the task, with this method in place of the baselines."""
    out: Path
    """The folder into which that suite is run, as with `--out`."""
    of_baselines: Contest | None = None
    """The contest of the baselines, if the task is the user's."""

    @property
    def method(self) -> str:
        """What messages call the method."""
        return self.contestant.name if self.contestant else "the baselines"

    def entries(self) -> list[Entry] | None:
        """Read the results; None unless all runs have records.

        Runs on data or pretrained weights that have changed since are outdated.
        """
        folder, _ = folders.place_of(self.suite, self.out / self.suite.name)
        if not (folder / SUITE_FILE).is_file():
            return None
        stored, records = folders.open_report(folder, self.suite)
        source = as_then(self.suite.source, stored.source, stored.plan.rules.defaults)
        if canonical(stored.source) != canonical(source):
            return None
        note_changed_data(self.suite, records)
        entries = entries_of(self.task, Results.of(stored, records))
        return entries if all(entry.is_complete for entry in entries) else None

    def after_baselines(self) -> Contest | None:
        """Return it with the starts of its climb; None if the baselines have yet to choose them."""
        if not (self.contestant and self.of_baselines and self.contestant.starts_from(self.task)):
            return self
        if (entries := self.of_baselines.entries()) is None:
            return None
        return dataclasses.replace(self, suite=suite_of(self.contestant, self.task, entries))


Outcome = tuple[Contest, list[Entry] | None]
"""A contest with its `Contest.entries`."""


def are_up_to_date(entries: list[Entry] | None) -> bool:
    """Tell whether a contest has nothing left to run."""
    return entries is not None and all(entry.is_up_to_date for entry in entries)


def users_methods() -> list[str]:
    """Return the names of the algorithms that plugins or scripts have registered."""
    return [name for name in ALGORITHMS.names() if ALGORITHMS.is_users(name)]


def plan_contests(
    methods: Iterable[str | Mapping[str, Any] | Contestant], tasks: Sequence[Task], out: Path
) -> list[Contest]:
    """Plan every method on every task, and check the rules, before anything is executed.

    Args:
        methods: The contestants, or what `Contestant.read` takes.
        tasks: The tasks.
        out: The folder of the ranking. Each method has its records below `methods/NAME`, and the
            baselines of own tasks below `baselines`.

    Returns:
        The baselines of own tasks, and then the contests method by method. A method that only
        works with SGD skips the tasks that have another optimiser.

    Raises:
        UserError: If a method is unknown, cannot run a task, or breaks a rule, if the data of a
            task cannot be read, or if the folder has tables that could not be made again.
    """
    _keep_tables_of_retired_tasks(out)
    read = (each if isinstance(each, Contestant) else Contestant.read(each) for each in methods)
    contestants = {each.name: each for each in read}
    for task in tasks:
        if task.name in [f"settings-{name}" for name in contestants]:
            raise UserError(f"the name '{task.name}' is taken by a table: rename the task")
    names = files_of_ranking([task.name for task in tasks], contestants)
    ownership.refuse_foreign(out, Report.RANKING, names)
    of_baselines: dict[Task, Contest] = {}
    for task in tasks:
        if isinstance(task, OwnTask):
            suite = task.load()
            check_runs(suite)
            check_rules(task, suite)
            of_baselines[task] = Contest(task, None, suite, out / "baselines")
    contests = [*of_baselines.values()]
    for name, contestant in contestants.items():
        has_optimizers = getattr(ALGORITHMS[contestant.algorithm].component, "optimizers", True)
        possible = [task for task in tasks if has_optimizers or not task.needs_optimizer]
        for task in possible or tasks:
            try:
                suite = suite_of(contestant, task, [] if task in of_baselines else baselines(task))
                check_runs(suite)
            except UserError as error:
                raise UserError(
                    f"'{contestant.algorithm}' cannot run the task {task.name}: {error}"
                ) from None
            check_rules(task, suite)
            folder = out / METHODS / name
            contests.append(Contest(task, contestant, suite, folder, of_baselines.get(task)))
    return contests


def suite_of(contestant: Contestant, task: Task, known: Sequence[Entry]) -> Suite:
    """Load a task for one method, whose climb starts from the same settings as the baselines'."""
    starts: dict[str, dict[str, Any]] = {}
    parents = contestant.starts_from(task)
    for entry in known:
        if entry.method in parents:
            starts.setdefault(entry.method, entry.start_on(task))
    return task.load(
        [contestant.override(task), *assignments({"tune": {"start": starts}} if starts else {})]
    )


def notes_on(contests: Sequence[Contest], tasks: Sequence[Task]) -> Iterator[str]:
    """Yield a note for each method that skips a task."""
    for method, own in grouped([c for c in contests if c.contestant], lambda c: c.method).items():
        for task in tasks:
            if task not in [contest.task for contest in own]:
                yield f"'{method}' skips {task.name}, since it does not declare optimizers = True"


def note_on_other_tasks(tasks: Sequence[Task], out: Path) -> str | None:
    """Name the tasks on which a folder has results, but which its new report leaves out."""
    others = sorted((_stored_tasks(out) & all_tasks().keys()) - {task.name for task in tasks})
    if not others:
        return None
    return (
        f"{out} also has runs on {', '.join(others)}, which its page and tables now leave out: "
        "name all tasks in one command to report them together, without new runs"
    )


def _keep_tables_of_retired_tasks(out: Path) -> None:
    """Raise UserError if a new ranking would replace the ranks on a task that no longer exists."""
    for name in sorted(_stored_tasks(out) - all_tasks().keys()):
        if (out / "tables" / f"{name}.csv").is_file():
            raise UserError(
                f"{out} has a ranking on {name}, which is no longer a task, so its tables could "
                "not be made again: choose another folder with --out"
            )


def _stored_tasks(out: Path) -> set[str]:
    """Return the names of the built-in tasks on which a folder has runs of any method."""
    return {path.parent.name for path in out.glob(f"{METHODS}/*/{GROUP}/*/{SUITE_FILE}")}


def rank_contests(results: Sequence[Outcome], out: Path, look: StyleSpec = PLAIN) -> Ranking:
    """Rank the results of contests among the baselines, and write the page, figure and tables.

    Args:
        results: Each contest with its `Contest.entries`.
        out: The folder of the ranking.
        look: The style of the figure and tables.

    Returns:
        The ranking.

    Raises:
        UserError: If runs are missing, or the folder cannot be written.
    """
    entries: dict[Task, list[Entry]] = {}
    new: list[tuple[Task, Entry]] = []
    for contest, of_contest in results:
        if of_contest is None:
            raise UserError(
                f"runs of '{contest.method}' on {contest.task.name} are missing: repeat the "
                "command to resume"
            )
        if contest.contestant is None:
            entries[contest.task] = [*of_contest]
            continue
        if contest.task not in entries:
            entries[contest.task] = baselines(contest.task)
        new += [(contest.task, entry) for entry in of_contest]
    taken = {entry.label for of_task in entries.values() for entry in of_task}
    labels: dict[str, str] = {}
    for task, entry in new:
        if entry.key not in labels:
            kind = "yours" if ALGORITHMS.is_users(entry.method) else "repeated"
            names = (entry.label, f"{entry.label} ({kind})", f"{entry.label} ({entry.key})")
            labels[entry.key] = next(name for name in names if name not in taken)
            taken.add(labels[entry.key])
        entries[task].append(dataclasses.replace(entry, label=labels[entry.key], is_baseline=False))
    ranking = Ranking([Standings.of(task, of_task) for task, of_task in entries.items()], look)
    ownership.write(out, Report.RANKING, ranking.files(), is_whole=True)
    overview.renew(out)
    return ranking
