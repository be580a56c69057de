"""Any mix, through a scratch buffer in global memory. csrc/tiled.hpp has the same design.

A program writes the rows of a range to its own scratch, after their steps, and mixes them from
there. The more rows there are, the narrower is a range (sizes.py), so that all scratch stays in the
cache. A part consists of diagonal blocks, so that no other program reads its rows.
"""

from __future__ import annotations

import triton
import triton.language as tl

from teleport_kernels.backends.triton_kernels import NUMBERS
from teleport_kernels.backends.triton_kernels.addresses import offset
from teleport_kernels.backends.triton_kernels.step import Inputs, load_rows, take_step
from teleport_kernels.backends.triton_kernels.sums import (
    Matrix,
    find_range,
    find_runs,
    store_sums,
    sum_neighbours,
)


@triton.jit(do_not_specialize=NUMBERS)
def scratch_kernel(
    x,
    grad,
    momentum,
    lrs,
    betas,
    source,
    target,
    out,
    scratch,
    lr: tl.float64,
    beta: tl.float64,
    decay: tl.float64,
    indptr,
    indices,
    weights,
    runs,
    slots,
    parts,
    x_stride,
    grad_stride,
    momentum_stride,
    out_stride,
    begin,
    end,
    k,
    n_runs,
    n_parts,
    part_size,
    DECAYS: tl.constexpr,
    NESTEROV: tl.constexpr,
    ALIGN: tl.constexpr,
    NARROW: tl.constexpr,
    ONCE: tl.constexpr,
    BLOCK: tl.constexpr,
    WHOLE: tl.constexpr,
    FULL: tl.constexpr,
    ROWS: tl.constexpr,
    STEP_ROWS: tl.constexpr,
    UNROLL: tl.constexpr,
):
    """Step STEP_ROWS rows at a time into scratch, (programs, part_size, BLOCK), and mix them.

    `parts` has the first row and run of each part (`layouts.RowParts`), or is None for one part.
    """
    strides = x_stride, grad_stride, momentum_stride
    inputs = Inputs(x, grad, momentum, lrs, betas, source, lr, beta, decay, *strides)
    W = Matrix(indptr, indices, weights, runs, slots)
    program = tl.program_id(0)
    own_scratch = scratch + program.to(tl.int64) * part_size * BLOCK + tl.arange(0, BLOCK)[None, :]
    begin, end = begin.to(tl.int64) * ALIGN, end.to(tl.int64) * ALIGN
    ranges = tl.cdiv(end - begin, BLOCK)
    for task in range(program, ranges * n_parts, tl.num_programs(0)):
        part, columns = find_range(task, ranges, begin, end, parts is not None, WHOLE, BLOCK)
        first_row, end_row, first_run, end_run = 0, k, 0, n_runs
        y_at, inside = own_scratch, columns.inside
        if parts is not None:
            bounds = parts + 2 * part
            first_row, first_run = tl.load(bounds), tl.load(bounds + 1)
            end_row, end_run = tl.load(bounds + 2), tl.load(bounds + 3)
            y_at = own_scratch - first_row.to(tl.int64) * BLOCK

        for first in range(first_row, end_row, STEP_ROWS):
            row = first + tl.arange(0, STEP_ROWS)
            exists = row < end_row
            loaded = load_rows(inputs, row, exists, columns, ALIGN, NARROW, ONCE)
            y = take_step(inputs, loaded, DECAYS, NESTEROV, ALIGN, NARROW, ONCE)
            tl.store(y_at + offset(row, BLOCK, 1, NARROW), y, mask=exists[:, None] & inside)
        tl.debug_barrier()  # a thread reads what others have written

        for run in range(first_run, end_run, ROWS):
            found = find_runs(W, run, end_run, FULL, ROWS)
            total = sum_neighbours(W, found, y_at, BLOCK, None, inside, 1, NARROW, FULL, UNROLL)
            store_sums(W, found, total, out, out_stride, target, columns, ALIGN, NARROW, ONCE)
        tl.debug_barrier()  # before the next range overwrites the scratch
