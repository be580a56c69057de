"""Turns the gradients and messages of a method into jobs of `events`, by "The clock" of the manual.

Where the manual leaves a choice, among equally short paths or among rings, it is that of `Routes`.
"""

import itertools
from collections import defaultdict
from dataclasses import dataclass

import events
import networkx as nx
import numpy as np
from events import Job, Message, Work

import teleport_bench as tb
from teleport_bench.costs.routes import Routes


def between(pairs, size):
    """Return messages between nodes, for a step in which all wait for all."""
    return [Message(0, 0, sender, receiver, size) for sender, receiver in pairs]


def side_by_side(sequences):
    """Join the first steps of several sequences, then the second ones, and so on."""
    steps = itertools.zip_longest(*sequences, fillvalue=[])
    return [[*itertools.chain(*parts)] for parts in steps]


def around(nodes, size, distance=1):
    """Return a message from each node of a ring to a later one."""
    return between(zip(nodes, np.roll(nodes, -distance).tolist(), strict=True), size)


def all_reduces(nodes, size, whole):
    """Return the steps of each form of a mean, whose messages are compressed if size < whole."""
    k = len(nodes)
    pairs = [*itertools.permutations(nodes, 2)]
    if size == whole:
        halving = [
            [m._replace(sender=nodes[m.sender], receiver=nodes[m.receiver]) for m in step]
            for step in events.halving_all_reduce(k, size)
        ]
        ring = [around(nodes, size / k)] * (2 * k - 2)
        return {"ring": ring, "halving": halving, "direct": [between(pairs, size / k)] * 2}
    # Every node gets all messages, or each sums a k-th of them and all get the sums.
    sums = k * size > size + whole
    first, part = ([between(pairs, size / k)], whole / k) if sums else ([], size)
    n_held = [2**i for i in range(k) if 2**i < k]
    return {
        "ring": first + [around(nodes, part)] * (k - 1),
        "halving": first + [around(nodes, min(h, k - h) * part, h) for h in n_held],
        "direct": [*first, between(pairs, part)],
    }


class Graph:
    """The only links of a network."""

    def __init__(self, topology):
        W = topology.mixing(0)
        self.graph = nx.Graph(zip(W.rows.tolist(), W.indices.tolist(), strict=True))
        self.distance = dict(nx.all_pairs_shortest_path_length(self.graph))
        self._routes = Routes(topology)
        self.tour = np.argsort(self._routes.place_on_tour).tolist()

    def path(self, start, end):
        """Return the links of a shortest path."""
        nodes = [start]
        while nodes[-1] != end:
            nodes.append(int(self._routes.next_nodes(np.array(nodes[-1:]), end)[0]))
        assert nx.is_path(self.graph, nodes)
        assert len(nodes) - 1 == self.distance[start][end]
        return [*itertools.pairwise(nodes)]

    def hops(self, messages):
        """Return a step for each hop of some messages."""
        return side_by_side(
            [[m._replace(sender=i, receiver=j)] for i, j in self.path(m.sender, m.receiver)]
            for m in messages
        )

    def all_reduces(self, groups, size, whole):
        """Yield the steps of each way in which groups can take their means."""
        yield side_by_side(self._tree(nodes, size, whole) for nodes in groups)
        rings = [sorted(nodes, key=self.tour.index) for nodes in groups]
        ways = [[[around(r, min(size, whole / len(r)))] * (2 * len(r) - 2) for r in rings]]
        if size < whole:
            ways.append([[around(ring, size)] * (len(ring) - 1) for ring in rings])
        for way in ways:
            yield [hop for step in side_by_side(way) for hop in self.hops(step)]

    def _tree(self, nodes, size, whole):
        root = min(sorted(self.graph), key=lambda i: max(self.distance[i][j] for j in nodes))
        used = [link for node in nodes for link in self.path(node, root)]
        up, down = defaultdict(list), defaultdict(list)
        for link in sorted(set(used)):
            depth = self.distance[root][link[0]]
            up[depth] += between([link], min(used.count(link) * size, whole))
            down[depth] += between([link[::-1]], min(len(nodes) * size, whole))
        return [up[depth] for depth in sorted(up)[::-1]] + [down[depth] for depth in sorted(down)]


@dataclass(eq=False)
class Task:
    """A gradient or an exchange of a method."""

    round: int
    needs: list
    parts: list
    """Pairs of some models and the steps that they make. Only groups have several."""
    together: bool = False
    has_hops: bool = False

    @property
    def sends(self):
        return not any(isinstance(step, Work) for _, steps in self.parts for step in steps)


