"""The choice of step sizes, and of k, from the records of the tuning runs."""

from __future__ import annotations

import functools
import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from teleport_bench.core.metrics import METRICS, ROUNDS_TO_TARGET
from teleport_bench.core.seeds import generator
from teleport_bench.record import Record
from teleport_bench.spec.settings import build_algorithm
from teleport_bench.suite.expand import PlannedRun
from teleport_bench.suite.suite import Suite

CENSORED = 2
"""Factor on the rounds of a run that missed its target, as in PAR2 of algorithm configuration."""

MAX_RESAMPLES = 2000
"""Limit on the resamples of the tuning seeds; if there are more, this many are drawn."""

RUNNER_UP = 0.05
"""Minimum frequency among resamples at which a setting counts as a runner-up."""

Candidate = tuple[int, float]
"""k and a step size, among which tuning chooses."""

Trial = tuple[float, float]
"""The metric of a run, and its distance to a target that it missed, for equal means."""


@dataclass(frozen=True)
class Tuned:
    """Result of tuning one cell: the best step size, or None if no value has a score.

    scores: mean over the tuning seeds for each step size, with the best k; None if a run diverged
    or failed. lost: the status of the runs for each None. active, by_active: the best k, and the
    scores of each k, if k is tuned too. resampled: the setting that each of the `resamples` of the
    seeds would choose.
    """

    scores: dict[float, float | None]
    lr: float | None
    lost: dict[float, str]
    active: int | None = None
    by_active: dict[int, dict[float, float | None]] | None = None
    resampled: tuple[Candidate | None, ...] = ()
    n_seeds: int = 0

    @property
    def frequencies(self) -> dict[Candidate, float]:
        """Frequency with which resamples choose each setting, the most frequent first."""
        found: dict[Candidate, float] = defaultdict(float)
        for setting, weight in zip(self.resampled, resamples(self.n_seeds)[1], strict=True):
            if setting is not None:
                found[setting] += weight
        return dict(sorted(found.items(), key=lambda item: (-item[1], item[0])))

    def settings(self, lr: float, active: int | None) -> dict[str, Any]:
        """Return a choice as settings of a run, with k only if it is tuned."""
        return {"lr": lr} | ({} if self.active is None else {"active": active})

    @property
    def at_edge(self) -> bool:
        """Whether the best value is at an end of the grid, so that a wider grid might have a better
        one."""
        return self.lr is not None and self.lr in (min(self.scores), max(self.scores))


def choose(suite: Suite, records: Mapping[str, Record]) -> dict[str, Tuned]:
    """Choose the best step size of every cell whose tuning runs all have records.

    records: by run id."""
    tune = suite.spec.tune
    if tune is None:
        return {}
    derived = getattr(records, "derived", {})  # cached, since a choice reads thousands of records
    plan, known = derived.get("choices", (None, {}))
    if plan is suite.plan:
        return dict(known)
    trials: dict[str, list[PlannedRun]] = defaultdict(list)
    for run in suite.tuning:
        trials[run.cell].append(run)
    found = {
        cell: _tuned(runs, [records[run.spec.id] for run in runs], tune.metric)
        for cell, runs in trials.items()
        if all(run.spec.id in records for run in runs)
    }
    derived["choices"] = suite.plan, found
    return found


def _tuned(runs: Sequence[PlannedRun], records: Sequence[Record], metric: str) -> Tuned:
    """Choose among all trials of one cell."""
    tried: dict[tuple[int, float], list[Record]] = defaultdict(list)
    for run, record in zip(runs, records, strict=True):
        tried[run.spec.n_active, run.spec.lr].append(record)
    trials = {s: [_trial(record, metric) for record in tried[s]] for s in sorted(tried)}
    sound = {s: _score(found) for s, found in trials.items() if None not in found}
    sign = METRICS[metric].sign
    # the smallest k and the smallest step size among the best: settings ascend
    best = max(sound, key=lambda s: (sign * sound[s][0], sound[s][1]), default=None)
    by_active: dict[int, dict[float, float | None]] = defaultdict(dict)
    scores: dict[float, float | None] = dict.fromkeys(sorted({lr for _, lr in trials}))
    lost = {}
    for k, lr in trials:
        by_active[k][lr] = sound[k, lr][0] if (k, lr) in sound else None
    for lr in scores:
        found = [score for (_, other), (score, _) in sound.items() if other == lr]
        if found:
            scores[lr] = sign * max(sign * score for score in found)
        else:
            failed = any(record.status == "failed" for k in by_active for record in tried[k, lr])
            lost[lr] = "failed" if failed else "diverged"
    searched = runs[0].search is not None
    return Tuned(
        scores,
        best[1] if best else None,
        lost,
        best[0] if best and searched else None,
        dict(by_active) if searched else None,
        _resampled(trials, sign),
        len(next(iter(tried.values()))),
    )


