"""Asynchronous methods as a plain loop that handles one event after the other.

It follows docs/reference/time-model.md, and shares only the random streams with the package.
Messages carry copies of models, and an average in pairs is made when its messages have arrived.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from teleport_bench.core.seeds import generator

Gradient = Callable[[Tensor, int, int, int], Tensor]
"""A function of the model, the node, the number of the update and the local step."""


@dataclass
class World:
    """The machines, with a value for each node, and the graph."""

    W: np.ndarray
    compute: list[float]
    upload: list[float]
    download: list[float]
    latencies: list[list[float]]
    stragglers: dict[str, float]
    seed: int

    def network(self) -> dict[str, Any]:
        """Return the settings of the same machines for a run."""
        keys = ("compute", "upload", "download", "latencies", "stragglers")
        return {key: getattr(self, key) for key in keys} | {"latencies_unit": "s"}

    @classmethod
    def random(cls, W: np.ndarray, seed: int, size: int, sending: float) -> World:
        """Draw machines whose gradients take about 1 s, and whose messages about `sending`."""
        rng = np.random.default_rng(seed)
        n = len(W)
        compute, upload, download = rng.lognormal(0, 0.7, (3, n))
        latencies = sending * rng.uniform(0.1, 1, (n, n)) * (1 - np.eye(n))
        rates = [(size / sending * rate).tolist() for rate in (upload, download)]
        stragglers = {"share": 0.1, "factor": 5.0}
        return cls(W, compute.tolist(), *rates, latencies.tolist(), stragglers, seed)


@dataclass
class Trace:
    """What the loop has done."""

    x: list[Tensor]
    times: list[float] = field(default_factory=list)
    """After each update: when all updates so far are complete."""
    sent: list[int] = field(default_factory=list)
    """The messages of each update."""
    staleness: list[float] = field(default_factory=list)
    computing: list[tuple[float, float]] = field(default_factory=list)
    """The start and the end of every gradient."""


def uniforms(seed: int, stream: str, n: int, **names: int) -> Iterator[float]:
    for block in itertools.count():
        yield from generator(seed, stream, nodes=n, block=block, **names).random(64 * n).tolist()


class Loop:
    """Runs "ad_psgd_async", "swift" or "gossip_learning", with heavy-ball momentum."""

    def __init__(
        self,
        method: str,
        world: World,
        x0: Tensor,
        gradient: Gradient,
        lr: Callable[[int], float],
        momentum: float = 0.0,
        local_steps: int = 1,
    ) -> None:
        n = len(world.W)
        self.method, self.world, self.n = method, world, n
        self.gradient, self.lr, self.beta, self.local_steps = gradient, lr, momentum, local_steps
        self.size = x0.numel() * x0.element_size()
        self.neighbours = [[j for j in range(n) if j != i and world.W[j, i]] for i in range(n)]
        steps = [{}, *({"step": h} for h in range(1, local_steps))]
        self.slowness = [uniforms(world.seed, "stragglers", n, active=n, **step) for step in steps]
        self.luck = uniforms(world.seed, "peers", n)
        self.events: list[tuple[float, int, int, Callable[..., None], tuple[Any, ...]]] = []
        self.numbers = itertools.count()
        self.now = 0.0
        self.x, self.z, self.m = [x0] * n, [x0] * n, [torch.zeros_like(x0)] * n
        self.trace = Trace(self.x)
        self.changes = [0] * n  # how often each model has changed
        self.changes_when_read = [0] * n
        self.peer = [0] * n
        self.waiting: list[int] = []
        self.locked = [False] * n
        self.inbox: list[dict[int, tuple[Tensor, int]]] = [{} for _ in range(n)]
        self.upload_free, self.download_free = [0.0] * n, [0.0] * n
        self.passed = [[0.0] * n for _ in range(n)]

    def run(self, rounds: int) -> Trace:
        self.left = rounds * self.n
        for i in range(self.n):
            self.begin(i)
        while self.events:
            self.now, _, _, handle, arguments = heapq.heappop(self.events)
            handle(*arguments)
        return self.trace

    def at(self, time: float, handle: Callable[..., None], *arguments: Any) -> None:
        heapq.heappush(self.events, (time, arguments[0], next(self.numbers), handle, arguments))

    def choose(self, i: int) -> int:
        return self.neighbours[i][int(next(self.luck) * len(self.neighbours[i]))]

    def begin(self, i: int) -> None:
        """Node i reads its model, and begins a gradient."""
        slow = self.world.stragglers
        factors = [slow["factor"] if next(step) < slow["share"] else 1.0 for step in self.slowness]
        end = self.now + self.world.compute[i] * sum(factors)
        self.z[i], self.changes_when_read[i] = self.x[i], self.changes[i]
        self.trace.computing.append((self.now, end))
        if self.method == "ad_psgd_async":
            self.peer[i] = self.choose(i)
        self.at(end, getattr(self, self.method), i)

    def direction(self, i: int, x: Tensor, h: int = 0) -> Tensor:
        update = len(self.trace.times)
        g = self.gradient(x, i, update, h)
        if self.beta:
            g = self.m[i] = self.beta * self.m[i] + g
        return self.lr(update // self.n) * g

    def note(self, end: float, sent: int, staleness: float) -> None:
        self.left -= 1
        self.trace.times.append(max([end, *self.trace.times[-1:]]))
        self.trace.sent.append(sent)
        self.trace.staleness.append(staleness)

    # AD-PSGD

    def ad_psgd_async(self, i: int) -> None:
        self.waiting.append(i)
        self.serve()

    def serve(self) -> None:
        """Begin the exchanges whose two nodes are free, for the longest waiting node first."""
        w = self.world
        for i in list(self.waiting):
            j = self.peer[i]
            if self.locked[i] or self.locked[j] or not self.left:
                continue
            self.waiting.remove(i)
            self.locked[i] = self.locked[j] = True
            self.x[i] = self.x[i] - self.direction(i, self.z[i])
            request = self.size / min(w.upload[i], w.download[j])
            answer = self.size / min(w.upload[j], w.download[i]) + w.latencies[j][i]
            end = self.now + w.latencies[i][j] + max(request, answer)
            self.at(end, self.average, i, j, (self.x[i] + self.x[j]) / 2)
            self.note(end, 2, self.changes[i] - self.changes_when_read[i])
            self.begin(i)

    def average(self, i: int, j: int, mean: Tensor) -> None:
        for node in (i, j):
            self.x[node], self.locked[node] = mean, False
            self.changes[node] += 1
        self.serve()

    # Methods that do not wait for an answer

    def swift(self, i: int) -> None:
        if not self.left:
            return
        x = self.x[i]
        for h in range(self.local_steps - 1):
            x = x - self.direction(i, x, h)
        step = self.direction(i, x, self.local_steps - 1)
        mean = x + sum(self.world.W[i, j] * (m - x) for j, (m, _) in self.inbox[i].items())
        self.x[i] = mean - step
        self.send(i, self.x[i] if self.local_steps == 1 else x, self.neighbours[i])

    def gossip_learning(self, i: int) -> None:
        if not self.left:
            return
        y = self.x[i] - self.direction(i, self.x[i])
        self.x[i] = (y + sum(m for m, _ in self.inbox[i].values())) / (1 + len(self.inbox[i]))
        self.send(i, y, [self.choose(i)])
        self.inbox[i].clear()

    def send(self, i: int, model: Tensor, receivers: list[int]) -> None:
        w, now = self.world, self.now
        self.changes[i] += 1
        if self.upload_free[i] > now:
            receivers = []
        receivers = [j for j in receivers if self.passed[i][j] <= now]
        if receivers:
            self.upload_free[i] = now + len(receivers) * self.size / w.upload[i]
        for j in receivers:
            self.download_free[j] = max(now, self.download_free[j]) + self.size / w.download[j]
            self.passed[i][j] = max(self.upload_free[i], self.download_free[j])
            self.at(
                self.passed[i][j] + w.latencies[i][j], self.arrive, j, i, model, self.changes[i]
            )
        missed = [self.changes[j] - number for j, (_, number) in self.inbox[i].items()]
        self.note(now, len(receivers), sum(missed) / max(1, len(missed)))
        self.begin(i)

    def arrive(self, receiver: int, sender: int, model: Tensor, number: int) -> None:
        self.inbox[receiver][sender] = model, number


class Perceptron:
    """A classifier with one hidden layer on made-up data, whose gradients autograd computes."""

    def __init__(self, inputs: int, hidden: int, classes: int, samples: int, batch: int) -> None:
        rng = np.random.default_rng(0)
        self.inputs = torch.from_numpy(rng.standard_normal((samples, inputs), dtype=np.float32))
        self.labels = self.inputs[:, :classes].argmax(1)
        self.shapes = [(hidden, inputs), (hidden,), (classes, hidden), (classes,)]
        self.sizes = [int(np.prod(shape)) for shape in self.shapes]
        self.batch = batch

    def module(self) -> torch.nn.Module:
        (hidden, inputs), _, (classes, _), _ = self.shapes
        layers = torch.nn.Linear(inputs, hidden), torch.nn.ReLU(), torch.nn.Linear(hidden, classes)
        return torch.nn.Sequential(*layers)

    def gradient_on(self, shards: np.ndarray, seed: int) -> Gradient:
        """Return the gradient for nodes with these samples, (n, samples of a node)."""
        n, width = shards.shape
        drawn: dict[int, np.ndarray] = {}

        def gradient(x: Tensor, node: int, update: int, h: int) -> Tensor:
            block, position = divmod(update, 64 * n)
            if position == 0:
                names = {"nodes": n, "active": n, "block": block} | ({"step": h} if h else {})
                rng = generator(seed, "batches", **names)
                drawn[h] = rng.integers(width, size=(64 * n, self.batch))
            ids = torch.from_numpy(shards[node, drawn[h][position]])
            x = x.detach().requires_grad_()
            A, a, B, b = map(Tensor.view, x.split(self.sizes), self.shapes, strict=True)
            scores = F.linear(F.linear(self.inputs[ids], A, a).relu(), B, b)
            return torch.autograd.grad(F.cross_entropy(scores, self.labels[ids]), x)[0]

        return gradient


def flat(state_dict: dict[str, Tensor]) -> Tensor:
    return torch.cat([tensor.flatten() for tensor in state_dict.values()])
