"""Rounds as CUDA graphs: a round is captured once, and later rounds cost one launch each."""

from __future__ import annotations

import functools
import time
import warnings
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

import teleport_kernels as tk
from teleport_bench.algorithms import State
from teleport_bench.core.ambient import on
from teleport_bench.core.errors import UserError
from teleport_bench.engine.capturable import can_capture
from teleport_bench.engine.context import Context
from teleport_bench.engine.round import TorchEngine, TorchRound
from teleport_bench.native import remembered

WARM = 2
"""Number of ordinary rounds before the next one is captured."""


class GraphRound(TorchRound):
    """A round in a graph. Its first mix, usually the new "x", is written to `spare`."""

    spare: Tensor | None = None

    def _mix(self, x: Tensor, mixing: tk.Mixing, **step: Any) -> Tensor:
        out, self.spare = self.spare, None
        return super()._mix(x, mixing, out=out, **step)


class Captured(NamedTuple):
    """A graph, and the place of the state after it."""

    graph: torch.cuda.CUDAGraph
    state: State
    spare: Tensor | None


class GraphEngine(TorchEngine):
    """Captures a graph for each round of the topologies' period, and launches it in later periods.

    A graph reads and writes the same memory each time: the state has fixed tensors, and a counter
    on the device has the number of the round in its block. "x" has two tensors, and a graph for
    each: a round reads one and writes the other, so that nothing is copied. Without a CUDA device,
    or once a capture has failed, nothing is captured, and the same rounds run one by one.
    """

    name: ClassVar[str] = "graph"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._state: State = {}
        self._at = torch.zeros(1, dtype=torch.int64, device=context.stack.device)
        self._spare: Tensor | None = None
        """The tensor of "x" that the next graph writes."""
        self._graphs: dict[tuple[Any, ...], Captured] = {}
        self._seen: dict[tuple[Any, ...], int] = {}
        self._pool: Any = None
        self._captures = context.stack.device.type == "cuda" and can_capture(context)
        self.steady = True
        """Whether rounds have only depended on tensors. A graph repeats all other values, so that
        none is captured if these may change."""

    def advance(self, state: State, start: int, first: int, last: int) -> State:
        phases = self.context.phases.seconds
        for name, tensor in state.items():
            if name not in self._state:
                self._state[name] = tensor.clone()
            elif self._state[name] is not tensor:
                self._state[name].copy_(tensor)
        self._at.fill_(first - start)
        known, began, otherwise, launched = dict(phases), time.perf_counter(), 0.0, False
        for t in range(first, last):
            key = t % self.context.draws.period, self._state["x"].data_ptr(), *self._state
            if key not in self._graphs:
                start_of_round = time.perf_counter()
                self._make_or_capture(t, key)
                otherwise += time.perf_counter() - start_of_round
            if captured := self._graphs.get(key):
                captured.graph.replay()
                self._state, self._spare = dict(captured.state), captured.spare
                launched = True
        if launched:
            torch.cuda.synchronize(self.context.stack.device)
            self._divide(time.perf_counter() - began - otherwise, known)
        return dict(self._state)

    def _make_or_capture(self, t: int, key: tuple[Any, ...]) -> None:
        place, _, *names = key  # wherever "x" is
        seen = self._seen[place, *names] = self._seen.get((place, *names), 0) + 1
        warming = seen <= WARM
        if self._captures and not warming and self.steady and (graph := self._captured(t)):
            self._graphs[key] = Captured(graph, self._state, self._spare)
            return
        algorithm = self.context.run.algorithm
        before = remembered(algorithm) if warming else b""
        asked = self._round(t, as_it_is=True).asked
        after = remembered(algorithm) if warming else b""
        self.steady &= not asked and before is not None and before == after

    def _round(self, t: int, *, as_it_is: bool = False) -> TorchRound:
        """Compute a round that leaves the state in its tensors."""
        round_ = GraphRound(self.context, t, self._at)
        # outside of a graph a step may keep its tensors, which later rounds would overwrite
        round_.spare = None if as_it_is else self._spare
        state = {name: x.clone() if as_it_is else x for name, x in self._state.items()}
        after = self.step(state, round_)
        for name, tensor in self._state.items():
            if name not in after or (found := after[name]).shape != tensor.shape:
                got = "nothing" if name not in after else f"shape {tuple(found.shape)}"
                raise UserError(
                    f'state["{name}"] has shape {tuple(tensor.shape)}, but step returned {got}: '
                    "keep the tensors of a state on CUDA, or use --compile off"
                )
        addresses = {tensor.data_ptr() for tensor in self._state.values()}
        for name, tensor in after.items():
            if tensor.data_ptr() in addresses and tensor is not self._state.get(name):
                after[name] = tensor.clone()  # the state has it under another name
        for name, tensor in after.items():
            if name not in self._state:
                self._state[name] = tensor.clone()
            elif name == "x" and tensor is self._spare:
                self._spare, self._state[name] = self._state[name], tensor
            elif tensor is not self._state[name]:
                self._state[name].copy_(tensor)
        self._at.add_(1)
        return round_

    def _captured(self, t: int) -> torch.cuda.CUDAGraph | None:
        """Capture round t. If that fails, warn once and return None; the round then runs without a
        graph."""
        phases, state = dict(self.context.phases.seconds), dict(self._state)
        try:
            return self._capture(t)
        except torch.OutOfMemoryError:  # the fleet is then advanced by halves
            raise
        except Exception as error:  # torch has no type for what cannot be captured
            self._captures, self._state = False, state
            reason = str(error).partition("\n")[0]
            warnings.warn(
                "teleport_bench: running rounds one by one, several times slower, since they "
                f"cannot be captured as CUDA graphs: {type(error).__name__}: {reason:.300}",
                RuntimeWarning,
                stacklevel=2,
            )
            return None
        finally:
            self.context.phases.seconds |= phases  # a capture runs nothing yet

    def _capture(self, t: int) -> torch.cuda.CUDAGraph:
        device = self.context.stack.device
        self.context.draws.mixing(t, self._at)  # made, and moved to the device, before the capture
        if self._spare is None:
            self._spare = torch.empty_like(self._state["x"])
        graph = torch.cuda.CUDAGraph()
        with on(device), warnings.catch_warnings():
            warnings.filterwarnings("error", message="The CUDA Graph is empty")
            before = torch.cuda.current_stream(device)
            try:
                with torch.cuda.graph(graph, pool=self._pool, stream=_stream(device)):
                    self._round(t)
            finally:
                # after a capture that fails, torch stays on its stream, where no other can begin
                torch.cuda.set_stream(before)
        self._pool = graph.pool()
        return graph

    def _divide(self, seconds: float, known: dict[str, float]) -> None:
        """Divide the time of launched rounds among the phases as in earlier rounds."""
        total = known["gradient"] + known["mix"]
        for name in ("gradient", "mix"):
            share = known[name] / total if total else 0.5
            self.context.phases.seconds[name] += seconds * share


@functools.cache
def _stream(device: torch.device) -> torch.cuda.Stream:
    """Return the stream for all captures on a device, since graphs only share memory on one stream.

    Torch's own stream is on the device that was current when the stream was made.
    """
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
