"""Claims: sentences, each judged by the records, method against method."""

from __future__ import annotations

import functools
import math
import statistics
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np

from teleport_bench.analysis.tune import RUNNER_UP, Candidate, resamples
from teleport_bench.core.errors import counted, first_few
from teleport_bench.core.metrics import METRICS, Metric
from teleport_bench.report.results import Outcome, Results
from teleport_bench.report.statistics import Comparison, Result, compare, compare_choices, outlasts
from teleport_bench.report.table import equation, percent
from teleport_bench.spec.run import canonical
from teleport_bench.suite.items import MIN_SEEDS as MIN_SEEDS
from teleport_bench.suite.items import ClaimSpec
from teleport_bench.suite.settings import Scalar, order, value_of

SURE = 1 - RUNNER_UP
"""A choice of settings is sure if this share of the resampled tuning seeds leads to it."""

State = Literal["contradicted", "not reproduced", "open", "not tested", "holds"]
STATES: tuple[State, ...] = ("holds", "contradicted", "not reproduced", "open", "not tested")
"""All states, in the order in which a verdict names them."""

BY_SUPPORT: tuple[State, ...] = ("contradicted", "not reproduced", "open", "not tested", "holds")
"""All states, from the least support for a claim to the most."""

Key = tuple[tuple[str, Scalar | None], ...]  # the settings of a case


@dataclass(frozen=True)
class Case:
    """Two methods compared at equal settings, which may include the value to be reached and
    settings of the network. comparison: None if runs are missing or if there are too few seeds.
    reason: why the case is not tested, or which method fails with every seed. sure: the share of
    the resampled tuning seeds that lead to the same settings of both methods; None if nothing was
    tuned. results: the results of each method, by seed."""

    settings: dict[str, Scalar | None]
    better: str
    than: str
    comparison: Comparison | None
    state: State
    reason: str = ""
    sure: float | None = None
    results: Sequence[Sequence[Result]] = ((), ())

    @property
    def name(self) -> str:
        """`n = 8, TELEPORTATION, k=2 against D-SGD`."""
        settings = [equation(key, value) for key, value in self.settings.items()]
        return ", ".join([*settings, f"{self.better} against {self.than}"])


def in_words(states: Iterable[str], cases: str = "all") -> str:
    """Return the states of all cases in words: `holds in 49 of 60, 11 open`. cases: as in
    `ClaimSpec`; a claim about the "best" case has the state of that case."""
    # "undecided" is the word for "open" in claims.json of the first releases
    found = Counter("open" if state == "undecided" else state for state in states)
    if cases == "best":
        return next(state for state in reversed(BY_SUPPORT) if found[state])
    (first, n), *others = [(s, found[s]) for s in STATES if found[s]]
    if not others:
        return first
    return ", ".join([f"{first} in {n} of {found.total()}", *(f"{n} {s}" for s, n in others)])


