"""A slow and plain event simulation, which judges the clock and shares no code with it.

- A node computes one job at a time, in the order in which jobs reach it.
- It has a port for sending and one for receiving. The network between the ports has no limit.
- All messages under way share the ports max-min fairly, as long TCP connections roughly do.
- A message arrives one latency after its last byte has left. Within a node it takes no time.

The protocols are written from their descriptions. Of a run they only take its random draws: the
active nodes and the graphs.
"""

from __future__ import annotations

import functools
import heapq
import itertools
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

import teleport_bench as tb
from teleport_bench.core.seeds import BLOCK

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]
Callback = Callable[[], None]


def fair_rates(ports: Ints, capacity: Floats) -> Floats:
    """Raise the rates of all messages together, and stop those of each port that gets full.

    `ports` has the two ports of each message, (messages, 2), as indices into `capacity`.
    """
    rates = np.full(len(ports), np.inf)
    unused = capacity.copy()
    rising = np.arange(len(ports))
    while len(rising):
        users = np.bincount(ports[rising].ravel(), minlength=len(capacity))
        offered = (unused[ports[rising]] / users[ports[rising]]).min(1)
        rate = offered.min()
        if np.isinf(rate):
            break
        stops = offered <= rate * (1 + 1e-12)
        rates[rising[stops]] = rate
        unused -= rate * np.bincount(ports[rising[stops]].ravel(), minlength=len(capacity))
        rising = rising[~stops]
    return rates


class World:
    """The time, the processors of n nodes, and the messages under way.

    Args:
        n: The number of nodes, including a server if there is one.
        compute: The seconds of a gradient, for all nodes or for each.
        upload: The bytes per second that nodes send.
        download: The bytes per second that they receive.
        latency: The seconds of all links, or of each, (n, n).
    """

    def __init__(
        self,
        n: int,
        *,
        compute: ArrayLike = 0.0,
        upload: ArrayLike = np.inf,
        download: ArrayLike = np.inf,
        latency: ArrayLike = 0.0,
    ) -> None:
        self.now = 0.0
        self._n = n
        self._compute = np.broadcast_to(compute, n)
        self._capacity = np.r_[np.broadcast_to(upload, n), np.broadcast_to(download, n)] * 1.0
        self._latency = np.broadcast_to(latency, (n, n))
        self._busy_until = np.zeros(n)
        self._timers: list[tuple[float, int, Callback]] = []
        self._timer_numbers = itertools.count()
        self._under_way: list[tuple[int, int, Callback]] = []
        self._bytes_left: list[float] = []

    def at(self, time: float, callback: Callback) -> None:
        """Call a function at a time, after those that were scheduled for it earlier."""
        heapq.heappush(self._timers, (time, next(self._timer_numbers), callback))

    def work(self, node: int, gradients: int, done: Callback) -> None:
        """Queue some gradients at a node."""
        begin = max(self.now, self._busy_until[node])
        self._busy_until[node] = begin + gradients * self._compute[node]
        self.at(self._busy_until[node], done)

    def send(self, sender: int, receiver: int, size: float, arrived: Callback) -> None:
        """Start to send some bytes."""
        if sender == receiver:
            self.at(self.now, arrived)
        else:
            self._under_way.append((sender, receiver, arrived))
            self._bytes_left.append(size)

    def run(self) -> None:
        """Let time pass until nothing is left to do."""
        while self._timers or self._under_way:
            next_timer = self._timers[0][0] if self._timers else np.inf
            if self._under_way and next_timer > self.now:
                self._transmit(until=next_timer)
            else:
                self.now, _, callback = heapq.heappop(self._timers)
                callback()

    def _transmit(self, until: float) -> None:
        """Move bytes until some message has left completely, or until the next timer."""
        ports = np.array([(sender, self._n + receiver) for sender, receiver, _ in self._under_way])
        rates = fair_rates(ports, self._capacity)
        seconds_left = np.array(self._bytes_left) / rates
        elapsed = min(seconds_left.min(), until - self.now)
        self.now = min(self.now + seconds_left.min(), until)
        goes_on = seconds_left > elapsed * (1 + 1e-12)
        for sender, receiver, arrived in itertools.compress(self._under_way, ~goes_on):
            self.at(self.now + self._latency[sender, receiver], arrived)
        self._under_way = list(itertools.compress(self._under_way, goes_on))
        self._bytes_left = list((seconds_left[goes_on] - elapsed) * rates[goes_on])


class Work(NamedTuple):
    """A step of a protocol in which each model has some gradients computed."""

    nodes: Sequence[int]
    """The node of each model."""
    gradients: int = 1


class Message(NamedTuple):
    """Bytes that one model sends when it has reached a step, and for which another one waits."""

    source: int
    target: int
    sender: int
    """The node of the source."""
    receiver: int
    """The node of the target."""
    size: float


Step = Work | list[Message]


