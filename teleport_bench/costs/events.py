"""The event simulation of asynchronous methods: who updates when, and with whose model.

It needs no gradients. A node computes, makes an *update* in which it sends its messages, and at
once computes again. A *round* is the next n updates in the order of time, whichever nodes make
them. docs/reference/time-model.md sets out the model.
"""

from __future__ import annotations

import heapq
from abc import ABC, abstractmethod
from collections import deque
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from teleport_bench.core.seeds import BLOCK, generator
from teleport_bench.costs.forwarding import Forwarding
from teleport_bench.costs.machines import Machines
from teleport_bench.costs.messages import Ints, Links, Phase
from teleport_bench.costs.spans import SpanLog
from teleport_kernels import Mixing

Floats = NDArray[np.float64]

Message = tuple[float, int, int, float]
"""When a message arrives, its slot, the number of its sender's update, and the weight of its link.
"""


class Messages(NamedTuple):
    """The messages that the updates of a round send and average, which wait in numbered slots."""

    written: Ints
    """The slot of the message that each update sends, (n,)."""
    counts: Ints
    """The number of messages that each update averages, (n,)."""
    read: Ints
    """The slots of these messages, update after update, by ascending sender."""
    weights: Floats
    """Their weights in the average."""
    n_slots: int
    """The number of slots so far. Slot 0 is never written."""


class Updates(NamedTuple):
    """The n updates of a round, in the order of time."""

    nodes: Ints
    """The node that makes each, (n,)."""
    batches: Ints
    """The batch of each, (n,). An update only depends on those of earlier batches."""
    peers: Ints | None
    """If nodes average in pairs: the peer of each, (n,)."""
    messages: Messages | None
    """Otherwise: what they send and receive."""
    sent: Ints
    """The number of messages that each node sends or passes on in this round, (n,)."""
    time: float
    """When all updates so far are complete."""
    computing: float
    """The time for which all nodes together have computed until then."""
    staleness: float
    """The sum of the staleness of this round's updates."""

    @property
    def n_bytes(self) -> int:
        """The memory of its arrays: five numbers for each update, and two for each message."""
        n_messages = len(self.messages.read) if self.messages else 0
        return 8 * (5 * len(self.nodes) + 2 * n_messages)


