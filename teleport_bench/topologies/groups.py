"""Matrices with which disjoint groups of nodes each take their mean."""

from __future__ import annotations

import functools

import numpy as np

from teleport_bench.core.errors import ComponentError
from teleport_bench.topologies.rounds import Ints, check_size
from teleport_kernels import Mixing


def members_of(group: Ints) -> list[Ints]:
    """List the nodes of each group in ascending order, given a number for each node's group."""
    order = np.argsort(group, kind="stable")
    return np.split(order, np.flatnonzero(np.diff(group[order])) + 1)


def means_in_groups(group: Ints) -> Mixing:
    """Return the matrix that averages the nodes which have the same number in `group`, (n,)."""
    groups = members_of(group)
    check_size(len(group), sum(len(nodes) ** 2 for nodes in groups))
    rows = np.concatenate([nodes.repeat(len(nodes)) for nodes in groups])
    columns = np.concatenate([np.tile(nodes, len(nodes)) for nodes in groups])
    return Mixing.from_edges(len(group), rows, columns, 1 / np.bincount(rows)[rows])


@functools.lru_cache(maxsize=128)
def groups_of(W: Mixing) -> list[Ints]:
    """List the groups that a matrix averages, or raise ComponentError if it does anything else."""
    degrees = W.degrees.numpy()
    if degrees.all():
        rows, columns = W.rows.numpy(), W.indices.numpy()
        first = columns[W.indptr[:-1].numpy()]
        are_cliques = (first[rows] == first[columns]).all()
        are_cliques &= (degrees == np.bincount(first)[first]).all()
        if are_cliques and np.allclose(W.weights.numpy() * degrees[rows], 1):
            return members_of(first)
    raise ComponentError(
        'with communication = "groups", each matrix must average disjoint groups of nodes with '
        'equal weights: return such matrices from `graphs`, or set communication = "gossip"'
    )
