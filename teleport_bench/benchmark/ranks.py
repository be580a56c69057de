"""Ranks the entries of a task. Methods that the seeds cannot tell apart share a rank."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from teleport_bench.benchmark.entries import Entry
from teleport_bench.benchmark.tasks import Task
from teleport_bench.report.ranks import shared_ranks
from teleport_bench.report.statistics import Comparison, compare


@dataclass(frozen=True)
class Standings:
    """The entries of a task from the best to the worst, with their ranks."""

    task: Task
    """The task."""
    entries: Sequence[Entry]
    """The entries, by their mean score."""
    ranks: Mapping[str, int]
    """The rank of each, by its label."""

    @classmethod
    def of(cls, task: Task, entries: Iterable[Entry]) -> Standings:
        """Rank entries by the rule of `shared_ranks`."""
        by_label = {entry.label: entry for entry in entries}
        results = {label: entry.results(task) for label, entry in by_label.items()}
        ranks = shared_ranks(results, task.metric)
        return cls(task, [by_label[label] for label in ranks], ranks)

    def entry(self, label: str) -> Entry | None:
        """Return the entry with a label; None if that method has not run this task."""
        return next((entry for entry in self.entries if entry.label == label), None)


def advantage(task: Task, a: Entry, b: Entry) -> Comparison:
    """Compare a with b, seed by seed."""
    return compare(a.results(task), b.results(task), task.metric.better, task.metric.log)


def mean_ranks(standings: Sequence[Standings]) -> dict[str, float]:
    """Return each method's mean rank over the tasks that it has run, by label, the best first.

    A task with less than three quarters of the methods of another does not count, since its ranks
    are smaller.
    """
    most = max(len(each.entries) for each in standings)
    counted = [each for each in standings if 4 * len(each.entries) >= 3 * most]
    labels = {label for each in standings for label in each.ranks}
    means = {}
    for label in labels:
        ranks = [each.ranks[label] for each in counted if label in each.ranks]
        means[label] = statistics.fmean(ranks) if ranks else math.inf
    return dict(sorted(means.items(), key=lambda item: (item[1], item[0])))
