"""Copies a user's module, so that training does not change the original."""

from __future__ import annotations

import contextlib
import copy
import itertools
from collections.abc import Iterator
from types import CellType, FunctionType
from typing import Any

import torch
from torch import Tensor, nn
from torch._C._functorch import is_batchedtensor

from teleport_bench.core.errors import UserError, first_line
from teleport_bench.core.hub_models import switch_off_hub_kernels
from teleport_bench.core.parameter_hooks import hooks_of, register_hooks


def copy_of(module: nn.Module, *, share_frozen: bool = False) -> nn.Module:
    """Deep-copy a module, including hooks and computed tensors, which `copy.deepcopy` cannot.

    Parameters keep their hooks. Hooks and other functions that refer to parts of the module refer
    to the parts of the copy. Tensors that were computed from parameters, as by pruning, are
    detached.

    Args:
        module: Any module.
        share_frozen: Whether frozen parameters use the memory of the original.

    Returns:
        The copy, on the same device.

    Raises:
        UserError: If an attribute cannot be copied.
    """
    copies: dict[int, Any] = {}
    for parameter in module.parameters():
        if share_frozen and type(parameter) is nn.Parameter and not parameter.requires_grad:
            shared = nn.Parameter(parameter.data, requires_grad=False)
            copies[id(parameter)] = shared
    for _, _, tensor in _tensor_attributes(module):
        if is_batchedtensor(tensor):  # left by a call under vmap; the next call replaces it
            copies[id(tensor)] = torch.zeros(tensor.shape)
        elif not tensor.is_leaf:
            copies[id(tensor)] = tensor.detach().clone()
    parts = {id(part) for part in (*module.modules(), *_tensors(module))}
    functions = [function for function in _functions(module) if _refers_to(function, parts)]
    try:
        result = copy.deepcopy(module, copies)
    except Exception as error:  # a class may raise any error when it is copied
        raise UserError(
            f"the module {type(module).__name__} cannot be copied ({first_line(error)}): pass a "
            "function that creates a new module, with new layers"
        ) from error
    # `copy.deepcopy` keeps each function, whatever its memo says
    redirected = {function: _copy_with_closure(function, parts) for function in functions}
    for function in redirected.values():
        _redirect(function, {part: copies[part] for part in parts & copies.keys()})
    for layer in result.modules():
        _replace_functions(vars(layer), redirected)
    for original, parameter in zip(module.parameters(), result.parameters(), strict=True):
        if hooks := hooks_of(original):
            hooks = copy.deepcopy(hooks, copies)
            _replace_functions(hooks, redirected)
            register_hooks(parameter, hooks)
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


def _functions(module: nn.Module) -> set[FunctionType]:
    """Return the functions among the attributes and hooks of a module's layers and parameters."""
    values: list[Any] = [hooks_of(parameter) for parameter in module.parameters()]
    values += [vars(layer) for layer in module.modules()]
    for _ in range(2):  # hooks are nested up to two levels deep in dicts or lists
        members = (value.values() if isinstance(value, dict) else [value] for value in values)
        values = list(itertools.chain.from_iterable(members))
    values += [member for value in values if isinstance(value, list) for member in value]
    return {value for value in values if isinstance(value, FunctionType)}


def _replace_functions(
    container: Any, copies: dict[FunctionType, FunctionType], depth: int = 2
) -> None:
    """Replace functions by their copies in a dict or list, and in those nested so deep in it."""
    for key in list(container) if isinstance(container, dict) else range(len(container)):
        value = container[key]
        if isinstance(value, FunctionType) and value in copies:
            container[key] = copies[value]
        elif depth and isinstance(value, dict | list):
            _replace_functions(value, copies, depth - 1)


def _content(cell: CellType) -> Any:
    """Return the value of a closure's variable, or None if it has not been assigned."""
    with contextlib.suppress(ValueError):
        return cell.cell_contents
    return None


def _refers_to(function: FunctionType, parts: set[int]) -> bool:
    """Whether a function refers to one of `parts` in its closure, defaults or global variables."""
    variables = [function.__globals__.get(name) for name in function.__code__.co_names]
    variables += map(_content, function.__closure__ or ())
    variables += function.__defaults__ or ()
    return any(id(value) in parts for value in variables)


def _copy_with_closure(function: FunctionType, parts: set[int]) -> FunctionType:
    """Copy a function with its closure, so that the copy can refer to other objects."""
    cells = tuple(
        CellType(cell.cell_contents) if id(_content(cell)) in parts else cell
        for cell in function.__closure__ or ()
    )
    variables = dict(function.__globals__)
    result = FunctionType(function.__code__, variables, None, function.__defaults__, cells)
    result.__kwdefaults__ = function.__kwdefaults__
    vars(result).update(vars(function))
    return result


def _redirect(function: FunctionType, copies: dict[int, Any]) -> None:
    """Replace the objects to which a function refers by their copies."""
    for cell in function.__closure__ or ():
        if id(_content(cell)) in copies:
            cell.cell_contents = copies[id(cell.cell_contents)]
    for name in function.__code__.co_names:
        if id(function.__globals__.get(name)) in copies:
            function.__globals__[name] = copies[id(function.__globals__[name])]
    if function.__defaults__:
        function.__defaults__ = tuple(copies.get(id(d), d) for d in function.__defaults__)
