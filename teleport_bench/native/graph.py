"""A network as a list of operations that the C++ library has, for one sample or token.

Built-in models (`chain.py`) and traced torch modules (`module_graph.py`) are both translated into
a `Graph`. `plan.py` derives the backward pass and the use of memory from it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from teleport_bench.data.next_tokens import IGNORED

Shape = tuple[int, int, int]
"""The (channels, height, width) of one sample. An operation on the last dimension of a tensor, such
as a linear layer, has that dimension as its width, all others as channels, and the height 1."""

NONE = -1
"""The offset of a parameter that an operation does not have."""

LOSSES_OF_CLASSES = ("cross_entropy", "nll", "weighted_cross_entropy", "weighted_nll")
"""The losses whose target is a class. The others take one float for each output."""


class Window(NamedTuple):
    """How a kernel or a pooling window moves over an image, in one direction."""

    size: int
    stride: int
    padding: int


@dataclass(frozen=True)
class Operation:
    """One layer or function call of a network."""

    kind: str
    """Its name in the C++ sources, such as "linear" or "relu"."""
    inputs: tuple[int, ...]
    """The numbers of its inputs: 0 is the sample, and i + 1 is the result of operation i."""
    input_shape: Shape
    """The shape of each input."""
    output_shape: Shape
    """The shape of the result."""
    size: int = 0
    """The side of a kernel or of a pooling window, or the groups of a group normalisation. The C++
    of embeddings and attention says how they use this and the next fields.
    """
    stride: int = 0
    """The distance between neighbouring places of a kernel or a pooling window."""
    padding: int = 0
    """The number of pixels of padding on each side of an image."""
    weight: int = NONE
    """The offset of its weight among the flattened parameters."""
    bias: int = NONE
    """The offset of its bias."""
    mask: int = 0
    """For dropout: the number of random decisions per sample that earlier dropout layers take,
    which is where this layer's mask begins.
    """
    factor: float = 0.0
    """A constant factor: the slope of a leaky ReLU, the scale of dropout, or an exponent."""
    shift: float = 0.0
    """A constant that is added, such as the epsilon of a normalisation."""
    constants: bytes = field(default=b"", repr=False)
    """Further constants as float32, such as a factor and a shift for each feature."""
    relu_before: bool = False
    """Whether the ReLU before it is fused into this operation."""
    relu_after: bool = False
    """Whether the ReLU after it is fused into this operation."""
    across: Window | None = None
    """The size, stride and padding from left to right, if they differ from those above."""
    pooling: int = 0
    """The side of the windows of a max pooling that is fused into this operation."""

    @property
    def windows(self) -> tuple[Window, Window]:
        """How its kernel or pooling window moves down the image, and across it."""
        down = Window(self.size, self.stride, self.padding)
        return down, self.across or down

    @property
    def n_weights(self) -> int:
        """The size of the weight of a convolution or a linear layer; 0 for other operations."""
        channels, _, width = self.input_shape
        if self.kind == "convolution":
            down, across = self.windows
            return self.output_shape[0] * channels * down.size * across.size
        return width * self.output_shape[2] if self.kind.endswith("linear") else 0

    @property
    def parameters(self) -> tuple[int, ...]:
        """The offsets of the parameters that it has."""
        return tuple(offset for offset in (self.weight, self.bias) if offset != NONE)

    @property
    def products(self) -> int:
        """The number of products of inputs and weights."""
        channels, height, width = self.output_shape
        return self.n_weights * (height * width if self.kind == "convolution" else channels)


class OperationList:
    """Collects the operations of a graph. Values have numbers, as in `Operation.inputs`."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []

    def add(
        self, kind: str, inputs: Sequence[int], shape: Shape, output_shape: Shape, **options: Any
    ) -> int:
        """Append an operation.

        Args:
            kind: Its name in the C++ sources.
            inputs: The numbers of its inputs.
            shape: The shape of each input.
            output_shape: The shape of the result.
            **options: Further fields of `Operation`.

        Returns:
            The number of the result.
        """
        self.operations.append(Operation(kind, tuple(inputs), shape, output_shape, **options))
        return len(self.operations)

    def add_convolution(
        self,
        value: int,
        shape: Shape,
        output_shape: Shape,
        *,
        size: int,
        padding: int,
        stride: int,
        **options: Any,
    ) -> int:
        """Append a convolution.

        Args:
            value: The number of its input.
            shape: The shape of that input.
            output_shape: The shape of the result.
            size: The side of the kernel.
            padding: The number of zeros on each side of the input.
            stride: The distance between neighbouring places of the kernel.
            **options: The offsets of "weight" and "bias", and "across", as in `Operation`.

        Returns:
            The number of the result.
        """
        options |= Window(size, stride, padding)._asdict()
        return self.add("convolution", [value], shape, output_shape, **options)

    def add_subsample(self, value: int, shape: Shape, output_shape: Shape, stride: int) -> int:
        """Append an operation that keeps every `stride`-th pixel, unless it would change nothing.

        Args:
            value: The number of its input.
            shape: The shape of that input.
            output_shape: The shape of the result. Further channels are zero.
            stride: The distance between the pixels that are kept.

        Returns:
            The number of the result.
        """
        if shape == output_shape:
            return value
        return self.add("subsample", [value], shape, output_shape, size=stride)


