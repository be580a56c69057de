"""Graphs of a fixed shape on n nodes, such as the ring. Each returns the matrices of a period."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from teleport_kernels.graphs.checks import GraphError, check_entries
from teleport_kernels.mixing import Mixing, metropolis_hastings


def circulant(n: int, offsets: Sequence[int]) -> Mixing:
    """Make the matrix whose row i averages node i and the nodes i + offset mod n, each once."""
    check_entries(n, n * (1 + min(len(offsets), n - 1)))
    distinct = sorted({0, *(offset % n for offset in offsets)})
    row = np.arange(n).repeat(len(distinct))
    col = (np.arange(n)[:, None] + distinct).ravel() % n
    return Mixing.from_edges(n, row, col, np.full(len(row), 1 / len(distinct)))


def ring(n: int, *, self_weight: float | None = None) -> list[Mixing]:
    """Each node averages with its two neighbours, which share what `self_weight` leaves."""
    if self_weight is not None and not 0 < self_weight < 1:
        raise GraphError(f"self_weight must be between 0 and 1, got {self_weight}")
    W = circulant(n, [-1, 1])
    if self_weight is None or n == 1:
        return [W]
    neighbour_weight = (1 - self_weight) / min(2, n - 1)
    weights = np.where(W.rows == W.indices, self_weight, neighbour_weight)
    return [Mixing.from_edges(n, W.rows, W.indices, weights)]


def one_peer_ring(n: int) -> list[Mixing]:
    """Each node averages with its left and its right neighbour in turn."""
    if n <= 2:
        return ring(n)
    links = [(i, (i + 1) % n) for i in range(n)]
    matchings = [links[::2], links[1::2]]
    if n % 2:  # two matchings cannot cover an odd ring
        matchings.append([matchings[0].pop()])
    return [metropolis_hastings(n, pairs) for pairs in matchings]


def chain(n: int) -> list[Mixing]:
    """Node i is linked to i + 1."""
    return [metropolis_hastings(n, ((i, i + 1) for i in range(n - 1)))]


def complete(n: int) -> list[Mixing]:
    """Every node receives the mean of all."""
    return [circulant(n, range(n))]


def star(n: int) -> list[Mixing]:
    """Node 0 is linked to all others."""
    return [metropolis_hastings(n, ((0, i) for i in range(1, n)))]


def hypercube(n: int) -> list[Mixing]:
    """Nodes are linked if their numbers differ in one bit."""
    bits = hop_lengths(n)
    return [metropolis_hastings(n, ((i - bit, i) for i in range(n) for bit in bits if i & bit))]


def grid(n: int) -> list[Mixing]:
    """A two-dimensional grid with borders, as square as n allows."""
    _, width = sides(n)
    across = ((i, i + 1) for i in range(n) if (i + 1) % width)
    down = ((i, i + width) for i in range(n - width))
    return [metropolis_hastings(n, (*across, *down))]


def torus(n: int) -> list[Mixing]:
    """A two-dimensional grid that wraps around, as square as n allows."""
    height, width = sides(n)
    edges = [
        (row * width + column, neighbour)
        for row in range(height)
        for column in range(width)
        for neighbour in ((row + 1) % height * width + column, row * width + (column + 1) % width)
    ]
    return [metropolis_hastings(n, edges)]


def exponential(n: int) -> list[Mixing]:
    """Node i receives from i + 1, i + 2, i + 4 and so on."""
    return [circulant(n, hop_lengths(n))]


def one_peer_exponential(n: int) -> list[Mixing]:
    """Node i receives from one of i + 1, i + 2, i + 4 and so on in each round."""
    return [circulant(n, [hop]) for hop in hop_lengths(n) or [0]]


def sides(n: int) -> tuple[int, int]:
    """Return a <= b with a x b = n, as close to each other as n allows."""
    a = next(d for d in range(math.isqrt(n), 0, -1) if n % d == 0)
    return a, n // a


def hop_lengths(n: int) -> list[int]:
    """Return the powers of two below n: 1, 2, 4, ..."""
    return [2**j for j in range((n - 1).bit_length())]
