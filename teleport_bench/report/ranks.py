"""The rules by which methods are ranked: with shared ranks, or with ranges of places."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import permutations
from typing import NamedTuple

from teleport_bench.core.metrics import Metric
from teleport_bench.report.statistics import Comparison, Result, compare, format_size, summarise

ROUNDING = 1 + 1e-5
"""A smaller factor is a tie. A method that tuning has reduced to a simpler one only differs from it
by rounding, which may favour the same one with every seed.
"""


def is_ahead(comparison: Comparison) -> bool | None:
    """Tell whether the first method is better; None for a tie. With one seed the values decide."""
    if comparison.n == 1 and comparison.wins != comparison.losses:
        return comparison.wins > comparison.losses
    if comparison.ratio and comparison.is_within(ROUNDING):
        return None
    return comparison.exceeds()


def in_words(metric: Metric, comparison: Comparison) -> str:
    """Return how the first method stands: `tied`, `0.012 worse` or `3.1× better`."""
    return "tied" if is_ahead(comparison) is None else format_size(metric, comparison)


def shared_ranks(results: Mapping[str, Sequence[Result]], metric: Metric) -> dict[str, int]:
    """Rank methods by their results on the same seeds.

    In the order of their means, methods share the rank of the first of their group, until one is
    worse than that one by the paired 95 % interval. It begins a new group, at its own position.
    All methods with a run that has not finished share the last rank. One seed gives no interval,
    so only equal values then share a rank.

    Args:
        results: The result of each seed, by label. That of an unfinished run is censored.
        metric: What the results measure.

    Returns:
        The rank of each label, from the best mean to the worst.
    """
    ranks: dict[str, int] = {}
    leader = None
    for position, (label, loss) in enumerate(mean_losses(results, metric).items(), 1):
        if loss == math.inf:
            ranks[label] = len(results)
            continue
        if leader is None or _beats(results[leader], results[label], metric):
            leader = label
        ranks[label] = ranks.get(leader, position)
    return ranks


class Place(NamedTuple):
    """A method's position by its mean, and the range of places that the intervals allow."""

    position: int
    best: int
    worst: int

    def __str__(self) -> str:
        is_certain = self.best == self.worst
        return str(self.position) + ("" if is_certain else f" ({self.best} to {self.worst})")


def places(results: Mapping[str, Sequence[Result]], metric: Metric) -> dict[str, Place]:
    """Place methods by their means on the same seeds. Only equal means share a position.

    A method could be at any place that is behind those which beat it by the paired 95 % interval,
    and ahead of those which it beats. All methods with a run that has not finished come last.

    Args:
        results: The result of each seed, by label. That of an unfinished run is censored.
        metric: What the results measure.

    Returns:
        The place of each label, from the best mean to the worst.
    """
    losses = mean_losses(results, metric)
    finished = [label for label in losses if losses[label] < math.inf]
    wins = {(a, b) for a, b in permutations(finished, 2) if _beats(results[a], results[b], metric)}
    placed = dict.fromkeys(losses, Place(*[len(results)] * 3))
    for label in finished:
        position = 1 + sum(loss < losses[label] for loss in losses.values())
        best = 1 + sum((other, label) in wins for other in finished)
        worst = len(finished) - sum((label, other) in wins for other in finished)
        # intervals of ratios need not agree with the order of arithmetic means
        placed[label] = Place(position, min(best, position), max(worst, position))
    return placed


def mean_losses(results: Mapping[str, Sequence[Result]], metric: Metric) -> dict[str, float]:
    """Return each label's mean, signed so that lower is better, the best first; inf if unknown."""
    means = {label: summarise(results[label]).mean for label in results}
    losses = {key: math.inf if m is None else -metric.sign * m for key, m in means.items()}
    return dict(sorted(losses.items(), key=lambda item: (item[1], item[0])))


def _beats(a: Sequence[Result], b: Sequence[Result], metric: Metric) -> bool:
    return bool(is_ahead(compare(a, b, metric.better, metric.log)))
