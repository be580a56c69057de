"""The search without `trials`: every combination of the listed values, on all seeds.

With `extend`, each further race adds a step size beyond each end of the list that still rises.
"""

from __future__ import annotations

import decimal
import math
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Any

from teleport_bench.core.spaces import DIGITS, Space
from teleport_bench.search.races import Loss, Race, Races, Trial
from teleport_bench.search.space import KEYS_OF_K, SearchSpace
from teleport_bench.search.strategy import Strategy

EXACT_DIGITS = 15  # so many decimal digits survive in a float


class Grid(Strategy[SearchSpace]):
    """Has a race between all combinations, and one more for each step of `extend`."""

    @classmethod
    def make_space(cls, values: Space, n_nodes: Any) -> SearchSpace:
        """Leave out the listed values of k above n, so that one list serves networks of all sizes.

        Invalid values stay, and so does a list without any that fits: their runs are refused.
        """
        lists: dict[str, Any] = {key: values[key] for key in SearchSpace(values).keys}
        for key in lists.keys() & KEYS_OF_K if type(n_nodes) is int else ():
            lists[key] = [k for k in lists[key] if type(k) is not int or k <= n_nodes] or lists[key]
        return SearchSpace(lists)

    def first_race(self) -> Race:
        """Return all combinations."""
        return self._race_at(self.space.step_sizes)

    def races(self, start: Trial | None) -> Races:
        """Yield the race of the listed values, and then of these with ever more step sizes."""
        (ranking,) = yield [self.first_race()]
        tried = sorted(self.space.step_sizes)
        if not (n_steps := self.n_heats - 1):
            return
        lower = step_sizes_beyond(tried[0], tried[1], n_steps)
        higher = step_sizes_beyond(tried[-1], tried[-2], n_steps)
        for _ in range(n_steps):
            order = [trial["lr"] for trial in ranking]
            goes_down = not order or _rises(order, tried[0], tried[1])
            goes_up = _rises(order, tried[-1], tried[-2])
            if goes_down and lower:
                tried.insert(0, lower.pop(0))
            if goes_up and higher:
                tried.append(higher.pop(0))
            (ranking,) = yield [self._race_at(tried)]

    @property
    def n_heats(self) -> int:
        """One, and those of `extend`. A single step size is fixed, and has no ratio."""
        return 1 + (self.tune.extend if len(self.space.step_sizes) > 1 else 0)

    def rank(self, trials: Sequence[Trial], losses: Mapping[Trial, Loss]) -> list[Trial]:
        """Sort as usual, but behind the winner an end loses a tie, so that no plateau rises."""
        ranking = super().rank(trials, losses)
        step_sizes = [trial.get("lr", 0) for trial in trials]
        ends = min(step_sizes), max(step_sizes)
        return ranking[:1] + sorted(ranking[1:], key=lambda t: (losses[t], t.get("lr") in ends))

    def _race_at(self, step_sizes: Sequence[float]) -> Race:
        """Return the race of these step sizes, with all combinations of the other values."""
        of_lr = [{"lr": lr} for lr in step_sizes] or [{}]
        trials = [others | lr for others in self.space.combinations() for lr in of_lr]
        return Race(trials, self.tune.seeds)


def _rises(order: Sequence[float], end: float, inner: float) -> bool:
    """Tell whether an end is the best of the finished step sizes, or beats its neighbour."""
    if end not in order:
        return False
    return end == order[0] or (inner in order and order.index(end) < order.index(inner))


def step_sizes_beyond(end: float, inner: float, count: int) -> list[float]:
    """Continue a list beyond its end, at the ratio of the end to its inner neighbour.

    The arithmetic is decimal, so a value is the float that one would type, and its run has the same
    id. One whose digits never end gets three, or as many as the two given values have.

    Examples:
        >>> from teleport_bench.search.grid import step_sizes_beyond
        >>> step_sizes_beyond(0.3, 0.1, 2), step_sizes_beyond(0.1, 0.3, 2)
        ([0.9, 2.7], [0.0333, 0.0111])
    """
    last, before = (Decimal(repr(float(value))).normalize() for value in (end, inner))
    digits = max(DIGITS, *(len(value.as_tuple().digits) for value in (last, before)))
    values = []
    for step in range(1, count + 1):
        with decimal.localcontext(decimal.Context(prec=decimal.MAX_PREC)):
            fraction = last ** (step + 1), before**step
        context = decimal.Context(prec=EXACT_DIGITS)
        value = context.divide(*fraction)
        if context.flags[decimal.Inexact]:
            value = decimal.Context(prec=digits).divide(*fraction)
        values.append(float(value))
    return [value for value in dict.fromkeys(values) if 0 < value < math.inf and value != end]
