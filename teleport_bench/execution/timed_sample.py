"""Estimates the time of fleets on this machine, by timing the first rounds of a few of them."""

from __future__ import annotations

import contextlib
import math
import time
import warnings
from collections import Counter
from collections.abc import Sequence

import numpy as np

from teleport_bench.core.waiting import with_progress
from teleport_bench.engine.fleet import Fleet, Tick
from teleport_bench.execution import memory
from teleport_bench.execution.duration import core_seconds
from teleport_bench.execution.fleets import EnoughError
from teleport_bench.native.calls import CPU
from teleport_bench.spec.run import RunSpec

N_SAMPLES = 6
SAMPLE_SECONDS = 0.2
"""The `core_seconds` that a sample spends on rounds, and as much again on evaluations."""
MOST_ROUNDS = 2048
"""The most rounds of a sample. Those of a tiny problem take far longer than their arithmetic."""
MOST_SECONDS = 4.0
"""A run is not timed if its first round and two evaluations have more `core_seconds`."""


def timed_seconds(
    fleets: Sequence[Sequence[RunSpec]],
    costs: Sequence[float],
    repeats: Sequence[float],
    *,
    compiled: bool,
) -> float | None:
    """Estimate how long this process would train some fleets on the CPU.

    Args:
        fleets: The runs of each fleet. All their rounds count, also if they have a target.
        costs: The `core_seconds` of each.
        repeats: How many fleets each stands for, such as those of later stages of tuning.
        compiled: Whether C++ computes the problems that it supports.

    Returns:
        Seconds, or None if the runs are too large to try, or fail.
    """
    # Large fleets spend their time on arithmetic, and small ones on setting up their runs.
    work = np.multiply(costs, repeats)
    sizes = np.multiply([len(specs) for specs in fleets], repeats)
    shares = (work / work.sum() + sizes / sizes.sum()) / 2
    order = np.argsort(costs)
    quantiles = (np.arange(N_SAMPLES) + 0.5) / N_SAMPLES
    drawn = Counter(order[np.searchsorted(shares[order].cumsum(), quantiles)].tolist())

    samples = {i: _sample_of(fleets[i], compiled=compiled) for i in drawn}
    if not all(samples.values()):
        return None
    seconds = 0.0
    # errors and warnings are left to the real runs, which record and explain them
    with contextlib.suppress(Exception), warnings.catch_warnings(action="ignore"):
        for i, specs in with_progress("timing a few rounds", samples.items()):
            cost = core_seconds(specs, compiled=compiled)
            rounds = min(math.ceil(specs[0].rounds * min(1, SAMPLE_SECONDS / cost)), MOST_ROUNDS)
            _extrapolate(specs[:1], 1, compiled=compiled)  # fills the caches that fleets share
            of_fleet = _extrapolate(specs, rounds, compiled=compiled) * costs[i] / cost
            seconds += repeats[i] * of_fleet * drawn[i] / (N_SAMPLES * shares[i])
        return seconds
    return None


def _sample_of(specs: Sequence[RunSpec], *, compiled: bool) -> Sequence[RunSpec]:
    """Return as many runs of a fleet as are timed quickly, which may be none."""
    if not specs[0].resolve().problem.starts_quickly:
        return []
    least = core_seconds(specs, compiled=compiled, rounds=1)
    if least > MOST_SECONDS * len(specs):
        return []
    return specs[:: math.ceil(least / SAMPLE_SECONDS)]


def _extrapolate(specs: Sequence[RunSpec], rounds: int, *, compiled: bool) -> float:
    """Train a fleet for some rounds, and return the seconds that all of them would take."""
    whole = specs[0].resolve()
    began = time.perf_counter()
    # an evaluation makes the fleet pause at that round
    runs = [spec.varied(eval_at=(*spec.eval_at, rounds)).resolve() for spec in specs]
    memory.check(runs, CPU, compiled=compiled)
    fleet = Fleet(runs, CPU, compiled=compiled)
    without_metrics: dict[int, float] = {}

    def on_tick(tick: Tick) -> None:
        without_metrics[fleet.made] = time.perf_counter() - began - fleet.phases["metric"]
        if tick.round >= rounds:
            raise EnoughError

    with contextlib.suppress(EnoughError):
        fleet.advance(on_tick)
    of_round = (without_metrics[fleet.made] - without_metrics[0]) / max(1, fleet.made)
    stops = {*whole.evaluations(), *whole.target_checks()}
    of_stop = fleet.phases["metric"] / max(1, sum(t < fleet.made for t in stops))
    return without_metrics[0] + whole.spec.rounds * of_round + len(stops) * of_stop
