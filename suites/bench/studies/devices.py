"""Shows what the order on the task `devices` rests on.

    python suites/bench/studies/devices.py

It prints the accuracy of one machine with all data and the same gradients, of the methods that draw
their nodes without the limit on time, and of TELEPORTATION on unequal phones. Each row takes the
best of a few settings on a tuning seed, and is scored on five seeds that no task reports.
"""

from __future__ import annotations

import argparse
import functools
import itertools
import statistics
from collections.abc import Iterator
from typing import Any

import numpy as np
from tabulate import tabulate

import teleport_bench as tb
from teleport_bench.algorithms.teleportation import Teleportation
from teleport_bench.benchmark.tasks import choose_tasks
from teleport_bench.conditions.node_values import of_nodes

(TASK,) = choose_tasks(["devices"])

TUNING_SEED, SCORED_SEEDS = 100, range(200, 205)

GRADIENTS = 16384

SPEEDS = [(0.25, 3.0), (0.5, 1.0), (0.25, 1 / 3)]
"""The fraction of each kind of unequal phone, and its speed relative to those of the task."""


def by_speed(value: float, power: int = 1) -> list[dict[str, float]]:
    """Return a setting of the network for each kind of phone."""
    return [{"share": share, "value": value * speed**power} for share, speed in SPEEDS]


@functools.cache
def fast_phones(n_nodes: int, seed: int) -> Any:
    """Return the nodes of the fastest kind."""
    kinds: Any = by_speed(1.0)
    return np.flatnonzero(of_nodes(kinds, n_nodes, seed) > 1)


@tb.ALGORITHMS.register("on_fast_phones")
class OnFastPhones(Teleportation):
    """TELEPORTATION that knows the speeds, and only draws the fastest quarter of the phones."""

    def holders(self, previous: Any, n_tokens: int, nodes: Any, random: Any) -> Any:
        return random.choice(fast_phones(nodes.n_nodes, nodes.seed), n_tokens, replace=False)


def describe(budget: str, network: tb.Network | None, **lists: list[Any]) -> str:
    """Tune the listed settings, and return the mean and the deviation of the test accuracy."""

    def run(settings: dict[str, Any], seed: int) -> tb.Record:
        shared = TASK.source["run"] | {"rounds": 1, "momentum": 0.9, "nesterov": True}
        spec = tb.RunSpec(**shared | settings, seed=seed)
        return tb.run(tb.with_budget(spec, network, budget, eval_every=budget), "cpu")

    trials = [dict(zip(lists, each, strict=True)) for each in itertools.product(*lists.values())]
    best = max(trials, key=lambda trial: run(trial, TUNING_SEED).final("validation_accuracy"))
    scores = [run(best, seed).final("test_accuracy") for seed in SCORED_SEEDS]
    return f"{statistics.fmean(scores):.3f} ± {statistics.stdev(scores):.3f}"


def rows(budget: str) -> Iterator[tuple[str, str, str]]:
    """Yield the condition, the method and the accuracy of each row."""
    rates = [0.01, 0.02, 0.04, 0.08]
    untimed = functools.partial(describe, budget, None, lr=rates)
    yield "one machine", "SGD", untimed(algorithm=["allreduce"], nodes=[1], accumulate=[4, 16])
    for name in ("sampled_allreduce", "sampled_aggregator"):
        yield "no limit on time", name, untimed(algorithm=[name], active=[4, 16])
    fedavg = [{"name": "fedavg", "local_steps": 1}]
    yield (
        "no limit on time",
        "fedavg",
        untimed(algorithm=fedavg, active=[4, 16], lr=[0.05, 0.1, 0.2]),
    )
    moving = functools.partial(untimed, algorithm=["teleportation"], topology=["base-2"])
    yield "no limit on time", "teleportation", moving(active=[4, 16])
    yield "no limit on time", "one random walk", moving(active=[1], lr=[0.001, 0.002, 0.004, 0.008])

    speeds = {"compute": by_speed(0.05, -1), "upload": by_speed(96e3), "download": by_speed(200e3)}
    unequal = tb.Network(**TASK.source["network"] | speeds)
    timed = functools.partial(describe, f"900 s or {budget}", unequal, lr=rates, active=[8, 32])
    for name in ("teleportation", "on_fast_phones"):
        yield "unequal phones, 900 s", name, timed(algorithm=[name], topology=["base-2"])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--gradients", type=int, default=GRADIENTS, help="the budget of each run")
    table = rows(f"{parser.parse_args().gradients} gradients")
    print(tabulate(table, ["condition", "method", "test accuracy"], "github"))
