"""Lets a stored suite be read with the defaults that it was run with."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from types import MappingProxyType
from typing import Any

Defaults = Mapping[str, Mapping[str, Any]]
"""Default values by their key, for each owner: "run", "tune", "network", or a built-in component
such as "problem 'quadratic'"."""

_EARLIER: ContextVar[Defaults] = ContextVar("earlier defaults", default=MappingProxyType({}))


@contextlib.contextmanager
def using(earlier: Defaults) -> Iterator[None]:
    """Within this context, validate runs and components with these defaults in place of today's."""
    token = _EARLIER.set(earlier)
    try:
        yield
    finally:
        _EARLIER.reset(token)


def in_use(owner: str) -> Mapping[str, Any]:
    """Return the defaults of one owner that `using` has replaced."""
    return _EARLIER.get().get(owner, {})
