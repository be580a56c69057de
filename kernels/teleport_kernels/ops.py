"""The public ops: they check their arguments, then call the chosen backend.

All row tensors have one dtype and device: float32, bfloat16, float16 or float64. They are (rows, P)
with a contiguous last dimension, and may have gaps between rows. A contiguous tensor of the shape
(rows, ...) counts as its flattened rows, and results keep its shape.
"""

from __future__ import annotations

import torch
from torch import Tensor

from teleport_kernels import backends, plans, torch_ops
from teleport_kernels.backends.reference import NO_STEP, Step, in_groups
from teleport_kernels.checks import as_rows, check_rows, check_shapes, for_each_row, is_stacked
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

    Example:
        >>> W = tk.Mixing.from_dense([[0.75, 0.25], [0.25, 0.75]])
        >>> x = torch.tensor([[0.0], [4.0]])
        >>> tk.gossip_mix(x, W).tolist()
        [[1.0], [3.0]]
        >>> tk.gossip_mix(x, W, differences=True).tolist()
        [[1.0], [-1.0]]
    """
    if differences is not False and flag("differences", differences):
        return _mix_differences(x, mixing, out, backend)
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

    Differentiable if out is None. Source: Takezawa and Stich 2025, Algorithm 1, in its fused form.

    Args:
        x: The rows of all nodes, (n, P).
        mixing: W, (k, k).
        source: The rows of x that are read, (k,) of int64. By default x has k rows, and all are.
        target: The distinct rows of out that are written, (k,) of int64. The others do not change.
            By default out has k rows, and all are.
        out: Receives the result, (m, P); required with `target`. It may be x itself, or a view with
            the same start and strides, since all sources are read before a row is written.
        validate: Whether to check the values of `source` and `target`. On CUDA that waits for the
            device, so pass False for indices that are known to be valid. The check is skipped while
            a CUDA graph is captured.
        backend: "triton", "cpu" or "reference", or None for the one that suits the device.

    Returns:
        `out`, or a new (k, P) tensor if that is None.

    Raises:
        ValueError: If shapes, dtypes, devices or indices do not fit, or if out overlaps x in
            another way.

    Example:
        Nodes 2 and 3 receive the average of nodes 0 and 1:

        >>> W = tk.Mixing.from_dense(torch.full((2, 2), 0.5))
        >>> x = torch.tensor([[1.0], [3.0], [0.0], [0.0]])
        >>> tk.teleport_mix(x, W, torch.tensor([0, 1]), torch.tensor([2, 3]), out=x).tolist()
        [[1.0], [3.0], [2.0], [2.0]]
    """
    call = x, out, None, None, None, source, target
    if backend is None and (mixed := plans.repeat(mixing, call, validate=validate)) is not None:
        return mixed
    if torch_ops.are_constants(*call):
        return torch_ops.untransformed(
            teleport_mix, x, mixing, source, target, out, validate=validate, backend=backend
        )
    if is_stacked(x):
        x, out = as_rows(x, out=out).values()
    check_shapes(x, mixing, source, target, out)
    _check_backend(backend)
    validate = bool(validate)
    if not torch_ops.needed(x, source, target, out):
        out = backends.mix(x, mixing, out, None, source, target, validate=validate, backend=backend)
        if backend is None:
            plans.remember(mixing, call, out, validate=validate)
    elif out is None:
        out = torch_ops.dispatched(
            torch_ops.differentiable, x, mixing.tensors(), source, validate, backend
        )
    else:
        _check_untracked(x, out, source, target)
        _mix_into(x, mixing, out, None, source, target, validate, backend)
    return _result_for(*call[:2], out)


