"""Samples of distinct integers, drawn for many rounds at once."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

MAX_PERMUTED = 16
"""If n is at most this many times k, a sample is the start of a permutation of all n."""


def sample_distinct(rng: np.random.Generator, n: int, k: int, rounds: int) -> NDArray[np.int64]:
    """Sample k of n nodes without replacement for each round, in O(k) time per round.

    Args:
        rng: The generator to draw from.
        n: The number of nodes.
        k: The number of nodes to draw per round.
        rounds: The number of rounds.

    Returns:
        Node indices of shape (rounds, k), in random order within each round.
    """
    if n <= MAX_PERMUTED * k:
        return rng.permuted(np.tile(np.arange(n), (rounds, 1)), axis=1)[:, :k]
    # With k much smaller than n, duplicates are rare: draw with replacement, and redraw those.
    drawn = rng.integers(n, size=(rounds, k))
    ordered = np.sort(drawn, axis=1)
    has_duplicate = (ordered[:, 1:] == ordered[:, :-1]).any(1)
    for t in np.flatnonzero(has_duplicate):
        row = drawn[t]
        taken: set[int] = set()
        for token, node in enumerate(row.tolist()):
            while node in taken:
                node = int(rng.integers(n))
            taken.add(node)
            row[token] = node
    return drawn
