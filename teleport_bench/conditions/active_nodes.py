"""Draws the active nodes of each round: the nodes that hold the models."""

from __future__ import annotations

from typing import Literal

import numpy as np
from numpy.typing import NDArray

from teleport_bench.core.sampling import sample_distinct
from teleport_bench.core.seeds import BLOCK, generator


def draw_holders(
    activation: Literal["all", "uniform"],
    seed: int,
    n_nodes: int,
    n_active: int,
    block: int,
    share: tuple[int, int] | None = None,
    absence: NDArray[np.int32] | None = None,
) -> NDArray[np.int64]:
    """Draw the active nodes for a block of 64 rounds, one for each of the k models.

    Args:
        activation: "all" keeps model a at node a; "uniform" samples distinct nodes in every round.
        seed: The seed of the run.
        n_nodes: The number of nodes, n.
        n_active: The number of models, k.
        block: The index of the block of `BLOCK` rounds.
        share: A pair (first, among), to sample `among` nodes and use k of them from position
            `first` on. Runs with disjoint positions never use the same node in a round.
        absence: The number of rounds until each node is back, shape (rounds, n). If given, only
            nodes that are present (0) are sampled.

    Returns:
        Node indices of shape (rounds, k).
    """
    if activation == "all":
        return np.broadcast_to(np.arange(n_active), (BLOCK, n_active))
    # Runs that share a network draw the same set of nodes, and each uses its own part of it.
    first, among = share or (0, n_active)
    rng = generator(seed, "active", nodes=n_nodes, active=among, block=block)
    if absence is None:
        drawn = sample_distinct(rng, n_nodes, among, BLOCK)
    else:
        rounds = np.arange(block * BLOCK, (block + 1) * BLOCK) % len(absence)
        drawn = np.stack([_sample_present(rng, absence[t], among) for t in rounds])
    return drawn[:, first : first + n_active]


def _sample_present(
    rng: np.random.Generator, absence: NDArray[np.int32], k: int
) -> NDArray[np.int64]:
    """Sample k present nodes. If too few are present, take the k that return soonest."""
    present: NDArray[np.int64] = np.flatnonzero(absence == 0)
    if len(present) < k:
        present = np.argsort(absence, kind="stable")[:k]
    drawn: NDArray[np.int64] = present[sample_distinct(rng, len(present), k, 1)[0]]
    return drawn
