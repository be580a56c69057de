"""The functions of torch that the C++ library has for sequences of tokens.

Rules are called as those of `torch_functions`, which most of them use with each token as a sample.
They return a `View`, the `Scores` of an attention, or the loss; for several tensors, one of each.
"""

# The rules keep the names of torch's arguments, also of those that they do not need.
# ruff: noqa: A002, ARG001

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map

from teleport_bench.native import attention, torch_functions
from teleport_bench.native.attention import Scores
from teleport_bench.native.builder import Gain, LossPart, UnsupportedError, require
from teleport_bench.native.graph import NONE
from teleport_bench.native.token_builder import (
    MIXES_TOKENS,
    Activation,
    TokenBuilder,
    View,
    in_order,
    view_of_vectors,
)

Rule = Callable[..., Any]


def _of_samples(
    name: str, graph: TokenBuilder, width: int, *args: Any, **kwargs: Any
) -> Activation:
    """Apply a rule of `torch_functions` to activations; its result has `width` features."""
    arguments = (graph.as_samples(arg) if isinstance(arg, Activation) else arg for arg in args)
    number = torch_functions.RULES[name](graph, torch.empty(2, width), *arguments, **kwargs)
    assert isinstance(number, int)
    return Activation(number, width)


# Shapes


def _reshape(graph: TokenBuilder, result: Tensor, input: Tensor, *_: Any, **__: Any) -> object:
    require(result.dtype == input.dtype, f"to {result.dtype}")
    content = graph.content_of(input)
    if isinstance(content, Gain) or (
        isinstance(content, Scores) and result.shape[-2:] == input.shape[-2:]
    ):
        return content
    view = graph.view_of(input)
    return view.at(view.places.reshape(result.shape))


def _rearrange(
    name: str, graph: TokenBuilder, result: Any, input: Tensor, *args: Any, **kwargs: Any
) -> Any:
    """Translate a function that only picks or moves numbers, by applying it to their places."""
    for index in tree_leaves((args, kwargs)):
        if isinstance(index, Tensor):
            graph.constant(index)
    view = graph.view_of(input)
    places = getattr(view.places, name)
    return tree_map(view.at, places(*args, **kwargs) if callable(places) else places)


def _concatenate(
    name: str, graph: TokenBuilder, result: Tensor, tensors: Sequence[Tensor], dim: int = 0
) -> View:
    views = graph.join([graph.view_of(tensor) for tensor in tensors])
    return views[0].at(getattr(torch, name)([view.places for view in views], dim))


# Embeddings


def _embedding(
    graph: TokenBuilder,
    result: Tensor,
    input: Tensor,
    weight: Tensor,
    padding_idx: int | None = None,
    norm_type: float = 2.0,
    **options: Any,
) -> View:
    for name, option in options.items():
        require(option is None or option is False, f"with {name}")
    require(weight.requires_grad, "whose weight is not trained")
    if graph.is_constant(input):  # positions
        require(padding_idx is None, "of positions with padding_idx")
        table = graph.view_of(weight)
        return table.at(table.places[graph.constant(input)])
    view = graph.view_of(input)
    require(view.is_of("tokens"), "of the targets")
    padding = NONE if padding_idx is None else padding_idx % len(weight)
    embedded = graph.look_up("embedding", weight, weight.shape[1], padding=padding)
    return view_of_vectors(embedded, view.places)


def _by_position(graph: TokenBuilder, numbers: Tensor, parameter: Tensor | None) -> Activation:
    """Turn constants, or the places in a parameter, into an activation; (tokens, features)."""
    width = numbers.shape[1]
    numbers = numbers.view(graph.batch, graph.length, width)
    require((numbers == numbers[0]).all(), "with a tensor that differs between the samples")
    if parameter is None:
        return graph.look_up("position_embedding", numbers[0], width, stride=width)
    first = int(numbers[0, 0, 0])
    stride = int(numbers[0, min(1, graph.length - 1), 0]) - first
    expected = first + stride * in_order(graph.length, 1) + torch.arange(width)
    if not numbers[0].equal(expected):
        return graph.spread(Gain(parameter), numbers[0])
    return graph.look_up("position_embedding", parameter, width, padding=first, stride=stride)


