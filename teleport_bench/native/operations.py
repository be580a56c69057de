"""Prepares C++ calls for AdamW, sums, copies, clipping, quadratic gradients and compression."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional as F

from teleport_bench.compressors.base import Compressor
from teleport_bench.compressors.qsgd import QSGD
from teleport_bench.compressors.sign import Sign
from teleport_bench.compressors.sparse import RandomK, TopK, n_kept
from teleport_bench.core.errors import UserError
from teleport_bench.native.calls import (
    ADAMW,
    AT_NODES,
    CLIP,
    COMPRESS,
    QUADRATIC,
    SUM,
    TERM,
    Call,
    Rows,
    checked_tensor,
    float_dtype,
    library,
)
from teleport_bench.optimizers.adamw import AdamW
from teleport_kernels.backends.cpu import POOLED


def adamw(
    optimizer: AdamW,
    grad: Tensor,
    kept: Tensor,
    out: Tensor,
    threads: int,
    weighting: tuple[Tensor, Tensor, Rows] | None = None,
) -> Call:
    """Prepare a call that computes AdamW's step direction and updates its state.

    The three tensors must not share memory.

    Args:
        optimizer: The hyperparameters.
        grad: The gradients, shape (models, parameters).
        kept: The optimiser's state, shape (models, 2 P + 1): both moments and the step count.
        out: Receives the direction, shape (models, parameters).
        threads: The number of threads to use for large tensors.
        weighting: The `weights`, `node` and `rows` as in `clip`, if nodes have weights. A gradient
            is divided by its weight, and the direction is multiplied by it.

    Returns:
        The call, not yet executed.
    """
    rows, width = out.shape
    out = checked_tensor("out", out, (rows, width), rows=True)
    grad = checked_tensor("grad", grad, (rows, width), rows=True)
    state = checked_tensor("kept", kept, (rows, 2 * width + 1))
    loaded = library()
    assert loaded is not None
    arguments = ADAMW(
        rows,
        width,
        grad.data_ptr(),
        grad.stride(0),
        state.data_ptr(),
        state.stride(0),
        out.data_ptr(),
        out.stride(0),
        optimizer.beta1,
        optimizer.beta2,
        optimizer.eps,
        threads if out.numel() >= POOLED else 1,
    )
    if weighting:
        weights, node, order = weighting
        members = max(order.members, len(node))
        arguments.weights = checked_tensor("weights", weights, (len(weights), 1)).data_ptr()
        arguments.node = checked_tensor("node", node, (members,), torch.int64).data_ptr()
        arguments.member = checked_tensor("member", order.member, (rows,), torch.int64).data_ptr()
    return Call(loaded.teleport_adamw, arguments, "mix", (grad, state, out, weighting))


def combine(
    terms: Sequence[tuple[float | Tensor, int, Tensor]], lr: Tensor, out: Tensor, threads: int
) -> Call:
    """Prepare a call that computes `out = sum(factor * lr**power * x)`, adding the terms in order.

    Args:
        terms: Triples (factor, power, x), where power is -1, 0 or 1 and x has shape (models,
            parameters). For lr = 0, lr**-1 counts as 0. A factor is a number, or float64 of shape
            (models, 1).
        lr: The step size of each model, shape (models,).
        out: Receives the sum, shape (models, parameters). It may be one of the terms, but must not
            overlap them otherwise. All tensors have its dtype, which is float32 or float64.
        threads: The number of threads to use for large tensors.

    Returns:
        The call, not yet executed.

    Raises:
        UserError: If there are no terms, or a tensor has the wrong shape or dtype.
    """
    if not terms:
        raise UserError("a sum needs at least one term, got none")
    rows, width = out.shape
    dtype = float_dtype(out)
    out = checked_tensor("out", out, (rows, width), dtype, rows=True)
    lr = checked_tensor("lr", lr, (rows,), dtype)
    terms = [
        (factor, power, checked_tensor("a term", x, (rows, width), dtype, rows=True))
        for factor, power, x in terms
    ]
    structs = (TERM * len(terms))(*(_term(*term) for term in terms))
    loaded = library()
    assert loaded is not None
    arguments = SUM(
        rows,
        width,
        len(terms),
        ctypes.addressof(structs),
        lr.data_ptr(),
        out.data_ptr(),
        out.stride(0),
        threads if out.numel() >= POOLED else 1,
        dtype == torch.float64,
    )
    return Call(loaded.teleport_combine, arguments, "mix", (structs, terms, lr, out))


def _term(factor: float | Tensor, power: int, x: Tensor) -> ctypes.Structure:
    """Create the `Term` struct of csrc/operations.hpp."""
    if not isinstance(factor, Tensor):
        return TERM(x.data_ptr(), x.stride(0), factor, power)
    factors = checked_tensor("a factor", factor, (len(x), 1), torch.float64)
    return TERM(x.data_ptr(), x.stride(0), 0, power, factors.data_ptr())


def clip(
    grad: Tensor, limit: float, epsilon: float, weights: Tensor | None, node: Tensor, rows: Rows
) -> Call:
    """Prepare a call that limits the norm of each gradient, in place.

    Args:
        grad: The gradients, shape (models, parameters).
        limit: The largest Euclidean norm.
        epsilon: What is added to a norm before `limit` is divided by it.
        weights: Each node's factor in its gradient, which does not count towards the norm, shape
            (nodes, 1); None if there are none.
        node: Whose weight to use, int64 of shape (members,).
        rows: Assigns each model to one of the entries of `node`.

    Returns:
        The call, not yet executed.
    """
    n, width = len(rows.member), grad.shape[1]
    grad = checked_tensor("grad", grad, (n, width), rows=True)
    node = checked_tensor("node", node, (max(rows.members, len(node)),), torch.int64)
    if weights is not None:
        weights = checked_tensor("weights", weights, (len(weights), 1))
    loaded = library()
    assert loaded is not None
    arguments = CLIP(
        n,
        width,
        grad.data_ptr(),
        grad.stride(0),
        node.data_ptr(),
        rows.member.data_ptr(),
        None if weights is None else weights.data_ptr(),
        limit,
        epsilon,
        rows.threads if grad.numel() >= POOLED else 1,
    )
    return Call(loaded.teleport_clip, arguments, "gradient", (grad, weights, node, rows))


def copy_at_nodes(
    of_nodes: Tensor, of_models: Tensor, *, node: Tensor, home: Tensor, rows: Rows, stores: bool
) -> Call:
    """Prepare `of_models = of_nodes[node[rows.member] + home]`, or if it `stores` the reverse."""
    n, width, dtype = len(rows.member), of_nodes.shape[1], of_nodes.dtype
    operands = (
        checked_tensor("the nodes' buffers", of_nodes, (len(of_nodes), width), dtype),
        checked_tensor("the models' buffers", of_models, (n, width), dtype),
        checked_tensor("node", node, (max(rows.members, len(node)),), torch.int64),
        rows.member,
        checked_tensor("home", home, (n,), torch.int64),
    )
    loaded = library()
    assert loaded is not None
    threads = rows.threads if n * width >= POOLED else 1
    addresses = (x.data_ptr() for x in operands)
    arguments = AT_NODES(n, width * dtype.itemsize, *addresses, stores, threads)
    return Call(loaded.teleport_at_nodes, arguments, "mix", operands)


LANES = 16
"""Rows of a matrix are padded to a multiple of this many floats, the widest vector register."""


class NativeQuadratic:
    """Quadratic objectives whose gradients, `H_i x - linear_i + noise`, are computed in C++.

    Args:
        hessian: Each node's H_i: shape (n, d, d), or (n, 1) for a multiple of the identity.
        linear: Each node's linear term, shape (n, d). Its dtype, float32 or float64, is also that
            of `hessian` and of the models.
    """

    def __init__(self, hessian: Tensor, linear: Tensor) -> None:
        n, self.dim = linear.shape
        hessian_shape = (n, self.dim, self.dim) if hessian.ndim == 3 else (n, 1)
        dtype = float_dtype(linear)
        hessian = checked_tensor("hessian", hessian.contiguous(), hessian_shape, dtype)
        linear = checked_tensor("linear", linear.contiguous(), (n, self.dim), dtype)
        self.pitch = 0
        if hessian.ndim == 3:
            self.pitch = -(-self.dim // LANES) * LANES
            hessian = F.pad(hessian, (0, self.pitch - self.dim))
        self.hessian = hessian
        self.linear = linear
        loaded = library()
        assert loaded is not None
        self._function = loaded.teleport_quadratic

    def gradient(self, rows: Rows, x: Tensor, grad: Tensor, node: Tensor, noise: Tensor) -> Call:
        """Prepare a call that computes each model's gradient.

        Args:
            rows: Assigns each model to one of the `members` entries of `node` and `noise`.
            x: The parameters, shape (models, d).
            grad: Receives the gradients, shape (models, d).
            node: Whose objective to use, int64 of shape (members,).
            noise: The noise to add, float32 of shape (members, d), or (members, 0) for none.

        Returns:
            The call, not yet executed.
        """
        members = max(rows.members, len(node))
        node = checked_tensor("node", node, (members,), torch.int64)
        noise = checked_tensor("noise", noise, (members, self.dim if noise.numel() else 0))
        arguments = QUADRATIC(
            rows.struct(x, grad, self.dim, self.linear.dtype),
            self.dim,
            self.pitch,
            self.hessian.data_ptr(),
            self.linear.data_ptr(),
            noise.data_ptr() if noise.numel() else None,
            node.data_ptr(),
        )
        return Call(self._function, arguments, "gradient", (self, rows, x, grad, node, noise))


COMPRESSORS: tuple[type[Compressor], ...] = (TopK, RandomK, Sign, QSGD)
"""The compressors that the library implements; the index is their code in C++."""


def compress(
    compressor: Compressor, x: Tensor, key: Tensor, rows: Rows, out: Tensor, call: int = 0
) -> Call:
    """Prepare a call that compresses each vector.

    Args:
        compressor: An instance of one of `COMPRESSORS`.
        x: The vectors, shape (models, parameters).
        key: The random keys, int64 of shape (members,).
        rows: Assigns each model to one of the keys.
        out: Receives the compressed vectors in dense form. It must not share memory with `x`.
        call: The number of earlier compressions in the round, as in `key_of_call`.

    Returns:
        The call, not yet executed.
    """
    n, width = out.shape
    out = checked_tensor("out", out, (n, width), rows=True)
    x = checked_tensor("x", x, (n, width), rows=True)
    key = checked_tensor("key", key, (rows.members,), key.dtype)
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
        call,
        n_kept(getattr(compressor, "share", 1.0), width),
        getattr(compressor, "levels", 1),
        getattr(compressor, "bucket", 0) or width,
        rows.threads if out.numel() >= POOLED else 1,
    )
    return Call(loaded.teleport_compress, arguments, "mix", (x, key, rows, out))
