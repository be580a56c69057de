"""Gossip between torch modules that have an optimiser of their own, such as Adam."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from teleport_kernels import ops
from teleport_kernels.mixing import Mixing
from teleport_kernels.modules.binding import Binding, list_modules
from teleport_kernels.modules.views import lend


def as_rows(modules: Iterable[nn.Module]) -> ModuleRows:
    """Make the parameters of each module one flat row, to gossip after the step of any optimiser.

    Frozen parameters and buffers, such as the statistics of BatchNorm, stay at their node.

    Args:
        modules: One for each node, with parameters of the same names, shapes, dtypes and devices.

    Returns:
        The rows. They follow the modules through `p.data = ..`, `load_state_dict` and `.to()`.

    Raises:
        ValueError: If the modules differ in their parameters, or share one that is trained.

    Example:
        >>> models = [torch.nn.Linear(3, 1) for _ in range(2)]
        >>> rows = tk.as_rows(models)
        >>> rows.gossip(tk.Mixing.from_dense(torch.full((2, 2), 0.5)))
        >>> torch.equal(models[0].weight, models[1].weight)
        True
    """
    return ModuleRows(modules)


class ModuleRows:
    """The parameters of modules as flat rows. `as_rows` makes it."""

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        self._binding = Binding(list_modules(modules))

    def __reduce__(self) -> tuple[Any, ...]:
        return ModuleRows, (self._binding.modules,)  # copies of the views would not be views

    def gossip(self, mixing: Mixing) -> None:
        """Replace the parameters of each module i by `sum_j W[i, j] x_j`, in place.

        Args:
            mixing: W, with a row for each module, on their device.

        Raises:
            ValueError: If the matrix does not fit, or the modules no longer have equal forms.
        """
        parameters = self._binding.update()
        for rows in self._binding.rows.tensors:
            ops.gossip_mix(rows, mixing, out=rows)
        # so that autograd refuses a backward pass that needs the old values
        torch.autograd.graph.increment_version(parameters)

    def consensus(self) -> tuple[dict[str, Tensor], Tensor]:
        """Compute the mean model, and the sum of the modules' squared distances to it.

        Returns:
            The mean of each parameter by name, for `load_state_dict(mean, strict=False)`, and the
            sum.
        """
        return self._binding.consensus()

    def tensors(self) -> list[Tensor]:
        """Return the rows, for any other op. Call this anew for each use, and keep no result.

        Returns:
            A tensor (modules, P) for each dtype and device. Writing to it changes the modules.
        """
        self._binding.update()
        return list(map(lend, self._binding.rows.tensors))
