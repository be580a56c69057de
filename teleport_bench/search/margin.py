"""The margin that a choice keeps from divergence.

A step size that finishes on the tuning seeds, right below one that does not, may diverge on a
reported seed. A safer one is preferred if it has made nearly the same progress.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable

from teleport_bench.core.metrics import Metric
from teleport_bench.search.races import Trial


def next_higher(trials: Iterable[Trial]) -> dict[Trial, Trial]:
    """Map each trial to the one with the next higher step size and the same other settings."""
    by_others: dict[Trial, list[Trial]] = defaultdict(list)
    for trial in sorted(trials, key=lambda trial: trial.get("lr", 0)):
        by_others[trial.without("lr")].append(trial)
    return dict(pair for ascending in by_others.values() for pair in itertools.pairwise(ascending))


def slack_of(metric: Metric, start: float, best: float, margin: float) -> float:
    """Return the score that is lost by going back a share `margin` of the way from start to best.

    The way is measured on the metric's axis. So 1 % is 0.6 points of an accuracy that rose from 10
    to 70 %, and 12 % of an error that fell by five orders of magnitude.
    """
    if metric.log and start > 0 and best > 0:
        return abs(best * float((start / best) ** margin) - best)
    return margin * abs(best - start)
