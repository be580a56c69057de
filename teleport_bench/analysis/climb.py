"""The search "climb": which settings race each other, and on which seeds.

1. Quasi-random trials run on one seed. The best three race on two seeds, against the choice of the
   simpler method with this method's options switched off. A free study does without that choice.
2. One climber starts from the winner, and a second one from the usual options.
3. In each stage a climber tries neighbours on a new seed. The best neighbour replaces it only if it
   is better on average over all seeds so far. In the last third only the better climber goes on.
4. The climbers of all studies and the simpler method's choice race on all seeds.
5. Each sweep tries all single changes of the winner on one seed. The best three join that race.
6. Each sweep of pairs changes one or two settings, and finds the step size of the best changes in
   three ever finer races on ever more seeds.
7. If the trials were short, the winner races against its half and its double step size on whole
   runs, and goes on in the direction that wins. So it does for the other keys of `whole_runs`.
   With `whole_lists`, all values of a list without an order race at once.

The search only reads the order of a race, so it works with any metric. Stored suites rebuild their
trials from their records, so any change of these rules needs a new version of the rules of tuning.
"""

from __future__ import annotations

import itertools
from collections.abc import Generator, Mapping, Sequence
from typing import Any, NamedTuple

from teleport_bench.analysis.neighbours import (
    Neighbours,
    double_changes,
    family_of,
    first_of_each_kind,
    ladder_of,
    single_changes,
    start_from,
    with_near_step_sizes,
)
from teleport_bench.core.seeds import generator
from teleport_bench.core.spaces import has_order
from teleport_bench.suite.keys import Tune
from teleport_bench.suite.tuning import Setting, TuningGrid

N_BEST_FIRST = 3
"""So many of the quasi-random trials get a second seed, and of a sweep's trials all seeds."""

FIRST_WIDTH, LAST_WIDTH = 0.14, 0.06
"""The standard deviation of a move in the first and the last stage, as a share of a range."""

N_SECOND, N_LAST = 6, 2
"""So many changes of a sweep of pairs reach its second race, and its last."""

STEP_SIZE_DISTANCES = (0.04, 0.02, 0.01)
"""How far the three races of a sweep of pairs move the step size, as a share of its range."""

N_WHOLE_RACES = 3
"""After short trials, a setting moves by a factor of 2 at most so often."""


class Race(NamedTuple):
    """A comparison of settings by their mean over the same seeds."""

    settings: Sequence[Setting]
    seeds: Sequence[int]
    is_whole: bool = False
    """Whether the runs have their whole length in spite of `short_trials`."""


Races = Generator[list[Race], list[list[Setting]], list[Setting]]
"""Yields races that can run together, receives the settings of each with the best first, and
returns the settings that are left.
"""


def count_races(tune: Tune) -> int:
    """Return how often `climb` yields: in its stages, its sweeps and its final races."""
    n_whole = N_WHOLE_RACES * len(tune.whole_runs) if tune.short_trials else 0
    n_of_pairs = len(STEP_SIZE_DISTANCES) * tune.pair_sweeps
    return 2 * (tune.stages + tune.sweeps) + 1 + n_of_pairs + n_whole


