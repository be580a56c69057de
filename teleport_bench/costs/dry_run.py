"""Runs an algorithm's steps on made-up values, without a problem or a graph."""

from __future__ import annotations

import contextlib
import itertools
import random
import threading
from collections.abc import Callable, Iterator
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from teleport_bench.algorithms import Algorithm, Rate, Round, State
from teleport_bench.algorithms.base import Fetched
from teleport_bench.core.earlier_names import keep_earlier_names
from teleport_bench.core.layers import Layers
from teleport_bench.core.seeds import generator
from teleport_bench.native.tape import Buffers, is_built_in


class NeedsRealWidthError(Exception):
    """A step's calls depend on the number of parameters, but it is rehearsed on another one."""


class DryRound:
    """A stand-in for `Round` that computes nothing.

    Args:
        beta: The run's momentum.
        rows: The first dimension of each tensor that it returns.
        width: Their second dimension.
        linear: The value of `Round.linear`.
        nesterov: The value of `Round.nesterov`.
        scale: The standard deviation of the random values in these tensors; 0 for zeros.
        layers: The value of `Round.layers`; by default one layer.

    Attributes:
        read_round_number: Whether the step has read `t` in the current round.
        drew_numbers: Whether a step has used the global generators of Python or NumPy.
        places: The addresses of all tensors so far. Freed ones are reused, so their number is the
            largest number of tensors that were alive at once.
    """

    lr = Rate()
    uneven = False  # the nodes' weights in the objective do not affect the costs

    def __init__(
        self,
        beta: float,
        rows: int = 1,
        width: int = 1,
        *,
        linear: bool = False,
        nesterov: bool = False,
        scale: float = 0.0,
        layers: Layers | None = None,
    ) -> None:
        self._layers = Layers.of({"x": (width,)}) if layers is None else layers
        self.beta = beta
        self.linear = linear
        self.nesterov = nesterov
        self._scale = scale
        self.random = generator(0, "dry_run", scale=repr(scale))
        self._buffers = Buffers(rows, width)
        self.places: set[int] = set()
        self.drew_numbers = False
        self.begin(0)

    def begin(self, t: int) -> None:
        """Begin round t."""
        self._t = t
        self.read_round_number = False

    @property
    def t(self) -> int:
        self.read_round_number = True
        return self._t

    @property
    def layers(self) -> Layers:
        if self._layers.n_params != self._buffers.shape[1]:
            raise NeedsRealWidthError
        return self._layers

    def gradient(self, *_: object, **__: object) -> Tensor:
        return self._made_up(self._buffers.shape[1])

    def _made_up(self, width: int) -> Tensor:
        """Return a new tensor, (rows, width)."""
        if width == self._buffers.shape[1]:
            buffer = self._buffers.take()
            self.places.add(buffer.data_ptr())
        else:
            buffer = torch.empty(self._buffers.shape[0], width, dtype=self._buffers.dtype)
        if not self._scale:
            return buffer.zero_()
        return buffer.copy_(torch.from_numpy(self.random.normal(0, self._scale, buffer.shape)))

    # these also return a new tensor
    sgd_step = gradient
    sgd_mix = gradient

    def mix(self, x: Tensor, *_: object, **__: object) -> Tensor:
        return self._made_up(x.shape[1])

    differences = mix
    mean = mix
    compress = mix

    def combine(self, *terms: tuple[object, Tensor]) -> Tensor:
        return self._made_up(terms[0][1].shape[1])

    def step_sizes(self) -> Tensor:
        return torch.full((self._buffers.shape[0], 1), 0.1, dtype=self._buffers.dtype)

    def normal(self, width: int | None = None, *, shared: bool = False) -> Tensor:
        return self._drawn(self.random.standard_normal, width, shared=shared)

    def uniform(self, width: int | None = None, *, shared: bool = False) -> Tensor:
        return self._drawn(self.random.random, width, shared=shared)

    def _drawn(self, draw: Callable[..., Any], width: int | None, *, shared: bool) -> Tensor:
        """Return numbers of the right distribution, at any scale."""
        drawn = self._made_up(self._buffers.shape[1] if width is None else width)
        return drawn.copy_(torch.from_numpy(draw((1 if shared else len(drawn), drawn.shape[1]))))

    def own(self, x: Tensor) -> Tensor:
        """Copy x into a buffer of this object, so that it counts towards the step's memory.

        A tensor of another shape or dtype is returned as it is.
        """
        buffer = self.gradient()
        return buffer.copy_(x) if (x.shape, x.dtype) == (buffer.shape, buffer.dtype) else x

    def fetch(self, state: Fetched) -> Fetched:
        return state

    def unweighted(self, grad: Tensor) -> Tensor:
        return grad

    def weighted(self, x: Tensor, y: Tensor) -> Tensor:
        return y

    def decayed(self, grad: Tensor, x: Tensor) -> Tensor:
        return grad


def dry_run(
    algorithm: Algorithm,
    r: DryRound,
    *,
    momentum: bool,
    step: Callable[[State], State] | None = None,
) -> Iterator[State]:
    """Call the `step` of an algorithm on made-up tensors, round after round, forever.

    Args:
        algorithm: An instance that no run uses, since it may keep values between rounds.
        r: Stands in for the engine.
        momentum: Whether the run has a momentum buffer or other optimiser state.
        step: Takes the algorithm's step on `r`, for a caller that watches it.

    Yields:
        The state before round 0, 1, and so on.
    """
    built_in = is_built_in(algorithm)

    def guarded() -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext() if built_in else _own_random_state(r)

    with guarded():
        state = algorithm.start(r.gradient(), momentum=momentum)
    state = {name: r.own(x) for name, x in state.items()}
    for t in itertools.count():
        yield state
        r.begin(t)
        with guarded():
            state = step(state) if step else algorithm.step(state, cast(Round, r))


_RANDOM_STATE_LOCK = threading.RLock()
"""Lets one thread at a time save and restore the global generators. Two that read torch's state at
once can deadlock: one holds the generator's mutex and waits for the GIL, which the other has.
"""


@contextlib.contextmanager
def _own_random_state(r: DryRound) -> Iterator[None]:
    """Seed the global generators from `r` in this block, and restore them afterwards."""
    seed = int(r.random.integers(2**32))
    with _RANDOM_STATE_LOCK, torch.random.fork_rng(devices=[]):
        state_of_python = random.getstate()
        state_of_numpy = np.random.get_state()  # noqa: NPY002
        random.seed(seed)
        np.random.seed(seed)  # noqa: NPY002
        torch.default_generator.manual_seed(seed)
        seeded = global_random_state()
        try:
            yield
            r.drew_numbers |= global_random_state() != seeded
        finally:
            random.setstate(state_of_python)
            np.random.set_state(state_of_numpy)  # noqa: NPY002


def global_random_state() -> tuple[object, ...]:
    """Return a value that changes when the global generator of Python or NumPy is used."""
    state: Any = np.random.get_state()  # noqa: NPY002
    return random.getstate(), state[1].tobytes(), state[2:]


keep_earlier_names(__name__)
