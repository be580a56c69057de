"""Computes the rounds of asynchronous runs, one batch of independent updates at a time.

The state has a row for each node, and is changed in place. A step only sees the rows of the nodes
that make an update in its batch, so no other gradient is computed.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from teleport_bench import native
from teleport_bench.algorithms import State
from teleport_bench.algorithms.origin import is_built_in
from teleport_bench.core.errors import UserError
from teleport_bench.engine.context import Context
from teleport_bench.engine.event_draws import ROW, SOURCES, Batch, BatchDraws, EventDraws
from teleport_bench.engine.event_round import EventRound, NativeEventRound
from teleport_bench.engine.native import NativeEngine
from teleport_bench.engine.round import TorchEngine
from teleport_bench.engine.stack import Stack
from teleport_bench.spec.asynchronous import UNEQUAL_STEPS
from teleport_bench.steps.facts import FIRST_ROUNDS
from teleport_bench.steps.watch import WatchedRound

MAILBOX = "mailbox "
"""What the keys of the state begin with under which checkpoints keep the messages."""


class FirstRows(native.Rows):
    """Rows that each have a batch of their own, of which calls are prepared for the first few."""

    def __init__(self, n_rows: int) -> None:
        super().__init__(torch.arange(n_rows))
        self._all = self.member
        self._max_threads = self.threads

    def resize(self, n_rows: int) -> None:
        """Let the next calls be for so many rows. Those that are prepared do not change."""
        self.member = self.order = self._all[:n_rows]
        self.members = n_rows
        self.threads = min(n_rows, self._max_threads)


class _FirstRowsOfPool(native.Buffers):
    """The buffers of one step, in memory that the steps of all batches share."""

    def __init__(self, n_rows: int, context: Context, pool: list[Tensor]) -> None:
        super().__init__(n_rows, context.shape[1], context.dtype)
        self._whole_shape = context.shape
        self._pool = pool

    def allocate(self) -> Tensor:
        if len(self) == len(self._pool):
            self._pool.append(torch.empty(self._whole_shape, dtype=self.dtype, device="cpu"))
        return self._pool[len(self)][: self.shape[0]]


class EventEngine(TorchEngine):
    """Calls the step for each batch of updates, or repeats the calls that it has made before.

    Args:
        context: The components and buffers of the runs, with `EventDraws`.
        rows: The rows for which the problem is compiled; None to compute in torch.
        replay: Whether the calls of a batch may be repeated for later ones of its shape.
    """

    def __init__(self, context: Context, rows: FirstRows | None, *, replay: bool) -> None:
        super().__init__(context)
        self.name = NativeEngine.name if rows else TorchEngine.name  # type: ignore[misc]
        self.state: State = {}
        """The state of all nodes, and the messages between them."""
        self._draws = cast(EventDraws, context.draws)
        self._rows = rows
        self._threads = torch.get_num_threads()
        self._facts = context.run.step_facts
        self._n_to_compare = 0 if is_built_in(context.run.algorithm) else FIRST_ROUNDS
        """How many more steps are compared with facts that foresee them all."""
        self._built_in = is_built_in(context.run.algorithm, context.problem.call)
        self._replays = replay and rows is not None and not self._facts.reason_to_count
        self._has_torch_gradients = False
        self._n_message_rows = 0
        self._inputs: State = {}
        """Tensors like those of the state, whose first rows take the state of a batch."""
        self._pool: list[Tensor] = []
        self._recorded: dict[tuple[int, ...], Callable[[Batch], None]] = {}
        """For each shape of `Batch.indices`, what repeats the calls of the first such batch."""
        self._by_size: dict[int, tuple[Tensor, Tensor, TorchEngine]] = {}
        """For each size of a batch, the tensors for its `Batch`, and the engine of its steps."""

    def mailbox(self, number: int, width: int) -> Tensor:
        """Return the messages of a step's gossip with this number, (slots, width)."""
        name = f"{MAILBOX}{number}"
        if name not in self.state:
            self.state[name] = self.state["x"].new_zeros(self._n_message_rows, width)
        return self.state[name]

    def advance(self, state: State, start: int, first: int, last: int) -> State:
        if state is not self.state:
            self._adopt(state)
        if self._rows and self.context.problem.drop_outdated_call():
            self._has_torch_gradients = True
            self._replays = False
            self._recorded.clear()
        with np.errstate(over="ignore", invalid="ignore"):  # a run may diverge
            for t in range(first, last):
                with self.context.phases("data"):
                    n_message_rows, batches = self._draws.batches(t)
                if n_message_rows > self._n_message_rows:
                    self._enlarge_mailboxes(n_message_rows + n_message_rows // 8)
                with self.seeded.round(t) if self.seeded else contextlib.nullcontext():
                    for batch in batches:
                        if repeat := self._recorded.get(batch.indices.shape):
                            repeat(batch)
                        else:
                            self._step(batch, t)
        return self.state

    def _adopt(self, state: State) -> None:
        """Continue from a copy of a state, whose tensors may share their memory."""
        self.state = {
            name: x.clone(memory_format=torch.contiguous_format) for name, x in state.items()
        }
        self._recorded.clear()
        self._inputs = {}
        for name, x in self.state.items():
            if name.startswith(MAILBOX):
                self._n_message_rows = len(x)
            elif x.shape[:1] == self.context.shape[:1]:
                self._inputs[name] = torch.empty_like(x)
            else:
                raise UserError(
                    f'state["{name}"] has the shape {tuple(x.shape)}, but asynchronous nodes share '
                    f"nothing: give it a row for each of the {self.context.shape[0]} models"
                )

    def _enlarge_mailboxes(self, n_rows: int) -> None:
        """Make room for more messages. Recorded calls refer to the old tensors, and are dropped."""
        self._n_message_rows = n_rows
        self._recorded.clear()
        for name, old in list(self.state.items()):
            if name.startswith(MAILBOX):
                self.state[name] = torch.cat([old, old.new_zeros(n_rows - len(old), old.shape[1])])

    def _prepare_size(self, batch: Batch) -> tuple[Tensor, Tensor, TorchEngine]:
        """Return the tensors that take a batch of this shape, and the engine for its steps."""
        height, size = batch.indices.shape
        if size not in self._by_size or len(self._by_size[size][0]) < height:
            context = self.context
            device = context.stack.device
            indices = torch.zeros(height, size, dtype=torch.int64, device=device)
            weights = indices.new_zeros(1 + height - SOURCES, size, dtype=context.dtype)
            of_batch = replace(
                context,
                stack=Stack.of([context.run.member._replace(active=size)], device),
                draws=cast(Any, BatchDraws(self._draws, indices)),
                shape=(size, context.shape[1]),
                logged={},
            )
            engine = TorchEngine(of_batch)
            if self._rows:
                engine = NativeEngine(of_batch, self._rows, replay=False)
                engine.threads = self._threads
            self._by_size[size] = indices, weights, engine
        indices, weights, engine = self._by_size[size]
        return indices[:height], weights[: 1 + height - SOURCES], engine

    def _step(self, batch: Batch, t: int) -> None:
        """Let the algorithm take its step for a batch, and record the calls if they can repeat."""
        indices, weights, engine = self._prepare_size(batch)
        size = indices.shape[1]
        indices.copy_(torch.from_numpy(batch.indices))
        if batch.weights is not None:
            weights.copy_(torch.from_numpy(batch.weights))
        calls: list[native.Call] | None = [] if self._replays else None
        r: EventRound
        if self._rows and isinstance(engine, NativeEngine):
            self._rows.resize(size)
            engine.buffers = _FirstRowsOfPool(size, self.context, self._pool)
            engine.has_torch_gradients = self._has_torch_gradients
            r = NativeEventRound(engine, t, 0, calls)
        else:
            r = EventRound(engine.context, t, 0)
        before = r.begin(self, indices, weights, {k: x[:size] for k, x in self._inputs.items()})
        algorithm = self.context.run.algorithm
        if calls is None:
            after = self._watched_step(before, r)
        else:
            with native.SideEffectWatch(algorithm, built_in=self._built_in) as watch:
                after = self._watched_step(before, r)
            self._replays = not (watch.seen or r.read_round_number)
        r.end(self._checked(engine.context, after))
        self._keep_logged(engine.context.logged, indices[ROW])
        if calls is not None and self._replays:
            self._recorded[batch.indices.shape] = self._repetition(calls, indices, weights)

    def _watched_step(self, state: State, r: EventRound) -> State:
        """Take a step, and check that it costs what was planned, unless that is certain by now."""
        algorithm = self.context.run.algorithm
        if self._n_to_compare <= 0 and not self._facts.reason_to_count:
            return algorithm.step(state, r)
        self._n_to_compare -= 1
        watched = WatchedRound(r, self._facts.step)
        after = watched.step(algorithm, state)
        if watched.calls(0).costs != self._facts.calls.of(0).costs:
            raise self._unequal_steps()
        return after

    def _checked(self, context: Context, after: object) -> State:
        """Check that a step has returned tensors like those that it got."""
        state = context.checked(after, "step")
        layout = {name: (x.dtype, x.shape) for name, x in state.items()}
        size = context.shape[0]
        if layout != {name: (x.dtype, (size, *x.shape[1:])) for name, x in self._inputs.items()}:
            raise self._unequal_steps()
        return state

    def _unequal_steps(self) -> UserError:
        name = self.context.run.spec.algorithm["name"]
        return UserError(f"the asynchronous step of '{name}' {UNEQUAL_STEPS}")

    def _keep_logged(self, logged: dict[str, Tensor], rows: Tensor) -> None:
        """Move what a batch has logged to the rows of its nodes."""
        while logged:
            name, values = logged.popitem()
            if name not in self.context.logged:
                shape = self.context.shape[0], *values.shape[1:]
                self.context.logged[name] = values.new_full(shape, torch.nan)
            self.context.logged[name].index_copy_(0, rows, values)

    def _repetition(
        self, calls: list[native.Call], indices: Tensor, weights: Tensor
    ) -> Callable[[Batch], None]:
        """Return a function that makes recorded calls for another batch."""
        fixed_indices, fixed_weights = indices.numpy(), weights.numpy()
        timed = [(call, call.phase) for call in calls]
        phases = self.context.phases

        def repeat(batch: Batch) -> None:
            seconds = phases.seconds
            fixed_indices[...] = batch.indices
            if batch.weights is not None:
                fixed_weights[...] = batch.weights
            began = time.perf_counter()
            for call, phase in timed:
                call()
                now = time.perf_counter()
                seconds[phase] += now - began
                began = now

        return repeat
