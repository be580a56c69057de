"""Gossip and teleport into other memory, without a step: neighbours are read straight from x.

The more rows there are, the narrower is a range (sizes.py). So it stays in the cache of its
multiprocessor, and memory is read once at any degree.
"""

from __future__ import annotations

import triton
import triton.language as tl

from teleport_kernels.backends.triton_kernels import NUMBERS
from teleport_kernels.backends.triton_kernels.addresses import first_row_of
from teleport_kernels.backends.triton_kernels.sums import (
    Matrix,
    find_range,
    find_runs,
    store_sums,
    sum_neighbours,
)


@triton.jit(do_not_specialize=NUMBERS)
def direct_kernel(
    x,
    source,
    target,
    out,
    indptr,
    indices,
    weights,
    runs,
    slots,
    x_stride,
    out_stride,
    begin,
    end,
    n_runs,
    n_parts,
    part_size,
    ALIGN: tl.constexpr,
    NARROW: tl.constexpr,
    ONCE: tl.constexpr,
    BLOCK: tl.constexpr,
    WHOLE: tl.constexpr,
    DIVIDED: tl.constexpr,
    FULL: tl.constexpr,
    ROWS: tl.constexpr,
    UNROLL: tl.constexpr,
):
    """Mix x into out, in n_parts parts of part_size runs if DIVIDED."""
    W = Matrix(indptr, indices, weights, runs, slots)
    begin, end = begin.to(tl.int64) * ALIGN, end.to(tl.int64) * ALIGN
    ranges = tl.cdiv(end - begin, BLOCK)
    for task in range(tl.program_id(0), ranges * n_parts, tl.num_programs(0)):
        part, columns = find_range(task, ranges, begin, end, DIVIDED, WHOLE, BLOCK)
        first_run = part * part_size
        end_run = tl.minimum(first_run + part_size, n_runs) if DIVIDED else n_runs
        x_at = first_row_of(x, columns)
        for run in range(first_run, end_run, ROWS):
            found = find_runs(W, run, end_run, FULL, ROWS)
            total = sum_neighbours(
                W, found, x_at, x_stride, source, columns.inside, ALIGN, NARROW, FULL, UNROLL
            )
            store_sums(W, found, total, out, out_stride, target, columns, ALIGN, NARROW, ONCE)
