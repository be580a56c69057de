"""Tells what an algorithm declares from a plugin's own attributes of the same names.

A plugin may keep anything on `self`, so a name that is added to `Algorithm` can already be in use.
New names therefore begin with `RESERVED_PREFIX`. Those that were added without it are read through
`as_declared`, which skips a value that cannot be meant for this package.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from numbers import Real
from typing import Any, cast, get_args

from teleport_bench.algorithms.base import Algorithm, Asynchronous
from teleport_bench.core.registry import of_this_package

RESERVED_PREFIX = "tb_"
"""The beginning of every further name of `Algorithm`, which plugins must not use for their own."""

HOOKS = ("count_clients", "finishing", "holders", "physical_graph", "start_apart")
"""The methods that only count if they take the arguments that `Algorithm` gives them."""

FOR_SEARCHES: dict[str, Any] = {
    "counts_of_nodes": tuple | list | set,
    "lr_scale": Real,
    "search_space": Mapping,
}
"""The attributes that only a search reads, with the types that an instance's own value needs."""

SHARED_NAMES = ("asynchronous", *HOOKS, *FOR_SEARCHES)
"""The names that the package only reads through `as_declared`."""


def as_declared(algorithm: Algorithm) -> Algorithm:
    """Return a view of an algorithm in which the `SHARED_NAMES` have the package's meaning."""
    if of_this_package(type(algorithm)):
        return algorithm
    return cast(Algorithm, _Declared(algorithm))


class _Declared:
    """Finds the first value of a name that is a declaration, from the instance to its bases."""

    def __init__(self, algorithm: Algorithm) -> None:
        self._algorithm = algorithm

    def __getattr__(self, name: str) -> Any:
        algorithm = self._algorithm
        own = vars(algorithm)
        if name in own and name != "holders" and _is_declaration(name, own[name], in_class=False):
            return own[name]
        for kind in type(algorithm).__mro__:
            if name in vars(kind):
                value = vars(kind)[name]
                if hasattr(value, "__get__"):
                    value = value.__get__(algorithm, type(algorithm))
                if kind is Algorithm or _is_declaration(name, value, in_class=True):
                    return value
        raise AttributeError(name)


def _is_declaration(name: str, value: Any, *, in_class: bool) -> bool:
    """Whether a value can be meant for this package. A class's wrong one gets an error later."""
    if name in HOOKS:
        return takes_arguments_of(getattr(Algorithm, name), value)
    if name in FOR_SEARCHES:
        return in_class or isinstance(value, FOR_SEARCHES[name])
    return value is None or (
        isinstance(value, str) and (in_class or value in get_args(Asynchronous))
    )


def takes_arguments_of(method: Any, function: Any) -> bool:
    """Whether a function can be called as a method of a base class is."""
    code = method.__code__
    keywords = code.co_varnames[code.co_argcount :][: code.co_kwonlyargcount]
    try:
        inspect.signature(function).bind(*range(code.co_argcount - 1), **dict.fromkeys(keywords))
    except (TypeError, ValueError):
        return False
    return True
