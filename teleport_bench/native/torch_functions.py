"""The functions of torch that the C++ library has, and how each call becomes a part of a graph.

A rule gets the graph builder and the result that torch has computed, followed by the arguments of
the call under torch's own names. It returns what the result holds. For arguments that C++ does not
support, it raises UnsupportedError with words that complete "C++ has no conv2d ...".

To add an activation function, write its ACTIVATION in csrc/activations.hpp, and add a line such as
`"softsign": activation("softsign")` to `ACTIVATIONS`.
"""

# The rules keep the names of torch's arguments, also of those that they do not need.
# ruff: noqa: A002, ARG001

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from teleport_bench.native.builder import (
    Gain,
    GraphBuilder,
    LossPart,
    Meaning,
    UnsupportedError,
    as_constants,
    as_flat,
    as_image,
    as_vectors,
    require,
)
from teleport_bench.native.graph import Window

Rule = Callable[..., Meaning]

Sides = int | Sequence[int]
"""A size for both directions of an image, or one for each."""


def _pair(sides: Sides) -> tuple[int, int]:
    """Return the size down an image, and that across it."""
    return (sides, sides) if isinstance(sides, int) else (sides[0], sides[-1])


def _window(size: Sides, stride: Sides | None, padding: Sides) -> dict[str, Any]:
    """Return the options of an operation that moves a kernel or a pooling window over an image."""
    down, across = map(Window, _pair(size), _pair(stride or size), _pair(padding), strict=True)
    return down._asdict() | {"across": None if across == down else across}


def _elementwise(graph: GraphBuilder, kind: str, input: Tensor, **options: Any) -> int:
    return graph.add(kind, [graph.value_of(input)], as_flat(input), as_flat(input), **options)


# Shapes


def _reshape(graph: GraphBuilder, result: Tensor, input: Tensor, *_: Any, **__: Any) -> Meaning:
    """Translate a call that only changes the shape of a tensor, such as `view`."""
    if result.dtype == input.dtype and (gain := graph.gain_in(input)):
        return gain
    meaning = graph.meaning_of(input)
    if isinstance(meaning, LossPart):
        is_cast_of_targets = meaning.stage == "targets" and result.dtype == torch.float32
        require(result.dtype == input.dtype or is_cast_of_targets, f"to {result.dtype}")
    else:
        require(result.dtype == torch.float32, f"to {result.dtype}")
    require(result.shape[:1] == input.shape[:1], "that joins or splits the samples of a batch")
    return meaning


def _view(graph: GraphBuilder, result: Tensor, input: Tensor, *args: Any, **kwargs: Any) -> Meaning:
    require(result.dtype == input.dtype, f"as {result.dtype}")  # it would reinterpret the bits
    return _reshape(graph, result, input)


# Activation functions and arithmetic


def activation(kind: str) -> Rule:
    """Return the rule for a function without options, given its name in csrc/activations.hpp."""

    def rule(graph: GraphBuilder, result: Tensor, input: Tensor, inplace: bool = False) -> Meaning:
        return _elementwise(graph, kind, input)

    return rule


def _gelu(graph: GraphBuilder, result: Tensor, input: Tensor, approximate: str = "none") -> Meaning:
    return _elementwise(graph, "gelu_tanh" if approximate == "tanh" else "gelu", input)


def _leaky_relu(
    graph: GraphBuilder,
    result: Tensor,
    input: Tensor,
    negative_slope: float = 0.01,
    inplace: bool = False,
) -> Meaning:
    return _elementwise(graph, "leaky_relu", input, factor=negative_slope)


def _is_fixed(graph: GraphBuilder, value: Any) -> bool:
    """Whether an operand is a number or a constant tensor, such as a buffer."""
    return not isinstance(value, Tensor) or graph.is_constant(value)


def _fixed(graph: GraphBuilder, value: Any) -> Any:
    """Return an operand for which `_is_fixed` holds: a number, or a tensor of float64."""
    return graph.constant(value).double() if isinstance(value, Tensor) else value


def _affine(
    graph: GraphBuilder, result: Tensor, input: Tensor, factor: Any = 1, shift: Any = 0
) -> int:
    """Append `factor * input + shift` for numbers, or for constants that all samples share."""
    tensors = [value for value in (factor, shift) if isinstance(value, Tensor)]
    if not tensors:
        return _elementwise(graph, "affine", input, factor=factor, shift=shift)
    require(all(result is not each for each in graph.constants), "that changes a constant")
    require(result.shape == input.shape, "with broadcasting")
    are_shared = all(each.ndim < input.ndim or len(each) == 1 for each in tensors)
    require(are_shared, "with a constant that differs between the samples of a batch")
    by_feature = (torch.as_tensor(value).expand(1, *input.shape[1:]) for value in (factor, shift))
    return _elementwise(graph, "affine_by_feature", input, constants=as_constants(*by_feature))