# Functions of single numbers


def _operands(graph: TokenBuilder, result: Tensor, *operands: Any) -> tuple[list[Any], Tensor]:
    """Broadcast operands to activations or numbers; also return the places of their result."""
    tensors = [each for each in operands if isinstance(each, Tensor)]
    views = [graph.view_of(t) for t in tensors if not (graph.is_constant(t) or graph.gain_in(t))]
    require(views, "of a parameter")
    leader = next((view for view in views if isinstance(view.source, Activation)), views[0])
    order = leader.tokens.expand(result.shape).flatten().argsort(stable=True)
    require(len(order) % graph.n_tokens == 0, MIXES_TOKENS)

    def by_token(numbers: Tensor) -> Tensor:
        return numbers.expand(result.shape).flatten()[order].view(graph.n_tokens, -1)

    def converted(operand: Any) -> Any:
        if not isinstance(operand, Tensor):
            return operand
        if graph.is_constant(operand):
            if graph.constant(operand).numel() == 1:
                return operand.item()
            return _by_position(graph, by_token(operand), None)
        if isinstance(gain := graph.content_of(operand), Gain):
            return graph.spread(gain, by_token(in_order(*operand.shape)))
        view = graph.view_of(operand)
        if isinstance(view.source, Tensor):
            return _by_position(graph, by_token(view.places), view.source)
        return graph.gather(view.at(by_token(view.places)))

    places = torch.empty_like(order).index_copy_(0, order, torch.arange(len(order)))
    return [converted(operand) for operand in operands], places.view(result.shape)


def _activation(
    name: str, graph: TokenBuilder, result: Tensor, input: Tensor, *args: Any, **kwargs: Any
) -> View:
    (x,), places = _operands(graph, result, input)
    return View(_of_samples(name, graph, x.width, x, *args, **kwargs), places)


def _arithmetic(
    name: str, graph: TokenBuilder, result: Tensor, input: Any, other: Any, **options: Any
) -> View | Gain:
    if name == "add" and (gain := torch_functions.shifted_gain(graph, input, other, **options)):
        return gain
    operands, places = _operands(graph, result, input, other)
    width = result.numel() // graph.n_tokens
    return View(_of_samples(name, graph, width, *operands, **options), places)


def _dropout(
    graph: TokenBuilder,
    result: Tensor,
    input: Tensor,
    p: float = 0.5,
    training: bool = True,
    inplace: bool = False,
) -> View:
    view = graph.view_of(input)
    if not training or p == 0:
        return view
    require(p < 1, "with p = 1")
    x, tokens = graph.vectors_of(view)
    # torch draws the mask in the order of its memory
    mask = torch.empty_like(input, dtype=torch.int64).copy_(view_of_vectors(x, tokens).places)
    drawn = mask.as_strided((mask.numel(),), (1,))
    by_sample = in_order(graph.batch, graph.length, x.width)
    is_by_sample = drawn.equal(by_sample.flatten())
    is_by_position = not is_by_sample and drawn.equal(by_sample.transpose(0, 1).flatten())
    require(is_by_sample or is_by_position, "for inputs whose features are not stored last")
    number = graph.add_dropout(x.number, (x.width, 1, 1), 1 - p, stride=int(is_by_position))
    return view_of_vectors(Activation(number, x.width), tokens)


# Functions of the features of a token


def _of_vectors(
    name: str, graph: TokenBuilder, result: Tensor, input: Tensor, *args: Any, **kwargs: Any
) -> View:
    x, tokens = graph.vectors_of(graph.view_of(input))
    return view_of_vectors(_of_samples(name, graph, result.shape[-1], x, *args, **kwargs), tokens)


