"""Orders the nodes of a graph by the times of their links, so that no tie depends on a file."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from teleport_bench.core.seeds import generator
from teleport_bench.costs.messages import Ints

MAX_CHOICES = 256
"""Nodes that still look alike after so many have been singled out keep their order."""


def canonical_order(n: int, senders: Ints, receivers: Ints, times: NDArray[np.float64]) -> Ints:
    """Return the nodes in an order that gives the same graph however they were numbered.

    Nodes are told apart by their links and neighbours, until that finds no more differences (colour
    refinement). Those that then look alike are almost always interchangeable, so any of them is
    singled out, and the rest is refined again.
    """
    kinds = np.unique(times, return_inverse=True)[1]
    random = generator(0, "canonical_order")
    # Sums of products of random integers, which overflow, are hashes of multisets.
    of_kind = random.integers(2**63, size=(2, kinds.max() + 1), dtype=np.uint64)[:, kinds]
    of_colour = random.integers(2**63, size=n + 1, dtype=np.uint64)
    colours = np.zeros(n, np.int64)
    n_choices = 0
    while colours.max() < n - 1 and n_choices < MAX_CHOICES:
        hashes = of_colour[colours]
        np.add.at(hashes, senders, of_kind[0] * of_colour[colours[receivers]])
        np.add.at(hashes, receivers, of_kind[1] * of_colour[colours[senders]])
        refined = np.unique(hashes, return_inverse=True)[1]
        if refined.max() == colours.max():
            alike = np.flatnonzero(np.bincount(refined) > 1)[0]
            refined[np.argmax(refined == alike)] = refined.max() + 1
            n_choices += 1
        colours = refined
    return np.argsort(colours, kind="stable")