def shifted_gain(graph: GraphBuilder, input: Any, other: Any, alpha: float = 1) -> Gain | None:
    """Return the result of `add` if its operands are a gain and a number."""
    for tensor, number in ((input, other), (other, input)):
        if alpha == 1 and isinstance(number, int | float) and (gain := graph.gain_in(tensor)):
            return Gain(gain.parameter, gain.shift + number)
    return None


def _add(graph: GraphBuilder, result: Tensor, input: Any, other: Any, alpha: float = 1) -> Meaning:
    if gain := shifted_gain(graph, input, other, alpha):
        return gain
    if _is_fixed(graph, other):
        return _affine(graph, result, input, shift=alpha * _fixed(graph, other))
    if _is_fixed(graph, input):
        return _affine(graph, result, other, factor=alpha, shift=_fixed(graph, input))
    require(input.shape == other.shape, "with broadcasting")
    second = graph.value_of(other)
    if alpha != 1:
        second = _elementwise(graph, "affine", other, factor=alpha)
    return graph.add("add", [graph.value_of(input), second], as_flat(input), as_flat(input))


def _subtract(
    graph: GraphBuilder, result: Tensor, input: Any, other: Any, alpha: float = 1
) -> Meaning:
    if alpha == 1 and not (_is_fixed(graph, input) or _is_fixed(graph, other)):
        # the losses that may follow do not depend on the sign of the difference
        for outputs, targets in ((input, other), (other, input)):
            if graph.meaning_of(targets) == LossPart("targets"):
                require(outputs.shape == targets.shape, "with broadcasting")
                return LossPart("differences", graph.value_of(outputs))
    return _add(graph, result, input, other, -alpha)


def _subtract_from(graph: GraphBuilder, result: Tensor, input: Tensor, other: Any) -> Meaning:
    require(not isinstance(other, Tensor), "of two tensors")
    return _elementwise(graph, "affine", input, factor=-1, shift=other)


def _negate(graph: GraphBuilder, result: Tensor, input: Tensor) -> Meaning:
    return _elementwise(graph, "affine", input, factor=-1)


def _multiply(graph: GraphBuilder, result: Tensor, input: Tensor, other: Any) -> Meaning:
    if _is_fixed(graph, input):
        return _affine(graph, result, other, factor=_fixed(graph, input))
    if _is_fixed(graph, other):
        return _affine(graph, result, input, factor=_fixed(graph, other))
    require(not (graph.gain_in(input) and graph.gain_in(other)), "of two parameters")
    factors = [_broadcast(graph, result, each) for each in (input, other)]
    return graph.add("multiply", factors, as_flat(result), as_flat(result))


def _broadcast(graph: GraphBuilder, result: Tensor, operand: Tensor) -> int:
    """Return the activation with the numbers of an operand, repeated to the shape of the result."""
    if gain := graph.gain_in(operand):
        is_shared = operand.ndim < result.ndim or len(operand) == 1
        require(is_shared, "with a parameter that differs between the samples of a batch")
        value = graph.add_gain(gain)
        shape = operand.shape
    else:
        require(operand.ndim == result.ndim, "across the samples of a batch")
        value = graph.value_of(operand)
        shape = operand.shape[1:]
    if shape.numel() == result.shape[1:].numel():
        return value
    places = torch.arange(shape.numel()).view(shape).expand(1, *result.shape[1:])
    return graph.add(
        "select", [value], (shape.numel(), 1, 1), as_flat(result), constants=as_constants(places)
    )


def _divide(graph: GraphBuilder, result: Tensor, input: Tensor, other: Any) -> Meaning:
    if not _is_fixed(graph, other):
        return _multiply(graph, result, input, _holding(graph, other, _raise(graph, other, -1)))
    divisor = _fixed(graph, other)
    require((torch.as_tensor(divisor) != 0).all(), "by zero")
    return _affine(graph, result, input, factor=1 / divisor)


def _divide_by(graph: GraphBuilder, result: Tensor, input: Tensor, other: Any) -> Meaning:
    return _divide(graph, result, other, input)


def _holding(graph: GraphBuilder, like: Tensor, value: int) -> Tensor:
    """Return a tensor that stands for an intermediate result of a rule, in calls of other rules."""
    tensor = torch.empty(like.shape, requires_grad=True)
    graph.define(tensor, value)
    return tensor


