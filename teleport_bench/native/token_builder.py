"""Builds the graph of a module whose samples are sequences of tokens.

The graph describes what happens to one token. C++ never transposes or splits a tensor as the module
does: each traced tensor is a `View`, which knows where its numbers came from, and an operation
looks up there which features of which token it was given.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from teleport_bench.data.next_tokens import IGNORED
from teleport_bench.native.builder import (
    Gain,
    GraphBuilder,
    LossPart,
    UnsupportedError,
    as_constants,
    require,
)
from teleport_bench.native.graph import NONE, Graph, Prediction

MIXES_TOKENS = "that mixes tokens or leaves some out"


class Activation(NamedTuple):
    """The result of an operation, (batch, length, width)."""

    number: int
    width: int


@dataclass(frozen=True, eq=False)
class View:
    """Some numbers of an activation, of a parameter or of the batch, in any arrangement."""

    source: Activation | Tensor | Literal["tokens", "targets"]
    places: Tensor
    """The index of each number in the flattened source. It has the shape of the traced tensor."""

    @property
    def activation(self) -> Activation:
        """Its source, which must be an activation."""
        if isinstance(self.source, Activation):
            return self.source
        is_of_batch = isinstance(self.source, str)
        raise UnsupportedError(f"of the {self.source}" if is_of_batch else "of a parameter")

    @property
    def tokens(self) -> Tensor:
        """The token of each number of an activation, as sample * length + position."""
        return self.places // self.activation.width

    def at(self, places: Tensor) -> View:
        """Return another view of the same source."""
        return View(self.source, places)

    def is_of(self, name: str) -> bool:
        """Whether its source is the batch's "tokens" or "targets"."""
        return isinstance(self.source, str) and self.source == name


def in_order(*shape: int) -> Tensor:
    """Return 0, 1, 2, .. in a shape."""
    return torch.arange(torch.Size(shape).numel()).view(shape)


def view_of_vectors(activation: Activation, tokens: Tensor) -> View:
    """Return the view that has all features of these tokens in a further, last dimension."""
    return View(activation, tokens[..., None] * activation.width + torch.arange(activation.width))


