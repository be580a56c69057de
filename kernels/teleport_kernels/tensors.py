"""Validation and conversion of single arguments: tensors, numbers and arrays.

The `name` that the functions take is that of the argument, for the message of their ValueError.
"""

from __future__ import annotations

import math
import numbers
from collections.abc import Mapping
from typing import TypeGuard

import numpy as np
import torch
from torch import Tensor
from torch._C._functorch import is_functorch_wrapped_tensor

USUAL = (
    *(torch.float64, torch.float32, torch.bfloat16, torch.float16, torch.complex64),
    *(torch.complex128, torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8, torch.bool),
)
"""The dtypes that torch's operations generally support."""

UNUSUAL = {
    torch.uint16: torch.int64,
    torch.uint32: torch.int64,
    torch.uint64: torch.float64,
    **{getattr(torch, n): torch.float32 for n in dir(torch) if n.startswith("float8_")},
}
"""Dtypes that few of torch's operations support, each with a wider one that does."""


FLOAT32_MAX = torch.finfo(torch.float32).max


def accumulation_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which values of a dtype are added up."""
    return torch.float64 if dtype == torch.float64 else torch.float32


def check_tensor(name: str, value: object) -> Tensor:
    """Return the value if it is a torch tensor, and refuse arrays and lists."""
    if not isinstance(value, Tensor):
        kind = type(value).__name__
        raise ValueError(f"{name} must be a tensor, got {kind}: {_way_to_tensor(name, value)}")
    return value


def _way_to_tensor(name: str, value: object) -> str:
    """Advise how to call an op on what people hold the models of their nodes in."""
    each = "call the op on each"
    first = value[0] if isinstance(value, list | tuple | torch.nn.ModuleList) and value else None
    if name == "momentum" and isinstance(value, float):
        return f"pass beta={value}, and as momentum a buffer such as torch.zeros_like(grad)"
    if isinstance(value, Mapping):
        return f"{each} of {name}.values(), which must have a row for each node"
    if isinstance(first, torch.nn.Module):
        return f"use tk.GossipSGD({name}, mixing, lr), or tk.as_rows({name}).gossip(mixing)"
    if hasattr(value, "gossip"):  # the result of `as_rows`
        return f"use {name}.gossip(mixing) or {name}.consensus(), or {each} of {name}.tensors()"
    if isinstance(first, Mapping):
        return f"{each} torch.stack([node[key] for node in {name}]), for key in {name}[0]"
    if isinstance(first, Tensor):
        return f"use torch.stack({name}) if it has a tensor for each node, or else {each} of them"
    return f"use torch.as_tensor({name})"


def check_dense(name: str, value: object) -> None:
    """Refuse tensors without strides, such as sparse or nested ones."""
    tensor = check_tensor(name, value)
    if tensor.is_nested:
        raise ValueError(f"{name} must be dense, got a nested tensor: use its padded tensor")
    if tensor.layout != torch.strided:
        raise ValueError(f"{name} must be dense, got {tensor.layout}: use {name}.to_dense()")


def check_memory(name: str, tensor: Tensor) -> tuple[int, int]:
    """Check that native code can read a tensor's elements directly from its memory.

    Args:
        name: The name of the argument.
        tensor: A strided tensor.

    Returns:
        The addresses at which its memory begins and ends, or (0, 0) if it has no elements.

    Raises:
        ValueError: If it is a lazily negated view, or its storage has been shrunk.
    """
    if tensor.is_neg():
        raise ValueError(
            f"{name} is a view whose sign is flipped when it is read: use {name}.resolve_neg()"
        )
    if tensor.is_contiguous():
        elements = tensor.numel()
        if not elements:
            return 0, 0
    else:  # memory between the rows is included
        elements = 1 + sum((n - 1) * s for n, s in zip(tensor.shape, tensor.stride(), strict=True))
    size = tensor.element_size()
    needed = (tensor.storage_offset() + elements) * size
    available = tensor.untyped_storage().nbytes()
    if needed > available:
        raise ValueError(
            f"{name} needs {needed} bytes of its storage, which has {available}: it was "
            f"resized after {name} was made"
        )
    first = tensor.data_ptr()
    return first, first + elements * size


def check_range(name: str, index: Tensor, n: int) -> None:
    """Check that indices are within 0 .. n - 1. On a GPU this waits for the device.

    Args:
        name: What an index is, such as "column".
        index: The indices.
        n: The number of rows that they refer to.

    Raises:
        ValueError: With the first index that is out of range.
    """
    bad = (index < 0) | (index >= n)
    if bool(bad.any()):
        first = index[bad][0].item()
        expected = f"expected 0..{n - 1}" if n else "but there are no rows"
        raise ValueError(f"{name} {first} is out of range, {expected}")


def has_memory(tensor: Tensor) -> bool:
    """Return whether a tensor has its own memory, and does not wrap another."""
    plain = type(tensor).__torch_dispatch__ is Tensor.__torch_dispatch__
    return plain and not is_functorch_wrapped_tensor(tensor)


def is_plain(x: object) -> TypeGuard[Tensor]:
    """Tell whether x is an ordinary contiguous tensor that needs no derivative."""
    return (
        type(x) is Tensor
        and x.layout is torch.strided
        and not (x.requires_grad or x.is_nested or x.is_neg() or x.is_conj())
        and not is_functorch_wrapped_tensor(x)
        and x.is_contiguous()
        and x.untyped_storage().nbytes() >= x.storage_offset() * x.itemsize + x.nbytes
    )


def number(name: str, value: object, dtype: torch.dtype, kind: str = "a number") -> float:
    """Convert a real number of Python or NumPy to a float.

    Args:
        name: The name of the argument.
        value: The number. Infinity and NaN are accepted.
        dtype: The dtype in which it will be used.
        kind: How the error describes what was expected.

    Returns:
        The value as a float.

    Raises:
        ValueError: If it is not a real number, or is finite but too large for the dtype.
    """
    if type(value) is float and -FLOAT32_MAX <= value <= FLOAT32_MAX:
        return value  # torch.compile would compile the checks below again for each value
    if isinstance(value, bool) or not isinstance(value, (float, int, numbers.Real)):
        raise ValueError(f"{name} must be {kind}, got {shown(value)}")
    try:
        real = float(value)
    except OverflowError:
        real = None
    if real is not None and (abs(real) <= torch.finfo(dtype).max or not math.isfinite(real)):
        return real
    raise ValueError(f"{name} must be a number that {dtype} holds, got {shown(value)}")


def flag(name: str, value: object) -> bool:
    """Convert a boolean of Python or NumPy to Python's, and refuse any other value."""
    if not isinstance(value, (bool, np.bool_)):
        raise ValueError(f"{name} must be True or False, got {shown(value)}")
    return bool(value)