def _raise(graph: GraphBuilder, input: Tensor, exponent: Any) -> int:
    """Append a power of an activation."""
    is_known = not isinstance(exponent, Tensor) and exponent in (-1, -0.5, 0.5, 2, 3)
    require(is_known, "with another exponent than -1, -0.5, 0.5, 2 or 3")
    if exponent < 1:
        return _elementwise(graph, "power", input, factor=exponent)
    base = graph.value_of(input)
    factors = [base if exponent == 2 else _raise(graph, input, 2), base]
    return graph.add("multiply", factors, as_flat(input), as_flat(input))


def _power(graph: GraphBuilder, result: Tensor, input: Tensor, exponent: Any) -> Meaning:
    if isinstance(graph.meaning_of(input), int):
        return _raise(graph, input, exponent)
    require(not isinstance(exponent, Tensor) and exponent == 2, "with another exponent than 2")
    return _of_differences("mse", graph, result, input)


def _dropout(
    graph: GraphBuilder,
    result: Tensor,
    input: Tensor,
    p: float = 0.5,
    training: bool = True,
    inplace: bool = False,
    *,
    of_channels: bool = False,
) -> Meaning:
    if not training or p == 0:
        return graph.value_of(input)
    require(p < 1, "with p = 1")
    require(input.is_contiguous(), "for inputs whose channels are stored last")
    shape = as_image(input) if of_channels else as_flat(input)
    return graph.add_dropout(graph.value_of(input), shape, 1 - p)


# Layers with parameters


def _linear(
    graph: GraphBuilder, result: Tensor, input: Tensor, weight: Tensor, bias: Tensor | None = None
) -> Meaning:
    require(weight.ndim == 2, "whose weight is a vector")
    require(bias is None or bias.shape == weight.shape[:1], "with broadcasting")
    parameters = graph.parameters_of(weight, bias)
    value = graph.value_of(input)
    return graph.add("linear", [value], as_vectors(input), as_vectors(result), **parameters)


