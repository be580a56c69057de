"""The mean of each group of rows, and their squared distances to it."""

from __future__ import annotations

import triton
import triton.language as tl

from teleport_kernels.backends.triton_kernels.sums import negative_zeros


@triton.jit(do_not_specialize=("x_stride", "width", "out_stride"))
def consensus_kernel(
    x,
    starts,
    mean,
    squares,
    x_stride,
    width,
    out_stride,
    ALIGN: tl.constexpr,
    BLOCK: tl.constexpr,
    UNROLL: tl.constexpr,
):
    """Write the mean and the squared distances to it of each column, over the rows of a group.

    A thread block computes a range of columns of one group. Sums are in float64 for every dtype.

    Args:
        x: The rows that are read.
        starts: The first row of each group, and the end of the last.
        mean: Receives the mean row of each group.
        squares: Receives each group's sum of squared distances to its mean, column by column.
        x_stride: The distance between rows of x, in units of ALIGN.
        width: The number of columns, in units of ALIGN.
        out_stride: The distance between rows of mean and of squares, in units of ALIGN.
        ALIGN: The number of elements to which all rows are aligned.
        BLOCK: The number of columns that a thread block works on at a time.
        UNROLL: The number of rows that are read at once.
    """
    ACC: tl.constexpr = tl.float64
    x_stride = x_stride.to(tl.int64) * ALIGN
    out_stride = out_stride.to(tl.int64) * ALIGN
    width = width.to(tl.int64) * ALIGN
    program = tl.program_id(0).to(tl.int64)  # the one dimension that counts beyond 65,535
    tiles = tl.cdiv(width, BLOCK)
    group = program // tiles
    first = program % tiles * BLOCK
    column = tl.arange(0, BLOCK)
    inside = column < width - first
    begin = tl.load(starts + group)
    end = tl.load(starts + group + 1)
    rows = x + first + column
    total = negative_zeros(column, ACC)
    for i in range(begin, end, UNROLL):
        for u in tl.static_range(UNROLL):
            exists = end - i > u
            here = column < tl.where(exists, width - first, 0)
            v = tl.load(rows + (i + u) * x_stride, mask=here).to(ACC)
            total = tl.where(exists, total + v, total)
    size = tl.full((BLOCK,), 0.0, ACC) + (end - begin).to(ACC)
    m = total / size
    result_at = group * out_stride + first + column
    tl.store(mean + result_at, m.to(mean.dtype.element_ty), mask=inside)
    distance = tl.full((BLOCK,), 0.0, ACC)
    for i in range(begin, end, UNROLL):
        for u in tl.static_range(UNROLL):
            exists = end - i > u
            here = column < tl.where(exists, width - first, 0)
            v = tl.load(rows + (i + u) * x_stride, mask=here).to(ACC)
            d = v - m
            distance = tl.where(exists, distance + d * d, distance)
    tl.store(squares + result_at, distance.to(squares.dtype.element_ty), mask=inside)
