"""Chooses step sizes and other settings from the records of tuning runs.

A *cell* is one method with one combination of the suite's other settings, and is tuned on its own.
To show how certain a choice is, it is repeated on bootstrap resamples of the tuning seeds.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Generator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

from teleport_bench.analysis.climb import Race, climb, count_races
from teleport_bench.analysis.climb_runs import Track, source_of_start
from teleport_bench.conditions.network import Network, is_in_seconds
from teleport_bench.core.earlier_names import keep_earlier_names
from teleport_bench.core.metrics import METRICS, ROUNDS_TO_TARGET, after_ending
from teleport_bench.core.seeds import generator
from teleport_bench.costs.account import Account
from teleport_bench.costs.budgets import Spending, Unit
from teleport_bench.record import Record
from teleport_bench.spec.lengths import read_length
from teleport_bench.spec.run import RunSpec
from teleport_bench.steps.calls import CallsByRound
from teleport_bench.suite.expand import PlannedRun
from teleport_bench.suite.keys import Tune
from teleport_bench.suite.suite import Suite
from teleport_bench.suite.tuning import EARLIER_RULES, Positions, Setting, TuningGrid
from teleport_bench.suite.tuning import Candidate as Candidate  # also found here

MISSED_TARGET_PENALTY = 2
"""In tuning, a run that misses its target is scored as this many times its number of rounds (the
PAR2 score). Under a budget, misses come last instead.
"""

MAX_RESAMPLES = 2000
"""The largest number of bootstrap resamples of the tuning seeds. If more exist, this many are drawn
at random.
"""

NARROWING = 2 / 3
"""Each stage of a quasi-random search covers this share of the last one's ranges and lists."""

RUNNER_UP = 0.05
"""A setting that lost the tuning is a runner-up if it wins in at least this fraction of the
bootstrap resamples of the seeds.
"""

UNIT_NAMES = {"time": "s", "bytes": "B", "gradients": "gradients", "batches": "epochs"}
"""What follows a score that is a cost, for each kind of budget."""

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


def choose(suite: Suite, records: Mapping[str, Record]) -> dict[str, Tuned]:
    """Choose the best values of the tuned settings for each configuration of a suite.

    Args:
        suite: The suite.
        records: Its records, by run id.

    Returns:
        The result of each configuration whose tuning runs all have records.
    """
    tune = suite.spec.tune
    if tune is None:
        return {}
    return dict(_search(suite, tune, records).choices)


def tuning_stages(suite: Suite, records: Mapping[str, Record]) -> list[list[PlannedRun]]:
    """List a suite's tuning runs, stage by stage, as far as its records decide them.

    Args:
        suite: The suite.
        records: Its records, by run id.

    Returns:
        A list for each stage. The first is `suite.tuning`. A later one only has the runs of the
        configurations whose earlier runs all have records. The number of lists does not depend on
        the records. A stage of a climb takes two of them.
    """
    tune = suite.spec.tune
    if tune is None or (tune.stages == 1 and not tune.climbs):
        return [suite.tuning]
    return _search(suite, tune, records).stages


def tuning_runs(suite: Suite, records: Mapping[str, Record]) -> list[PlannedRun]:
    """List the tuning runs of all stages of `tuning_stages`."""
    return [*itertools.chain(*tuning_stages(suite, records))]


class _Search(NamedTuple):
    """How far the tuning of a suite has come."""

    stages: list[list[PlannedRun]]
    """The runs of each stage that are known."""
    choices: dict[str, Tuned]
    """The result of each configuration that has finished all stages."""


_Stages = Generator[list[PlannedRun], None, Tuned | None]
"""Yields the runs of a configuration's next stage, and is resumed once they all have records. It
returns the choice, or None if it must wait for that of another configuration.
"""


def _search(suite: Suite, tune: Tune, records: Mapping[str, Record]) -> _Search:
    """Follow each configuration through the stages for which it has records."""
    derived = getattr(records, "derived", {})  # cached, since a choice reads thousands of records
    plan, cached = derived.get("search", (None, None))
    if plan is suite.plan:
        return cast(_Search, cached)
    runs_by_cell: dict[str, list[PlannedRun]] = defaultdict(list)
    for run in suite.tuning:
        runs_by_cell[run.cell].append(run)
    first_runs = [runs[0] for runs in runs_by_cell.values()]
    sources = {run.cell: source_of_start(run, first_runs, tune) for run in first_runs}
    waits = {cell: _count_earlier_climbs(cell, sources) for cell in sources}
    n_stages = tune.stages
    if tune.climbs:
        n_stages = 1 + (1 + max(waits.values(), default=0)) * (count_races(tune) - 1)
    stages: list[list[PlannedRun]] = [[] for _ in range(n_stages)]
    choices: dict[str, Tuned] = {}
    for cell in sorted(runs_by_cell, key=waits.__getitem__):
        runs = runs_by_cell[cell]
        judge = _Judge(suite, tune, runs[0])
        if tune.climbs:
            steps = _climb(runs, records, judge, tune, sources[cell], waits[cell], choices)
        else:
            steps = _shrink_box(runs, records, judge, tune)
        try:
            for stage in itertools.count():
                needed = next(steps)
                stages[stage] += needed
                if not all(run.spec.id in records for run in needed):
                    break
        except StopIteration as end:
            if end.value:
                choices[cell] = end.value
    stages[0] = suite.tuning
    search = _Search(stages, {cell: choices[cell] for cell in runs_by_cell if cell in choices})
    derived["search"] = suite.plan, search
    return search


