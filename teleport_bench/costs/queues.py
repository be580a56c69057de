"""Processors and ports that do one job at a time."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]


class Queues:
    """One processor or port for each node, which remembers when it is busy.

    Jobs are booked in the order of their rounds, but a model that is ahead may be ready before a
    job of an earlier round. It then uses the node's last idle time, if it fits in.

    Args:
        n_nodes: The number of nodes.

    Attributes:
        times: For each node, the start and the end of its last idle time, and the end of its last
            job; (3, n).
    """

    def __init__(self, n_nodes: int) -> None:
        self.times = np.zeros((3, n_nodes))

    def serve(
        self, nodes: NDArray[np.int64], ready: Floats, work: Floats, *, book: bool = True
    ) -> Floats:
        """Return when each of some jobs starts.

        Args:
            nodes: The node of each job. All differ.
            ready: The earliest start of each.
            work: The time that each takes. A job of no time waits for nothing.
            book: Whether later jobs have to wait for these.
        """
        idle_from, idle_until, free = self.times[:, nodes]
        early = np.maximum(ready, idle_from)
        fits = early + work <= idle_until
        start = np.where(work > 0, np.where(fits, early, np.maximum(ready, free)), ready)
        if book:
            end = start + work
            is_last = ~fits & (work > 0)
            leaves_gap = is_last & (start > free)
            idle_from = np.where(fits & (work > 0), end, np.where(leaves_gap, free, idle_from))
            idle_until = np.where(leaves_gap, start, idle_until)
            self.times[:, nodes] = idle_from, idle_until, np.where(is_last, end, free)
        return start
