"""Prepares the C++ forms of the functions and compressors that DeMo and RelaySGD apply to rows."""

from __future__ import annotations

import ctypes
import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from teleport_bench.algorithms.two_trees import FirstHalf, half_of, join_halves, second_half_first
from teleport_bench.compressors import Compressor, cosines
from teleport_bench.core.layers import Layers
from teleport_bench.native.calls import (
    CHUNKS,
    COSINES,
    JOINED,
    PIECE,
    Call,
    checked_tensor,
    library,
)
from teleport_kernels.backends.cpu import POOLED

DOUBLES = 8
"""Rows of a matrix are padded to a multiple of this many doubles, the widest vector register."""

Columns = tuple[int, range]
"""The index of an input, and some of its columns."""


class RowCall(NamedTuple):
    """The C++ form of a function of rows."""

    width: int
    """The columns of its result."""
    prepare: Callable[..., Call]
    """Returns the call, given the inputs, the output, which is none of them, and `threads`."""


def call_of_function(
    function: Callable[..., Tensor], tensors: Sequence[Tensor], options: Mapping[str, Any]
) -> RowCall | None:
    """Return the C++ form of a call of `algorithms.row_functions.by_row`; None if it has none."""
    n = tensors[0].shape[1]
    half = half_of(n)
    copies: dict[Callable[..., Tensor], list[Columns]] = {
        second_half_first: [(0, range(half, n)), (0, range(half))],
        join_halves: [(0, range(half)), (1, range(n - half))],
        cosines.with_room_for_marks: [(0, range(n)), (0, range(n))],
        cosines.without_marks: [(0, range(half))],
    }
    if pieces := copies.get(function):
        return RowCall(sum(len(part) for _, part in pieces), functools.partial(_join, pieces))
    if tensors[0].dtype == torch.float32:
        if function is cosines.to_frequencies:
            return _on_chunks("to_frequencies", (1, 1), **options)
        if function is cosines.signs_of_mean:
            return _on_chunks("signs_of_mean", (2, 1), inverse=True, **options)
    return None


def call_of_compressor(compressor: Compressor, x: Tensor) -> RowCall | None:
    """Return the C++ form of a compressor that belongs to one method; None if it has none."""
    if type(compressor) is FirstHalf:
        return RowCall(x.shape[1], functools.partial(_join, [(0, range(half_of(x.shape[1])))]))
    if type(compressor) is cosines.StrongestFrequencies and x.dtype == torch.float32:
        return _on_chunks("strongest", (2, 2), compressor.layers, compressor.side, k=compressor.k)
    return None


def _join(columns: Sequence[Columns], *tensors: Tensor, threads: int) -> Call:
    """Prepare a copy of these columns of the inputs into the last tensor, with zeros after them."""
    *given, out = tensors
    shape, size = (len(out), given[0].shape[1]), out.itemsize
    inputs = [checked_tensor("an input", x, shape, out.dtype) for x in given]
    pieces = (PIECE * (len(columns) + 1))(
        *(
            PIECE(inputs[i].data_ptr() + part.start * size, shape[1] * size, len(part) * size)
            for i, part in columns
        ),
        PIECE(None, 0, (out.shape[1] - sum(len(part) for _, part in columns)) * size),
    )
    arguments = JOINED(
        len(out),
        len(pieces),
        ctypes.addressof(pieces),
        out.data_ptr(),
        out.stride(0) * size,
        threads if out.numel() >= POOLED else 1,
    )
    loaded = library()
    assert loaded is not None
    return Call(loaded.teleport_join, arguments, "mix", (pieces, inputs, out))


def _on_chunks(
    name: str,
    n_vectors: tuple[int, int],
    layers: Layers,
    side: int,
    *,
    inverse: bool = False,
    k: int = 0,
) -> RowCall:
    """Describe a function of csrc/row_functions.hpp, whose input and output are so many vectors."""
    n_params = layers.n_params
    # The cache gets a plain copy, since the run's own layers keep its problem and data alive.
    plain = Layers(layers.names, layers.shapes, layers.transposed)
    chunks = _chunks_of(plain, side, inverse=inverse)

    def prepare(x: Tensor, out: Tensor, *, threads: int) -> Call:
        x = checked_tensor("x", x, (len(out), n_vectors[0] * n_params), rows=True)
        out = checked_tensor("out", out, (len(out), n_vectors[1] * n_params), rows=True)
        arguments = COSINES(
            len(out),
            n_params,
            len(chunks),
            ctypes.addressof(chunks),
            x.data_ptr(),
            x.stride(0),
            out.data_ptr(),
            out.stride(0),
            k,
            threads if out.numel() >= POOLED else 1,
        )
        return Call(getattr(library(), f"teleport_{name}"), arguments, "mix", (chunks, x, out))

    return RowCall(n_vectors[1] * n_params, prepare)


@functools.lru_cache(maxsize=64)
def _chunks_of(layers: Layers, side: int, *, inverse: bool) -> ctypes.Array[ctypes.Structure]:
    """Create the `Chunks` struct of each layer."""
    structs = []
    by_layer = layers.places, layers.shapes, layers.transposed, cosines.tilings(layers, side)
    for place, shape, transposed, (down, height, across, width) in zip(*by_layer, strict=True):
        row_step, column_step = (1, shape[0]) if transposed else (math.prod(shape[1:]), 1)
        steps_of_chunks = height * row_step, width * column_step
        if width == 1:  # a column is transformed as a row, which fills the registers
            height, width, row_step, column_step = width, height, column_step, row_step
        left = _padded_basis(height, transposed=inverse)
        right = _padded_basis(width, transposed=not inverse)
        structs.append(
            CHUNKS(
                *(place.start, down, across, height, width),
                *(*steps_of_chunks, row_step, column_step),
                *(left.data_ptr(), right.data_ptr(), left.stride(0), right.stride(0)),
            )
        )
    return (CHUNKS * len(structs))(*structs)


@functools.cache  # which also keeps it alive for the structs that point to it
def _padded_basis(n: int, *, transposed: bool) -> Tensor:
    """Return the matrix of the cosine transform, (n, a multiple of `DOUBLES`)."""
    basis = cosines.basis(n, torch.device("cpu"))
    return F.pad(basis.T if transposed else basis, (0, -n % DOUBLES)).contiguous()
