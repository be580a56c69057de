"""Graphs that reach exact consensus in finitely many rounds. The kernels build them."""

from __future__ import annotations

import math
from collections.abc import Callable

from pydantic import PositiveInt

from teleport_bench.core.registry import TOPOLOGIES
from teleport_bench.topologies.rounds import Topology, as_user_error, check_size
from teleport_kernels import Mixing
from teleport_kernels.graphs import base_graphs


@TOPOLOGIES.register("hyper_hypercube")
def hyper_hypercube(n_nodes: int, *, degree: PositiveInt = 1) -> Topology:
    """A sequence of graphs that averages exactly, if n has no prime factor above degree + 1.

    Write n = n_1 .. n_L with factors of at most degree + 1, and number the nodes in this mixed
    radix. In round l, each n_l nodes that differ only in digit l average their values. With degree
    1 this is a hypercube that uses one dimension in each round.

    Source: Takezawa et al. 2023, Algorithm 1.

    Args:
        n_nodes: The number of nodes.
        degree: The largest number of neighbours of a node in a round.
    """
    return _build(base_graphs.hyper_hypercube, n_nodes, degree)


@TOPOLOGIES.register("simple_base")
def simple_base(n_nodes: int, *, degree: PositiveInt = 1) -> Topology:
    """A sequence of undirected graphs of small degree that averages exactly, for every n.

    The nodes are cut into blocks by the digits of n in base degree + 1. Each block first averages
    within itself, and then passes its average on to the later blocks.

    Source: Takezawa et al. 2023, Algorithm 2.

    Args:
        n_nodes: The number of nodes.
        degree: The largest number of neighbours of a node in a round.
    """
    return _build(base_graphs.simple_base, n_nodes, degree)


@TOPOLOGIES.register("base")
def base(n_nodes: int, *, degree: PositiveInt = 1) -> Topology:
    """The base graph: a sequence that averages exactly for every n, in few rounds.

    Write n = P Q, where P has the prime factors up to degree + 1 and Q has the others. Each of P
    groups of Q nodes runs a simple base graph, and then hyper-hypercubes average across the groups.
    If the simple base graph on all n nodes has a shorter period, it is used instead.

    The names "base-2", "base-3" and so on choose the Base-N graph of papers, with `degree` N - 1.

    Source: Takezawa et al. 2023, Algorithm 3.

    Args:
        n_nodes: The number of nodes.
        degree: The largest number of neighbours of a node in a round.
    """
    return _build(base_graphs.base, n_nodes, degree)


def _build(graph: Callable[..., list[Mixing]], n: int, degree: int) -> Topology:
    """Build a graph if its rounds fit: each has two entries of 48 bytes for most nodes."""
    check_size(n, n, 2 * 48 * int(math.log(n, degree + 1)))
    with as_user_error():
        return Topology(graph(n, degree=degree))
