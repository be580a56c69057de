"""The problem `consensus`, against powers of the mixing matrix and the loop of CHOCO-Gossip."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import teleport_bench as tb
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.problems.consensus import Consensus

RING = (np.eye(8) + np.roll(np.eye(8), 1, 0) + np.roll(np.eye(8), -1, 0)) / 3


def spec_of(**settings: Any) -> tb.RunSpec:
    usual = {"algorithm": "dsgd", "nodes": 8, "problem": "consensus", "lr": 0.0, "rounds": 20}
    return tb.RunSpec(**usual | {"precision": "float64", "eval_every": 1} | settings)


def start() -> np.ndarray:
    return Consensus().starting_vectors(seed=0, n_nodes=8).astype(np.float64)


def error_of(x: np.ndarray) -> float:
    return float(np.square(x - start().mean(0)).sum(1).mean())


def test_errors_are_those_of_powers_of_the_matrix() -> None:
    curves = tb.run(spec_of()).curves
    expected = np.array([error_of(np.linalg.matrix_power(RING, t) @ start()) for t in range(21)])
    np.testing.assert_allclose(curves["distance_rows"], expected, rtol=1e-12)
    np.testing.assert_allclose(curves["consensus"], expected, rtol=1e-12)
    np.testing.assert_allclose(curves["relative_error"], expected / expected[0], rtol=1e-12)
    assert max(curves["distance"]) < 1e-29


def test_the_one_peer_exponential_graph_averages_exactly_in_log_n_rounds() -> None:
    errors = tb.run(spec_of(topology="one_peer_exponential", rounds=3)).curves["relative_error"]
    assert errors[2] > 0.01
    assert errors[3] < 1e-30


def test_both_precisions_start_alike_and_end_at_their_own_floor() -> None:
    single, double = (
        tb.run(spec_of(precision=precision, rounds=250, eval_every=250)).curves["relative_error"]
        for precision in ("ieee", "float64")
    )
    assert single[0] == double[0] == pytest.approx(1, rel=1e-15)
    assert 1e-17 < single[1] < 1e-10
    assert double[1] < 1e-28


def test_runs_of_several_sizes_and_seeds_have_the_same_curves_together_as_alone() -> None:
    specs = [spec_of(nodes=nodes, seed=seed, rounds=4) for nodes in (1, 5, 8) for seed in (0, 1)]
    together = [record.curves for record in tb.run_fleet(specs)]
    assert together == [tb.run(spec).curves for spec in specs]
    assert together[0]["relative_error"] == [0] * 5
    assert together[2]["consensus"] != together[3]["consensus"]


def test_choco_sgd_is_choco_gossip() -> None:
    compressor = {"name": "top_k", "share": 0.2}
    method = {"name": "choco_sgd", "compressor": compressor, "consensus_lr": 0.4}
    x = start()
    copies = np.zeros_like(x)
    for _ in range(20):  # Algorithm 1 of Koloskova, Stich and Jaggi 2019
        change = x - copies
        second_largest = np.sort(np.abs(change))[:, -2:-1]
        copies += np.where(np.abs(change) >= second_largest, change, 0)
        x = x + 0.4 * (RING @ copies - copies)
    record = tb.run(spec_of(algorithm=method))
    assert record.final("distance_rows") == pytest.approx(error_of(x), rel=1e-10)


def test_byzantine_nodes_are_left_out_from_the_start() -> None:
    spec = spec_of(byzantine={"share": 0.25, "attack": "sign_flip"}, rounds=1)
    honest = start()[~spec.byzantine.nodes(0, 8)]
    assert tb.run(spec).curves["distance_rows"][0] == pytest.approx(error_of(honest))


@pytest.mark.parametrize("name", ALGORITHMS.names())
def test_every_algorithm_brings_the_nodes_together_or_is_refused(name: str) -> None:
    method = ALGORITHMS.build(ALGORITHMS.resolve(name))
    settings = {"algorithm": name, "rounds": 300, "eval_every": 300, "lr": 0.1}
    settings |= {"nodes": 9, "topology": "torus"}  # D^2 needs eigenvalues above the ring's -1/3
    settings |= {"active": 4} if method.partial_participation else {}
    if name == "choco_sgd":  # its default step is too large for one entry in ten
        settings["algorithm"] = {"name": name, "consensus_lr": 0.1}
    if method.needs_common_start or method.activation != "all":
        with pytest.raises(UserError, match="start from different models"):
            spec_of(**settings)
    else:
        before, after = tb.run(spec_of(**settings)).curves["consensus"]
        assert after < 0.01 * before


def test_weight_decay_is_refused() -> None:
    with pytest.raises(UserError, match="off their mean"):
        spec_of(weight_decay=0.1)
