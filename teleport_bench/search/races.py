"""Trials, and the races in which a strategy compares them."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Generator, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from teleport_bench.core.spaces import is_number


class Trial(dict[str, Any]):
    """A value for each tuned setting, by dotted key. It is never changed, so it can be a key."""

    def __hash__(self) -> int:  # type: ignore[override]
        # Equal trials have equal scalars. Other values, such as graphs, cannot be hashed.
        return hash(
            frozenset(item for item in self.items() if isinstance(item[1], int | float | str))
        )

    def __or__(self, other: Mapping[str, Any]) -> Trial:  # type: ignore[override]
        return Trial({**self, **other})

    __ior__ = __or__  # type: ignore[assignment]

    def without(self, *keys: str) -> Trial:
        """Return the trial without some settings."""
        return Trial({key: value for key, value in self.items() if key not in keys})


class Race(NamedTuple):
    """A comparison of trials by their mean over the same seeds. No run is made twice."""

    trials: Sequence[Trial]
    seeds: Sequence[int]
    is_whole: bool = False
    """Whether the runs have their whole length in spite of `short_trials`."""


Races = Generator[list[Race], list[list[Trial]], Any]
"""Yields heats, which are lists of races that can run together, and receives for each race its
trials with the best first.
"""


class Score(NamedTuple):
    """The result of one run, or of several together."""

    value: float
    """The metric of tuning."""
    closeness: float = 0.0
    """Breaks ties between runs that missed their target: higher if it came closer."""

    @classmethod
    def mean(cls, scores: Sequence[Score]) -> Score:
        """Return the mean of the values, and the sum of the tie-breakers; zeros without any."""
        total = math.fsum(score.value for score in scores)
        return cls(total / max(1, len(scores)), math.fsum(score.closeness for score in scores))


TIE_TOLERANCE = 1e-12
"""The relative difference up to which two scores are equal: it is the rounding of their sums."""


def with_ties_equal(means: Mapping[Trial, Score], tolerance: float) -> dict[Trial, Score]:
    """Give one value to scores within a relative tolerance, so that rounding decides no tie."""
    merged: dict[float, float] = {}
    lowest = math.nan  # of the present group of equal values
    for value in sorted({mean.value for mean in means.values()}):
        if not math.isclose(value, lowest, rel_tol=tolerance):
            lowest = value
        merged[value] = lowest
    return {trial: mean._replace(value=merged[mean.value]) for trial, mean in means.items()}


class Loss(NamedTuple):
    """How a trial did in a race. Better ones sort first."""

    n_unfinished: int
    """The seeds on which it diverged, failed, or is not a valid run."""
    value: float
    """Its mean on the other seeds, negated if more is better."""
    distance: float
    """The negated `Score.closeness`."""


def by_preference(trials: Iterable[Trial]) -> list[Trial]:
    """Sort trials as ties are decided: by k, by step size, and by which value was listed first."""
    seen: dict[str, list[Any]] = defaultdict(list)

    def position(key: str, value: Any) -> int:
        if value not in seen[key]:
            seen[key].append(value)
        return seen[key].index(value)

    def rank(trial: Trial) -> tuple[float, ...]:
        active = trial["active"] if is_number(trial.get("active")) else math.inf
        positions = (position(key, trial[key]) for key in sorted(trial) if key != "lr")
        return active, trial.get("lr", 0), *positions

    return sorted(dict.fromkeys(trials), key=rank)  # which ranks them in their given order