def climb(grid: TuningGrid, tune: Tune, usual: Mapping[str, Any], simpler: Setting | None) -> Races:
    """Advance all studies of one configuration in step, and end with their final.

    Args:
        grid: The space of the method.
        tune: The trials, stages, studies, sweeps and seeds.
        usual: The usual values of the method's options, by dotted key.
        simpler: The choice of the simpler method; None if there is none.

    Yields:
        The races that can run together.

    Returns:
        The finalists, the best first.
    """
    starts = [simpler] * (tune.studies - tune.free_studies) + [None] * tune.free_studies
    studies = [_study(grid, tune, index, usual, start) for index, start in enumerate(starts)]
    heats = [next(study) for study in studies]
    finalists: list[Setting] = []
    while heats:
        orders = iter((yield [*itertools.chain(*heats)]))
        finished, heats = heats, []
        for study, heat in zip(studies, finished, strict=True):
            try:
                heats.append(study.send([*itertools.islice(orders, len(heat))]))
            except StopIteration as end:
                finalists += end.value
    (order,) = yield [Race([*finalists, *_plain_start(grid, usual, simpler)], tune.seeds)]
    for _ in range(tune.sweeps):
        changes = [each for each in single_changes(grid, order[0]) if each not in order]
        (screened,) = yield [Race(changes[: (tune.trials or 0) // 2], tune.seeds[:1])]
        (order,) = yield [Race([*order, *screened[:N_BEST_FIRST]], tune.seeds)]
    for index in range(tune.pair_sweeps):
        order = yield from _sweep_pairs(grid, tune, index, order)
    if tune.short_trials:
        order = yield from _on_whole_runs(grid, tune, order[0])
    return order


def _plain_start(
    grid: TuningGrid, usual: Mapping[str, Any], simpler: Setting | None
) -> list[Setting]:
    """List the simpler method's choice with the options switched off, if there is one."""
    return [start_from(grid, simpler, usual, switched_off=True)] if simpler else []


def _sweep_pairs(grid: TuningGrid, tune: Tune, index: int, order: list[Setting]) -> Races:
    """Let the best changes of the winner join the finalists, each at its own best step size."""
    coarse, medium, fine = STEP_SIZE_DISTANCES
    rng = generator(tune.seeds[0], "sweep of pairs", sweep=index)
    changes = double_changes(grid, order[0], rng)[: max(1, (tune.trials or 0) // 4)]
    (best,) = yield [Race(with_near_step_sizes(grid, changes, coarse), tune.seeds[:1])]
    changes = first_of_each_kind(best)[:N_SECOND]
    (best,) = yield [Race(with_near_step_sizes(grid, changes, medium), tune.seeds[:2])]
    last = with_near_step_sizes(grid, [order[0], *first_of_each_kind(best)[:N_LAST]], fine)
    (order,) = yield [Race([*order, *(each for each in last if each not in order)], tune.seeds)]
    return order


def _on_whole_runs(grid: TuningGrid, tune: Tune, winner: Setting) -> Races:
    """For each key in turn, race the best value so far against the next smaller and larger one."""
    order = [winner]
    for key in tune.whole_runs:
        ladder = ladder_of(grid, order[0], key, N_WHOLE_RACES)
        tries_all = tune.whole_lists and not has_order(each.get(key) for each in ladder)
        for _ in range(N_WHOLE_RACES):
            rung = ladder.index(order[0])
            near = ladder if tries_all else ladder[max(0, rung - 1) : rung + 2]
            untried = [each for each in near if each not in order]
            (order,) = yield [Race([*order, *untried], tune.deciding_seeds, is_whole=True)]
    return order


def _study(
    grid: TuningGrid, tune: Tune, index: int, usual: Mapping[str, Any], simpler: Setting | None
) -> Races:
    """Make one climb, and return its last climber."""
    plain = _plain_start(grid, usual, simpler)
    study_seed = tune.study_seeds[index]
    rng = generator(study_seed, "climb")
    # All studies begin with the first seed, and meet the others in an order of their own.
    seeds = [tune.seeds[0], *(tune.seeds[1 + i] for i in rng.permutation(len(tune.seeds) - 1))]
    (first,) = yield [
        Race(grid.first_of_climb(len(tune.points_of_stage(0)), study_seed), seeds[:1])
    ]
    (best,) = yield [Race([*first[:N_BEST_FIRST], *plain], seeds[:2])]

    as_usual = [start_from(grid, simpler or best[0], usual, switched_off=False)] if usual else []
    unlike = [each for each in best + first if family_of(grid, each) != family_of(grid, best[0])]
    seconds = [each for each in as_usual + unlike + best if each != best[0]]
    climbers = [best[0], *seconds[:1]]
    neighbours = Neighbours(grid, rng, tried=[*first, *plain, *climbers])

    n_later = tune.stages - 1
    last_apart = (2 * n_later + 1) // 3
    for stage in range(1, tune.stages):
        width = FIRST_WIDTH * (LAST_WIDTH / FIRST_WIDTH) ** ((stage - 1) / max(1, n_later - 1))
        so_far = seeds[: stage + 2]
        n_trials = len(tune.points_of_stage(stage))
        counts = [len(range(i, n_trials, len(climbers))) for i in range(len(climbers))]
        orders = yield [
            Race(neighbours.draw(climber, count, width), so_far[-1:])
            for climber, count in zip(climbers, counts, strict=True)
        ]
        n_challengers = 2 // len(climbers)
        groups = [
            [climber, *order[:n_challengers]]
            for climber, order in zip(climbers, orders, strict=True)
        ]
        if stage == last_apart:
            groups = [[*itertools.chain(*groups)]]
        orders = yield [Race(group, so_far) for group in groups]
        climbers = [order[0] for order in orders]
    return climbers
