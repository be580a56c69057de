"""Estimates how messages of one phase slow down those of the phase before, at a shared port."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from teleport_bench.costs.machines import Transfer
from teleport_bench.costs.messages import Phase

Floats = NDArray[np.float64]


class Sent(NamedTuple):
    """A phase of messages that has been played."""

    phase: Phase
    """Its messages."""
    transfer: Transfer
    """Their times if they are alone."""
    has_left: Floats
    """When each has left its sender, (entries,)."""


ITERATIONS = 8
"""Each iteration passes a delay on to the neighbours of a model, and refines the shares."""


def delayed_at_receivers(
    ready: Floats,
    arrival: Floats,
    work: Floats,
    first: tuple[Phase, Transfer],
    second: tuple[Phase, Transfer],
) -> Floats:
    """Return when each model has its messages of a first phase, given the second phase.

    Without barriers, a model that is early already sends its next messages while its neighbours
    still receive their own. These share the neighbour's port equally, so that late models become
    later still.

    Args:
        ready: When each model begins the first phase, (k,).
        arrival: When it would have its messages without the second phase, (k,).
        work: The time from then until it begins the second phase, (k,).
        first: The first phase, with its times.
        second: The second phase, whose targets are those of the first.
    """
    (phase, transfer), (later, later_transfer) = first, second
    if transfer.receiving is None or later_transfer.receiving is None:
        return arrival
    k = len(arrival)
    latency = np.zeros(k)
    np.maximum.at(latency, phase.links.rows, transfer.link)
    own = np.bincount(phase.links.rows, transfer.receiving, k)
    undisturbed = arrival - latency
    begin = np.minimum(ready, undisturbed - own)

    # Each array has an entry for each message of the second phase; amounts are times of its port.
    rows, cols, _ = later.links
    amount = later_transfer.receiving * (own[rows] > 0)
    alone = amount if later_transfer.leaves is None else np.maximum(amount, later_transfer.leaves)
    most_share = amount / np.where(alone > 0, alone, 1)  # its sender may be the bottleneck
    end = undisturbed
    for _ in range(ITERATIONS):
        start = (end + latency + work)[cols]
        overlap = np.maximum(end[rows] - np.maximum(start, begin[rows]), 0) * (amount > 0)
        if not overlap.any():
            break
        left = np.maximum(amount - np.maximum(begin[rows] - start, 0) * most_share, 0)
        share = np.minimum(most_share, 1 / (1 + np.bincount(rows, overlap * left > 0, k))[rows])
        taken = np.bincount(rows, np.minimum(left, overlap * share), k)
        end = np.maximum(undisturbed, begin + own + taken)
    return end + latency


def delayed_at_senders(arrival: Floats, first: Sent, teleport: Phase, transfer: Transfer) -> Floats:
    """Return when each model has its messages of a gossip, given the teleport that follows.

    A model that is late already has its neighbours' messages, and so moves on at once. Its teleport
    then shares the port with the messages that the neighbours are waiting for.

    Args:
        arrival: When each model would have its messages without the teleport, (k,).
        first: The gossip.
        teleport: The teleport, whose sources are those of the gossip.
        transfer: Its times.
    """
    if transfer.sending is None:
        return arrival
    k = len(arrival)
    rows, cols, _ = first.phase.links
    is_sent = first.phase.sizes > 0
    port_free = np.zeros(k)
    np.maximum.at(port_free, cols, first.has_left * is_sent)
    alone = transfer.sending.copy()
    if transfer.receiving is not None:  # its receiver may be the bottleneck
        np.maximum.at(alone, teleport.links.cols, transfer.receiving)
    most_share = transfer.sending / np.where(alone > 0, alone, 1)
    share = np.minimum(most_share, 1 / (1 + np.maximum(np.bincount(cols, is_sent, k), 1)))
    taken = np.minimum(transfer.sending, np.maximum(port_free - arrival, 0) * share / (1 - share))
    delayed = arrival.copy()
    np.maximum.at(delayed, rows, (first.has_left + taken[cols] + first.transfer.link) * is_sent)
    return delayed
