"""The Triton kernels, for CUDA and AMD devices. triton.py launches them.

The design is the same as in cpu_mix.cpp. A program owns ranges of columns, with all their rows. It
writes the local steps of a range, or the rows themselves if it mixes in place, to a separate
scratch, then mixes them from there. So neighbours are read from the cache of its multiprocessor,
and memory is read once and written once at any degree. Momentum is updated in place without a race,
since no other program reads these columns.

The more rows there are, the narrower is a range (sizes.py), so that it stays in that cache.
Programs are few and take one range after another, so that all scratch stays in the second-level
cache. Nothing waits for the host, and only the sizes of `Configuration` are compiled in.

If the columns are too few to occupy the device, the rows are divided into parts as well. Without a
scratch any rows form a part, since nothing that is read is written. With one, a part consists of
diagonal blocks, so that no other program reads its rows. If a block is too tall for that, all rows
first take their steps in a launch of their own.
"""

from __future__ import annotations

import triton
import triton.language as tl

STRIDES = ("x_stride", "grad_stride", "momentum_stride", "out_stride")
SIZES = (*STRIDES, "k", "n_runs", "slots", "begin", "end", "n_parts", "part_size")


@triton.jit
def offset(row, stride, ALIGN: tl.constexpr, NARROW: tl.constexpr):
    """Return the offset at which each of some rows begins, (ROWS, 1) of int64.

    Args:
        row: The numbers of the rows, (ROWS,).
        stride: The distance between rows, in units of ALIGN.
        ALIGN: The number of elements to which all rows are aligned.
        NARROW: Whether all products of a row number and a stride fit into int32.
    """
    if NARROW:
        return (row.to(tl.int32) * stride).to(tl.int64)[:, None] * ALIGN
    return (row.to(tl.int64) * stride)[:, None] * ALIGN


@triton.jit
def load_rows(
    x,
    grad,
    momentum,
    lr,
    betas,
    beta,
    source,
    row,
    exists,
    inside,
    x_stride,
    grad_stride,
    momentum_stride,
    HAS_GRAD: tl.constexpr,
    HAS_MOMENTUM: tl.constexpr,
    HAS_BETAS: tl.constexpr,
    HAS_SOURCE: tl.constexpr,
    ALIGN: tl.constexpr,
    NARROW: tl.constexpr,
    ONCE: tl.constexpr,
):
    """Load some rows with their gradients, momentum, step sizes and beta, and return all five.

    x, grad and momentum point to the wanted columns of row 0. What the step does not need is
    replaced by the rows themselves.

    Args:
        x: The rows that are read.
        grad: The gradient of each row.
        momentum: The momentum of each row.
        lr: The step size of each row.
        betas: The momentum coefficient of each row, in float64, if HAS_BETAS.
        beta: That of all rows otherwise.
        source: The row of x that each row of W reads.
        row: The numbers of the rows, (ROWS,).
        exists: Which of these rows exist, (ROWS,).
        inside: Which of the columns exist, (1, BLOCK).
        x_stride: The distance between rows of x, in units of ALIGN.
        grad_stride: The distance between rows of grad, in units of ALIGN.
        momentum_stride: The distance between rows of momentum, in units of ALIGN.
        HAS_GRAD: Whether there is an SGD step.
        HAS_MOMENTUM: Whether the step has a momentum buffer.
        HAS_BETAS: Whether each row has its own momentum coefficient.
        HAS_SOURCE: Whether `source` is given.
        ALIGN: The number of elements to which all rows are aligned.
        NARROW: Whether all products of a row number and a stride fit into int32.
        ONCE: The cache policy for data that is not read again.
    """
    here = exists[:, None] & inside
    origin = tl.load(source + row, mask=exists, other=0) if HAS_SOURCE else row
    x_at = x + offset(origin, x_stride, ALIGN, NARROW)
    v = tl.load(x_at, mask=here, other=0.0, eviction_policy=ONCE)
    d, m, rate = v, v, v
    if HAS_GRAD:
        d_at = grad + offset(row, grad_stride, ALIGN, NARROW)
        d = tl.load(d_at, mask=here, other=0.0, eviction_policy=ONCE)
        if HAS_MOMENTUM:
            m_at = momentum + offset(row, momentum_stride, ALIGN, NARROW)
            m = tl.load(m_at, mask=here, other=0.0, eviction_policy=ONCE)
        rate = tl.load(lr + row, mask=exists, other=0.0)
    if HAS_BETAS:
        beta = tl.load(betas + row, mask=exists, other=0.0).to(rate.dtype)[:, None]
    return v, d, m, rate, beta


