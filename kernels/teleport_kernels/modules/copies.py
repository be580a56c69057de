"""Copies of a user's module."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch._C._functorch import is_batchedtensor

from teleport_kernels.modules.closures import Redirection
from teleport_kernels.modules.parameter_hooks import hooks_of, register_hooks


def deep_copy(module: nn.Module, replaced: Mapping[int, Tensor]) -> nn.Module:
    """Copy a module with what `copy.deepcopy` loses or refuses.

    Parameters keep their hooks. Hooks and other functions that refer to parts of the module refer
    to the parts of the copy. Tensors that were computed from parameters, as by pruning or
    `spectral_norm`, are detached.

    Args:
        module: Any module.
        replaced: The tensors that the copy gets in place of copies, by the id of their originals.

    Returns:
        The copy, without gradients.
    """
    copies: dict[int, Any] = dict(replaced)
    for layer in module.modules():
        for value in (*vars(layer).values(), *layer._buffers.values()):
            if not isinstance(value, Tensor):
                continue
            if is_batchedtensor(value):  # left by a call under vmap; the next call replaces it
                copies[id(value)] = torch.zeros(value.shape)
            elif not value.is_leaf:
                copies[id(value)] = value.detach().clone()
    result = copy.deepcopy(module, copies)

    parts = set(map(id, (*module.modules(), *module.parameters(), *module.buffers())))
    redirection = Redirection({part: copies[part] for part in parts & copies.keys()})
    for layer in result.modules():
        redirection.apply(vars(layer))
    for original, parameter in zip(module.parameters(), result.parameters(), strict=True):
        if hooks := hooks_of(original):
            hooks = copy.deepcopy(hooks, copies)
            redirection.apply(hooks)
            register_hooks(parameter, hooks)
    return result


def copy_module(module: nn.Module, shared: Iterable[Tensor] = ()) -> nn.Module:
    """Return a copy that trains on its own, and has the `shared` tensors themselves."""
    for name, layer in module.named_modules():
        forward = vars(layer).get("forward")
        if inspect.isfunction(forward) and getattr(inspect.unwrap(forward), "__self__", 0) is layer:
            raise ValueError(
                f'the forward of "{name or type(layer).__name__}" is a function that calls this '
                "very module, and so would that of a copy: wrap the module and not its method, as "
                "in torch.compile(module)"
            )
    return deep_copy(module, {id(tensor): tensor for tensor in shared})


def is_compiled(module: nn.Module) -> bool:
    """Tell whether a module is a result of `torch.compile`, without importing the compiler."""
    return "_orig_mod" in module._modules


def unwrap(module: nn.Module) -> nn.Module:
    """Remove the wrappers for compilation and parallelism at all levels, in place."""
    if is_compiled(module):
        return unwrap(module.get_submodule("_orig_mod"))
    if isinstance(module, nn.DataParallel | nn.parallel.DistributedDataParallel):
        return unwrap(module.module)
    for name, child in module._modules.items():
        if child is not None:
            module._modules[name] = unwrap(child)
    return module
