"""Replaces the Python calls that compute a small module's gradients by a trace of one such call.

For a small module, most time goes to `vmap`, autograd and the module's own Python code, not to
arithmetic. A trace is the list of tensor operations that these finally call. It gives the same bits
as the call that it replaces, so a run's results do not depend on whether or when it is used.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from teleport_bench.core.errors import first_line
from teleport_bench.gradients.recording import Recorder
from teleport_bench.gradients.replaying import Replay, replay_of, simplified
from teleport_bench.models.plain import Head, Tree
from teleport_bench.models.python_state import PythonState, UntraceableError
from teleport_bench.models.seeding import MakeGenerators, RowGenerators, drawing

WARM_UP = 1
"""Calls with the same shapes before one is recorded. The first may fill a cache, such as a mask."""

MOST_SHAPES = 16
"""The number of different shapes of arguments for which traces are kept."""

MOST_CHANGES = 4
"""How often the module's Python objects may change between calls before tracing is given up."""


@dataclass(frozen=True)
class Call:
    """The arguments of one computation of gradients."""

    x: Tensor
    """Parameters, (models, parameters)."""
    inputs: Tree
    """A batch for each model, (models, batch, ..)."""
    targets: Tree
    """The targets of each model's batch."""
    seeds: Sequence[int] | None
    """The seed of each model's random numbers; None if the module draws none."""


Untraced = Callable[[Call, AbstractContextManager[Any]], Tensor]
"""A function that computes gradients in the ordinary way, without a recording. It runs the module
inside of the given context, which supplies the random numbers.
"""


@dataclass
class _Trace:
    """The state of recording for the calls whose arguments have certain shapes."""

    calls: int = 0
    candidates: list[Callable[[], Replay]] = field(default_factory=list)
    """Functions that each build a replay from the recording, the fastest first. None of these
    replays has been verified yet.
    """
    replay: Replay | None = None
    """The replay that was verified to give exactly the same gradients as an ordinary call."""


def _below_autograd() -> Any:
    """Return a context without autograd; torch's private one makes each operation faster."""
    return getattr(torch._C, "_AutoDispatchBelowADInplaceOrView", torch.no_grad)()


def _without_autocast(device: torch.device) -> Any:
    """Return a context without autocast; torch's private one is entered faster."""
    private = getattr(torch._C, "_DisableAutocast", None)
    return private() if private else torch.autocast(device.type, enabled=False)


