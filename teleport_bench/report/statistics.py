"""Summaries over seeds, and comparisons of methods on their common seeds."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

NO_STEP_SIZE = "no step size"
STATES = ("diverged", "failed", NO_STEP_SIZE, "missing")
"""Reasons for a run to have no result, most severe first.

"no step size": no value of the grid worked for its method.
"""


@dataclass(frozen=True)
class Summary:
    """A metric over the seeds of one cell. mean and std (of the sample) are None unless every run
    finished, since a mean over the surviving runs would favour the method. They are also None if a
    run is censored, that is, if its true value is larger; then `bound`, the mean of all values, is
    a lower bound."""

    n: int
    states: tuple[tuple[str, int], ...]
    """Pairs of a status and the number of runs that ended so, for runs that did not finish."""
    mean: float | None
    std: float | None
    bound: float | None = None
    censored: int = 0

    def text(self, form: str, scale: float = 1.0) -> str:
        """Format the summary as `0.912 ± 0.004`, as the mean for a single run, as `> 3120 (2 of 5
        not reached)` for censored runs, or as the status of other unfinished runs. scale: a factor
        on the values."""
        if self.bound is not None:
            missed = f"{self.censored} of {self.n} " if self.censored < self.n else ""
            return f"> {form.format(scale * self.bound)} ({missed}not reached)"
        if self.mean is None:
            return ", ".join(
                state if count == self.n else f"{state} ({count} of {self.n})"
                for state, count in self.states
            )
        return " ± ".join(form.format(scale * v) for v in (self.mean, self.std) if v is not None)


def summarise(results: Sequence[Result], states: Sequence[str] = ()) -> Summary:
    """Summarise the runs of a cell by their results, and their status unless all have finished."""
    n, values = len(results), [result.value for result in results]
    # the record of a finished run may lack the metric
    missing = ["missing" if v != v else "finished" for v in values]
    states = [s if s != "finished" else m for s, m in zip(states or missing, missing, strict=True)]
    bad = tuple((state, count) for state in STATES if (count := sum(s == state for s in states)))
    if bad or n == 0:
        return Summary(n, bad or (("missing", 0),), None, None)
    mean = _mean(values)
    if censored := sum(result.censored for result in results):
        return Summary(n, (), None, None, mean, censored)
    return Summary(n, (), mean, None if n == 1 else math.sqrt(_variance(values)))


def _sum(values: Sequence[float]) -> float:
    """Return the sum, rounded once; infinite if it is too large for a float."""
    try:
        return math.fsum(values)
    except OverflowError:
        return math.copysign(math.inf, sum(values))


CONFIDENCE = 0.95  # confidence level of all intervals


class Result(NamedTuple):
    """The result of a run. censored: the true value is worse than `value`, by an unknown amount.
    best: if the true value lies between two known ones, such as a time between two evaluations,
    `value` is the worse and `best` the better of these; `best` itself is excluded."""

    value: float
    censored: bool = False
    best: float | None = None

    @property
    def most(self) -> float:
        """The best that the true value may be."""
        return self.value if self.best is None else self.best


@dataclass(frozen=True)
class Comparison:
    """Method a compared with method b on their common seeds.

    wins, ties, losses: seeds on which a is better, equal, worse. unknown: undecided seeds, for
    example because both runs are censored. p: the p-value of the exact two-sided sign test without
    ties.

    effect: by how much a is better: the mean difference or, if `ratio`, the geometric mean of the
    factor. Above 0, or above 1 for a factor, a is better. low, high: the 95 % interval of the
    effect, by Student's t on the differences (for a factor, on their logarithms).

    If only seeds of b are censored, `effect` and `low` are lower bounds and `high` is infinite; if
    only seeds of a are, `effect` and `high` are upper bounds. All three are None if both sides have
    censored seeds, a run has no value, or there are fewer than two seeds.
    """

    n: int
    wins: int
    ties: int
    losses: int
    ratio: bool
    p: float
    effect: float | None = None
    low: float | None = None
    high: float | None = None

    @property
    def unknown(self) -> int:
        return self.n - self.wins - self.ties - self.losses

    def exceeds(self, margin: float | None = None) -> bool | None:
        """Return whether the effect is above a margin, 0 (or a factor of 1) by default, or None if
        that is open. Without an interval and a margin, the sign test decides."""
        if self.low is not None and self.high is not None:
            neutral = (1.0 if self.ratio else 0.0) if margin is None else margin
            return True if self.low > neutral else False if self.high < neutral else None
        if margin is None and self.p < 1 - CONFIDENCE:
            return self.wins > self.losses
        return None

    def is_within(self, margin: float) -> bool | None:
        """Test whether two methods are equivalent.

        Args:
            margin: The largest difference, or factor, that counts as equal, in either direction.

        Returns:
            True if the interval lies within the margin, False if it lies outside, else None.
        """
        if self.low is None or self.high is None:
            return None
        least = 1 / margin if self.ratio else -margin
        if least < self.low and self.high < margin:
            return True
        return False if self.high < least or self.low > margin else None

    @property
    def distance_from_equal(self) -> float:
        """The size of the effect in either direction: of a factor, of its logarithm."""
        if self.effect is None or (self.ratio and self.effect == 0):
            return math.inf
        return abs(math.log(self.effect) if self.ratio else self.effect)


def compare(a: Sequence[Result], b: Sequence[Result], better: str, log: bool = False) -> Comparison:
    """Compare two methods seed by seed. better: whether "higher" or "lower" values are. log:
    compare by ratio, not by difference, if all values are positive. A run without a value, such as
    a diverged one, must be given as the worst possible value, censored. If a true value lies
    between two known ones, a seed is a win if it is a win for every value in between, and each end
    of the interval uses the values that favour the effect least."""
    return compare_choices([(1.0, a, b)], better, log)


def compare_choices(
    choices: Sequence[tuple[float, Sequence[Result], Sequence[Result]]],
    better: str,
    log: bool = False,
) -> Comparison:
    """Compare two methods like `compare`, over several settings that might have been chosen:
    (weight, a, b) for each pair. Wins, ties, losses and p belong to the first pair, which was
    chosen. The effect is the weighted mean; low and high are quantiles of the weighted mixture of
    the single t distributions, so the interval includes the choice's share of the uncertainty."""
    sign = 1 if better == "higher" else -1
    values = [r.value for _, *sides in choices for side in sides for r in side]
    log = log and not any(v <= 0 and math.isfinite(v) for v in values)
    _, a, b = choices[0]
    wins, ties, losses = _counted(a, b, sign)
    n, few = wins + losses, min(wins, losses)
    # the probability of a split at least as uneven if either side were equally likely
    p = min(1.0, math.fsum(math.comb(n, i) for i in range(few + 1)) / 2.0 ** (n - 1))
    counts = (len(a), wins, ties, losses, log, p)
    found = [_gains(mine, theirs, sign, log) for _, mine, theirs in choices]
    gains = [one for one in found if one]
    if len(a) < 2 or len(gains) < len(found):
        return Comparison(*counts)
    total = math.fsum(weight for weight, *_ in choices)
    weights = [weight / total for weight, *_ in choices]
    back = _exp if log else float
    effect = _sum([w * _mean(middle) for w, (middle, *_) in zip(weights, gains, strict=True)])
    ends = [-math.inf, math.inf]
    for side in (0, 1):
        sure = [t_interval(gain[1 + side]) for gain in gains if gain[1 + side]]
        if len(sure) == len(gains):
            ends[side] = _quantile(weights, sure, side, len(a))
    return Comparison(*counts, back(effect), back(ends[0]), back(ends[1]))