def _count_earlier_climbs(cell: str, sources: Mapping[str, PlannedRun | Setting | None]) -> int:
    """Return how many climbs must end, one after the other, until that of a cell has its start."""
    source = sources[cell]
    return 1 + _count_earlier_climbs(source.cell, sources) if isinstance(source, PlannedRun) else 0


def _shrink_box(
    runs: list[PlannedRun], records: Mapping[str, Record], judge: _Judge, tune: Tune
) -> _Stages:
    """Try the first runs, and then in each stage a narrower box around the best trial."""
    refused: dict[Positions, str] = {}
    yield runs
    choice = _tune_cell(runs, records, judge)
    origin = runs[0].origin
    for stage in range(1, tune.stages if origin else 1):
        assert origin
        best = choice.best and choice.best[2:]
        drawn = choice.grid.draw(tune.points_of_stage(stage), best, NARROWING**stage)
        tried = {run.positions for run in runs}
        untried = tuple(positions for positions in drawn if positions not in tried)
        further = origin.plan_trials(runs[0], untried, tuple(tune.seeds))
        refused |= {p: origin.refusals[p] for p in drawn if p in origin.refusals}
        yield further
        runs = runs + further
        choice = _tune_cell(runs, records, judge)
    return replace(choice, refused=(*refused.values(),))


def _climb(
    first_runs: list[PlannedRun],
    records: Mapping[str, Record],
    judge: _Judge,
    tune: Tune,
    source: PlannedRun | Setting | None,
    n_earlier: int,
    choices: Mapping[str, Tuned],
) -> _Stages:
    """Run the races of a configuration's climbs, and choose among their finalists on all seeds."""
    track = Track(first_runs)
    yield first_runs
    if isinstance(source, PlannedRun):
        for _ in range(n_earlier * (count_races(tune) - 1)):
            yield []  # fixed, so that every process forms the same fleets in each stage
        if source.cell not in choices:
            return None
        source = choices[source.cell].chosen

    def order(race: Race) -> list[Setting]:
        """Sort the settings of a race, the best first. Ties go to the smaller step size."""
        losses = judge.losses(track.runs_in(race), records, len(race.seeds))
        step_sizes = (setting.get("lr", 0) for setting in race.settings)
        ranked = sorted(zip(losses, step_sizes, itertools.count(), strict=False))
        return [race.settings[index] for *_, index in ranked]

    races = climb(first_runs[0].tuning_grid, tune, track.usual, source or None)
    heat = next(races)
    try:
        while True:
            heat = races.send([*map(order, heat)])
            yield track.plan(heat)
    except StopIteration as end:
        final = Race(end.value, tune.deciding_seeds, is_whole=bool(tune.short_trials))
    by_finalist = track.runs_in(final)
    # Of equally good finalists only the first stays, since positions depend on the history.
    distinct: dict[tuple[float, ...], list[PlannedRun]] = {}
    for loss, runs in zip(
        judge.losses(by_finalist, records, len(final.seeds)), by_finalist, strict=True
    ):
        if len(runs) == len(final.seeds):
            distinct.setdefault(loss, runs)
    choice = _tune_cell([*itertools.chain(*distinct.values())] or first_runs, records, judge)
    by_trial = track.by_trial()
    n_scored = sum(None not in judge.score(runs, records) for runs in by_trial)
    return replace(choice, n_tried=len(by_trial), n_scored=n_scored, refused=track.refused())


