"""The messages of an all-reduce: around a ring, or by recursive halving and doubling."""

from __future__ import annotations

import numpy as np

from teleport_bench.costs.messages import AllReduce, Ints, Links, Phase

Steps = list[tuple[Phase, int]]
"""The steps of an all-reduce, each with the number of times that it is made."""


def ring_steps(reduce: AllReduce) -> Steps:
    """Return 2 (k-1) equal steps, in which each node sends a k-th of the vector to the next."""
    k = len(reduce.nodes)
    senders = np.arange(k)
    return [(_step(reduce, senders, (senders + 1) % k, reduce.size / k), 2 * (k - 1))]


def halving_steps(reduce: AllReduce) -> Steps:
    """Return 2 log2(p) steps among p nodes, the largest power of two.

    Pairs of nodes swap a half of the vector, then a quarter, and so on, and then the same parts in
    reverse. Each further node first hands its vector to one of the p, and at last gets the result.
    """
    k = len(reduce.nodes)
    n_halvings = k.bit_length() - 1
    p = 2**n_halvings
    inner = np.arange(p)
    steps = [
        (_step(reduce, inner, inner ^ 2**i, reduce.size / 2 ** (i + 1)), 2)
        for i in range(n_halvings)
    ]
    if p < k:
        further = np.arange(p, k)
        steps.append((_step(reduce, further, further - p, reduce.size), 1))
        steps.append((_step(reduce, further - p, further, reduce.size), 1))
    return steps


def _step(reduce: AllReduce, senders: Ints, receivers: Ints, size: float) -> Phase:
    """Return messages of one size, between positions in the all-reduce's list of nodes."""
    links = Links(receivers, senders, np.full(len(senders), float(size)))
    return Phase(links, reduce.nodes, reduce.nodes, together=True)
