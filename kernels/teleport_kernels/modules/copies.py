"""Copies of a user's module."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Iterable

from torch import Tensor, nn


def copy_module(module: nn.Module, shared: Iterable[Tensor] = ()) -> nn.Module:
    """Return a deep copy without gradients, which has the `shared` tensors themselves."""
    memo: dict[int, object] = {id(tensor): tensor for tensor in shared}
    for name, layer in module.named_modules():
        for value in (*vars(layer).values(), *layer._buffers.values()):
            # Torch does not copy results of autograd, such as the weight under `spectral_norm`.
            if isinstance(value, Tensor) and not value.is_leaf:
                memo[id(value)] = value.detach().clone()
        forward = vars(layer).get("forward")
        if inspect.isfunction(forward) and getattr(inspect.unwrap(forward), "__self__", 0) is layer:
            raise ValueError(
                f'the forward of "{name or type(layer).__name__}" is a function that calls this '
                "very module, and so would that of a copy: wrap the module and not its method, as "
                "in torch.compile(module)"
            )
    return copy.deepcopy(module, memo)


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
