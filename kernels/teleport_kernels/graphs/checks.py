"""What the matrix of a graph must satisfy: a size that fits, and weights that sum to 1."""

from __future__ import annotations

from typing import Literal

import torch

from teleport_kernels.mixing import Mixing

MAX_ENTRIES = 2**27  # limit on the entries of a mixing matrix, of 24 bytes each: more are a mistake
SMALLER_GRAPH = "use fewer nodes, fewer active ones, or a sparser graph"

TOLERANCE = 1e-6
"""Tolerance for the sum of a row or column: float32 weights have errors of about 1e-7."""


class GraphError(ValueError):
    """There is no such graph on this number of nodes, or it is too large."""


def check_entries(n: int, entries: float) -> None:
    """Refuse a graph on n nodes with too many entries, before any memory is taken for it."""
    if entries > MAX_ENTRIES:
        raise GraphError(
            f"a graph on {n:,} nodes has {entries:.2g} entries in its mixing matrix, expected at "
            f"most {MAX_ENTRIES:,}: {SMALLER_GRAPH}"
        )


def describe_wrong_sum(W: Mixing, axis: Literal["row", "column"]) -> str:
    """Name the first row or column that does not sum to 1, or return "". This waits for a GPU."""
    index = W.rows if axis == "row" else W.indices
    sums = W.weights.new_zeros(W.n_rows, dtype=torch.float64)
    sums.index_add_(0, index, W.weights.double())
    invalid = (~((sums - 1).abs() <= TOLERANCE)).nonzero()  # negated, so that NaN is invalid too
    if not len(invalid):
        return ""
    i = int(invalid[0])
    return f"{axis} {i} of W sums to {float(sums[i]):.9g}, expected 1"
