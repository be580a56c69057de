"""Notes the calls that one step makes of `r`, in a rehearsal or in a real round."""

from __future__ import annotations

import functools
import weakref
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, cast

import torch
from torch import Tensor

from teleport_bench.algorithms import Algorithm, Round, State
from teleport_bench.steps.calls import EARLIER_ROUND, Gossip, RoundCalls, as_bits
from teleport_bench.steps.dependence import Content, Dependence, tensors_in
from teleport_bench.steps.dry_run import DryRound, Step
from teleport_bench.steps.flow import Flow, JobKind
from teleport_bench.steps.operations import (
    WITH_BUFFER,
    Cost,
    Operation,
    Result,
    named_arguments,
    operation_of,
)
from teleport_bench.steps.torch_watch import TorchWatch, unwatched

MAX_OPERATIONS = 100_000
"""A rehearsed step is stopped after so many operations: on made-up values, a loop may never end."""


@dataclass
class _Compressed:
    """A result of `Round.compress`, with what tells whether it has been changed since."""

    tensor: weakref.ref[Tensor]
    number: int
    """Its `Gossip.compression`."""
    content: Content
    n_changes: int
    values: Tensor | None = None
    """A copy, once code outside of torch may have got hold of its memory."""


class WatchedRound:
    """Passes the calls of one step on to a round, and notes them as `OPERATIONS` describes them.

    Args:
        inner: The round that computes the results: an engine's, or a `DryRound`.
        step: The run's step, which has the sizes of messages and the batches of a gradient.
        before: The calls of the round before, if there was one.

    Attributes:
        used: The members of `r` that the step has used.
        applied: The settings of the run that it has applied by them.
        logged: The names that it has passed to `log`.
        picks_messages: Whether it has used `senders` or `neighbours`, whose costs only a run tells.
        passed_on: Pairs of a tensor of the new state and the unchanged one of the old that it is.
        torch: What it has done with functions of torch, once `step` has been called.
    """

    def __init__(self, inner: Any, step: Step, before: RoundCalls | None = None) -> None:
        self.used: set[str] = set()
        self.applied: set[str] = set()
        self.logged: set[str] = set()
        self.picks_messages = False
        self.passed_on: tuple[tuple[str, str], ...] = ()
        self._inner = inner
        self._sizes = step.sizes
        self._accumulate = step.accumulate
        self._kept_compressed = before.kept_compressed if before else ()
        self._gossips: list[Gossip] = []
        self._computed: Counter[tuple[JobKind, int]] = Counter()  # by the phases that they wait for
        self._batches: set[int] = set()
        self._compressed: dict[int, _Compressed] = {}
        self._n_compressions = 0
        self._extra_state = 0
        self._flow: Flow | None = None

    def step(self, algorithm: Algorithm, state: State) -> State:
        """Let the algorithm take its step on this round, and return the new state."""
        with unwatched():
            self._n_params = state["x"].shape[1]
            self._dependence = Dependence(state)
            if self._sizes.measures_state:
                self._measure(state)
            for name in state.keys() & self._kept_compressed:
                self._note_compressed(state[name], EARLIER_ROUND)
        limit = MAX_OPERATIONS if isinstance(self._inner, DryRound) else None
        self.torch = TorchWatch(self._dependence, limit)
        self.torch.before_reading = functools.partial(_copy_values, self._compressed)
        given = dict(state)
        with self.torch:
            after = algorithm.step(state, cast(Round, self))
        # the engine explains what is wrong with any other result
        if isinstance(after, dict) and all(isinstance(x, Tensor) for x in after.values()):
            with unwatched():
                self._flow = self._dependence.flow(after)
                self._kept_compressed = tuple(k for k, x in after.items() if self._as_compressed(x))
                self.passed_on = tuple(
                    (name, source)
                    for name, x in after.items()
                    for source, earlier in given.items()
                    if x is earlier and not self._dependence.content(x).n_changes
                )
        return after

    def _measure(self, state: State) -> None:
        """Note the size of the tensors in a state that are unlike the parameters."""
        x = state["x"]
        for name, tensor in state.items():
            if name != "momentum" and (tensor.shape, tensor.dtype) != (x.shape, x.dtype):
                count = tensor.numel() // (len(x) if tensor.shape[:1] == x.shape[:1] else 1)
                size = self._sizes.value if tensor.dtype == x.dtype else tensor.itemsize
                self._extra_state += count * size - self._sizes.vector

    def calls(self, added_tensors: int, *, keeps_values: bool = False) -> RoundCalls:
        """Return the calls so far, of a step whose state had so many more tensors than at first.

        `keeps_values` tells that it changes Python variables, which may carry results to the next.
        """
        phases = [gossip.phase + 1 for gossip in self._gossips if gossip.phase is not None]
        slots = range(max(phases, default=0) + 1)
        losses = tuple(self._computed["loss", i] for i in slots)
        return RoundCalls(
            gossips=self._sizes.of_round(self._gossips),
            gradients=tuple(self._computed["gradient", i] for i in slots),
            batches=len(self._batches) * self._accumulate,
            added_tensors=added_tensors,
            losses=losses if any(losses) else (),
            extra_state=self._extra_state,
            kept_compressed=self._kept_compressed,
            flow=self._flow and replace(self._flow, is_complete=not keeps_values),
        )

    @property
    def depends_on_width(self) -> bool:
        """Whether the sizes of messages may be others for another number of parameters."""
        return any(self.torch.has_cut or gossip.width is not None for gossip in self._gossips)

    def __getattr__(self, name: str) -> Any:
        """Return a property or a method of the round."""
        operation = operation_of(name)
        self.used.add(name)
        self.applied.update(operation.applies)
        if operation.result is not Result.PROPERTY:
            return functools.partial(self._call, name)
        with self.torch.operation():
            return getattr(self._inner, name)

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Call a method of the round, and note the call."""
        with self.torch.operation():
            result = getattr(self._inner, name)(*args, **kwargs)
            with unwatched():
                return self._note(name, named_arguments(name, args, kwargs), result)

    def _note(self, name: str, arguments: Mapping[str, Any], result: Any) -> Any:
        """Note what a call costs and what its result depends on, and return that result."""
        operation = operation_of(name)
        dependence = self._dependence
        inputs = [*tensors_in(arguments)]
        if operation.result is Result.ARGUMENT:
            for moved, x in zip(tensors_in(result), inputs, strict=False):
                dependence.derive(moved, [x], by_column=True)
            return result
        if name == "log":
            self.logged.add(str(arguments["name"]))
        phases = dependence.phases(inputs)
        job = 0
        if operation.cost in (Cost.GRADIENT, Cost.LOSS):
            kind: JobKind = "loss" if operation.cost is Cost.LOSS else "gradient"
            self._computed[kind, phases] += self._accumulate
            self._batches.add(int(arguments.get("step", 0)))
            job = dependence.add_job(kind, self._accumulate, inputs)
        elif operation.cost is not Cost.FREE:
            self._gossips.append(self._gossip(operation, arguments, inputs, phases))
            if self._gossips[-1].phase is not None:
                job = dependence.add_job("gossip", len(self._gossips) - 1, inputs)
                phases += 1
        if arguments.get("momentum") is not None:
            self.applied.update(WITH_BUFFER)
            dependence.change(arguments["momentum"], inputs)
        for x in tensors_in(result):
            if job:
                dependence.add(x, job)
                dependence.content(x).phases = phases
            else:
                dependence.derive(x, inputs, by_column=operation.by_column)
        if operation.result is Result.COMPRESSED:
            result = result.view_as(result)  # a compressor may return its argument itself
            self._note_compressed(result, self._n_compressions)
            self._n_compressions += 1
        return result

    def _gossip(
        self,
        operation: Operation,
        arguments: Mapping[str, Any],
        inputs: Sequence[Tensor],
        phase: int,
    ) -> Gossip:
        """Describe a call that sends its first tensor, or the result of a step from it."""
        along = arguments.get("along")
        senders = arguments.get("senders")
        self.picks_messages |= senders is not None or operation.result is Result.NEIGHBOURS
        x, *of_step = (tensor for tensor in inputs if tensor is not senders)
        compressed = None if of_step else self._as_compressed(x)
        width = None if x.shape[-1] == self._n_params else x.shape[-1]
        return Gossip(
            along,
            self._sizes.of_message(width, compressed=compressed is not None),
            compressed=compressed is not None,
            differences=operation.cost is Cost.DIFFERENCES,
            phase=None if along in self._sizes.without_links else phase,
            width=width,
            is_mean=operation.cost is Cost.MEAN,
            compression=compressed.number if compressed else 0,
            senders=self._as_bits(senders),
        )

    def _as_bits(self, senders: Tensor | None) -> str | None:
        """Return the argument `senders` as a `Gossip` has it."""
        if senders is None:
            return None
        if isinstance(self._inner, DryRound):
            return None if self._inner.everyone_sends else ""
        return as_bits(senders.cpu().numpy())

    def _note_compressed(self, x: Tensor, number: int) -> None:
        content = self._dependence.content(x)
        self._compressed[id(x)] = _Compressed(weakref.ref(x), number, content, content.n_changes)

    def _as_compressed(self, x: Tensor) -> _Compressed | None:
        """Return the entry of a tensor if it is a result of `compress` that nothing has changed."""
        entry = self._compressed.get(id(x))
        if entry is None or entry.tensor() is not x:
            return None
        content = self._dependence.content(x)
        if content is not entry.content or content.n_changes != entry.n_changes:
            return None
        is_intact = entry.values is None or torch.allclose(x, entry.values, 0, 0, equal_nan=True)
        return entry if is_intact else None


def _copy_values(compressed: Mapping[int, _Compressed]) -> None:
    """Give each compressed tensor that is still alive its copy."""
    for entry in compressed.values():
        if entry.values is None and (x := entry.tensor()) is not None:
            entry.values = x.clone()
