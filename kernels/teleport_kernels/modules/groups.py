"""An optimiser whose parameter groups follow the modules, whatever a loop does to these."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from teleport_kernels.modules.binding import Binding, Layout


class Place(NamedTuple):
    """Where a parameter is."""

    node: int
    name: str
    layer: nn.Module
    """The module whose attribute it is."""


def find_places(modules: Sequence[nn.Module]) -> dict[tuple[int, str], tuple[Tensor, Place]]:
    """Return each parameter with its place, by the number of its module and its name."""
    return {
        (node, name): (p, Place(node, name, module.get_submodule(name.rpartition(".")[0])))
        for node, module in enumerate(modules)
        for name, p in module.named_parameters()
    }


class BoundOptimizer(torch.optim.Optimizer):
    """An optimiser of bound modules. Call `_bind` before torch's constructor, or after it."""

    _KEPT: tuple[str, ...] = ("_binding", "_places", "_grouped")
    """The attributes that a copy needs, besides those of torch."""

    def _bind(self, binding: Binding) -> None:
        """Attach the modules, and find the groups that exist already."""
        self._binding = binding
        self._places: list[list[Place]] = []
        self._grouped: dict[tuple[int, str], int] = {}
        """The number of the group of each parameter, by its module and name."""
        self._layout: Layout | None = None
        """That which the groups have followed; None if the binding has yet to learn of a group."""
        self._index = dict(find_places(binding.modules).values())
        for group in vars(self).get("param_groups", ()):
            self._register(group)

    def __getstate__(self) -> dict[str, Any]:
        self._rebind()
        kept = {name: getattr(self, name) for name in self._KEPT}
        return super().__getstate__() | kept | {"_layout": None, "_index": {}}

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group of parameters of the modules, as to torch's optimisers.

        Args:
            param_group: The "params", and the hyperparameters that differ from the defaults.

        Raises:
            ValueError: If a parameter belongs to no module, or a hyperparameter is invalid.
        """
        if self._layout is not None or not self._index:
            self._rebind()  # a layer may have been added or replaced
        # Torch compares a group with all earlier ones, which is quadratic in a group for each node.
        groups, self.param_groups = self.param_groups, self.param_groups[-1:]
        try:
            super().add_param_group(param_group)
        finally:
            self.param_groups = groups
        self._register(param_group)
        groups.append(param_group)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients, as torch's optimisers do.

        Args:
            set_to_none: Whether to set them to None, and not to zero. A step skips a parameter
                whose gradient is None.
        """
        # A new layer must be in the groups before a GradScaler looks for its gradients there.
        if self._layout is None or not self._layout.watch(self._holders).has_same_members():
            self._rebind()
        self._reset_gradients(set_to_none)

    def _reset_gradients(self, set_to_none: bool) -> None:
        super().zero_grad(set_to_none)

    @property
    def _holders(self) -> list[int] | None:
        """The modules that take the next step, or None if each stays in its row."""
        return None

    def _check_group(self, group: Mapping[str, Any]) -> None:
        """Refuse the hyperparameters of a new group."""

    def _regroup(self) -> None:
        """Tell the binding how the groups divide the parameters, if that matters."""

    def _register(self, group: Mapping[str, Any]) -> None:
        """Check a new group, and note the places of its parameters."""
        self._check_group(group)
        if any(p not in self._index for p in group["params"]):
            self._follow()
        if any(p not in self._index for p in group["params"]):
            raise ValueError(
                "a parameter of the group belongs to none of the modules: make it an attribute of "
                "each, or train it with another optimiser"
            )
        places = [self._index[p] for p in group["params"]]
        keys = {(place.node, place.name) for place in places}
        if any(key in self._grouped for key in keys):
            raise ValueError("some parameters appear in more than one parameter group")
        self._grouped |= dict.fromkeys(keys, len(self._places))
        self._places.append(places)
        self._layout = None

    def _rebind(self, nodes: Sequence[int] | None = None) -> Layout:
        """Bring the rows of some modules, or of all, and the groups up to date."""
        if self._layout is None:
            self._regroup()
        layout = self._binding.update(nodes)
        if layout is not self._layout:
            self._follow()
            self._layout = layout
        return layout

    def _follow(self) -> None:
        """Put the parameters that have taken the places of others into the groups."""
        current = find_places(self._binding.modules)
        self._index = dict(current.values())
        for group, places in zip(self.param_groups, self._places, strict=False):
            for i, (node, name, layer) in enumerate(places):
                if (node, name) not in current:
                    raise ValueError(
                        f'module {node} no longer has a parameter "{name}" of its own: make a new '
                        "optimiser, and for tk.Nodes new nodes from mean_model()"
                    )
                old = group["params"][i]
                new, places[i] = current[node, name]
                group["params"][i] = new
                if new is not old:
                    entry = self.state.pop(old, None)
                    # `load_state_dict(assign=True)` replaces the parameters, but not the layer.
                    if entry and places[i].layer is layer and new.shape == old.shape:
                        self.state[new] = entry
                if not new.requires_grad:  # it would take steps, and clipping would count it
                    new.grad = None

    def _is_probe(self) -> bool:
        """Tell whether this step only serves to create the state, and so is no round.

        `torch.distributed.checkpoint` calls `step` if the state is empty, with gradients and
        learning rates of zero.
        """
        if self.state or not all(_is_zero(group.get("lr")) for group in self.param_groups):
            return False
        trained: Collection[Tensor] = [
            p for group in self.param_groups for p in group["params"] if p.requires_grad
        ]
        return all(p.grad is not None and not p.grad.any() for p in trained)


def _is_zero(lr: float | Tensor | None) -> bool:
    """Tell whether a learning rate is zero. One on a GPU counts as not, since that would wait."""
    return (not isinstance(lr, Tensor) or lr.is_cpu) and bool(lr == 0)
