"""The compiled library: calls of its functions as values, and the structures that they take."""

from __future__ import annotations

import ctypes
import functools
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from teleport_bench.core.errors import UserError
from teleport_bench.core.libraries import ROUNDS
from teleport_kernels import build
from teleport_kernels.backends import cpu
from teleport_kernels.tensors import (
    check_dense,
    check_memory,
    check_tensor,
    has_memory,
    is_plain,
)

WORD, POINTER = ctypes.c_int64, ctypes.c_void_p


MIRRORS = ROUNDS.structures(
    *("Rows", "Layer", "Network", "Images", "Gradient", "Score", "Quadratic"),
    *("Term", "Sum", "AdamW", "Compress", "Copy", "Call", "Batches"),
)
"""The structures of the library, in the order of `teleport_sizes`."""
ROWS, LAYER, NETWORK, IMAGES, GRADIENT, SCORE, QUADRATIC, *_OTHERS = MIRRORS
TERM, SUM, ADAMW, COMPRESS, COPY, CALL, BATCHES = _OTHERS

PHASES = ("data", "gradient", "mix", "metric")
"""Phases to which the time of a run is counted, in the order of the library."""

CPU = torch.device("cpu")


def checked(
    name: str,
    value: object,
    shape: tuple[int, ...],
    dtype: torch.dtype = torch.float32,
    device: torch.device = CPU,
    *,
    rows: bool = False,
) -> Tensor:
    """Return the value as a plain tensor of this shape, dtype and device, contiguous and in memory.

    Raises UserError, which names it, if it is anything else. Only the result may give its address
    to C++. rows: allow a distance between rows.
    """
    with torch._C.DisableTorchFunction():  # a Watch ignores this, and no subclass interferes
        # the usual case, which must be fast: a round that is not replayed has several of them
        if is_plain(value) and (value.device, value.dtype, value.shape) == (device, dtype, shape):
            return value
        tensor = dense(name, value, device)
        if tensor.dtype != dtype or tensor.shape != shape:
            kind = f"{dtype} of shape {tuple(shape)}"
            raise UserError(
                f"{name} must be {kind}, got {tensor.dtype} of shape {tuple(tensor.shape)}: "
                + (f"use its .to({dtype})" if tensor.shape == shape else "use that shape")
            )
        one_by_one = rows and len(shape) == 2 and (shape[1] == 1 or tensor.stride(1) == 1)
        if not (one_by_one or tensor.is_contiguous()):
            raise UserError(
                f"{name} must be contiguous, got strides {tensor.stride()}: use its .contiguous()"
            )
        return tensor


def dense(name: str, value: object, device: torch.device = CPU) -> Tensor:
    """Return the value as a plain dense tensor in memory on the device, without its history.

    Raises UserError for anything else.
    """
    with torch._C.DisableTorchFunction():
        if is_plain(value) and value.device == device:
            return value
        if isinstance(value, Tensor) and not has_memory(value):
            kind = type(value).__name__
            raise UserError(
                f"{name} must have its own memory, got {kind}: use an ordinary tensor, outside of "
                "torch.func"
            )
        if isinstance(value, Tensor) and value.device != device:
            raise UserError(f"{name} must be on {device}, got {value.device}: move it there")
        try:
            check_dense(name, value)
            check_memory(name, tensor := check_tensor(name, value))
        except ValueError as error:
            raise UserError(str(error)) from None
        tensor = tensor.as_subclass(Tensor).resolve_conj()
        return tensor.detach() if tensor.requires_grad else tensor


Table = Sequence[tuple[int, int, int]]
"""Tensors with one row per round: where each begins and ends, and the bytes of a row."""
Steps = Sequence[tuple[int, int]]
"""Places of pointers in a struct, and the number of bytes by which each moves in a round."""