def outlasts(
    a: Sequence[Result], b: Sequence[Result], better: str, margin: float | None
) -> bool | None:
    """Return whether a wins because b fails with every seed: it diverges, ends without a result or,
    unless a margin is claimed, misses its target. None unless one method fails with every seed, and
    the other one less often by Fisher's exact test."""
    c, n = compare(a, b, better), len(a)
    for wins, ahead, lost in ((True, c.wins, b), (False, c.losses, a)):
        fails = all(r.censored and (margin is None or math.isinf(r.value)) for r in lost)
        if fails and 2 * math.comb(n, ahead) / math.comb(2 * n, ahead) < 1 - CONFIDENCE:
            return wins
    return None


def _counted(a: Sequence[Result], b: Sequence[Result], sign: int) -> tuple[int, int, int]:
    """Count the wins, ties and losses of a."""
    wins = ties = losses = 0
    for x, y in zip(a, b, strict=True):
        if x.censored and y.censored:
            continue
        least, most = sign * (x.value - y.most), sign * (x.most - y.value)
        if x.censored or y.censored:  # decided only if the other is no worse
            wins += y.censored and sign * (x.value - y.value) >= 0
            losses += x.censored and sign * (x.value - y.value) <= 0
        elif least == most:
            wins, ties, losses = wins + (least > 0), ties + (least == 0), losses + (least < 0)
        else:  # the better end is excluded, so equality with it is a win or a loss
            wins += least > 0 or (least == 0 and y.best is not None)
            losses += most < 0 or (most == 0 and x.best is not None)
    return wins, ties, losses


