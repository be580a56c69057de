"""Networks for the library: a table of their layers."""

from __future__ import annotations

import ctypes
import dataclasses
import math
from collections.abc import Sequence

import torch
from torch import Tensor

from teleport_bench.core.errors import UserError
from teleport_bench.models import Chain
from teleport_bench.models.layers import (
    Conv2d,
    Flatten,
    GlobalAvgPool2d,
    GroupNorm,
    Layer,
    Linear,
    MaxPool2d,
    ReLU,
    Residual,
    Shape,
    traced,
)
from teleport_bench.native.calls import (
    GRADIENT,
    IMAGES,
    LAYER,
    NETWORK,
    SCORE,
    WORD,
    Call,
    Rows,
    checked,
    library,
)

_LINEAR, _CONV, _RELU, _POOL, _NORM, _FLATTEN, _PICK, _MEAN, _ADD = range(9)
"""The numbers of kinds of layers in layer.hpp."""

_SIMPLE = (Linear, Conv2d, ReLU, MaxPool2d, GroupNorm, Flatten, GlobalAvgPool2d)


def _has(layer: Layer) -> bool:
    """Whether the library can compute the layer."""
    if type(layer) is Residual:
        # the input must stay until it is added: only a convolution does not overwrite it
        return type(layer.body[0]) is Conv2d and all(
            type(inner) in (Conv2d, GroupNorm, ReLU) and _has(inner) for inner in layer.body
        )
    return type(layer) in _SIMPLE and not (
        isinstance(layer, Conv2d) and layer.padding >= layer.kernel
    )


def _table(layers: Sequence[Layer], shape: Shape) -> tuple[list[ctypes.Structure], int]:
    """Return the table of layer.hpp for a chain of layers, and the number of parameters."""
    rows, n_params, starts = list[ctypes.Structure](), 0, list[int]()

    def put(kind: int, inputs: Shape, outputs: Shape, *sizes: int) -> None:
        size, padding, other = (*sizes, 0, 0, 0)[:3]
        rows.append(LAYER(kind, *inputs, *outputs, size, padding, other, n_params))

    for layer, before in traced(layers, shape):
        after = layer.output(before)
        starts.append(len(rows))
        match layer:
            case Linear():
                put(_LINEAR, (layer.inputs, 1, 1), after)
            case Conv2d():
                # computed without stride, then thinned out: four times the work in two of the
                # nineteen convolutions of ResNet-20, but a single kind of loop
                whole = dataclasses.replace(layer, stride=1).output(before)
                put(_CONV, before, whole, layer.kernel, layer.padding)
                if layer.stride > 1:
                    put(_PICK, whole, after, layer.stride)
            case ReLU():
                put(_RELU, before, after)
            case MaxPool2d():
                put(_POOL, before, after, layer.size)
            case GroupNorm():
                put(_NORM, before, after, layer.groups)
            case Flatten():
                put(_FLATTEN, before, after)
            case GlobalAvgPool2d():
                put(_MEAN, before, after)
            case Residual():
                put(_ADD, before, after, layer.stride, 0, starts[-1 - len(layer.body)])
                continue  # its parameters are those of its body
        n_params += sum(map(math.prod, layer.shapes))
    return rows, n_params


