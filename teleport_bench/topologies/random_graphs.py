"""Random graphs that are drawn once, and stay the same in all rounds."""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import combinations
from typing import TYPE_CHECKING, Annotated

import numpy as np
from pydantic import Field, NonNegativeInt, PositiveFloat, PositiveInt

from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import TOPOLOGIES
from teleport_bench.core.sampling import sample_distinct
from teleport_bench.core.seeds import generator
from teleport_bench.topologies.rounds import (
    FROM_ARRAYS,
    FROM_NETWORKX,
    FROM_PAIRS,
    Topology,
    check_size,
    metropolis_hastings,
    static,
)
from teleport_kernels import Mixing

if TYPE_CHECKING:
    import networkx as nx


TRIES = 100
"""The largest number of random graphs that are drawn in the search for a connected one."""

HOPELESS = 50
"""If a random graph is expected to have more isolated nodes than this, it is refused without
drawing.

A draw would be connected with a probability of at most exp(-50), and the attempts could take
minutes.
"""


def _draw_connected(n: int, seed: int | None, draw: Callable[[int], nx.Graph]) -> Topology | None:
    """Call `draw` with several seeds, and return the first connected graph, or None."""
    import networkx as nx  # takes half a second, and only random graphs need it

    graphs = (draw((seed or 0) * TRIES + attempt) for attempt in range(TRIES))
    connected = next((graph for graph in graphs if nx.is_connected(graph)), None)
    return None if connected is None else static(metropolis_hastings(n, connected.edges))


@TOPOLOGIES.register(
    "random_regular",
    hints={"period": "this graph is fixed; for a new one in each round, use dynamic_regular"},
)
def random_regular(
    n_nodes: int, *, degree: PositiveInt = 3, seed: NonNegativeInt | None = None
) -> Topology:
    """A random connected graph in which every node has `degree` neighbours.

    With at most degree + 1 nodes it is the complete graph.

    Args:
        n_nodes: The number of nodes.
        degree: The number of neighbours of each node. n times degree must be even.
        seed: The seed of the graph. By default that of the run.
    """
    check_size(n_nodes, n_nodes * (1.0 + min(degree, n_nodes - 1)), FROM_NETWORKX)
    if n_nodes <= degree + 1:
        return static(metropolis_hastings(n_nodes, combinations(range(n_nodes), 2)))
    if degree == 1:
        raise UserError(f"a graph of degree 1 on {n_nodes} nodes is not connected: set degree 2")
    if n_nodes * degree % 2:
        raise UserError(
            f"no graph on {n_nodes} nodes has degree {degree} everywhere, since nodes x degree "
            f"must be even: set degree {degree - 1} or {degree + 1}, or add a node"
        )
    import networkx as nx

    graph = _draw_connected(
        n_nodes, seed, lambda s: nx.random_regular_graph(degree, n_nodes, seed=s)
    )
    if graph is None:
        raise UserError(
            f"none of {TRIES} random graphs of degree {degree} on {n_nodes} nodes was connected: "
            "set a larger degree"
        )
    return graph


@TOPOLOGIES.register("erdos_renyi")
def erdos_renyi(
    n_nodes: int,
    *,
    p: Annotated[float, Field(gt=0, le=1)] | None = None,
    degree: PositiveFloat | None = None,
    seed: NonNegativeInt | None = None,
) -> Topology:
    """A connected random graph G(n, p), in which every pair is linked with probability p.

    Graphs are drawn until one is connected. The weights are those of Metropolis-Hastings.

    Args:
        n_nodes: The number of nodes.
        p: The probability of each link.
        degree: The mean number of neighbours, instead of p = degree / (n-1). If neither is set it
            is 2 ln n, twice the degree at which random graphs become connected.
        seed: The seed of the graph. By default that of the run.
    """
    import networkx as nx

    if p is not None and degree is not None:
        raise UserError(f"set p or the mean degree, not both, got p = {p} and degree = {degree}")
    n = n_nodes
    if p is None:
        p = min(1.0, (degree or 2 * math.log(n)) / max(n - 1, 1))
    check_size(n, n * (1 + p * (n - 1)), FROM_NETWORKX)
    expected_isolated = n * (1 - p) ** (n - 1) if n > 1 else 0.0
    safe_p = max(p, 1e-15)  # networkx divides by log(1 - p), which rounds to 0 for a smaller p
    graph = None
    if expected_isolated < HOPELESS:
        graph = _draw_connected(n, seed, lambda s: nx.fast_gnp_random_graph(n, safe_p, seed=s))
    if graph is None:
        advised = math.ceil(math.log(n)) + 3  # connected with a probability of 1 - exp(-3)
        raise UserError(
            f"none of {TRIES} random graphs with p = {p:.3g} on {n} nodes was connected, since a "
            f"node has only {p * (n - 1):.3g} neighbours on average: set degree = {advised} or more"
        )
    return graph


