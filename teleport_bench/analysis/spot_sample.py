"""Chooses the stored runs that `run --check` trains again, and how far."""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from teleport_bench.record import Record
from teleport_bench.spec.run import RunSpec, canonical

N_SHARES = 20
"""A run is repeated as far as one of so many shares of the time pays for."""

LONGEST = 0.25
"""The share of the time that a run may take to reach its first evaluation."""


@dataclass(frozen=True)
class StoredRun:
    """A reported run of a suite, with its record."""

    suite: str
    """The name of the suite."""
    method: str
    """The label of its method."""
    name: str
    """Names its configuration, as in `D-SGD, n = 8`."""
    spec: RunSpec
    """The settings of the run."""
    record: Record
    """Its record, which has not failed."""
    seeds: Sequence[Record]
    """The records of all seeds of its configuration."""

    @property
    def problem(self) -> str:
        """A key that is equal for runs of the same problem."""
        return canonical(self.record.spec["problem"])


@dataclass(frozen=True)
class Stretch:
    """The part of a run that is trained again."""

    spec: RunSpec
    """The settings of the whole run, so that its schedule is unchanged."""
    stored: Record
    """Its stored record."""
    until: int | None
    """The round of the evaluation at which it stops; None if it is repeated whole."""
    seconds: float
    """How long that took when the run was recorded."""
    seeds: Sequence[Record] = ()
    """The stored records of all seeds of its configuration."""


def choose_stretches(runs: Sequence[StoredRun], seconds: float) -> list[Stretch]:
    """Decide how far each run is repeated, in the order in which they should be tried.

    The choice only depends on the records, so a faster machine checks the same runs and more.

    Args:
        runs: Distinct runs.
        seconds: The time of the whole check, which usually ends before the list does.

    Returns:
        The stretches, whose beginning is spread over suites, problems and methods. A run is left
        out if it takes too long to reach an evaluation.
    """
    share = seconds / max(1, min(len(runs), N_SHARES))
    groups: dict[tuple[str, str, str], list[tuple[str, Stretch]]] = defaultdict(list)
    for run in runs:
        first, *later = _stretches_of(run)
        if first.seconds <= max(share, LONGEST * seconds):
            longest = [first, *(stretch for stretch in later if stretch.seconds <= share)][-1]
            groups[run.suite, run.problem, run.method].append((run.name, longest))
    queues = [_order_within(groups[key]) for key in _spread(groups)]
    return [stretch for turn in itertools.zip_longest(*queues) for stretch in turn if stretch]


def whole_runs(runs: Iterable[StoredRun]) -> list[Stretch]:
    """List the finished runs from their first round to their last, the cheapest first."""
    finished = (run for run in runs if run.record.status == "finished")
    return sorted(map(_whole, finished), key=lambda stretch: (stretch.seconds, stretch.spec.id))


def _whole(run: StoredRun) -> Stretch:
    return Stretch(run.spec, run.record, None, sum(run.record.made.phases.values()), run.seeds)


def _stretches_of(run: StoredRun) -> list[Stretch]:
    """List the stretches up to each evaluation after round 0; the last is the whole run."""
    rounds = [round(t) for t in run.record.curves.get("rounds", ())]
    if run.record.diverged_at is not None:
        rounds.append(run.record.diverged_at)
    whole = _whole(run)
    evaluating = run.record.made.phases.get("metric", 0.0)
    training = whole.seconds - evaluating
    stretches = []
    for n_evaluations, t in enumerate(rounds[1:-1], start=2):
        seconds = training * t / rounds[-1] + evaluating * n_evaluations / len(rounds)
        stretches.append(Stretch(run.spec, run.record, t, seconds, run.seeds))
    return [*stretches, whole]


def _spread(keys: Iterable[tuple[str, str, str]]) -> list[tuple[str, str, str]]:
    """Order (suite, problem, method) so that each next one has the parts that were used least."""
    remaining = list(keys)
    ordered = []
    used: Counter[str] = Counter()
    while remaining:
        key = min(remaining, key=lambda key: (used[key[0]], used[key[1]] + used[key[2]]))
        remaining.remove(key)
        ordered.append(key)
        used.update(key)
    return ordered


def _order_within(group: Sequence[tuple[str, Stretch]]) -> list[Stretch]:
    """Order named stretches: the quickest, then a seed of each configuration, then further ones."""
    quickest = min(group, key=lambda pair: pair[1].seconds)
    # Ids are hashes, so their order is that of a random draw.
    shuffled = sorted(group, key=lambda pair: (pair is not quickest, pair[1].spec.id))
    n_seeds: Counter[str] = Counter()
    ranked = []
    for name, stretch in shuffled:
        ranked.append((n_seeds[name], stretch))
        n_seeds[name] += 1
    return [stretch for _, stretch in sorted(ranked, key=lambda pair: pair[0])]