def size(name: str, value: object, most: int) -> int:
    """Convert an integer of Python or NumPy to an int.

    Args:
        name: The name of the argument.
        value: The integer.
        most: Its largest valid value.

    Returns:
        The value as an int.

    Raises:
        ValueError: If it is not an integer from 0 to `most`.
    """
    if isinstance(value, bool) or not isinstance(value, numbers.Integral):
        raise ValueError(f"{name} must be an integer, got {shown(value)}")
    n = int(value)
    if not 0 <= n <= most:
        raise ValueError(f"{name} must be in 0..{most}, got {n}")
    return n


def shown(value: object) -> str:
    """Describe a value in an error: the beginning of a simple one, or else its type."""
    simple = isinstance(value, str | bytes | numbers.Number | list | tuple | dict | None)
    return f"{value!r:.60}" if simple else type(value).__name__


def few(values: Tensor) -> str:
    """Describe a vector in an error by its first elements."""
    first = ", ".join(map(str, values[:8].tolist()))
    return f"[{first}{', ..' if len(values) > 8 else ''}]"


def as_tensor(name: str, value: object) -> Tensor:
    """Convert a tensor, an array or nested lists of numbers to a plain tensor.

    Args:
        name: The name of the argument.
        value: The numbers. Anything but a tensor goes to the CPU, and its floats become float64,
            whatever torch's default dtype and device are.

    Returns:
        A tensor without gradient, in a dtype that torch's operations support.

    Raises:
        ValueError: If the value is not an array of numbers, has no values, or needs a derivative.
    """
    if isinstance(value, Tensor):
        return _to_plain_tensor(name, value)
    if isinstance(value, np.ma.MaskedArray):
        raise ValueError(f"{name} must have all its entries, got a masked array: use .filled(0)")
    try:
        array = np.asarray(value)
    except TypeError, ValueError, RuntimeError:  # rows of different lengths
        array = np.asarray(None)
    kind = array.dtype.kind
    if kind not in "biufc" or hasattr(value, "adjacency"):  # NumPy makes a graph a list of nodes
        raise ValueError(f"{name} must be an array of numbers, got {shown(value)}")
    if array.size and kind == "u" and array.max() > np.iinfo(np.int64).max:
        kind = "f"
    dtype = {"b": np.bool_, "c": np.complex128, "f": np.float64}.get(kind, np.int64)
    return torch.from_numpy(np.array(array, dtype, order="C"))  # copied, since it may be read-only


def _to_plain_tensor(name: str, value: Tensor) -> Tensor:
    """Convert a tensor to a plain one without gradient, in a dtype that torch's ops support."""
    kind = type(value)
    if kind.__torch_dispatch__ is not Tensor.__torch_dispatch__:
        raise ValueError(f"{name} must be a plain tensor, got {kind.__name__}")
    if is_functorch_wrapped_tensor(value):
        raise ValueError(f"{name} must be a plain tensor: call this outside of torch.func")
    check_dense(name, value)
    if value.is_meta:
        raise ValueError(f"{name} is on meta, where tensors have no values: use a real tensor")
    if value.requires_grad and torch.is_grad_enabled():
        raise ValueError(f"there is no derivative with respect to {name}: use {name}.detach()")
    value = value.detach().as_subclass(Tensor).resolve_neg().resolve_conj()
    check_memory(name, value)
    if value.is_quantized:
        return value.dequantize()
    if value.dtype not in (*USUAL, *UNUSUAL):
        raise ValueError(f"{name} must be numbers, got {value.dtype}")
    return value.to(UNUSUAL.get(value.dtype))