class TracedGradients:
    """Computes a module's gradients by replaying recorded operations (a trace) where safe.

    The second call with the same shapes is recorded. The next one, which has other parameters,
    samples and random numbers, is computed both ways, and the trace is used from then on if all
    bits agree. Before each use, the Python objects that the module and the loss can read must be
    unchanged.

    Args:
        module: The module. It must be in training mode whenever this object is called.
        loss: The loss function.
        untraced: Computes the gradients of all models in one call of `vmap`.
        sample: A small call, with which `find_obstacle` tries the module before any training.
        generators: Creates the random generators for each replay.
    """

    def __init__(
        self,
        module: nn.Module,
        loss: Head,
        untraced: Untraced,
        sample: Call,
        generators: MakeGenerators = RowGenerators,
    ) -> None:
        self._loss = loss
        self._make_generators = generators
        self._obstacle: str | None = None
        self._sample: Call | None = sample
        """Example arguments, to test whether calling the module changes Python objects; None once
        that is known.
        """
        self._module = module
        self._untraced = untraced
        self._traces: dict[Hashable, _Trace] = {}
        self._state: PythonState | None = None
        """The Python objects as they were when the traces were recorded."""
        self._n_changes = 0

    def __call__(self, call: Call) -> Tensor:
        """Compute the gradient of every model's loss.

        Args:
            call: The parameters, samples and seeds.

        Returns:
            The gradients, (models, parameters).
        """
        tensors: list[Tensor] = []
        trace = self._trace_for(_signature((call.x, call.inputs, call.targets), tensors))
        if trace is None or trace.calls <= WARM_UP:
            return self._compute(call)
        if trace.replay:
            return self._replay(trace.replay, tensors, call)
        if trace.candidates:
            gradients = self._compute(call)
            self._compare(trace, tensors, call, gradients)
            return gradients
        gradients = self._watch(call)
        if not self._obstacle:
            self._record(trace, tensors, call)
        return gradients

    def find_obstacle(self) -> str | None:
        """Tell why no trace is used. Before training, this computes the sample call.

        Returns:
            The reason; None as long as nothing speaks against a trace.
        """
        if self._sample:
            self._watch(self._sample)
        return self._obstacle

    def _watch(self, call: Call) -> Tensor:
        """Compute gradients without a trace, and give up if Python code rules one out."""
        self._sample = None
        try:
            state = PythonState({"the module": self._module, "the loss": self._loss})
        except Exception as error:  # looking at a user's objects may run their code
            self._give_up(error)
            return self._compute(call)
        gradients = self._compute(call)
        if change := state.first_change():
            self._give_up(UntraceableError(f"{change} changes in each call"))
        else:
            self._state = state
        return gradients

    def _trace_for(self, signature: Hashable) -> _Trace | None:
        """Count a call, and return the recording state for its shapes; None if it is not traced."""
        if self._state and (change := self._state.first_change()):
            self._traces.clear()
            self._state = None
            self._n_changes += 1
            if self._n_changes == MOST_CHANGES:
                self._give_up(UntraceableError(f"{change} changes between rounds"))
        if self._obstacle:
            return None
        key = signature, *map(_autocast_dtype, ("cpu", "cuda"))
        if key not in self._traces:
            if len(self._traces) == MOST_SHAPES:
                del self._traces[next(iter(self._traces))]  # the oldest
            self._traces[key] = _Trace()
        trace = self._traces[key]
        trace.calls += 1
        return trace

    def _compute(self, call: Call) -> Tensor:
        """Return the gradients of an untraced call."""
        return self._untraced(call, drawing(call.seeds, call.x.device))

    def _record(self, trace: _Trace, tensors: Sequence[Tensor], call: Call) -> None:
        """Repeat a call to record it. Its result is unused: torch may round it differently."""
        try:
            recorder = Recorder(tensors)
            draws: AbstractContextManager[Any] = nullcontext()
            if call.seeds is not None:
                draws = recorder.drawing(RowGenerators(call.seeds, call.x.device))
            with recorder:
                gradients = self._untraced(call, draws)
            output = recorder.view_of(gradients)
        except Exception as error:
            self._give_up(error)
            return
        inputs = recorder.inputs
        steps = recorder.steps
        trace.candidates = [
            lambda: replay_of(inputs, simplified(steps), output),
            lambda: replay_of(inputs, steps, output),
        ]

    def _compare(
        self, trace: _Trace, tensors: Sequence[Tensor], call: Call, expected: Tensor
    ) -> None:
        """Accept the first replay that gives the expected gradients, or give up tracing."""
        finite_rows = expected.isfinite().all(1)
        if not expected[finite_rows].any():  # zeros and NaNs would agree with a wrong trace, too
            return
        for build in trace.candidates:
            with suppress(Exception):  # such as an argument that Python cannot pass to torch
                replay = build()
                actual = self._replay(replay, tensors, call)
                if torch.allclose(actual, expected, rtol=0, atol=0, equal_nan=True):
                    trace.replay = replay
                    trace.candidates = []
                    return
        self._give_up(UntraceableError("a trace did not repeat the gradients exactly"))

    def _replay(self, replay: Replay, tensors: Sequence[Tensor], call: Call) -> Tensor:
        """Call a trace. It already has the operations that autograd and autocast have added."""
        seeds = call.seeds
        generators = None if seeds is None else self._make_generators(seeds, call.x.device)
        with _below_autograd(), _without_autocast(call.x.device):
            return replay(generators, *tensors)

    def _give_up(self, error: Exception) -> None:
        is_explained = isinstance(error, UntraceableError)
        self._obstacle = str(error) if is_explained else f"tracing fails ({first_line(error)})"
        self._traces.clear()
        self._state = None


def _signature(tree: Any, tensors: list[Tensor]) -> Hashable:
    """Describe the structure, shapes and dtypes of a batch, and append its tensors to a list."""
    if isinstance(tree, Tensor):
        tensors.append(tree)
        return tree.shape, tree.stride(), tree.storage_offset(), tree.dtype, tree.device
    if isinstance(tree, dict):
        return dict, *((key, _signature(value, tensors)) for key, value in tree.items())
    if isinstance(tree, tuple | list):
        return type(tree), *[_signature(value, tensors) for value in tree]
    constant: Hashable = tree
    return constant


def _autocast_dtype(device_type: str) -> torch.dtype | None:
    """Return the dtype of products in an enclosing `torch.autocast`; None if there is none."""
    return torch.get_autocast_dtype(device_type) if torch.is_autocast_enabled(device_type) else None