@dataclass(frozen=True)
class Verdict:
    """The verdict of the records on a claim, case by case."""

    claim: ClaimSpec
    cases: list[Case]
    tuning_seeds: int = 0  # 0 if nothing was tuned
    runners_up: bool = False
    """Whether the other settings that tuning might have chosen were run as well."""
    axis: str = ""
    """The label of the axis on which a claim of the kind "time_to" counts."""
    tuned_on_test_set: bool = False
    """Whether the test set chose the settings of a method that is compared."""

    @property
    def measured(self) -> Metric:
        """The quantity that is compared, with the unit of the suite's network in its label."""
        if not self.axis:
            return self.claim.measured
        label = f"{self.axis}, to a given {METRICS[self.claim.metric].label}"
        return replace(self.claim.measured, label=label)

    @property
    def fragile(self) -> bool:
        """Whether other tuning seeds might have led to other settings, which were not run."""
        if 0 < self.tuning_seeds < MIN_SEEDS and any(case.comparison for case in self.cases):
            return True  # resamples of so few seeds say little
        sure = [case.sure for case in self.cases if case.sure is not None]
        return not self.runners_up and any(share < SURE for share in sure)

    @property
    def tuning(self) -> str:
        """The certainty of the tuned settings in words; empty if nothing was tuned."""
        sure = [case.sure for case in self.cases if case.sure is not None]
        if not sure:
            return ""
        if self.tuning_seeds == 1:
            return "tuned on one seed; the intervals do not include other choices"
        same = " to ".join(dict.fromkeys([percent(min(sure)), percent(max(sure))]))
        text = (
            f"tuned on {counted(self.tuning_seeds, 'seed')}, of whose resamples {same} make the "
            "same choice"
        )
        if not (unsure := sum(share < SURE for share in sure)):
            return text
        text += f" (fewer than {percent(SURE)} in {unsure} of {len(self.cases)} cases)"
        if self.runners_up:
            return f"{text}; the intervals include the other choices"
        return f"{text}; the intervals do not include the others (runners_up = true does)"

    @property
    def verdict(self) -> str:
        """The verdict in words, as `in_words` has it, followed by its `caveat`."""
        states = in_words((case.state for case in self.cases), self.claim.cases)
        return f"{states}; {self.caveat}" if self.caveat else states

    @property
    def caveat(self) -> str:
        """The assumptions that decide the verdict, and tuning on the test set, in words; empty if
        there is neither."""
        caveats = []
        if self.claim.decided_by:
            caveats.append(f"decided by the assumed {self.claim.decided_by}")
        elif "not reproduced" in in_words((case.state for case in self.cases), self.claim.cases):
            caveats.append("some settings are assumed")
        if self.tuned_on_test_set:
            caveats.append("tuned on the test set")
        return "; ".join(caveats)

    @property
    def reason(self) -> str:
        """The cases in which the claim does not hold, by state."""
        if self.claim.cases == "best" and self.worst.state == "holds":
            return ""
        return "; ".join(
            f"{state} in {len(found)} of {len(self.cases)} cases: "
            + first_few([c.name + (f" ({c.reason})" if c.reason else "") for c in found])
            for state in STATES[1:]
            if (found := [case for case in self.cases if case.state == state])
        )

    @property
    def worst(self) -> Case:
        """The case that decides: the one with the strongest evidence against the claim, or for a
        claim about the best case, in its favour."""

        def support(case: Case) -> tuple[int, float, float]:
            rank = BY_SUPPORT.index(case.state)
            c = case.comparison
            if c is None:
                return rank, 0.0, 0.0
            if self.claim.kind == "equal":
                return rank, -c.distance_from_equal, 0.0
            known = c.wins + c.ties + c.losses
            share = (c.wins - c.losses) / known if known else 0.0
            # without a number for the effect, the number of seeds that agree replaces it
            return rank, share * math.inf if c.effect is None and share else c.effect or 0.0, share

        decide = max if self.claim.cases == "best" else min
        return decide(self.cases, key=support)


@dataclass
class _Side:
    """One method of a case: its runs by setting and seed. The chosen setting is the first."""

    label: str
    cell: str
    runs: dict[Candidate, dict[int, Outcome]]

    @property
    def every(self) -> list[Outcome]:
        return [run for of_seed in self.runs.values() for run in of_seed.values()]


def judge_all(results: Results) -> list[Verdict]:
    """Judge every claim of a suite, once for each of its metrics."""
    return [judge(results, each) for claim in results.suite.spec.claim for each in claim.each]


