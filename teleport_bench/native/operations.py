"""Operations of the library: AdamW, compressors, linear combinations and quadratics."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional as F

from teleport_bench.compressors.base import QSGD, Compressor, RandomK, Sign, TopK, kept_of
from teleport_bench.core.errors import UserError
from teleport_bench.native.calls import (
    ADAMW,
    COMPRESS,
    QUADRATIC,
    SUM,
    TERM,
    Call,
    Rows,
    checked,
    library,
)
from teleport_bench.optimizers.adamw import AdamW
from teleport_kernels.backends.cpu import POOLED


def adamw(optimizer: AdamW, grad: Tensor, kept: Tensor, out: Tensor, threads: int) -> Call:
    """Prepare out <- the optimiser's direction for grad, which also updates its state.

    grad, out: (rows, P); kept: (rows, 2 P + 1), the moments and the number of steps. No memory is
    shared.
    """
    rows, width = out.shape
    out = checked("out", out, (rows, width), rows=True)
    grad = checked("grad", grad, (rows, width), rows=True)
    kept = checked("kept", kept, (rows, 2 * width + 1))
    loaded = library()
    assert loaded is not None
    arguments = ADAMW(
        rows,
        width,
        grad.data_ptr(),
        grad.stride(0),
        kept.data_ptr(),
        kept.stride(0),
        out.data_ptr(),
        out.stride(0),
        optimizer.beta1,
        optimizer.beta2,
        optimizer.eps,
        threads if out.numel() >= POOLED else 1,
    )
    return Call(loaded.teleport_adamw, arguments, "mix", (grad, kept, out))


def combine(
    terms: Sequence[tuple[float, int, Tensor]], lr: Tensor, out: Tensor, threads: int
) -> Call:
    """Prepare out <- sum_j factor_j lr^power_j x_j, added up in order; lr^-1 is 0 for lr = 0.

    terms: (factor, power, x), power -1, 0 or 1, x: (rows, P); lr: (rows,); out: (rows, P),
    which shares no memory with the terms.
    """
    if not terms:
        raise UserError("a sum needs at least one term, got none")
    rows, width = out.shape
    out, lr = checked("out", out, (rows, width), rows=True), checked("lr", lr, (rows,))
    terms = [(c, p, checked("a term", x, (rows, width), rows=True)) for c, p, x in terms]
    table = (TERM * len(terms))(
        *(TERM(x.data_ptr(), x.stride(0), factor, power) for factor, power, x in terms)
    )
    loaded = library()
    assert loaded is not None
    arguments = SUM(
        rows,
        width,
        len(terms),
        ctypes.addressof(table),
        lr.data_ptr(),
        out.data_ptr(),
        out.stride(0),
        threads if out.numel() >= POOLED else 1,
    )
    return Call(loaded.teleport_combine, arguments, "mix", (table, terms, lr, out))


LANES = 16
"""Rows of a matrix are padded to a multiple of this many floats, the widest vector register."""


class NativeQuadratic:
    """grad f_i(x) = H_i x - linear_i + noise; hessian: (n, 1) or (n, d, d); linear: (n, d)."""

    def __init__(self, hessian: Tensor, linear: Tensor) -> None:
        n, self.dim = linear.shape
        square = (n, self.dim, self.dim) if hessian.ndim == 3 else (n, 1)
        hessian = checked("hessian", hessian.contiguous(), square)
        linear = checked("linear", linear.contiguous(), (n, self.dim))
        self.pitch = 0
        if hessian.ndim == 3:
            self.pitch = -(-self.dim // LANES) * LANES
            hessian = F.pad(hessian, (0, self.pitch - self.dim))
        self.hessian, self.linear = hessian, linear
        loaded = library()
        assert loaded is not None
        self._function = loaded.teleport_quadratic

    def gradient(self, rows: Rows, x: Tensor, grad: Tensor, node: Tensor, noise: Tensor) -> Call:
        """Prepare grad <- the gradient of every row.

        node: (members,) int64, in 0..n-1; noise: (members, d), or (members, 0) for none.
        """
        members = max(rows.members, len(node))
        node = checked("node", node, (members,), torch.int64)
        noise = checked("noise", noise, (members, self.dim if noise.numel() else 0))
        arguments = QUADRATIC(
            rows.struct(x, grad, self.dim),
            self.dim,
            self.pitch,
            self.hessian.data_ptr(),
            self.linear.data_ptr(),
            noise.data_ptr() if noise.numel() else None,
            node.data_ptr(),
        )
        return Call(self._function, arguments, "gradient", (self, rows, x, grad, node, noise))


COMPRESSORS: tuple[type[Compressor], ...] = (TopK, RandomK, Sign, QSGD)
"""The compressors that the library has, in its order."""


def compress(compressor: Compressor, x: Tensor, key: Tensor, rows: Rows, out: Tensor) -> Call:
    """Prepare out <- C(x), for a compressor of `COMPRESSORS`.

    x, out: (rows, P), which share no memory; key: (members,) of int64, one for each of the members
    that `rows` names.
    """
    n, width = out.shape
    out, x = checked("out", out, (n, width), rows=True), checked("x", x, (n, width), rows=True)
    key = checked("key", key, (rows.members,), key.dtype)
    loaded = library()
    assert loaded is not None
    arguments = COMPRESS(
        n,
        width,
        x.data_ptr(),
        x.stride(0),
        out.data_ptr(),
        out.stride(0),
        key.data_ptr(),
        rows.member.data_ptr(),
        COMPRESSORS.index(type(compressor)),
        kept_of(getattr(compressor, "share", 1.0), width),
        getattr(compressor, "levels", 1),
        getattr(compressor, "bucket", 0) or width,
        rows.threads if out.numel() >= POOLED else 1,
    )
    return Call(loaded.teleport_compress, arguments, "mix", (x, key, rows, out))