class Events(ABC):
    """The nodes of an asynchronous run, which make their updates round after round.

    Args:
        machines: The times of gradients, ports and links.
        mixing: The graph, with its weights.
        seed: The run's seed.
        gradients: The number of gradients that a node computes for an update.
        losses: The number of losses without a gradient.
        size: The bytes of a message.
        n_gossips: The number of gossips in it, each of which has the network's overhead.
        spans: Where computing and sending are noted, or None.
    """

    def __init__(
        self,
        machines: Machines,
        mixing: Mixing,
        seed: int,
        gradients: int,
        losses: int,
        size: int,
        n_gossips: int,
        spans: SpanLog | None = None,
    ) -> None:
        n = mixing.n_rows
        self._n = n
        self._machines = machines
        self._seed = seed
        self._size = size
        self._spans = spans
        self._gradients = range(gradients)
        self._losses = range(gradients, gradients + losses)
        in_gradients = gradients + machines.network.forward * losses
        self._share_of_losses = 1 - gradients / in_gradients
        self._work: list[float] = (in_gradients * machines.compute).tolist()
        overhead = n_gossips * machines.overhead
        self._upload, self._download = (
            [0.0] * n if per_byte is None else (overhead + size * per_byte[:n]).tolist()
            for per_byte in (machines.upload, machines.download)
        )
        """For how long a message occupies each node's ports."""

        # The links, ordered by sender and receiver. Single entries are read from memoryviews,
        # which give Python's numbers as fast as lists do, in a fifth of their memory.
        rows, cols = mixing.rows.numpy(), mixing.indices.numpy()
        entries = np.flatnonzero(rows != cols)
        entries = entries[np.lexsort((rows[entries], cols[entries]))]
        self._senders, self._receivers = cols[entries], rows[entries]
        self.n_links = len(entries)
        self._weights = mixing.weights.double().numpy()[entries]
        self._first_link: list[int] = np.searchsorted(self._senders, np.arange(n + 1)).tolist()
        self._latencies = self._time_links(self._senders, self._receivers)
        self._forwarding = None
        routes = machines.routes
        if routes and (routes.distance[self._senders, self._receivers] > 1).any():
            ports = self._upload, self._download
            self._forwarding = Forwarding(routes, *ports, self._time_links, spans)

        self.rounds = 0
        self._finish = (np.array(self._work) * self._paces(0)).tolist()
        """When each node finishes its present gradient."""
        self._begun = sum(self._finish)
        """The total time of all gradients that have begun."""
        self._time = 0.0
        if spans is not None:
            spans.add_many(np.arange(n), "computing", 0.0, self._finish)
        self._prepare()

    def _time_links(self, senders: Ints, receivers: Ints) -> Floats:
        """Return the time that a message takes from each sender to its receiver, between ports."""
        nodes = np.arange(self._n)
        links = Links(receivers, senders, np.full_like(senders, self._size))
        return self._machines.transfer(Phase(links, nodes, nodes)).link

    def _paces(self, t: int) -> Floats:
        """Return row t of the factors by which stragglers slow down an update's computing, (n,)."""
        paces = self._machines.paces(t, self._gradients)
        if not self._losses:
            return paces
        return paces + self._share_of_losses * (self._machines.paces(t, self._losses) - paces)

    def _luck(self, t: int) -> list[float]:
        """Return n uniform numbers, which choose peers: row t of the stream's blocks."""
        if t % BLOCK == 0:
            random = generator(self._seed, "peers", nodes=self._n, block=t // BLOCK)
            self._drawn = random.random((BLOCK, self._n))
        luck: list[float] = self._drawn[t % BLOCK].tolist()
        return luck

    def next_round(self) -> Updates:
        """Let the nodes make their next n updates."""
        # Draw a of row t + 1 is for the gradient that begins at update a of round t.
        updates = self._play(self._paces(self.rounds + 1).tolist())
        self.rounds += 1
        if self._forwarding:
            return updates._replace(sent=updates.sent + self._forwarding.take_counts())
        return updates

    def _computing(self) -> float:
        """Return for how long all nodes together have computed until `_time`."""
        now = self._time
        return float(self._begun - sum([end - now for end in self._finish if end > now]))

    @abstractmethod
    def _prepare(self) -> None:
        """Set up the queue of events, in which every node has begun its first gradient."""

    @abstractmethod
    def _play(self, paces: list[float]) -> Updates:
        """Make n updates, given the factor on the time of the gradient that follows each."""


class Pairs(Events):
    """Nodes that average with one random neighbour in each update, as in AD-PSGD.

    Both send their model, and the neighbour's leaves when the first byte has reached it. They go
    on computing, but neither makes an update or another exchange until this one has ended, so it is
    atomic. A node that finds its neighbour busy waits, and serves others meanwhile.
    """

    def _prepare(self) -> None:
        upload, download = np.array(self._upload), np.array(self._download)
        i, j = self._senders, self._receivers
        request = np.maximum(upload[i], download[j])
        answer = np.maximum(upload[j], download[i]) + self._time_links(j, i)
        self._durations = self._latencies + np.maximum(request, answer)
        self._busy_until = [0.0] * self._n
        self._missed = [0] * self._n
        """How often each node's model has been averaged since its gradient began."""
        first = self._first_link
        self._queue = [
            (end, end, node, first[node] + int(luck * (first[node + 1] - first[node])))
            for node, (end, luck) in enumerate(zip(self._finish, self._luck(0), strict=True))
        ]
        """For each node: when it tries next, since when it is ready, the node, and its link."""
        heapq.heapify(self._queue)

    def _play(self, paces: list[float]) -> Updates:
        queue, busy_until, missed = self._queue, self._busy_until, self._missed
        work, finish, first, spans = self._work, self._finish, self._first_link, self._spans
        receivers, durations = self._receivers.data, self._durations.data
        forwarding = self._forwarding
        nodes, peers, batches = [], [], []
        next_batch = [0] * self._n
        staleness = 0
        begun = 0.0
        for pace, luck in zip(paces, self._luck(self.rounds + 1), strict=True):
            while True:
                now, ready, i, link = queue[0]
                j = receivers[link]
                free = busy_until[i] if busy_until[i] > busy_until[j] else busy_until[j]
                if free <= now:
                    break
                heapq.heapreplace(queue, (free, ready, i, link))
            ended = forwarding.exchange(i, j, now) if forwarding else now + durations[link]
            busy_until[i] = busy_until[j] = ended
            batch = next_batch[i] if next_batch[i] > next_batch[j] else next_batch[j]
            next_batch[i] = next_batch[j] = batch + 1
            nodes.append(i)
            peers.append(j)
            batches.append(batch)
            staleness += missed[i]
            missed[i] = 1
            missed[j] += 1
            duration = work[i] * pace
            begun += duration
            finish[i] = end = now + duration
            next_link = first[i] + int(luck * (first[i + 1] - first[i]))
            heapq.heapreplace(queue, (end, end, i, next_link))
            if spans is not None:
                spans.add(i, "computing", now, end)
                spans.add(i, "sending", now, busy_until[i])
                spans.add(j, "sending", now, busy_until[j])
        self._begun += begun
        self._time = max(busy_until)
        table = np.array([nodes, batches, peers])
        sent = np.bincount(table[::2].ravel(), minlength=self._n)
        totals = sent, self._time, self._computing(), staleness
        return Updates(table[0], table[1], table[2], None, *totals)


class Mailboxes(Events):
    """Nodes that send without waiting for an answer, and average what has arrived.

    The messages of an update share the sender's port, and queue at the receivers' ports. So that
    no queue grows without end, a node sends nothing while its port is busy, and nothing to a
    neighbour whose port has yet to take in its last message.

    Attributes:
        to_all: Whether a node sends to all neighbours, and averages the latest message of each with
            the weights of the graph, as in SWIFT. Otherwise it sends to one random neighbour, and
            averages each sender's latest message once, with equal weights, as in Gossip Learning.
    """

    to_all: bool

    def _prepare(self) -> None:
        n = self._n
        self._queue = sorted((end, node) for node, end in enumerate(self._finish))
        self._inboxes: list[dict[int, deque[Message]]] = [{} for _ in range(n)]
        """For each node and sender, the latest message that has arrived and those under way."""
        if self.to_all:  # by ascending sender, so that no update has to sort them
            for sender, receiver in zip(self._senders.data, self._receivers.data, strict=True):
                self._inboxes[receiver][sender] = deque()
        self._upload_until = [0.0] * n
        self._download_until = [0.0] * n
        passed = np.zeros(len(self._senders))  # when the last message has passed both ports
        of_links = passed, self._receivers, self._latencies, self._weights
        self._of_links: list[Any] = [values.data for values in of_links]
        self._n_updates = [0] * n
        self._last_update = [0.0] * n
        self._readers = [0]
        """For each slot, the number of inboxes that hold its message."""
        self._free_slots: list[int] = []

    def _play(self, paces: list[float]) -> Updates:
        queue, work, finish, first = self._queue, self._work, self._finish, self._first_link
        readers, free_slots, n_updates = self._readers, self._free_slots, self._n_updates
        nodes, batches, written, counts = [], [], [], []
        read: list[int] = []
        weights: list[float] = []
        sent = [0] * self._n
        next_batch = [0] * self._n
        self._batch_after: dict[int, int] = {}
        """For each slot that this round has written, the first batch that may read it."""
        self._dropped: list[int] = []
        """The slots of the messages that this round has removed from an inbox."""
        staleness = 0.0
        for pace, luck in zip(paces, self._luck(self.rounds), strict=True):
            now, i = queue[0]
            count, batch, missed = self._receive(i, now, read, weights)
            batch = batch if batch > next_batch[i] else next_batch[i]
            staleness += missed

            if not free_slots:
                free_slots.append(len(readers))
                readers.append(0)
            slot = free_slots.pop()
            next_batch[i] = self._batch_after[slot] = batch + 1
            n_updates[i] += 1
            self._last_update[i] = now
            links = range(first[i], first[i + 1])
            if not self.to_all:
                links = links[int(luck * len(links)) :][:1]
            n_sent = self._send(i, now, links, slot)
            sent[i] += n_sent
            readers[slot] = n_sent + 1  # the round itself holds it too
            nodes.append(i)
            batches.append(batch)
            written.append(slot)
            counts.append(count)

            duration = work[i] * pace
            self._begun += duration
            finish[i] = end = now + duration
            heapq.heapreplace(queue, (end, i))
            if self._spans is not None:
                self._spans.add(i, "computing", now, end)
        # Slots are reused from the next round on, since batches change the order within a round.
        for slot in self._dropped + written:
            readers[slot] -= 1
            if not readers[slot]:
                free_slots.append(slot)
        self._time = now
        table = np.array([nodes, batches, written, counts, sent])
        entries = np.array(read, np.int64), np.array(weights, np.float64)
        messages = Messages(table[2], table[3], *entries, len(readers))
        return Updates(
            table[0], table[1], None, messages, table[4], now, self._computing(), staleness
        )

    def _receive(
        self, node: int, now: float, read: list[int], weights: list[float]
    ) -> tuple[int, int, float]:
        """Append the slots and weights of the messages that an update averages.

        Returns their number, the first batch that may read them, and their mean staleness.
        """
        inbox = self._inboxes[node]
        to_all, batch_after = self.to_all, self._batch_after
        n_updates, last_update = self._n_updates, self._last_update
        count = batch = missed = 0
        for sender, messages in inbox.items() if to_all else sorted(inbox.items()):
            if not messages or messages[0][0] >= now:
                continue
            while len(messages) > 1 and messages[1][0] < now:
                self._dropped.append(messages.popleft()[1])
            _, slot, number, weight = messages[0]
            count += 1
            read.append(slot)
            if slot in batch_after and batch_after[slot] > batch:
                batch = batch_after[slot]
            missed += n_updates[sender] - number - (last_update[sender] == now)
            if to_all:
                weights.append(weight)
                continue
            self._dropped.append(messages.popleft()[1])
            if not messages:
                del inbox[sender]
        if not to_all:
            weights += [1 / (1 + count)] * count
        return count, batch, missed / count if count else 0.0

    def _send(self, node: int, now: float, links: range, slot: int) -> int:
        """Send the message in a slot along those of some links that are free; count them."""
        if self._upload_until[node] > now:
            return 0
        passed, receivers, latencies, weights = self._of_links
        download, download_until, inboxes = self._download, self._download_until, self._inboxes
        number = self._n_updates[node]
        free_links = [link for link in links if passed[link] <= now]
        self._upload_until[node] = has_left = now + len(free_links) * self._upload[node]
        for link in free_links:  # this loop takes most of the time, so it avoids calls of max
            j = receivers[link]
            if self._forwarding:
                passed[link], _, arrival = self._forwarding.send(node, j, now, now, has_left)
            else:
                end = download_until[j]
                download_until[j] = end = (end if end > now else now) + download[j]
                passed[link] = end = end if end > has_left else has_left
                arrival = end + latencies[link]
            messages = inboxes[j].get(node)
            if messages is None:
                messages = inboxes[j][node] = deque()
            while len(messages) > 1 and messages[1][0] < now:  # a slow node would collect many
                self._dropped.append(messages.popleft()[1])
            messages.append((arrival, slot, number, weights[link]))
            if self._spans is not None:
                self._spans.add(node, "sending", now, arrival)
        return len(free_links)


class Broadcasts(Mailboxes):
    """Nodes that send to all of their neighbours."""

    to_all = True


class Pushes(Mailboxes):
    """Nodes that send to one random neighbour."""

    to_all = False
