"""The links of a network with a fixed graph, and the measured latencies that belong to them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from teleport_bench.conditions.latencies import NOT_MEASURED
from teleport_bench.conditions.table_files import warn
from teleport_bench.core.errors import UserError
from teleport_bench.topologies import AnyTopology

Matrix = Sequence[Sequence[float | None]]


def linked_pairs(graph: AnyTopology) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the sender and the receiver of each link of a static graph, in both directions."""
    W, n = graph.mixing(0), graph.size
    rows, cols = (part.numpy().astype(np.int64) for part in (W.rows, W.indices))
    rows, cols = rows[rows != cols], cols[rows != cols]
    return np.divmod(np.union1d(rows * n + cols, cols * n + rows), n)


def without_fillers(latencies: Any) -> Any:
    """Replace NaN, infinite and negative entries of a matrix, which stand for no link, by None."""
    if isinstance(latencies, list | tuple):
        return [without_fillers(entry) for entry in latencies]
    is_filler = type(latencies) in (int, float) and not 0 <= latencies < math.inf
    return None if is_filler else latencies


def only_on_links(latencies: Matrix, graph: AnyTopology) -> NDArray[np.float64]:
    """Return the latencies with 0 for the pairs without a link, whose fillers must never count.

    Raises UserError if a link has none.
    """
    n = graph.size
    pairs = linked_pairs(graph)
    matrix = np.zeros((n, n))
    matrix[pairs] = np.array(latencies, float)[pairs]
    for i, j in np.argwhere(np.isnan(matrix)):
        raise UserError(
            f"latencies has no time for the link from node {i} to node {j}, counted from 0: fill "
            "it in, since only pairs without a link may be left out"
        )
    return matrix


def warn_of_full_mesh(graph: AnyTopology) -> None:
    """Warn if all nodes are linked. Up to three are even in a ring."""
    n = graph.size
    n_pairs = n * (n - 1)
    if n > 3 and 2 * graph.mixing(0).nnz >= n_pairs and len(linked_pairs(graph)[0]) == n_pairs:
        warn(
            f"links joins all {n} nodes to each other, but an all-reduce on links only takes a "
            "tree or a ring, which can be several times slower than on the same network without "
            "links: remove links"
        )


def describe_free_link(latencies: Matrix, graph: AnyTopology, file: str) -> str | None:
    """Name a link to which the file of the latencies gives the time 0, if there is one."""
    for i, j in zip(*linked_pairs(graph), strict=True):
        if latencies[i][j] == 0:
            return f"{file} gives the link from node {i} to node {j} a latency of 0. {NOT_MEASURED}"
    return None