def sgd_mix(
    x: Tensor,
    grad: Tensor,
    mixing: Mixing,
    *,
    lr: float | Tensor,
    momentum: Tensor | None = None,
    beta: float | Tensor = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    source: Tensor | None = None,
    target: Tensor | None = None,
    out: Tensor | None = None,
    validate: bool = True,
    backend: str | None = None,
) -> Tensor:
    """Step, teleport and average: `out[target[a]] = sum_b W[a, b] (x[source[b]] - lr_b u_b)`.

    The direction u is that of torch.optim.SGD:

        d = grad + weight_decay x
        m <- beta m + d                 with momentum, in place
        u = d without momentum, m for heavy ball, d + beta m for Nesterov

    Like the step of an optimiser, the call is not recorded by autograd. Source: D-SGD of Lian et
    al. 2017, in the order "adapt then combine"; Takezawa and Stich 2025.

    Args:
        x: The rows of all nodes, (n, P).
        grad: The gradient of each row that is read, (k, P).
        mixing: W, (k, k).
        lr: The step size: a number, or a (k,) tensor with one for each row.
        momentum: The buffer m, (k, P), which is updated in place; or None.
        beta: The momentum coefficient: a number, or a (k,) tensor with one for each row.
        nesterov: Whether to use Nesterov's momentum.
        weight_decay: The factor with which x is added to the gradient.
        source: The rows of x that are read, (k,) of int64. By default x has k rows, and all are.
        target: The distinct rows of out that are written, (k,) of int64, as in `teleport_mix`.
        out: Receives the result, (m, P); required with `target`. It may be x itself.
        validate: Whether to check the values of `source` and `target`, which waits for a GPU.
        backend: "triton", "cpu" or "reference", or None for the one that suits the device.

    Returns:
        `out`, or a new (k, P) tensor if that is None.

    Raises:
        ValueError: If shapes, dtypes, devices or indices do not fit, if `beta` or `nesterov` is set
            without `momentum`, or if out or momentum overlaps a tensor that is read, except for x
            as out.

    Example:
        >>> W = tk.Mixing.from_dense(torch.full((2, 2), 0.5))
        >>> x = torch.tensor([[1.0], [3.0]])
        >>> tk.sgd_mix(x, torch.ones(2, 1), W, lr=0.5).tolist()
        [[1.5], [1.5]]
    """
    call = x, out, grad, momentum, lr, source, target
    if backend is None and grad is not None:
        mixed = plans.repeat(mixing, call, beta, nesterov, weight_decay, validate=validate)
        if mixed is not None:
            return mixed
    if torch_ops.are_constants(*call, beta):
        return torch_ops.untransformed(
            sgd_mix,
            x,
            grad,
            mixing,
            lr=lr,
            momentum=momentum,
            beta=beta,
            nesterov=nesterov,
            weight_decay=weight_decay,
            source=source,
            target=target,
            out=out,
            validate=validate,
            backend=backend,
        )
    if is_stacked(x):
        x, grad, momentum, out = as_rows(x, grad=grad, momentum=momentum, out=out).values()
    check_tensor("grad", grad)
    check_shapes(x, mixing, source, target, out, grad, momentum)
    _check_backend(backend)
    validate = bool(validate)
    if momentum is None and (isinstance(beta, Tensor) or beta or nesterov):
        raise ValueError(
            f"beta = {beta} and nesterov = {nesterov} need momentum, a buffer kept from one "
            "step to the next: use momentum=torch.zeros_like(grad) at the start"
        )
    dtype = accumulation_dtype(x.dtype)
    if isinstance(lr, Tensor):
        lr = for_each_row("lr", lr, mixing, dtype)
    else:
        lr = number("lr", lr, dtype, "a number or a tensor")
        # With torch.tensor, torch.compile would compile again for each value.
        lr = torch.ones((), dtype=torch.float64, device="cpu") * lr
    tensors = [x, grad, lr, momentum, source, target, out]
    if isinstance(beta, Tensor):
        beta = for_each_row("beta", beta, mixing, torch.float64)
        tensors.append(beta)
    else:
        beta = number("beta", beta, dtype, "a number or a tensor")
    weight_decay = number("weight_decay", weight_decay, dtype)
    step = Step(grad, lr, momentum, beta, flag("nesterov", nesterov), weight_decay)
    with torch.no_grad():
        if torch_ops.needed(*tensors):
            remedy = "use gossip_mix(x - lr * grad, mixing)"
            torch_ops.check_no_transform("sgd_mix", remedy, *tensors)
            if out is None:
                out = torch_ops.dispatched(Tensor.new_empty, x, (mixing.n_rows, x.shape[1]))
            _mix_into(x, mixing, out, step, source, target, validate, backend)
            return _result_for(*call[:2], out)
        mixed = backends.mix(
            x, mixing, out, step, source, target, validate=validate, backend=backend
        )
    if backend is None:
        plans.remember(mixing, call, mixed, step, validate=validate)
    return _result_for(*call[:2], mixed)


def consensus(
    x: Tensor, groups: Tensor | None = None, *, backend: str | None = None
) -> tuple[Tensor, Tensor]:
    """Compute the mean row and the squared distances to it: `xbar`, `sum_i ||x_i - xbar||^2`.

    Rows are added in float64, so the mean of equal rows of a narrower dtype is exactly that row.

    Args:
        x: The rows, (rows, P).
        groups: The group of each row, (rows,), to get one result for each of g groups. The ids must
            ascend, and include each of 0 .. g - 1.
        backend: "triton", "cpu" or "reference", or None for the one that suits the device.

    Returns:
        The mean, (P,), and the sum of squared distances, a scalar; with groups, (g, P) and (g,).
        Both are float32, or float64 if x is.

    Raises:
        ValueError: If x has no rows, or a shape, a dtype or the ids are invalid.

    Example:
        >>> tk.consensus(torch.tensor([[0.0, 1.0], [2.0, 1.0]]))
        (tensor([1., 1.]), tensor(2.))
    """
    if torch_ops.are_constants(x, groups):
        return torch_ops.untransformed(consensus, x, groups, backend=backend)
    if is_stacked(x):
        mean, distance = consensus(as_rows(x)["x"], groups, backend=backend)
        return mean.view((*mean.shape[:-1], *x.shape[1:])), distance
    check_rows("x", x)
    _check_backend(backend)
    if groups is None and not x.shape[0]:
        raise ValueError("the mean of no rows is undefined, got x of shape (0, P)")
    starts = None if groups is None else _find_group_starts(x, groups)
    if not torch_ops.needed(x):
        return backends.consensus(x, starts, backend)
    torch_ops.check_no_derivative("consensus", torch_ops.INSTEAD, x)
    return in_groups(
        lambda *given: torch_ops.dispatched(torch_ops.consensus, *given, backend), x, starts
    )


