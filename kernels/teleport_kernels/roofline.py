"""Estimates an op's shortest possible time: its bytes divided by the bandwidth of a copy.

Memory is the limit, since every op only computes a few sums and products for each number it reads.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable

import torch

from teleport_kernels.catalog import OPS


def bytes_moved(
    op: str, rows: int, n_params: int, itemsize: int, *, momentum: bool = False, groups: int = 1
) -> int:
    """Count the bytes that an op must read and write at least, on any graph.

    The matrix and the indices are left out, since they are small.

    Args:
        op: The name of an op in `catalog.OPS`.
        rows: The number k of rows that take part.
        n_params: The number of columns.
        itemsize: The bytes of one value.
        momentum: Whether `sgd_mix` has a momentum buffer.
        groups: The number of means that `consensus` writes.

    Returns:
        The number of bytes.

    Raises:
        ValueError: If the op is unknown.
    """
    if op not in OPS:
        raise ValueError(f'unknown op "{op}", expected one of {", ".join(OPS)}')
    accesses = OPS[op]
    passes = accesses.passes + accesses.momentum * momentum
    return n_params * (passes * rows * itemsize + accesses.means * groups * max(4, itemsize))


def copier(source: torch.Tensor, out: torch.Tensor) -> Callable[[], object]:
    """Prepare the copy that ops are compared with.

    On a GPU it is an elementwise kernel. `Tensor.copy_` would be the driver's memcpy, which is
    reported to be slow at sizes such as exactly 1 GiB on some devices, and would flatter the ops.

    Args:
        source: A contiguous tensor.
        out: One of the same shape and dtype, which receives the copy.

    Returns:
        The function that copies.
    """
    if not source.is_cuda:
        return functools.partial(out.copy_, source)
    if source.nbytes % 4 == 0:  # torch's threads would move fewer bytes of a narrower dtype
        source, out = (tensor.view(-1).view(torch.int32) for tensor in (source, out))
    return functools.partial(torch.mul, source, 1, out=out)


def seconds(call: Callable[[], object], device: torch.device, repeat: int = 1) -> float:
    """Measure the wall time of a call.

    Args:
        call: The function to time.
        device: The device on which it works. A GPU is waited for at the end.
        repeat: The number of calls.

    Returns:
        The mean time of a call in seconds.
    """
    began = time.perf_counter()
    for _ in range(repeat):
        call()
    if device.type == "cuda":
        torch.cuda.synchronize(device)
    return (time.perf_counter() - began) / repeat
