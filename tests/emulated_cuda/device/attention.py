"""CUDA's memory-efficient attention, for which the CPU has no kernel, on CPU tensors.

It has the shapes of torch's meta function and the checks of the real backward pass. That pass needs
the logsumexp of the forward pass, which torch leaves out if no input seems to need a gradient, as
under vmap.
"""

from __future__ import annotations

import torch
from torch import Tensor

LOGSUMEXP_ALIGNMENT = 32


def forward(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_bias: Tensor | None,
    compute_log_sumexp: bool,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    scale: float | None = None,
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return the output, room for the logsumexp, and the seed and offset of dropout."""
    assert dropout_p == 0, "see choose_attention in device.cpp"
    batch, heads, length, _ = query.shape
    output = _probabilities(query, key, attn_bias, is_causal, scale) @ value
    output = output.transpose(1, 2).contiguous().transpose(1, 2)  # the real kernel's layout
    padded = length + -length % LOGSUMEXP_ALIGNMENT
    logsumexp = query.new_zeros(batch, heads, padded if compute_log_sumexp else 0)
    seed = query.new_zeros((), dtype=torch.int64)
    return output, logsumexp, seed, seed.clone()


def backward(
    grad_out_: Tensor,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_bias: Tensor | None,
    logsumexp: Tensor,
    is_causal: bool = False,
    scale: float | None = None,
    **_: object,
) -> tuple[Tensor, Tensor, Tensor, Tensor | None]:
    """Return the gradients of query, key, value and bias."""
    if query.shape[1] > 1 and logsumexp.stride(1) % 8:
        raise RuntimeError("LSE is not correctly aligned (strideH)")
    if not logsumexp.numel():
        raise RuntimeError("CUDA error: an illegal memory access (the logsumexp is empty)")
    probabilities = _probabilities(query, key, attn_bias, is_causal, scale)
    grad_probabilities = grad_out_ @ value.mT
    mean = (probabilities * grad_probabilities).sum(-1, keepdim=True)
    grad_scores = probabilities * (grad_probabilities - mean)
    grad_products = grad_scores * (scale or query.shape[-1] ** -0.5)
    grad_bias = None if attn_bias is None else grad_scores
    return grad_products @ key, grad_products.mT @ query, probabilities.mT @ grad_out_, grad_bias


def _probabilities(
    query: Tensor, key: Tensor, bias: Tensor | None, is_causal: bool, scale: float | None
) -> Tensor:
    scores = query @ key.mT * (scale or query.shape[-1] ** -0.5)
    if bias is not None:
        scores = scores + bias
    if is_causal:
        scores = scores + scores.new_full(scores.shape[-2:], -torch.inf).triu(1)
    return scores.softmax(-1)
