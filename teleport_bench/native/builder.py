"""Builds a graph from the calls of torch functions that a module and its loss make."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor, nn

from teleport_bench.native.graph import NONE, Dropout, Graph, OperationList, Prediction, Shape


class UnsupportedError(Exception):
    """Says in a few words what keeps a module from running in C++."""


def require(condition: object, otherwise: str) -> None:
    """Raise UnsupportedError with the text `otherwise` unless the condition holds."""
    if not condition:
        raise UnsupportedError(otherwise)


@dataclass(frozen=True)
class LossPart:
    """A tensor that depends on the targets. C++ computes a loss in one piece, not step by step."""

    stage: Literal["targets", "differences", "terms", "mean"]
    """How far the loss has come: the targets themselves, outputs minus targets, the loss of each
    sample or number, or the mean of these, which is the finished loss."""
    outputs: int = NONE
    """The number of the activation that is compared with the targets: 0 is the network's input, and
    i + 1 is the result of operation i.
    """
    loss: str | None = None
    """The name of the loss in csrc/losses.hpp, once it is known."""
    constants: bytes = b""
    """The weights of the loss, as in `Graph.loss_constants`."""
    divides_by_weights: bool = False


@dataclass(frozen=True, eq=False)
class Gain:
    """A whole parameter plus a number, such as `1 + weight`. It can multiply an activation."""

    parameter: Tensor
    shift: float = 0.0


Meaning = int | LossPart | Gain
"""What a traced tensor holds: the number of an activation, a part of the loss, or a gain."""


def as_image(tensor: Tensor) -> Shape:
    """Return the shape of one sample of a batch of images."""
    require(tensor.ndim == 4, "for inputs that are not (batch, channels, height, width)")
    _, channels, height, width = tensor.shape
    return channels, height, width


def as_vectors(tensor: Tensor, dimensions: int = 1) -> Shape:
    """Return the shape of one sample for an operation on the last dimensions of a batch."""
    require(tensor.ndim > dimensions, "across the samples of a batch")
    return math.prod(tensor.shape[1:-dimensions]), 1, math.prod(tensor.shape[-dimensions:])


def as_flat(tensor: Tensor) -> Shape:
    """Return the shape of one sample for an operation that treats all numbers alike."""
    return math.prod(tensor.shape[1:]), 1, 1


def as_constants(*values: Tensor) -> bytes:
    """Join the numbers of tensors into the constants of an operation or a loss."""
    return torch.cat([tensor.flatten().float() for tensor in values]).numpy().tobytes()


class GraphBuilder(OperationList):
    """Collects the operations of a traced module, and remembers which tensor holds which result.

    Args:
        parameters: The module's parameters, in the order in which they are flattened.
        inputs: A batch of inputs.
        targets: Its targets.
    """

    def __init__(self, parameters: Sequence[Tensor], inputs: Tensor, targets: Tensor) -> None:
        super().__init__()
        self._dropouts: list[Dropout] = []
        self._sizes = tuple(parameter.numel() for parameter in parameters)
        offsets = itertools.accumulate(self._sizes, initial=0)
        self._offsets = dict(zip(map(id, parameters), offsets, strict=False))
        self._tensors: dict[int, Tensor] = {}
        """The tensors so far by their ids. They are kept, so that no id or address recurs."""
        self._meanings: dict[int, Meaning] = {}
        """What each tensor holds, by the address of its memory, since in-place operations also
        change its views.
        """
        self.constants: list[Tensor] = []
        """The other tensors that were read, such as buffers. The graph has their present values."""
        self.define(inputs, 0)
        self.define(targets, LossPart("targets"))

    def define(self, tensor: Tensor, meaning: Meaning) -> None:
        """Note what a tensor, and each view of it, holds from now on."""
        self._tensors[id(tensor)] = tensor
        self._meanings[tensor.untyped_storage().data_ptr()] = meaning

    def accept(self, result: Any, translate: Callable[[], Any]) -> None:
        """Note the result of a call. `translate` applies its rule, and returns what it holds."""
        require(type(result) in (Tensor, nn.Parameter), "that returns several tensors")
        meaning = translate()
        require(result.dtype == torch.float32 or not isinstance(meaning, int), f"in {result.dtype}")
        self.define(result, meaning)

    def is_current(self, tensor: Tensor) -> bool:
        """Whether what was noted for a tensor still holds, after the in-place operations so far."""
        return True

    def adopt(self, graph: Graph, outputs: Tensor) -> None:
        """Begin with the operations of a model that needs no tracing, and which gave `outputs`."""
        self.operations = list(graph.operations)
        self.define(outputs, graph.output)

    def is_constant(self, value: object) -> bool:
        """Whether a value is a tensor that depends on neither the batch nor the parameters."""
        if type(value) is not Tensor or value.requires_grad or value.layout is not torch.strided:
            return False
        return value.untyped_storage().data_ptr() not in self._meanings

    def constant(self, tensor: Tensor) -> Tensor:
        """Note that the graph depends on the values of a constant tensor, and return it."""
        require(self.is_constant(tensor), "with a tensor that is no constant")
        self.constants.append(tensor)
        return tensor

    def gain_in(self, value: Any) -> Gain | None:
        """Return the gain that an argument of a call holds, if it is one or a parameter."""
        if id(value) in self._offsets:
            return Gain(value)
        if id(value) not in self._tensors:
            return None
        meaning = self._meanings[value.untyped_storage().data_ptr()]
        return meaning if isinstance(meaning, Gain) else None

    def meaning_of(self, tensor: object) -> int | LossPart:
        """Return what an argument of a call holds. Raises UnsupportedError if that is unknown."""
        require(self.gain_in(tensor) is None, "of a parameter")
        require(id(tensor) in self._tensors, "of a tensor that is not computed from the inputs")
        meaning = self._meanings[self._tensors[id(tensor)].untyped_storage().data_ptr()]
        assert not isinstance(meaning, Gain)
        return meaning

    def value_of(self, tensor: object) -> int:
        """Return the number of an activation. Raises UnsupportedError for any other tensor."""
        meaning = self.meaning_of(tensor)
        if isinstance(meaning, LossPart):
            raise UnsupportedError("of a tensor that depends on the targets")
        return meaning

    def parameters_of(self, weight: Tensor | None, bias: Tensor | None) -> dict[str, int]:
        """Find the parameters of a layer.

        Args:
            weight: The layer's weight, if it has one.
            bias: Its bias, if it has one.

        Returns:
            The offsets of "weight" and "bias", as options of an `Operation`.

        Raises:
            UnsupportedError: If either is no trained parameter, or if another layer has only one
                of the two.
        """
        offsets = {}
        for name, tensor in (("weight", weight), ("bias", bias)):
            require(tensor is None or id(tensor) in self._offsets, f"whose {name} is not trained")
            offsets[name] = NONE if tensor is None else self._offsets[id(tensor)]
        pair = tuple(offsets.values())
        for other in self.operations:
            if other.kind.endswith("embedding"):
                continue  # its one gradient is added to those of later layers
            is_unrelated = set(other.parameters).isdisjoint(pair)
            is_same = (other.weight, other.bias) == pair
            require(is_unrelated or is_same, "that shares only a part of its parameters")
        return offsets

    def add_gain(self, gain: Gain) -> int:
        """Append the operations that give each sample or token all numbers of a gain."""
        size = gain.parameter.numel()
        shape = 1, 1, size
        parameters = self.parameters_of(gain.parameter, None)
        value = self.add("position_embedding", [0], (1, 1, 1), shape, size=size, **parameters)
        if not gain.shift:
            return value
        return self.add("affine", [value], shape, shape, factor=1, shift=gain.shift)

    def add_dropout(self, value: int, shape: Shape, keep: float, **options: Any) -> int:
        """Append a dropout that decides once for each channel.

        Args:
            value: The number of its input.
            shape: The shape of that input.
            keep: The probability that a channel is kept.
            **options: Further fields of `Operation`.

        Returns:
            The number of the result.
        """
        options |= {"mask": self.draw_mask(shape[0], keep), "factor": 1 / keep}
        return self.add("dropout", [value], shape, shape, **options)

    def draw_mask(self, features: int, keep: float) -> int:
        """Note the random decisions of a dropout, and return how many come before them."""
        earlier_decisions = sum(call.features for call in self._dropouts)
        self._dropouts.append(Dropout(features, keep))
        return earlier_decisions

    def prediction(self, output: Tensor) -> Prediction:
        """Finish the graph of a tensor that the module returns."""
        return Prediction(self.graph(output), tuple(output.shape[1:]))

    def graph(self, result: Tensor) -> Graph:
        """Finish the graph of the operations so far.

        Args:
            result: The module's outputs, or the loss.

        Returns:
            The graph that computes this tensor.

        Raises:
            UnsupportedError: If the tensor is neither, or does not depend on any parameter.
        """
        require(id(result) in self._tensors, "the result is not computed from the inputs")
        require(result.dtype == torch.float32, f"the result is {result.dtype}")
        require(result.requires_grad, "the result does not depend on the parameters")
        meaning = self.meaning_of(result)
        dropouts = tuple(self._dropouts)
        if isinstance(meaning, int):
            return Graph(tuple(self.operations), meaning, self._sizes, None, dropouts)
        require(meaning.stage == "mean", "the loss is none of those that C++ has")
        weighting = meaning.constants, meaning.divides_by_weights
        operations = tuple(self.operations)
        return Graph(operations, meaning.outputs, self._sizes, meaning.loss, dropouts, *weighting)