def judge(results: Results, claim: ClaimSpec) -> Verdict:
    """Compare the two sides of a claim in all of its cases."""
    tune = results.suite.spec.tune
    better, than = _sides(results, claim)

    @functools.cache  # runs are in several cases
    def measure(run: Outcome, at: int, value: float | None) -> Result:
        """Return the result of a run on a network; value: the value to be reached, if any."""
        if run.status != "finished":
            return Result(-claim.measured.sign * math.inf, censored=True)
        if claim.simulated:
            run = results.on_network(run, claim.on_networks[at])
        if claim.kind in ("final", "equal"):
            return run.result(claim.metric)
        if claim.metric not in run.curves:
            return Result(math.nan)
        if value is None:
            return Result(largest_drop(run.curves[claim.metric], METRICS[claim.metric]))
        values, axis = run.curves[claim.metric], run.curves[claim.x]
        return reached(values, axis, METRICS[claim.metric], value, claim.window)

    levels: Sequence[float | None] = claim.values or [None]
    cases = []
    for key in sorted(better.keys() & than.keys(), key=lambda k: [order(v) for _, v in k]):
        pairs = [(a, b) for b in than[key].values() for a in better[key].values()]
        for at, network in enumerate(claim.on_networks):
            own = {f"network.{k}": network[k] for k in sorted(claim.networks)}
            own = {k: v if isinstance(v, Scalar) else canonical(v) for k, v in own.items()}
            for value in levels:
                settings = dict(key) | own | ({} if value is None else {"value": value})
                here = functools.partial(measure, at=at, value=value)
                cases += [_case(results, claim, settings, a, b, here) for a, b in pairs]
    compared = {label for case in cases for label in (case.better, case.than)}
    return Verdict(
        claim,
        cases,
        tuning_seeds=len(tune.seeds) if tune else 0,
        runners_up=bool(tune and tune.runners_up),
        axis=_axis(results, claim),
        tuned_on_test_set=not compared.isdisjoint(results.suite.tuned_on_test_set),
    )


def _axis(results: Results, claim: ClaimSpec) -> str:
    """Return the label of the axis of a claim of the kind "time_to"; empty for other kinds."""
    return results.axis_label(claim.x, claim.on_networks[0]) if claim.kind == "time_to" else ""


def _sides(results: Results, claim: ClaimSpec) -> tuple[dict[Key, dict[str, _Side]], ...]:
    """Return the methods of each case by label, for either side of a claim."""
    every = zip(results.runs, *(other.runs for other in results.runners_up), strict=True)
    shown = [runs for runs in every if claim.shows(runs[0].label, runs[0].settings)]
    by = claim.groups([run.label for run, *_ in shown], [run.settings for run, *_ in shown])
    sides: tuple[dict[Key, dict[str, _Side]], ...] = ({}, {})
    for run, *others in shown:
        key = tuple((k, value_of(run.settings, k)) for k in by)
        for side, belongs in zip(sides, claim.sides_of(run.label), strict=True):
            if belongs:
                new = _Side(run.label, run.cell, {})
                found = side.setdefault(key, {}).setdefault(run.label, new).runs
                for one in (run, *(other for other in others if not other.untuned)):
                    at = (one.spec.n_active, one.spec.lr)
                    found.setdefault(at, {})[run.spec.seed] = one
    return sides


def reached(
    values: Sequence[float], axis: Sequence[float], metric: Metric, value: float, window: int
) -> Result:
    """Return the cost on an axis when a run reached a value, as `ClaimSpec` defines it; censored at
    the end of the run if it never did."""
    goal = metric.sign * value
    for j in range(len(values)):
        mean = statistics.fmean(values[j : j + window])
        if metric.sign * values[j] >= goal and metric.sign * mean >= goal:
            return Result(float(axis[j]), best=float(axis[j - 1]) if j else None)
    return Result(float(axis[-1]), censored=True)


def largest_drop(values: Sequence[float], metric: Metric) -> float:
    """Measure how unstable a curve is.

    Args:
        values: The metric at each evaluation.
        metric: Says whether higher or lower values are better.

    Returns:
        The largest amount by which a value is worse than the best one before it; 0 for a curve
        that never gets worse.
    """
    scores = metric.sign * np.array(values)
    return float((np.maximum.accumulate(scores) - scores).max())


