"""Replacements for torch's functions on the CPU, most of them for `vmap`, where they are slow.

Each computes the same as torch's function, up to rounding, and calls it for unusual arguments.
"""

from __future__ import annotations

import functools
import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch._C._functorch import is_batchedtensor
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from teleport_bench.models.layers import safe_conv2d
from teleport_bench.native import masks

Function = Callable[..., Any]
Forms = Mapping[Function, Function]
"""A mapping from functions of torch to their replacements under `vmap`."""


class Replacing(TorchFunctionMode):
    """Replaces functions of torch in a `with` block, and collects all that are called."""

    def __init__(self, forms: Forms) -> None:
        super().__init__()
        self._forms = forms
        self.called = set[Function]()

    def __torch_function__(
        self, func: Function, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        self.called.add(func)
        return self._forms.get(func, func)(*args, **(kwargs or {}))


def forms_for(called: frozenset[Function]) -> Forms:
    """Return the replacements that speed up a module which calls these functions."""
    forms: dict[Function, Function] = {
        kind: functools.partial(_recurrent, kind) for kind in called & RECURRENT
    }
    if forms:
        forms |= DROPOUT_IN_MEMORY_ORDER
    if F.scaled_dot_product_attention in called:
        forms[F.scaled_dot_product_attention] = _attention
    if F.multi_head_attention_forward in called:
        forms[F.multi_head_attention_forward] = functools.partial(_multi_head_attention, _attention)
    # these norms would copy their input back to the usual layout
    if F.conv2d in called and not called & {F.batch_norm, F.instance_norm}:
        forms |= {F.conv2d: _conv2d, F.group_norm: _group_norm, F.max_pool2d: _max_pool2d}
        forms[Tensor.view] = _view
    return forms


def forms_without_gradients(forms: Forms) -> Forms:
    """Return those replacements that also pay off if no gradient is needed.

    torch then has a fused kernel for a transformer layer, which it only uses outside `Replacing`.
    """
    return {key: form for key, form in forms.items() if key is not F.multi_head_attention_forward}


class _AllRows(torch.autograd.Function):
    """Lets code inside `vmap` call a function on the batched tensors of all models at once.

    Autograd records the function's own operations, so that this class needs no `backward`.
    """

    @staticmethod
    def setup_context(ctx: Any, inputs: Any, output: Any) -> None:
        """Save nothing; `vmap` requires this method."""

    @staticmethod
    def vmap(info: Any, in_dims: Any, *args: Any) -> Any:
        """Move the models' dimension to the front, and expand tensors that all models share."""
        function, *tensors = args
        stacked = [
            t.expand(info.batch_size, *t.shape) if dim is None else t.movedim(dim, 0)
            for t, dim in zip(tensors, in_dims[1:], strict=True)
        ]
        return function(*stacked), 0


def _of_all_rows(function: Function, *tensors: Tensor) -> Any:
    """Inside `vmap`, call a function once on the tensors of all models, bypassing the batching."""
    if any(map(is_batchedtensor, tensors)):
        return _AllRows.apply(function, *tensors)
    # a frozen layer, on inputs that all models share
    result = function(*(t[None] for t in tensors))
    return result[0] if isinstance(result, Tensor) else tuple(t[0] for t in result)


# ---- dropout --------------------------------------------------------------------------------


def _dropout(x: Tensor, **options: Any) -> Tensor:
    """Draw the mask in the order of the input's memory, as torch does without `vmap`.

    Under `vmap` torch draws it in the order of the indices. That is as random, but gives another
    mask for a transposed input, such as the output of attention or an RNN with `batch_first`.
    """
    order = sorted(range(x.ndim), key=x.stride, reverse=True)
    if order == sorted(order) or 0 in x.stride():
        return F.dropout(x, **options)
    inverse = [order.index(dim) for dim in range(x.ndim)]
    return F.dropout(x.permute(order), **options).permute(inverse)


DROPOUT_IN_MEMORY_ORDER: Forms = {F.dropout: _dropout}


# ---- attention ------------------------------------------------------------------------------

FEW_KEYS = 16
"""torch's softmax over a last dimension with fewer entries than this does not fill a vector
register, and takes several times as long as one over an earlier dimension.
"""


def _causal(scores: Tensor) -> Tensor:
    """Hide the later keys from each query, in scores of shape (.., queries, keys)."""
    return scores + torch.full(scores.shape[-2:], -torch.inf, dtype=scores.dtype).triu(1)


def _attention(query: Tensor, key: Tensor, value: Tensor, *args: Any, **options: Any) -> Tensor:
    """Compute attention, skipping torch's slow special case for fully masked queries."""
    masked = options.get("attn_mask") is not None
    is_widened = query.element_size() < 4  # torch computes these in float32
    if args or masked or is_widened or options.get("enable_gqa"):
        return F.scaled_dot_product_attention(query, key, value, *args, **options)
    scale = options.get("scale")
    scores = (query * (query.shape[-1] ** -0.5 if scale is None else scale)) @ key.mT
    if options.get("is_causal"):
        scores = _causal(scores)
    if scores.shape[-1] < FEW_KEYS:
        weights = scores.movedim(-1, 0).softmax(0).movedim(0, -1).contiguous()
    else:
        weights = scores.softmax(-1)
    return F.dropout(weights, options.get("dropout_p", 0.0)) @ value


_MULTI_HEAD_SIGNATURE = inspect.signature(F.multi_head_attention_forward)


def _multi_head_attention(
    attention: Function, *args: Any, **options: Any
) -> tuple[Tensor, Tensor | None]:
    """Compute the self-attention of torch's transformer layers with a replacement of attention.

    torch's function calls its own attention, which no replacement reaches. Under `vmap` it also
    copies the weights of the first projection for each position of a sequence.
    """
    bound = _MULTI_HEAD_SIGNATURE.bind(*args, **options)
    bound.apply_defaults()
    call = SimpleNamespace(**bound.arguments)
    if not _is_usual_self_attention(call):
        return F.multi_head_attention_forward(*args, **options)
    length, batch, width = call.query.shape
    tokens = call.query.transpose(0, 1).reshape(batch * length, width)
    projected = F.linear(tokens, call.in_proj_weight, call.in_proj_bias)
    heads = projected.view(batch, length, 3, call.num_heads, -1).permute(2, 0, 3, 1, 4)
    mask = _merged_mask(call)
    attended = attention(
        *heads.contiguous().unbind(),  # queries, keys and values, each (batch, heads, length, ..)
        attn_mask=mask,
        dropout_p=call.dropout_p if call.training else 0.0,
        is_causal=call.is_causal and mask is None,
    )
    # Positions come first in memory, as in torch, since that decides the masks of a later dropout.
    tokens = attended.permute(2, 0, 1, 3).reshape(length * batch, width)
    outputs = F.linear(tokens, call.out_proj_weight, call.out_proj_bias)
    return outputs.view(length, batch, -1), None


def _is_usual_self_attention(call: SimpleNamespace) -> bool:
    """Whether this is self-attention, with only the options that transformer layers use."""
    extra_keys = (call.bias_k, call.bias_v, call.static_k, call.static_v)
    given = (call.attn_mask, call.key_padding_mask)
    return (
        call.query is call.key is call.value
        and call.query.ndim == 3
        and not (call.need_weights or call.add_zero_attn or call.use_separate_proj_weight)
        and all(extra is None for extra in extra_keys)
        # `nn.MultiheadAttention` has converted boolean masks to numbers that are added
        and all(mask is None or (mask.ndim == 2 and mask.is_floating_point()) for mask in given)
    )


def _merged_mask(call: SimpleNamespace) -> Tensor | None:
    """Return what is added to the scores of attention; None if at most `is_causal` is needed."""
    if call.key_padding_mask is None:
        return None if call.is_causal else call.attn_mask
    padding: Tensor = call.key_padding_mask[:, None, None]
    return padding if call.attn_mask is None else padding + call.attn_mask


# ---- dropout of one model -------------------------------------------------------------------


def _attention_with_dropout(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    **options: Any,
) -> Tensor:
    """Compute attention as torch does if it has dropout, for which the CPU has no fused kernel.

    The bits are the same. But C++ draws the masks, and fully masked queries are only looked for if
    there can be some.
    """
    scale = options.get("scale")
    scale = 1 / math.sqrt(query.shape[-1]) if scale is None else scale
    is_widened = query.element_size() < 4 or torch.is_autocast_enabled("cpu")
    is_unusual = options.get("enable_gqa") or scale < 0 or (is_causal and attn_mask is not None)
    if not dropout_p or is_widened or is_unusual or query.is_nested:
        arguments = query, key, value, attn_mask, dropout_p, is_causal
        return F.scaled_dot_product_attention(*arguments, **options)
    scores = (query * math.sqrt(scale)) @ (key.mT * math.sqrt(scale))
    if attn_mask is not None:
        is_boolean = attn_mask.dtype == torch.bool
        added = torch.where(attn_mask, 0.0, -torch.inf) if is_boolean else attn_mask
        weights = torch._safe_softmax(scores + added, -1)
    elif is_causal:
        weights = _causal(scores).softmax(-1)
    else:
        weights = scores.softmax(-1)
    return masks.dropout(weights, dropout_p) @ value


FAST_DROPOUT: Forms = {
    F.dropout: masks.dropout,
    F.scaled_dot_product_attention: _attention_with_dropout,
    F.multi_head_attention_forward: functools.partial(
        _multi_head_attention, _attention_with_dropout
    ),
}
"""The replacements with which one model trains with masks from C++. torch's own take a quarter of
the time of a small transformer.
"""


# ---- images ---------------------------------------------------------------------------------


def _as_channels(function: Function, x: Tensor, *parameters: Tensor | None) -> Tensor:
    """Apply a layer to all models in one call, by concatenating their channels.

    The channels are last in memory, so that torch computes several in each vector register.
    """

    def joined(x: Tensor, *stacked_parameters: Tensor) -> Tensor:
        images = x.transpose(0, 1).flatten(1, 2).contiguous(memory_format=torch.channels_last)
        flat = (p.flatten(0, 1) for p in stacked_parameters)
        y: Tensor = function(len(x), images, *(p if p is None else next(flat) for p in parameters))
        return torch.unflatten(y, 1, (len(x), -1)).transpose(0, 1)

    if x.ndim != 4:
        return function(1, x, *parameters)  # type: ignore[no-any-return]
    result: Tensor = _of_all_rows(joined, x, *(p for p in parameters if p is not None))
    return result


def _conv2d(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Any = 1,
    padding: Any = 0,
    dilation: Any = 1,
    groups: int = 1,
) -> Tensor:
    def convolve(rows: int, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        return safe_conv2d(x, weight, bias, stride, padding, dilation, rows * groups)

    if not is_batchedtensor(weight):  # frozen: `vmap` makes one large batch
        return convolve(1, x, weight, bias)
    return _as_channels(convolve, x, weight, bias)


def _group_norm(
    x: Tensor, groups: int, weight: Tensor | None, bias: Tensor | None, eps: float
) -> Tensor:
    """Compute GroupNorm from basic operations, instead of torch's own kernel.

    With channels last, that kernel loses the variance of values far from zero, and crashes if they
    need no gradient.
    """

    def normalise(rows: int, x: Tensor, weight: Tensor | None, bias: Tensor | None) -> Tensor:
        def mean(values: Tensor) -> Tensor:
            sums = values.sum((1, 2)).reshape(len(x), rows * groups, -1) / (x.shape[2] * x.shape[3])
            return sums.mean(2, keepdim=True).expand_as(sums).reshape(len(x), 1, 1, -1)

        y = x.permute(0, 2, 3, 1)
        y = y + mean(y).neg()  # the backward pass of a subtraction would negate the whole gradient
        scale = (mean(y * y) + eps).rsqrt()
        y = y * (scale if weight is None else scale * weight)
        return (y if bias is None else y.add_(bias)).permute(0, 3, 1, 2)

    if x.ndim != 4:
        return F.group_norm(x, groups, weight, bias, eps)
    return _as_channels(normalise, x, weight, bias)


def _max_pool2d(x: Tensor, *args: Any, **options: Any) -> Tensor:
    return _as_channels(lambda _, x: F.max_pool2d(x, *args, **options), x)


def _view(x: Tensor, *args: Any, **options: Any) -> Tensor:
    """Replace `Tensor.view` by a reshape, which also works with the channels-last layout."""
    try:
        return x.view(*args, **options)
    except RuntimeError:
        return x.contiguous().view(*args, **options)


# ---- images of one model, with channels last ------------------------------------------------


def _conv2d_channels_last(input: Tensor, weight: Tensor, *args: Any, **options: Any) -> Tensor:  # noqa: A002
    """Convolve with the channels last in memory, which the following layers then keep.

    That layout needs transposed copies of the weights, which only pays if there are few of them.
    """
    has_few_weights = input.ndim == 4 and weight.numel() <= input.numel()
    x = input.to(memory_format=torch.channels_last) if has_few_weights else input.contiguous()
    return safe_conv2d(x, weight, *args, **options)


def _group_norm_channels_last(x: Tensor, *args: Any, **options: Any) -> Tensor:
    """Avoid torch's kernel for channels last if the input needs no gradient: it would crash."""
    is_safe = x.requires_grad or not torch.is_grad_enabled()
    return F.group_norm(x if is_safe else x.contiguous(), *args, **options)


def _dropout_in_usual_order(x: Tensor, p: float, training: bool, inplace: bool) -> Tensor:
    """Draw the mask that an image would get in the usual layout."""
    if not training or x.ndim != 4 or not x.is_contiguous(memory_format=torch.channels_last):
        return F.dropout(x, p, training, inplace)
    mask = F.dropout(x.new_ones(x.shape), p)
    return x.mul_(mask) if inplace else x * mask


CHANNELS_LAST: Forms = {
    F.conv2d: _conv2d_channels_last,
    F.group_norm: _group_norm_channels_last,
    F.dropout: _dropout_in_usual_order,
    Tensor.view: _view,
}
"""The replacements with which one model computes its images with the channels last in memory."""


# ---- recurrent layers -----------------------------------------------------------------------

RECURRENT: set[Function] = {torch.gru, torch.lstm, torch.rnn_tanh, torch.rnn_relu}


def _recurrent(kind: Function, x: Tensor, start: Any, weights: Any, *options: Any) -> Any:
    """Compute a GRU, LSTM or plain RNN, layer by layer and direction by direction."""
    biased, layers, dropout, training, both_ways, batch_first = options
    if not isinstance(biased, bool):  # packed sequences have other arguments
        return kind(x, start, weights, *options)
    states = start if kind is torch.lstm else (start,)
    n_directions = 1 + both_ways
    n_weights = len(weights) // (layers * n_directions)  # of one layer in one direction
    scan: Function
    if kind is torch.lstm:
        scan = functools.partial(_lstm, biased)
    else:
        scan = functools.partial(_scan, kind)
    if batch_first:
        x = x.transpose(0, 1)
    last_states = []
    for layer in range(layers):
        if layer:
            x = F.dropout(x, dropout, training)
        outputs = []
        for backward in range(n_directions):
            i = layer * n_directions + backward
            first_states = [state[i] for state in states]
            layer_weights = weights[i * n_weights : (i + 1) * n_weights]
            sequence = x.flip(0) if backward else x
            y, *last = _of_all_rows(scan, sequence, *first_states, *layer_weights)
            outputs.append(y.flip(0) if backward else y)
            last_states.append(last)
        x = torch.cat(outputs, 2) if both_ways else outputs[0]
    if batch_first:
        x = x.transpose(0, 1)
    return x, *map(torch.stack, zip(*last_states, strict=True))


def _scan(
    kind: Function,
    x: Tensor,
    h: Tensor,
    input_weight: Tensor,
    state_weight: Tensor,
    *biases: Tensor,
) -> tuple[Tensor, Tensor]:
    """Loop over the time steps of a GRU or plain RNN; return all hidden states and the last.

    x: (models, steps, batch, inputs); h: (models, batch, width). In the loop, samples are the last
    dimension, so that each gate of a model is contiguous.
    """
    input_bias, state_bias = (b[..., None] for b in biases or h.new_zeros(2, 1, 1))
    # The inputs' part of the gates does not depend on the state, so all time steps take one
    # product.
    inputs = torch.baddbmm(input_bias, input_weight, x.flatten(1, 2).mT)
    sizes = [2 * h.shape[2], h.shape[2]]
    h = h.mT
    states = []
    for from_input in torch.unflatten(inputs, 2, x.shape[1:3]).movedim(2, 0).contiguous():
        from_state = torch.baddbmm(state_bias, state_weight, h)
        if kind is torch.gru:
            input_gates, from_input = torch.split(from_input, sizes, 1)
            state_gates, from_state = torch.split(from_state, sizes, 1)
            reset, update = (input_gates + state_gates).sigmoid_().chunk(2, 1)
            # h <- (1 - update) tanh(from_input + reset * from_state) + update * h
            h = torch.addcmul(from_input, reset, from_state).tanh_().lerp(h, update)
        elif kind is torch.rnn_tanh:
            h = (from_input + from_state).tanh_()
        else:
            h = (from_input + from_state).relu_()
        states.append(h)
    return torch.stack(states, 1).mT.contiguous(), h.mT.contiguous()


def _lstm(biased: bool, *tensors: Tensor) -> tuple[Tensor, ...]:
    """Return outputs and both last states of an LSTM, by torch's fused kernel for each model."""
    options = biased, 1, 0.0, torch.is_grad_enabled(), False, False
    rows = [
        torch.lstm(x, (h[None], c[None]), weights, *options)
        for x, h, c, *weights in zip(*tensors, strict=True)
    ]
    outputs, *states = zip(*rows, strict=True)
    return torch.stack(outputs), *map(torch.cat, states)