@triton.jit
def stepped(
    loaded,
    momentum,
    row,
    exists,
    inside,
    momentum_stride,
    decay,
    HAS_DECAY: tl.constexpr,
    NESTEROV: tl.constexpr,
    HAS_GRAD: tl.constexpr,
    HAS_MOMENTUM: tl.constexpr,
    ALIGN: tl.constexpr,
    NARROW: tl.constexpr,
    ONCE: tl.constexpr,
):
    """Return some rows after their SGD step, and update their momentum in place.

    Args:
        loaded: The rows, gradients, momentum, step sizes and beta from `load_rows`.
        momentum: The momentum of each row.
        row: The numbers of the rows, (ROWS,).
        exists: Which of these rows exist, (ROWS,).
        inside: Which of the columns exist, (1, BLOCK).
        momentum_stride: The distance between rows of momentum, in units of ALIGN.
        decay: The coefficient of weight decay.
        HAS_DECAY: Whether that is not zero.
        NESTEROV: Whether to use Nesterov's momentum.
        HAS_GRAD: Whether there is an SGD step.
        HAS_MOMENTUM: Whether the step has a momentum buffer.
        ALIGN: The number of elements to which all rows are aligned.
        NARROW: Whether all products of a row number and a stride fit into int32.
        ONCE: The cache policy for data that is not read again.
    """
    ACC: tl.constexpr = tl.float64 if loaded[0].dtype == tl.float64 else tl.float32
    v = loaded[0].to(ACC)
    if HAS_GRAD:
        d = loaded[1].to(ACC)
        if HAS_DECAY:
            d = d + decay * v
        if HAS_MOMENTUM:
            beta = loaded[4]
            m = beta * loaded[2].to(ACC) + d
            m_at = momentum + offset(row, momentum_stride, ALIGN, NARROW)
            here = exists[:, None] & inside
            tl.store(m_at, m.to(momentum.dtype.element_ty), mask=here, eviction_policy=ONCE)
            d = d + beta * m if NESTEROV else m
        v = v - loaded[3][:, None] * d
    return v


