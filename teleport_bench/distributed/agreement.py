"""Compares the machines of a job before they train."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from teleport_bench.core.errors import UserError, first_few
from teleport_bench.distributed.collectives import gather_objects, scatter_objects
from teleport_bench.distributed.connections import Wire
from teleport_bench.record.fingerprint import Fingerprint, differences

SLOW_START = Path("/proc/sys/net/ipv4/tcp_slow_start_after_idle")
"""Linux's setting by which a connection that was idle starts slowly again. It is only read."""


def check_agreement(wire: Wire, fingerprint: Fingerprint, note: Callable[[str], None]) -> None:
    """Compare the fingerprint of each process with that of process 0. All must call it.

    Args:
        wire: The connections of this process.
        fingerprint: Its fingerprint.
        note: Called in process 0 with a line about differences of the platforms.

    Raises:
        UserError: In all processes, if they do not compute the same run.
    """
    machines = gather_objects(wire, [socket.gethostname(), *map(dict, fingerprint)])
    hosts = [host for host, _, _ in machines]
    error = _describe(hosts, [run for _, run, _ in machines])
    if error := scatter_objects(wire, [error] * wire.size):
        raise UserError(f"{error}: use the same files on all machines")
    if others := _describe(hosts, [platform for _, _, platform in machines]):
        note(f"{others}: the results may not be those of equal machines")


def _describe(hosts: list[str], facts: list[Mapping[str, Any]]) -> str | None:
    """Say which processes differ from process 0, and in what; None if none does."""
    ranks_by_difference: dict[str, list[int]] = {}
    for rank, own in enumerate(facts):
        if difference := differences(own, facts[0], ("there", "in process 0")):
            ranks_by_difference.setdefault(difference, []).append(rank)
    texts = [
        f"{_name_processes(hosts, ranks)} {'differs' if len(ranks) == 1 else 'differ'} from "
        f"{_name_processes(hosts, [0])} in {difference}"
        for difference, ranks in ranks_by_difference.items()
    ]
    return first_few(texts) if texts else None


def _name_processes(hosts: list[str], ranks: list[int]) -> str:
    """Name processes with their machines, as in "processes 2, 3 on alpha"."""
    machines = ", ".join(dict.fromkeys(hosts[rank] for rank in ranks))
    return f"process{'es' * (len(ranks) > 1)} {', '.join(map(str, ranks))} on {machines}"


def advise_on_tcp(wire: Wire) -> str | None:
    """Return advice in process 0 if TCP slows down after pauses anywhere. All must call it."""
    starts_slowly = False
    with contextlib.suppress(OSError):  # other systems have no such setting
        starts_slowly = SLOW_START.read_text().strip() != "0"
    hosts = gather_objects(wire, socket.gethostname() if starts_slowly else None)
    slow_hosts = [host for host in dict.fromkeys(hosts) if host is not None]
    if wire.size == 1 or not slow_hosts:
        return None
    return (
        f"on {', '.join(slow_hosts)}, TCP starts slowly after each pause, so methods that change "
        "their peers can take longer than predicted between machines. To change that, run there: "
        f"sudo sysctl -w net.ipv4.{SLOW_START.name}=0"
    )
