"""Turns the races of a climb into runs of a suite, and finds the method that it starts from."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, get_args

from teleport_bench.analysis.climb import Race
from teleport_bench.suite.expand import PlannedRun
from teleport_bench.suite.keys import STAND_INS, Simpler, Simplest, Tune
from teleport_bench.suite.tuning import Positions, Setting


def source_of_start(
    run: PlannedRun, others: Sequence[PlannedRun], tune: Tune
) -> PlannedRun | Setting | None:
    """Find the tuned settings from which the climb of a configuration starts.

    Args:
        run: A run of the configuration.
        others: A run of each tuned configuration of the suite.
        tune: The suite's `[tune]`.

    Returns:
        A run of the simpler method at the same point of the grid, or else the settings in `start`.
        If the suite has neither, its stand-in serves, or else all-reduce SGD or D-SGD. None for
        these two themselves, and if there is nothing to start from.
    """
    own_name = run.spec.algorithm["name"]
    if not tune.climbs or run.origin is None or own_name in get_args(Simplest):
        return None
    point = run.origin.point
    simpler = run.origin.tune.simpler or "dsgd"
    names: list[Simpler] = [simpler, STAND_INS.get(simpler, simpler), "allreduce", "dsgd"]
    possible = {*itertools.takewhile(lambda name: name != own_name, get_args(Simpler))}
    for name in (each for each in names if each in possible):
        for other in others:
            if other.origin and other.spec.algorithm["name"] == name:
                shared = point.keys() & other.origin.point.keys() - {"seed"}
                if all(point[key] == other.origin.point[key] for key in shared):
                    return other
        if name in tune.start:
            return tune.start[name]
    return None


class Track:
    """The runs of one configuration's races, each of which is planned once."""

    def __init__(self, first_runs: Sequence[PlannedRun]) -> None:
        self._first = first_runs[0]
        assert self._first.origin
        self._origin = self._first.origin
        self._grid = self._first.tuning_grid
        self._runs = {(run.positions, run.spec.seed, False): run for run in first_runs}
        self._asked = dict.fromkeys(self._runs)  # also the invalid ones

    @property
    def usual(self) -> Mapping[str, Any]:
        """The usual values of the options that the method searches."""
        usual = self._origin.tune.usual
        return {key: usual[key] for key in usual if key in self._grid.varied}

    def plan(self, races: Sequence[Race]) -> list[PlannedRun]:
        """Return the valid runs of these races that no earlier race had."""
        whole = any(race.is_whole for race in races)  # all of them are, or none
        new_seeds: dict[Positions, list[int]] = defaultdict(list)
        for race in races:
            for positions in map(self._grid.add, race.settings):
                for seed in race.seeds:
                    if (positions, seed, whole) not in self._asked:
                        self._asked[positions, seed, whole] = None
                        new_seeds[positions].append(seed)
        by_seeds: dict[tuple[int, ...], list[Positions]] = defaultdict(list)
        for positions, seeds in new_seeds.items():
            by_seeds[tuple(seeds)].append(positions)
        runs = [
            run
            for seeds, trials in by_seeds.items()
            for run in self._origin.plan_trials(self._first, tuple(trials), seeds, whole=whole)
        ]
        self._runs |= {(run.positions, run.spec.seed, whole): run for run in runs}
        return runs

    def runs_in(self, race: Race) -> list[list[PlannedRun]]:
        """Return the runs of each setting of a race, without the invalid ones."""
        keys = (
            [(positions, seed, race.is_whole) for seed in race.seeds]
            for positions in map(self._grid.add, race.settings)
        )
        return [[self._runs[key] for key in each if key in self._runs] for each in keys]

    def by_trial(self) -> list[list[PlannedRun]]:
        """Return the runs of each setting that has any."""
        runs: dict[Positions, list[PlannedRun]] = defaultdict(list)
        for run in self._runs.values():
            runs[run.positions].append(run)
        return [*runs.values()]

    def refused(self) -> tuple[str, ...]:
        """Return the reason for each setting of a later stage that is not a valid run."""
        asked = dict.fromkeys(positions for positions, *_ in self._asked)
        return tuple(self._origin.refusals[p] for p in asked if p in self._origin.refusals)
