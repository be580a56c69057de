"""The choice of one configuration."""

from __future__ import annotations

import functools
import itertools
import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from teleport_bench.core.metrics import METRICS
from teleport_bench.core.seeds import generator
from teleport_bench.suite.expand import PlannedRun
from teleport_bench.suite.tuning import Candidate as Candidate  # also found here
from teleport_bench.suite.tuning import Positions, TuningGrid

MAX_RESAMPLES = 2000
"""The largest number of bootstrap resamples of the tuning seeds. If more exist, this many are drawn
at random.
"""

Trial = tuple[float, float]
"""The metric of a run, and a tie-breaker: higher if the run came closer to a missed target."""


@dataclass(frozen=True)
class Tuned:
    """The result of tuning one configuration: a method at one point of the suite's grid."""

    scores: dict[float, float | None]
    """For each step size, the mean metric over the seeds, at the best other tuned settings.

    None if a run diverged or failed with each of those.
    """

    lr: float | None
    """The best step size, or None if none has a score."""

    failures: dict[float, str]
    """For each step size without a score, "failed" or "diverged"."""

    active: int | None = None
    """The best k, or None if k is not tuned."""

    by_active: dict[int, dict[float, float | None]] | None = None
    """The scores by k and step size, or None if k is not tuned."""

    resampled: tuple[Candidate | None, ...] = ()
    """The k and step size that would win in each bootstrap resample of the tuning seeds."""

    n_seeds: int = 0
    """The number of tuning seeds."""

    grid: TuningGrid = field(default_factory=TuningGrid)
    """The values that were tried."""

    best: Candidate | None = None
    """The chosen combination of tuned values, or None if none has a score."""

    by_setting: dict[str, list[float | None]] = field(default_factory=dict)
    """For each tuned setting other than the step size and k: the best score with each of its
    values, in their order.
    """

    n_tried: int = 0
    """The number of candidates."""

    n_scored: int = 0
    """The number of candidates whose runs all finished."""

    unit: str | None = None
    """If the scores are the costs of a target under a budget: their unit, such as "s"."""

    refused: tuple[str, ...] = ()
    """The reason for each trial of a later stage that was skipped, since it is not a valid run."""

    finalists: dict[Candidate, list[Trial | None]] = field(default_factory=dict)
    """The score of each candidate on each seed."""

    def format_score(self, score: float, metric: str) -> str:
        """Write a score as tables show the metric of tuning, or with the unit of the budget."""
        return f"{score:.4g} {self.unit}" if self.unit else METRICS[metric].format.format(score)

    @property
    def frequencies(self) -> dict[Candidate, float]:
        """How often each setting wins among bootstrap resamples of the seeds, most often first."""
        frequencies: dict[Candidate, float] = defaultdict(float)
        for setting, weight in zip(self.resampled, resamples(self.n_seeds)[1], strict=True):
            if setting is not None:
                frequencies[setting] += weight
        return dict(sorted(frequencies.items(), key=lambda item: (-item[1], item[0])))

    def settings(self, lr: float, active: int | None, positions: Positions = ()) -> dict[str, Any]:
        """Return the parts of a candidate as settings by dotted key; k only if it is searched."""
        searched = {} if self.active is None else {"active": active}
        return {"lr": lr} | searched | (self.grid.values_at(positions) if positions else {})

    @property
    def chosen(self) -> dict[str, Any]:
        """The chosen settings by dotted key; empty if no candidate has a score."""
        return self.settings(self.best[1], self.best[0], self.best[2:]) if self.best else {}

    @property
    def at_edge(self) -> bool:
        """Whether the best step size is at an end of the grid, which may thus be too narrow."""
        return bool(self.grid.lr) and self.lr in (min(self.scores), max(self.scores))


@functools.lru_cache(maxsize=32)
def resamples(n_seeds: int) -> tuple[NDArray[np.float64], tuple[float, ...]]:
    """List the bootstrap resamples of the tuning seeds, each of n_seeds drawn with replacement.

    With up to 7 seeds all distinct resamples are listed, so that frequencies are exact. With more,
    a fixed random selection is, which is the same in every report.

    Args:
        n_seeds: The number of tuning seeds.

    Returns:
        How often each seed occurs in each resample, (resamples, n_seeds), and the probability of
        each resample.
    """
    # The binomial coefficient is the number of distinct resamples, if order is ignored.
    if math.comb(2 * n_seeds - 1, n_seeds) > MAX_RESAMPLES:
        drawn = generator(0, "resamples", seeds=n_seeds).multinomial(
            n_seeds, np.full(n_seeds, 1 / n_seeds), size=MAX_RESAMPLES
        )
        return drawn.astype(float), (1 / MAX_RESAMPLES,) * MAX_RESAMPLES
    all_counts = [
        np.bincount(picked, minlength=n_seeds)
        for picked in itertools.combinations_with_replacement(range(n_seeds), n_seeds)
    ]
    # A resample is as likely as the number of orders in which it can be drawn.
    orderings = [
        math.factorial(n_seeds) / math.prod(math.factorial(int(c)) for c in counts)
        for counts in all_counts
    ]
    return np.array(all_counts, dtype=float), tuple(
        n_orderings / n_seeds**n_seeds for n_orderings in orderings
    )


