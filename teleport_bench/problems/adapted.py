"""Adapts a user's loss or metric to outputs of transformers models, any device, and float64."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only

from teleport_bench.core.errors import UserError
from teleport_bench.models.plain import copied
from teleport_bench.models.rounding import widened

Function = Callable[[Any, Any], Tensor]

IN_PLACE = frozenset(
    getattr(Tensor, name)
    for name in dir(Tensor)
    if re.fullmatch(r"[a-z]\w*_|__(setitem|iadd|isub|imul|itruediv|ipow)__", name)
)
"""The methods of `Tensor` that work in place."""


def logits_of(outputs: Any) -> Any:
    """Find the scores among the outputs of a module.

    Args:
        outputs: A tensor, or an object or dict with `logits`, as transformers returns.

    Returns:
        The logits, or the outputs themselves if they have none.
    """
    if isinstance(outputs, Mapping):
        return outputs.get("logits", outputs)
    return getattr(outputs, "logits", outputs)


def adapted(function: Function, dtype: torch.dtype = torch.float32) -> Function:
    """Wrap a user's loss or metric so that it recovers from common failures.

    If it cannot take the outputs of a model of transformers, it gets their logits. If it has
    tensors on another device than the run, such as class weights, it computes with copies of them.
    If it fails on a GPU, as NumPy and scikit-learn do, it gets its arguments on the CPU. An attempt
    that may be repeated works on copies, since the function may change its arguments in place.

    Args:
        function: A loss or metric.
        dtype: The type in which the run computes. For float64, the function's own tensors of
            floats are converted wherever they meet a tensor of float64.

    Returns:
        A function with the same arguments.
    """
    if dtype == torch.float64:
        function = _in_float64(function)

    def on_any_device(outputs: Any, targets: Any) -> Tensor:
        if not torch.cuda.is_available():
            return function(outputs, targets)
        device = tree_leaves(targets)[0].device
        try:
            with contextlib.suppress(RuntimeError):
                return function(copied(outputs), copied(targets))
            with _Gathering(device):
                return function(copied(outputs), copied(targets))
        except UserError, torch.OutOfMemoryError:
            raise
        except Exception:  # libraries wrap the TypeError of `Tensor.numpy` in errors of their own
            if device.type == "cpu":
                raise
        with _Gathering(torch.device("cpu")):
            value = function(*tree_map_only(Tensor, lambda t: t.cpu(), (outputs, targets)))
        return value.to(device) if isinstance(value, Tensor) else value

    def call(outputs: Any, targets: Any) -> Tensor:
        logits = logits_of(outputs)
        if logits is outputs:
            return on_any_device(outputs, targets)
        try:
            return on_any_device(outputs, copied(targets))
        except TypeError, AttributeError:
            return on_any_device(logits, targets)

    return call


def _in_float64(function: Function) -> Function:
    """Wrap a loss or metric so that its tensors of float32, such as class weights, are widened."""

    def call(outputs: Any, targets: Any) -> Tensor:
        with _Widening():
            return function(outputs, targets)

    return call


class _Widening(TorchFunctionMode):
    """Converts the floats of a torch call to float64, if one of its tensors has that type.

    Without it, some losses refuse mixed types, and others round their result to float32.
    """

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        tensors = (leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor))
        dtypes = {tensor.dtype for tensor in tensors if tensor.is_floating_point()}
        writes = func in IN_PLACE or kwargs.get("out") is not None  # a copy would lose the result
        if torch.float64 in dtypes and len(dtypes) > 1 and not writes:
            args, kwargs = tree_map_only(Tensor, widened, (args, kwargs))
        return func(*args, **kwargs)


class _Gathering(TorchFunctionMode):
    """Retries a torch call that failed, after moving all of its tensors to one device."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device = device

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        try:
            return func(*args, **kwargs)
        except RuntimeError:
            tensors = (leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor))
            if len({tensor.device for tensor in tensors}) < 2:
                raise
        args, kwargs = tree_map_only(Tensor, lambda t: t.to(self._device), (args, kwargs))
        return func(*args, **kwargs)