class _Judge:
    """Scores the tuning runs of the configuration to which `run` belongs."""

    def __init__(self, suite: Suite, tune: Tune, run: PlannedRun) -> None:
        self.metric = tune.metric
        self._max_rise = tune.max_rise
        self._n_seeds = len(tune.seeds)
        self._is_earlier = suite.plan.tuning_rules == EARLIER_RULES
        self._unit: Unit | None = None
        if tune.metric == ROUNDS_TO_TARGET and not self._is_earlier:
            self._unit = run.budget_unit(suite.spec.equal)
        self._budget = read_length(run.given_lengths.get("rounds"))
        self._network = {**suite.spec.network, **run.network}
        self._costs: dict[str, float] = {}  # by run id, since each stage asks again

    @property
    def unit_name(self) -> str | None:
        """The unit of the scores, if it is that of a budget."""
        if self._unit == "time" and not is_in_seconds(self._network):
            return "fast messages"
        return UNIT_NAMES[self._unit] if self._unit else None

    def losses(
        self, trials: Sequence[Sequence[PlannedRun]], by_id: Mapping[str, Record], n_seeds: int
    ) -> list[tuple[float, ...]]:
        """Return a key that sorts better trials first, given the runs of each with equal seeds."""
        scores = iter(self.score([*itertools.chain(*trials)], by_id))
        sign = METRICS[self.metric].sign
        losses: list[tuple[float, ...]] = []
        for runs in trials:
            finished = [*filter(None, itertools.islice(scores, len(runs)))]
            mean, closeness = _mean_score(finished) if finished else (0.0, 0.0)
            losses.append((n_seeds - len(finished), -sign * mean, -closeness))
        return losses

    def score(self, runs: Sequence[PlannedRun], by_id: Mapping[str, Record]) -> list[Trial | None]:
        """Return the value of each run; None unless it finished and the metric has a value."""
        records = [by_id[run.spec.id] for run in runs]
        if self.metric != ROUNDS_TO_TARGET:
            return [_read_final(record, self.metric, self._max_rise) for record in records]
        for run, record in zip(runs, records, strict=True):
            if record.status == "finished" and record.id not in self._costs:
                self._costs[record.id] = self._cost(run.spec, record)
        penalty: float = MISSED_TARGET_PENALTY * max((run.spec.rounds for run in runs), default=0)
        if self._unit:
            # One miss outweighs the costs of all seeds, so fewer misses always win.
            penalty = (self._n_seeds + 1) * max(self._costs.values(), default=0.0)
        return [self._to_target(record, penalty) for record in records]

    def _to_target(self, record: Record, penalty: float) -> Trial | None:
        if record.status != "finished":
            return None
        if record.reached_at is not None:
            return self._costs[record.id], 0.0
        if self._is_earlier:
            penalty = MISSED_TARGET_PENALTY * record.spec["rounds"]
        # All runs that miss the target get the same penalty. The closer one wins the tie.
        stop_metric = record.spec["stop"]["metric"]
        last = record.final(stop_metric)
        return None if math.isnan(last) else (penalty, METRICS[stop_metric].sign * last)

    def _cost(self, spec: RunSpec, record: Record) -> float:
        """Return what a finished run spent until its target, or its budget if it missed that."""
        last = int(record.curves["rounds"][-1])
        rounds = last if record.reached_at is None else record.reached_at
        if self._unit is None or not rounds:
            return rounds
        if record.reached_at is None and self._budget:
            return self._budget.amount
        needs_network = self._unit == "time" or "links" in self._network
        network = Network.model_validate(self._network) if needs_network else None
        spending = Spending(_account_of(spec, record), self._unit, network)
        spent = spending.after(rounds)
        if self._unit == "batches" and spent:
            return record.final("epochs") * (spent / spending.after(last))
        return spent


def _tune_cell(runs: Sequence[PlannedRun], records: Mapping[str, Record], judge: _Judge) -> Tuned:
    """Choose the best step size and k among the tuning runs of one configuration."""
    trials: dict[Candidate, list[Trial | None]] = {
        candidate: [] for candidate in sorted({run.candidate for run in runs})
    }
    for run, trial in zip(runs, judge.score(runs, records), strict=True):
        trials[run.candidate].append(trial)
    # only a candidate that finished with every seed has a score
    scored = {
        candidate: _mean_score(by_seed)
        for candidate, by_seed in trials.items()
        if None not in by_seed
    }
    sign = METRICS[judge.metric].sign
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
            statuses = {records[run.spec.id].status for run in runs if run.spec.lr == lr}
            failures[lr] = "failed" if "failed" in statuses else "diverged"

    grid = runs[0].tuning_grid
    by_setting = {
        key: [
            best_score(candidate for candidate in trials if candidate[2:][axis] == position)
            for position in range(len(values))
        ]
        for axis, (key, values) in enumerate(grid.others.items())
    }

    k_is_tuned = runs[0].search is not None
    return Tuned(
        scores=scores,
        lr=best[1] if best else None,
        failures=failures,
        active=best[0] if best and k_is_tuned else None,
        by_active=dict(by_active) if k_is_tuned else None,
        resampled=_resampled(trials, sign),
        n_seeds=len(trials[runs[0].candidate]),
        grid=grid,
        best=best,
        by_setting=by_setting,
        n_tried=len(trials),
        n_scored=len(scored),
        unit=judge.unit_name,
    )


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


