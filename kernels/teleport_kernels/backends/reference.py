"""The definition of every op in plain torch, which the other backends reproduce bit by bit.

It runs on any device, in float64, float32, bfloat16 and float16. Sums accumulate in float32 (in
float64 for float64), neighbours in ascending column order. Every product and every sum is rounded
separately (no fused multiply-add), and the result is rounded once to the dtype of x. Sums over all
rows of a group, in `consensus`, always accumulate in float64.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from teleport_kernels.mixing import Mixing
from teleport_kernels.tensors import accumulation_dtype

BLOCK = 256
"""`consensus` first sums squared distances within blocks of this many columns. All backends use the
same order, so that they round alike.
"""


class Step(NamedTuple):
    """A local SGD step of k rows: x <- x - lr u.

    d = grad + weight_decay x. With momentum, m <- beta m + d, and u = m (heavy ball) or
    u = d + beta m (Nesterov); without, u = d.
    """

    grad: Tensor
    """The gradients, (k, P)."""

    lr: Tensor
    """The step size of each row, (k,) in the accumulation dtype.

    Triton also takes that of all rows as a scalar on the CPU, which saves a launch.
    """

    momentum: Tensor | None = None
    """The buffer m, (k, P), which is updated in place; or None."""

    beta: float | Tensor = 0.0
    """The momentum coefficient, or one for each row, (k,) of float64."""

    nesterov: bool = False
    """Whether to use Nesterov's momentum."""

    weight_decay: float = 0.0
    """The factor with which x is added to the gradient."""


NO_STEP = (None, None, None, 0.0, False, 0.0)
"""The values that stand in for the fields of a `Step` if a mix has no SGD step."""

Repeat = Callable[[Sequence[Any], Tensor, Sequence[int], Sequence[float]], bool]
"""A function with which a backend repeats a checked mix, as `plans.py` asks it to.

It takes the arguments x, out, grad, momentum, lr, source and target; the tensor for the result;
their addresses, with that tensor's for out and 0 for None and scalars; and the numbers lr, beta
and weight_decay. It returns False if it has written nothing.
"""


def mix(
    x: Tensor,
    mixing: Mixing,
    out: Tensor,
    step: Step | None = None,
    source: Tensor | None = None,
    target: Tensor | None = None,
) -> None:
    """Write `out[target[a]] = sum_b W[a, b] y_b`, where y_b is the row x[source[b]] after its step.

    Args:
        x: The rows, (n, P).
        mixing: The matrix W, (k, k).
        out: Receives the result, (m, P). It may be x.
        step: The SGD step before the mix, if any.
        source: The rows of x that are read, (k,), or None for all.
        target: The rows of out that are written, (k,), or None for all.
    """
    y = x if source is None else x[source]
    if step is not None:
        y, momentum = local_step(y, step)
        if step.momentum is not None and momentum is not None:
            step.momentum.copy_(momentum)
    mixed = gossip(y, mixing)
    if target is None:
        out.copy_(mixed)
    else:
        out[target] = mixed.to(out.dtype)


def gossip(x: Tensor, mixing: Mixing) -> Tensor:
    """Return `sum_j W[i, j] x_j` for every row i, (k, P), in the accumulation dtype."""
    x = x.to(accumulation_dtype(x.dtype))
    out: Tensor | None = None
    for slot in mixing.slots(x.dtype):
        term = x[slot.columns] * slot.weights
        if slot.rows is None:
            out = term if out is None else out.add_(term)
        else:
            if out is None:  # a row may have no entry at all: it becomes zero
                out = torch.zeros_like(x)
                out[slot.rows] = term
            else:
                out[slot.rows] += term
    return torch.zeros_like(x) if out is None else out


def differences(x: Tensor, mixing: Mixing, out: Tensor) -> None:
    """Write `out_i = sum_j W[i, j] (x_j - x_i)`. Each sum begins with +0.

    Args:
        x: The rows, (k, P).
        mixing: W, (k, k).
        out: Receives the result, (k, P). It may be x.
    """
    x = x.to(accumulation_dtype(x.dtype))
    total = torch.zeros_like(x)
    for slot in mixing.slots(x.dtype):
        rows = slice(None) if slot.rows is None else slot.rows
        total[rows] += (x[slot.columns] - x[rows]) * slot.weights
    out.copy_(total)


def local_step(x: Tensor, step: Step) -> tuple[Tensor, Tensor | None]:
    """Return x after the step and the new momentum, both (k, P) in the accumulation dtype."""
    dtype = accumulation_dtype(x.dtype)
    x = x.to(dtype)
    d = step.grad.to(dtype)
    if step.weight_decay:
        d = d + step.weight_decay * x
    m = None
    if step.momentum is not None:
        beta = step.beta.to(dtype).unsqueeze(1) if isinstance(step.beta, Tensor) else step.beta
        m = beta * step.momentum.to(dtype) + d
        d = d + beta * m if step.nesterov else m
    return x - step.lr.unsqueeze(1) * d, m


def consensus(x: Tensor, starts: Tensor) -> tuple[Tensor, Tensor]:
    """Compute the mean row of each group, and the sum of squared distances to it.

    Rows are added in ascending order in float64, since the error of a running sum grows with their
    number. The sums are then rounded to the accumulation dtype, and the columns are added by
    `sum_columns`.

    Args:
        x: The rows, (rows, P).
        starts: The boundaries of g groups, (g + 1,) of int64. Group i has the rows starts[i] ..
            starts[i + 1] - 1, at least one.

    Returns:
        The means, (g, P), and the sums of squared distances, (g,).
    """
    dtype = accumulation_dtype(x.dtype)
    sizes = starts.diff()
    # step p of each loop handles the p-th row of all groups that have one
    groups_with_row = [(sizes > p).nonzero().squeeze(1) for p in range(int(sizes.max()))]
    mean = x[starts[:-1]].double()
    for p, groups in enumerate(groups_with_row[1:], 1):
        mean[groups] += x[starts[groups] + p]
    mean /= sizes.unsqueeze(1)
    squares = torch.zeros_like(mean)
    for p, groups in enumerate(groups_with_row):
        squares[groups] += (x[starts[groups] + p] - mean[groups]).square()
    return mean.to(dtype), sum_columns(squares.to(dtype))


def in_groups(
    of_groups: Callable[[Tensor, Tensor], tuple[Tensor, Tensor]], x: Tensor, starts: Tensor | None
) -> tuple[Tensor, Tensor]:
    """Call a `consensus`. Without `starts` all rows are one group, and results are (P,) and ()."""
    if starts is not None:
        return of_groups(x, starts)
    mean, distance = of_groups(x, torch.arange(0, x.shape[0] + 1, x.shape[0], device=x.device))
    return mean[0], distance[0]


def sum_columns(x: Tensor) -> Tensor:
    """Sum (g, P) over its columns in a fixed order: BLOCK columns at a time, then these sums."""
    if not x.shape[1]:
        return x.sum(1)
    blocks = -(-x.shape[1] // BLOCK)
    padded = torch.nn.functional.pad(x, (0, blocks * BLOCK - x.shape[1]))
    return _sum_by_halving(_sum_by_halving(padded.view(-1, blocks, BLOCK)))


def _sum_by_halving(x: Tensor) -> Tensor:
    """Sum over the last dimension: add its second half to its first until one column is left."""
    while (n := x.shape[-1]) > 1:
        # With an odd n the middle column has no partner, and is carried over.
        half = (n + 1) // 2
        x = torch.cat((x[..., : n - half] + x[..., half:], x[..., n - half : half]), -1)
    return x.squeeze(-1)
