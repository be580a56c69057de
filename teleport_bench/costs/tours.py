"""Finds a ring of a graph's links that passes all of its nodes."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from teleport_bench.core.seeds import generator
from teleport_bench.costs.messages import Ints

ROTATIONS = 100
"""The search for a ring gives up after so many changes of its path for each node."""


def find_ring(neighbours: Sequence[Ints]) -> Ints | None:
    """Return the nodes in an order in which each is linked to the next, and the last to the first.

    A path grows by the first new neighbour of its end. If there is none, the end is linked to an
    earlier node, and the rest of the path is reversed. The result is None if that finds no ring.
    """
    n = len(neighbours)
    if min(map(len, neighbours)) < 2:
        return None
    path = np.zeros(n, np.int64)
    place = np.where(np.arange(n) == 0, 0, -1)
    length = 1
    for luck in generator(0, "ring_of_links").random(ROTATIONS * n).tolist():
        near = neighbours[int(path[length - 1])]
        if length == n and path[0] in near:
            return path
        new = near[place[near] < 0]
        if len(new):
            path[length], place[new[0]] = new[0], length
            length += 1
        else:
            cut = place[near[int(luck * len(near))]] + 1
            cut = 0 if cut == length - 1 else cut  # its predecessor: go on at the other end
            path[cut:length] = path[cut:length][::-1].copy()
            place[path[cut:length]] = np.arange(cut, length)
    return None
