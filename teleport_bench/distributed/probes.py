"""Measures the processes of a job and their links, in the terms of a simulated network.

All messages use the job's own connections. Receives are posted before their messages leave, as in
real rounds, so that a message takes one latency.
"""

from __future__ import annotations

import contextlib
import socket
import statistics
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import torch
from torch import Tensor

from teleport_bench.core.registry import BuiltIn
from teleport_bench.distributed.collectives import all_gather, barrier, delivering
from teleport_bench.distributed.connections import Wait, Wire, expect, send
from teleport_bench.distributed.runs import set_up_run
from teleport_bench.spec.run import RunSpec

PING, BURST, ORDER, DATA = range(2, 6)
"""The tags of the probes; 0 and 1 are those of the collective operations."""

GRADIENT_SHARE, LATENCY_SHARE, BANDWIDTH_SHARE = 0.1, 0.15, 0.75
"""How the time is divided among the probes."""

MAX_ROUNDS = 100
"""The most rounds whose gradients are timed."""

LOCAL_STEPS = 8
"""The steps in such a round if they are quick, so that the rest of the round hardly counts."""

MIN_PINGS, MAX_PINGS = 3, 15
"""The round trips that are timed between two processes."""

BURSTS, BURST_LENGTH = 5, 48
"""The overhead is timed on so many bursts of so many small messages."""

GROUP = 8
"""The most processes that fill each other's ports. Several groups do so at the same time."""

FIRST_BYTES = 2**13
"""The bytes on each link in the first transfer through a port."""

GROWTH = 8.0
"""The largest factor by which a link's bytes grow from one transfer to the next."""

MIN_TRANSFERS = 3
"""The transfers that are made through a port even if its time is over."""

PORT_BYTES = 96 * 10**6
"""The most bytes of all transfers through a port, in one direction; a third in any one of them."""

HOST_BYTES = 255
"""The longest name of a machine."""

TICK = 1e-6
"""The shortest time that is reported, in seconds."""


@dataclass(frozen=True)
class Measurement:
    """What the probes have found, in seconds and bytes per second. Lists are by rank."""

    hosts: list[str]
    """The name of each process's machine."""
    compute: list[float]
    """The time of a gradient and its step, while all processes compute."""
    upload: list[float]
    """The rate at which a process sends to several others."""
    download: list[float]
    """The rate at which it receives from them."""
    latencies: list[list[float]]
    """Half of the round trip between two processes, without the overhead."""
    overhead: float
    """The CPU time of a small message at each end; the median over the processes."""


def probe(spec: RunSpec, wire: Wire, *, compiled: bool, seconds: float) -> Measurement:
    """Measure the processes and their links. All processes must call it.

    Args:
        spec: A run with one node for each process, whose gradients are timed.
        wire: The connections of this process.
        compiled: Whether to compute gradients in C++ where that is possible.
        seconds: About how long to take. Slow links and gradients can need more.

    Returns:
        The same result in all processes.
    """
    host = socket.gethostname().encode()[:HOST_BYTES].ljust(HOST_BYTES)
    names = all_gather(wire, torch.tensor(list(host), dtype=torch.uint8))
    hosts = [bytes(name).decode(errors="ignore").strip() for name in names.tolist()]
    compute = _time_gradient(spec, wire, compiled, GRADIENT_SHARE * seconds)
    barrier(wire)
    round_trips = _time_round_trips(wire, LATENCY_SHARE * seconds)
    barrier(wire)
    overhead = _time_overhead(wire)
    barrier(wire)
    rates = _time_ports(wire, hosts, round_trips, BANDWIDTH_SHARE * seconds)
    trips = [round_trips.get(other, 0.0) for other in range(wire.size)]
    own = torch.tensor([compute, *rates, overhead, *trips], dtype=torch.float64)
    computes, uploads, downloads, overheads, *all_trips = all_gather(wire, own).T.tolist()
    overhead = max(TICK, statistics.median(overheads))
    latencies = [[trip and max(TICK, trip / 2 - overhead) for trip in row] for row in all_trips]
    return Measurement(hosts, computes, uploads, downloads, latencies, overhead)


# Gradients


class _Unplugged:
    """A wire that loses what is sent and receives zeros at once, so that a process never waits."""

    def __init__(self, wire: Wire) -> None:
        self.rank = wire.rank
        self.size = wire.size

    def send(self, to: int, tag: int, message: Tensor) -> None:
        """Drop the message."""

    def receive(self, source: int, tag: int, out: Tensor) -> Wait:
        out.zero_()
        return lambda: None

    def renew(self) -> None:
        """Do nothing, since no receive is pending."""


