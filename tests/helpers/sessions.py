"""Settings of torch that are changed during a `with` block."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch


@contextlib.contextmanager
def during(setting: str, value: object) -> Iterator[None]:
    """Change a setting that torch has a `get_` and a `set_` function for."""
    change = getattr(torch, f"set_{setting}")
    before = getattr(torch, f"get_{setting}")()
    change(value)
    try:
        yield
    finally:
        change(before)


def threads(n: int) -> contextlib.AbstractContextManager[None]:
    return during("num_threads", n)


def default_dtype(dtype: torch.dtype) -> contextlib.AbstractContextManager[None]:
    return during("default_dtype", dtype)