@dataclass(frozen=True)
class Dropout:
    """The random decisions that one call of dropout takes for each sample."""

    features: int
    """The number of features of a sample that are each kept or dropped."""
    keep: float
    """The probability that a feature is kept."""


@dataclass(frozen=True)
class Graph:
    """The forward pass of a network, in training or in evaluation mode."""

    operations: tuple[Operation, ...]
    """The operations, in the order in which they are computed."""
    output: int
    """Which result is the network's output: i + 1 stands for that of operation i."""
    parameter_sizes: tuple[int, ...]
    """The number of elements of each parameter tensor. The tensors are stored one after another."""
    loss: str | None = None
    """The name of the loss in csrc/losses.hpp; None if only the outputs are computed."""
    dropouts: tuple[Dropout, ...] = ()
    """The calls of dropout, in the order in which they draw random numbers."""
    loss_constants: bytes = field(default=b"", repr=False)
    """For a weighted loss, as float32: the weight of each output, and the label smoothing."""
    divides_by_weights: bool = False
    """Whether the mean loss divides by the weights of the samples' classes, not by their number."""
    length: int = 0
    """The number of tokens in a sample, or 0 if it has features instead. With tokens, all shapes,
    outputs and dropouts are those of one token, and each token has a class as its target.
    """
    ignored: int = IGNORED
    """The target of the tokens that the loss leaves out."""

    @property
    def vocabulary(self) -> int:
        """The number of tokens that all of its embeddings have."""
        embeddings = (each for each in self.operations if each.kind == "embedding")
        return min(each.size // each.output_shape[2] for each in embeddings)

    @property
    def n_params(self) -> int:
        """The number of parameters."""
        return sum(self.parameter_sizes)

    @property
    def n_outputs(self) -> int:
        """The number of outputs for one sample."""
        return math.prod(self.operations[self.output - 1].output_shape)

    @property
    def has_batch_norm(self) -> bool:
        """Whether the result for a sample depends on the other samples of its batch."""
        return any(operation.kind == "batch_norm" for operation in self.operations)


@dataclass(frozen=True)
class Prediction:
    """One of the tensors that a model returns in evaluation mode."""

    graph: Graph
    """The model without its loss, which may add operations such as a softmax."""
    shape: tuple[int, ...]
    """The shape for one sample."""
    is_transposed: bool = False
    """Whether the model swaps the two dimensions of that shape, to return (classes, length)."""


@dataclass(frozen=True)
class Program:
    """All graphs that the C++ library needs to train and evaluate a model."""

    training: Graph
    """The model and its loss in training mode."""
    evaluation: Graph | None
    """The model and its loss in evaluation mode. None with batch normalisation, whose running
    statistics are computed and applied by torch.
    """
    outputs: Any
    """What the model returns in evaluation mode, with a `Prediction` in place of each tensor."""

    @property
    def takes_classes(self) -> bool:
        """Whether each target is a class, and not one float for each output."""
        return self.training.loss in LOSSES_OF_CLASSES

    @property
    def scored_metrics(self) -> tuple[str, ...]:
        """The metrics that C++ computes itself; torch computes the others from the outputs."""
        graph, outputs = self.evaluation, self.outputs
        if graph is None:
            return ()
        is_classifier = self.takes_classes and isinstance(outputs, Prediction)
        if not is_classifier or graph.output != outputs.graph.output:
            return ("loss",)
        if not graph.length:
            return ("loss", "accuracy") if len(outputs.shape) == 1 else ("loss",)
        if graph.ignored != IGNORED or outputs.is_transposed:
            return ("loss",)
        return ("loss", "accuracy", *(["perplexity"] if graph.loss == "cross_entropy" else []))
