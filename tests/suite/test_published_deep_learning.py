"""The deep-learning experiments of other papers are valid suites, also without their data sets."""

from __future__ import annotations

import math

import pytest

from teleport_bench import Suite
from teleport_bench.core.registry import DATA, clear_component_caches
from teleport_bench.spec.run import check_graph

ROUNDS = {
    "base_graph_2023_cifar10": 500 * 45_000 / (25 * 32),
    "dadam_2025": 600_000,
    "epidemic_2023": 80,
    "momentum_tracking_2023": 500 * math.ceil((2 * 4500 / 4 + 2 * 4500 / 3) / 100),
    "qg_2021": 300 * (45_000 // 16) / 32,
    "relaysum_2021_cifar10": 200 * 50_000 / (16 * 32),
    "spectral_gap_2022_cifar10": 25 * 97,
}
"""The length of each experiment, from its epochs, images, nodes and batch size."""


@pytest.mark.parametrize("scale", ["full", "small"])
@pytest.mark.parametrize("name", ROUNDS)
def test_the_suite_passes_all_checks_that_need_no_data(name, scale, monkeypatch):
    clear_component_caches()
    monkeypatch.setattr(DATA, "build", lambda choice: pytest.fail(f"{choice} was read"))
    suite = Suite.load(f"published/{name}", scale=scale)
    assert suite.notes() == []
    assert suite.spec.title.endswith("(not reproduced)")
    assert all(item.assumed for item in (*suite.spec.table, *suite.spec.figure))
    for run in {run.label: run for run in suite.planned()}.values():
        check_graph(run.spec)
        if scale == "full":
            assert run.spec.rounds == pytest.approx(ROUNDS[name], abs=0.5)
