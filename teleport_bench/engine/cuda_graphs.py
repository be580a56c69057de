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
from teleport_bench.core.errors import TeleportRuntimeWarning, UserError
from teleport_bench.core.global_settings import on_device
from teleport_bench.engine.capturable import can_capture
from teleport_bench.engine.context import Context
from teleport_bench.engine.round import TorchEngine, TorchRound
from teleport_bench.native import python_state

WARM = 2
"""The number of rounds that are computed normally, as a warm-up, before one is captured as a CUDA
graph.
"""


class GraphRound(TorchRound):
    """A round for CUDA graphs, which writes the result of its first gossip to a fixed tensor.

    That result is usually the new parameters, which then need not be copied.
    """

    spare: Tensor | None = None
    """The tensor for the result of the first mix; None to allocate one."""

    def _mix(self, x: Tensor, mixing: tk.Mixing, **step: Any) -> Tensor:
        if x.shape != self._context.shape:
            return super()._mix(x, mixing, **step)
        out = self.spare
        self.spare = None
        return super()._mix(x, mixing, out=out, **step)


class Captured(NamedTuple):
    """A captured CUDA graph and the buffers that hold the state after it has run."""

    graph: torch.cuda.CUDAGraph
    """The kernels of one round."""
    state: State
    """The tensors that hold the state after the round."""
    spare: Tensor | None
    """The tensor into which the following round writes its "x"."""


