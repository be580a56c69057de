"""Gossip between torch modules that have an optimiser of their own, such as Adam."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from torch import Tensor, nn

from teleport_kernels.graphs.sequence import Matrix, averaging_matrix
from teleport_kernels.modules import mean
from teleport_kernels.modules.binding import Binding, list_modules, list_personal
from teleport_kernels.modules.views import lend


def as_rows(modules: Iterable[nn.Module], *, personal: Iterable[str] = ()) -> ModuleRows:
    """Make the parameters of each module one flat row, to gossip after your optimiser's step.

    Frozen parameters, buffers and the optimiser's state are not mixed. So an optimiser with its own
    copy of the weights, such as schedule-free SGD or one with master weights, undoes the gossip:
    use `Nodes.optimizer` with `gossip_state` for it.

    Args:
        modules: One for each node, with parameters of the same names, shapes, dtypes and devices.
            Start them from the same weights, as by `copy.deepcopy`.
        personal: The names of layers or parameters that are not mixed, such as "head".

    Returns:
        The rows. They follow the modules through `p.data = ..`, `load_state_dict`, `.to()` and new
        layers.

    Raises:
        ValueError: If the modules differ in their parameters, or share one that is trained.

    Example:
        >>> import copy
        >>> model = torch.nn.Linear(3, 1)
        >>> models = [model, copy.deepcopy(model)]
        >>> rows = tk.as_rows(models)
        >>> _ = torch.nn.init.ones_(models[0].bias), torch.nn.init.zeros_(models[1].bias)
        >>> rows.gossip(torch.full((2, 2), 0.5))
        >>> models[0].bias.item()
        0.5
    """
    return ModuleRows(modules, personal=personal)


class ModuleRows:
    """The parameters of modules as flat rows. `as_rows` makes it."""

    def __init__(self, modules: Iterable[nn.Module], *, personal: Iterable[str] = ()) -> None:
        listed = list_modules(modules)
        self._binding = Binding(listed, len(listed), list_personal(personal, listed))
        self._binding.update()

    def gossip(self, mixing: Matrix) -> None:
        """Replace the parameters of each module i by `sum_j W[i, j] x_j`, in place.

        Args:
            mixing: W, with a row for each module: a `Mixing`, or a tensor, which is converted in
                each call.

        Raises:
            ValueError: If the matrix does not fit or has a row that does not sum to 1, or if the
                modules no longer have equal forms.
        """
        self._binding.update().gossip(averaging_matrix(mixing))

    def mean_model(self) -> nn.Module:
        """Average the modules, as `Nodes.mean_model` does.

        Returns:
            A new, plain module with the mean of all parameters and buffers.
        """
        return mean.mean_model(self._binding.modules)

    def consensus(self) -> tuple[dict[str, Any], Tensor]:
        """Compute the mean model, and the sum of the modules' squared distances to it.

        Returns:
            The mean as a whole state dict of one of the modules, and the sum over the parameters
            that are mixed.
        """
        return mean.consensus(self._binding, None)

    def tensors(self) -> list[Tensor]:
        """Return the rows, for any other op. Call this anew for each use, and keep no result.

        Returns:
            A tensor (modules, P) for each dtype and device. Writing to it changes the modules. On a
            GPU, columns of zeros pad each parameter to a multiple of 16 bytes.
        """
        return [lend(block.values.tensor) for block in self._binding.update().blocks]
