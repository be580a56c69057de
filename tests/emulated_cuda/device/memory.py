"""The memory of the device, which device.cpp keeps on the host."""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from emulated_cuda import build
from emulated_cuda.device.limits import MEMORY_BYTES

library = build.device_library()
library.new_tensor.restype = library.host_view.restype = ctypes.py_object
library.new_tensor.argtypes = [ctypes.c_int, *[ctypes.c_void_p] * 3, ctypes.c_int]
library.host_view.argtypes = library.mark_as_number.argtypes = [ctypes.c_void_p]
library.find_block.argtypes = [ctypes.c_int64, ctypes.c_void_p]

current_pool = ctypes.c_int64.in_dll(library, "current_pool")
allocated_bytes = ctypes.c_int64.in_dll(library, "allocated_bytes")
peak_bytes = ctypes.c_int64.in_dll(library, "peak_bytes")
last_serial = ctypes.c_int64.in_dll(library, "last_serial")


class Block(NamedTuple):
    """One allocation."""

    base: int
    size: int
    device: int
    pool: int
    """The pool of the graph during whose capture it was allocated, else 0."""
    live: int
    """0 once it has been freed."""
    serial: int
    """Counts allocations, so it differs if the same address is allocated again."""


def find_block(address: int) -> Block | None:
    """Return the block that contains an address, or None for an address of the host."""
    fields = (ctypes.c_int64 * len(Block._fields))()
    return Block(*fields) if library.find_block(address, fields) else None


def host_view(tensor: Tensor) -> Tensor:
    """Return a CPU tensor on the memory of a CUDA tensor, which does not keep it alive."""
    return library.host_view(tensor._cdata)


def new_tensor(
    size: Sequence[int], stride: Sequence[int], dtype: torch.dtype, device: int | None
) -> Tensor:
    """Allocate a CUDA tensor on a device, or on the current one for None."""
    span = 1 + sum((n - 1) * step for n, step in zip(size, stride, strict=True))
    if all(size) and allocated_bytes.value + span * dtype.itemsize > MEMORY_BYTES:
        raise torch.OutOfMemoryError("CUDA out of memory.")
    array = ctypes.c_int64 * len(size)
    like = _example_of(dtype)._cdata
    index = -1 if device is None else device
    return library.new_tensor(len(size), array(*size), array(*stride), like, index)


@functools.cache
def _example_of(dtype: torch.dtype) -> Tensor:
    with torch._C._DisableTorchDispatch(), torch._C._DisableFuncTorch():
        return torch.empty(0, dtype=dtype, device="cpu")


def number_as_tensor(number: complex) -> Tensor:
    """Wrap a number as torch does for an operator that takes a tensor, as in `x + 1`."""
    dtype = torch.float64 if isinstance(number, float) else None
    tensor = torch.tensor(number, dtype=dtype, device="cpu")
    library.mark_as_number(tensor._cdata)
    return tensor
