"""Chooses step sizes and other settings from the records of tuning runs.

A *cell* is one method with one combination of the suite's other settings, and is tuned on its own.
To show how certain a choice is, it is repeated on bootstrap resamples of the tuning seeds.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Generator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, cast

from teleport_bench.analysis.choice import Trial, Tuned, mean_score, summarise
from teleport_bench.analysis.climb import Race, climb, count_races
from teleport_bench.analysis.climb_runs import Track, source_of_start
from teleport_bench.analysis.stored_choices import Stages, from_stored, to_stored
from teleport_bench.conditions.network import Network, is_in_seconds
from teleport_bench.core.earlier_names import keep_earlier_names
from teleport_bench.core.errors import first_few
from teleport_bench.core.metrics import METRICS, ROUNDS_TO_TARGET, after_ending
from teleport_bench.costs.account import Account
from teleport_bench.costs.budgets import Spending, Unit
from teleport_bench.record import Record, Records
from teleport_bench.spec.lengths import read_length
from teleport_bench.spec.run import RunSpec, canonical
from teleport_bench.steps.calls import CallsByRound
from teleport_bench.suite.expand import PlannedRun
from teleport_bench.suite.keys import Tune
from teleport_bench.suite.suite import Suite
from teleport_bench.suite.tuning import Candidate as Candidate  # also found here
from teleport_bench.suite.tuning import Positions, Setting

MISSED_TARGET_PENALTY = 2
"""In tuning, a run that misses its target is scored as this many times its number of rounds (the
PAR2 score). Under a budget, misses come last instead.
"""


NARROWING = 2 / 3
"""Each stage of a quasi-random search covers this share of the last one's ranges and lists."""

RUNNER_UP = 0.05
"""A setting that lost the tuning is a runner-up if it wins in at least this fraction of the
bootstrap resamples of the seeds.
"""

UNIT_NAMES = {"time": "s", "bytes": "B", "gradients": "gradients", "batches": "epochs"}
"""What follows a score that is a cost, for each kind of budget."""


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
    return _search(suite, tune, records).stages if tune else [[]]


def tuning_runs(suite: Suite, records: Mapping[str, Record]) -> list[PlannedRun]:
    """List the tuning runs of all stages of `tuning_stages`."""
    return [*itertools.chain(*tuning_stages(suite, records))]


def remember_choices(suite: Suite, records: Records) -> None:
    """Note a suite's search in its plan if it has finished, so that suite.json stores it."""
    if tune := suite.spec.tune:
        suite.plan.choices = to_stored(suite, *_search(suite, tune, records), records)


def check_choices(suite: Suite, records: Records) -> list[str]:
    """Repeat the decisions of a stored search, and describe where they differ from it."""
    tune = suite.spec.tune
    if tune is None or not suite.plan.choices:
        return []
    stored = from_stored(suite, records)
    if stored is None:
        return ["its choices do not fit the suite or the records: `run` stores them again"]
    then, now = (_by_cell(*search) for search in (stored, _decide(suite, tune, records)))
    labels = {run.label: None for run in suite.planned() if then[run.cell] != now[run.cell]}
    if not labels:
        return []
    return [
        f"tuning now has other trials or choices for {first_few([*labels])} than are stored: "
        "`run` with --update tunes again"
    ]


def _by_cell(stages: Stages, choices: Mapping[str, Tuned]) -> dict[str, list[Any]]:
    """List the choice and the run ids of each configuration, to compare two searches."""
    outcomes = defaultdict(
        list,
        {cell: [choice.chosen, [*choice.finalists.values()]] for cell, choice in choices.items()},
    )
    for run in itertools.chain(*stages):
        outcomes[run.cell].append(run.id)
    return outcomes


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
    """Return the stored search of a suite if it fits the records, or else decide it again."""
    derived = getattr(records, "derived", {})  # cached, since a choice reads thousands of records
    plan, cached = derived.get("search", (None, None))
    if plan is suite.plan:
        return cast(_Search, cached)
    stored = from_stored(suite, records) if isinstance(records, Records) else None
    search = _Search(*stored) if stored else _decide(suite, tune, records)
    derived["search"] = suite.plan, search
    return search


def _decide(suite: Suite, tune: Tune, records: Mapping[str, Record]) -> _Search:
    """Follow each configuration through the stages for which it has records."""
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
    return _Search(stages, {cell: choices[cell] for cell in runs_by_cell if cell in choices})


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
        self._rules = suite.plan.rules
        self._unit: Unit | None = None
        if tune.metric == ROUNDS_TO_TARGET:
            self._unit = self._rules.unit_of_target(run.budget_unit(suite.spec.equal))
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
            mean, closeness = mean_score(finished) if finished else (0.0, 0.0)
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
        penalty = self._rules.score_of_miss(penalty, record.spec["rounds"])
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
    runs = tuning_runs(suite, records)
    totals = {run.label: Counter(trials=0, rounds=0, gradients=0) for run in runs}
    shared_rounds: Counter[str] = Counter()
    for run in runs:
        record = records.get(run.id)
        if record is None or record.status == "failed":
            continue
        rounds = record.diverged_at
        if rounds is None:
            rounds = int(record.curves["rounds"][-1])
        gradients = _count_gradients(run, record, rounds)
        if record.spec.get("share"):
            # These runs take place at the same time, so together they cost the rounds of the
            # longest.
            search = run.cell + canonical(record.spec | {"active": None, "share": None})
            already_counted = shared_rounds[search]
            shared_rounds[search] = max(rounds, already_counted)
            rounds = max(0, rounds - already_counted)
        totals[run.label].update(trials=1, rounds=rounds, gradients=gradients)
    return totals


def _count_gradients(run: PlannedRun, record: Record, rounds: int) -> int:
    """Return the gradients of a run's rounds. The curves of a diverged run end before these."""
    if record.diverged_at is None:
        return int(record.curves["gradients"][-1])
    return int(Spending(_account_of(run.spec, record), "gradients").after(rounds))


def _account_of(spec: RunSpec, record: Record) -> Account:
    """Return the account of a run, with the calls that its record has counted, if any."""
    calls = None
    if record.calls is not None:
        calls = CallsByRound.from_json(record.calls)
    return spec.resolve(record.node_data).account(calls, record.problem.get("parameters", 1))


def _tune_cell(runs: Sequence[PlannedRun], records: Mapping[str, Record], judge: _Judge) -> Tuned:
    """Choose the best step size and k among the tuning runs of one configuration."""
    trials: dict[Candidate, list[Trial | None]] = {
        candidate: [] for candidate in sorted({run.candidate for run in runs})
    }
    for run, trial in zip(runs, judge.score(runs, records), strict=True):
        trials[run.candidate].append(trial)
    failed = {run.spec.lr for run in runs if records[run.spec.id].status == "failed"}
    return summarise(trials, runs[0], METRICS[judge.metric].sign, failed, judge.unit_name)


keep_earlier_names(__name__)
