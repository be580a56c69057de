"""Logistic regression on a9a, against the logs in https://github.com/WilliamYi96/VR-ProxSkip."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import teleport_bench as tb
from teleport_bench.algorithms import proxskip
from teleport_bench.core.data_folders import DATA_VARIABLE
from teleport_bench.core.registry import PARTITIONS
from teleport_bench.core.seeds import BLOCK
from teleport_bench.problems.convex.linear import LinearProblem

FOLDER = os.environ.get(DATA_VARIABLE, "")

pytestmark = [
    pytest.mark.skipif(
        not FOLDER or not Path(FOLDER, "a9a").is_file(), reason=f"a9a is not in {DATA_VARIABLE}"
    ),
]


@pytest.fixture
def spec(monkeypatch: pytest.MonkeyPatch) -> tb.RunSpec:
    """Return the suite's first run: ProxSkip with the condition number 1,000."""
    monkeypatch.setenv(DATA_VARIABLE, FOLDER)
    return tb.Suite.load("published/proxskip_2022").planned()[0].spec


def test_the_initial_gap_is_the_logged_one(spec: tb.RunSpec) -> None:
    problem = dict(spec.problem) | {"l2": spec.problem["l2"] / 10}
    objective = tb.PROBLEMS.build(problem).objective(seed=0, n_nodes=1)
    # the first gap in logs/0007_a9a_n10_bs16_cosize10_lsteps20_kappa_10000.txt
    assert objective.gap(np.zeros(123)) == pytest.approx(0.3676989841781558, rel=0, abs=1e-15)


def test_with_the_authors_coin_the_communications_are_the_logged_ones(
    spec: tb.RunSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    # geometric numbers, drawn as the authors' version of NumPy drew them
    uniform = np.random.default_rng(42).random(166)
    local_steps = np.ceil(np.log1p(-uniform) / np.log1p(-spec.algorithm["probability"])).astype(int)
    assert local_steps.sum() == 4516
    ends = np.cumsum(local_steps).tolist()
    coins = np.ones((ends[-1] // BLOCK + 1, BLOCK, 1))
    coins.flat[np.array(ends) - 1] = 0

    def coins_of_block(*_: Any, block: int) -> Any:
        return SimpleNamespace(random=lambda _: coins[block])

    @PARTITIONS.register("authors")
    def sorted_as_by_the_authors(labels: Any, n_nodes: int, shard_size: int, _: Any) -> Any:
        order = labels.astype(np.longdouble).argsort()  # this type is sorted as NumPy 1 sorted all
        shards = np.full((n_nodes, shard_size + 1), -1)
        for i in range(n_nodes):
            ids = order[len(order) * i // n_nodes : len(order) * (i + 1) // n_nodes]
            shards[i, : len(ids)] = ids
        return shards

    # Two nodes have one more sample, but the authors' gap weighs all samples equally.
    whole = spec.resolve().problem.objective(seed=0, n_nodes=1)
    monkeypatch.setattr(LinearProblem, "objective", lambda *_: whole)
    monkeypatch.setattr(proxskip, "generator", coins_of_block)
    monkeypatch.setattr(proxskip, "_skip_rounds", proxskip._skip_rounds.__wrapped__)  # no cache
    problem = dict(spec.problem) | {"partition": "authors"}
    settings = {"stop": None, "rounds": ends[-1], "eval_every": ends[-1], "eval_at": tuple(ends)}
    gaps = np.array(tb.run(spec.varied(problem=problem, **settings)).curves["objective_gap"])
    assert [np.argmax(gaps <= gap) for gap in (1e-4, 1e-6, 1e-8)] == [56, 103, 166]
