"""Graphs of a fixed shape, such as the ring and the torus. The kernels build most of them."""

from typing import Annotated

from pydantic import Field, PositiveInt

from teleport_bench.core.absent import Absent
from teleport_bench.core.registry import TOPOLOGIES
from teleport_bench.topologies.means import complete_mixing
from teleport_bench.topologies.rounds import (
    FROM_ARRAYS,
    FROM_PAIRS,
    Topology,
    check_size,
    metropolis_hastings,
    static,
)
from teleport_kernels import Mixing
from teleport_kernels.graphs import fixed

Weight = Annotated[float, Field(gt=0, lt=1)]


@TOPOLOGIES.register("ring")
def ring(n_nodes: int, *, self_weight: Annotated[Weight | None, Absent(None)] = None) -> Topology:
    """A ring: each node averages with its two neighbours, with weights 1/3 (1/2 for two nodes).

    Args:
        n_nodes: The number of nodes.
        self_weight: Another weight of a node's own value. Its neighbours share the rest equally.
            From 1/2 on, W has no negative eigenvalue.
    """
    check_size(n_nodes, 3 * n_nodes, FROM_ARRAYS)
    return Topology(fixed.ring(n_nodes, self_weight=self_weight))


@TOPOLOGIES.register("one_peer_ring")
def one_peer_ring(n_nodes: int) -> Topology:
    """A ring whose nodes average with their left and their right neighbour in turn, weights 1/2.

    It has the links of the ring, and sends half as much. Even rounds pair the nodes (0, 1), (2, 3),
    .., and odd rounds (1, 2), (3, 4), .., (n - 1, 0). Two matchings cannot cover a ring with an odd
    n, so the link (n - 1, 0) then has a third round to itself; that rule is ours.

    Source: the name is from Wang et al. 2025, "From promise to practice".
    """
    check_size(n_nodes, 6 * n_nodes, FROM_PAIRS)
    return Topology(fixed.one_peer_ring(n_nodes))


@TOPOLOGIES.register("chain")
def chain(n_nodes: int) -> Topology:
    """A line: node i is linked to i + 1; weights 1/3 (Metropolis-Hastings)."""
    check_size(n_nodes, 3 * n_nodes, FROM_PAIRS)
    return Topology(fixed.chain(n_nodes))


@TOPOLOGIES.register("complete")
def complete(n_nodes: int) -> Topology:
    """Every node receives from every node: W = J = 11^T/n, exact averaging in one round."""
    return static(complete_mixing(n_nodes))


@TOPOLOGIES.register("star")
def star(n_nodes: int) -> Topology:
    """Node 0 is linked to all others; Metropolis-Hastings weights 1/n on the links."""
    check_size(n_nodes, 3 * n_nodes, FROM_PAIRS)
    return Topology(fixed.star(n_nodes))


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
    check_size(n_nodes, n_nodes * (1 + len(fixed.hop_lengths(n_nodes))), FROM_PAIRS)
    return Topology(fixed.hypercube(n_nodes))


@TOPOLOGIES.register("grid")
def grid(n_nodes: int) -> Topology:
    """Two-dimensional grid with borders, a x b = n as square as n allows.

    Metropolis-Hastings weights. For a prime n it is the chain.
    """
    check_size(n_nodes, 5 * n_nodes, FROM_PAIRS)
    return Topology(fixed.grid(n_nodes))


@TOPOLOGIES.register("torus")
def torus(n_nodes: int) -> Topology:
    """Two-dimensional grid that wraps around, a x b = n as square as n allows; weights 1/5.

    If a side has only one or two nodes, a node has fewer than four distinct neighbours, and gets
    Metropolis-Hastings weights. For a prime n the torus is the ring.
    """
    check_size(n_nodes, 5 * n_nodes, FROM_PAIRS)
    return Topology(fixed.torus(n_nodes))


@TOPOLOGIES.register("exponential")
def exponential(n_nodes: int) -> Topology:
    """Directed: node i receives from i + 1, i + 2, i + 4, ..; weights 1/(ceil(log2 n) + 1)."""
    check_size(n_nodes, n_nodes * (1 + len(fixed.hop_lengths(n_nodes))), FROM_ARRAYS)
    return Topology(fixed.exponential(n_nodes))


@TOPOLOGIES.register("one_peer_exponential")
def one_peer_exponential(n_nodes: int) -> Topology:
    """Directed, one peer per round: node i receives from i + 2^(t mod ceil(log2 n)), weight 1/2.

    Consensus is exact after one period if n is a power of two.
    """
    check_size(n_nodes, 2 * n_nodes, FROM_ARRAYS)
    return Topology(fixed.one_peer_exponential(n_nodes))
