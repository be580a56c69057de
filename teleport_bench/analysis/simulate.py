"""Time and bytes of a run on a simulated network.

The time model is an assumption; `conditions.network.Network` states it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from teleport_bench.algorithms.base import BYTES_PER_PARAMETER
from teleport_bench.analysis.traffic import (
    Calls,
    Links,
    Phase,
    Traffic,
    along_w,
    gossips_of,
    join,
    links_of,
    relayed,
)
from teleport_bench.conditions.network import LinkTimes, Network, Stragglers
from teleport_bench.core.registry import Choice, remember
from teleport_bench.core.seeds import BLOCK, generator
from teleport_bench.spec.run import Run, RunSpec
from teleport_bench.topologies import topology

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]


@remember(maxsize=4)
def _links(preferred: Choice, n_nodes: int) -> Ints:
    """Return source * n + target of edges in both directions, ascending, then n * n."""
    graph = topology(preferred, n_nodes)
    # if graphs are drawn anew, the first block counts
    pairs = [links_of(graph.mixing(t))[:2] for t in range(graph.period or BLOCK)]
    keys = [i * n_nodes + j for u, v in pairs for i, j in ((u, v), (v, u))]
    return np.unique(np.concatenate([*keys, [n_nodes * n_nodes]]))


def all_reduce(n: int, vector: int, times: int = 1) -> Links:
    """Return the messages of ring all-reduces, 2 (n-1) vectors each, from each node to the next."""
    every = np.arange(n)
    sizes = times * np.diff(np.arange(n + 1) * 2 * (n - 1) * vector // n)
    return Links(every, (every - 1) % n, every, sizes, together=True)


class _Clock:
    """Simulates the messages of a run on a network; all sizes are in bytes."""

    def __init__(self, run: Run, network: Network, n_params: int) -> None:
        self.run, self.network, self.n_nodes = run, network, run.spec.nodes
        self.vector = BYTES_PER_PARAMETER * n_params
        self.compute = run.algorithm.local_steps * network.compute
        self.links = _links(network.preferred, self.n_nodes) if network.tau > 1 else None
        self.calls = Calls(run, n_params)
        self.link_times = LinkTimes(network, self.n_nodes) if network.in_seconds else None
        self.transmission = network.transmission
        """The time to send a vector; None if each vector takes the time of its link."""
        if network.in_seconds and network.transmission is None:
            self.transmission = 0.0

    def costs(self, at: Ints) -> tuple[Floats, Ints, Ints]:
        """Return time, bytes, and bytes of the busiest node after each number of rounds."""
        run, method, slow = self.run, self.run.algorithm, self.network.stragglers
        if method.communication in ("all_reduce", "server"):
            costs = self._all_reduced if method.communication == "all_reduce" else self._served
            time, total, busiest = costs(at, self.calls.made_until(at))
            return time + self._late(at) if slow else time, total, busiest
        traffic = self._traffic()
        stay = method.activation == "all" and not slow and run.presence() is None
        return (self._fixed if stay and traffic.period else self._moving)(at, traffic)

    def _rounds(self, at: Ints) -> Iterator[tuple[Ints, Floats, Ints]]:
        return by_round(self.run, self.network.stragglers, int(at.max(initial=0)))

    def _traffic(self) -> Traffic:
        """Return the messages of a run that gossips."""
        run, method, calls, vector = self.run, self.run.algorithm, self.calls, self.vector
        graphs, relays = run.graphs_before_losses, method.relays(run.graphs_before_faults)

        def sent(t: int) -> Links:
            """Return the messages of all gossips of round t."""
            gossips = calls.of(t)
            if gossips and graphs.period and t % graphs.period in getattr(graphs, "reduced", ()):
                return all_reduce(graphs.size, vector, len(gossips))
            parts = [(graphs.mixing(t), along_w(gossips))]
            parts += [(relays[g.along], g.size) for g in gossips if g.along]
            return join([part for part in parts if part[1]], graphs.size, vector)

        size = calls.always(along_w)
        other = calls.always(lambda gossips: relayed(gossips, relays))
        steady = size is not None and other is not None
        plain = steady and not other and method.communication == "gossip"
        # half of it is fetched ahead, and sent a round earlier
        carried = run.carried * vector // (2 if method.ahead else 1)
        return Traffic(
            gossips_of(graphs, size or 0) if plain else sent,
            graphs.period if steady else None,
            graphs.size,
            carried,
            vector,
            fused=self.network.form == "fused",
        )

    def _all_reduced(self, at: Ints, mixes: Ints) -> tuple[Floats, Ints, Ints]:
        """Return the costs of ring all-reduces; mixes: the number of all-reduces by then."""
        each = self._all_reduce_time()
        time: Floats = at.astype(float) * (self.compute + each) + (mixes - at) * each
        total = mixes * 2 * (self.n_nodes - 1) * self.vector
        return time, total, -(-total // self.n_nodes)

    def _late(self, at: Ints) -> Floats:
        """Return the time that stragglers add if all nodes wait for each other."""
        slowest = (pace.max() - 1 for _, pace, _ in self._rounds(at))
        added: Floats = self.compute * np.cumsum([0.0, *slowest])[at]
        return added

    def _served(self, at: Ints, mixes: Ints) -> tuple[Floats, Ints, Ints]:
        """Return the costs of exchanges with a server; mixes: the number of exchanges by then."""
        sent, busiest, k = np.zeros(self.n_nodes, np.int64), {0: 0}, self.run.spec.n_active
        for t, (holder, *_) in enumerate(self._rounds(at), start=1):
            sent[holder] += self.vector
            if t in at:
                busiest[t] = sent.max()
        down = np.maximum(at - 1, 0)
        sending = self.transmission or 0.0  # the server sends k vectors, nodes one each
        link = self.link_times.slowest() if self.link_times else self.network.tau
        up, down_time = link + sending, link + k * sending
        more = mixes - at
        time: Floats = at * (self.compute + up) + down * down_time + more * (up + down_time)
        size = k * self.vector
        total = size * np.maximum(at + down + 2 * more, 0)
        until = np.array([busiest[t] for t in at.tolist()], np.int64)
        return time, total, np.maximum(size * np.maximum(down + more, 0), until)

    def _fixed(self, at: Ints, traffic: Traffic) -> tuple[Floats, Ints, Ints]:
        """Return the costs of graphs that repeat, if token a stays at node a."""
        assert traffic.period is not None
        nodes, period = np.arange(traffic.tokens), traffic.period
        graphs = [traffic.gossip(t) for t in range(period)]
        x, times, step = np.zeros(len(nodes)), [0.0], 0.0
        while len(times) <= at.max(initial=0):
            begin = x
            for links in graphs:
                x, *_ = self._send(x + self.compute, Phase(links, nodes, nodes))
                times.append(x.max())
            step = (x - begin).max()
            if step - (x - begin).min() <= 1e-12 * x.max():
                break  # equally late everywhere: every later period is the last one again
        again = -(-np.maximum(at + 1 - len(times), 0) // period)
        time = np.array(times)[at - again * period] + again * step

        sent = [
            np.bincount(g.cols, g.vectors * (g.cols != g.rows), len(nodes)).astype(np.int64)
            for g in graphs
        ]
        begun = np.cumsum([np.zeros_like(nodes), *sent], axis=0)
        until = (t // period * begun[-1] + begun[t % period] for t in at.tolist())
        total, busiest = np.array([(u.sum(), u.max()) for u in until], np.int64).reshape(-1, 2).T
        return time, total, busiest

    def _moving(self, at: Ints, traffic: Traffic) -> tuple[Floats, Ints, Ints]:
        """Return the costs of tokens that move, or of rounds that differ."""
        fused, ahead, last = traffic.fused, self.run.algorithm.ahead, int(at.max(initial=0))
        time, total, busiest = np.zeros(last + 1), *np.zeros((2, last + 1), dtype=np.int64)
        due, sent = set(at.tolist()), np.zeros(self.n_nodes, np.int64)  # bytes by sender
        before = np.arange(traffic.tokens)
        x = y = ready = np.zeros(len(before))
        for t, (holder, pace, attempts) in enumerate(self._rounds(at)):
            begins, earlier, ready = x, ready, y if fused else x
            if t:  # all nodes start from the same parameters
                x, *messages = self._send(ready, traffic.fetch(t, before, holder), attempts)
                begins = earlier + (x - ready) if ahead else x
                for _ in range(1 + ahead):
                    np.add.at(sent, *messages)
            y, before = np.maximum(x, begins + self.compute * pace), holder
            if fused and t + 1 not in due:
                continue
            gossiped, *messages = self._send(y, Phase(traffic.gossip(t), holder, holder))
            until = sent.copy() if fused else sent  # the fused gossip of a run that ends here
            np.add.at(until, *messages)
            if t + 1 in due:
                time[t + 1], total[t + 1], busiest[t + 1] = gossiped.max(), until.sum(), until.max()
            if not fused:
                x = gossiped
        return time[at], total[at], busiest[at]

    def _send(
        self, done: Floats, phase: Phase, attempts: Ints | None = None
    ) -> tuple[Floats, Ints, Ints]:
        """Send the messages of a phase.

        done: (k,), the time at which each source is ready. attempts: (k,), the number of times that
        the message from source[a] to target[a] is sent. Returns the time at which each target has
        all its messages, (k,), and the sender and size of each message.
        """
        links, senders, receivers = phase.links, phase.senders, phase.receivers
        vectors = links.vectors
        if attempts is not None:
            vectors = vectors * np.where(links.rows == links.cols, attempts[links.rows], 1)
        cost = self._cost(senders, receivers, vectors / self.vector)
        if links.together and self.transmission is not None:
            cost = np.array([self._all_reduce_time()])
        if self.network.mode == "synchronous" or links.together:
            arrival = np.full_like(done, done.max() + cost.max())
        else:
            arrival = np.maximum.reduceat(done[links.cols] + cost, links.first)
        moved = senders != receivers
        return arrival, senders[moved], vectors[moved]

    def _all_reduce_time(self) -> float:
        """Return the time of a ring all-reduce of a vector: 2 (n-1) steps, each with 1/n of the
        vector."""
        every, n = np.arange(self.n_nodes), self.n_nodes
        slowest, each = float(self._link(every, (every + 1) % n).max()), 2 * (n - 1) / n
        sending = self.transmission
        return each * slowest if sending is None else each * (n * slowest + sending)

    def _cost(self, senders: Ints, receivers: Ints, vectors: Floats) -> Floats:
        """Return the time of each message, from when the sender is ready until it arrives."""
        link, sending = self._link(senders, receivers), self.transmission
        if sending is None:
            return link * vectors
        if not sending:
            return link
        order = np.lexsort((receivers, senders))
        sizes = np.where(senders == receivers, 0, vectors)[order]
        first = np.flatnonzero(np.diff(senders[order], prepend=-1))
        until = np.cumsum(sizes)
        before = np.repeat((until - sizes)[first], np.diff(first, append=len(order)))
        queued = np.empty_like(until)
        queued[order] = until - before
        return np.where(senders == receivers, 0, link + sending * queued)

    def _link(self, senders: Ints, receivers: Ints) -> Floats:
        """Return the time of the link from each sender to its receiver: seconds, or 0, 1 or tau."""
        if self.link_times:
            return self.link_times.between(senders, receivers)
        moved = senders != receivers
        time: Floats = moved.astype(float)
        if self.links is not None:
            key = senders * self.n_nodes + receivers
            time[moved & (self.links[np.searchsorted(self.links, key)] != key)] = self.network.tau
        return time


@dataclass(frozen=True, eq=False)
class Costs:
    """The costs of a run after certain numbers of rounds; all arrays are (points,)."""

    rounds: Ints
    time: Floats
    """Time until the last token has its parameters."""
    total_bytes: Ints
    """Bytes sent by all nodes."""
    busiest_bytes: Ints
    """Bytes sent by the node that has sent most until then."""


def simulate(
    spec: RunSpec, network: Network, at: Sequence[int] | None = None, n_params: int | None = None
) -> Costs:
    """Compute time and bytes of a run on a network after each number of rounds in `at`.

    No gradient is computed. at: by default the run's evaluations. n_params: P if it is known, for
    example from a record; otherwise the problem is built, which may read its data. Raises UserError
    if the preferred graph does not exist on n nodes, and ValueError for a negative number of
    rounds.
    """
    run = spec.resolve()
    rounds = np.array(run.evaluations() if at is None else at, dtype=np.int64)
    if rounds.size and rounds.min() < 0:
        raise ValueError(f"rounds must be at least 0, got {rounds.min()}")
    clock = _Clock(run, network, run.problem.n_params if n_params is None else n_params)
    return Costs(rounds, *clock.costs(rounds))


def by_round(run: Run, slow: Stragglers | None, rounds: int) -> Iterator[tuple[Ints, Floats, Ints]]:
    """Yield the holders of each of the first rounds of a run, factors on the time of their
    gradients, and their numbers of attempts to send, (k,) each."""
    presence, names = run.presence(), {"nodes": run.spec.nodes, "active": run.spec.n_active}
    for block in range(-(-rounds // BLOCK)):
        holders = run.holders(block)
        pace = np.ones(holders.shape)
        if slow:
            random = generator(run.spec.seed, "stragglers", block=block, **names)
            pace[random.random(pace.shape) < slow.share] = slow.factor
        if presence is not None:
            start = block * BLOCK % len(presence)
            pace *= presence[start : start + BLOCK]
        attempts = run.attempts(block)
        attempts = np.ones_like(holders) if attempts is None else attempts
        yield from zip(holders[: rounds - block * BLOCK], pace, attempts, strict=False)
