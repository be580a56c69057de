"""Lists the hooks of a torch module, for which torch has no public function."""

from __future__ import annotations

from typing import NamedTuple

from torch import nn

from teleport_kernels.modules.parameter_hooks import hooks_of

_GRADIENT_HOOKS = ("_backward_pre_hooks", "_backward_hooks")
_HOOKS = ("_forward_pre_hooks", "_forward_hooks", *_GRADIENT_HOOKS)

GLOBAL_HOOKS = tuple(f"_global{kind}" for kind in _HOOKS)
"""Variables of `torch.nn.modules.module` with the hooks that all modules call."""


class Hook(NamedTuple):
    """A function that torch calls besides the `forward` of a module."""

    place: str
    """What it is registered on, such as "layer hidden"."""
    on_gradients: bool
    """Whether the backward pass calls it."""

    def __str__(self) -> str:
        return f"{self.place} has a {'gradient ' if self.on_gradients else ''}hook"


def hooks_in(module: nn.Module) -> tuple[Hook, ...]:
    """List the hooks of a module's layers and parameters, and those that all modules have."""
    hooks = [
        Hook(f"layer {name}" if name else "the module", kind in _GRADIENT_HOOKS)
        for name, layer in module.named_modules()
        for kind in _HOOKS
        if getattr(layer, kind)
    ]
    hooks += [
        Hook(f"parameter {name}", on_gradients=True)
        for name, parameter in module.named_parameters()
        if hooks_of(parameter)
    ]
    return (*hooks, *global_hooks())


def global_hooks() -> tuple[Hook, ...]:
    """List the hooks that are registered for all modules."""
    return tuple(
        Hook("every module", kind in _GRADIENT_HOOKS)
        for kind, variable in zip(_HOOKS, GLOBAL_HOOKS, strict=True)
        if getattr(nn.modules.module, variable)
    )