@functools.lru_cache(maxsize=32)
def resamples(n_seeds: int) -> tuple[NDArray[np.float64], tuple[float, ...]]:
    """Return the count of each seed in each resample, (resamples, n_seeds), and its probability.

    A resample draws n_seeds seeds with replacement. All resamples are listed if they are few (up to
    7 seeds), so that frequencies are exact. Otherwise some are drawn, which are the same for every
    report.
    """
    if math.comb(2 * n_seeds - 1, n_seeds) > MAX_RESAMPLES:
        drawn = generator(0, "resamples", seeds=n_seeds).multinomial(
            n_seeds, np.full(n_seeds, 1 / n_seeds), size=MAX_RESAMPLES
        )
        return drawn.astype(float), (1 / MAX_RESAMPLES,) * MAX_RESAMPLES
    every = [
        np.bincount(picked, minlength=n_seeds)
        for picked in itertools.combinations_with_replacement(range(n_seeds), n_seeds)
    ]
    ways = [
        math.factorial(n_seeds) / math.prod(math.factorial(int(c)) for c in counts)
        for counts in every
    ]
    return np.array(every, dtype=float), tuple(way / n_seeds**n_seeds for way in ways)


def _resampled(
    trials: Mapping[Candidate, Sequence[Trial | None]], sign: int
) -> tuple[Candidate | None, ...]:
    """Return the setting that each resample chooses. trials: by setting and seed, ascending."""
    counts, _ = resamples(len(next(iter(trials.values()))))
    settings = list(trials)
    out = np.array([[trial is None for trial in tried] for tried in trials.values()], dtype=float)
    found = np.array([[trial or (0.0, 0.0) for trial in tried] for tried in trials.values()])
    values, close = found[:, :, 0], found[:, :, 1]
    sums = np.where(counts @ out.T > 0, -np.inf, sign * (counts @ values.T))
    # among equal values the one closest to the target, and among these the smallest
    near = np.where(_best(sums), counts @ close.T, -np.inf)
    first = _best(near).argmax(1).tolist()
    sound = np.isfinite(sums).max(1).tolist()
    return tuple(settings[i] if any_ else None for i, any_ in zip(first, sound, strict=True))


def _best(values: NDArray[np.float64]) -> NDArray[np.bool_]:
    """Mark the largest values of each row, up to the rounding of sums."""
    most = values.max(1, keepdims=True)
    best: NDArray[np.bool_] = values >= most - 1e-12 * np.abs(most)
    return best


def step_sizes(choices: Mapping[str, Tuned]) -> dict[str, dict[str, Any]]:
    """Return the chosen settings of every cell that has any, for `Suite.reported`."""
    return {
        cell: choice.settings(choice.lr, choice.active)
        for cell, choice in choices.items()
        if choice.lr is not None
    }


def runners_up(suite: Suite, choices: Mapping[str, Tuned]) -> list[dict[str, dict[str, Any]]]:
    """Return the other settings that resamples choose often, by cell: the second, the third, .."""
    if not suite.spec.tune or not suite.spec.tune.runners_up:
        return []
    found: list[dict[str, dict[str, Any]]] = []
    for cell, choice in choices.items():
        if choice.lr is None:
            continue
        others = [
            choice.settings(lr, k)
            for (k, lr), share in choice.frequencies.items()
            if share >= RUNNER_UP and (lr, k) != (choice.lr, choice.active or k)
        ]
        found += [{} for _ in others[len(found) :]]
        for settings, other in zip(found, others, strict=False):
            settings[cell] = other
    return found


def decided(suite: Suite, records: Mapping[str, Record]) -> list[PlannedRun]:
    """Return the reported runs at the settings that tuning chose, and at the settings of
    `runners_up`."""
    choices = choose(suite, records)
    every = [step_sizes(choices), *runners_up(suite, choices)]
    return [run for settings in every for run in suite.reported(settings)]


def _score(trials: Sequence[Trial | None]) -> Trial:
    """Return the mean of the metric, and the sum of the distances to missed targets."""
    values, close = zip(*filter(None, trials), strict=True)
    return math.fsum(values) / len(trials), math.fsum(close)


def _trial(record: Record, metric: str) -> Trial | None:
    """Return the value of one run; None unless it finished and the metric has a value."""
    if record.status != "finished":
        return None
    if metric != ROUNDS_TO_TARGET:
        value = record.final(metric)
        return None if math.isnan(value) else (value, 0.0)
    if record.reached_at is not None:
        return record.reached_at, 0.0
    by = record.spec["stop"]["metric"]
    last = record.final(by)
    return None if math.isnan(last) else (CENSORED * record.spec["rounds"], METRICS[by].sign * last)


def costs(suite: Suite, records: Mapping[str, Record]) -> dict[str, Counter[str]]:
    """Return the trials, rounds of the network and gradients of tuning by the label of the method,
    over the trials that have records.

    Candidates of a search that share the network run in the same rounds, which count once. A run
    that ended early, at its target or by divergence, counts with its actual rounds.
    """
    found = {run.label: Counter(trials=0, rounds=0, gradients=0) for run in suite.tuning}
    together: Counter[tuple[Any, ...]] = Counter()
    for run in suite.tuning:
        record = records.get(run.spec.id)
        if record is None or record.status == "failed":
            continue
        spec, rounds = run.spec, record.diverged_at
        if rounds is None:
            rounds = int(record.curves["rounds"][-1])
        gradients = rounds * spec.n_active * build_algorithm(spec.algorithm).local_steps
        if spec.share:
            at = (run.cell, spec.lr, spec.seed)
            rounds, together[at] = max(0, rounds - together[at]), max(rounds, together[at])
        found[run.label].update(trials=1, rounds=rounds, gradients=gradients)
    return found
