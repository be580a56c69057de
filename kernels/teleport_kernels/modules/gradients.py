"""The gradients of the active modules, as views of flat rows into which `backward` adds."""

from __future__ import annotations

import functools
import operator
import weakref
from collections.abc import Iterable, Sequence

from torch import Tensor
from torch.utils.hooks import RemovableHandle

from teleport_kernels.modules.views import Block, Rows, take_in

_grad = operator.attrgetter("grad")


class GradientRows:
    """A row of gradients for each of k tokens.

    Torch's SGD skips a parameter whose gradient is None. A view is never None, so a hook notes
    which parameters `backward` has reached.

    Args:
        blocks: The layout of a row.
        k: The number of rows.
        parameters: Those of all modules, active or not.
    """

    def __init__(self, blocks: Sequence[Block], k: int, parameters: Iterable[Tensor]) -> None:
        self.rows = Rows(blocks, k)
        self.views = self.rows.views_of(range(k))
        self._addresses = [view.data_ptr() for view in self.views]
        self._reached: dict[int, Tensor] = {}
        """The parameters that have got a gradient since it was last dropped, by their id."""
        note = self._reached.__setitem__  # a function in Python would slow down small models
        hooks = [
            p.register_post_accumulate_grad_hook(functools.partial(note, id(p)))  # type: ignore[no-untyped-call]
            for p in parameters
        ]
        weakref.finalize(self, _remove, hooks)
        self._has_inactive = len(hooks) > len(self.views)

    def zero(self, active: Sequence[Tensor], *, set_to_none: bool) -> None:
        """Give the parameters of the active modules gradients of zero, and drop those of others."""
        for rows in self.rows.tensors:
            rows.zero_()
        if self._has_inactive or not self._are_views(active):
            with_gradient = {id(p): p for p in active if p.grad is not None}
            self.drop(())
            self._reached.update(with_gradient)
            for p, view in zip(active, self.views, strict=True):
                p.grad = view.detach()
        if set_to_none:
            self._reached.clear()

    def drop(self, parameters: Iterable[Tensor]) -> None:
        """Set the gradients of these parameters, and of all that were reached, to None."""
        for p in (*parameters, *self._reached.values()):
            p.grad = None
        self._reached.clear()

    def collect(self, active: Sequence[Tensor]) -> list[int]:
        """Bring the gradients into the rows. Return the positions of those that may be missing."""
        if not self._are_views(active):
            for i in take_in(self.views, [p.grad for p in active]):
                p = active[i]
                if p.grad is None:
                    self._reached.pop(id(p), None)
                else:
                    p.grad = self.views[i].detach()
                    self._reached[id(p)] = p
        if len(self._reached) == len(active) and not self._has_inactive:
            return []
        return [i for i, p in enumerate(active) if id(p) not in self._reached]

    def _are_views(self, active: Sequence[Tensor]) -> bool:
        try:
            return list(map(Tensor.data_ptr, map(_grad, active))) == self._addresses
        except TypeError, RuntimeError:  # a gradient is None, or sparse
            return False


def _remove(hooks: Iterable[RemovableHandle]) -> None:
    for hook in hooks:
        hook.remove()
