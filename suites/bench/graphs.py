"""Mixing matrices by name, for benchmarks of the kernels."""

from __future__ import annotations

import functools

import networkx as nx
import pytest
import torch

from teleport_kernels import Mixing, block_diag


@functools.lru_cache(maxsize=4)
def graph(name: str, n: int) -> Mixing:
    """Return the matrix of a graph on n nodes.

    The degree, with the node itself, is 3 in "ring", log2 n + 1 in "exponential", 9 in "regular", a
    random graph, and n in "complete". "base" has components of four, three, two and one nodes in
    turn, like the phases of a base graph. "fleet" stacks rings of 25 nodes, or of 16 if 25 does not
    divide n. "dense" has random weights everywhere, and only its rows sum to 1; "nearly-dense"
    lacks a tenth of them. "base-2" is the middle round of that graph. "irregular" is a graph of
    Barabási and Albert with a mean degree of about 5, and has Metropolis-Hastings weights.
    """
    i = torch.arange(n)
    if name == "fleet":
        nodes = min(16, n) if n % 25 else 25
        return block_diag([graph("ring", nodes)] * (n // nodes))
    if name == "complete":
        return regular(i.expand(n, n))
    if name in ("dense", "nearly-dense"):
        W = torch.rand(n, n, generator=torch.Generator().manual_seed(0)) + 0.01
        if name == "nearly-dense":
            W[W < 0.11] = 0
        return Mixing.from_dense(W / W.sum(1, keepdim=True))
    if name == "irregular":
        return Mixing.from_networkx(nx.barabasi_albert_graph(n, 2, seed=0))
    if name == "base-2":
        # the other cases also run where only the kernels are installed
        rounds = pytest.importorskip("teleport_bench.topologies").topology(name, n)
        return rounds.mixing(rounds.period // 2)
    if name == "regular":
        d = min(8, n - 2)
        neighbours = nx.random_regular_graph(d, n, seed=0).adj
        return regular(torch.tensor([[a, *neighbours[a]] for a in range(n)]))
    if name == "base":
        shuffled = torch.randperm(n, generator=torch.Generator().manual_seed(0))
        row, column, weight, first = [], [], [], 0
        while first < n:
            part = shuffled[first : first + 4 - len(row) % 4]
            row.append(part.repeat_interleave(len(part)))
            column.append(part.repeat(len(part)))
            weight.append(torch.full((len(part) ** 2,), 1 / len(part)))
            first += len(part)
        return Mixing.from_edges(n, torch.cat(row), torch.cat(column), torch.cat(weight))
    hops = {"ring": [0, 1, n - 1], "exponential": [0, *(2**b for b in range((n - 1).bit_length()))]}
    return regular(torch.stack([(i + hop) % n for hop in hops[name]], 1))


def regular(columns: torch.Tensor) -> Mixing:
    """Return the matrix of equal weights. columns: (n, degree), the neighbours of each row."""
    n, degree = columns.shape
    row = torch.arange(n).repeat_interleave(degree)
    return Mixing.from_edges(n, row, columns.flatten(), torch.full((n * degree,), 1 / degree))
