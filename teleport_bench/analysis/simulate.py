"""Computes the time and the bytes that a run would take on a simulated network.

How links, slow nodes and waiting translate into time is our own assumption; it is set out in the
docstring of `Network`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from teleport_bench.analysis.traffic import (
    GossipsByRound,
    Links,
    Phase,
    Traffic,
    along_w,
    gossips_of,
    join,
    links_of,
    relayed_bytes,
)
from teleport_bench.conditions.network import LinkTimes, Network, Stragglers
from teleport_bench.core.registry import Choice, component_cache
from teleport_bench.core.seeds import BLOCK, generator
from teleport_bench.spec.run import Run, RunSpec
from teleport_bench.topologies import topology

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]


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


def all_reduce(n: int, vector: int, times: int = 1) -> Links:
    """Return the messages of ring all-reduces, in which each node sends to the next.

    Args:
        n: The number of nodes.
        vector: The size of the vector that is averaged.
        times: The number of all-reduces.

    Returns:
        The links of the ring. Each all-reduce sends 2 (n-1) vectors, spread evenly over them.
    """
    nodes = np.arange(n)
    sizes = times * np.diff(np.arange(n + 1) * 2 * (n - 1) * vector // n)
    return Links(nodes, (nodes - 1) % n, nodes, sizes, together=True)


class _Clock:
    """Simulates the messages of a run on a network.

    All sizes are in bytes. The methods for costs take `at`, some numbers of rounds. For each they
    return the time, the bytes sent by all nodes, and the bytes sent by the busiest node.
    """

    def __init__(self, run: Run, network: Network, n_params: int) -> None:
        self.run = run
        self.network = network
        self.n_nodes = run.spec.nodes
        self.vector = run.spec.dtype.itemsize * n_params
        self.compute = run.algorithm.local_steps * network.compute
        self.links = _preferred_links(network.preferred, self.n_nodes) if network.tau > 1 else None
        self.calls = GossipsByRound(run, n_params)
        self.link_times = LinkTimes(network, self.n_nodes) if network.in_seconds else None
        self.transmission = network.transmission
        """The time that a node needs to send one vector; None if only the time of the link counts.
        """
        if network.in_seconds and network.transmission is None:
            self.transmission = 0.0

    def costs(self, at: Ints) -> tuple[Floats, Ints, Ints]:
        """Return time, bytes, and bytes of the busiest node after each number of rounds."""
        method = self.run.algorithm
        stragglers = self.network.stragglers
        if method.communication in ("all_reduce", "server"):
            mixes = self.calls.count_until(at)
            if method.communication == "all_reduce":
                time, total, busiest = self._all_reduce_costs(at, mixes)
            else:
                time, total, busiest = self._server_costs(at, mixes)
            if stragglers:
                time = time + self._straggler_delay(at)
            return time, total, busiest
        traffic = self._build_traffic()
        # If nothing is random, the costs repeat with the graphs, and need not be simulated in full.
        same_nodes = method.activation == "all" and self.run.finishing(0) is None
        if same_nodes and not stragglers and traffic.period:
            return self._periodic_costs(at, traffic)
        return self._costs_round_by_round(at, traffic)

    def _iterate_rounds(self, at: Ints) -> Iterator[tuple[Ints, Floats, Ints]]:
        return by_round(self.run, self.network.stragglers, int(at.max(initial=0)))

    def _build_traffic(self) -> Traffic:
        """Return the messages of a run that gossips."""
        run = self.run
        method = self.run.algorithm
        calls = self.calls
        vector = self.vector
        graphs = run.graphs_before_losses
        relays = method.relays(run.graphs_before_faults)

        def links_in_round(t: int) -> Links:
            """Return the messages of all gossips of round t."""
            gossips = calls.of(t)
            if gossips and graphs.period and t % graphs.period in getattr(graphs, "reduced", ()):
                return all_reduce(graphs.size, vector, len(gossips))
            parts = [(graphs.mixing(t), along_w(gossips))]
            parts += [(relays[g.along], g.size) for g in gossips if g.along]
            return join([part for part in parts if part[1]], graphs.size, vector)

        bytes_along_w = calls.always(along_w)
        bytes_relayed = calls.always(lambda gossips: relayed_bytes(gossips, relays))
        same_calls = bytes_along_w is not None and bytes_relayed is not None
        only_along_w = same_calls and not bytes_relayed and method.communication == "gossip"
        # a token that is fetched ahead moves in two halves, of which one is sent a round earlier
        carried = run.carried * vector // (2 if method.sends_ahead else 1)
        return Traffic(
            gossips_of(graphs, bytes_along_w or 0) if only_along_w else links_in_round,
            graphs.period if same_calls else None,
            graphs.size,
            carried,
            vector,
            fused=self.network.form == "fused",
        )

    def _all_reduce_costs(self, at: Ints, mixes: Ints) -> tuple[Floats, Ints, Ints]:
        """Return the costs after `at` rounds, in which `mixes` ring all-reduces took place."""
        duration = self._all_reduce_time()
        # Each round has a gradient and one all-reduce; the last term corrects for more or fewer.
        time: Floats = at.astype(float) * (self.compute + duration) + (mixes - at) * duration
        total = mixes * 2 * (self.n_nodes - 1) * self.vector
        # All nodes send equally much, so the busiest sends the n-th part, rounded up.
        return time, total, -(-total // self.n_nodes)

    def _straggler_delay(self, at: Ints) -> Floats:
        """Return the time that stragglers add if all nodes wait for each other."""
        extra_pace = (pace.max() - 1 for _, pace, _ in self._iterate_rounds(at))
        delay: Floats = self.compute * np.cumsum([0.0, *extra_pace])[at]
        return delay

    def _server_costs(self, at: Ints, mixes: Ints) -> tuple[Floats, Ints, Ints]:
        """Return time and bytes after `at` rounds, with `mixes` exchanges with a server."""
        k = self.run.algorithm.count_clients(self.run.spec.n_active)
        bytes_by_node = np.zeros(self.n_nodes, np.int64)
        busiest_after = {0: 0}
        for t, (holders, pace, _) in enumerate(self._iterate_rounds(at), start=1):
            bytes_by_node[holders[pace > 0]] += len(self.calls.of(t - 1)) * self.vector
            if t in at:
                busiest_after[t] = bytes_by_node.max()
        busiest_node = np.array([busiest_after[t] for t in at.tolist()], np.int64)

        n_downloads = np.maximum(at - 1, 0)  # in round 0 the nodes already have the model
        n_extra = mixes - at  # exchanges beyond one in each round
        sending = self.transmission or 0.0
        link = self.link_times.slowest() if self.link_times else self.network.tau
        upload = link + sending
        download = link + k * sending  # the server sends k vectors, one after the other
        time: Floats = (
            at * (self.compute + upload) + n_downloads * download + n_extra * (upload + download)
        )

        size = k * self.vector
        total = size * np.maximum(at + n_downloads + 2 * n_extra, 0)
        from_server = size * np.maximum(n_downloads + n_extra, 0)
        return time, total, np.maximum(from_server, busiest_node)

    def _periodic_costs(self, at: Ints, traffic: Traffic) -> tuple[Floats, Ints, Ints]:
        """Return the costs of a run whose models stay at their nodes and whose graphs repeat.

        Only the first periods are simulated, and later ones are extrapolated.
        """
        period = traffic.period
        assert period is not None
        nodes = np.arange(traffic.tokens)
        graphs = [traffic.gossip(t) for t in range(period)]

        clocks = np.zeros(len(nodes))  # when each node has finished its last gossip
        times = [0.0]
        period_time = 0.0
        while len(times) <= at.max(initial=0):
            start = clocks
            for links in graphs:
                clocks, *_ = self._send(clocks + self.compute, Phase(links, nodes, nodes))
                times.append(clocks.max())
            period_time = (clocks - start).max()
            if period_time - (clocks - start).min() <= 1e-12 * clocks.max():
                break  # all nodes advanced equally, so every later period repeats this one
        skipped_periods = -(-np.maximum(at + 1 - len(times), 0) // period)
        time = np.array(times)[at - skipped_periods * period] + skipped_periods * period_time

        bytes_in_round = [
            np.bincount(g.cols, g.vectors * (g.cols != g.rows), len(nodes)).astype(np.int64)
            for g in graphs
        ]
        cumulative = np.cumsum([np.zeros_like(nodes), *bytes_in_round], axis=0)
        by_node = (t // period * cumulative[-1] + cumulative[t % period] for t in at.tolist())
        totals = np.array([(sent.sum(), sent.max()) for sent in by_node], np.int64)
        total, busiest = totals.reshape(-1, 2).T
        return time, total, busiest

    def _costs_round_by_round(self, at: Ints, traffic: Traffic) -> tuple[Floats, Ints, Ints]:
        """Return the costs by simulating every round: for models that move, or changing rounds."""
        fused = traffic.fused
        ahead = self.run.algorithm.sends_ahead
        last = int(at.max(initial=0))
        time = np.zeros(last + 1)
        total = np.zeros(last + 1, dtype=np.int64)
        busiest = np.zeros(last + 1, dtype=np.int64)
        requested = set(at.tolist())
        bytes_by_node = np.zeros(self.n_nodes, np.int64)
        previous_holders = np.arange(traffic.tokens)

        # Three times for each token; the arrays are replaced, never changed in place.
        has_x = np.zeros(traffic.tokens)  # its holder has the parameters
        has_y = has_x  # its holder has taken the local steps
        leaves = has_x  # it is ready to be sent to the next holder
        for t, (holders, pace, attempts) in enumerate(self._iterate_rounds(at)):
            gradient_starts = has_x
            left_before = leaves
            leaves = has_y if fused else has_x
            if t:  # in round 0 all nodes have the same parameters
                teleport = traffic.fetch(t, previous_holders, holders)
                has_x, senders, sizes = self._send(leaves, teleport, attempts)
                np.add.at(bytes_by_node, senders, sizes)
                gradient_starts = has_x
                if ahead:  # the other half of the token took as long, but left a round earlier
                    gradient_starts = left_before + (has_x - leaves)
                    np.add.at(bytes_by_node, senders, sizes)
            has_y = np.maximum(has_x, gradient_starts + self.compute * pace)
            previous_holders = holders
            if fused and t + 1 not in requested:
                continue

            # The fused form defers this gossip to the next round. It is only simulated here for a
            # run that ends now, so later rounds ignore its times and bytes.
            gossip = Phase(traffic.gossip(t), holders, holders)
            has_gossiped, senders, sizes = self._send(has_y, gossip)
            bytes_so_far = bytes_by_node.copy() if fused else bytes_by_node
            np.add.at(bytes_so_far, senders, sizes)
            if t + 1 in requested:
                time[t + 1] = has_gossiped.max()
                total[t + 1] = bytes_so_far.sum()
                busiest[t + 1] = bytes_so_far.max()
            if not fused:
                has_x = has_gossiped
        return time[at], total[at], busiest[at]

    def _send(
        self, ready: Floats, phase: Phase, attempts: Ints | None = None
    ) -> tuple[Floats, Ints, Ints]:
        """Simulate one set of messages that are sent at the same time.

        Args:
            ready: The time at which each source is ready, (k,).
            phase: The messages.
            attempts: How often the message from source[a] to target[a] is sent, (k,).

        Returns:
            The time at which each target has all its messages, (k,), and the sender and the size of
            each message between two nodes.
        """
        links = phase.links
        senders = phase.senders
        receivers = phase.receivers
        sizes = links.vectors
        if attempts is not None:
            # Only teleports, which are the diagonal of the links, are sent again when they are
            # lost.
            sizes = sizes * np.where(links.rows == links.cols, attempts[links.rows], 1)
        duration = self._message_times(senders, receivers, sizes / self.vector)
        if links.together and self.transmission is not None:
            duration = np.array([self._all_reduce_time()])
        if self.network.mode == "synchronous" or links.together:
            # Everybody starts after the slowest node, and waits for the slowest message.
            arrival = np.full_like(ready, ready.max() + duration.max())
        else:
            # Each model only waits for the last of its own messages.
            arrival = np.maximum.reduceat(ready[links.cols] + duration, links.first)
        is_sent = senders != receivers
        return arrival, senders[is_sent], sizes[is_sent]

    def _all_reduce_time(self) -> float:
        """Return the time of a ring all-reduce: 2 (n-1) steps, each with 1/n of a vector."""
        nodes = np.arange(self.n_nodes)
        n = self.n_nodes
        slowest = float(self._link_time(nodes, (nodes + 1) % n).max())
        vectors_per_node = 2 * (n - 1) / n
        sending = self.transmission
        if sending is None:
            return vectors_per_node * slowest
        # Each of the 2 (n-1) steps waits for the full latency, but only transmits 1/n of a vector.
        return vectors_per_node * (n * slowest + sending)

    def _message_times(self, senders: Ints, receivers: Ints, vectors: Floats) -> Floats:
        """Return the time of each message, from when the sender is ready until it arrives."""
        link = self._link_time(senders, receivers)
        sending = self.transmission
        if sending is None:
            return link * vectors
        if not sending:
            return link
        # a node sends its messages one after the other, in the order of the receivers' numbers
        order = np.lexsort((receivers, senders))
        sizes = np.where(senders == receivers, 0, vectors)[order]
        first = np.flatnonzero(np.diff(senders[order], prepend=-1))
        cumulative = np.cumsum(sizes)
        of_earlier_senders = np.repeat(
            (cumulative - sizes)[first], np.diff(first, append=len(order))
        )
        queued = np.empty_like(cumulative)
        queued[order] = cumulative - of_earlier_senders
        return np.where(senders == receivers, 0, link + sending * queued)

    def _link_time(self, senders: Ints, receivers: Ints) -> Floats:
        """Return the time of the link from each sender to its receiver.

        It is in seconds if the network has latencies. Otherwise it is 0 from a node to itself, 1
        between neighbours in the physical graph, and tau between other nodes.
        """
        if self.link_times:
            return self.link_times.between(senders, receivers)
        moved = senders != receivers
        time: Floats = moved.astype(float)
        if self.links is not None:
            # Look each link up in the sorted list of the physical graph's links.
            key = senders * self.n_nodes + receivers
            is_preferred = self.links[np.searchsorted(self.links, key)] == key
            time[moved & ~is_preferred] = self.network.tau
        return time


@dataclass(frozen=True, eq=False)
class Costs:
    """The costs of a run after certain numbers of rounds; all arrays are (points,)."""

    rounds: Ints
    """The numbers of rounds."""

    time: Floats
    """The time until every model has received all of its messages."""
    total_bytes: Ints
    """Bytes sent by all nodes."""
    busiest_bytes: Ints
    """Bytes sent by the node that has sent most until then."""


def simulate(
    spec: RunSpec, network: Network, at: Sequence[int] | None = None, n_params: int | None = None
) -> Costs:
    """Compute the time and the bytes that a run takes on a simulated network, without training.

    Args:
        spec: The run.
        network: The times of links and gradients.
        at: The numbers of rounds after which to report the costs. By default those of the run's
            evaluations.
        n_params: The number of parameters, if it is known, for example from a record. Otherwise the
            problem is built, which may read its data.

    Returns:
        The arrays `rounds`, `time`, `total_bytes` and `busiest_bytes`, with one entry for each
        number of rounds.

    Raises:
        UserError: If the preferred graph does not exist on the run's nodes, or the measured
            latencies cover too few.
        ValueError: If a number of rounds is negative.

    Example:
        >>> spec = tb.RunSpec(algorithm="dsgd", nodes=8, problem="quadratic", lr=0.1, rounds=10)
        >>> costs = tb.simulate(spec, tb.Network(compute=2), at=[1, 10], n_params=100)
        >>> costs.time.tolist()
        [3.0, 30.0]
        >>> costs.total_bytes.tolist()
        [6400, 64000]
    """
    run = spec.resolve()
    rounds = np.array(run.evaluations() if at is None else at, dtype=np.int64)
    if rounds.size and rounds.min() < 0:
        raise ValueError(f"rounds must be at least 0, got {rounds.min()}")
    clock = _Clock(run, network, run.problem.n_params if n_params is None else n_params)
    return Costs(rounds, *clock.costs(rounds))


def by_round(run: Run, slow: Stragglers | None, rounds: int) -> Iterator[tuple[Ints, Floats, Ints]]:
    """Draw the active nodes, their delays and their repeated messages, round by round.

    Args:
        run: The run.
        slow: The stragglers, if there are any.
        rounds: The number of rounds, from round 0.

    Yields:
        Three arrays (k,): the node that holds each model, the factor on the time of its gradients
        (0 if it is away), and the number of attempts to send the model.
    """
    stream_keys = {"nodes": run.spec.nodes, "active": run.spec.n_active}
    for block in range(-(-rounds // BLOCK)):
        holders = run.holders(block)
        pace = np.ones(holders.shape)
        if slow:
            random = generator(run.spec.seed, "stragglers", block=block, **stream_keys)
            pace[random.random(pace.shape) < slow.share] = slow.factor
        finishing = run.finishing(block)
        if finishing is not None:
            pace *= finishing
        attempts = run.attempts(block)
        attempts = np.ones_like(holders) if attempts is None else attempts
        yield from zip(holders[: rounds - block * BLOCK], pace, attempts, strict=False)