def _resampled(
    trials: Mapping[Candidate, Sequence[Trial | None]], sign: int
) -> tuple[Candidate | None, ...]:
    """Return the winning setting for each bootstrap resample of the tuning seeds."""
    n_seeds = len(next(iter(trials.values())))
    counts, _ = resamples(n_seeds)
    candidates = list(trials)
    by_candidate = trials.values()
    unfinished = np.array([[trial is None for trial in row] for row in by_candidate], dtype=float)
    table = np.array([[trial or (0.0, 0.0) for trial in row] for row in by_candidate])
    values = table[:, :, 0]
    closeness = table[:, :, 1]
    # (resamples, candidates); a candidate is out if the resample has a seed that did not finish
    sums = np.where(counts @ unfinished.T > 0, -np.inf, sign * (counts @ values.T))
    # among equal scores, the candidate that came closest to the target wins, and then the first one
    tie_breaker = np.where(_is_largest(sums), counts @ closeness.T, -np.inf)
    winners = _is_largest(tie_breaker).argmax(1).tolist()
    has_winner = np.isfinite(sums).max(1).tolist()
    return tuple(candidates[i] if ok else None for i, ok in zip(winners, has_winner, strict=True))


def _is_largest(values: NDArray[np.float64]) -> NDArray[np.bool_]:
    """Mark the largest values of each row, up to the rounding of sums."""
    maximum = values.max(1, keepdims=True)
    is_largest: NDArray[np.bool_] = values >= maximum - 1e-12 * np.abs(maximum)
    return is_largest


def mean_score(trials: Sequence[Trial | None]) -> Trial:
    """Return the mean of the metric over the seeds, and the sum of their tie-breakers."""
    values, closeness = zip(*filter(None, trials), strict=True)
    return math.fsum(values) / len(trials), math.fsum(closeness)


def summarise(
    trials: dict[Candidate, list[Trial | None]],
    run: PlannedRun,
    sign: int,
    failed: set[float],
    unit: str | None,
) -> Tuned:
    """Choose among the finalists of the configuration of a run, given their scores by seed."""
    # only a candidate that finished with every seed has a score
    scored = {
        candidate: mean_score(by_seed)
        for candidate, by_seed in trials.items()
        if None not in by_seed
    }
    # candidates ascend, so a tie goes to the smallest k and step size, and to the first values
    best = max(scored, key=lambda c: (sign * scored[c][0], scored[c][1]), default=None)

    def best_score(candidates: Iterable[Candidate]) -> float | None:
        signed = [sign * scored[candidate][0] for candidate in candidates if candidate in scored]
        return sign * max(signed) if signed else None

    # A candidate is (k, step size, positions in the lists of other tuned settings). The tables
    # below show, for each value of one setting, the best score over all others.
    by_active: dict[int, dict[float, float | None]] = defaultdict(dict)
    for (k, lr), candidates in itertools.groupby(trials, lambda candidate: candidate[:2]):
        by_active[k][lr] = best_score(candidates)

    scores: dict[float, float | None] = {}
    failures = {}
    for lr in sorted({candidate[1] for candidate in trials}):
        with_lr = [candidate for candidate in trials if candidate[1] == lr]
        scores[lr] = best_score(with_lr)
        if scores[lr] is None:
            failures[lr] = "failed" if lr in failed else "diverged"

    grid = run.tuning_grid
    by_setting = {
        key: [
            best_score(candidate for candidate in trials if candidate[2:][axis] == position)
            for position in range(len(values))
        ]
        for axis, (key, values) in enumerate(grid.others.items())
    }

    k_is_tuned = run.search is not None
    return Tuned(
        scores=scores,
        lr=best[1] if best else None,
        failures=failures,
        active=best[0] if best and k_is_tuned else None,
        by_active=dict(by_active) if k_is_tuned else None,
        resampled=_resampled(trials, sign),
        n_seeds=len(next(iter(trials.values()))),
        grid=grid,
        best=best,
        by_setting=by_setting,
        n_tried=len(trials),
        n_scored=len(scored),
        unit=unit,
        finalists=trials,
    )
