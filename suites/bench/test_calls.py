"""Time calls that mostly run Python: `pytest suites/bench/test_calls.py`."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from graphs import graph
from races import Races, Result, Results, entrant
from timing import Turns, in_turns

import teleport_bench as tb
import teleport_kernels as tk
from teleport_bench.execution.work_units import Setup, units
from teleport_kernels.roofline import seconds

FORMS = ("constant", "changing", "numpy", "tensor", "data", "stacked")
"""How a loop calls the fused teleport. In all but the first, the learning rate, the gradient tensor
and the active nodes change in every call."""


@pytest.mark.benchmark(group="a small mix")
@pytest.mark.parametrize("result", ["new", "in place", "out"])
def test_a_small_mix(benchmark: Any, result: str) -> None:
    x, mixing = torch.ones(8, 1000), graph("ring", 8)
    out = {"new": None, "in place": x, "out": torch.empty_like(x)}[result]
    mixed = benchmark(tk.gossip_mix, x, mixing, out)
    torch.testing.assert_close(mixed, torch.ones_like(x))


def training_loop(form: str) -> Callable[[], object]:
    """Return a function that makes the next call of a loop, for 16 of 64 small models."""
    shape = (10, 100) if form == "stacked" else (1000,)
    x, momentum, mixing = torch.randn(64, *shape), torch.zeros(16, *shape), graph("ring", 16)
    count = 1 if form == "constant" else 100
    rates = 0.1 * np.cos(np.arange(count) / count)
    rates = {"numpy": rates, "tensor": torch.tensor(rates)}.get(form, rates.tolist())
    nodes = itertools.pairwise(torch.randperm(64)[:16] for _ in range(count + 1))
    rounds = itertools.cycle(zip(rates, itertools.cycle(torch.randn(2, 16, *shape)), nodes))

    def call() -> object:
        lr, grad, (a, b) = next(rounds)
        out = x.data if form == "data" else x
        return tk.sgd_mix(
            x, grad, mixing, lr=lr, momentum=momentum, beta=0.9, source=a, target=b, out=out
        )

    return call


@pytest.mark.parametrize("who", [entrant(form, group="a training loop") for form in FORMS])
def test_a_training_loop(benchmark: Any, races: Races, who: str) -> None:
    def race(forms: list[str]) -> Results:
        cpu = torch.device("cpu")
        timers = {form: functools.partial(seconds, training_loop(form), cpu, 100) for form in forms}
        in_turns(timers, Turns(1))  # the first call makes the plan
        return {form: Result(times, {}) for form, times in in_turns(timers, races.turns).items()}

    races.enter(benchmark, who, race)


@pytest.mark.benchmark(group="a short run")
def test_a_short_run(benchmark: Any) -> None:
    settings = {"nodes": 8, "problem": "quadratic", "lr": 0.1, "rounds": 10, "eval_every": 10}
    spec = tb.RunSpec(algorithm="dsgd", **settings)
    assert benchmark(tb.run, spec, "cpu").status == "finished"


@pytest.mark.benchmark(group="a plan of 100,000 runs")
@pytest.mark.parametrize("seeds", [5, 1250])
def test_a_plan_of_100_000_runs(benchmark: Any, seeds: int) -> None:
    step_sizes = [1 / (i + 1) for i in range(12_500 // seeds)]
    source = {
        "title": "Many runs",
        "run": {"rounds": 100, "problem": "quadratic"},
        "grid": {"nodes": [8, 16, 32, 64], "lr": step_sizes, "seed": list(range(seeds))},
        "method": [{"algorithm": "dsgd"}, {"algorithm": "teleportation", "active": 4}],
        "table": [{"name": "gap", "values": ["objective_gap"]}],
    }
    plan = benchmark(lambda: units(tb.Suite.from_source("many", source), "reported", Setup()))
    assert sum(len(unit.specs) for unit in plan) == 100_000