@triton.jit(do_not_specialize=SIZES)
def mix_kernel(
    x,
    grad,
    momentum,
    lr,
    source,
    target,
    out,
    scratch,
    betas,
    beta: tl.float64,
    decay: tl.float64,
    indptr,
    indices,
    weights,
    runs,
    parts,
    x_stride,
    grad_stride,
    momentum_stride,
    out_stride,
    k,
    n_runs,
    slots,
    begin,
    end,
    n_parts,
    part_size,
    HAS_DECAY: tl.constexpr,
    NESTEROV: tl.constexpr,
    DIVIDED: tl.constexpr,
    STAGED: tl.constexpr,
    FUSED: tl.constexpr,
    HAS_GRAD: tl.constexpr,
    HAS_MOMENTUM: tl.constexpr,
    HAS_BETAS: tl.constexpr,
    HAS_SOURCE: tl.constexpr,
    HAS_TARGET: tl.constexpr,
    TABLE: tl.constexpr,
    FULL: tl.constexpr,
    WHOLE: tl.constexpr,
    DISTINCT: tl.constexpr,
    ALIGN: tl.constexpr,
    NARROW: tl.constexpr,
    BLOCK: tl.constexpr,
    ROWS: tl.constexpr,
    STEP_ROWS: tl.constexpr,
    UNROLL: tl.constexpr,
    THREADS: tl.constexpr,
    ONCE: tl.constexpr,
):
    """Write out[target[a]] = sum_j W[a, j] y_j in the columns begin .. end - 1.

    y_j is the row x[source[j]], after its SGD step if there is one.

    Args:
        x: The rows that are read.
        grad: The gradient of each row.
        momentum: The momentum of each row.
        lr: The step size of each row.
        source: The row of x that each row of W reads.
        target: The row of out that each row of W writes.
        out: Receives the result.
        scratch: A buffer of part_size x BLOCK values for each thread block, used if STAGED.
        betas: The momentum coefficient of each row, in float64, if HAS_BETAS.
        beta: That of all rows otherwise.
        decay: The coefficient of weight decay.
        indptr: Where the entries of each row of W begin.
        indices: The column of each entry of W.
        weights: The value of each entry of W.
        runs: Where each group of consecutive equal rows of W begins.
        parts: The first row and group of each part, used if DIVIDED and STAGED.
        x_stride: The distance between rows of x, in units of ALIGN.
        grad_stride: The distance between rows of grad, in units of ALIGN.
        momentum_stride: The distance between rows of momentum, in units of ALIGN.
        out_stride: The distance between rows of out, in units of ALIGN.
        k: The number of rows of W.
        n_runs: The number of such groups, each of which is computed once.
        slots: The number of entries in a padded row, if TABLE.
        begin: The first column, in units of ALIGN.
        end: The column after the last, in units of ALIGN.
        n_parts: The number of parts into which the rows are divided.
        part_size: The most rows of a part if STAGED, and else its groups of equal rows.
        HAS_DECAY: Whether there is weight decay.
        NESTEROV: Whether to use Nesterov's momentum.
        DIVIDED: Whether there are several parts.
        STAGED: Whether rows first take their steps, and are then mixed from the scratch.
        FUSED: Whether each row is read only once, and takes its step then.
        HAS_GRAD: Whether there is an SGD step.
        HAS_MOMENTUM: Whether the step has a momentum buffer.
        HAS_BETAS: Whether each row has its own momentum coefficient.
        HAS_SOURCE: Whether `source` is given.
        HAS_TARGET: Whether `target` is given.
        TABLE: Whether indices and weights are padded to (n_runs, slots), and not in CSR form. In
            float32, the padded indices contain the weights too.
        FULL: Whether that layout has no padding, and ROWS divides the groups of each part.
        WHOLE: Whether BLOCK divides the number of columns, so that no column is masked.
        DISTINCT: Whether no two consecutive rows of W are equal.
        ALIGN: The number of elements to which all rows are aligned.
        NARROW: Whether all products of a row number and a stride fit into int32.
        BLOCK: The number of columns that a thread block works on at a time.
        ROWS: The number of distinct result rows that are computed at once.
        STEP_ROWS: The number of rows whose steps are taken at once.
        UNROLL: The number of rows that are read at once.
        THREADS: The number of threads in a thread block.
        ONCE: The cache policy for data that is not read again.
    """
    ACC: tl.constexpr = tl.float64 if x.dtype.element_ty == tl.float64 else tl.float32
    begin = begin.to(tl.int64) * ALIGN
    end = end.to(tl.int64) * ALIGN
    program = tl.program_id(0)
    column = tl.arange(0, BLOCK)[None, :]
    own_scratch = scratch + program.to(tl.int64) * part_size * BLOCK + column
    beta = tl.full((), beta, ACC)
    decay = tl.full((), decay, ACC)
    slot = tl.arange(0, ROWS)
    step_slot = tl.arange(0, STEP_ROWS)
    # Momentum is updated in place, so each element must belong to a single thread. Otherwise one
    # thread could read it after another has updated it.
    tl.static_assert((ROWS if FUSED else STEP_ROWS) * BLOCK >= THREADS, "momentum is in place")

    ranges = tl.cdiv(end - begin, BLOCK)
    for tile in range(program, ranges * n_parts, tl.num_programs(0)):
        first = begin + tile * BLOCK  # the bounds of tile make it int64
        first_row, end_row, first_run, end_run = 0, k, 0, n_runs
        y = own_scratch
        if DIVIDED:  # consecutive programs have adjacent columns, which share lines of the cache
            part = tile.to(tl.int32) // ranges.to(tl.int32)
            first = begin + (tile - part * ranges) * BLOCK
            if STAGED:
                bounds = parts + 2 * part
                first_row, first_run = tl.load(bounds), tl.load(bounds + 1)
                end_row, end_run = tl.load(bounds + 2), tl.load(bounds + 3)
                y = own_scratch - first_row.to(tl.int64) * BLOCK
            else:
                first_run = part * part_size
                end_run = tl.minimum(first_run + part_size, n_runs)
        inside = column < end - first
        if WHOLE:
            inside = tl.full((1, BLOCK), True, tl.int1)
        x_first = x + first + column
        grad_first = grad + first + column
        momentum_first = momentum + first + column
        out_first = out + first + column

        if STAGED:
            for b in range(first_row, end_row, STEP_ROWS):
                row = b + step_slot
                exists = row < end_row
                loaded = load_rows(
                    x_first,
                    grad_first,
                    momentum_first,
                    lr,
                    betas,
                    beta,
                    source,
                    row,
                    exists,
                    inside,
                    x_stride,
                    grad_stride,
                    momentum_stride,
                    HAS_GRAD,
                    HAS_MOMENTUM,
                    HAS_BETAS,
                    HAS_SOURCE,
                    ALIGN,
                    NARROW,
                    ONCE,
                )
                v = stepped(
                    loaded,
                    momentum_first,
                    row,
                    exists,
                    inside,
                    momentum_stride,
                    decay,
                    HAS_DECAY,
                    NESTEROV,
                    HAS_GRAD,
                    HAS_MOMENTUM,
                    ALIGN,
                    NARROW,
                    ONCE,
                )
                tl.store(y + offset(row, BLOCK, 1, NARROW), v, mask=exists[:, None] & inside)
            tl.debug_barrier()

        for r in range(first_run, end_run, ROWS):
            run = r + slot
            exists = run < end_run
            if FULL:
                exists = tl.full((ROWS,), True, tl.int1)
            row = run
            next_row = run + 1
            if not DISTINCT:
                row = tl.load(runs + run, mask=exists, other=0).to(tl.int32)
                next_row = tl.load(runs + run + 1, mask=exists, other=0).to(tl.int32)
            if TABLE:
                entry = tl.minimum(run, end_run - 1) * slots
                degree = slots
                most = slots
            else:
                entry = tl.load(indptr + row, mask=exists, other=0)
                degree = (tl.load(indptr + row + 1, mask=exists, other=0) - entry).to(tl.int32)
                most = tl.max(degree, 0)
            columns = indices + entry
            factors_at = weights + entry
            total = tl.full((ROWS, BLOCK), -0.0, ACC)  # -0 + v is v, for every v
            for e in range(0, most, UNROLL):
                rows = ()
                factors = ()
                values = ()
                for u in tl.static_range(UNROLL):  # all loads are issued before the first use
                    if TABLE:
                        j = tl.load(columns + (e + u))
                        if ACC is tl.float64:
                            w = tl.load(factors_at + (e + u))
                        else:
                            w = (j >> 32).to(tl.int32).to(tl.float32, bitcast=True)
                            j = j.to(tl.int32)
                        if FULL and FUSED:  # each column occurs once, in ascending order
                            j = entry + (e + u)
                        has = exists if FULL else j >= 0
                    else:
                        # a missing entry of W loads as -0, and adding -0 * 0 changes no sum
                        has = e + u < degree
                        j = tl.load(columns + (e + u), mask=has).to(tl.int32)
                        w = tl.load(factors_at + (e + u), mask=has, other=-0.0)
                    if FUSED:
                        v = load_rows(
                            x_first,
                            grad_first,
                            momentum_first,
                            lr,
                            betas,
                            beta,
                            source,
                            j,
                            has & exists,
                            inside,
                            x_stride,
                            grad_stride,
                            momentum_stride,
                            HAS_GRAD,
                            HAS_MOMENTUM,
                            HAS_BETAS,
                            HAS_SOURCE,
                            ALIGN,
                            NARROW,
                            ONCE,
                        )
                    else:
                        if STAGED:
                            v_at = y + offset(j, BLOCK, 1, NARROW)
                        elif HAS_SOURCE:
                            origin = tl.load(source + tl.maximum(j, 0))
                            v_at = x_first + offset(origin, x_stride, ALIGN, NARROW)
                        else:
                            v_at = x_first + offset(j, x_stride, ALIGN, NARROW)
                        v = tl.load(v_at, mask=has[:, None] & inside, other=0.0)
                    # Triton has no other way to add to a tuple
                    rows = rows + (j,)  # type: ignore[assignment]  # noqa: RUF005
                    factors = factors + (w,)  # type: ignore[assignment]  # noqa: RUF005
                    values = values + (v,)  # type: ignore[assignment]  # noqa: RUF005
                if FUSED:
                    loaded = values
                    values = ()
                    for u in tl.static_range(UNROLL):
                        v = stepped(
                            loaded[u],
                            momentum_first,
                            rows[u],
                            exists if FULL else (rows[u] >= 0) & exists,
                            inside,
                            momentum_stride,
                            decay,
                            HAS_DECAY,
                            NESTEROV,
                            HAS_GRAD,
                            HAS_MOMENTUM,
                            ALIGN,
                            NARROW,
                            ONCE,
                        )
                        values = values + (v,)  # type: ignore[assignment]  # noqa: RUF005
                for u in tl.static_range(UNROLL):
                    total = total + factors[u][:, None] * values[u].to(ACC)
            if not TABLE:
                total = tl.where((degree == 0)[:, None], 0.0, total)
            result = total.to(out.dtype.element_ty)
            if DISTINCT:
                to = tl.load(target + row, mask=exists, other=0) if HAS_TARGET else row
                out_at = out_first + offset(to, out_stride, ALIGN, NARROW)
                tl.store(out_at, result, mask=exists[:, None] & inside, eviction_policy=ONCE)
            else:
                for i in range(0, tl.max(next_row - row, 0)):
                    writes = row + i < next_row
                    to = row + i
                    if HAS_TARGET:
                        to = tl.load(target + to, mask=writes, other=0)
                    out_at = out_first + offset(to, out_stride, ALIGN, NARROW)
                    tl.store(out_at, result, mask=writes[:, None] & inside, eviction_policy=ONCE)
        if STAGED:
            tl.debug_barrier()  # before the next range overwrites the scratch


