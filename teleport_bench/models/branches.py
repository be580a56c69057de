"""Shows which branch of its code a module takes, for example for batches of different sizes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves


class CallLog(TorchFunctionMode):
    """Lists the functions of torch that compute tensors in a `with` block, in their order."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[Callable[..., Any]] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if result is None or any(isinstance(leaf, Tensor) for leaf in tree_leaves(result)):
            self.calls.append(func)
        return result
