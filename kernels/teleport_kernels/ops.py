"""The public ops: they check their arguments, then call the chosen backend.

All row tensors are (rows, n_params) of one dtype and device, float32, bfloat16, float16 or float64,
with a contiguous last dimension; there may be gaps between rows.
"""

from __future__ import annotations

import torch
from torch import Tensor

from teleport_kernels import backends, torch_ops
from teleport_kernels.backends.reference import NO_STEP, Step
from teleport_kernels.checks import check_lr, check_rows, check_shapes
from teleport_kernels.mixing import Mixing
from teleport_kernels.tensors import (
    accumulation_dtype,
    check_dense,
    check_memory,
    check_tensor,
    few,
    flag,
    has_memory,
    number,
)


def gossip_mix(
    x: Tensor,
    mixing: Mixing,
    out: Tensor | None = None,
    *,
    differences: bool = False,
    backend: str | None = None,
) -> Tensor:
    """Average by gossip: `out_i = sum_j W[i, j] x_j`.

    Differentiable if out is None. Source: Xiao and Boyd 2004.

    Args:
        x: The rows, (k, P).
        mixing: W, (k, k).
        out: Receives the result, (k, P): x itself to mix in place, or None for a new tensor.
        differences: Compute `out_i = sum_j W[i, j] (x_j - x_i)` instead, which is W x - x if the
            rows of W sum to 1. It is exactly zero for equal rows, however the weights are rounded.
            Use it for results that are added up over many rounds.
        backend: "triton", "cpu" or "reference", or None for the one that suits the device.

    Returns:
        The result, (k, P), which is out if that is given.

    Raises:
        ValueError: If shapes, dtypes or devices do not fit, or if out overlaps x and is not x.
    """
    if differences is not False and flag("differences", differences):
        return _differences(x, mixing, out, backend)
    if backend is None and not torch_ops.traced():
        mixed = backends.gossip(x, mixing, out)
        if mixed is not None:
            return mixed
    return teleport_mix(x, mixing, out=out, backend=backend)


def teleport_mix(
    x: Tensor,
    mixing: Mixing,
    source: Tensor | None = None,
    target: Tensor | None = None,
    out: Tensor | None = None,
    *,
    validate: bool = True,
    backend: str | None = None,
) -> Tensor:
    """Teleport and average in one pass: `out[target[a]] = sum_b W[a, b] x[source[b]]`.

    x: (n, P); source: (k,) int64 rows of x, default 0..k-1; target: (k,) distinct rows of out,
    default 0..k-1; out: (m, P), needed with target, whose other rows do not change. It may be x
    itself, or begin where x does, with the same distance between rows: all of x[source] is read
    before a row is written. validate: check the values of source and target, which waits for the
    device on CUDA, and is left out while a CUDA graph is captured. Pass False for indices that are
    known to be valid. Differentiable if out is None. Raises ValueError on a bad shape, dtype,
    device or index, or when out overlaps x otherwise. Source: Takezawa and Stich 2025, Algorithm 1,
    fused form.
    """
    check_shapes(x, mixing, source, target, out)
    _check_backend(backend)
    validate = bool(validate)
    if not torch_ops.needed(x, source, target, out):
        return backends.mix(
            x, mixing, out, None, source, target, validate=validate, backend=backend
        )
    if out is None:
        return torch_ops.dispatched(
            torch_ops.differentiable, x, mixing.tensors(), source, validate, backend
        )
    _check_untracked(x, out, source, target)
    _mix_into(x, mixing, out, None, source, target, validate, backend)
    return out


def sgd_mix(
    x: Tensor,
    grad: Tensor,
    mixing: Mixing,
    *,
    lr: float | Tensor,
    momentum: Tensor | None = None,
    beta: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    source: Tensor | None = None,
    target: Tensor | None = None,
    out: Tensor | None = None,
    validate: bool = True,
    backend: str | None = None,
) -> Tensor:
    """Step, teleport and average: `out[target[a]] = sum_b W[a, b] (x[source[b]] - lr_b u_b)`.

    u is the step direction: d = grad + weight_decay x; with momentum, m <- beta m + d in place, and
    u = m (heavy ball) or d + beta m (Nesterov); without, u = d.

    x: (n, P); grad: (k, P); mixing: (k, k); lr: a number or (k,); momentum: (k, P), updated;
    source, target, out, validate: as in `teleport_mix`. Like the step of an optimiser, the call is
    not recorded for derivatives. Raises ValueError on a bad shape, dtype, device or index, or if a
    written tensor (out, momentum) overlaps one that is read, except x as out. Source: D-SGD of Lian
    et al. 2017 (adapt then combine); Takezawa and Stich 2025.
    """
    check_tensor("grad", grad)
    check_shapes(x, mixing, source, target, out, grad, momentum)
    _check_backend(backend)
    validate = bool(validate)
    if momentum is None and (beta or nesterov):
        raise ValueError(
            f"beta = {beta} and nesterov = {nesterov} need momentum, a buffer kept from one "
            "step to the next: use momentum=torch.zeros_like(grad) at the start"
        )
    k, dtype = mixing.n_rows, accumulation_dtype(x.dtype)
    if isinstance(lr, Tensor):
        check_lr(lr, k, x.device)
        lr = (lr if lr.ndim else lr.expand(k)).to(dtype).contiguous()
    else:
        lr = number("lr", lr, dtype, "a number or a tensor")
        lr = torch.full((k,), lr, dtype=dtype, device=x.device)
    beta, weight_decay = (
        number(name, value, dtype)
        for name, value in (("beta", beta), ("weight_decay", weight_decay))
    )
    step = Step(grad, lr, momentum, beta, flag("nesterov", nesterov), weight_decay)
    tensors = x, grad, lr, momentum, source, target, out
    with torch.no_grad():
        if not torch_ops.needed(*tensors):
            return backends.mix(
                x, mixing, out, step, source, target, validate=validate, backend=backend
            )
        instead = "use gossip_mix(x - lr * grad, mixing)"
        torch_ops.check_no_transform("sgd_mix", instead, *tensors)
        if out is None:
            out = torch_ops.dispatched(Tensor.new_empty, x, (k, x.shape[1]))
        _mix_into(x, mixing, out, step, source, target, validate, backend)
    return out


