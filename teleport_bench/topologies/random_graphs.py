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
from teleport_bench.core.seeds import generator, sample_distinct
from teleport_bench.topologies.rounds import Topology, check_size, metropolis_hastings, static
from teleport_kernels import Mixing

if TYPE_CHECKING:
    import networkx as nx


TRIES = 100  # number of graphs that are drawn to find a connected one

HOPELESS = 50
"""Mean number of isolated nodes above which no graph is drawn, since it could take minutes: by the
law of rare events there is none with a probability of exp(-50)."""


def _connected(n: int, seed: int | None, draw: Callable[[int], nx.Graph]) -> Topology | None:
    """Return the first connected graph that `draw` makes of a seed, or None if there is none."""
    import networkx as nx  # takes half a second, and only random graphs need it

    graphs = (draw((seed or 0) * TRIES + attempt) for attempt in range(TRIES))
    found = next((graph for graph in graphs if nx.is_connected(graph)), None)
    return None if found is None else static(metropolis_hastings(n, found.edges))


@TOPOLOGIES.register("random_regular")
def random_regular(
    n_nodes: int, *, degree: PositiveInt = 3, seed: NonNegativeInt | None = None
) -> Topology:
    """A random connected graph in which every node has `degree` neighbours.

    Up to degree + 1 nodes it is the complete graph. seed: None uses the seed of the run.
    """
    check_size(n_nodes, n_nodes * (1.0 + min(degree, n_nodes - 1)))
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

    found = _connected(n_nodes, seed, lambda s: nx.random_regular_graph(degree, n_nodes, seed=s))
    if found is None:
        raise UserError(
            f"none of {TRIES} random graphs of degree {degree} on {n_nodes} nodes was connected: "
            "set a larger degree"
        )
    return found


@TOPOLOGIES.register("erdos_renyi")
def erdos_renyi(
    n_nodes: int,
    *,
    p: Annotated[float, Field(gt=0, le=1)] | None = None,
    degree: PositiveFloat | None = None,
    seed: NonNegativeInt | None = None,
) -> Topology:
    """A connected random graph G(n, p), in which every pair is linked with probability p.

    degree: the mean number of neighbours, in place of p: p = degree / (n-1), at most 1. The default
    is 2 ln n, twice the degree at which random graphs are connected. Metropolis-Hastings weights.
    seed: None uses the seed of the run.
    """
    import networkx as nx

    if p is not None and degree is not None:
        raise UserError(f"set p or the mean degree, not both, got p = {p} and degree = {degree}")
    n = n_nodes
    if p is None:
        p = min(1.0, (degree or 2 * math.log(n)) / max(n - 1, 1))
    check_size(n, n * (1 + p * (n - 1)))
    lonely = n * (1 - p) ** (n - 1) if n > 1 else 0.0
    least = max(p, 1e-15)  # networkx divides by log(1 - p), which is 0 for less
    found = None
    if lonely < HOPELESS:
        found = _connected(n, seed, lambda s: nx.fast_gnp_random_graph(n, least, seed=s))
    if found is None:
        enough = math.ceil(math.log(n)) + 3  # connected with a probability of 1 - exp(-3)
        raise UserError(
            f"none of {TRIES} random graphs with p = {p:.3g} on {n} nodes was connected, since a "
            f"node has only {p * (n - 1):.3g} neighbours on average: set degree = {enough} or more"
        )
    return found


@TOPOLOGIES.register("k_regular_cycles")
def k_regular_cycles(
    n_nodes: int, *, cycles: PositiveInt = 2, seed: NonNegativeInt | None = None
) -> Topology:
    """A few random cycles through all nodes: two neighbours from each, with equal weights.

    W = (I + sum_c (P_c + P_c^T)) / (2 cycles + 1), P_c the permutation that steps along cycle c.
    The graph is always connected, and with two cycles or more its spectral gap hardly falls with n.
    A link that two cycles share (about 2 for each pair of cycles) has twice the weight. Up to
    2 cycles + 1 nodes it is the complete graph. seed: None uses the seed of the run.
    """
    n, degree = n_nodes, 2 * cycles
    check_size(n, n * (1.0 + min(degree, n - 1)))
    if n <= degree + 1:
        return static(metropolis_hastings(n, combinations(range(n), 2)))
    random, every = np.random.default_rng(seed or 0), np.arange(n)
    order = [random.permutation(n) for _ in range(cycles)]
    one = np.concatenate([every, *order])
    other = np.concatenate([every, *(np.roll(cycle, 1) for cycle in order)])
    both = np.concatenate([one * n + other, (other * n + one)[n:]])
    entry, times = np.unique(both, return_counts=True)
    return static(Mixing.from_edges(n, *np.divmod(entry, n), times / (1 + degree)))


