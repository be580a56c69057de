"""Validation of the arguments of the ops.

Each check raises a ValueError that has the wrong value, the expected one and a remedy.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import torch
from torch import Tensor

from teleport_kernels.mixing import Mixing
from teleport_kernels.tensors import (
    accumulation_dtype,
    check_dense,
    check_memory,
    check_range,
    few,
    has_memory,
)

DTYPES = (torch.float32, torch.bfloat16, torch.float16, torch.float64)


def is_stacked(x: object) -> bool:
    """Tell whether x has a row for each node, but rows of another shape than vectors."""
    return isinstance(x, Tensor) and x.ndim not in (0, 2)


def as_rows(x: Tensor, **others: Tensor | None) -> dict[str, Any]:
    """View stacked tensors, such as those of `torch.func.stack_module_state`, as flat rows.

    Args:
        x: The rows, (n, ...).
        **others: The other row tensors of the call by name, or None for those that it lacks.

    Returns:
        A view of each, (rows, P), by name and with "x" for x. Nothing is copied.

    Raises:
        ValueError: If a tensor is not contiguous, or its rows have another shape than those of x.
    """
    views: dict[str, Any] = {}
    for name, tensor in {"x": x, **others}.items():
        if tensor is None or (tensor is x and views):
            views[name] = None if tensor is None else views["x"]
            continue
        check_dense(name, tensor)
        if tensor.ndim != x.ndim or tensor.shape[1:] != x.shape[1:]:
            raise ValueError(
                f"the rows of {name} must have the shape {tuple(x.shape[1:])} of those of x, "
                f"got a tensor of the shape {tuple(tensor.shape)}"
            )
        if tensor.ndim > 1:  # a vector's rows are single values, which may lie apart
            check_contiguous(**{name: tensor})
        if not torch.compiler.is_compiling() and has_memory(tensor):
            check_memory(name, tensor)  # torch itself fails on a storage that has shrunk
        views[name] = tensor.flatten(1) if tensor.ndim > 1 else tensor.unsqueeze(1)
    return views


def check_rows(name: str, x: Tensor) -> None:
    """Refuse anything except a (rows, n_params) tensor that the kernels can read."""
    check_dense(name, x)
    if x.ndim != 2:
        raise ValueError(f"{name} must be (rows, n_params), got shape {tuple(x.shape)}")
    if x.dtype not in DTYPES:
        names = ", ".join(str(d).removeprefix("torch.") for d in DTYPES)
        raise ValueError(f"{name} must be one of {names}, got {x.dtype}")
    if not x.is_contiguous() and x.shape[1] > 1 and x.stride(1) != 1:
        raise ValueError(
            f"the last dimension of {name} must be contiguous, got strides {tuple(x.stride())}: "
            f"use {name}.contiguous()"
        )


def check_shapes(
    x: Tensor,
    mixing: Mixing,
    source: Tensor | None,
    target: Tensor | None,
    out: Tensor | None,
    grad: Tensor | None = None,
    momentum: Tensor | None = None,
) -> None:
    """Check the shapes, dtypes and devices of the arguments of a mix, without reading values.

    Args:
        x: The rows, (n, P); n must be k if there is no source.
        mixing: The matrix W, (k, k).
        source: The rows of x that are read, (k,) of int64, or None.
        target: The rows of out that are written, (k,) of int64, or None.
        out: The tensor for the result, (m, P), or None; m must be k if there is no target.
        grad: The gradients, (k, P), or None.
        momentum: The momentum buffers, (k, P), or None.

    Raises:
        ValueError: If they do not fit together, or the matrix was changed in place.
    """
    check_rows("x", x)
    if not isinstance(mixing, Mixing):
        kind = type(mixing).__name__
        raise ValueError(f"mixing must be a Mixing, got {kind}: use Mixing.from_dense(W)")
    if not torch.compiler.is_compiling():
        mixing.check_unchanged()
    k = mixing.n_rows
    if mixing.device != x.device:
        raise ValueError(
            f"the mixing matrix is on {mixing.device} and x on {x.device}: use mixing.to(x.device)"
        )
    if source is not None:
        _check_index("source", source, k, x.device)
    elif x.shape[0] != k:
        raise ValueError(f"a ({k}, {k}) mixing matrix needs {k} rows, got {x.shape[0]}")
    for name, tensor in (("grad", grad), ("momentum", momentum)):
        if tensor is not None:
            check_rows(name, tensor)
            _check_like(name, tensor, x)
            if tensor.shape[0] != k:
                raise ValueError(f"{name} must have {k} rows, got {tensor.shape[0]}")
    if out is None:
        if target is not None:
            raise ValueError("target numbers rows of out: pass out as well")
        return
    check_rows("out", out)
    _check_like("out", out, x)
    if target is not None:
        _check_index("target", target, k, x.device)
    elif out.shape[0] != k:
        raise ValueError(f"out must have {k} rows, got {out.shape[0]}")


def _check_like(name: str, tensor: Tensor, x: Tensor) -> None:
    """Refuse a tensor whose dtype, device or number of columns differs from that of x."""
    if tensor.dtype != x.dtype or tensor.device != x.device or tensor.shape[1] != x.shape[1]:
        raise ValueError(
            f"{name} must be rows of {x.shape[1]} {x.dtype} values on {x.device}, "
            f"got {tuple(tensor.shape)} {tensor.dtype} on {tensor.device}"
        )


def _check_index(name: str, index: Tensor, k: int, device: torch.device) -> None:
    """Refuse anything except a vector of k int64 indices on the device."""
    check_dense(name, index)
    if index.shape != (k,) or index.dtype != torch.int64 or index.device != device:
        raise ValueError(
            f"{name} must be ({k},) int64 on {device}, "
            f"got {tuple(index.shape)} {index.dtype} on {index.device}"
        )


def for_each_row(name: str, values: Tensor, mixing: Mixing, dtype: torch.dtype) -> Tensor:
    """Check step sizes or momentum coefficients that a user passes as a tensor, and convert them.

    Args:
        name: The name of the argument.
        values: One value for all rows, as a scalar, or one for each row.
        mixing: The matrix, which has k rows and is on their device.
        dtype: The dtype in which the kernels read the values.

    Returns:
        The value of each row, (k,) and contiguous.

    Raises:
        ValueError: If the values have another shape or device, or are not real.
    """
    k, device = mixing.n_rows, mixing.device
    check_dense(name, values)
    if values.shape not in ((), (k,)) or values.device != device:
        raise ValueError(
            f"{name} must be a number or have shape ({k},) on {device}, "
            f"got {tuple(values.shape)} on {values.device}"
        )
    if values.dtype.is_complex or values.dtype == torch.bool:
        raise ValueError(f"{name} must be real numbers, got {values.dtype}")
    if not torch.compiler.is_compiling() and has_memory(values):
        check_memory(name, values)
    return (values if values.ndim else values.expand(k)).to(dtype).contiguous()


def check_step(
    x: Tensor,
    grad: Tensor | None,
    lr: Tensor | None,
    k: int,
    beta: float | Tensor = 0.0,
    *,
    takes_scalar: bool = False,
) -> None:
    """Check that a gradient comes with coefficients in the form that the kernels read.

    Args:
        x: The rows, which determine the dtype and the device.
        grad: The gradients. If None, there is no step and nothing to check.
        lr: The step sizes.
        k: The number of rows that step.
        beta: The momentum coefficient, or that of each row.
        takes_scalar: Whether lr may also be a float64 scalar on the CPU.

    Raises:
        ValueError: Unless lr is a contiguous (k,) tensor in the accumulation dtype, and beta is a
            number or such a tensor in float64.
    """
    if grad is None:
        return
    if lr is None:
        raise ValueError(f"grad needs lr, ({k},) step sizes, got None")
    is_scalar = takes_scalar and not lr.ndim and lr.is_cpu and lr.dtype == torch.float64
    vectors = [] if is_scalar else [("lr", lr, accumulation_dtype(x.dtype))]
    if isinstance(beta, Tensor):
        vectors.append(("beta", beta, torch.float64))
    for name, values, dtype in vectors:
        check_dense(name, values)
        if values.shape != (k,) or values.dtype != dtype or values.device != x.device:
            raise ValueError(
                f"{name} must be ({k},) {dtype} on {x.device}, "
                f"got {tuple(values.shape)} {values.dtype} on {values.device}"
            )
        check_contiguous(**{name: values})


def check_contiguous(**tensors: Tensor | None) -> None:
    """Refuse tensors that are not contiguous."""
    for name, tensor in tensors.items():
        if tensor is not None and not tensor.is_contiguous():
            raise ValueError(
                f"{name} must be contiguous, got strides {tuple(tensor.stride())}: use "
                f"{name}.contiguous()"
            )


def check_starts(x: Tensor, starts: Tensor) -> None:
    """Refuse `starts` that do not divide the rows of x into nonempty, consecutive groups."""
    check_rows("x", x)
    check_dense("starts", starts)
    if starts.ndim != 1 or starts.dtype != torch.int64 or starts.device != x.device:
        raise ValueError(
            f"starts must be an int64 vector on {x.device}, "
            f"got {tuple(starts.shape)} {starts.dtype} on {starts.device}"
        )
    check_memories(x=x, starts=starts)
    check_contiguous(starts=starts)
    if x.is_cuda:  # reading the values would wait for the device
        return
    values = starts.tolist()
    ascending = all(a < b for a, b in pairwise(values))
    if len(values) < 2 or values[0] != 0 or values[-1] > len(x) or not ascending:
        raise ValueError(f"starts must ascend from 0 to at most {len(x)}, got {few(starts)}")


def check_memories(**tensors: Tensor | None) -> dict[str, tuple[int, int]]:
    """Check that native code can read each tensor of a call, and return their address ranges."""
    return {name: check_memory(name, t) for name, t in tensors.items() if t is not None}


def check_source(source: Tensor, x: Tensor) -> None:
    """Refuse a source that is not a row of x."""
    check_range("source", source, x.shape[0])


def check_target(target: Tensor, out: Tensor) -> None:
    """Refuse a target that is not a row of out, or occurs twice."""
    check_range("target", target, out.shape[0])
    if bool((target.sort().values.diff() == 0).any()):
        raise ValueError("target has the same row twice: write each row of out once")


def check_apart(name: str, written: Tensor, **read: Tensor | None) -> None:
    """Check that a tensor can be written without destroying values that are still needed.

    Args:
        name: The name of the written tensor, for error messages.
        written: The rows that will be written, (k, P).
        **read: The rows or vectors that are read meanwhile, by name.

    Raises:
        ValueError: If the written rows overlap each other or one of the other tensors. As an
            exception, "out" may be "x" itself.
    """
    check_written(name, read | {name: written}, check_memories(**read, **{name: written}))


def check_written(
    name: str, tensors: dict[str, Tensor | None], memory: dict[str, tuple[int, int]]
) -> None:
    """Check that an output does not overlap the inputs, given the address ranges of all tensors.

    Args:
        name: The key of the tensor that will be written. If that is None, nothing is checked.
        tensors: All tensors of the call, by name.
        memory: Their address ranges, from `check_memories`.

    Raises:
        ValueError: If a written tensor overlaps itself or another one (see `check_apart`), or if
            an inference tensor would be written outside of inference mode.
    """
    output = tensors[name]
    if output is None:
        return
    if output.is_inference() and not torch.is_inference_mode_enabled():
        raise ValueError(
            f"{name} was created in torch.inference_mode() and cannot be written outside of it: "
            f"use {name}.clone()"
        )
    rows, width = output.shape
    if rows > 1 and output.stride(0) < width:
        raise ValueError(
            f"the rows of {name} overlap, got strides {tuple(output.stride())} for {width} "
            f"columns: use {name}.contiguous()"
        )
    begin, end = memory[name]
    for other, (first, last) in memory.items():
        # the two address ranges overlap
        if first < end and begin < last and other != name:
            tensor = tensors[other]
            if tensor is None or _are_interleaved(output, tensor):
                continue
            may_be_same = name == "out" and other == "x"
            if may_be_same and in_place(tensor, output):
                continue
            raise ValueError(
                f"{name} shares memory with {other}, which is still needed while it is written: "
                f"use {'x itself or ' if may_be_same else ''}another {name}"
            )


def in_place(x: Tensor, out: Tensor) -> bool:
    """Tell whether out has the same address and strides as x.

    A kernel can then mix one range of columns at a time, since no range affects another.
    """
    return x.data_ptr() == out.data_ptr() and x.stride() == out.stride()


def _are_interleaved(a: Tensor, b: Tensor) -> bool:
    """Tell whether two tensors with overlapping address ranges share no element after all.

    This is only recognised for rows of the same dtype, width and stride, such as two column slices
    of one tensor.
    """
    if a.ndim != b.ndim or a.dtype != b.dtype:
        return False
    first, second = sorted((a, b), key=Tensor.data_ptr)
    offset, misaligned = divmod(second.data_ptr() - first.data_ptr(), first.element_size())
    width = a.shape[1]
    stride = first.stride(0)
    if misaligned or stride != second.stride(0) or stride < width:
        return False
    # The second tensor must fit into the gaps between the rows of the first.
    column = offset % stride
    return width <= column <= stride - width