def _time_gradient(spec: RunSpec, wire: Wire, compiled: bool, seconds: float) -> float:
    """Return the seconds of a local step of this node, timed while all others compute too."""
    kept = ("nodes", "problem", "seed", "precision", "optimizer", "momentum")
    settings = {key: getattr(spec, key) for key in kept} | {"lr": 0.0, "rounds": MAX_ROUNDS + 1}

    def time_steps(local_steps: int) -> float:
        algorithm = {"name": BuiltIn("local_sgd"), "local_steps": local_steps}
        local = RunSpec.model_validate(settings | {"algorithm": algorithm})
        _, nodes = set_up_run(local, _Unplugged(wire), compiled=compiled)
        with contextlib.closing(nodes.rounds()) as rounds:
            next(rounds)
            next(rounds)  # the first round prepares the gradient
            barrier(wire)
            began = time.perf_counter()
            n_rounds = 0
            for _ in rounds:
                n_rounds += 1
                if time.perf_counter() - began > seconds / 2:
                    break
            return (time.perf_counter() - began) / (n_rounds * local_steps)

    single = time_steps(1)
    slowest = float(all_gather(wire, torch.tensor(single)).max())
    return time_steps(LOCAL_STEPS) if 4 * LOCAL_STEPS * slowest < seconds else single


# Latencies and overhead


def partners(rank: int, size: int) -> Iterator[int]:
    """Yield all other processes, in an order in which each pair meets in the same stage."""
    for stage in range(size):
        if (other := (stage - rank) % size) != rank:
            yield other


def _time_round_trips(wire: Wire, seconds: float) -> dict[int, float]:
    """Return the seconds of a small message to each other process and back."""
    round_trips = {}
    for other in partners(wire.rank, wire.size):
        with delivering(wire):
            if wire.rank < other:
                round_trips[other] = _ping(wire, other, seconds / wire.size)
            else:
                round_trips[other] = _echo(wire, other)
    return round_trips


def _ping(wire: Wire, other: int, seconds: float) -> float:
    """Return the median round trip to a process that calls `_echo`. The last ping tells it that."""
    unknown = torch.zeros(1, dtype=torch.float64)
    times: list[float] = []
    while len(times) <= MIN_PINGS or (len(times) <= MAX_PINGS and sum(times[1:]) < seconds):
        pong = expect(wire, other, PING, unknown)
        began = time.perf_counter()
        send(wire, other, PING, unknown)
        pong()
        times.append(time.perf_counter() - began)
    median = max(TICK, statistics.median(times[1:]))  # the first has waited for the other
    send(wire, other, PING, unknown + median)
    return median


def _echo(wire: Wire, other: int) -> float:
    """Answer the pings of another process, and return the round trip that it has found."""
    like = torch.zeros(1, dtype=torch.float64)
    ping = expect(wire, other, PING, like)
    while not (median := float(ping()[0])):
        ping = expect(wire, other, PING, like)
        send(wire, other, PING, like)
    return median


def _time_overhead(wire: Wire) -> float:
    """Return the CPU time, in all threads of this process, for one end of a small message."""
    content = torch.zeros(16)
    source, target = (wire.rank - 1) % wire.size, (wire.rank + 1) % wire.size
    began = time.process_time()
    for _ in range(BURSTS):
        with delivering(wire):
            receives = [expect(wire, source, BURST, content) for _ in range(BURST_LENGTH)]
            for _ in receives:
                send(wire, target, BURST, content)
            for receive in receives:
                receive()
    return (time.process_time() - began) / (2 * BURSTS * BURST_LENGTH)


# Bandwidths


def peers_of(rank: int, hosts: Sequence[str]) -> list[int]:
    """Return the processes that fill a process's port: of its group, those on other machines."""
    others = [other for other in _group_of(rank, len(hosts)) if other != rank]
    return [other for other in others if hosts[other] != hosts[rank]] or others


