"""Layers that compute many models at once, and `Chain`, a sequence of them.

The parameters of a model are one flat row of P numbers, of which a layer sees views. Every layer
works on activations (rows, batch, ...), with one set of weights per row. Layers keep no state, so a
model is a function of its parameters and nothing leaks between samples or rows.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional as F

from teleport_bench.core.layers import Layers

Shape = tuple[int, ...]

GROUPED = ("cuda",)
"""The device types on which the convolutions of all models are computed as one grouped convolution,
since a call costs more there than its arithmetic. For the CPU, see `FEW_FILTERS`.
"""
MAX_GROUPS = 65_535
"""The most groups in a call of GroupNorm there: CUDA's backward pass has them in a grid's y."""
MAX_VALUES = 2**31 - 1
"""The most values in a tensor of activations there: CUDA's pooling counts them in int32."""

FEW_FILTERS = 16
"""On the CPU, gradients take grouped convolutions if none of the model's has more filters. So few
leave vector lanes empty, which other models can fill. On a Xeon, grouping makes small_cnn 2.5 times
as fast and LeNet 1.7 times, but the wider ResNet-20 only 0.97 times and VGG-11 0.59 times
(suites/bench/studies/grouped_convolutions.py).
"""
MODELS_IN_CACHE = 16
"""How many models share such a convolution. The activations of more would leave the cache."""


def side_by_side(x: Tensor) -> Tensor:
    """Concatenate the channels of all models, for a grouped convolution.

    The shape changes from (models, batch, channels, height, width) to (batch, models * channels,
    height, width).

    For a result of `apart` this is a view, so activations are only copied before the first layer.
    """
    return x.transpose(0, 1).flatten(1, 2)