def _of_each_vector(
    name: str, graph: TokenBuilder, result: Tensor, input: Tensor, *args: Any, **kwargs: Any
) -> View:
    """Apply a rule to the last dimension, of which a token may have one for each head."""
    view = graph.view_of(input)
    vectors = view.places.reshape(-1, input.shape[-1])
    order = view.at(vectors[:, 0]).tokens.argsort(stable=True)
    require(len(order) % graph.n_tokens == 0, MIXES_TOKENS)
    x = graph.gather(view.at(vectors[order]))
    samples = graph.as_samples(x, input.shape[-1])
    outputs = torch.empty(*samples.shape[:2], result.numel() // len(order))
    number = torch_functions.RULES[name](graph, outputs, samples, *args, **kwargs)
    assert isinstance(number, int)
    places = in_order(len(order), outputs.shape[2])[order.argsort()]
    return View(Activation(number, outputs[0].numel()), places.view(result.shape))


def _normalise(
    name: str,
    graph: TokenBuilder,
    result: Tensor,
    input: Tensor,
    normalized_shape: Sequence[int],
    *args: Any,
    **kwargs: Any,
) -> View:
    require(len(normalized_shape) == 1, "over several dimensions")
    return _of_each_vector(name, graph, result, input, normalized_shape, *args, **kwargs)


def _require_last(input: Tensor, dim: int | Sequence[int] | None) -> None:
    named = [*dim] if isinstance(dim, Sequence) else [dim]
    require(named in ([-1], [input.ndim - 1]), "over another dimension than the last")


def _reduce(
    name: str,
    graph: TokenBuilder,
    result: Tensor,
    input: Tensor,
    dim: int | Sequence[int] | None = None,
    keepdim: bool = False,
) -> View | LossPart:
    if name == "mean" and isinstance(loss := graph.content_of(input), LossPart):
        return loss
    _require_last(input, dim)
    return _of_each_vector(name, graph, result, input, -1)


def _norm(
    graph: TokenBuilder,
    result: Tensor,
    input: Tensor,
    p: float | str = 2,
    dim: int | Sequence[int] | None = None,
    keepdim: bool = False,
    **options: Any,
) -> View:
    _require_last(input, dim)
    return _of_each_vector("norm", graph, result, input, p, -1, **options)


def _softmax(
    name: str,
    graph: TokenBuilder,
    result: Tensor,
    input: Tensor,
    dim: int | None = None,
    _stacklevel: int = 3,
    dtype: torch.dtype | None = None,
) -> View | Scores:
    _require_last(input, dim)
    if name == "softmax" and isinstance(scores := graph.content_of(input), Scores):
        return attention.softmax(scores)
    return _of_vectors(name, graph, result, input, -1)


def _matmul(graph: TokenBuilder, result: Tensor, input: Tensor, other: Tensor) -> View | Scores:
    right = graph.view_of(other)
    require(other.ndim > 1, "with a vector")
    if isinstance(weight := right.source, Tensor):
        is_transposed = right.places.mT.equal(in_order(*weight.shape))
        require(is_transposed, "with a parameter, except as x @ weight.T")
        return _of_vectors("linear", graph, result, input, weight)
    require(input.shape[:-2] == other.shape[:-2], "with broadcasting")
    if isinstance(scores := graph.content_of(input), Scores):
        return attention.attend(graph, scores, right)
    return attention.scores_of(graph, graph.view_of(input), right.at(right.places.mT))


def _einsum(
    graph: TokenBuilder, result: Tensor, equation: str, input: Tensor, other: Tensor
) -> View | Scores:
    """Translate the two products of an attention, whose scores end with queries and keys."""
    refusal = "except for the products of an attention"
    terms = str(equation).replace(" ", "").replace("->", ",").split(",")
    require(len(terms) == 3 and all(map(str.isalpha, terms)), refusal)
    left, right, output = terms

    def arranged(view: View, before: str, after: str) -> View:
        require(sorted(before) == sorted(after) == sorted(set(after)), refusal)
        return view.at(view.places.permute([before.index(letter) for letter in after]))

    scores = graph.content_of(input)
    of_scores = left if isinstance(scores, Scores) else output
    feature = "".join(set(right) - set(of_scores))
    require(len(feature) == 1, refusal)
    by_query = of_scores[:-1] + feature
    second = arranged(graph.view_of(other), right, of_scores[:-2] + of_scores[-1] + feature)
    if isinstance(scores, Scores):
        return arranged(attention.attend(graph, scores, second), by_query, output)
    return attention.scores_of(graph, arranged(graph.view_of(input), left, by_query), second)


def _also_of_scores(name: str, rule: Rule | None) -> Rule:
    """Extend a rule by the step of an attention that has this name."""

    def extended(graph: TokenBuilder, result: Tensor, input: Any, *args: Any, **kwargs: Any) -> Any:
        if name in ("add", "mul") and args and isinstance(graph.content_of(args[0]), Scores):
            require(graph.content_of(input) is None, "of scores and a tensor that is no constant")
            return extended(graph, result, args[0], input, *args[1:], **kwargs)
        if isinstance(scores := graph.content_of(input), Scores):
            require(result.numel() == input.numel(), "with broadcasting")
            return attention.STEPS[name](graph, scores, *args, **kwargs)
        if rule is None:
            raise UnsupportedError("except of the scores of an attention")
        return rule(graph, result, input, *args, **kwargs)

    return extended


# Losses


def _loss(
    name: str,
    graph: TokenBuilder,
    result: Tensor,
    input: Tensor,
    target: Tensor,
    reduction: str = "mean",
    ignore_index: int = -100,
    **options: Any,
) -> object:
    require(reduction == "mean", f'with reduction="{reduction}"')
    view, targets = graph.view_of(input), graph.view_of(target)
    x, tokens = graph.vectors_of(view.at(view.places.movedim(1, -1)))
    are_paired = targets.is_of("targets") and targets.places.equal(tokens)
    require(are_paired, "unless each token is compared with its own target")
    graph.ignored = ignore_index
    classes = torch.zeros(2, dtype=torch.int64)
    graph.define(classes, LossPart("targets"))
    return torch_functions.RULES[name](graph, result, graph.as_samples(x), classes, **options)


def _named(rule: Rule, *names: str) -> dict[str, Rule]:
    return {name: functools.partial(rule, name) for name in names}


RULES: dict[str, Rule] = {
    **dict.fromkeys((*torch_functions.RESHAPES, "view", "long", "type"), _reshape),
    **_named(_rearrange, "transpose", "swapaxes", "permute", "movedim", "t", "T", "mT"),
    **_named(_rearrange, "__getitem__", "split", "chunk", "unbind", "narrow", "select"),
    **_named(_rearrange, "expand", "repeat", "repeat_interleave"),
    **_named(_concatenate, "cat", "concat", "stack"),
    **_named(_activation, *torch_functions.ACTIVATIONS, *torch_functions.POWERS, "neg"),
    **_named(_arithmetic, "add", "sub", "__rsub__", "mul", "div", "__rdiv__"),
    **_named(_of_vectors, "linear"),
    **_named(_normalise, "layer_norm", "rms_norm"),
    **_named(_reduce, "mean", "sum"),
    **_named(_softmax, "softmax", "log_softmax"),
    **_named(_loss, "cross_entropy", "nll_loss"),
    **dict.fromkeys(("matmul", "bmm"), _matmul),
    "einsum": _einsum,
    "embedding": _embedding,
    "dropout": _dropout,
    "norm": _norm,
    "where": attention.where,
    "scaled_dot_product_attention": attention.scaled_dot_product_attention,
    "multi_head_attention_forward": attention.multi_head_attention,
}
"""The rule for each function, by its name as in `torch_functions.RULES`."""

RULES |= {name: _also_of_scores(name, RULES.get(name)) for name in attention.STEPS}
