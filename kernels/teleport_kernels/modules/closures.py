"""Points the functions in a copy of a module at the copy.

`copy.deepcopy` keeps each function as it is. So a hook or a lambda that names the module, one of
its layers or one of its tensors would go on using the original.
"""

from __future__ import annotations

import contextlib
import operator
from collections.abc import Mapping
from types import CellType, CodeType, FunctionType, MethodType
from typing import Any

DEPTH = 2
"""Functions are found in dicts and lists down to this depth, as in `{"hooks": {0: [function]}}`."""


class Redirection:
    """Replaces functions by copies that refer to other objects.

    Args:
        copies: The copy of each layer and tensor, by the id of its original.
    """

    def __init__(self, copies: Mapping[int, Any]) -> None:
        self._copies = copies
        self._functions: dict[FunctionType, FunctionType] = {}

    def apply(self, container: Any, depth: int = DEPTH) -> None:
        """Replace the functions in a dict or list that refer to an original."""
        for key in list(container) if isinstance(container, dict) else range(len(container)):
            value = container[key]
            if isinstance(value, FunctionType):
                container[key] = self._of(value)
            elif depth and isinstance(value, dict | list):
                self.apply(value, depth - 1)

    def _of(self, value: Any) -> Any:
        """Return what the copy of the module uses in place of a value."""
        if isinstance(value, MethodType) and id(value.__self__) in self._copies:
            return MethodType(value.__func__, self._copies[id(value.__self__)])
        if not isinstance(value, FunctionType):
            return self._copies.get(id(value), value)
        if value not in self._functions:
            self._functions[value] = value  # it may call itself
            self._functions[value] = self._redirected(value)
        return self._functions[value]

    def _redirected(self, function: FunctionType) -> FunctionType:
        """Copy a function if its closure, its defaults or its globals lead to an original."""
        closure, defaults = function.__closure__ or (), function.__defaults__ or ()
        keywords = function.__kwdefaults__ or {}
        new_closure = tuple(map(self._cell, closure))
        new_defaults = tuple(map(self._of, defaults))
        new_keywords = {name: self._of(value) for name, value in keywords.items()}
        new_globals = self._globals(function)
        old = (*closure, *defaults, *keywords.values())
        new = (*new_closure, *new_defaults, *new_keywords.values())
        if not new_globals and all(map(operator.is_, old, new, strict=True)):
            return function
        variables = function.__globals__
        if new_globals:
            variables = _Globals(variables, new_globals)
        result = FunctionType(
            function.__code__, variables, None, new_defaults, new_closure, new_keywords
        )
        vars(result).update(vars(function))
        return result

    def _cell(self, cell: CellType) -> CellType:
        with contextlib.suppress(ValueError):  # the variable has not been assigned
            if (content := self._of(cell.cell_contents)) is not cell.cell_contents:
                return CellType(content)
        return cell

    def _globals(self, function: FunctionType) -> dict[str, Any]:
        """Return those of a function's global variables that change, with their new values."""
        variables = function.__globals__
        result = {}
        for name in _names(function.__code__):
            with contextlib.suppress(KeyError):  # a built-in, or the name of an attribute
                value = variables[name]
                is_imported = (
                    isinstance(value, FunctionType) and value.__module__ != function.__module__
                )
                if not is_imported and (new := self._of(value)) is not value:
                    result[name] = new
        return result


class _Globals(dict[str, Any]):
    """Global variables of which some are replaced. The others still follow the user's program."""

    def __init__(self, variables: dict[str, Any], replaced: dict[str, Any]) -> None:
        super().__init__(replaced, __name__=variables.get("__name__"))
        self._variables = variables

    def __missing__(self, name: str) -> Any:
        return self._variables[name]


def _names(code: CodeType) -> set[str]:
    """Return the global names and attributes that some code uses, also in its inner functions."""
    inner = (each for each in code.co_consts if isinstance(each, CodeType))
    return set(code.co_names).union(*map(_names, inner))
