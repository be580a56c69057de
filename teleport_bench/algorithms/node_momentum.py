"""Momentum for methods whose papers have no rule for it: a buffer for each node's gradients."""

from __future__ import annotations

import inspect
from typing import Any, cast

import torch
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, Round, State

PARTS_OF_STEP = ("start", "start_apart", "step", "descend")
"""The methods of an algorithm that create and use the buffer."""


class _IfBuffered:
    """An attribute of an algorithm whose value depends on `is_buffered`."""

    def __init__(self, value: Any, otherwise: Any) -> None:
        self._value = value
        self._otherwise = otherwise

    def __set_name__(self, owner: type[Algorithm], name: str) -> None:
        self.owner = owner

    def __get__(self, algorithm: Algorithm | None, kind: type[Algorithm]) -> Any:
        buffered = is_buffered(kind if algorithm is None else algorithm)
        return self._value if buffered else self._otherwise


def if_buffered[T](value: T, *, otherwise: T) -> T:
    """Declare an attribute that only has this value in subclasses that keep the buffer."""
    return cast(T, _IfBuffered(value, otherwise))


def through_buffer() -> bool:
    """Declare that a class takes `momentum` through a buffer, which its paper does not have.

    The attribute is True, but False in a subclass with another step, which would ignore the buffer.
    A subclass that sets `momentum` itself also applies it itself, and gets no buffer.
    """
    return if_buffered(value=True, otherwise=False)


def is_buffered(algorithm: Algorithm | type[Algorithm]) -> bool:
    """Tell whether an algorithm has the momentum and step of a class with `through_buffer`."""
    declared = inspect.getattr_static(algorithm, "momentum")
    kind = algorithm if isinstance(algorithm, type) else type(algorithm)
    return isinstance(declared, _IfBuffered) and _inherits(kind, declared.owner, *PARTS_OF_STEP)


def _inherits(kind: type, base: type, *methods: str) -> bool:
    return all(getattr(kind, name) is getattr(base, name) for name in methods)


def start_buffer(algorithm: Algorithm, x: Tensor, *, momentum: bool) -> State:
    """Return the buffer's part of the state before round 0; nothing in a run without momentum."""
    return {"momentum": torch.zeros_like(x)} if momentum and is_buffered(algorithm) else {}


class NodeMomentum:
    """The buffers m of all nodes during one round. Without momentum it calls nothing of `r`.

        m <- beta m + g
        d  = m, or g + beta m with Nesterov's momentum

    The method uses d in place of the gradient g, as `torch.optim.SGD` does. If it has idle nodes,
    those with the learning rate 0 keep their m, since they have not paid for a gradient.
    """

    def __init__(self, algorithm: Algorithm, state: State, r: Round) -> None:
        self._r = r
        self._has_idle_nodes = not _inherits(type(algorithm), Algorithm, "finishes", "finishing")
        self.is_used = "momentum" in state and is_buffered(algorithm)
        """Whether the run has momentum."""
        self.state = {"momentum": state["momentum"]} if self.is_used else {}
        """The buffer's part of the state that the step returns."""

    def direction(self, grad: Tensor) -> Tensor:
        """Add gradients to the buffers, and return d, (models, parameters)."""
        if not self.is_used:
            return grad
        r = self._r
        m = self.state["momentum"]
        if self._has_idle_nodes:  # where eta is 0, 1 / eta counts as 0 too
            velocity = r.combine(((r.beta - 1) / r.lr, m), (1 / r.lr, grad))
            m = r.combine((1, m), (r.lr, velocity))
        else:
            m = r.combine((r.beta, m), (1, grad))
        self.state = {"momentum": m}
        return r.combine((1, grad), (r.beta, m)) if r.nesterov else m

    def gradient(self, x: Tensor, step: int = 0) -> Tensor:
        """Return the `direction` for the gradients at x with their weight decay."""
        return self.direction(self._r.decayed(self._r.gradient(x, step), x))
