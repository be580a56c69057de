"""The search without `trials`: every combination of the listed values, on all seeds."""

from __future__ import annotations

from typing import Any

from teleport_bench.core.spaces import Space
from teleport_bench.search.races import Race, Races, Trial
from teleport_bench.search.space import KEYS_OF_K, SearchSpace
from teleport_bench.search.strategy import Strategy


class Grid(Strategy[SearchSpace]):
    """Has one race, between all combinations."""

    n_heats = 1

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
        step_sizes = [{"lr": lr} for lr in self.space.step_sizes] or [{}]
        trials = [others | lr for others in self.space.combinations() for lr in step_sizes]
        return Race(trials, self.tune.seeds)

    def races(self, start: Trial | None) -> Races:
        """Yield the one race."""
        yield [self.first_race()]
