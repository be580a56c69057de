"""The gradients of k modules as rows.

The parameters keep torch's contract: a gradient is None until `backward` makes one, and nothing
overwrites it afterwards. So a step copies the gradients into rows of its own. A batched pass gives
each parameter's gradients as rows already, and the kernel reads those where they are.
"""

from __future__ import annotations

import functools
import operator
import weakref
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from teleport_kernels.modules.views import Form, Rows, by_row, flatten

_grad = operator.attrgetter("grad")


class Gradients:
    """The gradients of a block. All lists of parameters are those of k modules, row by row."""

    def __init__(self, forms: Mapping[str, Form], k: int) -> None:
        self._forms, self._k = forms, k
        self._stacks: list[weakref.ref[Tensor]] = []
        """The results of the latest batched pass, (k, ...). They live as long as their views."""
        self._addresses: list[int] = []

    @functools.cached_property
    def rows(self) -> Rows:
        """The copies of the gradients."""
        return Rows(self._forms, self._k)

    def collect(self, parameters: Sequence[Tensor]) -> list[int]:
        """Copy the gradients into `rows`. Return the positions of those that are None."""
        grads = list(map(_grad, parameters))
        present = [i for i, grad in enumerate(grads) if grad is not None]
        if present:
            views = self.rows.views
            dense = [grads[i].to_dense() if grads[i].is_sparse else grads[i] for i in present]
            torch._foreach_copy_([views[i] for i in present], dense)
        return [i for i, grad in enumerate(grads) if grad is None]

    def stacked(self, parameters: Sequence[Tensor]) -> list[Tensor] | None:
        """Return rows (k, size) for each name, if all gradients are those of a batched pass."""
        stacks = [stack for ref in self._stacks if (stack := ref()) is not None]
        if len(stacks) != len(self._forms):
            return None
        try:
            addresses = list(map(Tensor.data_ptr, map(_grad, parameters)))
        except TypeError, RuntimeError:  # a gradient is None, or sparse
            return None
        return list(map(flatten, stacks)) if addresses == self._addresses else None

    def accumulate(self, parameters: Sequence[Tensor], stacks: Sequence[Tensor | None]) -> None:
        """Add the result of a batched pass: for each name (k, ...), or None if it was unused."""
        step = len(stacks)
        used = {
            i: _in_form(stack, form)
            for i, (stack, form) in enumerate(zip(stacks, self._forms.values(), strict=True))
            if stack is not None
        }
        if len(used) == step and all(grad is None for grad in map(_grad, parameters)):
            grads = by_row(list(used.values()))
            for p, grad in zip(parameters, grads, strict=True):
                p.grad = grad
            self._stacks = list(map(weakref.ref, used.values()))
            self._addresses = list(map(Tensor.data_ptr, grads))
            return
        for i, stack in used.items():
            for p, grad in zip(parameters[i::step], stack, strict=True):
                p.grad = grad if p.grad is None else p.grad.add_(grad)


def _in_form(stack: Tensor, form: Form) -> Tensor:
    """Return gradients (k, ...) whose rows lie in memory as the parameter does."""
    strides = (form.shape.numel(), *form.strides)
    dense = stack.to_dense()
    if dense.stride() == strides:
        return dense
    return dense.new_empty_strided(dense.shape, strides).copy_(dense)
