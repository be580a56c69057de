"""Accelerated gossip: the rate of Chebyshev's polynomial, and the costs of its gossips."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import teleport_bench as tb


def spec(gossips: int, **settings: Any) -> tb.RunSpec:
    algorithm = {"name": "accelerated_gossip", "gossips": gossips}
    defaults = {"problem": "consensus", "precision": "float64", "lr": 0.1, "rounds": 1}
    return tb.RunSpec(algorithm=algorithm, eval_every=1, **defaults | settings)


@pytest.mark.parametrize(("nodes", "gossips"), [(16, 1), (16, 5), (64, 20), (64, 60)])
def test_a_round_contracts_at_the_rate_of_the_root_of_the_gap(nodes: int, gossips: int) -> None:
    """On an even ring the eigenvalues of I - W are 4/3 sin^2(pi j / n). The bound is tight."""
    root_of_gap = np.sin(np.pi / nodes)
    c = ((1 - root_of_gap) / (1 + root_of_gap)) ** gossips
    bound = (2 * c / (1 + c**2)) ** 2
    before, after = tb.run(spec(gossips, nodes=nodes)).curves["distance_rows"]
    assert 0.3 * bound < after / before <= bound * (1 + 1e-6)


def test_it_is_far_ahead_of_as_many_plain_gossips() -> None:
    accelerated = tb.run(spec(20, nodes=64, rounds=10))
    plain = tb.run(spec(1, nodes=64, rounds=200).varied(algorithm={"name": "dsgd"}))
    assert accelerated.final("bytes_total") == plain.final("bytes_total")
    assert accelerated.final("distance_rows") < 1e-8 * plain.final("distance_rows")


def test_each_run_of_a_fleet_has_the_weights_of_its_own_graph() -> None:
    graphs = [("ring", 12), ("star", 5), ("complete", 4), ("ring", 2)]
    runs = [spec(3, topology=name, nodes=n, problem="quadratic", rounds=5) for name, n in graphs]
    for run, record in zip(runs, tb.run_fleet(runs), strict=True):
        assert record.made.fleet["runs"] == len(runs)
        assert record.curves["distance_rows"] == pytest.approx(tb.run(run).curves["distance_rows"])


def test_each_gossip_takes_a_latency_and_a_vector_on_each_link() -> None:
    run = spec(5, nodes=8, problem={"name": "quadratic", "dim": 3}, precision="ieee")
    assert tb.run(run).final("bytes_total") == 5 * 16 * 12
    assert tb.simulate(run, tb.Network(compute=10, latency=1), [1]).time == [15]
