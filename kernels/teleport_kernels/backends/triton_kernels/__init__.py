"""The Triton kernels, for CUDA and AMD devices. strategies.py chooses one, triton.py launches it.

Four kernels compute `out[target[a]] = sum_b W[a, b] y_b`, where y_b is the row x[source[b]] after
its SGD step. Read on_chip.py first. What they share is in addresses.py, step.py and sums.py.
Columns do not depend on each other, so a *program* (a thread block) takes a *range* of them, and
updates their momentum in place without a race.

The kernels give their arguments the same names. A tensor that a call does not have is None, and
Triton compiles only the code for those that it has.

    x, out           the rows that are read and written, (n, P) and (m, P)
    grad, momentum   the gradient and the momentum of each row of W, (k, P)
    source, target   the row of x that each row of W reads, and that of out which it writes, (k,)
    lrs, betas       the step size and the momentum coefficient of each row, (k,)
    lr, beta         those of all rows, if lrs or betas is None
    decay            the coefficient of weight decay, if DECAYS
    NAME_stride      the distance between the rows of a tensor, in units of ALIGN
    begin, end       the first column and the one after the last, in units of ALIGN
    ALIGN            the number of elements to which all rows are aligned
    NARROW           whether all products of a row number and a stride fit into int32
    ONCE             the cache policy for data that is not read again
    BLOCK            the number of columns of a range
    WHOLE            whether BLOCK divides the number of columns, so that none is masked

`sums.Matrix` describes the arguments that hold W.
"""

NUMBERS = (
    *("x_stride", "grad_stride", "momentum_stride", "out_stride", "begin", "end"),
    *("k", "n_runs", "slots", "n_parts", "part_size"),
)
"""The integer arguments. Triton would compile again if one became 1 or a multiple of 16."""