class Protocol:
    """The tasks of a run. Each method takes the earlier tasks that it needs, or None for nothing.

    Args:
        spec: The run, which gives the active nodes and the graphs.
        network: Settings of `tb.Network` in plain numbers, with lists for the nodes.
        buffers: As in `events.World`.
    """

    def __init__(self, spec, network, *, buffers):
        self._buffers = buffers
        self.spec, self.network = spec, network
        self.t = 0
        self._holders = events.holders_of(spec)
        self._models = range(spec.n_active)
        self._tasks = []
        self._times = {}
        links = network.get("links")
        self._graph = links and Graph(tb.topology(links, spec.nodes))

    def rounds(self):
        """Go through the rounds."""
        for t in range(self.spec.rounds):
            self.t = t
            yield t

    def gradient(self, *needs):
        return self._add(needs, [Work(self._holders[self.t])])

    def gossip(self, size, *needs):
        nodes = self._holders[self.t]
        links = events.links_of(self.spec, self.t)
        return self._send(needs, events.messages(links, nodes, nodes, size))

    def teleport(self, size, *needs, fused=False, n_overheads=1):
        """Move a tensor of each token, which is mixed on its way if `fused`."""
        if not self.t:
            return None
        links = [(a, a) for a in self._models]
        links += events.links_of(self.spec, self.t - 1) if fused else []
        moves = events.messages(links, *self._holders[self.t - 1 : self.t + 1], size)
        return self._send(needs, [move._replace(n_overheads=n_overheads) for move in moves])

    def upload(self, size, *needs):
        pairs = [(node, self.spec.nodes) for node in self._holders[self.t]]
        return self._add(needs, [between(pairs, size)], together=True)

    def download(self, size, *needs):
        pairs = [(self.spec.nodes, node) for node in self._holders[self.t]]
        return self._add(needs, [between(pairs, size)], together=True)

    def mean(self, size, *needs, whole=None, groups=None):
        """Take the mean over all nodes, or in groups. A compressed vector has a `whole` size."""
        groups = groups or [list(range(self.spec.nodes))]
        task = self._add(needs, [], together=True)
        if self._graph:
            ways = self._graph.all_reduces(groups, size, whole or size)
            task.parts = [(self._models, self._fastest(ways))]
            return task
        name = self.network.get("all_reduce", "fastest")
        task.parts = []
        for nodes in groups:
            forms = all_reduces(nodes, size, whole or size)
            steps = self._fastest(forms.values()) if name == "fastest" else forms[name]
            task.parts.append((nodes if len(groups) > 1 else self._models, steps))
        return task

    def final_average(self, size):
        self.t += 1
        self.mean(size, *self._tasks)

    def duration(self):
        """Return when all tasks have ended."""
        overlap = self.network.get("overlap")
        barriers = self.network.get("mode") != "barrier_free"
        jobs, end_of = [], {}
        for task in self._tasks if overlap else self._in_turns():
            all_wait = barriers and task.sends
            start = Job([], [end_of[need] for need in task.needs], self._models, all_wait)
            jobs.append(start)
            lasts = [start]
            for models, steps in task.parts:
                last = start
                for step in steps:
                    is_hop = task.has_hops and last is not start
                    t = task.round if overlap else None
                    last = Job(step, [last], models, task.together, t, keeps_rank=is_hop)
                    jobs.append(last)
                lasts.append(last)
            end_of[task] = Job([], lasts, self._models, all_wait)
            jobs.append(end_of[task])
        return events.finish(self._world(buffers=self._buffers), jobs)

    def _in_turns(self):
        """Yield tasks that follow each other, with one for all messages of a phase."""
        phase, turns = {}, defaultdict(list)
        for i, task in enumerate(self._tasks):
            earlier = (phase[n] + n.sends for n in task.needs if n.round == task.round)
            phase[task] = max(earlier, default=0)
            turns[task.round, phase[task], np.inf if task.sends else i].append(task)
        before = []
        for (t, _, _), tasks in sorted(turns.items()):
            parts = tasks[0].parts
            if len(tasks) > 1:
                parts = [(self._models, side_by_side(task.parts[0][1] for task in tasks))]
            before = [Task(t, before, parts, any(task.together for task in tasks))]
            yield from before

    def _add(self, needs, steps, *, together=False):
        self._tasks.append(Task(self.t, [*filter(None, needs)], [(self._models, steps)], together))
        return self._tasks[-1]

    def _send(self, needs, messages):
        if self._graph and len(hops := self._graph.hops(messages)) > 1:
            task = self._add(needs, hops, together=True)
            task.has_hops = True
            return task
        return self._add(needs, [messages])

    def _fastest(self, ways):
        return min(ways, key=lambda steps: sum(self._time_alone(tuple(step)) for step in steps))

    def _time_alone(self, step):
        if step not in self._times:
            self._times[step] = events.duration(self._world(buffers=True), [step], barriers=True)
        return self._times[step]

    def _world(self, *, buffers):
        """Return the nodes, and a server that is as fast as the fastest of them."""
        network = self.network
        nodes = {k: [*network[k], max(network[k])] for k in ("compute", "upload", "download")}
        times = {key: network.get(key, 0) for key in ("latency", "overhead")}
        return events.World(self.spec.nodes + 1, **nodes, **times, buffers=buffers)
