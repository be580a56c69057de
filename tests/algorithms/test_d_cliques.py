"""D-Cliques: balanced cliques, their links and costs, and topologies that read the labels."""

from __future__ import annotations

import itertools
from typing import Any

import numpy as np
import pytest

import teleport_bench as tb
from teleport_bench.problems.learning import Learning
from teleport_bench.topologies import metropolis_hastings

SKEWED = {
    "name": "classification",
    "model": "logistic",
    "data": "digits",
    "partition": {"name": "dirichlet", "alpha": 0.05},
}
ONE_CLASS_EACH = np.eye(10, dtype=int).repeat(10, axis=0) * 50


def spec(algorithm: Any = "d_cliques", **settings: Any) -> tb.RunSpec:
    defaults = {"nodes": 30, "problem": SKEWED, "lr": 0.5, "rounds": 4}
    return tb.RunSpec(algorithm=algorithm, **defaults | settings)


def mean_skew(clique: np.ndarray, counts: np.ndarray) -> float:
    totals = np.array([counts[clique == c].sum(0) for c in set(clique)])
    shares = totals / totals.sum(1, keepdims=True)
    return np.abs(shares - counts.sum(0) / counts.sum()).sum(1).mean()


def test_greedy_swap_gives_each_clique_one_node_of_each_class() -> None:
    counts = ONE_CLASS_EACH.tolist()
    random, swapped = (
        tb.topology("d_cliques", 100, label_counts=counts, swaps=s) for s in (0, 1000)
    )
    assert mean_skew(random.clique, ONE_CLASS_EACH) > 0.5
    assert mean_skew(swapped.clique, ONE_CLASS_EACH) < 1e-12


@pytest.mark.parametrize(
    ("nodes", "between", "edges", "most"),
    [(100, "complete", 450 + 45, 10), (100, "ring", 450 + 10, 10), (1000, "complete", 9450, 19)],
)
def test_the_edges_are_those_of_the_cliques_and_one_for_each_linked_pair(
    nodes: int, between: str, edges: int, most: int
) -> None:
    W = tb.topology("d_cliques", nodes, between=between).mixing(0)
    assert W.nnz == nodes + 2 * edges
    assert W.degrees.max() == 1 + most


def test_gradients_pass_the_links_of_cliques_and_then_models_pass_all() -> None:
    run = spec(problem={"name": "quadratic", "dim": 5})
    in_cliques, between = 30 * 9, 2 * 3
    assert tb.run(run).final("bytes_total") == 4 * (2 * in_cliques + between) * 20
    assert tb.simulate(run, tb.Network(compute=10, latency=1), [1]).time == [12]


def test_balanced_cliques_and_their_gradients_each_keep_the_models_closer() -> None:
    def consensus(algorithm: Any, **settings: Any) -> float:
        return tb.run(spec(algorithm, rounds=30, **settings)).final("consensus")

    balanced = consensus("dsgd", topology="d_cliques")
    assert balanced < 0.5 * consensus("dsgd", topology={"name": "d_cliques", "swaps": 0})
    assert consensus("d_cliques") < balanced


def test_each_seed_has_cliques_for_its_labels_which_its_record_keeps(monkeypatch) -> None:
    runs = [spec(seed=seed) for seed in (0, 1)]
    records = tb.run_fleet(runs)
    assert records[1].curves["train_loss"] == tb.run(runs[1]).curves["train_loss"]
    network = tb.Network(compute=1, delay=1, distance="line")  # which shows who is linked
    times = [tb.simulate(run, network).time.tolist() for run in runs]
    for run, record in zip(runs, records, strict=True):
        clique = run.resolve().graphs_before_faults.clique
        assert mean_skew(clique, np.array(record.node_data["labels"])) < 0.3
    monkeypatch.delattr(Learning, "shards")
    assert [tb.simulate(record, network).time.tolist() for record in records] == times


@pytest.mark.usefixtures("steady_caches")
def test_a_users_topology_gets_the_labels() -> None:
    seen = []

    @tb.TOPOLOGIES.register("by_class")
    def by_class(n_nodes: int, *, label_counts: list[list[int]] | None = None) -> tb.Topology:
        """A chain in the order of the most frequent classes."""
        seen.append(label_counts)
        order = np.argsort(np.argmax(label_counts, axis=1)).tolist()
        return tb.Topology([metropolis_hastings(n_nodes, [*itertools.pairwise(order)])])

    run = spec("dsgd", topology="by_class", nodes=6)
    assert seen == [[[1]] * 6]
    record = tb.run(run)
    assert seen[1:] == [record.node_data["labels"]]
    assert np.shape(seen[1]) == (6, 10)


def test_models_that_move_and_wrong_counts_are_refused() -> None:
    with pytest.raises(tb.UserError, match="links nodes by their labels, but the models of tele"):
        spec("teleportation", active=4, topology="d_cliques")
    for counts in ([[1, 2]], [[1, 2], [3]], [[0], [0]], [[], []]):
        with pytest.raises(tb.UserError, match="label_counts needs 2 equally long lists"):
            tb.topology("d_cliques", 2, label_counts=counts)
