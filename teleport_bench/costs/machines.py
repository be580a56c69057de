"""How long the gradients and messages of a run take on the machines of a network."""

from __future__ import annotations

import functools
import itertools
import weakref
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from teleport_bench.conditions.links import linked_pairs
from teleport_bench.conditions.network import LinkTimes, Network
from teleport_bench.conditions.node_values import of_nodes
from teleport_bench.core.registry import Choice, component_cache
from teleport_bench.core.seeds import BLOCK, generator
from teleport_bench.costs.all_reduce import FORMS
from teleport_bench.costs.batches import Batch, batches_of
from teleport_bench.costs.messages import AllReduce, AllToAll, Ints, Phase, Steps, links_of, listed
from teleport_bench.costs.routed_all_reduce import routed_forms
from teleport_bench.costs.routes import Routes, routes_of
from teleport_bench.problems import Member
from teleport_bench.topologies import AnyTopology, topology

Floats = NDArray[np.float64]

MAX_LISTED = 2**18
"""The most messages of an `AllToAll` that are listed at once."""


class Transfer(NamedTuple):
    """The times of a phase's messages if they have the ports to themselves."""

    link: Floats
    """The time of each message on its link, after it has passed both ports, (entries,)."""

    leaves: Floats | None
    """When each has left its sender, (entries,); None if sending takes no time."""

    sending: Floats | None
    """For how long each node of `Phase.source` sends; None if that takes no time."""

    receiving: Floats | None
    """For how long each message occupies its receiver's port, (entries,); None for no limit."""

    arrives: Floats
    """When each message arrives, if all are ready at time 0, (entries,)."""

    duration: float
    """When the last one does."""


class Load(NamedTuple):
    """What a phase asks of the ports of its senders, or of its receivers; one entry for each."""

    busy: Floats
    """For how long it occupies the port."""

    arrives: Floats
    """When the port's last message arrives, if it begins at time 0 and no other port is slower."""


Loads = tuple[Load | None, Load | None]
"""The loads of the senders and of the receivers; None where a port takes no time."""


