"""The deep-learning experiments of other papers are valid suites, also without their data sets."""

from __future__ import annotations

import json
import lzma
import math
from pathlib import Path

import pandas as pd
import pytest

from teleport_bench import Suite
from teleport_bench.core.registry import DATA, clear_component_caches
from teleport_bench.spec.run import check_graph

RESULTS = Path(__file__).parents[2] / "results" / "published"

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
    assert suite.spec.title.endswith("(not reproduced)") != (RESULTS / name).is_dir()
    assert all(item.assumed for item in (*suite.spec.table, *suite.spec.figure))
    for run in {run.label: run for run in suite.planned()}.values():
        check_graph(run.spec)
        if scale == "full":
            assert run.spec.rounds == pytest.approx(ROUNDS[name], abs=0.5)


def test_the_methods_of_momentum_tracking_end_in_the_authors_order_and_near_their_numbers():
    """The numbers are those that the authors' notebook prints; ours come from the raw records."""
    theirs = {"dsgd": 35.6, "qg_dsgdm": 49.4, "decentlam": 54.9, "momentum_tracking": 66.8}
    with lzma.open(RESULTS / "momentum_tracking_2023" / "records.jsonl.xz", "rt") as lines:
        runs = pd.json_normalize([json.loads(line) for line in lines])
    final = 100 * runs["curves.test_accuracy_rows"].str[-1].astype(float)
    ours = final.groupby(runs["spec.algorithm.name"]).agg(["mean", "std"]).sort_values("mean")
    assert ours.index.tolist() == [*theirs]
    assert ours["mean"].to_dict() == pytest.approx(theirs, abs=2)
    page = (RESULTS / "README.md").read_text("utf-8")
    for name, (mean, deviation) in ours.iterrows():
        assert f"| {theirs[name]} | {mean:.1f} ± {deviation:.1f} |" in page
