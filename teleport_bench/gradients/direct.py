"""A loop over the models that copies no parameters, and writes gradients into their rows."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.utils._pytree import tree_flatten, tree_map_only

from teleport_bench.gradients.batching import Forms, Replacing
from teleport_bench.gradients.examine import Examined
from teleport_bench.gradients.loop import Loop, Statistics
from teleport_bench.models.plain import Head, Tree, copied

LARGE_WEIGHT = 2**17
"""Copying the gradient of a matrix with this many entries takes longer than avoiding the copy."""


class _Place:
    """The part of a model's gradient that belongs to one parameter."""

    def __init__(self, view: Tensor) -> None:
        self.view = view
        self.is_written = False

    def add_product(self, left: Tensor, right: Tensor) -> None:
        """Add a product of matrices, without a temporary one."""
        self.view.addmm_(left, right, beta=int(self.is_written))
        self.is_written = True

    def finish(self, rest: Tensor | None) -> None:
        """Add the part of the gradient that autograd has returned."""
        if not self.is_written and rest is not None and not rest.is_sparse:
            self.view.copy_(rest)
            return
        if not self.is_written:
            self.view.zero_()
        if rest is not None:
            self.view.add_(rest)


class _Linear(torch.autograd.Function):
    """A linear layer whose backward pass writes the gradient of its weight into a `_Place`."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, bias: Tensor | None, place: _Place) -> Tensor:
        ctx.save_for_backward(x, weight)
        ctx.place = place
        y = x @ weight.T  # not a view, which later layers could not change in place
        return y if bias is None else y.add_(bias)

    @staticmethod
    def backward(ctx: Any, *slopes: Tensor) -> tuple[Tensor | None, ...]:
        x, weight = ctx.saved_tensors
        (slope,) = slopes
        rows = slope.reshape(-1, len(weight))
        ctx.place.add_product(rows.T, x.reshape(len(rows), -1))
        needs_x, _, needs_bias, _ = ctx.needs_input_grad
        return slope @ weight if needs_x else None, None, rows.sum(0) if needs_bias else None, None


def _linear(
    places: Mapping[int, _Place],
    input: Tensor,  # noqa: A002 - torch's name
    weight: Tensor,
    bias: Tensor | None = None,
) -> Tensor:
    is_usual = bias is None or bias.shape == weight.shape[:1]
    if id(weight) not in places or not is_usual or torch.is_autocast_enabled("cpu"):
        return F.linear(input, weight, bias)
    y: Tensor = _Linear.apply(input, weight, bias, places[id(weight)])
    return y


def _embedding(places: Mapping[int, _Place], ids: Tensor, weight: Tensor, **options: Any) -> Tensor:
    """Look up rows such that the gradient only has these rows, and not the whole table."""
    if id(weight) in places and not options["scale_grad_by_freq"]:
        options["sparse"] = True
    return F.embedding(ids, weight, **options)


def _unbind(tree: Tree) -> list[Tree]:
    """Split the batches of all models, (models, ..), into one for each."""
    leaves, structure = tree_flatten(tree)
    return [structure.unflatten(row) for row in zip(*map(torch.unbind, leaves), strict=True)]


class Direct(Loop):
    """Lets the module train on the memory of each model, and copies no gradient of a large matrix.

    Args:
        model: The module, examined on the CPU.
        forms: Replacements for functions of torch, such as `CHANNELS_LAST`.
        in_training: Further ones that keep the layout, and that evaluations do not use.
    """

    name = "a direct loop"

    def __init__(self, model: Examined, forms: Forms, in_training: Forms | None = None) -> None:
        super().__init__(model)
        self.forms = forms
        self.in_training = in_training or {}
        self._large = [
            index
            for index, parameter in enumerate(model.plain.parameters)
            if parameter.ndim == 2 and parameter.numel() >= LARGE_WEIGHT
        ]

    def obstacle(self) -> str | None:
        # A hook may count on the usual layout, and `torch.autograd.grad` does not call all kinds.
        return next(
            (str(hook) for hook in self.model.hooks if self.forms or hook.on_gradients), None
        )

    def describe(self, rows: int, rounds: float) -> str:
        return super().describe(rows, rounds) + (" in channels_last" if self.forms else "")

    def losses_and_gradients(
        self,
        loss: Head,
        x: Tensor,
        inputs: Tree,
        targets: Tree,
        seeds: Sequence[int] | None = None,
        statistics: Statistics | None = None,
        out: Tensor | None = None,
    ) -> tuple[Tensor, Tensor]:
        if seeds is None:  # an evaluation must not change the models
            return super().losses_and_gradients(loss, x, inputs, targets, None, statistics, out)
        plain = self.model.plain
        plain.set_mode(training=True)
        gradients = x.new_empty(x.shape) if out is None else out
        losses = []
        batches = zip(_unbind(inputs), _unbind(targets), strict=True)
        rows = zip(seeds, batches, self._views(x.detach()), self._views(gradients), strict=True)
        for seed, (row_inputs, row_targets), values, views in rows:
            places = list(map(_Place, views))
            with self._computing_on(values), self._seeding(seed):
                outputs = self._call(row_inputs, {**self.in_training, **self._writing_to(places)})
                value = loss(outputs, copied(row_targets))
                parts = torch.autograd.grad(value, plain.parameters, allow_unused=True)
            for place, part in zip(places, parts, strict=True):
                place.finish(part)
            losses.append(value.detach())
            del outputs, parts, part  # the next model reuses their memory while it is in the cache
        return torch.stack(losses), gradients

    def _writing_to(self, places: Sequence[_Place]) -> Forms:
        """Return the replacements with which large matrices write their gradients themselves."""
        if not self._large:
            return {}
        by_id = {id(self.model.plain.parameters[index]): places[index] for index in self._large}
        return {
            F.linear: functools.partial(_linear, by_id),
            F.embedding: functools.partial(_embedding, by_id),
        }

    def _views(self, x: Tensor) -> Iterator[Sequence[Tensor]]:
        """Yield for each vector its views with the shapes of the parameters."""
        return zip(*(layer.unbind() for layer in self.model.network.layers.split(x)), strict=True)

    @contextmanager
    def _computing_on(self, values: Sequence[Tensor]) -> Iterator[None]:
        """Within this context, the parameters of the module have the memory of these tensors."""
        parameters = self.model.plain.parameters
        own_memory = [parameter.data for parameter in parameters]
        try:
            for parameter, value in zip(parameters, values, strict=True):
                parameter.data = value
            yield
            for parameter, value in zip(parameters, values, strict=True):
                if not parameter.is_set_to(value):  # the module has assigned to its `data`
                    value.copy_(parameter.data)
        finally:
            for parameter, memory in zip(parameters, own_memory, strict=True):
                parameter.data = memory

    def _call(self, inputs: Tree, more_forms: Forms | None = None) -> Any:
        forms = {**(more_forms or {}), **self.forms}
        with Replacing(forms) if forms else nullcontext():
            outputs = super()._call(inputs)
        # a loss may call `view`, which needs the usual layout
        return tree_map_only(Tensor, Tensor.contiguous, outputs) if self.forms else outputs