def consensus(
    x: Tensor, groups: Tensor | None = None, *, backend: str | None = None
) -> tuple[Tensor, Tensor]:
    """Compute the mean row and the squared distances to it: `xbar`, `sum_i ||x_i - xbar||^2`.

    x: (rows, P). Returns (P,) and a scalar, in float32 (float64 for float64). groups: (rows,) ids
    in ascending order, with each of 0..g-1; then there is a result for each group, (g, P) and (g,).
    Rows are added in float64, so that equal rows of a narrower dtype are exactly their mean.
    Raises ValueError on a bad shape or dtype, for other ids, and if there are no rows.
    """
    check_rows("x", x)
    _check_backend(backend)
    if groups is None:
        if not x.shape[0]:
            raise ValueError("the mean of no rows is undefined, got x of shape (0, P)")
        starts = torch.arange(0, x.shape[0] + 1, x.shape[0], device=x.device)  # 0 and the end
    else:
        starts = _starts(x, groups)
    if torch_ops.needed(x):
        torch_ops.check_no_derivative("consensus", torch_ops.INSTEAD, x)
        mean, distance = torch_ops.dispatched(torch_ops.consensus, x, starts, backend)
    else:
        mean, distance = backends.consensus(x, starts, backend)
    return (mean, distance) if groups is not None else (mean[0], distance[0])


def _differences(x: Tensor, mixing: Mixing, out: Tensor | None, backend: str | None) -> Tensor:
    """Compute `gossip_mix` with differences=True."""
    check_shapes(x, mixing, None, None, out)
    _check_backend(backend)
    if not torch_ops.needed(x, out):
        return backends.differences(x, mixing, out, backend)
    if out is not None:
        _check_untracked(x, out)
    result = torch_ops.dispatched(torch_ops.tracked_differences, x, mixing.tensors(), backend)
    return result if out is None else out.copy_(result)


def _check_untracked(x: Tensor, out: Tensor, *indices: Tensor | None) -> None:
    """Refuse a mix into out if autograd or torch.func would have to follow it."""
    if torch.is_grad_enabled() and (x.requires_grad or out.requires_grad):
        raise ValueError(
            "a mix into out has no derivative: call it without out, or use torch.no_grad()"
        )
    torch_ops.check_no_transform("a mix into out", "call it without out", x, *indices, out)


def _check_backend(name: str | None) -> None:
    if name is not None:
        backends.known(name, "the argument")


def _starts(x: Tensor, groups: Tensor) -> Tensor:
    """Return (g + 1,) the first row of each group, and the number of rows."""
    check_dense("groups", groups)
    if groups.dtype.is_floating_point or groups.dtype.is_complex or groups.dtype == torch.bool:
        raise ValueError(f"groups must be whole numbers, got {groups.dtype}")
    if groups.shape != x.shape[:1] or groups.device != x.device:
        raise ValueError(
            f"groups must have shape ({x.shape[0]},) on {x.device}, "
            f"got {tuple(groups.shape)} on {groups.device}"
        )
    if groups.is_meta or not has_memory(groups):
        raise ValueError("groups must have values, got a tensor on meta or one that wraps another")
    check_memory("groups", groups)
    step = groups.long().diff()
    if not len(groups) or groups[0] != 0 or bool(((step != 0) & (step != 1)).any()):
        raise ValueError(
            f"groups must be ids in ascending order, with each of 0..g-1, got {few(groups)}"
        )
    ends = torch.ones(len(groups) + 1, dtype=torch.bool, device=x.device)
    ends[1:-1] = step != 0
    return ends.nonzero().squeeze(1)


def _mix_into(
    x: Tensor,
    mixing: Mixing,
    out: Tensor,
    step: Step | None,
    source: Tensor | None,
    target: Tensor | None,
    validate: bool,
    backend: str | None,
) -> None:
    grad, _, momentum, *_ = step or NO_STEP
    rows = {"x": x, "grad": grad, "momentum": momentum, "out": out}
    for name, tensor in rows.items():  # torch itself fails on a view whose sign is flipped
        if tensor is not None and not torch.compiler.is_compiling() and has_memory(tensor):
            check_memory(name, tensor)
    arguments = x, mixing.tensors(), out, source, target, validate, backend, *(step or NO_STEP)
    torch_ops.dispatched(torch_ops.mix_into, *arguments)
