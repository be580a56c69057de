"""D-Cliques: cliques whose labels together resemble those of all nodes, with few links between."""

from __future__ import annotations

import itertools
from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from pydantic import Field, NonNegativeInt, PositiveInt

from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import TOPOLOGIES
from teleport_bench.core.seeds import generator
from teleport_bench.topologies.rounds import (
    FROM_PAIRS,
    Floats,
    Ints,
    Topology,
    check_size,
    metropolis_hastings,
)

Between = Literal["complete", "ring"]
Swaps = Annotated[int, Field(ge=0, le=10**6)]


@dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class Cliques(Topology):
    """A static graph whose nodes are divided into cliques."""

    clique: Ints
    """The number of each node's clique, (n,)."""


@TOPOLOGIES.register("d_cliques")
def d_cliques(
    n_nodes: int,
    *,
    clique_size: PositiveInt = 10,
    between: Between = "complete",
    swaps: Swaps = 1000,
    seed: NonNegativeInt | None = None,
    label_counts: list[list[NonNegativeInt]] | None = None,
) -> Cliques:
    """Cliques in which the classes are about as frequent as in all data, and single links between.

    The skew of a clique is the sum over the classes of |its share of the class - that of all
    nodes|. Cliques begin at random. Each step of Greedy Swap takes two random cliques, and makes
    one of the swaps of two nodes that lower their total skew. A link between cliques joins those of
    their nodes that have the fewest so far. The weights are those of Metropolis-Hastings. If the
    data have no classes, the cliques stay random.

    Source: Bellet, Kermarrec and Lavoie 2021, https://arxiv.org/abs/2104.07365. The algorithm
    `d_cliques` adds their Clique Averaging.

    Args:
        n_nodes: The number of nodes.
        clique_size: The most nodes in a clique. We make the sizes as equal as possible.
        between: Which cliques are linked: all pairs, or the neighbours in a ring.
        swaps: The number of steps of Greedy Swap.
        seed: The seed of the cliques. By default that of the run.
        label_counts: The samples of each class at each node. By default those of the run.
    """
    n_cliques = -(-n_nodes // clique_size)
    n_between = n_cliques**2 if between == "complete" else 2 * n_cliques
    check_size(n_nodes, n_nodes * min(clique_size, n_nodes) + n_between, FROM_PAIRS)
    random = generator(seed or 0, "d_cliques", nodes=n_nodes)
    cliques = np.array_split(random.permutation(n_nodes), n_cliques)
    counts = _checked_counts(label_counts, n_nodes)
    if n_cliques > 1 and counts.shape[1] > 1:
        for _ in range(swaps):
            first, second = random.choice(n_cliques, 2, replace=False)
            _swap_greedily(cliques[first], cliques[second], counts, random)
    clique = np.empty(n_nodes, dtype=np.int64)
    edges = _links_between(cliques, between)
    for number, nodes in enumerate(cliques):
        clique[nodes] = number
        edges += itertools.combinations(nodes.tolist(), 2)
    return Cliques([metropolis_hastings(n_nodes, edges)], clique=clique)


def _checked_counts(label_counts: list[list[int]] | None, n_nodes: int) -> Floats:
    """Return the samples of each class at each node as an array, (n, classes)."""
    rows = [[1]] * n_nodes if label_counts is None else label_counts
    if len(rows) != n_nodes or len({*map(len, rows)}) > 1 or not any(map(any, rows)):
        raise UserError(
            f"label_counts needs {n_nodes} equally long lists with some samples, one for each "
            "node: mend it, or remove it to use the labels of the run"
        )
    return np.array(rows, dtype=float)


def _swap_greedily(first: Ints, second: Ints, counts: Floats, random: np.random.Generator) -> None:
    """Swap a random pair of nodes between two cliques, of those that lower the skew, if any."""
    overall = counts.sum(0) / counts.sum()

    def skew(totals: Floats) -> Floats:
        shares = totals / np.maximum(totals.sum(-1, keepdims=True), 1)
        return np.asarray(np.abs(shares - overall).sum(-1))

    a, b = counts[first].sum(0), counts[second].sum(0)
    gain = counts[second][None] - counts[first][:, None]  # of the first clique, by each swap
    # the margin keeps rounding from deciding about swaps that change nothing
    better = np.argwhere(skew(a + gain) + skew(b - gain) < skew(a) + skew(b) - 1e-12)
    if len(better):
        i, j = random.choice(better)
        first[i], second[j] = second[j], first[i]


def _links_between(cliques: list[Ints], between: Between) -> list[tuple[int, int]]:
    """Return one edge for each linked pair of cliques, whose nodes take turns at its ends."""
    m = len(cliques)
    is_ring = between == "ring" and m > 2
    pairs = ((c, (c + 1) % m) for c in range(m)) if is_ring else itertools.combinations(range(m), 2)
    turns = [itertools.cycle(nodes.tolist()) for nodes in cliques]
    return [(next(turns[c]), next(turns[d])) for c, d in pairs]
