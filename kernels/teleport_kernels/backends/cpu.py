"""The CPU path: one pass over memory in C++, compiled when the package is installed."""

from __future__ import annotations

import ctypes
import functools
import os
import warnings
from typing import Any

import torch
from torch import Tensor

from teleport_kernels import build, checks
from teleport_kernels.backends import reference
from teleport_kernels.backends.reference import BLOCK, NO_STEP, Step
from teleport_kernels.mixing import Mixing
from teleport_kernels.tensors import accumulation_dtype

MIX = build.MIX
CODES = {torch.float32: 0, torch.float64: 1, torch.bfloat16: 2, torch.float16: 3}
"""The numbers of the dtypes in mixing.hpp."""

TILE_BYTES = 128 * 1024
"""Bytes of accumulated values in a tile, for all of its rows. The rest of a core's second-level
cache, 256 KiB or more on machines of the last ten years, is for the inputs."""
RUN = 128
"""Least number of columns in a tile for any number of rows, since shorter runs of memory are not
prefetched."""
PAST_CACHE = 16 * 2**20
"""Size of results, in bytes, from which they are written past the cache, which could not hold them
anyway. This saves reading the overwritten memory."""
EAGER_TILE = 2**18
"""Elements of a tile without a compiler: more calls would cost more than the cache saves."""
PARALLEL = 2**15
"""Least number of elements for which waking torch's threads pays off."""
POOLED = 2**12
"""Least number of elements for which using the pool's threads, which are awake, pays off."""

_forked = False
"""True in a fork, where OpenMP would wait for threads that only the parent has. Loops then run on
the pool, which begins anew, and torch's own operations on one thread, as in its data loaders."""


def _is_a_fork() -> None:
    global _forked
    _forked = True
    torch.set_num_threads(1)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_is_a_fork)


(_Mix,) = MIX.structures("Mix")


def available() -> bool:
    """Tell whether there is a compiled path; the first call warns if there is none."""
    return _library() is not None


def function(name: str = "mix") -> Any:
    """Return the C function `teleport_kernels_NAME`, once `available()`. "mix" takes a pointer to
    the result of `prepare`."""
    return getattr(_library(), f"teleport_kernels_{name}")


def prepare(
    x: Tensor,
    mixing: Mixing,
    out: Tensor,
    step: Step | None = None,
    source: Tensor | None = None,
    target: Tensor | None = None,
    *,
    pool: int = 0,
) -> ctypes.Structure:
    """Check the arguments of `mix` once, for any number of calls of `function()`.

    The result keeps the tensors alive. out may be x. pool: the number of threads of `parallel.hpp`
    to run on, for loops without torch; 0: torch's own threads.
    Raises ValueError on a bad shape, dtype, device or stride, or a vector that is not contiguous.
    """
    grad, lr, momentum, *_ = step or NO_STEP
    checks.check_shapes(x, mixing, source, target, out, grad, momentum)
    checks.check_step(x, grad, lr, mixing.n_rows)
    vectors = {"lr": lr, "source": source, "target": target}
    checks.check_memories(x=x, out=out, grad=grad, momentum=momentum, **vectors)
    checks.check_contiguous(**vectors)
    if x.device.type != "cpu":
        raise ValueError(f"the CPU backend needs tensors on the CPU, got them on {x.device}")
    filled = arguments(x, mixing, out, step, source, target, pool=pool)
    filled.tensors = x, mixing, out, step, source, target
    return filled


def arguments(
    x: Tensor,
    mixing: Mixing,
    out: Tensor,
    step: Step | None = None,
    source: Tensor | None = None,
    target: Tensor | None = None,
    *,
    pool: int = 0,
    differences: bool = False,
) -> ctypes.Structure:
    """Return what `prepare` does, for arguments that are checked already. The caller keeps the
    tensors alive. differences: compute `reference.differences`, which has no step, source or
    target."""
    if _forked and not pool:
        pool = torch.get_num_threads()
    k, width, dtype = mixing.n_rows, x.shape[1], accumulation_dtype(x.dtype)
    threads = _threads(k * width, pool)
    # rows must not be written before other blocks have read them
    whole = not (source is None and target is None) and checks.in_place(x, out)
    grad, lr, momentum, beta, nesterov, weight_decay = step or NO_STEP
    return _Mix(
        CODES[x.dtype],
        k,
        width,
        mixing.indptr.data_ptr(),
        mixing.indices.data_ptr(),
        mixing.runs.numel() - 1,
        mixing.runs.data_ptr(),
        mixing.blocks.numel() - 1,
        mixing.blocks.data_ptr(),
        mixing.weights_as(dtype).data_ptr(),
        x.data_ptr(),
        x.stride(0),
        None if source is None else source.data_ptr(),
        None if grad is None else grad.data_ptr(),
        0 if grad is None else grad.stride(0),
        None if momentum is None else momentum.data_ptr(),
        0 if momentum is None else momentum.stride(0),
        None if lr is None else lr.data_ptr(),
        beta,
        weight_decay,
        nesterov,
        out.data_ptr(),
        out.stride(0),
        None if target is None else target.data_ptr(),
        *_tile(mixing, width, dtype.itemsize, threads, whole),
        threads,
        # a whole line past the cache needs values that do not lie across lines, as a buffer's may
        k * width * x.element_size() >= PAST_CACHE and out.data_ptr() % out.element_size() == 0,
        pool > 0,
        differences,
    )