def apart(x: Tensor, rows: int) -> Tensor:
    """Undo `side_by_side` by a view, (models, batch, channels, height, width)."""
    return x.view(len(x), rows, x.shape[1] // rows, *x.shape[2:]).transpose(0, 1)


class Layer:
    """The base class of built-in layers: stateless functions of parameters and activations."""

    shapes: Sequence[Shape] = ()
    """The shape of each parameter, in their order in the flat parameter vector."""

    def init(self, rng: np.random.Generator) -> Iterator[NDArray[np.floating]]:
        """Return initial values, one array for each parameter."""
        return iter(())

    def __call__(self, x: Tensor, *params: Tensor) -> Tensor:
        """Apply the layer to x, (models, batch, ...), with parameters (models, *shape) each."""
        raise NotImplementedError

    def output(self, shape: Shape) -> Shape:
        """Map a sample's (channels, height, width) before the layer to those after it."""
        return shape

    def products(self, shape: Shape) -> int:
        """Return the number of multiplications that the layer needs for one sample."""
        return 0


def _draw_uniform(
    rng: np.random.Generator, shapes: Sequence[Shape], fan_in: int
) -> Iterator[NDArray[np.floating]]:
    """Draw weights and biases from U(-1/sqrt(fan_in), 1/sqrt(fan_in)), PyTorch's default."""
    bound = 1 / math.sqrt(fan_in)
    return (rng.uniform(-bound, bound, shape) for shape in shapes)


@dataclass
class Linear(Layer):
    """A fully connected layer: y = x A + b, with A of shape (inputs, outputs)."""

    inputs: int
    """The number of input features."""
    outputs: int
    """The number of output features."""

    def __post_init__(self) -> None:
        self.shapes = ((self.inputs, self.outputs), (self.outputs,))

    def init(self, rng: np.random.Generator) -> Iterator[NDArray[np.floating]]:
        return _draw_uniform(rng, self.shapes, self.inputs)

    def __call__(self, x: Tensor, *params: Tensor) -> Tensor:
        weight, bias = params
        return torch.baddbmm(bias.unsqueeze(1), x, weight)

    def output(self, shape: Shape) -> Shape:
        return self.outputs, 1, 1

    def products(self, shape: Shape) -> int:
        return self.inputs * self.outputs


@dataclass
class Conv2d(Layer):
    """A convolution with a square kernel, with separate weights for each model."""

    channels: int
    """The number of input channels."""
    filters: int
    """The number of output channels."""
    kernel: int
    """The height and width of the kernel."""
    padding: int = 0
    """The number of zeros that are added on each side of an image."""
    stride: int = 1
    """The distance between neighbouring positions of the kernel."""

    def __post_init__(self) -> None:
        self.shapes = ((self.filters, self.channels, self.kernel, self.kernel), (self.filters,))

    def init(self, rng: np.random.Generator) -> Iterator[NDArray[np.floating]]:
        return _draw_uniform(rng, self.shapes, self.channels * self.kernel**2)

    def __call__(self, x: Tensor, *params: Tensor) -> Tensor:
        if x.device.type in GROUPED:
            return self.grouped(x, *params)
        return self.row_by_row(x, *params)

    def row_by_row(self, x: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
        """Convolve with one call for each model.

        Args:
            x: Activations, (models, batch, channels, height, width).
            weight: Kernels, (models, filters, channels, kernel, kernel).
            bias: (models, filters).

        Returns:
            Activations, (models, batch, filters, new height, new width).
        """
        rows = zip(x, weight, bias, strict=True)
        images = [F.conv2d(*row, self.stride, self.padding) for row in rows]
        return torch.stack(images, dim=1).transpose(0, 1)

    def grouped(self, x: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
        """Convolve all models with one grouped convolution, in which each model is a group.

        Args:
            x: Activations, (models, batch, channels, height, width).
            weight: Kernels, (models, filters, channels, kernel, kernel).
            bias: (models, filters).

        Returns:
            Activations, (models, batch, filters, new height, new width).
        """
        rows = len(x)
        images = side_by_side(x)
        weights = weight.flatten(0, 1)
        y = safe_conv2d(images, weights, bias.flatten(), self.stride, self.padding, groups=rows)
        return apart(y, rows)

    def output(self, shape: Shape) -> Shape:
        height, width = (
            (side + 2 * self.padding - self.kernel) // self.stride + 1 for side in shape[1:]
        )
        return self.filters, height, width

    def products(self, shape: Shape) -> int:
        return math.prod(self.output(shape)) * self.channels * self.kernel**2


def safe_conv2d(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Any = 1,
    padding: Any = 0,
    dilation: Any = 1,
    groups: int = 1,
) -> Tensor:
    """Call `F.conv2d`, in the usual layout where its gradient would crash with channels last.

    On a CPU, that is a strided 1 x 1 kernel on fewer channels than a vector register holds.
    """
    is_strided = max(stride) > 1 if isinstance(stride, tuple | list) else stride > 1
    if is_strided and groups == 1 and weight.shape[2:] == (1, 1) and weight.shape[1] < 16:
        # `contiguous` keeps the strides of axes of length 1, by which torch chooses the layout.
        x, weight = x.flatten().view(x.shape), weight.flatten().view(weight.shape)
    return F.conv2d(x, weight, bias, stride, padding, dilation, groups)


class ChannelsLastConv2d(Conv2d):
    """A grouped convolution in `channels_last`, the memory format in which the CPU gains by it."""

    def __call__(self, x: Tensor, *params: Tensor) -> Tensor:
        # This only copies before the first layer, since the others keep the format.
        pixels = x.permute(1, 3, 4, 0, 2).contiguous()
        return self.grouped(pixels.permute(3, 0, 4, 1, 2), *params)


@dataclass
class GroupNorm(Layer):
    """Group normalization (Wu and He 2018): each sample normalized over groups of its channels."""

    groups: int
    """The number of groups, which must divide `channels`."""
    channels: int
    """The number of channels, each with a trained scale and shift."""

    def __post_init__(self) -> None:
        self.shapes = ((self.channels,), (self.channels,))

    def init(self, rng: np.random.Generator) -> Iterator[NDArray[np.floating]]:
        return iter((np.ones(self.channels), np.zeros(self.channels)))

    def __call__(self, x: Tensor, *params: Tensor) -> Tensor:
        scale, shift = (p.flatten() for p in params)
        y = F.group_norm(side_by_side(x), len(x) * self.groups, scale, shift)
        return apart(y, len(x))


class ReLU(Layer):
    """The rectifier, max(x, 0)."""

    def __call__(self, x: Tensor, *params: Tensor) -> Tensor:
        return x.relu()


@dataclass
class MaxPool2d(Layer):
    """Maximum over squares of size x size."""

    size: int
    """The side of a square, which is also the stride."""

    def __call__(self, x: Tensor, *params: Tensor) -> Tensor:
        return apart(F.max_pool2d(side_by_side(x), self.size), len(x))

    def output(self, shape: Shape) -> Shape:
        return shape[0], shape[1] // self.size, shape[2] // self.size


class GlobalAvgPool2d(Layer):
    """Mean of each channel."""

    def __call__(self, x: Tensor, *params: Tensor) -> Tensor:
        return x.mean((3, 4))

    def output(self, shape: Shape) -> Shape:
        return shape[0], 1, 1


class Flatten(Layer):
    """Join all dimensions except models and batch into one."""

    def __call__(self, x: Tensor, *params: Tensor) -> Tensor:
        return x.flatten(2)

    def output(self, shape: Shape) -> Shape:
        return math.prod(shape), 1, 1


def traced(layers: Sequence[Layer], shape: Shape) -> Iterator[tuple[Layer, Shape]]:
    """Follow the shape of a sample through layers.

    Args:
        layers: Layers in the order in which they are applied.
        shape: The shape of a sample before the first.

    Yields:
        Each layer, and the shape of its input. A `Residual` comes after the layers of its body.
    """
    for layer in layers:
        if isinstance(layer, Residual):
            yield from traced(layer.body, shape)
        yield layer, shape
        shape = layer.output(shape)


def applied(layers: Sequence[Layer], x: Tensor, params: Sequence[Tensor]) -> Tensor:
    """Apply layers one after the other.

    Args:
        layers: The layers, in order.
        x: The input of the first, (models, batch, ...).
        params: The parameters of all layers in order, (models, *shape) each.

    Returns:
        The output of the last layer.
    """
    remaining = iter(params)
    for layer in layers:
        x = layer(x, *(next(remaining) for _ in layer.shapes))
    return x


@dataclass
class Residual(Layer):
    """A residual block: y = body(x) + shortcut(x), with the shortcut A of He et al. (2016).

    The shortcut has no parameters. It takes every stride-th pixel of x, and adds missing channels
    with zeros, half of them before the channels of x and half after.
    """

    body: Sequence[Layer]
    """The layers of the block."""
    stride: int = 1
    """The factor by which the body shrinks the height and width."""

    def __post_init__(self) -> None:
        self.shapes = [shape for layer in self.body for shape in layer.shapes]

    def init(self, rng: np.random.Generator) -> Iterator[NDArray[np.floating]]:
        return (values for layer in self.body for values in layer.init(rng))

    def __call__(self, x: Tensor, *params: Tensor) -> Tensor:
        y = applied(self.body, x, params)
        n_added = y.shape[2] - x.shape[2]
        shortcut = x[..., :: self.stride, :: self.stride]
        if n_added:
            shortcut = F.pad(shortcut, (0, 0, 0, 0, n_added // 2, n_added - n_added // 2))
        return y + shortcut

    def output(self, shape: Shape) -> Shape:
        for layer in self.body:
            shape = layer.output(shape)
        return shape


def _most_groups(layers: Sequence[Layer]) -> int:
    """Return the most groups of a GroupNorm among layers, or 1 if there is none."""
    own = (layer.groups for layer in layers if isinstance(layer, GroupNorm))
    nested = (_most_groups(layer.body) for layer in layers if isinstance(layer, Residual))
    return max([1, *own, *nested])


def grouped_for_cpu(layers: Sequence[Layer]) -> list[Layer]:
    """Return equivalent layers whose convolutions are grouped, in `channels_last`."""
    grouped: list[Layer] = []
    for layer in layers:
        if isinstance(layer, Conv2d):
            grouped.append(ChannelsLastConv2d(**asdict(layer)))
        elif isinstance(layer, Residual):
            grouped.append(Residual(grouped_for_cpu(layer.body), layer.stride))
        elif isinstance(layer, MaxPool2d) and grouped and isinstance(grouped[-1], ReLU):
            grouped.insert(-1, layer)  # the result is the same, and ReLU has fewer values
        else:
            grouped.append(layer)
    return grouped


def _parameter_names(layers: Sequence[Layer], prefix: str = "") -> Iterator[str]:
    """Yield the names that `nn.Sequential` gives to the parameters of its layers."""
    for i, layer in enumerate(layers):
        if isinstance(layer, Residual):
            yield from _parameter_names(layer.body, f"{prefix}{i}.")
        elif layer.shapes:
            yield from (f"{prefix}{i}.weight", f"{prefix}{i}.bias")


@dataclass
class Chain:
    """A sequential model of built-in layers, whose parameters are one flat vector.

    It is trained with the cross-entropy, and can also be computed in C++ or in a CUDA graph.
    """

    layers: Sequence[Layer]
    """The layers, in the order in which they are applied."""
    start: Callable[[np.random.Generator], NDArray[np.float32]] | None = None
    """Draws the initial parameters, (parameters,); None for each layer's default."""
    load: Callable[[Sequence[Tensor]], dict[str, Any]] | None = None
    """Turns the parameters, in torch's shapes, into the `state_dict` of a kept model."""
    sizes: list[int] = field(init=False)
    """The number of elements of each parameter."""
    draws: ClassVar[bool] = False
    """Whether gradients take random numbers, which those of built-in layers never do."""

    def __post_init__(self) -> None:
        self._shapes = [shape for layer in self.layers for shape in layer.shapes]
        self.sizes = [math.prod(shape) for shape in self._shapes]

    @property
    def n_params(self) -> int:
        """The number of parameters, P."""
        return sum(self.sizes)

    def init(self, rng: np.random.Generator) -> NDArray[np.float32]:
        """Return the initial parameters, (parameters,)."""
        if self.start:
            return self.start(rng)
        values = [v.ravel() for layer in self.layers for v in layer.init(rng)]
        return np.concatenate(values).astype(np.float32)

    def operations(self, input_shape: Shape) -> int:
        """Count the floating-point operations of the gradient on one sample of this shape.

        Each product counts as two. It is computed once forward, once for the gradient of the
        weights and, except in the first layer, once for the gradient of the input.
        """
        products = [layer.products(shape) for layer, shape in traced(self.layers, input_shape)]
        first = next((p for p in products if p), 0)
        return 2 * (3 * sum(products) - first)

    def activations(self, input_shape: Shape) -> list[int]:
        """Return the size of a sample before the first layer and after each one."""
        after = (layer.output(shape) for layer, shape in traced(self.layers, input_shape))
        return [math.prod(input_shape), *map(math.prod, after)]

    def parameter_layers(self) -> Layers:
        """Describe the parameters as torch has them: a linear weight is (outputs, inputs)."""
        names = tuple(_parameter_names(self.layers))
        shapes = tuple(shape[::-1] if len(shape) == 2 else shape for shape in self._shapes)
        return Layers(names, shapes, tuple(len(shape) == 2 for shape in shapes))

    def views(self, x: Tensor) -> list[Tensor]:
        """Split flat parameter vectors into one view for each parameter, (models, *shape)."""
        return [
            part.view(x.shape[0], *shape)
            for part, shape in zip(torch.split(x, self.sizes, dim=1), self._shapes, strict=True)
        ]

    def state_dict(self, row: Tensor) -> dict[str, Any]:
        """Convert parameters to torch's form.

        Args:
            row: The parameters of one model, (parameters,).

        Returns:
            The result of `load`, or else a `state_dict` for an `nn.Sequential` of the same layers.
        """
        views = [view[0].detach().cpu() for view in self.views(row[None])]
        values = [view.T.contiguous() if view.ndim == 2 else view.clone() for view in views]
        if self.load:
            return self.load(values)
        return dict(zip(_parameter_names(self.layers), values, strict=True))

    def logits(self, params: Sequence[Tensor], inputs: Tensor) -> Tensor:
        """Return (models, batch, classes) for images (models, batch, channels, height, width)."""
        if inputs.device.type in GROUPED:
            values = max(1, inputs.shape[1]) * max(self.activations(inputs.shape[2:]))
            most = max(1, min(MAX_GROUPS // _most_groups(self.layers), MAX_VALUES // values))
            if len(inputs) > most:
                parts = zip(*(torch.split(each, most) for each in (inputs, *params)), strict=True)
                return torch.cat([applied(self.layers, x, own) for x, *own in parts])
        return applied(self.layers, inputs, params)

    def gradients(self, x: Tensor, inputs: Tensor, labels: Tensor) -> Tensor:
        """Compute the gradient of each model's mean cross-entropy.

        Args:
            x: The models, (models, parameters).
            inputs: A batch for each model, (models, batch, ...), or one for all, (batch, ...).
            labels: The classes, (models, batch) or (batch,).

        Returns:
            The gradients, (models, parameters).
        """
        if labels.ndim == 1:
            inputs = inputs.expand(len(x), *inputs.shape)
            labels = labels.expand(len(x), *labels.shape)
        if not self.groups_on_cpu(len(x), x.device, x.dtype):
            return self._backpropagate(self.logits, x, inputs, labels)
        grouped = grouped_for_cpu(self.layers)

        def logits(params: Sequence[Tensor], images: Tensor) -> Tensor:
            return applied(grouped, images, params)

        n_parts = math.ceil(len(x) / MODELS_IN_CACHE)
        parts = zip(*(each.tensor_split(n_parts) for each in (x, inputs, labels)), strict=True)
        return torch.cat([self._backpropagate(logits, *part) for part in parts])

    def groups_on_cpu(self, rows: int, device: torch.device, dtype: torch.dtype) -> bool:
        """Tell whether the gradients of so many models take grouped convolutions on the CPU."""
        filters = [shape[0] for shape in self._shapes if len(shape) == 4]
        is_narrow = bool(filters) and max(filters) <= FEW_FILTERS
        # Without oneDNN, which lacks float64, torch computes one group after the other.
        has_onednn: bool = torch.backends.mkldnn.is_available()  # type: ignore[no-untyped-call]
        has_kernels = has_onednn and dtype == torch.float32
        return rows > 1 and device.type == "cpu" and is_narrow and has_kernels

    def _backpropagate(
        self,
        logits: Callable[[Sequence[Tensor], Tensor], Tensor],
        x: Tensor,
        inputs: Tensor,
        labels: Tensor,
    ) -> Tensor:
        """Return the gradients (models, parameters) of the cross-entropy of these logits."""
        leaves = [view.detach().requires_grad_() for view in self.views(x)]
        with torch.enable_grad():
            scores = logits(leaves, inputs).flatten(0, 1)
            # a mean over each batch, and a sum over the models: each model gets its own gradient
            loss = F.cross_entropy(scores, labels.flatten(), reduction="sum") / labels.shape[1]
            gradients = torch.autograd.grad(loss, leaves)
        return torch.cat([g.flatten(1) for g in gradients], dim=1)

    def scores(self, x: Tensor, inputs: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
        """Evaluate every model on the same batch.

        Args:
            x: The models, (models, parameters).
            inputs: The batch, (batch, ...).
            labels: Its classes, (batch,).

        Returns:
            Each model's mean cross-entropy, and its accuracy, (models,) of float64 each.
        """
        scores = self.logits(self.views(x), inputs.expand(len(x), *inputs.shape))
        labels = labels.expand(scores.shape[:2])
        losses = F.cross_entropy(scores.transpose(1, 2), labels, reduction="none")
        return losses.double().mean(1), (scores.argmax(2) == labels).double().mean(1)
