"""The rounds of one process's tokens, and their messages."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

import teleport_kernels as tk
from teleport_bench import native
from teleport_bench.algorithms import State
from teleport_bench.analysis.traffic import Outline, dry_run
from teleport_bench.conditions.faults import message_noise
from teleport_bench.distributed.wire import Receive, Wire, expect, send
from teleport_bench.engine.context import Context
from teleport_bench.engine.draws import Draws, Stack
from teleport_bench.engine.native import NativeEngine, NativeRound
from teleport_bench.engine.round import TorchEngine, TorchRound
from teleport_bench.problems.base import Member
from teleport_bench.spec.run import Run

Exchanged = Callable[[Tensor, Tensor, tk.Mixing, bool], Tensor]
"""A gossip: rows of this process, their messages, (rows here, P), W on all tokens, and whether it
mixes differences -> rows."""

OwnStep = Callable[[Tensor, Tensor], Tensor]
"""x and gradient, (1, P) each -> x after a step, by a caller's own optimiser."""

Skipped = Callable[[Tensor], Tensor | None]
"""The direction of a step, (1, P) -> a mask, (P,), of the parameters that stay as they are, since
they are frozen or have no gradient; None if there are none."""


class Here(Draws):
    """The random choices of one round for the tokens of this process."""

    def __init__(self, drawn: Draws, n_rows: int, seed: int) -> None:
        self._of_all, self.local_steps, self._seed = drawn, drawn.local_steps, seed
        self.identity = tk.Mixing.identity(n_rows)
        self.weighs_steps = drawn.weighs_steps
        self._t = 0

    def take_round(self, t: int, i: int, tokens: NDArray[np.int64]) -> None:
        """Take round t, which is round i of its block."""
        drawn, mine, steps = self._of_all, torch.from_numpy(tokens), self.local_steps
        self._t, self._i = t, i
        self._tokens = tokens.tolist()
        self.node = drawn.node[i, mine][None]
        self.lr = drawn.lr[i, mine][None]
        if hasattr(drawn, "key"):
            self.key = drawn.key[i, mine][None]
        if self.weighs_steps:
            self.node_weight = drawn.node_weight[i, mine][None]
            self.step_weight = drawn.step_weight[i, mine][None]
        self.data = drawn.data[i * steps : (i + 1) * steps, mine]

    def noise(self, t: int, number: int, size: int) -> Tensor:
        drawn = [message_noise(self._seed, token, t, number, size) for token in self._tokens]
        return torch.from_numpy(np.stack(drawn))

    def mixing(self, t: int, i: int | Tensor = 0) -> tk.Mixing:
        """The matrix on all tokens."""
        return self._of_all.mixing(self._t, self._i)

    def relay(self, name: str) -> tk.Mixing:
        """The matrix of one of the algorithm's relays, on all tokens."""
        return self._of_all.relay(name)


class LocalRound(TorchRound):
    """A round in torch that mixes with rows of other processes."""

    gossip: Exchanged
    own_step: OwnStep | None = None
    skipped: Skipped | None = None
    _skip: Tensor | None = None
    """The mask of the step that is being taken."""

    @property
    def linear(self) -> bool:
        return self.own_step is None and super().linear

    def _mix(self, x: Tensor, mixing: tk.Mixing, **step: Any) -> Tensor:
        own = self._context.draws.identity
        if step and self.own_step:
            x = self.own_step(x, step["grad"])
        elif step:
            x = self._step_alone(x, step)
        return x if mixing is own else self.gossip(x, x, mixing, False)

    def _step_alone(self, x: Tensor, step: dict[str, Any]) -> Tensor:
        """Take a step without a gossip. Skipped parameters keep their value and momentum."""
        identity = self._context.draws.identity
        if self._skip is None:
            return super()._mix(x, identity, **step)
        momentum = step.get("momentum")
        earlier_momentum = None if momentum is None else momentum[:, self._skip]
        stepped = super()._mix(x, identity, **step)
        if momentum is not None:
            momentum[:, self._skip] = earlier_momentum
        return torch.where(self._skip, x, stepped)

    def _sgd(
        self, name: str, x: Tensor, grad: Tensor, momentum: Tensor | None, mixing: tk.Mixing
    ) -> Tensor:
        if self.skipped and self.own_step is None:
            self._skip = self.skipped(self._context.rows(f"the gradient of r.{name}", grad))
        try:
            return super()._sgd(name, x, grad, momentum, mixing)
        finally:
            self._skip = None

    def decayed(self, grad: Tensor, x: Tensor) -> Tensor:
        decayed = super().decayed(grad, x)
        skip = self.skipped(grad) if self.skipped else None
        return decayed if skip is None else torch.where(skip, grad, decayed)

    def _differences(self, x: Tensor, mixing: tk.Mixing) -> Tensor:
        return self.gossip(x, x, mixing, True)

    def _moved(self, x: Tensor) -> Tensor:
        return x  # the row that arrives comes from its last holder

    def _received(
        self, own: Tensor, sent: Tensor, mixing: tk.Mixing, *, differences: bool = False
    ) -> Tensor:
        return self.gossip(own, sent, mixing, differences)