class NativeNetwork:
    """A network on the images of a data set, for calls of the library.

    With batches that fill the lanes of a register (16 with AVX-512) this is as fast as torch or
    faster for any network: on one core, VGG-11 runs at about 85 GFLOP/s (in torch at 68 to 88),
    ResNet-20 at 76 (60), and LeNet at 72 (13). Empty lanes take as much time as full ones: with 8
    samples, torch is 1.5 times as fast on the first two networks.

    scale, shift: the input of models is scale * value + shift; they broadcast over an image.
    """

    def __init__(
        self, network: Chain, input_shape: Shape, batch: int, scale: Tensor, shift: Tensor
    ) -> None:
        table, self._n_params = _table(network.layers, input_shape)
        self._layers = (LAYER * len(table))(*table)
        *_, (last, shape) = traced(network.layers, input_shape)
        classes, *other = last.output(shape)
        if math.prod(other) != 1:
            raise UserError(
                "a model must return one number for each class, got outputs of shape "
                f"{(classes, *other)}: end it with Flatten() or GlobalAvgPool2d()"
            )
        layers = ctypes.addressof(self._layers)
        self._net = NETWORK(len(table), layers, self._n_params, classes)
        self._scale = checked("scale", scale.expand(input_shape).contiguous(), input_shape)
        self._shift = checked("shift", shift.expand(input_shape).contiguous(), input_shape)
        self.batch, self._shape, self._classes = batch, input_shape, classes
        loaded = library()
        assert loaded is not None
        self._library = loaded
        space = loaded.teleport_space(
            ctypes.byref(self._net), WORD(math.prod(input_shape)), WORD(batch)
        )
        self._threads = torch.get_num_threads()
        self._memory = torch.empty(self._threads, space, dtype=torch.uint8)

    @staticmethod
    def supports(network: Chain) -> bool:
        """Whether the library can compute all layers of the network."""
        own = type(network) is not Chain  # a subclass may compute something else
        layers = network.layers
        return not own and any(layer.shapes for layer in layers) and all(map(_has, layers))

    def gradients(self, x: Tensor, ids: Tensor, images: ctypes.Structure) -> Tensor:
        """Compute the gradients of all rows, (rows, P), on one batch, (batch,) int32 samples."""
        grad = torch.empty_like(x)
        rows = Rows(torch.zeros(len(x), dtype=torch.int64))
        self.gradient(rows, x, grad, ids, images)()
        return grad

    def images(self, images: Tensor, labels: Tensor) -> ctypes.Structure:
        """Prepare (N, ...) bytes or floats and (N,) labels for `gradient` and `score`. The caller
        must keep both alive."""
        n, floats = len(labels), getattr(images, "dtype", None) == torch.float32
        kind = torch.float32 if floats else torch.uint8
        images = checked("images", images, (n, *self._shape), kind)
        labels = checked("labels", labels, (n,), torch.int64)
        low, high = (int(labels.min()), int(labels.max())) if n else (0, 0)
        if not n or low < 0 or high >= self._classes:
            got = f"{low} .. {high}" if n else "none"
            raise UserError(
                f"labels must be 0 .. {self._classes - 1}, for one image or more, got {got}: "
                "count classes from 0, and use as many outputs"
            )
        struct = IMAGES(
            *images.shape[1:],
            0 if floats else images.data_ptr(),
            images.data_ptr() if floats else 0,
            labels.data_ptr(),
            self._scale.data_ptr(),
            self._shift.data_ptr(),
        )
        struct.n = n
        return struct

    def gradient(
        self,
        rows: Rows,
        x: Tensor,
        grad: Tensor,
        ids: Tensor,
        images: ctypes.Structure,
        node: Tensor | None = None,
        weights: Tensor | None = None,
    ) -> Call:
        """Prepare grad <- the gradient of every row on its batch, times the weight of its node.

        ids: (members, batch) int32 samples, or (members, 2, batch) samples and their views; node:
        (members,) int64, indices of `weights`; weights: (nodes,), or None if all are 1.
        """
        if rows.threads > self._threads:
            raise UserError(
                f"got {rows.threads} threads, but memory for {self._threads}: set the "
                "number of threads before the fleet is made"
            )
        views = 2 if ids.dim() == 3 else 0
        members = max(rows.members, len(ids))
        shape = (members, views, self.batch) if views else (members, self.batch)
        ids = checked("sample ids", ids, shape, torch.int32)
        of_nodes = (0, 0)
        if node is not None and weights is not None:
            node = checked("node", node, (members,), torch.int64)
            weights = checked("weights", weights, (weights.numel(),))
            of_nodes = node.data_ptr(), weights.data_ptr()
        arguments = GRADIENT(
            rows.struct(x, grad, self._n_params),
            ctypes.addressof(self._net),
            ctypes.addressof(images),
            ids.data_ptr(),
            self.batch,
            views,
            *of_nodes,
            self._memory.data_ptr(),
            self._memory.shape[1],
        )
        keep = (self, rows, x, grad, ids, images, node, weights)
        return Call(self._library.teleport_gradient, arguments, "gradient", keep)

    def score(self, x: Tensor, images: ctypes.Structure, samples: int) -> tuple[Tensor, Tensor]:
        """Compute mean cross-entropy and accuracy of each row on the first samples of a set.

        Returns (rows,) float64 each.
        """
        if not 0 < samples <= images.n:
            raise UserError(f"a score needs 1 to {images.n} samples, got {samples}")
        x = checked("x", x, (x.shape[0], self._n_params), rows=True)
        loss = torch.empty(x.shape[0], dtype=torch.float64)
        right = torch.empty_like(loss)
        arguments = SCORE(
            x.shape[0],
            x.data_ptr(),
            x.stride(0),
            ctypes.addressof(self._net),
            ctypes.addressof(images),
            samples,
            loss.data_ptr(),
            right.data_ptr(),
            self._threads,
            self._memory.data_ptr(),
            self._memory.shape[1],
        )
        self._library.teleport_score(ctypes.byref(arguments))
        return loss / samples, right / samples