@triton.jit(do_not_specialize=(*STRIDES, "k", "begin", "end"))
def step_kernel(
    x,
    grad,
    momentum,
    lr,
    source,
    out,
    betas,
    beta: tl.float64,
    decay: tl.float64,
    x_stride,
    grad_stride,
    momentum_stride,
    out_stride,
    k,
    begin,
    end,
    HAS_DECAY: tl.constexpr,
    NESTEROV: tl.constexpr,
    HAS_GRAD: tl.constexpr,
    HAS_MOMENTUM: tl.constexpr,
    HAS_BETAS: tl.constexpr,
    HAS_SOURCE: tl.constexpr,
    ALIGN: tl.constexpr,
    NARROW: tl.constexpr,
    BLOCK: tl.constexpr,
    STEP_ROWS: tl.constexpr,
    ONCE: tl.constexpr,
):
    """Write the y of `mix_kernel` to out, which has the accumulation dtype, without mixing them.

    A thread block has one range of columns of STEP_ROWS rows.

    Args:
        x: The rows that are read.
        grad: The gradient of each row.
        momentum: The momentum of each row.
        lr: The step size of each row.
        source: The row of x that each row of W reads.
        out: Receives the rows after their steps.
        betas: The momentum coefficient of each row, in float64, if HAS_BETAS.
        beta: That of all rows otherwise.
        decay: The coefficient of weight decay.
        x_stride: The distance between rows of x, in units of ALIGN.
        grad_stride: The distance between rows of grad, in units of ALIGN.
        momentum_stride: The distance between rows of momentum, in units of ALIGN.
        out_stride: The distance between rows of out, in units of ALIGN.
        k: The number of rows of W.
        begin: The first column, in units of ALIGN.
        end: The column after the last, in units of ALIGN.
        HAS_DECAY: Whether there is weight decay.
        NESTEROV: Whether to use Nesterov's momentum.
        HAS_GRAD: Whether there is an SGD step.
        HAS_MOMENTUM: Whether the step has a momentum buffer.
        HAS_BETAS: Whether each row has its own momentum coefficient.
        HAS_SOURCE: Whether `source` is given.
        ALIGN: The number of elements to which all rows are aligned.
        NARROW: Whether all products of a row number and a stride fit into int32.
        BLOCK: The number of columns of a thread block.
        STEP_ROWS: The number of rows of a thread block.
        ONCE: The cache policy for data that is not read again.
    """
    ACC: tl.constexpr = out.dtype.element_ty
    ranges = tl.cdiv((end - begin) * ALIGN, BLOCK)
    program = tl.program_id(0)
    row = program // ranges * STEP_ROWS + tl.arange(0, STEP_ROWS)
    column = begin * ALIGN + program % ranges * BLOCK + tl.arange(0, BLOCK)[None, :]
    exists = row < k
    inside = column < end * ALIGN
    loaded = load_rows(
        x + column,
        grad + column,
        momentum + column,
        lr,
        betas,
        tl.full((), beta, ACC),
        source,
        row,
        exists,
        inside,
        x_stride,
        grad_stride,
        momentum_stride,
        HAS_GRAD,
        HAS_MOMENTUM,
        HAS_BETAS,
        HAS_SOURCE,
        ALIGN,
        NARROW,
        ONCE,
    )
    y = stepped(
        loaded,
        momentum + column,
        row,
        exists,
        inside,
        momentum_stride,
        tl.full((), decay, ACC),
        HAS_DECAY,
        NESTEROV,
        HAS_GRAD,
        HAS_MOMENTUM,
        ALIGN,
        NARROW,
        ONCE,
    )
    out_at = out + column + offset(row, out_stride, ALIGN, NARROW)
    tl.store(out_at, y, mask=exists[:, None] & inside)