def mix(
    x: Tensor,
    mixing: Mixing,
    out: Tensor,
    step: Step | None = None,
    source: Tensor | None = None,
    target: Tensor | None = None,
) -> None:
    """Compute `reference.mix` of checked arguments by the compiled pass, or tile by tile in torch
    if there is no compiler, or no compiled code for the dtype."""
    library = _library()
    if library is not None:
        filled = arguments(x, mixing, out, step, source, target)
        if not library.teleport_kernels_mix(ctypes.byref(filled)):
            return
    for cut in _eager_tiles(mixing.n_rows, x.shape[1]):
        if step is not None:
            momentum = None if step.momentum is None else step.momentum[:, cut]
            part = step._replace(grad=step.grad[:, cut], momentum=momentum)
        else:
            part = None
        reference.mix(x[:, cut], mixing, out[:, cut], part, source, target)


def differences(x: Tensor, mixing: Mixing, out: Tensor) -> None:
    """Compute `reference.differences` of checked arguments, compiled or in torch as `mix` does."""
    library = _library()
    if library is not None:
        filled = arguments(x, mixing, out, differences=True)
        if not library.teleport_kernels_mix(ctypes.byref(filled)):
            return
    for cut in _eager_tiles(mixing.n_rows, x.shape[1]):
        reference.differences(x[:, cut], mixing, out[:, cut])


def _eager_tiles(rows: int, width: int) -> list[slice]:
    """Cut the columns into tiles for torch, so narrow that their inputs stay in the cache."""
    tile = max(RUN, EAGER_TILE // max(1, rows))
    return [slice(first, first + tile) for first in range(0, width, tile)]


def consensus(x: Tensor, starts: Tensor, *, pool: int = 0) -> tuple[Tensor, Tensor]:
    """Compute `reference.consensus` of checked arguments, by the compiled pass if there is one.

    pool: as in `prepare`.
    """
    groups, (rows, width), dtype = starts.numel() - 1, x.shape, accumulation_dtype(x.dtype)
    library = _library() if width else None
    if library is not None:
        if _forked and not pool:
            pool = torch.get_num_threads()
        mean = torch.empty(groups, width, dtype=dtype, device="cpu")
        distance = torch.empty(groups, dtype=dtype, device="cpu")
        tile = max(1, TILE_BYTES // (-(-rows // groups) * x.element_size()) // BLOCK) * BLOCK
        failed = library.teleport_kernels_consensus(
            CODES[x.dtype],
            groups,
            width,
            starts.data_ptr(),
            x.data_ptr(),
            x.stride(0),
            mean.data_ptr(),
            distance.data_ptr(),
            BLOCK,
            min(tile, -(-width // BLOCK) * BLOCK),
            _threads(rows * width, pool),
            int(pool > 0),
        )
        if not failed:
            return mean, distance
    return reference.consensus(x, starts)


def mix_plain(x: Tensor, mixing: Mixing, out: Tensor) -> bool:
    """Mix plain tensors of one dtype, shape and device; return False if the call needs `mix`, which
    may refuse it. The C arguments are made once, since making them takes longer than a small mix.
    """
    key = x.dtype, x.shape, torch.get_num_threads()
    plan = mixing.plans.get(key)
    if plan is None:
        known = x.ndim == 2 and x.dtype in CODES and mixing.device.type == "cpu"
        if not known or len(x) != mixing.n_rows or not available():
            return False
        plan = functools.partial(function("gossip"), ctypes.byref(arguments(x, mixing, x)))
        mixing.plans[key] = plan
    # not 0 if there is no compiled code for the dtype
    return not _forked and not plan(x.data_ptr(), out.data_ptr())


def _tile(
    mixing: Mixing, width: int, itemsize: int, threads: int, whole: bool = False
) -> tuple[int, int]:
    """Return the number of columns of a tile, a multiple of 64, and its maximum number of rows: one
    large block, several small blocks that fill the cache together, or all rows.
    """
    values = TILE_BYTES // itemsize
    largest = max(1, mixing.n_rows if whole else mixing.block_rows)
    columns = min(max(RUN, values // largest), width)
    if largest > mixing.n_rows // threads:  # too few blocks for all threads: make more tiles
        columns = min(columns, -(-width // threads))
    columns = max(1, -(-columns // 64)) * 64
    parts = -(-mixing.n_rows // max(1, values // columns))
    parts = max(1, -(-parts // threads)) * threads  # equally many for each thread
    return columns, max(largest, -(-mixing.n_rows // parts))


def _threads(elements: int, pool: int) -> int:
    if pool:
        return pool if elements >= POOLED else 1
    return torch.get_num_threads() if elements >= PARALLEL else 1


@functools.cache
def _library() -> ctypes.CDLL | None:
    try:
        library = MIX.load()
    except OSError as error:
        warnings.warn(
            "teleport_kernels: the C++ is missing, so torch computes instead, up to ten times "
            f"slower. Reason: {error}",
            RuntimeWarning,
            stacklevel=2,
        )
        return None
    build.check_sizes(library.teleport_kernels_sizes, _Mix)
    library.teleport_kernels_mix.argtypes = (ctypes.POINTER(_Mix),)
    library.teleport_kernels_mix.restype = ctypes.c_int
    library.teleport_kernels_gossip.argtypes = (ctypes.c_void_p,) * 3
    library.teleport_kernels_gossip.restype = ctypes.c_int
    word, pointer = ctypes.c_int64, ctypes.c_void_p
    library.teleport_kernels_consensus.argtypes = (
        *(word, word, word, pointer, pointer, word, pointer, pointer, word, word, word),
        word,
    )
    library.teleport_kernels_consensus.restype = ctypes.c_int
    return library