def step_sizes(choices: Mapping[str, Tuned]) -> dict[str, dict[str, Any]]:
    """Return the settings that tuning chose, by configuration, omitting those without a choice."""
    return {cell: choice.chosen for cell, choice in choices.items() if choice.best}


def runners_up(suite: Suite, choices: Mapping[str, Tuned]) -> list[dict[str, dict[str, Any]]]:
    """List the settings that lost the tuning, but that resamples of the seeds often choose.

    Args:
        suite: The suite. Without `runners_up` in its `[tune]` the list is empty.
        choices: The outcome of tuning for each configuration, from `choose`.

    Returns:
        The settings by configuration, in one dict for each configuration's first runner-up, one for
        its second, and so on.
    """
    if not suite.spec.tune or not suite.spec.tune.runners_up:
        return []
    by_rank: list[dict[str, dict[str, Any]]] = []
    for cell, choice in choices.items():
        if choice.lr is None:
            continue
        others = [
            choice.settings(candidate[1], candidate[0], candidate[2:])
            for candidate, share in choice.frequencies.items()
            if share >= RUNNER_UP and candidate != choice.best
        ]
        for rank, settings in enumerate(others):
            if rank == len(by_rank):
                by_rank.append({})
            by_rank[rank][cell] = settings
    return by_rank


def tuned_runs(suite: Suite, records: Mapping[str, Record]) -> list[PlannedRun]:
    """List the runs that a suite's report compares, with the settings that tuning chose.

    If the suite asks for it, runs with the settings that narrowly lost the tuning are included.
    """
    choices = choose(suite, records)
    runs = list(suite.reported(step_sizes(choices)))
    for settings in runners_up(suite, choices):
        runs += [run for run in suite.reported(settings) if run.tuned]
    return runs


def _mean_score(trials: Sequence[Trial | None]) -> Trial:
    """Return the mean of the metric over the seeds, and the sum of their tie-breakers."""
    values, closeness = zip(*filter(None, trials), strict=True)
    return math.fsum(values) / len(trials), math.fsum(closeness)


def _read_final(record: Record, metric: str, max_rise: float | None) -> Trial | None:
    """Return the final value of one run; None if it has none, or has risen too far before."""
    if record.status != "finished":
        return None
    metric = after_ending(metric, record.spec.get("ending", "none"))
    value = record.final(metric)
    if math.isnan(value):
        return None
    curve = record.curves[metric]
    has_risen = max_rise and any(each > max_rise * curve[0] for each in curve if each is not None)
    return None if has_risen else (value, 0.0)


def costs(suite: Suite, records: Mapping[str, Record]) -> dict[str, Counter[str]]:
    """Add up what the tuning of each method cost.

    When several values of k are tried at once on disjoint nodes, their common rounds count once. A
    run that ended early, at its target or by divergence, counts with the rounds that it ran.

    Args:
        suite: The suite.
        records: Its records, by run id. Runs without one, and failed runs, do not count.

    Returns:
        The numbers of "trials", "rounds" and "gradients", by the label of the method.
    """
    totals = {run.label: Counter(trials=0, rounds=0, gradients=0) for run in suite.tuning}
    shared_rounds: Counter[tuple[Any, ...]] = Counter()
    for run in tuning_runs(suite, records):
        record = records.get(run.spec.id)
        if record is None or record.status == "failed":
            continue
        spec = run.spec
        rounds = record.diverged_at
        if rounds is None:
            rounds = int(record.curves["rounds"][-1])
        gradients = _count_gradients(spec, record, rounds)
        if spec.share:
            # These runs take place at the same time, so together they cost the rounds of the
            # longest.
            search = (run.cell, spec.lr, run.positions, spec.seed)
            already_counted = shared_rounds[search]
            shared_rounds[search] = max(rounds, already_counted)
            rounds = max(0, rounds - already_counted)
        totals[run.label].update(trials=1, rounds=rounds, gradients=gradients)
    return totals


def _count_gradients(spec: RunSpec, record: Record, rounds: int) -> int:
    """Return the gradients of a run's rounds. The curves of a diverged run end before these."""
    if record.diverged_at is None:
        return int(record.curves["gradients"][-1])
    return int(Spending(_account_of(spec, record), "gradients").after(rounds))


def _account_of(spec: RunSpec, record: Record) -> Account:
    """Return the account of a run, with the calls that its record has counted, if any."""
    calls = None
    if record.calls is not None:
        calls = CallsByRound.from_json(record.calls)
    return spec.resolve(record.node_data).account(calls, record.problem.get("parameters", 1))


keep_earlier_names(__name__)