def _case(
    results: Results,
    claim: ClaimSpec,
    settings: dict[str, Scalar | None],
    a: _Side,
    b: _Side,
    measure: Callable[[Outcome], Result],
) -> Case:
    """Compare two methods over all pairs of settings that tuning might have chosen."""
    chosen = (next(iter(a.runs)), next(iter(b.runs)))
    shares = _shares(results, a, b)
    joint = {(x, y): share for (x, y), share in shares.items() if x in a.runs and y in b.runs}
    pairs = [chosen, *(pair for pair in joint if pair != chosen)]
    sure = shares.get(chosen, 0.0) if shares else None
    seeds = sorted(a.runs[chosen[0]].keys() & b.runs[chosen[1]].keys())
    untested = Case(settings, a.label, b.label, None, "not tested", sure=sure)
    if reason := _untestable(results, claim, a, b, len(seeds)):
        return replace(untested, reason=reason)
    compared = [
        (
            joint.get(pair, 0.0) if len(pairs) > 1 else 1.0,
            [measure(a.runs[pair[0]][s]) for s in seeds],
            [measure(b.runs[pair[1]][s]) for s in seeds],
        )
        for pair in pairs
    ]
    metric = claim.measured
    comparison = compare_choices(compared, metric.better, metric.log)
    if claim.margin is not None and metric.log and not comparison.ratio:
        return replace(untested, reason="the margin is a factor, but not all values are positive")
    holds, winner = _decide(claim, comparison, [(x, y) for _, x, y in compared])
    if winner is not None:
        reason = f"{(b if winner else a).label} fails with every seed"
    failure: State = "not reproduced" if claim.rests_on_assumptions else "contradicted"
    states: dict[bool | None, State] = {True: "holds", False: failure, None: "open"}
    _, *both = compared[0]
    return replace(
        untested, comparison=comparison, state=states[holds], reason=reason, results=both
    )


def _decide(
    claim: ClaimSpec,
    comparison: Comparison,
    choices: Sequence[tuple[Sequence[Result], Sequence[Result]]],
) -> tuple[bool | None, bool | None]:
    """Return whether a claim holds in a case (None: open), and whether the first method wins
    because the second fails with every seed (False: the reverse; None: neither).

    choices: the results of both methods, for each pair of settings that tuning might have chosen.
    """
    metric = claim.measured
    margin = None if claim.kind == "equal" else claim.margin
    outlasting = [outlasts(x, y, metric.better, margin) for x, y in choices]
    winner = outlasting[0] if len(set(outlasting)) == 1 else None
    if claim.kind == "equal":
        assert claim.margin is not None
        return (comparison.is_within(claim.margin) if winner is None else False), winner
    if comparison.low is not None and None in outlasting:
        return comparison.exceeds(margin), None
    each = {  # all choices must agree
        compare(x, y, metric.better, metric.log).exceeds(margin) if wins is None else wins
        for wins, (x, y) in zip(outlasting, choices, strict=True)
    }
    return (each.pop() if len(each) == 1 else None), winner


def _untestable(results: Results, claim: ClaimSpec, a: _Side, b: _Side, n_seeds: int) -> str:
    """Return the reason why two methods cannot be compared, or an empty text."""
    every = [*a.every, *b.every]
    a_fails, b_fails = (
        not any(run.status in ("finished", "missing") for run in side.every) for side in (a, b)
    )
    # a method that fails with every seed has lost to one that does not
    judged = every if a_fails == b_fails else b.every if a_fails else a.every
    lost = Counter(run.status for run in every if run.status == "missing")
    lost.update(run.status for run in judged if run.status == "failed")
    if lost:
        return ", ".join(f"{n} of {len(every)} runs {status}" for status, n in lost.items())
    if n_seeds < claim.min_seeds:
        return f"common seeds: {n_seeds}, at least {claim.min_seeds} are needed"
    tune = results.suite.spec.tune
    if tune and len(tune.seeds) < claim.min_tuning_seeds:
        return f"tuning seeds: {len(tune.seeds)}, at least {claim.min_tuning_seeds} are needed"
    return ""


def _shares(results: Results, a: _Side, b: _Side) -> dict[tuple[Candidate, Candidate], float]:
    """Return the share of the resampled tuning seeds that leads to each pair of settings."""
    mine, theirs = (results.choices.get(side.cell) for side in (a, b))
    found: dict[tuple[Candidate, Candidate], float] = {}
    if mine and theirs:
        weights = resamples(mine.n_seeds)[1]
        for x, y, weight in zip(mine.resampled, theirs.resampled, weights, strict=True):
            if x is not None and y is not None:
                found[x, y] = found.get((x, y), 0.0) + weight
    return found
