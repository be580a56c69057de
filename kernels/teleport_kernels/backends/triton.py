"""The Triton backend: it launches the kernels of triton_kernels/, as strategies.py has chosen."""

from __future__ import annotations

import contextlib
import itertools
import math
import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import triton
from torch import Tensor

from teleport_kernels.backends import sizes, strategies
from teleport_kernels.backends.reference import NO_STEP, Repeat, Step, sum_columns
from teleport_kernels.backends.sizes import VECTOR_BYTES
from teleport_kernels.backends.strategies import UNROLL, Choice, Mix
from teleport_kernels.backends.triton_kernels.consensus import consensus_kernel
from teleport_kernels.backends.triton_kernels.differences import differences_kernel
from teleport_kernels.backends.triton_kernels.direct import direct_kernel
from teleport_kernels.backends.triton_kernels.on_chip import on_chip_kernel
from teleport_kernels.backends.triton_kernels.scratch import scratch_kernel
from teleport_kernels.backends.triton_kernels.step import step_kernel
from teleport_kernels.backends.triton_kernels.streamed import streamed_kernel
from teleport_kernels.checks import in_place
from teleport_kernels.mixing import Mixing
from teleport_kernels.tensors import accumulation_dtype

HERE = contextlib.nullcontext()

KERNELS = {
    "streamed": streamed_kernel,
    "direct": direct_kernel,
    "on_chip": on_chip_kernel,
    "two_launches": step_kernel,
    "scratch": scratch_kernel,
}
"""The kernel of each strategy; of two launches, the first."""


class Call(NamedTuple):
    """The arguments of the mixing kernels that may change from one call to the next."""

    x: Tensor
    out: Tensor
    grad: Tensor | None = None
    momentum: Tensor | None = None
    lrs: Tensor | None = None
    source: Tensor | None = None
    target: Tensor | None = None
    betas: Tensor | None = None
    lr: float = 0.0
    beta: float = 0.0
    decay: float = 0.0
    scratch: Tensor | None = None


Launcher = Callable[[Call], None]
"""Launches the kernels of a mix."""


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
    call = _describe_call(x, out, step, source, target)
    launch = _cached_launcher(mixing, call, nesterov=step is not None and step.nesterov)
    with _on(x):
        launch(call)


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
    first = _describe_call(x, out, step, source, target)
    launch = _cached_launcher(mixing, first, nesterov=step is not None and step.nesterov)
    tensors = x, out, first.grad, first.momentum, first.lrs, source, target
    aligned = [t is None or _is_aligned(t) for t in tensors]
    decays, has_lrs = bool(first.decay), first.lrs is not None
    k, dtype = mixing.n_rows, accumulation_dtype(x.dtype)

    def repeat(
        call: Sequence[Any], out: Tensor, addresses: Sequence[int], numbers: Sequence[float]
    ) -> bool:
        x, _, grad, momentum, lrs, source, target = call
        lr, beta, decay = map(float, numbers)
        is_aligned = [not address % VECTOR_BYTES for address in addresses]
        if is_aligned != aligned or bool(decay) != decays:  # these are compiled in
            return False
        if not has_lrs:
            lrs = None
        elif not lrs.ndim:
            lrs = x.new_empty(k, dtype=dtype).copy_(lrs.detach())
        with _on(x):
            launch(Call(x, out, grad, momentum, lrs, source, target, None, lr, beta, decay))
        return True

    return repeat


def _describe_call(
    x: Tensor, out: Tensor, step: Step | None, source: Tensor | None, target: Tensor | None
) -> Call:
    """Return the kernels' arguments for a mix. They take `lr` and `beta` as tensors or numbers."""
    grad, lr, momentum, beta, _, decay = step or NO_STEP
    lrs, rate = (lr, 0.0) if lr is None or lr.ndim else (None, float(lr))
    betas, keep = (beta, 0.0) if isinstance(beta, Tensor) else (None, float(beta))
    return Call(x, out, grad, momentum, lrs, source, target, betas, rate, keep, float(decay))


def _cached_launcher(mixing: Mixing, call: Call, *, nesterov: bool) -> Launcher:
    """Return the launcher of a mix, which the matrix keeps for all calls of the same form."""
    forms = [(t.shape, t.stride(), _is_aligned(t)) if isinstance(t, Tensor) else None for t in call]
    strategy = strategies.forced.get()
    key = strategy, call.x.dtype, in_place(call.x, call.out), nesterov, bool(call.decay), *forms
    launcher: Launcher | None = mixing.plans.get(key)
    if launcher is None:
        launcher = mixing.plans[key] = _launcher(mixing, call, strategy, nesterov=nesterov)
    return launcher


def _launcher(mixing: Mixing, call: Call, strategy: str | None, *, nesterov: bool) -> Launcher:
    """Choose the strategy for calls of this form, unless it is given, and return its launcher."""
    k, width, dtype = mixing.n_rows, call.x.shape[1], accumulation_dtype(call.x.dtype)
    moves = call.source is not None or call.target is not None
    form = Mix(mixing, call.x, call.grad is not None, in_place(call.x, call.out), moves)
    choice = strategies.choose(form, strategy)
    if choice.name == "two_launches":
        return _two_launches(mixing, call, choice, nesterov=nesterov)
    launch = _launch_on_all_columns(mixing, call, choice, nesterov=nesterov)
    if choice.name != "scratch":
        return launch
    programs = _count_programs(choice, k, width, call.x.device)
    elements = programs * choice.part_size * choice.sizes.block
    return lambda call: launch(call._replace(scratch=call.x.new_empty(elements, dtype=dtype)))


