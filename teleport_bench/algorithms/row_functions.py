"""Functions of each model's own vectors, which are written in torch and may be computed in C++."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor

from teleport_bench.algorithms.base import Round


def by_row(r: Round, function: Callable[..., Tensor], *tensors: Tensor, **options: Any) -> Tensor:
    """Return `function(*tensors, **options)`, which has a row for each model.

    The C++ engine has its own form of some functions (native/row_functions.py). A step that calls
    them in this way can still be replayed without Python. The result may be a view or a copy.
    """
    compute = getattr(type(r), "by_row", None)
    return compute(r, function, tensors, options) if compute else function(*tensors, **options)
