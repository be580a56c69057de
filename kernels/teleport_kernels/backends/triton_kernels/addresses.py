"""Where the values of a tile lie: its columns, and the beginnings of its rows."""

from __future__ import annotations

from typing import Any, NamedTuple

import triton
import triton.language as tl


class Columns(NamedTuple):
    """A range of columns. Its two terms stay apart, since their sum would take more registers."""

    first: Any
    """The first column."""
    within: Any
    """The distance of each column from it, (1, BLOCK) of int32."""
    inside: Any
    """Which of the columns exist, (1, BLOCK)."""


@triton.jit
def find_columns(first, end, WHOLE: tl.constexpr, BLOCK: tl.constexpr):
    """Return BLOCK columns from `first` on, of which those before `end` exist."""
    within = tl.arange(0, BLOCK)[None, :]
    inside = tl.full((1, BLOCK), True, tl.int1) if WHOLE else within < end - first
    return Columns(first, within, inside)


@triton.jit
def first_row_of(tensor, columns):
    """Return pointers to some columns of a tensor's row 0, (1, BLOCK)."""
    return tensor + columns.first + columns.within


@triton.jit
def offset(row, stride, ALIGN: tl.constexpr, NARROW: tl.constexpr):
    """Return where each of the rows (ROWS,) begins, (ROWS, 1) of int64."""
    if NARROW:
        return (row.to(tl.int32) * stride).to(tl.int64)[:, None] * ALIGN
    return (row.to(tl.int64) * stride)[:, None] * ALIGN


@triton.jit
def locate(tensor, stride, row, columns, ALIGN: tl.constexpr, NARROW: tl.constexpr):
    """Return pointers to some rows and columns of a tensor, (ROWS, BLOCK)."""
    return first_row_of(tensor, columns) + offset(row, stride, ALIGN, NARROW)
