"""Graphs of a fixed shape, such as the ring and the torus."""

import math
from typing import Annotated

import numpy as np
from pydantic import Field, PositiveInt

from teleport_bench.core.absent import Absent
from teleport_bench.core.registry import TOPOLOGIES
from teleport_bench.topologies.means import complete_mixing
from teleport_bench.topologies.rounds import (
    FROM_PAIRS,
    Topology,
    check_size,
    circulant,
    metropolis_hastings,
    static,
)
from teleport_kernels import Mixing

Weight = Annotated[float, Field(gt=0, lt=1)]


@TOPOLOGIES.register("ring")
def ring(n_nodes: int, *, self_weight: Annotated[Weight | None, Absent(None)] = None) -> Topology:
    """A ring: each node averages with its two neighbours, with weights 1/3 (1/2 for two nodes).

    Args:
        n_nodes: The number of nodes.
        self_weight: Another weight of a node's own value. Its neighbours share the rest equally.
            From 1/2 on, W has no negative eigenvalue.
    """
    W = circulant(n_nodes, [-1, 1])
    if self_weight is None or n_nodes == 1:
        return static(W)
    neighbour_weight = (1 - self_weight) / min(2, n_nodes - 1)
    weights = np.where(W.rows == W.indices, self_weight, neighbour_weight)
    return static(Mixing.from_edges(n_nodes, W.rows, W.indices, weights))


@TOPOLOGIES.register("one_peer_ring")
def one_peer_ring(n_nodes: int) -> Topology:
    """A ring whose nodes average with their left and their right neighbour in turn, weights 1/2.

    It has the links of the ring, and sends half as much. Even rounds pair the nodes (0, 1), (2, 3),
    .., and odd rounds (1, 2), (3, 4), .., (n - 1, 0). Two matchings cannot cover a ring with an odd
    n, so the link (n - 1, 0) then has a third round to itself; that rule is ours.

    Source: the name is from Wang et al. 2025, "From promise to practice".
    """
    if n_nodes <= 2:
        return static(circulant(n_nodes, [-1, 1]))
    check_size(n_nodes, 6 * n_nodes, FROM_PAIRS)
    links = [(i, (i + 1) % n_nodes) for i in range(n_nodes)]
    matchings = [links[::2], links[1::2]]
    if n_nodes % 2:
        matchings.append([matchings[0].pop()])
    return Topology([metropolis_hastings(n_nodes, pairs) for pairs in matchings])


@TOPOLOGIES.register("chain")
def chain(n_nodes: int) -> Topology:
    """A line: node i is linked to i + 1; weights 1/3 (Metropolis-Hastings)."""
    check_size(n_nodes, 3 * n_nodes, FROM_PAIRS)
    return static(metropolis_hastings(n_nodes, ((i, i + 1) for i in range(n_nodes - 1))))


@TOPOLOGIES.register("complete")
def complete(n_nodes: int) -> Topology:
    """Every node receives from every node: W = J = 11^T/n, exact averaging in one round."""
    return static(complete_mixing(n_nodes))


@TOPOLOGIES.register("star")
def star(n_nodes: int) -> Topology:
    """Node 0 is linked to all others; Metropolis-Hastings weights 1/n on the links."""
    check_size(n_nodes, 3 * n_nodes, FROM_PAIRS)
    return static(metropolis_hastings(n_nodes, ((0, i) for i in range(1, n_nodes))))


