"""The gradient hooks of parameters, which torch neither copies nor pickles."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import Tensor

Hooks = Mapping[str, Sequence[Callable[..., Any]]]
"""The hooks of a tensor in the order of their calls, by the name of the tensor's method that
registers them.
"""


def hooks_of(tensor: Tensor) -> Hooks:
    """List the hooks of a tensor.

    Args:
        tensor: A parameter, or any other tensor.

    Returns:
        Its hooks; empty if it has none.
    """
    tables: dict[str, Any] = {
        "register_hook": tensor._backward_hooks,
        "register_post_accumulate_grad_hook": tensor._post_accumulate_grad_hooks,
    }
    return {method: list(table.values()) for method, table in tables.items() if table}


def register_hooks(tensor: Tensor, hooks: Hooks) -> None:
    """Give a copy of a tensor its hooks.

    Args:
        tensor: The copy. If it is frozen, no hook would ever be called, and none is registered.
        hooks: The gradient hooks of the original tensor, from `hooks_of`.
    """
    for method, functions in hooks.items():
        for function in functions if tensor.requires_grad else ():
            getattr(tensor, method)(function)