class LocalNativeRound(LocalRound, NativeRound):
    """A round in C++, with a call for each row's gradient, as the number of rows changes."""

    def _gradient(self, x: Tensor, step: int) -> Tensor:
        draws, problem, gradient = self._context.draws, self._context.problem, torch.empty_like(x)
        node, data = draws.node[0], draws.data[step]
        with self._context.phases("gradient"):
            for a in range(len(x)):
                row = slice(a, a + 1)
                problem.call(x[row], gradient[row], node[row], data[row])()
        return gradient


def engine_of(whole: Context, n_rows: int, first_node: int, *, compiled: bool) -> TorchEngine:
    """Return an engine for a number of tokens at nodes from `first_node` on.

    whole: the context of a fleet of only this run.
    """
    spec = whole.run.spec
    stack = Stack.of([Member(spec.seed, spec.nodes, n_rows)], whole.stack.device)
    stack = dataclasses.replace(stack, home=torch.full((n_rows,), -first_node))
    draws, shape = Here(whole.draws, n_rows, spec.seed), (n_rows, whole.shape[1])
    context = dataclasses.replace(whole, stack=stack, draws=draws, shape=shape)
    if compiled:
        return NativeEngine(context, native.Rows(stack.member_row), replay=False)
    return TorchEngine(context)


class AllReduce:
    """Computes W x for a matrix W with equal rows, in two phases of messages.

    Each process adds up its part of the columns of all rows, in their order as a gossip does, and
    sends the sum to all. For n processes with one row each, 2 (n-1) rows are sent in all, as in a
    ring, but with two latencies instead of 2 (n-1). tokens: the rows of each process that has any,
    ascending. tags: two unused tags. differences: mix differences, so that each row has its own
    sum, which is only sent to its process.
    """

    def __init__(
        self,
        wire: Wire,
        tokens: dict[int, list[int]],
        n_params: int,
        tags: tuple[int, int],
        *,
        differences: bool = False,
    ) -> None:
        self._wire, self._tokens, self._tags = wire, tokens, tags
        self._differences = differences
        n_sums = len(tokens[wire.rank]) if differences else 1
        n = len(tokens)
        self._parts = {
            process: slice(n_params * i // n, n_params * (i + 1) // n)
            for i, process in enumerate(tokens)
        }
        self._others = [process for process in tokens if process != wire.rank]
        self._rows, self._sums = dict[int, Receive](), dict[int, Receive]()
        for p in self._others:
            rows = torch.empty(len(tokens[p]), self._width(wire.rank))
            self._rows[p] = expect(wire, p, tags[0], rows)
            self._sums[p] = expect(wire, p, tags[1], torch.empty(n_sums, self._width(p)))

    def __call__(self, x: Tensor, mixing: tk.Mixing) -> tuple[Tensor, int]:
        """Return this process's rows of W x, and the number of bytes sent. x: (own rows, P)."""
        wire, tags = self._wire, self._tags
        sent = sum(send(wire, p, tags[0], x[:, self._parts[p]]) for p in self._others)
        part = x.new_empty(mixing.n_rows, self._width(self._wire.rank))
        part[self._tokens[self._wire.rank]] = x[:, self._parts[self._wire.rank]]
        for process, receive in self._rows.items():
            (part[self._tokens[process]],) = receive()
        mixed = tk.gossip_mix(part, mixing, differences=self._differences)
        sums = {p: mixed[rows if self._differences else [0]] for p, rows in self._tokens.items()}
        sent += sum(send(wire, p, tags[1], sums[p]) for p in self._others)
        out = torch.empty_like(x)
        out[:, self._parts[self._wire.rank]] = sums[wire.rank]
        for process, receive in self._sums.items():
            (out[:, self._parts[process]],) = receive()
        return out, sent

    def _width(self, process: int) -> int:
        part = self._parts[process]
        return part.stop - part.start


def carried_state(run: Run) -> State:
    """Return tensors like those that move with a token, (1, ..) each, except its parameters."""
    r = Outline(run.spec.momentum, 1, run.problem.n_params)
    # the state before round 2, since the first round may differ
    algorithm, state = next(itertools.islice(dry_run(run, r), 2, None))
    carried = {name: x for name, x in state.items() if name != "x"}
    if algorithm.momentum_buffer != "travels":
        carried.pop("momentum", None)
    elif shape := run.buffer(1, 1):
        carried["momentum"] = torch.empty(shape)
    return carried
