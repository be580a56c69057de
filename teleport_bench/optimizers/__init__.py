"""Optimisers, one file each, and their base class: how a row steps along its gradient."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import ClassVar

from torch import Tensor


class Optimizer(ABC):
    """Turns a gradient g into a direction d, for the step x <- x - eta (d + lambda x).

    lambda is the run's `weight_decay`, decoupled from the gradient. Each row has its own state
    between steps, which is never mixed. It moves as a momentum does: with its token, unless the
    algorithm decides otherwise.
    """

    vectors: ClassVar[int]
    """Number of tensors, each as large as the parameters, that it keeps between steps."""

    captured: ClassVar[bool | None] = None
    """True if CUDA graphs may replay `direction`: it only depends on its arguments and on constant
    options. None means True only for the classes of this package."""

    @abstractmethod
    def direction(self, grad: Tensor, kept: Sequence[Tensor], step: Tensor) -> Tensor:
        """Return d, (rows, P) of float32.

        grad: g, (rows, P). kept: `vectors` tensors (rows, P), which are zero before a row's first
        step; update them in place. step: (rows, 1), the number of each row's step, from 1.
        """
