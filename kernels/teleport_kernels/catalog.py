"""A list of the ops with an example call of each, shared by tests, benchmarks and figures.

Importing this module does not import torch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import teleport_kernels as tk

if TYPE_CHECKING:
    from torch import Tensor


class Operands(NamedTuple):
    """The values from which each op takes its arguments."""

    x: Tensor
    """The rows, (k, P)."""

    grad: Tensor
    """The gradient of each row, (k, P)."""

    momentum: Tensor
    """The momentum buffer of each row, (k, P)."""

    out: Tensor | None
    """Receives the result, (k, P)."""

    mixing: tk.Mixing
    """The matrix W, (k, k)."""

    source: Tensor | None
    """The row of x that each row of W reads, (k,)."""

    target: Tensor | None
    """The row of out that each row of W writes, (k,)."""

    lr: float = 0.1
    """The step size."""

    beta: float = 0.9
    """The momentum coefficient."""

    weight_decay: float = 0.0
    """The coefficient of weight decay."""


class Op(NamedTuple):
    """An example call of an op, and the number of values that it must read and write."""

    call: Callable[..., Any]
    """`call(operands, backend=None)` returns the result of the op."""
    passes: int
    """Number of times that all (k, P) values are read or written, for any graph."""
    momentum: int = 0
    """How many more times all values are read or written if the op has a momentum buffer."""
    means: int = 0
    """Number of times that a (P,) row in the accumulation dtype is written for each group."""


def moving_rows(rows: int) -> int:
    """Return how many rows teleport in a benchmark: an eighth of them, or all of a few."""
    return rows // 8 if rows > 32 else rows


def _call_gossip_mix(operands: Operands, **options: Any) -> Tensor:
    return tk.gossip_mix(operands.x, operands.mixing, out=operands.out, **options)


def _call_consensus(operands: Operands, **options: Any) -> tuple[Tensor, Tensor]:
    return tk.consensus(operands.x, **options)


def _call_teleport_mix(operands: Operands, **options: Any) -> Tensor:
    return tk.teleport_mix(
        operands.x,
        operands.mixing,
        source=operands.source,
        target=operands.target,
        out=operands.out,
        validate=False,
        **options,
    )


def _call_sgd_mix(operands: Operands, **options: Any) -> Tensor:
    return tk.sgd_mix(
        operands.x,
        operands.grad,
        operands.mixing,
        lr=operands.lr,
        momentum=operands.momentum,
        beta=operands.beta,
        weight_decay=operands.weight_decay,
        source=operands.source,
        target=operands.target,
        out=operands.out,
        validate=False,
        **options,
    )


OPS = {
    "gossip_mix": Op(_call_gossip_mix, passes=2),
    "teleport_mix": Op(_call_teleport_mix, passes=2),
    "sgd_mix": Op(_call_sgd_mix, passes=3, momentum=2),
    "consensus": Op(_call_consensus, passes=1, means=1),
}
"""The ops by name, in the order of tables and figures."""
