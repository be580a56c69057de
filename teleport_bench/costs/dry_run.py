"""Runs an algorithm's steps on made-up values, without a problem or a graph."""

from __future__ import annotations

import contextlib
import itertools
import random
from collections.abc import Callable, Iterator
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from teleport_bench.algorithms import Algorithm, Rate, Round, State
from teleport_bench.algorithms.base import Fetched, Neighbours
from teleport_bench.core.earlier_names import keep_earlier_names
from teleport_bench.core.layers import Layers
from teleport_bench.core.seeds import generator
from teleport_bench.models.seeding import GLOBAL_GENERATORS, generator_states, seeding_all
from teleport_bench.native.step_variables import StepVariables
from teleport_bench.native.tape import Buffers, is_built_in

CPU = torch.device("cpu")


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
        generators: The global generators that the algorithm has used: "python", "numpy", "cpu".
        changed_variable: A Python variable that the latest step has changed, or None.
        sees_all_variables: Whether every such change would have been noticed.
        logged: The names that the step has passed to `log`.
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
        self.generators: set[str] = set()
        self.changed_variable: str | None = None
        self.sees_all_variables = True
        self.logged: set[str] = set()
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

    def loss(self, *_: object, **__: object) -> Tensor:
        return self._made_up(1)

    def neighbours(self, x: Tensor, **_: object) -> Neighbours:
        # Their number differs between rehearsals, which shows whether the costs depend on it.
        m = 3 if self._scale else 2
        values = torch.stack([self.mix(x) for _ in range(m)])
        weights = torch.full_like(values[:, :, :1], 1 / m)
        return Neighbours(values, weights, weights > 0)

    @property
    def everyone_sends(self) -> bool:
        """Whether `senders` counts as all models or as none: rehearsals only bound its costs."""
        return bool(self._scale)

    def log(self, name: str, value: object, *, spread: bool = False) -> None:
        self.logged.add(name)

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


class StandIn(Algorithm):
    """An algorithm that only exists to call another `component` of the user in a dry run."""

    component: Any


def components_of(algorithm: Algorithm) -> tuple[object, ...]:
    """Return the user's objects whose Python variables a dry run of an algorithm may change."""
    if isinstance(algorithm, StandIn):
        return (algorithm.component,)
    return () if is_built_in(algorithm) else (algorithm,)


def dry_run(
    algorithm: Algorithm,
    r: DryRound,
    *,
    momentum: bool,
    step: Callable[[State], State] | None = None,
    x: Tensor | None = None,
) -> Iterator[State]:
    """Call the `step` of an algorithm on made-up tensors, round after round, forever.

    Args:
        algorithm: An instance that no run uses, since it may keep values between rounds.
        r: Stands in for the engine.
        momentum: Whether the run has a momentum buffer or other optimiser state.
        step: Takes the algorithm's step on `r`, for a caller that watches it.
        x: The initial parameters; by default `r` makes them up.

    Yields:
        The state before round 0, 1, and so on.
    """
    guarded = (
        _Isolation(algorithm, r).of_call if components_of(algorithm) else contextlib.nullcontext
    )
    with guarded():
        state = algorithm.start(r.gradient() if x is None else x, momentum=momentum)
    state = {name: r.own(x) for name, x in state.items()}
    for t in itertools.count():
        yield state
        r.begin(t)
        with guarded():
            state = step(state) if step else algorithm.step(state, cast(Round, r))


def logged_names(algorithm: Algorithm, *, momentum: bool) -> set[str] | None:
    """Return what a step passes to `Round.log` in its first rounds; None if they fail."""
    r = DryRound(0.0, 2, 8, linear=True, scale=1.0)
    try:
        list(itertools.islice(dry_run(algorithm, r, momentum=momentum), 8))
    except Exception:  # a user's step may need the real model
        return None
    return r.logged


class _Isolation:
    """Gives a dry run its own global generators and Python variables, to leave no trace."""

    def __init__(self, algorithm: Algorithm, r: DryRound) -> None:
        self._components = components_of(algorithm)
        self._r = r
        self._outside = StepVariables(*self._components)
        self._inside: StepVariables | None = None  # None while the dry run has changed nothing

    @contextlib.contextmanager
    def of_call(self) -> Iterator[None]:
        """Call the algorithm in this block. What it uses and changes is noted in the round."""
        r = self._r
        with GLOBAL_GENERATORS, seeding_all(CPU, int(r.random.integers(2**32))):
            seeded = generator_states(CPU)
            if self._outside.change():
                self._outside = StepVariables(*self._components)
            if self._inside:
                self._inside.restore()
            before = StepVariables(*self._components) if self._inside else self._outside
            try:
                yield
            finally:
                r.changed_variable = before.change()
                r.sees_all_variables = before.is_complete
                if r.changed_variable:
                    self._inside = StepVariables(*self._components)
                if self._inside:
                    self._outside.restore()
            r.generators |= {
                key for key, now in generator_states(CPU).items() if now != seeded[key]
            }


def global_random_state() -> tuple[object, ...]:
    """Return a value that changes when the global generator of Python or NumPy is used."""
    state: Any = np.random.get_state()  # noqa: NPY002
    return random.getstate(), state[1].tobytes(), state[2:]


keep_earlier_names(__name__)
