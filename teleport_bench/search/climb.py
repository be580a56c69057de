"""The search "climb": which trials race each other, and on which seeds.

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

The search only reads the order of a race, so it works with any metric. A folder without stored
choices rebuilds its trials from its records, so a change of these rules needs an entry in `Rules`.
"""

# ruff: noqa: ARG003 - hooks need not use all of their arguments

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Any, get_args

from teleport_bench.core.errors import counted
from teleport_bench.core.registry import ALGORITHMS, Choice
from teleport_bench.core.seeds import generator
from teleport_bench.core.spaces import Space, has_order, is_number, quasi_random
from teleport_bench.search.keys import OF_ALL, STAND_INS, Simpler, Simplest, Tune
from teleport_bench.search.neighbours import (
    LOCAL_STEPS,
    ClimbSpace,
    Neighbours,
    double_changes,
    family_of,
    first_of_each_kind,
    ladder_of,
    single_changes,
    start_from,
    with_near_step_sizes,
)
from teleport_bench.search.races import Loss, Race, Races, Trial
from teleport_bench.search.space import KEYS_OF_K, SampledSpace
from teleport_bench.search.strategy import Entrant, Strategy
from teleport_bench.spec.components import build_algorithm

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


class Climb(Strategy[ClimbSpace]):
    """Starts from good guesses, and changes one or two settings at a time."""

    adds_settings = True
    has_start = True
    skips_unaffordable = True
    refusal_of_k = "a climb chooses k itself: list its values in [tune], as active = [2, 4]"

    @classmethod
    def make_space(cls, values: Space, n_nodes: Any) -> ClimbSpace:
        """Return the space in which climbers move."""
        return ClimbSpace(values)

    def first_race(self) -> Race:
        """Return the quasi-random trials of all studies."""
        tune = self.tune
        trials = [
            each for seed in tune.study_seeds for each in _first_trials(self.space, tune, seed)
        ]
        # The first one stands for the reported runs until tuning ends, so the budget must pay it.
        trials.sort(key=_gradients_in_round)
        return Race([*dict.fromkeys(trials)], tune.seeds[:1])

    def races(self, start: Trial | None) -> Races:
        """Yield the heats of the studies, of the sweeps, and on whole runs."""
        usual = {key: value for key, value in self.own.usual.items() if key in self.space.varied}
        return _climb(self.space, self.tune, usual, start)

    @property
    def n_heats(self) -> int:
        """Those of its stages, its sweeps and its final races."""
        tune = self.tune
        n_whole = N_WHOLE_RACES * len(tune.whole_runs) if tune.short_trials else 0
        n_of_pairs = len(STEP_SIZE_DISTANCES) * tune.pair_sweeps
        return 2 * (tune.stages + tune.sweeps) + 1 + n_of_pairs + n_whole

    def rank(self, trials: Sequence[Trial], losses: Mapping[Trial, Loss]) -> list[Trial]:
        """Sort all trials, also those that diverged. Ties go to the smaller step size."""
        return sorted(trials, key=lambda trial: (losses[trial], trial.get("lr", 0)))

    def finalists(self, losses: Mapping[Trial, Loss]) -> list[Trial]:
        """Of equally good trials keep only the first, which has won their race."""
        distinct: dict[Loss, Trial] = {}
        for trial in self.rank([*losses], losses):
            distinct.setdefault(losses[trial], trial)
        return [*distinct.values()]

    def source_of_start(
        self, entrant: Entrant, others: Sequence[Entrant]
    ) -> Entrant | Trial | None:
        """Find the simpler method at the same point of the grid, or else its settings in `start`.

        If the suite has neither, its stand-in serves, or else all-reduce SGD or D-SGD. These two
        have no start themselves, unless the suite names one for all methods.
        """
        if OF_ALL in self.tune.start:
            return Trial(self.tune.start[OF_ALL])
        if entrant.algorithm in get_args(Simplest):
            return None
        simpler = self.own.simpler or "dsgd"
        names: list[Simpler] = [simpler, STAND_INS.get(simpler, simpler), "allreduce", "dsgd"]
        possible = {*itertools.takewhile(lambda name: name != entrant.algorithm, get_args(Simpler))}
        others = [each for each in others if each.tuned_for == entrant.tuned_for]
        for name in (each for each in names if each in possible):
            for other in (each for each in others if each.algorithm == name):
                shared = entrant.point.keys() & other.point.keys() - {"seed"}
                if all(entrant.point[key] == other.point[key] for key in shared):
                    return other
            if name in self.tune.start:
                return Trial(self.tune.start[name])
        return None

    @classmethod
    def keys_of_method(
        cls, algorithm: Choice, space: Mapping[str, Any], tune: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Return `simpler` and `usual`, as the algorithm implies them."""
        built = build_algorithm(algorithm)
        is_central = built.communication in ("all_reduce", "groups", "server")
        options = ALGORITHMS.entry_of(algorithm).options.model_fields
        defaults = {f"algorithm.{name}": option.default for name, option in options.items()}
        usual = {
            k: v for k, v in defaults.items() if k in space and type(v) in (int, float, str, bool)
        }
        simpler = built.tb_simpler or ("allreduce" if is_central else "dsgd")
        # A few short trials cannot leave options that were tuned on whole runs. And with a climb
        # for each seed, no method gets the trials of two others as a head start.
        if tune.get("short_trials") or tune.get("per_seed"):
            simpler = STAND_INS.get(simpler, simpler)
        return {"simpler": simpler, "usual": usual}

    @classmethod
    def estimate_runs(cls, tune: Tune, n_combinations: int) -> int:
        """Count two runs for each trial, since few are repeated with other seeds."""
        return 2 * (tune.trials or 0) * tune.studies

    @classmethod
    def describe(cls, tune: Tune) -> str:
        """Count the local searches, their trials and the refinement passes."""
        text = f"{counted(tune.studies, 'local search')} with {counted(tune.trials or 0, 'trial')}"
        if n_sweeps := tune.sweeps + tune.pair_sweeps:
            text += f" and {counted(n_sweeps, 'refinement pass')}"
        if tune.short_trials:
            text += f" of {tune.short_trials:g} times the length, and then of whole runs"
        return f"{text}, for each seed" if tune.per_seed else text


def _first_trials(space: SampledSpace, tune: Tune, seed: int) -> list[Trial]:
    """Return the quasi-random trials with which a study begins.

    Every second one does not accumulate, since most of that range leaves too few rounds.
    """
    points = quasi_random(len(tune.points_of_stage(0)), max(1, len(space.varied)), seed)
    trials = []
    for i, point in enumerate(points.tolist()):
        shares = dict(zip(space.varied, point, strict=False))
        trials.append(space.trial_at(shares if i % 2 else shares | {"accumulate": 0.0}))
    return trials


def _gradients_in_round(trial: Trial) -> float:
    """Return the product of a trial's local steps and accumulated batches."""
    counts = [trial.get(key, 1) for key in ("accumulate", LOCAL_STEPS)]
    return float(math.prod(count for count in counts if is_number(count)))


def _climb(
    space: SampledSpace, tune: Tune, usual: Mapping[str, Any], simpler: Trial | None
) -> Races:
    """Advance all studies of one configuration in step, and end with their final."""
    starts = [simpler] * (tune.studies - tune.free_studies) + [None] * tune.free_studies
    studies = [_study(space, tune, index, usual, start) for index, start in enumerate(starts)]
    heats = [next(study) for study in studies]
    finalists: list[Trial] = []
    while heats:
        orders = iter((yield [*itertools.chain(*heats)]))
        finished, heats = heats, []
        for study, heat in zip(studies, finished, strict=True):
            try:
                heats.append(study.send([*itertools.islice(orders, len(heat))]))
            except StopIteration as end:
                finalists += end.value
    (order,) = yield [Race([*finalists, *_plain_start(space, usual, simpler)], tune.seeds)]
    for _ in range(tune.sweeps):
        changes = [each for each in single_changes(space, order[0]) if each not in order]
        (screened,) = yield [Race(changes[: (tune.trials or 0) // 2], tune.seeds[:1])]
        (order,) = yield [Race([*order, *screened[:N_BEST_FIRST]], tune.seeds)]
    for index in range(tune.pair_sweeps):
        order = yield from _sweep_pairs(space, tune, index, order)
    if tune.short_trials:
        yield from _on_whole_runs(space, tune, order[0])


def _plain_start(
    space: SampledSpace, usual: Mapping[str, Any], simpler: Trial | None
) -> list[Trial]:
    """List the simpler method's choice with the options switched off, if there is one."""
    return [start_from(space, simpler, usual, switched_off=True)] if simpler else []


def _sweep_pairs(space: SampledSpace, tune: Tune, index: int, order: list[Trial]) -> Races:
    """Let the best changes of the winner join the finalists, each at its own best step size."""
    coarse, medium, fine = STEP_SIZE_DISTANCES
    rng = generator(tune.seeds[0], "sweep of pairs", sweep=index)
    changes = double_changes(space, order[0], rng)[: max(1, (tune.trials or 0) // 4)]
    (best,) = yield [Race(with_near_step_sizes(space, changes, coarse), tune.seeds[:1])]
    changes = first_of_each_kind(best)[:N_SECOND]
    (best,) = yield [Race(with_near_step_sizes(space, changes, medium), tune.seeds[:2])]
    last = with_near_step_sizes(space, [order[0], *first_of_each_kind(best)[:N_LAST]], fine)
    (order,) = yield [Race([*order, *(each for each in last if each not in order)], tune.seeds)]
    return order


def _on_whole_runs(space: SampledSpace, tune: Tune, winner: Trial) -> Races:
    """For each key in turn, race the best value so far against the next smaller and larger one."""
    order = [winner]
    for key in tune.whole_runs:
        ladder = ladder_of(space, order[0], key, N_WHOLE_RACES)
        tries_all = tune.whole_lists and not has_order(each.get(key) for each in ladder)
        for _ in range(N_WHOLE_RACES):
            rung = ladder.index(order[0])
            near = ladder if tries_all else ladder[max(0, rung - 1) : rung + 2]
            untried = [each for each in near if each not in order]
            (order,) = yield [Race([*order, *untried], tune.deciding_seeds, is_whole=True)]


def _study(
    space: SampledSpace, tune: Tune, index: int, usual: Mapping[str, Any], simpler: Trial | None
) -> Races:
    """Make one climb, and return its last climber."""
    plain = _plain_start(space, usual, simpler)
    study_seed = tune.study_seeds[index]
    rng = generator(study_seed, "climb")
    # All studies begin with the first seed, and meet the others in an order of their own.
    seeds = [tune.seeds[0], *(tune.seeds[1 + i] for i in rng.permutation(len(tune.seeds) - 1))]
    (first,) = yield [Race(_first_trials(space, tune, study_seed), seeds[:1])]
    (best,) = yield [Race([*first[:N_BEST_FIRST], *plain], seeds[:2])]

    origin = simpler or best[0].without(*KEYS_OF_K)  # only a given start has a k to keep
    as_usual = [start_from(space, origin, usual, switched_off=False)] if usual else []
    unlike = [each for each in best + first if family_of(space, each) != family_of(space, best[0])]
    seconds = [each for each in as_usual + unlike + best if each != best[0]]
    climbers = [best[0], *seconds[:1]]
    neighbours = Neighbours(space, rng, tried=[*first, *plain, *climbers])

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
