"""Moshpit SGD: exact averaging on a full grid, and the costs of all-reduces in groups."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import teleport_bench as tb
from teleport_bench.core.errors import ComponentError
from teleport_bench.topologies.groups import groups_of

DIM = 12
VECTOR = 4 * DIM


def spec(nodes: int, group_size: int | None = None, **settings: Any) -> tb.RunSpec:
    algorithm = {"name": "moshpit", "group_size": group_size}
    defaults = {"problem": {"name": "quadratic", "dim": DIM}, "lr": 0.1, "rounds": 6}
    return tb.RunSpec(algorithm=algorithm, nodes=nodes, eval_every=1, **defaults | settings)


@pytest.mark.parametrize(("nodes", "size", "axes"), [(25, None, 2), (27, 3, 3), (8, 4, 2)])
def test_a_full_grid_has_the_exact_mean_after_one_round_for_each_axis(
    nodes: int, size: int | None, axes: int
) -> None:
    run = spec(nodes, size, problem="consensus", precision="float64")
    error = tb.run(run).curves["distance_rows"]
    assert error[axes - 1] > 0.01 * error[0]
    assert error[axes] < 1e-25 * error[0]


@pytest.mark.parametrize("settings", [{}, {"away": {"share": 0.2, "spell": 2}}], ids=str)
@pytest.mark.parametrize("nodes", [5, 10, 23])
def test_other_grids_and_absent_nodes_converge_to_it(nodes: int, settings: dict[str, Any]) -> None:
    run = spec(nodes, problem="consensus", precision="float64", rounds=100, **settings)
    error = tb.run(run).curves["distance_rows"]
    assert error[-1] < 1e-15 * error[0]


def test_four_groups_of_four_reduce_at_the_same_time() -> None:
    """A ring of four has 6 steps, in each of which every node sends a quarter of the vector."""
    run = spec(16)
    assert np.diff(tb.run(run).curves["bytes_total"]).tolist() == [4 * 6 * VECTOR] * 6
    costs = tb.simulate(
        run, tb.Network(all_reduce="ring", compute=10, latency=1, upload=VECTOR / 8), [1, 6]
    )
    assert costs.time.tolist() == [10 + 6 * (1 + 2), 6 * 28]
    assert costs.busiest_bytes.tolist() == [6 * VECTOR / 4, 36 * VECTOR / 4]
    halving = tb.Network(compute=0, latency=1, all_reduce="halving")
    assert tb.simulate(run, halving, [1]).time == [4]


def test_groups_of_unequal_size() -> None:
    """Seven nodes form lines of 3, 3 and 1, and then of 3, 2 and 2."""
    costs = tb.simulate(spec(7), tb.Network(all_reduce="ring", compute=0, latency=1), [1, 2])
    assert costs.total_bytes.tolist() == [(4 + 4) * VECTOR, (8 + 4 + 2 + 2) * VECTOR]
    assert costs.time.tolist() == [4, 8]


def test_without_barriers_a_slow_node_only_delays_its_own_group() -> None:
    """The group that is early in one round does not wait for the stragglers of another."""
    stragglers = {"share": 0.05, "factor": 20}
    barriers, free = (
        tb.simulate(spec(16, rounds=200), tb.Network(stragglers=stragglers, mode=mode)).time[-1]
        for mode in ("synchronous", "barrier_free")
    )
    assert free < 0.95 * barriers


@pytest.mark.parametrize("name", ["ring", "star", "one_peer_exponential"])
def test_other_matrices_are_not_counted_as_groups(name: str) -> None:
    with pytest.raises(ComponentError, match="must average disjoint groups"):
        groups_of(tb.topology(name, 8).mixing(0))
