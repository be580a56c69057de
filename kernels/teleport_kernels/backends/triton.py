"""The Triton backend: it sizes the kernels of triton_kernels.py, and launches them."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import triton
from torch import Tensor

from teleport_kernels.backends import sizes
from teleport_kernels.backends.reference import NO_STEP, Repeat, Step, sum_columns
from teleport_kernels.backends.sizes import VECTOR_BYTES, Configuration
from teleport_kernels.backends.triton_kernels import (
    consensus_kernel,
    differences_kernel,
    mix_kernel,
    step_kernel,
)
from teleport_kernels.checks import in_place
from teleport_kernels.layouts import PART_ROWS
from teleport_kernels.mixing import Mixing
from teleport_kernels.tensors import accumulation_dtype

HERE = contextlib.nullcontext()
UNROLL = 4
"""The number of neighbours that are read at once from a matrix in CSR form, that is, without the
padded layout.
"""

Launcher = Callable[[Sequence[Any], float | Tensor, float], None]
"""Launches a mix. It takes x, out, grad, momentum, lr, source and target, each a tensor or None,
and then beta and the weight decay.
"""


class Division(NamedTuple):
    """How the rows of a matrix are divided among thread blocks."""

    parts: int
    size: int
    """The most rows of a part if they go through a scratch buffer, and else its distinct rows."""
    sizes: Configuration


def mix(
    x: Tensor,
    mixing: Mixing,
    out: Tensor,
    step: Step | None = None,
    source: Tensor | None = None,
    target: Tensor | None = None,
) -> None:
    """Mix rows on a GPU, after an optional SGD step. The arguments must already be checked.

    It usually takes one launch. The last columns of aligned rows take another if they do not fill a
    vector, and so do the steps of a tall matrix with few columns.

    Args:
        x: The rows, (n, P).
        mixing: The matrix W, (k, k). It caches the launch for tensors of this form.
        out: Receives the result, (m, P). It may be x.
        step: The SGD step before the mix, if any.
        source: The rows of x that are read, (k,), or None for all.
        target: The rows of out that are written, (k,), or None for all.
    """
    if not mixing.n_rows or not x.shape[1]:
        return
    grad, lr, momentum, beta, _, weight_decay = step or NO_STEP
    launch = _cached_launcher(x, mixing, out, step, source, target)
    with _on(x):
        launch((x, out, grad, momentum, lr, source, target), beta, weight_decay)


def repeater(
    x: Tensor,
    mixing: Mixing,
    out: Tensor,
    step: Step | None,
    source: Tensor | None,
    target: Tensor | None,
) -> Repeat:
    """Prepare to repeat a mix on other tensors of the same shapes and strides.

    Args:
        x: The rows, (n, P).
        mixing: The matrix W, (k, k).
        out: Receives the result, (m, P). It may be x.
        step: The SGD step before the mix, if any.
        source: The rows of x that are read, (k,), or None for all.
        target: The rows of out that are written, (k,), or None for all.

    Returns:
        The function that repeats it, without checking the indices.
    """
    grad, lr, momentum, _, _, weight_decay = step or NO_STEP
    launch = _cached_launcher(x, mixing, out, step, source, target)
    aligned = [t is None or _is_aligned(t) for t in (x, out, grad, momentum, lr, source, target)]
    k, dtype = mixing.n_rows, accumulation_dtype(x.dtype)

    def repeat(
        call: Sequence[Any], out: Tensor, addresses: Sequence[int], numbers: Sequence[float]
    ) -> bool:
        x, _, grad, momentum, lr, *indices = call
        rate, beta, decay = map(float, numbers)
        is_aligned = [not address % VECTOR_BYTES for address in addresses]
        if is_aligned != aligned or bool(decay) != bool(weight_decay):  # these are compiled in
            return False
        if grad is not None and not isinstance(lr, Tensor):
            lr = x.new_full((k,), rate, dtype=dtype)
        elif grad is not None and not lr.ndim:
            lr = x.new_empty(k, dtype=dtype).copy_(lr.detach())
        with _on(x):
            launch((x, out, grad, momentum, lr, *indices), beta, decay)
        return True

    return repeat


def _cached_launcher(
    x: Tensor,
    mixing: Mixing,
    out: Tensor,
    step: Step | None,
    source: Tensor | None,
    target: Tensor | None,
) -> Launcher:
    """Return the launcher of a mix, which the matrix keeps for all calls of the same form."""
    grad, lr, momentum, beta, nesterov, weight_decay = step or NO_STEP
    forms = [
        (t.shape, t.stride(), _is_aligned(t)) if isinstance(t, Tensor) else None
        for t in (x, grad, momentum, lr, beta, source, target, out)
    ]
    key = x.dtype, in_place(x, out), nesterov, bool(weight_decay), *forms
    if key not in mixing.plans:
        mixing.plans[key] = _launcher(x, mixing, out, step, source, target)
    launcher: Launcher = mixing.plans[key]
    return launcher


def _launcher(
    x: Tensor,
    mixing: Mixing,
    out: Tensor,
    step: Step | None,
    source: Tensor | None,
    target: Tensor | None,
) -> Launcher:
    """Choose the kernel's sizes for tensors of this shape and dtype, and return its launcher."""
    k = mixing.n_rows
    width = x.shape[1]
    dtype = accumulation_dtype(x.dtype)
    n_runs = mixing.runs.numel() - 1
    table = mixing.table()
    grad, _, momentum, *_ = step or NO_STEP
    # A row that teleports in place may be overwritten by the result of any other.
    overwrites_any = in_place(x, out) and not (source is None and target is None)
    # If every row is read only once, its step can be taken on the fly ("fused"). Otherwise stepped
    # or overwritten rows must first go to a scratch buffer ("staged").
    fused = table is not None and table.closed and not overwrites_any
    staged = not fused and (grad is not None or in_place(x, out))
    stepping = fused and grad is not None
    slots, unroll = (table.columns.shape[1], table.unroll) if table else (0, UNROLL)
    while stepping and unroll > sizes.STREAMED and unroll % 2 == 0:
        unroll //= 2  # all rows are read before momentum is written
    way = {"staged": staged, "streamed": fused, "stepping": stepping, "unroll": unroll}
    n_parts, part_size, c = _divide(x, mixing, way, may_divide=not overwrites_any)
    count = sizes.programs(c, width, x.device, n_parts)
    if staged and sizes.wants_two_launches(part_size, count, x.device):
        return _two_launches(x, mixing, out, step, source, target)
    rows = [t for t in (x, grad, momentum, out) if t is not None]
    fills_parts = n_parts == 1 or (not staged and part_size % c.rows == 0)
    launches = []
    for align, begin, end in _cuts(rows, width):
        matrix = (
            mixing.indptr,
            table.entries(dtype) if table else mixing.indices,
            table.weights if table else mixing.weights_as(dtype),
            mixing.runs,
            mixing.row_parts.bounds if mixing.row_parts else mixing.runs,
            *_strides(align, x, grad, momentum, out),
            *(k, n_runs, slots, begin // align, end // align, n_parts, part_size),
        )
        constants = _step_constants(step, source) | {
            "DIVIDED": n_parts > 1,
            "STAGED": staged,
            "FUSED": fused,
            "HAS_TARGET": target is not None,
            "TABLE": table is not None,
            "FULL": table is not None and table.full and fills_parts and n_runs % c.rows == 0,
            "WHOLE": (end - begin) % c.block == 0,
            "DISTINCT": n_runs == k,
            "ALIGN": align,
            "NARROW": _is_narrow(rows, align) and k * c.block < 2**31,
            "BLOCK": c.block,
            "ROWS": c.rows,
            "STEP_ROWS": c.step_rows,
            "UNROLL": unroll,
            "THREADS": c.threads,
        }
        options = _options(c.threads, sizes.STEPPING if stepping else sizes.REGISTERS)
        programs = sizes.programs(c, end - begin, x.device, n_parts)
        launches.append(_launch(mix_kernel, programs, matrix, constants, options))
    elements = count * part_size * c.block if staged else 0

    def launcher(tensors: Sequence[Any], beta: float | Tensor, decay: float) -> None:
        x = tensors[0]  # which stands in for the tensors that the kernel does not read
        _, out, grad, momentum, lr, source, target = (x if t is None else t for t in tensors)
        scratch = x.new_empty(elements, dtype=dtype) if elements else x
        for launch in launches:
            launch(x, grad, momentum, lr, source, target, out, scratch, *_betas(beta, x), decay)

    return launcher


def _divide(x: Tensor, mixing: Mixing, way: Mapping[str, Any], *, may_divide: bool) -> Division:
    """Divide the rows into parts if that pays off and is safe. way: for `sizes.configuration`."""
    k, n_runs = mixing.n_rows, mixing.runs.numel() - 1
    form = x.shape[1], x.dtype, x.device
    staged = way["staged"]
    c = sizes.configuration(k, n_runs, *form, **way)
    whole = Division(1, k if staged else n_runs, c)
    if not may_divide or not sizes.wants_parts(c, x.shape[1], x.device, staged=staged):
        return whole
    if not staged:
        rows, runs = PART_ROWS, sizes.floor(max(1, PART_ROWS * n_runs // k))
        parts = triton.cdiv(n_runs, runs)
    elif mixing.row_parts:
        rows, parts = mixing.row_parts.most_rows, len(mixing.row_parts.bounds) - 1
        runs = triton.cdiv(n_runs, parts)
    else:
        return whole
    c = sizes.configuration(rows, runs, *form, **way, parts=parts)
    return Division(parts, rows if staged else runs, c) if parts > 1 else whole


def _two_launches(
    x: Tensor,
    mixing: Mixing,
    out: Tensor,
    step: Step | None,
    source: Tensor | None,
    target: Tensor | None,
) -> Launcher:
    """Return a launcher that writes all rows after their steps to new memory, and mixes those."""
    k, width = mixing.n_rows, x.shape[1]
    dtype = accumulation_dtype(x.dtype)
    grad, _, momentum, *_ = step or NO_STEP
    rows = [t for t in (x, grad, momentum) if t is not None]
    pitch = triton.cdiv(width, _alignment(rows)) * _alignment(rows)

    def new_rows(x: Tensor) -> Tensor:
        return x.new_empty(k, pitch, dtype=dtype)[:, :width]

    y = new_rows(x)
    mix_rows = _launcher(y, mixing, out, None, None, target)
    c = sizes.configuration(
        PART_ROWS, PART_ROWS, width, x.dtype, x.device, staged=True, unroll=1, parts=k
    )
    launches = []
    for align, begin, end in _cuts([*rows, y], width):
        numbers = *_strides(align, x, grad, momentum, y), k, begin // align, end // align
        constants = _step_constants(step, source) | {
            "ALIGN": align,
            "NARROW": _is_narrow([*rows, y], align),
            "BLOCK": c.block,
            "STEP_ROWS": c.step_rows,
        }
        programs = triton.cdiv(k, c.step_rows) * triton.cdiv(end - begin, c.block)
        options = _options(c.threads, sizes.REGISTERS)
        launches.append(_launch(step_kernel, programs, numbers, constants, options))

    def launcher(tensors: Sequence[Any], beta: float | Tensor, decay: float) -> None:
        x, out, *others, target = tensors
        y = new_rows(x)
        for launch in launches:
            launch(x, *(x if t is None else t for t in others), y, *_betas(beta, x), decay)
        mix_rows((y, out, None, None, None, None, target), 0.0, 0.0)

    return launcher


def _betas(beta: float | Tensor, unread: Tensor) -> tuple[Tensor, float]:
    """Return the arguments `betas` and `beta` of a kernel, which reads only one of them."""
    return (beta, 0.0) if isinstance(beta, Tensor) else (unread, beta)


def _step_constants(step: Step | None, source: Tensor | None) -> dict[str, object]:
    """Return what is compiled into a kernel about the way in which it reads and steps rows."""
    grad, _, momentum, beta, nesterov, weight_decay = step or NO_STEP
    return {
        "HAS_DECAY": bool(weight_decay),
        "NESTEROV": nesterov,
        "HAS_GRAD": grad is not None,
        "HAS_MOMENTUM": momentum is not None,
        "HAS_BETAS": isinstance(beta, Tensor),
        "HAS_SOURCE": source is not None,
        "ONCE": sizes.ONCE,
    }


def _launch(
    kernel: Any,
    programs: int,
    fixed: Sequence[object],
    constants: Mapping[str, object],
    options: Mapping[str, int],
) -> Callable[..., None]:
    """Return a function that launches a kernel with its first arguments, which `fixed` follow.

    Triton looks at each of 50 arguments to find the machine code for them, which takes about 20
    times as long as to start it. So this is done once.
    """
    grid = programs, 1, 1
    start: Callable[..., None] | None = None
    # Triton would get the addresses from the tensors at each call
    addresses = [each.data_ptr() if isinstance(each, Tensor) else each for each in fixed]
    others = *addresses, *(constants[name] for name in kernel.arg_names if name in constants)

    def launch(*arguments: object) -> None:
        nonlocal start
        if start is not None:
            start(*arguments, *others)
            return
        compiled = kernel[grid](*arguments, *fixed, **constants, **options)
        if compiled is not None:  # Triton's interpreter returns no compiled kernel
            start = compiled[grid]

    return launch


def differences(x: Tensor, mixing: Mixing, out: Tensor) -> None:
    """Write `out_i = sum_j W[i, j] (x_j - x_i)` on a GPU; the caller validates the arguments.

    Args:
        x: The rows, (k, P).
        mixing: The matrix W, (k, k).
        out: Receives the result, (k, P). It may be x.
    """
    k, width = x.shape
    if not k or not width:
        return
    if in_place(x, out):  # other programs still read the row that a program writes
        x = x.clone()
    weights = mixing.weights_as(accumulation_dtype(x.dtype))
    threads = sizes.consensus_threads(k, width, x.element_size(), x.device)
    block = threads * VECTOR_BYTES // x.element_size()
    with _on(x):
        for align, begin, end in _cuts([x, out], width):
            differences_kernel[(triton.cdiv(end - begin, block) * k,)](
                x,
                out,
                mixing.indptr,
                mixing.indices,
                weights,
                x.stride(0) // align,
                out.stride(0) // align,
                k,
                begin // align,
                end // align,
                ALIGN=align,
                BLOCK=block,
                UNROLL=UNROLL,
                **_options(threads, sizes.REGISTERS),
            )


def consensus(x: Tensor, starts: Tensor) -> tuple[Tensor, Tensor]:
    """Compute each group's mean row and the squared distances to it, on a GPU."""
    groups = starts.numel() - 1
    width = x.shape[1]
    dtype = accumulation_dtype(x.dtype)
    mean = x.new_empty(groups, width, dtype=dtype)
    squares = torch.empty_like(mean)
    if width:
        align = _alignment([x, mean, squares], width)
        threads = sizes.consensus_threads(groups, width, x.element_size(), x.device)
        block = threads * VECTOR_BYTES // x.element_size()
        with _on(x):
            consensus_kernel[(triton.cdiv(width, block) * groups,)](
                x,
                starts,
                mean,
                squares,
                x.stride(0) // align,
                width // align,
                width // align,
                ALIGN=align,
                BLOCK=block,
                UNROLL=4,
                **_options(threads, sizes.REGISTERS),
            )
    return mean, sum_columns(squares)


def _is_aligned(tensor: Tensor) -> bool:
    return tensor.data_ptr() % VECTOR_BYTES == 0


def _alignment(rows: list[Tensor], *lengths: int) -> int:
    """Return how many elements one load can read: 16 bytes, or fewer if strides do not allow it."""
    if not all(map(_is_aligned, rows)):
        return 1
    vector = VECTOR_BYTES // min(t.element_size() for t in rows)
    return math.gcd(vector, *(t.stride(0) for t in rows), *lengths)


def _strides(align: int, *rows: Tensor | None) -> list[int]:
    """Return the distance between the rows of each tensor in units of `align`, and 0 for None."""
    return [0 if t is None else t.stride(0) // align for t in rows]


def _is_narrow(rows: list[Tensor], align: int) -> bool:
    """Tell whether the offsets of all rows, in units of `align`, fit into int32."""
    return all(t.shape[0] * t.stride(0) // align < 2**31 for t in rows)


def _cuts(rows: list[Tensor], width: int) -> list[tuple[int, int, int]]:
    """Split the columns into an aligned part and a remainder, each of which takes one launch.

    Returns (alignment, first column, last column + 1) for each.
    """
    align = _alignment(rows)
    whole = width // align * align
    cuts = [(align, 0, whole), (1, whole, width)]
    return [cut for cut in cuts if cut[1] < cut[2]]


def _options(threads: int, registers: int) -> dict[str, int]:
    """Return the compiler options of each launch."""
    options = {"num_warps": threads // sizes.WARP, "enable_fp_fusion": False}
    registers = min(registers, sizes.BLOCK_REGISTERS // threads)
    return options if torch.version.hip else options | {"maxnreg": registers}


def _on(x: Tensor) -> contextlib.AbstractContextManager[object]:
    if not x.is_cuda or torch.cuda.current_device() == x.get_device():
        return HERE
    return torch.cuda.device(x.device)