def _mix_differences(x: Tensor, mixing: Mixing, out: Tensor | None, backend: str | None) -> Tensor:
    """Compute `gossip_mix` with differences=True."""
    call = x, out, None, None, None, None, None
    mixed = plans.repeat(mixing, call, validate=True, differences=True) if backend is None else None
    if mixed is not None:
        return mixed
    if torch_ops.are_constants(x, out):
        return torch_ops.untransformed(_mix_differences, x, mixing, out, backend)
    if is_stacked(x):
        mixed = _mix_differences(mixing=mixing, backend=backend, **as_rows(x, out=out))
        return _result_for(x, out, mixed)
    check_shapes(x, mixing, None, None, out)
    _check_backend(backend)
    if not torch_ops.needed(x, out):
        mixed = backends.differences(x, mixing, out, backend)
        if backend is None:
            plans.remember(mixing, call, mixed, validate=True, differences=True)
        return mixed
    if out is not None:
        _check_untracked(x, out)
    result = torch_ops.dispatched(torch_ops.tracked_differences, x, mixing.tensors(), backend)
    return result if out is None else out.copy_(result)


def _result_for(x: Tensor, out: Tensor | None, rows: Tensor) -> Tensor:
    """Return the caller's out, or else the flat rows of the result in the shape of those of x."""
    if out is not None:
        return out
    return rows.view(rows.shape[0], *x.shape[1:]) if is_stacked(x) else rows


def _check_untracked(x: Tensor, out: Tensor, *indices: Tensor | None) -> None:
    """Refuse `out=` if autograd or torch.func is tracking the tensors, as they cannot follow it."""
    if torch.is_grad_enabled() and (x.requires_grad or out.requires_grad):
        raise ValueError(
            "a mix into out has no derivative: call it without out, or use torch.no_grad()"
        )
    torch_ops.check_no_transform("a mix into out", "call it without out", x, *indices, out)


def _check_backend(name: str | None) -> None:
    if name is not None:
        backends.known(name, "the argument")


def _find_group_starts(x: Tensor, groups: Tensor) -> Tensor:
    """Validate group ids; return the first row of each group and the number of rows, (g + 1,)."""
    check_dense("groups", groups)
    if groups.dtype.is_floating_point or groups.dtype.is_complex or groups.dtype == torch.bool:
        raise ValueError(f"groups must be integers, got {groups.dtype}")
    if groups.shape != x.shape[:1] or groups.device != x.device:
        raise ValueError(
            f"groups must have shape ({x.shape[0]},) on {x.device}, "
            f"got {tuple(groups.shape)} on {groups.device}"
        )
    if groups.is_meta or not has_memory(groups):
        raise ValueError("groups must have values, got a tensor on meta or one that wraps another")
    check_memory("groups", groups)
    # Valid ids start at 0 and grow by 0 or 1; a step of 1 begins a new group.
    step = groups.long().diff()
    if not len(groups) or groups[0] != 0 or bool(((step != 0) & (step != 1)).any()):
        raise ValueError(
            f"groups must be ids in ascending order, with each of 0..g-1, got {few(groups)}"
        )
    is_boundary = torch.ones(len(groups) + 1, dtype=torch.bool, device=x.device)
    is_boundary[1:-1] = step != 0
    return is_boundary.nonzero().squeeze(1)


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
    """Mix into out through torch's dispatcher, so that compilers and modes see the call."""
    grad, lr, momentum, beta, nesterov, weight_decay = step or NO_STEP
    rows = {"x": x, "grad": grad, "momentum": momentum, "out": out}
    for name, tensor in rows.items():  # torch itself fails on a view whose sign is flipped
        if tensor is not None and not torch.compiler.is_compiling() and has_memory(tensor):
            check_memory(name, tensor)
    keep = decay = None
    if step is not None:  # as floats, torch.compile would compile again for each value
        one = torch.ones((), dtype=torch.float64, device="cpu")
        keep, decay = beta if isinstance(beta, Tensor) else one * beta, one * weight_decay
    arguments = x, mixing.tensors(), out, source, target, validate, backend
    torch_ops.dispatched(torch_ops.mix_into, *arguments, grad, lr, momentum, keep, nesterov, decay)
