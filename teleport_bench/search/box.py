"""The search "box": quasi-random trials, and then ever narrower boxes around the best."""

from __future__ import annotations

import numpy as np

from teleport_bench.core.errors import counted
from teleport_bench.core.spaces import quasi_random
from teleport_bench.search.keys import Tune
from teleport_bench.search.races import Race, Races, Trial
from teleport_bench.search.space import SampledSpace
from teleport_bench.search.strategy import Strategy

NARROWING = 2 / 3
"""Each stage covers this share of the last one's ranges and lists."""


class Box(Strategy[SampledSpace]):
    """In each stage, new trials join all earlier ones in a race on all seeds."""

    def first_race(self) -> Race:
        """Return the trials in the whole space."""
        return Race(draw(self.space, self.tune.points_of_stage(0)), self.tune.seeds)

    def races(self, start: Trial | None) -> Races:
        """Yield a race for each stage."""
        trials: list[Trial] = []
        ranking: list[Trial] = []
        for stage in range(self.tune.stages):
            best = ranking[0] if ranking else None
            trials = trials + draw(
                self.space, self.tune.points_of_stage(stage), best, NARROWING**stage
            )
            (ranking,) = yield [Race(trials, self.tune.seeds)]

    @property
    def n_heats(self) -> int:
        """One for each stage."""
        return self.tune.stages

    @classmethod
    def describe(cls, tune: Tune) -> str:
        """Count the trials."""
        return counted(tune.trials or 0, "quasi-random trial")


def draw(
    space: SampledSpace, points: range, best: Trial | None = None, width: float = 1.0
) -> list[Trial]:
    """Draw trials from a space, or from a box around the best one. Equal ones count once.

    Args:
        space: The space.
        points: Which points of Sobol's sequence to use.
        best: The trial at the centre of the box, which is moved to lie within the space.
        width: The share of each range and list that the box covers.

    Returns:
        The trials.
    """
    varied = space.varied
    corner = np.zeros(len(varied))
    if best is None:
        width = 1.0
    else:
        centre = np.array([*space.shares_of(best).values()])
        # rounded, since the last bit of a logarithm may differ between systems
        corner = np.clip(centre - width / 2, 0, 1 - width).round(9)
    in_cube = quasi_random(points.stop, max(1, len(varied)))[points.start :, : len(varied)]
    shares = (
        dict(zip(varied, point, strict=True)) for point in (corner + width * in_cube).tolist()
    )
    return [*dict.fromkeys(map(space.trial_at, shares))]