@TOPOLOGIES.register("k_regular_cycles")
def k_regular_cycles(
    n_nodes: int, *, cycles: PositiveInt = 2, seed: NonNegativeInt | None = None
) -> Topology:
    """A few random cycles through all nodes: two neighbours from each, with equal weights.

        W = (I + sum_c (P_c + P_c^T)) / (2 cycles + 1)      P_c steps along cycle c

    The graph is always connected, and with two or more cycles its spectral gap hardly falls with n.
    A link that two cycles share has twice the weight; each pair of cycles shares about two. With at
    most 2 cycles + 1 nodes it is the complete graph.

    Args:
        n_nodes: The number of nodes.
        cycles: The number of cycles.
        seed: The seed of the graph. By default that of the run.
    """
    n = n_nodes
    degree = 2 * cycles
    check_size(n, n * (1.0 + min(degree, n - 1)), FROM_PAIRS)
    if n <= degree + 1:
        return static(metropolis_hastings(n, combinations(range(n), 2)))
    random = np.random.default_rng(seed or 0)
    nodes = np.arange(n)
    orders = [random.permutation(n) for _ in range(cycles)]
    rows = np.concatenate([nodes, *orders])
    columns = np.concatenate([nodes, *(np.roll(cycle, 1) for cycle in orders)])
    # entry (i, j) is the number i n + j; all but the diagonal are added in both directions
    entries = np.concatenate([rows * n + columns, (columns * n + rows)[n:]])
    distinct, multiplicity = np.unique(entries, return_counts=True)
    return static(Mixing.from_edges(n, *np.divmod(distinct, n), multiplicity / (1 + degree)))


@TOPOLOGIES.register("random_digraph")
def random_digraph(
    n_nodes: int, *, out_degree: PositiveInt = 2, seed: NonNegativeInt | None = None
) -> Topology:
    """Directed: every node sends to the next one and to `out_degree` - 1 random others.

    The edges to the next node form a cycle, so the graph is strongly connected. Some nodes receive
    more messages than others, and each averages its messages and its own value with equal weights.
    So the rows of W sum to 1, but the columns do not, and repeated gossip converges to a weighted
    mean. The algorithm `sgp` corrects that.

    Args:
        n_nodes: The number of nodes.
        out_degree: The number of nodes to which each node sends. At most n - 1 are used.
        seed: The seed of the graph. By default that of the run.
    """
    n = n_nodes
    degree = min(out_degree, n_nodes - 1)
    check_size(n, n * (1 + degree), FROM_ARRAYS)
    random = generator(seed or 0, "random_digraph", nodes=n, out_degree=degree)
    nodes = np.arange(n)
    hops = np.zeros((n, 1 + degree), dtype=np.int64)  # itself, the next node, and others
    if degree:
        hops[:, 1] = 1
    if degree > 1:
        hops[:, 2:] = 2 + sample_distinct(random, n - 2, degree - 1, n)
    receiver = (nodes[:, None] + hops).ravel() % n
    n_received = np.bincount(receiver, minlength=n)
    W = Mixing.from_edges(n, receiver, nodes.repeat(1 + degree), 1 / n_received[receiver])
    return Topology([W], balanced=bool((n_received == 1 + degree).all()))


@TOPOLOGIES.register("equi_static")
def equi_static(
    n_nodes: int, *, degree: PositiveInt | None = None, seed: NonNegativeInt | None = None
) -> Topology:
    """Directed, random: node i receives from i + a for `degree` shifts a (default: ceil(log2 n)).

    W is the mean over the shifts a of I/n + (n-1)/n P_a, where P_a is the permutation i <- i + a
    mod n. The shifts are uniform in 1..n-1, and the weights of equal ones add up. All are drawn
    again until the graph is connected and, with several shifts, not periodic (for example
    bipartite). W is doubly stochastic. If nothing is drawn again, E[W] = J and, for M shifts,

        E ||W x - J x||^2 = (n-2) / (n M) ||x - J x||^2 < 1/M ||x - J x||^2

    Source: D-EquiStatic of Song et al. 2022. We derived the equality from E[P_a] = (n J - I)/(n-1).

    Args:
        n_nodes: The number of nodes.
        degree: The number M of shifts; ceil(log2 n) by default.
        seed: The seed of the graph. By default that of the run.
    """
    n = n_nodes
    random = np.random.default_rng(seed or 0)
    if n == 1:
        return static(Mixing.identity(1))
    check_size(n, degree or 0)
    shifts = np.zeros(degree or (n - 1).bit_length(), dtype=np.int64)
    while not _is_connected_and_aperiodic(n, shifts.tolist()):
        shifts = random.integers(1, n, size=len(shifts))
    # The offset 0 is a node's own value. A shift that was drawn twice gets twice the weight.
    offset, multiplicity = np.unique(np.append(0, shifts), return_counts=True)
    check_size(n, n * len(offset))
    weight = multiplicity * (n - 1) / (n * len(shifts))
    weight[0] = 1 / n
    nodes = np.arange(n)
    row = nodes.repeat(len(offset))
    col = (nodes[:, None] + offset).ravel() % n
    return static(Mixing.from_edges(n, row, col, np.tile(weight, n)))


def _is_connected_and_aperiodic(n: int, shifts: list[int]) -> bool:
    """Whether the graph of these shifts is connected, and aperiodic if such a graph exists.

    If all shifts are equal modulo a divisor d of n, values circle through d groups of nodes, and
    only the weight 1/n of a node's own value mixes the groups.
    """
    if len(shifts) == 1 or n == 2:
        return math.gcd(n, *shifts) == 1
    return math.gcd(n, *(shift - shifts[0] for shift in shifts)) == 1
