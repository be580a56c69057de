"""Time calls that mostly run Python: `pytest suites/bench/test_calls.py`."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from graphs import graph

import teleport_bench as tb
import teleport_kernels as tk
from teleport_bench.execution.work_units import Setup, units


@pytest.mark.benchmark(group="a small mix")
@pytest.mark.parametrize("result", ["new", "in place", "out"])
def test_a_small_mix(benchmark: Any, result: str) -> None:
    x, mixing = torch.ones(8, 1000), graph("ring", 8)
    out = {"new": None, "in place": x, "out": torch.empty_like(x)}[result]
    mixed = benchmark(tk.gossip_mix, x, mixing, out)
    torch.testing.assert_close(mixed, torch.ones_like(x))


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