class GraphEngine(TorchEngine):
    """Computes rounds by replaying CUDA graphs, one for each distinct mixing matrix.

    A graph reads and writes the same memory each time. So the algorithm's state lives in fixed
    tensors, and the number of the round is a counter on the device. The parameters alternate
    between two tensors, with a graph for each direction, so that they need not be copied. Without a
    CUDA device, or once a capture has failed, rounds are computed one by one.

    Args:
        context: The components and buffers of the runs.
    """

    name: ClassVar[str] = "graph"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._state: State = {}
        self._index_in_block = torch.zeros(1, dtype=torch.int64, device=context.stack.device)
        self._spare: Tensor | None = None
        """The tensor into which the next graph writes the new parameters."""
        self._graphs: dict[tuple[Any, ...], Captured] = {}
        self._occurrences: dict[tuple[Any, ...], int] = {}
        """How often each kind of round has been computed without a graph so far. A round is only
        captured after a warm-up.
        """
        self._pool: Any = None
        self._captures = context.stack.device.type == "cuda" and can_capture(context)
        self.steady = True
        """Whether the rounds so far have depended only on tensors. Only then is a graph captured,
        since it would freeze all other values.
        """

    @property
    def n_unreplayed(self) -> int:
        """The number of rounds so far that had no graph yet, and were computed or captured."""
        return sum(self._occurrences.values())

    def advance(self, state: State, start: int, first: int, last: int) -> State:
        phases = self.context.phases.seconds
        for name, tensor in state.items():
            if name not in self._state:
                self._state[name] = tensor.clone()
            elif self._state[name] is not tensor:
                self._state[name].copy_(tensor)
        self._index_in_block.fill_(first - start)
        earlier_phases = dict(phases)
        began = time.perf_counter()
        eager_seconds = 0.0  # of rounds without a graph, which time their own phases
        launched = False
        for t in range(first, last):
            key = t % self.context.draws.period, self._state["x"].data_ptr(), *self._state
            if self.counts_all:
                self._graphs.clear()
                self._captures = False
            if key not in self._graphs:
                start_of_round = time.perf_counter()
                self._compute_or_capture(t, key)
                eager_seconds += time.perf_counter() - start_of_round
            if captured := self._graphs.get(key):
                captured.graph.replay()
                self._state = dict(captured.state)
                self._spare = captured.spare
                launched = True
        if launched:
            torch.cuda.synchronize(self.context.stack.device)
            self._attribute_time(time.perf_counter() - began - eager_seconds, earlier_phases)
        return dict(self._state)

    def _compute_or_capture(self, t: int, key: tuple[Any, ...]) -> None:
        """Capture round t as a CUDA graph, or compute it directly if it is too early for that."""
        position, _, *names = key
        kind = position, *names  # ignores which of the two alternating buffers holds the parameters
        self._occurrences[kind] = self._occurrences.get(kind, 0) + 1
        warming = self._occurrences[kind] <= WARM
        if self._captures and not warming and self.steady:
            graph = self._try_capture(t)
            if graph:
                self._graphs[key] = Captured(graph, self._state, self._spare)
                return
        # A graph would miss a step that reads the round's number or changes Python variables.
        algorithm = self.context.algorithm
        variables = python_state(algorithm) if warming else None
        reads_round_number = self._round(t, eager=True).read_round_number
        self.steady &= not reads_round_number and not (variables and variables.change())

    def _round(self, t: int, *, eager: bool = False) -> TorchRound:
        """Compute a round into the state's fixed tensors; `eager` if it is not being captured."""
        round_ = GraphRound(self.context, t, self._index_in_block)
        # In a round that is not captured, the algorithm may keep references to its tensors. It gets
        # copies, since later rounds overwrite the originals.
        round_.spare = None if eager else self._spare
        state = {name: x.clone() if eager else x for name, x in self._state.items()}
        after = self.step(state, round_)
        for name, tensor in self._state.items():
            if name not in after or after[name].shape != tensor.shape:
                got = "nothing" if name not in after else f"shape {tuple(after[name].shape)}"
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
                self._spare = self._state[name]  # the two buffers for the parameters swap roles
                self._state[name] = tensor
            elif tensor is not self._state[name]:
                self._state[name].copy_(tensor)
        self._index_in_block.add_(1)
        return round_

    def _try_capture(self, t: int) -> torch.cuda.CUDAGraph | None:
        """Capture round t; if that fails, warn, give up on graphs, and return None."""
        phases = dict(self.context.phases.seconds)
        state = dict(self._state)
        try:
            return self._capture(t)
        except torch.OutOfMemoryError:
            # the caller then splits the fleet in two, and tries again
            raise
        except Exception as error:  # torch has no type for what cannot be captured
            self._captures = False
            self._state = state
            reason = str(error).partition("\n")[0]
            warnings.warn(
                "teleport_bench: running rounds one by one, several times slower, since they "
                f"cannot be captured as CUDA graphs: {type(error).__name__}: {reason:.300}",
                TeleportRuntimeWarning,
                stacklevel=2,
            )
            return None
        finally:
            self.context.phases.seconds |= phases  # a capture runs nothing yet

    def _capture(self, t: int) -> torch.cuda.CUDAGraph:
        """Record the kernels of round t as a graph, without running them."""
        device = self.context.stack.device
        # build the mixing matrix and move it to the device before the capture begins
        self.context.draws.mixing(t, self._index_in_block)
        if self._spare is None:
            self._spare = torch.empty_like(self._state["x"])
        graph = torch.cuda.CUDAGraph()
        with on_device(device), warnings.catch_warnings():
            warnings.filterwarnings("error", message="The CUDA Graph is empty")
            before = torch.cuda.current_stream(device)
            try:
                with torch.cuda.graph(graph, pool=self._pool, stream=_stream(device)):
                    self._round(t)
            finally:
                # after a failed capture, torch stays on the capture's CUDA stream, on which no new
                # capture can begin
                torch.cuda.set_stream(before)
        self._pool = graph.pool()
        return graph

    def _attribute_time(self, seconds: float, earlier_phases: dict[str, float]) -> None:
        """Split the time of replayed graphs into gradients, mixing and so on, as before."""
        total = earlier_phases["gradient"] + earlier_phases["mix"]
        for name in ("gradient", "mix"):
            share = earlier_phases[name] / total if total else 0.5
            self.context.phases.seconds[name] += seconds * share


@functools.cache
def _stream(device: torch.device) -> torch.cuda.Stream:
    """Return the stream for all captures on a device, since graphs only share memory on one stream.

    Torch's own stream is on the device that was current when the stream was made.
    """
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