@TOPOLOGIES.register("tree")
def tree(
    n_nodes: int, *, branching: PositiveInt = 2, stem: Annotated[bool, Absent(False)] = False
) -> Topology:
    """A tree with node 0 as its root, and Metropolis-Hastings weights.

    Levels are filled one after the other: the parent of node i is (i - 1) // branching.

    Args:
        n_nodes: The number of nodes.
        branching: The largest number of children of a node.
        stem: Whether node 0 has node 1 as its only child, below which the levels are filled. This
            is the binary tree of Vogels et al. 2021 and 2022.
    """
    check_size(n_nodes, 3 * n_nodes, FROM_PAIRS)
    shift = branching - 2 if stem else -1
    links = (((i + shift) // branching, i) for i in range(1, n_nodes))
    return static(metropolis_hastings(n_nodes, links))


@TOPOLOGIES.register("double_binary_trees")
def double_binary_trees(n_nodes: int) -> Topology:
    """Two binary trees, in which the inner nodes of one are leaves of the other.

    In the first tree the parent of node i is i // 2. The second is the same with the nodes numbered
    backwards. Gossip uses them in alternate rounds, with Metropolis-Hastings weights. `relaysgd`
    with `trees = 2` uses both in every round, each for half of the parameters.

    Source: Vogels et al. 2021, after Sanders, Speck and Traeff 2009.
    """
    if n_nodes == 1:
        return static(Mixing.identity(1))
    check_size(n_nodes, 3 * n_nodes, FROM_PAIRS)
    last = n_nodes - 1
    links = [(i // 2, i) for i in range(1, n_nodes)]
    mirrored = [(last - parent, last - child) for parent, child in links]
    return Topology([metropolis_hastings(n_nodes, links), metropolis_hastings(n_nodes, mirrored)])


@TOPOLOGIES.register("hypercube")
def hypercube(n_nodes: int) -> Topology:
    """Nodes are linked if their numbers differ in one bit; weights 1/(log2 n + 1).

    If n is no power of two, the cube lacks the nodes from n on. It is still connected, and has
    Metropolis-Hastings weights.
    """
    bits = _hop_lengths(n_nodes)
    check_size(n_nodes, n_nodes * (1 + len(bits)), FROM_PAIRS)
    links = ((i - bit, i) for i in range(n_nodes) for bit in bits if i & bit)
    return static(metropolis_hastings(n_nodes, links))


@TOPOLOGIES.register("grid")
def grid(n_nodes: int) -> Topology:
    """Two-dimensional grid with borders, a x b = n as square as n allows.

    Metropolis-Hastings weights. For a prime n it is the chain.
    """
    check_size(n_nodes, 5 * n_nodes, FROM_PAIRS)
    _, width = sides(n_nodes)
    across = ((i, i + 1) for i in range(n_nodes) if (i + 1) % width)
    down = ((i, i + width) for i in range(n_nodes - width))
    return static(metropolis_hastings(n_nodes, (*across, *down)))


@TOPOLOGIES.register("torus")
def torus(n_nodes: int) -> Topology:
    """Two-dimensional grid that wraps around, a x b = n as square as n allows; weights 1/5.

    If a side has only one or two nodes, a node has fewer than four distinct neighbours, and gets
    Metropolis-Hastings weights. For a prime n the torus is the ring.
    """
    check_size(n_nodes, 5 * n_nodes, FROM_PAIRS)
    height, width = sides(n_nodes)
    edges = [
        (row * width + column, neighbour)
        for row in range(height)
        for column in range(width)
        for neighbour in ((row + 1) % height * width + column, row * width + (column + 1) % width)
    ]
    return static(metropolis_hastings(n_nodes, edges))


def sides(n: int) -> tuple[int, int]:
    """Return a <= b with a x b = n, as close to each other as n allows."""
    a = next(d for d in range(math.isqrt(n), 0, -1) if n % d == 0)
    return a, n // a


def _hop_lengths(n: int) -> list[int]:
    """Return the powers of two below n: 1, 2, 4, ..."""
    return [2**j for j in range((n - 1).bit_length())]


@TOPOLOGIES.register("exponential")
def exponential(n_nodes: int) -> Topology:
    """Directed: node i receives from i + 1, i + 2, i + 4, ..; weights 1/(ceil(log2 n) + 1)."""
    return static(circulant(n_nodes, _hop_lengths(n_nodes)))


@TOPOLOGIES.register("one_peer_exponential")
def one_peer_exponential(n_nodes: int) -> Topology:
    """Directed, one peer per round: node i receives from i + 2^(t mod ceil(log2 n)), weight 1/2.

    Consensus is exact after one period if n is a power of two.
    """
    return Topology([circulant(n_nodes, [hop]) for hop in _hop_lengths(n_nodes) or [0]])