class Machines:
    """The nodes and links of a network, for one run. A server is node n.

    Args:
        network: The settings of the network.
        member: The run's seed and numbers of nodes.
        vector: The bytes of a vector of parameters.
        routes: The paths that messages must follow, if not all nodes are linked.

    Raises:
        UserError: If the network describes too few nodes, or its graph does not exist on them.
    """

    def __init__(
        self, network: Network, member: Member, vector: int, routes: Routes | None = None
    ) -> None:
        n = member.nodes
        network.check(n)
        self.network = network
        self.routes = routes
        self.overhead = network.overhead or 0.0
        self.occupies_links = not network.in_seconds and network.transmission is None
        """Whether a message takes longer on its link the larger it is, and needs no port."""
        self._member = member
        self._vector = vector
        self._link_times = LinkTimes(network, n, member.seed) if network.in_seconds else None
        self._preferred = _preferred_links(network.preferred, n) if network.tau > 1 else None
        self.compute = of_nodes(network.compute, n, member.seed)
        """The time of one gradient at each node, (n,)."""
        self.upload, self.download = self._seconds_per_byte()
        """The time per byte of the port of each node and the server, (n + 1,); None for 0."""
        self._transfers: weakref.WeakKeyDictionary[Phase, Transfer] = weakref.WeakKeyDictionary()
        self._all_reduces: weakref.WeakKeyDictionary[AllReduce, tuple[Steps, float]]
        self._all_reduces = weakref.WeakKeyDictionary()
        self._among_first: dict[Hashable, tuple[Steps, float]] = {}
        """The all-reduces of the nodes 0 .. k-1, by k and sizes, if all nodes are alike."""
        self._hops: weakref.WeakKeyDictionary[Phase | AllToAll, list[Phase] | None]
        self._hops = weakref.WeakKeyDictionary()
        self._summaries: weakref.WeakKeyDictionary[Phase | AllToAll, tuple[Loads, float]]
        self._summaries = weakref.WeakKeyDictionary()
        self._block = 0
        self._paces: dict[range, Floats] = {}
        """The results of `_draw_paces` for that block of rounds."""

    def gradient_times(self, t: int, holders: Ints, passes: range = range(1)) -> Floats:
        """Return the time of a gradient at each active node, at the mean of `paces`; (k,)."""
        times = self.compute[holders]
        return times * self.paces(t, passes) if self.network.stragglers else times

    def paces(self, t: int, passes: range) -> Floats:
        """Return the mean factor by which `stragglers` slow down some passes of round t, (k,).

        The passes are a node's gradients and losses, numbered in their order within the round.
        """
        if not self.network.stragglers or not passes:
            return np.ones(self._member.active)
        if t // BLOCK != self._block:
            self._block = t // BLOCK
            self._paces.clear()
        if passes not in self._paces:
            self._paces[passes] = self._draw_paces(self._block, passes)
        paces: Floats = self._paces[passes][t % BLOCK]
        return paces

    def transfer(self, phase: Phase) -> Transfer:
        """Return the times of a phase's messages."""
        if phase not in self._transfers:
            self._transfers[phase] = self._time_messages(phase)
        return self._transfers[phase]

    def duration(self, phase: Phase | AllToAll) -> float:
        """Return when the last message of a phase arrives, if all are ready at time 0."""
        return (
            self.transfer(phase).duration if isinstance(phase, Phase) else self._summary(phase)[1]
        )

    def durations(self, batch: Batch) -> Floats:
        """Return the `duration` of each phase of a batch."""
        return np.maximum.reduceat(self.transfer(batch.joined).arrives, batch.entries[:-1])

    def prepare(self, phases: Iterable[Phase]) -> None:
        """Compute the `transfer` of many phases at once, for later calls."""
        new = [phase for phase in dict.fromkeys(phases) if phase not in self._transfers]
        for batch in batches_of(new, server=self._member.nodes):
            link, leaves, sending, receiving, arrives, _ = self.transfer(batch.joined)
            entries, sources = (
                itertools.starmap(slice, itertools.pairwise(bounds.tolist()))
                for bounds in (batch.entries, batch.sources)
            )
            durations = self.durations(batch).tolist()
            for i, own, nodes, duration in zip(
                batch.positions, entries, sources, durations, strict=True
            ):
                new[i].take_sizes(batch.joined, own, nodes)
                self._transfers[new[i]] = Transfer(
                    link[own],
                    None if leaves is None else leaves[own],
                    None if sending is None else sending[nodes],
                    None if receiving is None or not receiving[own].any() else receiving[own],
                    arrives[own],
                    duration,
                )

    def groups(self, reduce: AllReduce) -> Sequence[AllReduce]:
        """Divide an all-reduce into parts that share no port. Along `routes`, all groups may."""
        return reduce.parts if self.routes is None else [reduce]

    def loads(self, phase: Phase | AllToAll) -> Loads:
        """Return what a phase asks of the ports."""
        return self._summary(phase)[0]

    def hops(self, phase: Phase | AllToAll) -> Sequence[Phase | AllToAll]:
        """Divide a phase into one for each hop. Between neighbours of `links` it stays as it is."""
        if self.routes is None:
            return [phase]
        if phase not in self._hops:
            stays = self.network.links and self.routes.are_direct(listed(phase))
            self._hops[phase] = None if stays else self.routes.hops(listed(phase))
        hops = self._hops[phase]
        return [phase] if hops is None else hops

    def steps(self, messages: Phase | AllToAll | AllReduce) -> Steps:
        """Return the phases in which some messages are sent, each along single links."""
        if isinstance(messages, AllReduce):
            return self.all_reduce(messages)[0]
        return [(hop, 1) for hop in self.hops(messages)]

    def all_reduce(self, reduce: AllReduce) -> tuple[Steps, float]:
        """Return the steps of one of the `groups` of an all-reduce, and their total time."""
        if reduce not in self._all_reduces:
            choose = self._move_all_reduce if self._are_alike else self._choose_all_reduce
            self._all_reduces[reduce] = choose(reduce)
        return self._all_reduces[reduce]

    def hop_times(self, graph: AnyTopology) -> Floats | None:
        """Return how long a lone vector takes on each of a graph's `linked_pairs`.

        It is None if all of them have one latency.
        """
        if self._link_times is None or self._has_equal_links:
            return None
        senders, receivers = linked_pairs(graph)
        latencies = self._link_times.between(senders, receivers)
        if len(np.unique(latencies)) < 2:
            return None
        per_byte = np.zeros(len(senders))
        for ports, nodes in ((self.upload, senders), (self.download, receivers)):
            if ports is not None:
                per_byte = np.maximum(per_byte, ports[nodes])
        return latencies + self.overhead + self._vector * per_byte

    def _seconds_per_byte(self) -> tuple[Floats | None, Floats | None]:
        """Return the inverse bandwidths for sending and for receiving, with the server's last."""
        network = self.network
        n = self._member.nodes
        upload, download = (
            np.zeros(n) if rates is None else 1 / of_nodes(rates, n, self._member.seed)
            for rates in (network.upload, network.download)
        )
        of_server = upload.min(), download.min()
        if network.transmission:
            upload = upload + network.transmission / self._vector
            of_server = upload[0], upload[0]
        if network.server_bandwidth is not None:
            of_server = (1 / of_nodes(network.server_bandwidth, 1, 0)[0],) * 2
        upload = np.append(upload, of_server[0])
        download = np.append(download, of_server[1])
        if self.overhead:
            return upload, download
        return upload if upload.any() else None, download if download.any() else None

    def _draw_paces(self, block: int, passes: range) -> Floats:
        """Draw whether each pass is slow, and return each node's mean factor, (rounds, k)."""
        slow = self.network.stragglers
        assert slow is not None
        member = self._member
        keys = {"nodes": member.nodes, "active": member.active, "block": block}
        total = np.zeros((BLOCK, member.active))
        for number in passes:
            # Stored runs with one gradient in a round rely on the stream without a step.
            step = {"step": number} if number else {}
            luck = generator(member.seed, "stragglers", **keys, **step).random(total.shape)
            total += np.where(luck < slow.share, slow.factor, 1.0)
        return total / len(passes)

    def _time_messages(self, phase: Phase) -> Transfer:
        """Compute the times of a phase's messages."""
        network = self.network
        links = phase.links
        is_sent = phase.senders != phase.receivers
        link = self._time_links(phase) * is_sent
        if self.occupies_links:
            link = link * (phase.sizes / self._vector)
        through_ports = np.zeros_like(link)
        leaves = sending = receiving = None
        overheads = self.overhead * phase.counts * is_sent if self.overhead else None
        if self.upload is not None:
            per_byte = self.upload[phase.source]
            sending = phase.bytes_by_source * per_byte
            if overheads is not None:
                sending = sending + np.bincount(links.cols, overheads, len(sending))
            if network.transmission:
                leaves = _sum_until(phase, phase.sizes) * per_byte[links.cols] * is_sent
                if overheads is not None:
                    leaves = leaves + _sum_until(phase, overheads) * is_sent
            else:  # messages that share a port end together
                leaves = sending[links.cols] * is_sent
            through_ports = leaves
        if self.download is not None:
            receiving = phase.sizes * self.download[phase.receivers]
            if overheads is not None:
                receiving = receiving + overheads
            by_target = np.bincount(links.rows, receiving)
            through_ports = np.maximum(through_ports, by_target[links.rows] * is_sent)
            receiving = receiving if by_target.any() else None
        arrives = link + through_ports
        return Transfer(link, leaves, sending, receiving, arrives, float(arrives.max(initial=0)))

    def _summary(self, phase: Phase | AllToAll) -> tuple[Loads, float]:
        """Return the loads of a phase, and its duration."""
        if phase not in self._summaries:
            if isinstance(phase, Phase):
                summary = self._add_up(phase, [phase])
            elif (slowest := self._slowest_links(phase)) is not None:
                summary = self._between_all(phase, slowest)
            else:
                k = len(phase.source)
                senders = np.array_split(np.arange(k), min(k, 1 + k * k // MAX_LISTED))
                summary = self._add_up(phase, map(phase.sent_by, senders))
            self._summaries[phase] = summary
        return self._summaries[phase]

    def _add_up(self, whole: Phase | AllToAll, parts: Iterable[Phase]) -> tuple[Loads, float]:
        """Compute a `_summary` from parts of a phase that have different senders."""
        sending, sent = np.zeros((2, len(whole.source)))
        receiving, slowest_link = np.zeros((2, len(whole.target)))
        for phase in parts:
            rows, cols, _ = phase.links
            transfer = self.transfer(phase)
            leaves = 0 if transfer.leaves is None else transfer.leaves
            np.maximum.at(sent, cols, leaves + transfer.link)
            np.maximum.at(slowest_link, rows, transfer.link)
            if transfer.sending is not None:
                sending += transfer.sending
            if transfer.receiving is not None:
                receiving += np.bincount(rows, transfer.receiving, len(receiving))
        return _summary_of(Load(sending, sent), Load(receiving, receiving + slowest_link))

    @property
    def _has_equal_links(self) -> bool:
        network = self.network
        return network.in_seconds and not (network.delay or network.latencies or network.regions)

    @functools.cached_property
    def _are_alike(self) -> bool:
        """Whether the time of messages between nodes does not depend on which nodes these are."""
        has_equal_links = self._has_equal_links or not (self._link_times or self.network.tau > 1)
        ports = (each[:-1] for each in (self.upload, self.download) if each is not None)
        return self.routes is None and has_equal_links and not any(map(np.ptp, ports))

    def _slowest_links(self, phase: AllToAll) -> Iterable[Floats | float] | None:
        """Return the time of each node's slowest link out and in; None to list the messages."""
        network, nodes = self.network, phase.source
        if self._has_equal_links and len(nodes) > 1:
            return [network.latency or 0.0] * 2
        are_equal = self._link_times is None and self._preferred is None
        # With `transmission`, it matters in which order a node serves its unequal links.
        if len(nodes) ** 2 <= MAX_LISTED or (network.transmission and not are_equal):
            return None
        if self._link_times:
            return self._link_times.slowest_among(nodes)
        slowest = np.ones(len(nodes))
        if self._preferred is not None:
            n = self._member.nodes
            senders, receivers = np.divmod(self._preferred[:-1], n)
            is_used = (senders != receivers) & np.isin(receivers, nodes)
            n_preferred = np.bincount(senders[is_used], minlength=n)[nodes]
            slowest[n_preferred < len(nodes) - 1] = network.tau
        return [slowest * (phase.size / self._vector) if self.occupies_links else slowest] * 2

    def _between_all(
        self, phase: AllToAll, slowest_links: Iterable[Floats | float]
    ) -> tuple[Loads, float]:
        """Compute a `_summary` without listing the messages."""
        k = len(phase.source)
        loads = []
        for per_byte, link in zip((self.upload, self.download), slowest_links, strict=True):
            busy = (
                np.zeros(k) if per_byte is None else phase.bytes_by_source * per_byte[phase.source]
            )
            busy += (k - 1) * phase.counts * self.overhead
            loads.append(Load(busy, busy + link))
        return _summary_of(*loads)

    def _time_links(self, phase: Phase) -> Floats:
        """Return the time of each entry's link: in seconds, or 1 or tau without latencies."""
        n = self._member.nodes
        senders = phase.senders
        if n in (phase.source[0], phase.target[0]):
            return np.full(len(senders), self._server_link)
        if self._link_times:
            return self._link_times.between(senders, phase.receivers)
        if self._preferred is None:
            return np.ones(len(senders))
        key = senders * n + phase.receivers
        is_preferred: NDArray[np.bool_] = (
            self._preferred[np.searchsorted(self._preferred, key)] == key
        )
        return np.where(is_preferred, 1.0, self.network.tau)

    @functools.cached_property
    def _server_link(self) -> float:
        return self._link_times.slowest() if self._link_times else self.network.tau

    def _move_all_reduce(self, reduce: AllReduce) -> tuple[Steps, float]:
        """Do as `_choose_all_reduce` does, but only once for all sets of k nodes that are alike."""
        nodes = reduce.nodes
        key = len(nodes), reduce.size, reduce.compressed, reduce.count
        if key not in self._among_first:
            first = replace(reduce, nodes=np.arange(len(nodes)))
            self._among_first[key] = self._choose_all_reduce(first)
        steps, duration = self._among_first[key]
        return [(step.among(nodes), repetitions) for step, repetitions in steps], duration

    def _choose_all_reduce(self, reduce: AllReduce) -> tuple[Steps, float]:
        """Return the steps of the fastest all-reduce that the network allows, and their time."""
        forms: Iterable[Steps] = (form(reduce) for form in FORMS[self.network.all_reduce])
        if self.routes is not None:
            forms = routed_forms(reduce, self.routes)
        timed = ((steps, sum(n * self.duration(step) for step, n in steps)) for steps in forms)
        return min(timed, key=lambda choice: choice[1])


def routes_on(network: Network, member: Member, vector: int) -> Routes | None:
    """Return the paths of a run's messages on a network's `links`; None if it has none."""
    graph = network.graph(member.nodes, member.seed)
    if graph is None:
        return None
    times = Machines(network, member, vector).hop_times(graph)
    return routes_of(graph) if times is None else routes_of(graph, times.tobytes())


def _summary_of(up: Load, down: Load) -> tuple[Loads, float]:
    """Leave out the loads that take no time, and add the duration of their phase."""
    loads = up if up.busy.any() else None, down if down.busy.any() else None
    return loads, float(max(up.arrives.max(), down.arrives.max()))


def _sum_until(phase: Phase, amounts: Floats) -> Floats:
    """Add up an amount of each message over those that its sender has sent when that one has left.

    A node sends its messages one after the other, in the order of the receivers' numbers.
    """
    order = np.lexsort((phase.receivers, phase.links.cols))
    by_source = np.bincount(phase.links.cols, amounts, len(phase.source))
    of_earlier_senders = np.cumsum(by_source) - by_source
    sent = np.empty(len(order))
    sent[order] = np.cumsum(amounts[order]) - of_earlier_senders[phase.links.cols[order]]
    return sent


@component_cache(maxsize=4)
def _preferred_links(preferred: Choice, n_nodes: int) -> Ints:
    """Return the links of the physical graph, each encoded as the number source * n + target.

    Both directions are included, and the numbers are sorted. The last is n * n, so that a binary
    search for any link stays within the array.
    """
    graph = topology(preferred, n_nodes)
    # if the graph is drawn anew in every round, use the links of the first 64 rounds
    pairs = [links_of(graph.mixing(t))[:2] for t in range(graph.period or BLOCK)]
    keys = [i * n_nodes + j for u, v in pairs for i, j in ((u, v), (v, u))]
    return np.unique(np.concatenate([*keys, [n_nodes * n_nodes]]))
