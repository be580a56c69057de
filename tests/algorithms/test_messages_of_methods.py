"""What ProxSkip, SCAFFOLD, Momentum Tracking and their like send, and what they refuse."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import teleport_bench as tb
from teleport_bench.analysis.simulate import simulate

NODES, DIM = 8, 7
VECTOR = 4 * DIM
PROBLEM = {"name": "quadratic", "dim": DIM, "zeta2": 2.0, "sigma2": 0.0, "mu": 0.3}
TWO_TREES = {"algorithm": {"name": "relaysgd", "trees": 2}, "topology": "double_binary_trees"}


def spec(algorithm: Any, **settings: Any) -> tb.RunSpec:
    defaults = {"nodes": NODES, "problem": PROBLEM, "lr": 0.1, "rounds": 3, "eval_every": 1}
    return tb.RunSpec.model_validate({"algorithm": algorithm} | defaults | settings)


def bytes_by_round(run: tb.RunSpec) -> list[int]:
    """Return the recorded bytes of each round, which the simulated network must count too."""
    total = tb.run(run).curves["bytes_total"]
    assert simulate(run, tb.Network()).total_bytes.tolist() == total
    return list(np.diff(total))


@pytest.mark.parametrize(
    ("algorithm", "vectors"),
    [
        ("extra", [16, 16, 16]),
        ("nids", [0, 16, 16]),
        ("momentum_tracking", [2 * 7 + 32, 32, 32]),
        ({"name": "momentum_tracking", "initial": "zero"}, [32, 32, 32]),
        ("scaffold", [3 * 8, 4 * 8, 4 * 8]),  # the nodes already have the initial model
        ({"name": "scaffold", "sampled": 3}, [3 * 3, 4 * 3, 4 * 3]),
        ({"name": "epidemic", "out_degree": 3, "local_steps": 5}, [24, 24, 24]),
    ],
    ids=str,
)
def test_vectors_of_a_round_on_a_ring_of_eight(algorithm: Any, vectors: list[int]) -> None:
    assert bytes_by_round(spec(algorithm)) == [VECTOR * count for count in vectors]


def test_proxskip_that_always_gossips_is_exact_diffusion() -> None:
    settings = {"topology": "ring", "rounds": 30, "precision": "float64"}
    always = tb.run(spec({"name": "proxskip", "probability": 1.0}, **settings)).curves
    diffusion = tb.run(spec("exact_diffusion", **settings)).curves
    for metric in ("distance_rows", "consensus"):
        assert always[metric] == pytest.approx(diffusion[metric], rel=1e-9)


def test_proxskip_only_sends_in_a_fraction_p_of_the_rounds() -> None:
    rounds, p = 640, 0.2
    sent = bytes_by_round(spec({"name": "proxskip", "probability": p}, rounds=rounds))
    assert set(sent) == {0, 16 * VECTOR}
    assert abs(np.count_nonzero(sent) - p * rounds) < 5 * np.sqrt(rounds * p * (1 - p))


def test_scaffold_only_counts_the_gradients_of_sampled_nodes() -> None:
    record = tb.run(spec({"name": "scaffold", "sampled": 3, "local_steps": 5}))
    assert record.curves["gradients"] == [0, 15, 30, 45]


def test_two_trees_share_the_load_of_one() -> None:
    """An inner node has three neighbours in one tree and one in the other (Vogels et al. 2021)."""
    problem = PROBLEM | {"dim": 6}
    one = spec("relaysgd", topology={"name": "tree", "stem": True}, problem=problem)
    two = spec(**TWO_TREES, problem=problem)
    assert bytes_by_round(one) == bytes_by_round(two) == [2 * 7 * 24] * 3
    busiest = [simulate(run, tb.Network(), [1]).busiest_bytes[0] for run in (one, two)]
    assert busiest == [3 * 24, 2 * 24]


@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": "proxskip", "topology": "complete"},
        {"algorithm": "proxskip", "topology": "ring"},
        {"algorithm": {"name": "scaffold", "sampled": 3}},
        TWO_TREES,
    ],
    ids=str,
)
def test_all_nodes_reach_the_minimum_of_heterogeneous_functions(settings: dict[str, Any]) -> None:
    record = tb.run(spec(**settings, lr=0.2, rounds=800, eval_every=800))
    assert record.final("distance_rows") < 1e-9


@pytest.mark.parametrize("name", ["extra", "nids", "proxskip", "momentum_tracking", "scaffold"])
@pytest.mark.parametrize(
    "condition", [{"message_loss": 0.1}, {"noise": 0.1}, {"away": {"share": 0.2, "spell": 3}}]
)
def test_conditions_that_would_spoil_the_correction_are_refused(
    name: str, condition: dict[str, Any]
) -> None:
    with pytest.raises(tb.UserError, match=f"{name} .*: remove"):
        spec(name, **condition)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"algorithm": "extra", "topology": "base"}, "needs the same links in every round"),
        (TWO_TREES | {"topology": "one_peer_exponential"}, 'set topology = "double_binary_trees"'),
        (TWO_TREES | {"algorithm": "relaysgd"}, "set algorithm = .* trees = 2"),
    ],
)
def test_unsuitable_graphs_are_refused(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(tb.UserError, match=message):
        spec(**settings)


def test_added_options_are_not_part_of_ids_at_their_defaults() -> None:
    assert spec("epidemic").algorithm == {"name": "epidemic", "out_degree": 2, "period": None}
    assert spec("relaysgd").algorithm == {"name": "relaysgd"}
    assert spec("dsgd").topology == {"name": "ring"}
    assert spec("dsgd", topology="tree").topology == {"name": "tree", "branching": 2}