def _gains(a: Sequence[Result], b: Sequence[Result], sign: int, log: bool) -> list[list[float]]:
    """Return the advantage of a on each seed: by the values, its lower bounds, and its upper bounds
    (empty: unknown). Nothing if values are not numbers, or if both sides are censored."""
    below, above = (any(r.censored for r in side) for side in (b, a))
    values = [r.value for r in (*a, *b)]
    if not all(map(math.isfinite, values)) or (below and above):
        return []

    def scale(value: float) -> float:
        return (math.log(value) if value > 0 else -math.inf) if log else value

    pairs = list(zip(a, b, strict=True))
    middle = [sign * (scale(x.value) - scale(y.value)) for x, y in pairs]
    low = [sign * (scale(x.value) - scale(y.most)) for x, y in pairs]
    high = [sign * (scale(x.most) - scale(y.value)) for x, y in pairs]
    bounds = ((low, above), (high, below))
    return [middle, *([] if lost or not all(map(math.isfinite, b)) else b for b, lost in bounds)]


def _quantile(
    weights: Sequence[float], parts: Sequence[tuple[float, float]], side: int, n: int
) -> float:
    """Return the lower (side 0) or upper end of the interval of a mixture of t distributions with n
    - 1 degrees of freedom. parts: mean and half the width of the interval of each."""
    from scipy.special import stdtr, stdtrit

    ends = [mean + (half if side else -half) for mean, half in parts]
    if len(parts) == 1:
        return ends[0]
    unit = float(stdtrit(n - 1, (1 + CONFIDENCE) / 2))
    goal = (1 + CONFIDENCE) / 2 if side else (1 - CONFIDENCE) / 2

    def below(value: float) -> float:
        shares = [
            float(stdtr(n - 1, (value - mean) * unit / half)) if half else float(value >= mean)
            for mean, half in parts
        ]
        return math.fsum(w * share for w, share in zip(weights, shares, strict=True))

    low, high = min(ends), max(ends)
    for _ in range(100):  # the quantile of a mixture lies between those of its parts
        middle = low + (high - low) / 2
        low, high = (low, middle) if below(middle) >= goal else (middle, high)
    return high


def _exp(value: float) -> float:
    try:
        return math.exp(value)
    except OverflowError:  # the interval of two seeds that are far apart
        return math.inf


def _mean(values: Sequence[float]) -> float:
    return _sum(values) / len(values)


def _variance(values: Sequence[float]) -> float:
    mean = _mean(values)
    return _sum([(v - mean) * (v - mean) for v in values]) / (len(values) - 1)


def t_interval(values: Sequence[float]) -> tuple[float, float]:
    """Return the mean, and half the width of its interval."""
    from scipy.special import stdtrit

    n = len(values)
    quantile = float(stdtrit(n - 1, (1 + CONFIDENCE) / 2))
    return _mean(values), quantile * math.sqrt(_variance(values) / n)