@TOPOLOGIES.register("random_digraph")
def random_digraph(
    n_nodes: int, *, out_degree: PositiveInt = 2, seed: NonNegativeInt | None = None
) -> Topology:
    """Directed: every node sends to the next one and to `out_degree` - 1 random others.

    The graph is strongly connected, since the first edges are a cycle. All send to the same number
    of nodes, but some receive more messages than others. A node averages its messages and its own
    value with equal weights: rows of W sum to 1, columns do not, so that after repeated gossip some
    nodes have a larger part in the common value. `sgp` corrects that. seed: None uses the seed of
    the run.
    """
    n, degree = n_nodes, min(out_degree, n_nodes - 1)
    check_size(n, n * (1 + degree))
    random = generator(seed or 0, "random_digraph", nodes=n, out_degree=degree)
    every = np.arange(n)
    hops = np.zeros((n, 1 + degree), dtype=np.int64)  # itself, the next node, and others
    if degree:
        hops[:, 1] = 1
        hops[:, 2:] = 2 + sample_distinct(random, n - 2, degree - 1, n) if degree > 1 else 0
    receiver = (every[:, None] + hops).ravel() % n
    heard = np.bincount(receiver, minlength=n)
    W = Mixing.from_edges(n, receiver, every.repeat(1 + degree), 1 / heard[receiver])
    return Topology([W], balanced=bool((heard == 1 + degree).all()))


@TOPOLOGIES.register("equi_static")
def equi_static(
    n_nodes: int, *, degree: PositiveInt | None = None, seed: NonNegativeInt | None = None
) -> Topology:
    """Directed, random: node i receives from i + a for `degree` shifts a (default: ceil(log2 n)).

    W = mean over the shifts a of I/n + (n-1)/n P_a, P_a the permutation i <- i + a mod n. Shifts
    are uniform in 1..n-1. Equal shifts are possible, and their weights add up; all are drawn again
    until the graph is connected and, with several shifts, not periodic (for example bipartite). W
    is doubly stochastic, E[W] = J, and if nothing is drawn again

        E ||W x - J x||^2 = (n-2) / (n M) ||x - J x||^2 < 1/M ||x - J x||^2,  M = degree.

    seed: None uses the seed of the run. Source: D-EquiStatic, Song et al. 2022; the equality is
    derived from E[P_a] = (n J - I)/(n-1).
    """
    n, random = n_nodes, np.random.default_rng(seed or 0)
    if n == 1:
        return static(Mixing.identity(1))
    check_size(n, degree or 0)
    shifts = np.zeros(degree or (n - 1).bit_length(), dtype=np.int64)
    while not _shifts_mix(n, shifts.tolist()):
        shifts = random.integers(1, n, size=len(shifts))
    offset, times = np.unique(np.append(0, shifts), return_counts=True)
    check_size(n, n * len(offset))
    weight = times * (n - 1) / (n * len(shifts))
    weight[0] = 1 / n
    every = np.arange(n)
    row, col = every.repeat(len(offset)), (every[:, None] + offset).ravel() % n
    return static(Mixing.from_edges(n, row, col, np.tile(weight, n)))


def _shifts_mix(n: int, shifts: list[int]) -> bool:
    """Whether the graph of these shifts is connected, and aperiodic if such a graph exists.

    If all shifts are equal modulo a divisor d of n, values circle through d groups of nodes, and
    only the weight 1/n of a node's own value mixes the groups.
    """
    if len(shifts) == 1 or n == 2:
        return math.gcd(n, *shifts) == 1
    return math.gcd(n, *(shift - shifts[0] for shift in shifts)) == 1
