"""Computes an `nn.Sequential` classifier by the built-in layers, which a CUDA graph can replay."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import vmap

from teleport_bench.core.module_hooks import hooks_in
from teleport_bench.gradients.examine import Examined
from teleport_bench.gradients.loop import Loop, Statistics
from teleport_bench.gradients.reference import Results, Trial
from teleport_bench.models.layers import (
    Chain,
    Conv2d,
    Flatten,
    GlobalAvgPool2d,
    GroupNorm,
    Layer,
    Linear,
    MaxPool2d,
    ReLU,
    Shape,
)
from teleport_bench.models.plain import Head, Tree
from teleport_bench.native.chain import EPSILON


def recognised(module: nn.Module, input_shape: Shape) -> Chain | None:
    """Find the built-in layers that a module consists of. They decide its order of parameters.

    Args:
        module: Any module.
        input_shape: The (channels, height, width) of a sample; (features, 1, 1) for a vector.

    Returns:
        The layers; or None unless the module is an `nn.Sequential` of such layers with their usual
        options, without hooks and without frozen or shared parameters.
    """
    parts = list(_flatten_layers(module))
    layers = [layer for layer in map(_built_in, parts) if layer]
    parameters = [p for part in parts for p in part.parameters()]
    if len(layers) < len(parts) or not parameters or hooks_in(module):
        return None
    if list(map(id, parameters)) != list(map(id, module.parameters())):  # a layer is there twice
        return None
    if not all(p.requires_grad and p.dtype == torch.float32 for p in parameters):
        return None
    is_vector = input_shape[1:] == (1, 1)  # it may be passed as an image of one pixel
    chain = Chain([Flatten(), *layers] if is_vector else layers)
    if chain.sizes != [p.numel() for p in parameters]:  # a layer has no bias
        return None
    try:
        row = torch.zeros(1, chain.n_params)
        scores = chain.logits(chain.views(row), torch.zeros(1, 2, *input_shape))
    except RuntimeError, ValueError:  # such as a linear layer on the lines of an image
        return None
    return chain if scores.ndim == 3 else None


def _flatten_layers(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the layers of nested sequences in order, except those without effect."""
    if "forward" in vars(module):
        yield nn.Module()  # an unknown module, which no layer here can replace
    elif type(module) is nn.Sequential:
        for part in module:
            yield from _flatten_layers(part)
    elif not (type(module) is nn.Identity or (type(module) is nn.Dropout and not module.p)):
        yield module


def _built_in(layer: Any) -> Layer | None:
    """Return the built-in layer with the options of a layer of torch, if there is one."""
    kind = type(layer)
    if kind is nn.ReLU:
        return ReLU()
    if kind is nn.Linear:
        return Linear(layer.in_features, layer.out_features)
    if kind is nn.Flatten and (layer.start_dim, layer.end_dim) in ((1, -1), (1, 3)):
        return Flatten()
    if kind is nn.GroupNorm and layer.eps == EPSILON:
        return GroupNorm(layer.num_groups, layer.num_channels)
    if kind is nn.AdaptiveAvgPool2d and _side(layer.output_size) == 1:
        return GlobalAvgPool2d()
    if kind not in (nn.Conv2d, nn.MaxPool2d) or _side(layer.dilation) != 1:
        return None
    size, padding, stride = map(_side, (layer.kernel_size, layer.padding, layer.stride))
    if size is None or padding is None or stride is None:
        return None
    if kind is nn.MaxPool2d:
        is_tiled = stride == size and not (padding or layer.ceil_mode or layer.return_indices)
        return MaxPool2d(size) if is_tiled else None
    if layer.groups > 1 or (padding and layer.padding_mode != "zeros"):
        return None
    return Conv2d(layer.in_channels, layer.out_channels, size, padding, stride)


def _side(size: Any) -> int | None:
    """Return a kernel size, stride or padding that is the same number in both directions."""
    first, *others = size if isinstance(size, tuple | list) else [size]
    return first if isinstance(first, int) and others in ([], [first]) else None


class AsLayers(Loop):
    """Computes all models at once by built-in layers, with the cross-entropy as their loss."""

    name = "built-in layers"

    def __init__(self, model: Examined, chain: Chain) -> None:
        super().__init__(model)
        self._chain = chain

    def obstacle(self) -> str | None:
        return next(map(str, self.model.hooks), None)

    def results(self, trial: Trial) -> Results:
        gradients = self._chain.gradients(trial.x, trial.inputs, trial.targets)
        evaluated = self.values(self.model.task.loss, trial.x, *trial.batch(0))
        return Results(gradients, evaluated=evaluated)

    def describe(self, rows: int, rounds: float) -> str:
        return "built-in layers in torch"

    def together(self, rows: int, samples: int) -> bool:
        return True

    def gradients(
        self,
        x: Tensor,
        inputs: Tree,
        targets: Tree,
        seeds: Sequence[int],
        rounds: float,
        out: Tensor | None = None,
    ) -> Tensor:
        return self._chain.gradients(x, inputs, targets)

    def values(
        self,
        head: Head,
        x: Tensor,
        inputs: Tree,
        targets: Tree,
        statistics: Statistics | None = None,
    ) -> Tensor:
        scores = self._chain.logits(self._chain.views(x), inputs.expand(len(x), *inputs.shape))
        values: Tensor = vmap(head, (0, None))(scores, targets)
        return values