def _group_of(rank: int, size: int) -> range:
    """Return a process's group. It takes every few ranks, since neighbours may share a machine."""
    n_groups = -(-size // GROUP)
    return range(rank % n_groups, size, n_groups)


def _time_ports(
    wire: Wire, hosts: Sequence[str], round_trips: Mapping[int, float], seconds: float
) -> list[float]:
    """Return this process's upload and download. The members of a group take turns."""
    group = _group_of(wire.rank, wire.size)
    rates = []
    for leader in group:
        peers = peers_of(leader, hosts)
        if leader == wire.rank:
            trips = {peer: round_trips[peer] for peer in peers}
            share = seconds / (2 * len(group))
            rates = [_time_port(wire, trips, share, is_upload=up) for up in (True, False)]
            for peer in peers:
                send(wire, peer, ORDER, torch.tensor([0, 0]))
        elif wire.rank in peers:
            _follow(wire, leader)
    return rates


def _time_port(
    wire: Wire, round_trips: Mapping[int, float], seconds: float, *, is_upload: bool
) -> float:
    """Return the bytes per second of one direction of this process's port.

    Each link gets as many bytes as it has carried in a fifth of the time, so that a slow peer
    does not hold up the transfer. Delays only lower a rate, so the best large transfer counts.
    """
    sizes = dict.fromkeys(round_trips, FIRST_BYTES)
    transfers: list[tuple[int, float]] = []
    began = time.perf_counter()
    bytes_left = PORT_BYTES
    while sum(sizes.values()) <= bytes_left:
        durations = _transfer(wire, sizes, round_trips, is_upload=is_upload)
        transfers.append((sum(sizes.values()), max(durations.values())))
        bytes_left -= sum(sizes.values())
        if len(transfers) >= MIN_TRANSFERS and time.perf_counter() - began > 0.8 * seconds:
            break
        wanted = {p: size * min(GROWTH, seconds / 5 / durations[p]) for p, size in sizes.items()}
        scale = min(1.0, PORT_BYTES / 3 / sum(wanted.values()))
        sizes = {p: max(FIRST_BYTES, int(scale * size)) for p, size in wanted.items()}
    largest = max(size for size, _ in transfers)
    return max(size / duration for size, duration in transfers if 2 * size >= largest)


def _transfer(
    wire: Wire, sizes: Mapping[int, int], round_trips: Mapping[int, float], *, is_upload: bool
) -> dict[int, float]:
    """Send or fetch some bytes on each link at once; return each one's seconds without latency."""
    orders = {peer: (size, 1) if is_upload else (1, size) for peer, size in sizes.items()}
    content = _noise(max(out for out, _ in orders.values()))
    with delivering(wire), ThreadPoolExecutor(len(orders)) as pool:
        replies = {
            peer: wire.receive(peer, DATA, torch.zeros(back, dtype=torch.uint8))
            for peer, (_, back) in orders.items()
        }
        readiness = [expect(wire, peer, ORDER, content[:1]) for peer in orders]
        for peer, order in orders.items():
            send(wire, peer, ORDER, torch.tensor(order))
        for ready in readiness:
            ready()
        # Near peers are asked later, so that all downloads reach the port together.
        longest = max(round_trips.values())
        delays = {peer: 0.0 if is_upload else longest - round_trips[peer] for peer in orders}
        ends = {peer: pool.submit(_time_of_end, reply) for peer, reply in replies.items()}
        began = time.perf_counter()
        for peer in sorted(delays, key=delays.__getitem__):
            time.sleep(max(0.0, began + delays[peer] - time.perf_counter()))
            wire.send(peer, DATA, content[: orders[peer][0]])
        return {
            peer: max(TICK, end.result() - began - delays[peer] - round_trips[peer])
            for peer, end in ends.items()
        }


def _follow(wire: Wire, leader: int) -> None:
    """Take part in the transfers of another process, until it orders an empty one."""
    while True:
        incoming, outgoing = expect(wire, leader, ORDER, torch.tensor([0, 0]))()[0].tolist()
        if not incoming:
            return
        reply = _noise(outgoing)
        with delivering(wire):
            arrived = wire.receive(leader, DATA, torch.zeros(incoming, dtype=torch.uint8))
            send(wire, leader, ORDER, reply[:1])
            arrived()
            wire.send(leader, DATA, reply)


def _time_of_end(wait: Wait) -> float:
    wait()
    return time.perf_counter()


def _noise(size: int) -> Tensor:
    """Return random bytes, which a tunnel cannot compress any more than parameters."""
    words = torch.empty(size // 8 + 1, dtype=torch.int64)
    return words.random_(-(2**63), None, generator=torch.Generator()).view(torch.uint8)[:size]