@functools.cache
def _pointers(kind: type[ctypes.Structure]) -> list[int]:
    """Offsets of all pointers in a struct, and in the structs within it."""
    found = []
    for name, field, *_ in kind._fields_:
        offset = getattr(kind, name).offset
        if field is POINTER:
            found.append(offset)
        elif issubclass(field, ctypes.Structure):
            found += [offset + inner for inner in _pointers(field)]
    return found


@dataclass(frozen=True, eq=False)
class Call:
    """A C function with its arguments.

    function: takes a pointer to `arguments`. These must point to the random choices of a block
    directly, as c_void_p, so that a replay can move the pointers. keep: objects to which the
    arguments point, kept alive.
    """

    function: Any
    arguments: ctypes.Structure
    phase: str
    keep: tuple[Any, ...]

    def __call__(self) -> None:
        self.function(ctypes.byref(self.arguments))

    def steps(self, table: Table) -> Steps:
        """Find the arguments that point into the table, and the distance of its rows."""
        found = []
        for offset in _pointers(type(self.arguments)):
            address = POINTER.from_buffer(self.arguments, offset).value or 0
            found += [(offset, step) for begin, end, step in table if begin <= address < end]
        return found

    def moved(self, steps: Steps, rows: int) -> Call:
        """Return the same call for random choices that are this many rows further in the table."""
        arguments = type(self.arguments).from_buffer_copy(self.arguments)
        for offset, step in steps:
            WORD.from_buffer(arguments, offset).value += rows * step
        return Call(self.function, arguments, self.phase, (self,))


class Rows:
    """The rows of a fleet in the order in which threads compute them.

    member: (rows,) int64, the row of the random choices that each row of parameters takes.
    """

    def __init__(self, member: Tensor) -> None:
        n = len(member)
        self.member = checked("member", member, (n,), torch.int64)
        self.members = int(member.max()) + 1 if n else 0
        self.threads = min(n, torch.get_num_threads())
        # the thread of each row, as `in_pieces` assigns them: rows stay in the cache of a core
        part = ((torch.arange(n) + 1) * self.threads - 1) // n
        self.order = torch.argsort(part * n + member, stable=True)

    def struct(self, x: Tensor, grad: Tensor, width: int) -> ctypes.Structure:
        """Fill `Rows` of rows.hpp. x, grad: (rows, width)."""
        shape = len(self.member), width
        x, grad = checked("x", x, shape, rows=True), checked("grad", grad, shape, rows=True)
        return ROWS(
            len(self.member),
            self.order.data_ptr(),
            self.member.data_ptr(),
            x.data_ptr(),
            x.stride(0),
            grad.data_ptr(),
            grad.stride(0),
            self.threads,
        )


def available() -> bool:
    """Whether the library can be used; the first call warns if not."""
    return library() is not None


@functools.cache
def library() -> ctypes.CDLL | None:
    """Load the library; None if it was not compiled."""
    if not cpu.available():  # rounds need it for mixing; `cpu` has already warned
        return None
    try:
        loaded = ROUNDS.load()
    except OSError as error:
        warnings.warn(
            "teleport_bench: the C++ is missing, so rounds run in torch, about ten times slower. "
            f"Reason: {error}",
            RuntimeWarning,
            stacklevel=2,
        )
        return None
    build.check_sizes(loaded.teleport_sizes, *MIRRORS)
    loaded.teleport_space.restype = ctypes.c_int64
    loaded.teleport_tape.restype = ctypes.c_void_p
    loaded.teleport_normals.restype = loaded.teleport_batches.restype = ctypes.c_bool
    mixer = cpu.function("mixer")
    mixer.restype = ctypes.c_void_p
    loaded.teleport_use(ctypes.c_void_p(mixer()))
    return loaded


def identity() -> list[str]:
    """Return the names of the two libraries, with hashes of their content."""
    return [ROUNDS.identity(), cpu.MIX.identity()]


@contextmanager
def pool_alone() -> Iterator[None]:
    """Restrict torch to one thread in this block.

    Its other threads would spin for milliseconds after each of its operations, on the cores that
    the threads of the pool need: rounds took up to twice as long.
    """
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)