def _conv2d(
    graph: GraphBuilder,
    result: Tensor,
    input: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Sides = 1,
    padding: Sides | str = 0,
    dilation: Sides = 1,
    groups: int = 1,
) -> Meaning:
    require(groups == 1, "with groups")
    require(_pair(dilation) == (1, 1), "with dilation")
    kernel = weight.shape[2:]
    if padding == "same":
        require(all(size % 2 for size in kernel), 'with padding="same" and an even kernel')
    if isinstance(padding, str):
        padding = [size // 2 for size in kernel] if padding == "same" else 0
    options = _window(kernel, stride, padding) | graph.parameters_of(weight, bias)
    shape = as_image(input)
    return graph.add_convolution(graph.value_of(input), shape, as_image(result), **options)


def _layer_norm(
    graph: GraphBuilder,
    result: Tensor,
    input: Tensor,
    normalized_shape: Sequence[int],
    weight: Tensor | None = None,
    bias: Tensor | None = None,
    eps: float = 1e-5,
) -> Meaning:
    shape = as_vectors(input, len(normalized_shape))
    parameters = graph.parameters_of(weight, bias)
    return graph.add("layer_norm", [graph.value_of(input)], shape, shape, shift=eps, **parameters)


def _rms_norm(
    graph: GraphBuilder,
    result: Tensor,
    input: Tensor,
    normalized_shape: Sequence[int],
    weight: Tensor | None = None,
    eps: float | None = None,
) -> Meaning:
    shape = as_vectors(input, len(normalized_shape))
    parameters = graph.parameters_of(weight, None)
    eps = torch.finfo(torch.float32).eps if eps is None else eps
    return graph.add("rms_norm", [graph.value_of(input)], shape, shape, shift=eps, **parameters)


def _group_norm(
    graph: GraphBuilder,
    result: Tensor,
    input: Tensor,
    num_groups: int,
    weight: Tensor | None = None,
    bias: Tensor | None = None,
    eps: float = 1e-5,
) -> Meaning:
    require(weight is not None and bias is not None, "without a weight and a bias")
    shape = (input.shape[1], 1, input.shape[2:].numel())
    parameters = graph.parameters_of(weight, bias)
    value = graph.value_of(input)
    return graph.add("group_norm", [value], shape, shape, size=num_groups, shift=eps, **parameters)


def _batch_norm(
    graph: GraphBuilder,
    result: Tensor,
    input: Tensor,
    running_mean: Tensor | None,
    running_var: Tensor | None,
    weight: Tensor | None = None,
    bias: Tensor | None = None,
    training: bool = False,
    momentum: float = 0.1,
    eps: float = 1e-5,
) -> Meaning:
    require(training and running_mean is None and running_var is None, "with running statistics")
    shape = (input.shape[1], 1, input.shape[2:].numel())
    parameters = graph.parameters_of(weight, bias)
    return graph.add("batch_norm", [graph.value_of(input)], shape, shape, shift=eps, **parameters)


# Pooling and softmax


def _max_pool2d(
    graph: GraphBuilder,
    result: Tensor,
    input: Tensor,
    kernel_size: Sides,
    stride: Sides | None = None,
    padding: Sides = 0,
    dilation: Sides = 1,
    ceil_mode: bool = False,
    return_indices: bool = False,
) -> Meaning:
    require(_pair(dilation) == (1, 1), "with dilation")
    window = _window(kernel_size, stride, padding)
    is_tiled = window["stride"] == window["size"] and not window["padding"] and not ceil_mode
    kind = "tiled_max_pool" if is_tiled and not window["across"] else "max_pool"
    return graph.add(kind, [graph.value_of(input)], as_image(input), as_image(result), **window)


def _avg_pool2d(
    graph: GraphBuilder,
    result: Tensor,
    input: Tensor,
    kernel_size: Sides,
    stride: Sides | None = None,
    padding: Sides = 0,
    ceil_mode: bool = False,
    count_include_pad: bool = True,
    divisor_override: int | None = None,
) -> Meaning:
    window = _window(kernel_size, stride, padding)
    require(not ceil_mode, "with ceil_mode")
    require(count_include_pad or not any(_pair(padding)), "with count_include_pad=False")
    require(divisor_override is None, "with divisor_override")
    value = graph.value_of(input)
    return graph.add("average_pool", [value], as_image(input), as_image(result), **window)


def _adaptive_avg_pool2d(
    graph: GraphBuilder, result: Tensor, input: Tensor, output_size: Any
) -> Meaning:
    return graph.add("average_pool", [graph.value_of(input)], as_image(input), as_image(result))


def _mean(
    graph: GraphBuilder,
    result: Tensor,
    input: Tensor,
    dim: Sides | None = None,
    keepdim: bool = False,
) -> Meaning:
    meaning = graph.meaning_of(input)
    if isinstance(meaning, LossPart):
        require(meaning.loss and result.ndim == 0, "of this part of a loss")
        return dataclasses.replace(meaning, stage="mean")
    named = [dim] if isinstance(dim, int) else dim or range(input.ndim)
    first, *others = sorted(each % input.ndim for each in named)
    last = first + len(others)
    require(first > 0, "across the samples of a batch")
    require(others == list(range(first + 1, last + 1)), "over dimensions that are not neighbours")
    # the averaged dimensions become the height of an image, which is pooled to 1
    channels = input.shape[1:first].numel()
    width = input.shape[last + 1 :].numel()
    shape = (channels, input.shape[first : last + 1].numel(), width)
    return graph.add("average_pool", [meaning], shape, (channels, 1, width))


def _sum(
    graph: GraphBuilder,
    result: Tensor,
    input: Tensor,
    dim: Sides | None = None,
    keepdim: bool = False,
) -> int:
    graph.value_of(input)  # only a mean ends a loss
    mean = _mean(graph, result, input, dim)
    assert isinstance(mean, int)
    n_terms = input.numel() // result.numel()
    return _affine(graph, result, _holding(graph, result, mean), factor=n_terms)


def _norm(
    graph: GraphBuilder,
    result: Tensor,
    input: Tensor,
    p: float | str = 2,
    dim: Sides | None = None,
    keepdim: bool = False,
    out: None = None,
    dtype: None = None,
) -> Meaning:
    require(p in (2, "fro") and out is None, "other than the Euclidean one")
    squares = _holding(graph, input, _raise(graph, input, 2))
    total = _holding(graph, result, _sum(graph, result, squares, dim))
    return _elementwise(graph, "power", total, factor=0.5, size=1)


def _softmax(
    kind: str,
    graph: GraphBuilder,
    result: Tensor,
    input: Tensor,
    dim: int | None = None,
    _stacklevel: int = 3,
    dtype: torch.dtype | None = None,
) -> Meaning:
    is_last = input.ndim == 2 if dim is None else dim % input.ndim == input.ndim - 1
    require(is_last, "over another dimension than the last")
    return graph.add(kind, [graph.value_of(input)], as_vectors(input), as_vectors(input))


# Losses


def _loss(
    kind: str,
    graph: GraphBuilder,
    result: Tensor,
    input: Tensor,
    target: Tensor,
    reduction: str = "mean",
    ignore_index: int = -100,
    **options: Any,
) -> Meaning:
    """Translate one of torch's losses; its other arguments must be None or zero."""
    takes_classes = kind in ("cross_entropy", "nll")
    weight = options.pop("weight" if takes_classes else "pos_weight", None)
    smoothing = options.pop("label_smoothing", 0.0)
    for name, option in options.items():
        require(option is None or (isinstance(option, float) and option == 0), f"with {name}")
    require(ignore_index < 0, "with ignore_index")  # negative labels are refused with the data
    require(reduction in ("mean", "none"), f'with reduction="{reduction}"')
    require(graph.meaning_of(target) == LossPart("targets"), "against anything but the targets")
    if takes_classes:
        require(input.ndim == 2 and target.ndim == 1, "unless each sample has one class")
    else:
        require(input.shape == target.shape, "with broadcasting")
    part = LossPart("mean" if reduction == "mean" else "terms", graph.value_of(input), kind)
    if weight is None and not smoothing:
        return part
    weights = torch.ones(()) if weight is None else graph.constant(weight)
    require(weights.ndim < input.ndim or len(weights) == 1, "with a weight for each sample")
    return dataclasses.replace(
        part,
        loss=f"weighted_{kind}",
        constants=as_constants(weights.expand(1, *input.shape[1:]), torch.tensor(smoothing)),
        divides_by_weights=takes_classes and weight is not None and reduction == "mean",
    )


def _of_differences(kind: str, graph: GraphBuilder, result: Tensor, input: Tensor) -> Meaning:
    """Translate the square or absolute value in a hand-written loss, as `(y - t).abs().mean()`."""
    meaning = graph.meaning_of(input)
    if not isinstance(meaning, LossPart) or meaning.stage != "differences":
        raise UnsupportedError("except of the difference between outputs and targets")
    return LossPart("terms", meaning.outputs, kind)


RESHAPES = (
    *("reshape", "reshape_as", "view_as", "flatten", "unflatten", "squeeze", "unsqueeze"),
    *("contiguous", "clone", "float", "to", "type_as"),
)

ACTIVATIONS: dict[str, Rule] = {
    "relu": activation("relu"),
    "tanh": activation("tanh"),
    "sigmoid": activation("sigmoid"),
    "silu": activation("silu"),
    "gelu": _gelu,
    "leaky_relu": _leaky_relu,
}

POWERS: dict[str, Rule] = {
    "pow": _power,
    "square": functools.partial(_power, exponent=2),
    "sqrt": functools.partial(_power, exponent=0.5),
    "rsqrt": functools.partial(_power, exponent=-0.5),
    "reciprocal": functools.partial(_power, exponent=-1),
}

RULES: dict[str, Rule] = {
    **dict.fromkeys(RESHAPES, _reshape),
    **ACTIVATIONS,
    **POWERS,
    "view": _view,
    "add": _add,
    "sub": _subtract,
    "__rsub__": _subtract_from,
    "neg": _negate,
    "mul": _multiply,
    "div": _divide,
    "__rdiv__": _divide_by,
    "dropout": _dropout,
    "dropout2d": functools.partial(_dropout, of_channels=True),
    "linear": _linear,
    "conv2d": _conv2d,
    "layer_norm": _layer_norm,
    "rms_norm": _rms_norm,
    "group_norm": _group_norm,
    "batch_norm": _batch_norm,
    "max_pool2d": _max_pool2d,
    "avg_pool2d": _avg_pool2d,
    "adaptive_avg_pool2d": _adaptive_avg_pool2d,
    "mean": _mean,
    "sum": _sum,
    "norm": _norm,
    "softmax": functools.partial(_softmax, "softmax"),
    "log_softmax": functools.partial(_softmax, "log_softmax"),
    "cross_entropy": functools.partial(_loss, "cross_entropy"),
    "nll_loss": functools.partial(_loss, "nll"),
    "mse_loss": functools.partial(_loss, "mse"),
    "l1_loss": functools.partial(_loss, "l1"),
    "binary_cross_entropy": functools.partial(_loss, "binary_cross_entropy"),
    "binary_cross_entropy_with_logits": functools.partial(
        _loss, "binary_cross_entropy_with_logits"
    ),
    "abs": functools.partial(_of_differences, "l1"),
}
"""The rule for each function, by its name in `torch.nn.functional`, `torch` and `torch.Tensor`. It
also holds for the in-place form, whose name ends with an underscore."""