def duration(world: World, steps: Sequence[Step], *, barriers: bool) -> float:
    """Take all models through the steps of a protocol, and return when the last one has finished.

    A model leaves a step when its gradients are computed, or its messages have arrived. With
    barriers, it also waits for all other models.
    """
    models = range(max(len(step.nodes) for step in steps if isinstance(step, Work)))
    # for each step and model: its own arrival at the step, and its messages
    missing = Counter(itertools.product(range(len(steps)), models))
    outgoing = defaultdict(list)
    for i, step in enumerate(steps):
        for message in () if isinstance(step, Work) else step:
            missing[i, message.target] += 1
            outgoing[i, message.source].append(message)
    n_finished: Counter[int] = Counter()

    def enter(i: int, model: int) -> None:
        step = steps[i]
        if isinstance(step, Work):
            world.work(step.nodes[model], step.gradients, functools.partial(count, i, model))
            return
        for _, target, sender, receiver, size in outgoing[i, model]:
            world.send(sender, receiver, size, functools.partial(count, i, target))
        world.at(world.now, functools.partial(count, i, model))

    def count(i: int, model: int) -> None:
        missing[i, model] -= 1
        if missing[i, model]:
            return
        n_finished[i] += 1
        if i + 1 < len(steps) and not barriers:
            enter(i + 1, model)
        elif i + 1 < len(steps) and n_finished[i] == len(models):
            for each in models:
                enter(i + 1, each)

    for model in models:
        enter(0, model)
    world.run()
    assert n_finished[len(steps) - 1] == len(models)
    return world.now


Links = Iterable[tuple[int, int]]
"""Pairs of a model that sends and one that receives."""


def messages(
    links: Links, senders: Sequence[int], receivers: Sequence[int], size: float
) -> list[Message]:
    """Return a message for each link, given the nodes at which models send and receive."""
    return [Message(b, a, senders[b], receivers[a], size) for b, a in links]


def gossip_steps(
    holders: Sequence[Sequence[int]],
    links_of_round: Callable[[int], Links],
    size: float,
    *,
    gradients: int = 1,
    gossips: int = 1,
    state: float = 0.0,
    fused: bool = False,
) -> list[Step]:
    """Describe TELEPORTATION, which is D-SGD if the models stay at their nodes.

    Args:
        holders: The node of each model in each round, (rounds, k).
        links_of_round: Returns the links between different models in a round.
        size: The bytes of a gossip's message.
        gradients: The number of local steps.
        gossips: The number of gossips in a round, of which each sends the result of the one before.
        state: The further bytes that move with a model, such as its momentum.
        fused: Whether the last gossip of a round goes straight to the next holders.
    """
    steps: list[Step] = []
    for t, nodes in enumerate(holders):
        links = list(links_of_round(t))
        steps += [Work(nodes, gradients), *[messages(links, nodes, nodes, size)] * gossips]
        if t + 1 < len(holders):
            own = [(a, a) for a in range(len(nodes))]
            teleport = messages(own, nodes, holders[t + 1], size + state)
            if fused:
                steps[-1] = messages(links, nodes, holders[t + 1], size) + teleport
            else:
                steps.append(teleport)
    return steps


def server_steps(
    clients: Sequence[Sequence[int]], server: int, size: float, *, gradients: int = 1
) -> list[Step]:
    """Describe FedAvg, to be run with barriers. The clients of round 0 already have the model."""
    steps: list[Step] = []
    for t, nodes in enumerate(clients):
        own = [(a, a) for a in range(len(nodes))]
        at_server = [server] * len(nodes)
        if t:
            steps.append(messages(own, at_server, nodes, size))
        steps += [Work(nodes, gradients), messages(own, nodes, at_server, size)]
    return steps


def ring_all_reduce(n: int, size: float) -> list[Step]:
    """Describe a reduce-scatter and an all-gather around a ring, to be run with barriers."""
    nodes = range(n)
    return [messages([(i, (i + 1) % n) for i in nodes], nodes, nodes, size / n)] * (2 * (n - 1))


def halving_all_reduce(n: int, size: float) -> list[Step]:
    """Describe recursive halving and doubling, with barriers. Surplus nodes use a stand-in."""
    nodes = range(n)
    p = 2 ** int(np.log2(n))
    halving: list[Step] = []
    distance = 1
    while distance < p:
        pairs = [(i, i ^ distance) for i in range(p)]
        halving.append(messages(pairs, nodes, nodes, size / (2 * distance)))
        distance *= 2
    hand_over = messages([(i, i - p) for i in range(p, n)], nodes, nodes, size)
    hand_back = messages([(i - p, i) for i in range(p, n)], nodes, nodes, size)
    return [hand_over, *halving, *reversed(halving), hand_back]


def holders_of(spec: tb.RunSpec) -> list[list[int]]:
    """Return the nodes that a run draws in each round, (rounds, k)."""
    run = spec.resolve()
    blocks = [run.holders(block) for block in range(spec.rounds // BLOCK + 1)]
    return np.concatenate(blocks)[: spec.rounds].tolist()


def steps_of(spec: tb.RunSpec, size: float, **options: Any) -> list[Step]:
    """Describe a run of D-SGD or TELEPORTATION; `options` are those of `gossip_steps`."""
    graphs = spec.resolve().graphs_before_losses

    def links(t: int) -> Links:
        W = graphs.mixing(t)
        return [(b, a) for a, b in zip(W.rows.tolist(), W.indices.tolist(), strict=True) if a != b]

    return gossip_steps(holders_of(spec), links, size, **options)
