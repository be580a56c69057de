"""Sends the state that real nodes fetch when they return from an outage."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from teleport_bench.algorithms import State
from teleport_bench.conditions.recovery import Ints, Recovery
from teleport_bench.distributed.connections import Wire, expect, send


def fetch_on_return(
    wire: Wire, process: Ints, recovery: Recovery, tensors: State, tag: Callable[[int], int]
) -> State:
    """Exchange the messages of a round's returning nodes.

    Args:
        wire: The connections of this process.
        process: The process of each node, (n,).
        recovery: Who fetches from whom.
        tensors: What is fetched, with a row for each node of this process.
        tag: Gives the tag of the message for a node.

    Returns:
        The new tensors.
    """
    tensors = {name: x.clone() for name, x in tensors.items()}
    local_nodes = np.flatnonzero(process == wire.rank).tolist()
    rows = {node: [x[row] for x in tensors.values()] for row, node in enumerate(local_nodes)}
    pairs = list(zip(recovery.returning.tolist(), recovery.sources.tolist(), strict=True))
    receives = {
        node: expect(wire, int(process[source]), tag(node), *rows[node])
        for node, source in pairs
        if node in rows and source not in rows
    }
    for node, source in pairs:
        if source in rows and node not in rows:
            send(wire, int(process[node]), tag(node), *rows[source])
    for node, source in pairs:
        if node in rows:
            fetched = rows[source] if source in rows else receives[node]()
            for row, values in zip(rows[node], fetched, strict=True):
                row.copy_(values)
    return tensors