def _two_launches(mixing: Mixing, call: Call, choice: Choice, *, nesterov: bool) -> Launcher:
    """Return a launcher that writes all rows after their steps to new memory, and mixes those."""
    k, width, dtype = mixing.n_rows, call.x.shape[1], accumulation_dtype(call.x.dtype)
    align = _alignment([t for t in (call.x, call.grad, call.momentum) if t is not None])
    pitch = triton.cdiv(width, align) * align

    def split(call: Call) -> tuple[Call, Call]:
        y = call.x.new_empty(k, pitch, dtype=dtype)[:, :width]
        return call._replace(out=y), Call(y, call.out, target=call.target)

    steps, sums = split(call)
    take_steps = _launch_on_all_columns(mixing, steps, choice, nesterov=nesterov)
    mix_rows = _launcher(mixing, sums, None, nesterov=False)

    def launcher(call: Call) -> None:
        steps, sums = split(call)
        take_steps(steps)
        mix_rows(sums)

    return launcher


def _launch_on_all_columns(
    mixing: Mixing, call: Call, choice: Choice, *, nesterov: bool
) -> Launcher:
    """Return a launcher of a strategy's kernel, with one launch for each of the `_cuts`."""
    k, c = mixing.n_rows, choice.sizes
    tensors = {"x": call.x, "grad": call.grad, "momentum": call.momentum, "out": call.out}
    rows = [t for t in tensors.values() if t is not None]
    is_stepping = choice.name == "streamed" and call.grad is not None
    options = _options(c.threads, sizes.STEPPING if is_stepping else sizes.REGISTERS)
    shared = _matrix_arguments(mixing, choice, accumulation_dtype(call.x.dtype)) | {
        "k": k,
        "DECAYS": bool(call.decay),
        "NESTEROV": nesterov,
        "ONCE": sizes.ONCE,
        "BLOCK": c.block,
        "ROWS": c.rows,
        "STEP_ROWS": c.step_rows,
    }
    launches = []
    for align, begin, end in _cuts(rows, call.x.shape[1]):
        fixed = shared | {
            "begin": begin // align,
            "end": end // align,
            "ALIGN": align,
            "NARROW": _is_narrow(rows, align) and k * c.block < 2**31,
            "WHOLE": (end - begin) % c.block == 0,
        }
        for name, tensor in tensors.items():
            fixed[f"{name}_stride"] = 0 if tensor is None else tensor.stride(0) // align
        programs = _count_programs(choice, k, end - begin, call.x.device)
        launches.append(_launch(KERNELS[choice.name], programs, fixed, options))

    def launcher(call: Call) -> None:
        for launch in launches:
            launch(call)

    return launcher


def _matrix_arguments(mixing: Mixing, choice: Choice, dtype: torch.dtype) -> dict[str, Any]:
    """Return the arguments by which a strategy's kernel reads the matrix and divides its rows."""
    csr = {"indptr": mixing.indptr, "indices": mixing.indices, "weights": mixing.weights_as(dtype)}
    is_divided = choice.parts > 1
    if choice.name == "on_chip" and (tiles := mixing.row_tiles):
        degree = {"DEGREE": tiles.degree, "MAY_EXCEED": tiles.may_exceed}
        return csr | degree | {"tiles": tiles.bounds if is_divided else None}
    n_runs, rows = mixing.runs.numel() - 1, choice.sizes.rows
    arguments = {
        "runs": mixing.runs if n_runs < mixing.n_rows else None,
        "n_runs": n_runs,
        "parts": mixing.row_parts.bounds if is_divided and mixing.row_parts else None,
        "n_parts": choice.parts,
        "part_size": choice.part_size,
        "DIVIDED": is_divided,
        "UNROLL": choice.unroll,
    }
    table = mixing.table()
    if table is None:
        return arguments | csr | {"slots": 0, "FULL": False}
    fills_parts = not is_divided or (choice.name != "scratch" and choice.part_size % rows == 0)
    return arguments | {
        "indptr": None,
        "indices": table.entries(dtype),
        "weights": table.weights if dtype == torch.float64 else None,
        "slots": table.columns.shape[1],
        "FULL": table.full and fills_parts and n_runs % rows == 0,
    }


def _count_programs(choice: Choice, k: int, width: int, device: torch.device) -> int:
    """Count the thread blocks of a launch on so many columns of k rows."""
    ranges: int = triton.cdiv(width, choice.sizes.block)
    if choice.name == "on_chip":
        return ranges * choice.parts
    if choice.name == "two_launches":
        return ranges * -(-k // choice.sizes.step_rows)
    return sizes.programs(choice.sizes, width, device, choice.parts)


def _launch(
    kernel: Any, programs: int, fixed: Mapping[str, object], options: Mapping[str, int]
) -> Launcher:
    """Return a launcher of a kernel, whose arguments are first some of a call, then some `fixed`.

    Triton looks at each argument to find the machine code for them, which takes many times as long
    as to start it. So this is done once.
    """
    names = list(itertools.takewhile(Call._fields.__contains__, kernel.arg_names))
    arguments_of = operator.attrgetter(*names)
    named = {name: fixed[name] for name in kernel.arg_names[len(names) :]}
    # Triton would get the addresses from the tensors at each call
    others = [each.data_ptr() if isinstance(each, Tensor) else each for each in named.values()]
    grid = programs, 1, 1
    start: Callable[..., None] | None = None

    def launch(call: Call) -> None:
        nonlocal start
        if start is not None:
            start(*arguments_of(call), *others)
            return
        compiled = kernel[grid](*arguments_of(call), **named, **options)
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