class TokenBuilder(GraphBuilder):
    """Collects the operations of a module whose inputs are integers, (batch, length)."""

    def __init__(self, parameters: Sequence[Tensor], inputs: Tensor, targets: Tensor) -> None:
        super().__init__(parameters, inputs, targets)
        self.batch, self.length = inputs.shape
        self.n_tokens = inputs.numel()
        self.ignored = IGNORED
        """The target that the loss leaves out."""
        self._traced: dict[int, tuple[Tensor, int, object]] = {}
        """Each tensor by its id, with its version and what it held then."""
        self.note(inputs, View("tokens", in_order(*inputs.shape)))
        self.note(targets, View("targets", in_order(*targets.shape)))
        for parameter in parameters:
            self.note(parameter, View(parameter, in_order(*parameter.shape)))

    def note(self, tensor: Tensor, content: object) -> None:
        """Remember what a tensor holds: a `View`, a `Gain`, a part of an attention, or the loss."""
        self._traced[id(tensor)] = tensor, tensor._version, content

    def accept(self, result: Any, translate: Callable[[], Any]) -> None:
        for tensor, content in zip(tree_leaves(result), tree_leaves(translate()), strict=True):
            if tensor is not None:
                require(tensor.dtype in (torch.float32, torch.int64), f"in {tensor.dtype}")
                self.note(tensor, content)

    def is_current(self, tensor: Tensor) -> bool:
        return id(tensor) not in self._traced or self._traced[id(tensor)][1] == tensor._version

    def is_constant(self, value: object) -> bool:
        return id(value) not in self._traced and super().is_constant(value)

    def content_of(self, tensor: object) -> object:
        """Return what `note` was told; None for anything else."""
        return self._traced[id(tensor)][2] if id(tensor) in self._traced else None

    def gain_in(self, value: Any) -> Gain | None:
        content = self.content_of(value)
        return content if isinstance(content, Gain) else super().gain_in(value)

    def view_of(self, tensor: object) -> View:
        """Return the content of a tensor, which must be a `View`."""
        content = self.content_of(tensor)
        require(content is not None, "of a tensor that is not computed from the inputs")
        if isinstance(content, View):
            return content
        require(not isinstance(content, Gain), "of a parameter plus a number")
        is_loss = isinstance(content, LossPart)
        raise UnsupportedError("of the loss" if is_loss else "of the scores of an attention")

    def append(
        self, kind: str, inputs: Sequence[Activation], width: int, **options: Any
    ) -> Activation:
        """Append an operation whose result has `width` features."""
        numbers = [each.number for each in inputs]
        number = self.add(kind, numbers, (1, 1, inputs[0].width), (1, 1, width), **options)
        return Activation(number, width)

    def look_up(self, kind: str, table: Tensor, width: int, **options: Any) -> Activation:
        """Append an embedding, whose table is a parameter or a constant."""
        if table.requires_grad:
            options |= self.parameters_of(table, None)
        else:
            options["constants"] = as_constants(table)
        return self.append(kind, [Activation(0, 1)], width, size=table.numel(), **options)

    def as_samples(self, activation: Activation, *last: int) -> Tensor:
        """Return a tensor, (2, .., *last), that stands for an activation in `torch_functions`."""
        samples = torch.empty(2, activation.width).view(2, -1, *last).requires_grad_()
        self.define(samples, activation.number)
        return samples

    def gather(self, view: View) -> Activation:
        """Return the activation with the numbers of a view that lists them token by token."""
        source = view.activation
        require(view.places.numel() % self.n_tokens == 0, MIXES_TOKENS)
        features = view.places.reshape(self.n_tokens, -1) - source.width * in_order(
            self.n_tokens, 1
        )
        require((features == features[0]).all() and features[0].max() < source.width, MIXES_TOKENS)
        return self._select(source, features[0])

    def vectors_of(self, view: View) -> tuple[Activation, Tensor]:
        """Return the activation with the last dimension of a view, and the token of each vector."""
        tokens = view.at(view.places[..., 0]).tokens
        require(tokens.numel() == self.n_tokens, "unless each token has one vector")
        vectors = view.places.reshape(self.n_tokens, -1)[tokens.flatten().argsort()]
        return self.gather(view.at(vectors)), tokens

    def spread(self, gain: Gain, places: Tensor) -> Activation:
        """Return the activation with some numbers of a gain, given as (tokens, features)."""
        require((places == places[0]).all(), "with scattered numbers of a parameter")
        return self._select(Activation(self.add_gain(gain), gain.parameter.numel()), places[0])

    def join(self, views: Sequence[View]) -> list[View]:
        """Return views with the same numbers, of one activation that has all their sources."""
        starts: dict[Activation, int] = {}
        width = 0
        for source in dict.fromkeys(view.activation for view in views):
            starts[source] = width
            width += source.width
        parts = []
        for source, start in starts.items():
            features = torch.full((width,), NONE)
            features[start : start + source.width] = torch.arange(source.width)
            parts.append(self._select(source, features))
        joined, *others = parts
        for part in others:
            joined = self.append("add", [joined, part], width)
        return [
            View(joined, v.places + v.tokens * (width - v.activation.width) + starts[v.activation])
            for v in views
        ]

    def _select(self, source: Activation, features: Tensor) -> Activation:
        if features.equal(torch.arange(source.width)):
            return source
        return self.append("select", [source], len(features), constants=as_constants(features))

    def prediction(self, output: Tensor) -> Prediction:
        view = self.content_of(output)
        if isinstance(view, View) and output.ndim == 3 and self.is_current(output):
            for transposed, places in ((False, view.places), (True, view.places.mT)):
                shape = self.batch, self.length, places.shape[2]
                is_whole = isinstance(view.source, Activation) and view.source.width == shape[2]
                if is_whole and places.equal(in_order(*shape)):
                    graph = self.graph(self.as_samples(view.activation))
                    return Prediction(graph, shape[1:], transposed)
        raise UnsupportedError("forward returns something else than a vector for each token")

    def graph(self, result: Tensor) -> Graph:
        if (content := self.content_of(result)) is not None:
            if not isinstance(content, LossPart):
                raise UnsupportedError("the loss is none of those that C++ has for tokens")
            self.define(result, content)
        graph = super().graph(result)
        operations = tuple(
            dataclasses.replace(each, kind="token_linear") if each.kind == "linear" else each
            for each in graph.operations
        )
        return dataclasses.replace(
            graph, operations=operations, length=self.length, ignored=self.ignored
        )
