"""The checkpoint of a run on real nodes: one file in process 0, with the state of all processes."""

from __future__ import annotations

from typing import Any

from teleport_bench.algorithms import State
from teleport_bench.distributed.collectives import gather_objects, scatter_objects
from teleport_bench.distributed.connections import Wire
from teleport_bench.distributed.process_rounds import Nodes
from teleport_bench.engine.fleet import Fleet

Part = dict[str, Any]
"""What one process needs to continue a run."""


def gather_parts(wire: Wire, fleet: Fleet, nodes: Nodes, t: int, state: State) -> list[Part] | None:
    """Send each process's state after t rounds to process 0. All processes must call it.

    Returns:
        In process 0 the parts by rank, unless they would lack a variable of the user's code.
    """
    part = None
    if fleet.check_resumable():
        part = {"round": t, "state": state, "sent": nodes.sent, "logged": nodes.reports.logged}
    parts = gather_objects(wire, part)
    return parts if parts and all(parts) else None


def resume_parts(wire: Wire, nodes: Nodes, parts: list[Part] | None) -> tuple[int, State | None]:
    """Give each process its part of what process 0 has loaded. All processes must call it.

    Returns:
        The number of rounds that were made, and the state after them; 0 and None for a new run.
    """
    part = scatter_objects(wire, parts or [None] * wire.size)
    if part is None:
        return 0, None
    nodes.sent = part["sent"]
    nodes.reports.logged = part["logged"]
    return part["round"], part["state"]
