"""Copies a user's module, so that training does not change the original."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator

import torch
from torch import Tensor, nn

from teleport_bench.core.errors import UserError, first_line
from teleport_bench.core.hub_models import switch_off_hub_kernels
from teleport_kernels.modules.copies import deep_copy


def copy_of(module: nn.Module, *, share_frozen: bool = False) -> nn.Module:
    """Copy a module with its hooks and computed tensors, so that it runs in plain torch.

    Args:
        module: Any module.
        share_frozen: Whether frozen parameters use the memory of the original.

    Returns:
        The copy, on the same device.

    Raises:
        UserError: If an attribute cannot be copied.
    """
    shared: dict[int, Tensor] = {
        id(parameter): nn.Parameter(parameter.data, requires_grad=False)
        for parameter in module.parameters()
        if share_frozen and type(parameter) is nn.Parameter and not parameter.requires_grad
    }
    try:
        result = deep_copy(module, shared)
    except Exception as error:  # a class may raise any error when it is copied
        raise UserError(
            f"the module {type(module).__name__} cannot be copied ({first_line(error)}): pass a "
            "function that creates a new module, with new layers"
        ) from error
    switch_off_hub_kernels(result)
    return result


def unshared(module: nn.Module, other: nn.Module) -> nn.Module:
    """Make sure that a module shares no layers or tensors with objects that the user keeps.

    Args:
        module: The result of a user's function.
        other: The result of a second call of that function. Whatever the two modules share, such as
            a pretrained backbone, belongs to the user.

    Returns:
        A copy if they have layers or tensors in common, otherwise the module, with new memory for
        the tensors whose memory they have in common.
    """
    parts = {id(part) for part in (*other.modules(), *_tensors(other))}
    if any(id(part) in parts for part in (*module.modules(), *_tensors(module))):
        return copy_of(module)
    # Distinct tensors may still share memory, as after `nn.Parameter(weights)`.
    addresses = {_address(tensor) for tensor in _tensors(other)} - {0}
    for tensor in _tensors(module):
        if _address(tensor) in addresses:
            tensor.data = tensor.data.clone()
    return module


def move(module: nn.Module, device: torch.device) -> None:
    """Move a module to a device, including tensors that are plain attributes of its layers.

    Args:
        module: The module, which is changed.
        device: The device.
    """
    module.to(device)
    target = torch.empty(0, device=device).device  # turns "cuda" into, for example, "cuda:0"
    for layer, name, tensor in list(_tensor_attributes(module)):
        if tensor.device != target:
            vars(layer)[name] = tensor.detach().to(target)


def convert_to_float64(module: nn.Module) -> None:
    """Call `module.double()`, and also convert the tensors that are plain attributes of its layers.

    Args:
        module: The module, which is changed. Tensors whose memory it shares keep their values.
    """
    module.double()
    for layer, name, tensor in list(_tensor_attributes(module)):
        if tensor.is_floating_point() and tensor.dtype != torch.float64:
            vars(layer)[name] = tensor.detach().double()


def _tensors(module: nn.Module) -> Iterator[Tensor]:
    return itertools.chain(module.parameters(), module.buffers())


def _address(tensor: Tensor) -> int:
    """Return the address of a tensor's memory, or 0 if it has none, as for a sparse tensor."""
    with contextlib.suppress(RuntimeError):
        return tensor.untyped_storage().data_ptr()
    return 0


def _tensor_attributes(module: nn.Module) -> Iterator[tuple[nn.Module, str, Tensor]]:
    """Yield (layer, name, tensor) for each tensor that is neither a parameter nor a buffer."""
    for layer in module.modules():
        for name, value in vars(layer).items():
            if type(value) is Tensor:
                yield layer, name, value