@triton.jit(do_not_specialize=("x_stride", "out_stride", "k", "begin", "end"))
def differences_kernel(
    x,
    out,
    indptr,
    indices,
    weights,
    x_stride,
    out_stride,
    k,
    begin,
    end,
    ALIGN: tl.constexpr,
    BLOCK: tl.constexpr,
    UNROLL: tl.constexpr,
):
    """Write out[i] = sum_j W[i, j] (x[j] - x[i]) in the columns begin .. end - 1; out is not x.

    A thread block computes a range of columns of one row. Consecutive thread blocks have the same
    range, so that they find their neighbours in the second-level cache.

    Args:
        x: The rows that are read.
        out: Receives the result.
        indptr: Where the entries of each row of W begin.
        indices: The column of each entry of W.
        weights: The value of each entry of W.
        x_stride: The distance between rows of x, in units of ALIGN.
        out_stride: The distance between rows of out, in units of ALIGN.
        k: The number of rows of W.
        begin: The first column, in units of ALIGN.
        end: The column after the last, in units of ALIGN.
        ALIGN: The number of elements to which all rows are aligned.
        BLOCK: The number of columns that a thread block works on at a time.
        UNROLL: The number of rows that are read at once.
    """
    ACC: tl.constexpr = tl.float64 if x.dtype.element_ty == tl.float64 else tl.float32
    x_stride = x_stride.to(tl.int64) * ALIGN
    out_stride = out_stride.to(tl.int64) * ALIGN
    program = tl.program_id(0).to(tl.int64)
    row = program % k
    first = begin.to(tl.int64) * ALIGN + program // k * BLOCK
    width = end.to(tl.int64) * ALIGN - first
    column = tl.arange(0, BLOCK)
    rows = x + first + column
    own = tl.load(rows + row * x_stride, mask=column < width).to(ACC)
    last_entry = tl.load(indptr + row + 1)
    total = tl.full((BLOCK,), 0.0, ACC)
    for e in range(tl.load(indptr + row), last_entry, UNROLL):
        for u in tl.static_range(UNROLL):
            exists = last_entry - e > u
            j = tl.load(indices + (e + u), mask=exists, other=0)
            w = tl.load(weights + (e + u), mask=exists, other=0.0)
            v = tl.load(rows + j * x_stride, mask=column < tl.where(exists, width, 0)).to(ACC)
            total = tl.where(exists, total + w * (v - own), total)
    result = total.to(out.dtype.element_ty)
    tl.store(out + row * out_stride + first + column, result, mask=column < width)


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
    total = tl.full((BLOCK,), -0.0, ACC)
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
