"""The Python variables that a step can reach besides its state, such as a counter on `self`.

A replay would freeze them, a checkpoint would lose them, and a rehearsal must not advance them.
They are found by the search that guards the traces of modules (`models/python_state.py`).
"""

from __future__ import annotations

import collections
import contextlib
import dis
import functools
import itertools
import pickle
import random
import sys
import types
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from teleport_bench.algorithms import Algorithm
from teleport_bench.core.digests import is_own
from teleport_bench.core.registry import of_this_package
from teleport_bench.models.python_state import CONSTANTS, Search, UntraceableError

ENTRY_POINTS = ("step", "descend", "compress", "direction", "combine")
"""The methods of algorithms, compressors, optimisers and mixing rules that a round calls."""

OPAQUE = (np.ndarray, np.random.Generator, np.random.RandomState, random.Random, torch.Generator)
"""Types whose content the search cannot follow, but which can be compared as pickles."""

NUMERIC_LIBRARIES = ("numpy", "scipy", "torch", "teleport_kernels")
"""Packages whose functions keep nothing between calls, except in the global random generators."""

_MISSING = object()


class StepVariables:
    """A snapshot of the Python variables that some components can reach in a round.

    Args:
        components: An algorithm, its optimiser and so on; None is skipped.

    Attributes:
        is_complete: Whether every change would be noticed. It would not if a component can reach a
            clock, a file or an unknown library.
        may_hide_errors: Whether the user's code catches exceptions or asks for types, so that it
            may go on with a value that it cannot use.
        holders: The objects that were found, and the dicts of global variables.
    """

    def __init__(self, *components: object) -> None:
        roots: dict[str, object] = {}
        for component in filter(None, components):
            roots[type(component).__name__] = component
            roots |= _entry_points(component)
        packages = {kind.__module__ for each in components for kind in type(each).__mro__}
        self._search = _StepSearch(roots, {name.partition(".")[0] for name in packages})
        self.is_complete = self._search.is_complete
        self.may_hide_errors = self._search.may_hide_errors
        self.holders = self._search.holders
        self._contents = [list(watched.values) for watched in self._search.watched]
        self._fingerprints = [_fingerprint(value) for _, value in self._search.opaque]

    def __eq__(self, other: object) -> bool:
        """Whether nothing has changed since either snapshot."""
        return isinstance(other, StepVariables) and not self.change() and not other.change()

    __hash__ = None  # type: ignore[assignment]

    def change(self, *, growth: bool = True) -> str | None:
        """Name a variable that has changed since the snapshot, as in "Clock.t"; None if none has.

        With `growth=False`, a collection whose length has changed, such as a log, is ignored.
        """
        for watched, before in zip(self._search.watched, self._contents, strict=True):
            if len(watched.values) != len(before):
                if growth:
                    return watched.place
                continue
            for index, (new, old) in enumerate(zip(watched.values, before, strict=False)):
                if not _are_same(new, old):
                    return watched.names[index] if watched.names else watched.place
        for (place, value), earlier in zip(self._search.opaque, self._fingerprints, strict=True):
            if _fingerprint(value) != earlier:
                return place
        return None

    def restore(self) -> None:
        """Undo later changes, except those inside of tensors, arrays and random generators."""
        for undo in self._search.undos:
            undo()


def python_state(algorithm: Any, *, built_in: bool = False) -> StepVariables:
    """Take a snapshot of the Python variables that an algorithm's step can reach.

    Args:
        algorithm: The algorithm.
        built_in: Whether the algorithm belongs to this package. If so, the snapshot is empty.

    Returns:
        The snapshot.
    """
    return StepVariables() if built_in else StepVariables(algorithm)


def _entry_points(component: object) -> dict[str, object]:
    """Return a component's methods that code of this package may call in a round, by name."""
    kind = type(component)
    names = {name for name in ENTRY_POINTS if hasattr(component, name)}
    for base in filter(of_this_package, kind.__mro__):  # the steps of its own methods have hooks
        if issubclass(base, Algorithm):
            hooks = (name for name, member in vars(base).items() if callable(member))
            names |= {name for name in hooks if not hasattr(Algorithm, name)}
    return {f"{kind.__name__}.{name}": getattr(component, name) for name in sorted(names)}


def _are_same(new: object, old: object) -> bool:
    """Whether a variable has the same object as before, or an equal number or string."""
    if new is old:
        return True
    return type(new) is type(old) and isinstance(new, int | float | str) and new == old


def _fingerprint(value: object) -> object:
    """Return something that changes with the content of a tensor or of an `OPAQUE` object."""
    if isinstance(value, Tensor):
        return None if value.is_inference() else value._version
    if isinstance(value, torch.Generator):
        return value.get_state().numpy().tobytes()
    with contextlib.suppress(Exception):  # such as an array of functions
        return pickle.dumps(value)
    return None


class _StepSearch(Search):
    """A search that goes on where it cannot see, and notes how to undo changes of what it finds.

    It only enters the user's code: `packages`, and modules that are not installed.
    """

    def __init__(self, roots: Mapping[str, object], packages: set[str]) -> None:
        self.is_complete = True
        self.may_hide_errors = False
        self.opaque: list[tuple[str, object]] = []
        self.holders: list[object] = []
        self.undos: list[Callable[[], object]] = []
        self._packages = packages - sys.stdlib_module_names
        super().__init__(roots)

    def _visit(self, place: str, value: Any) -> None:
        is_new = not isinstance(value, CONSTANTS) and id(value) not in self._visited
        if is_new and isinstance(value, (Tensor, *OPAQUE)):
            self._visited[id(value)] = value
            if not _is_global_generator(value):
                self.opaque.append((place, value))
            return
        if of_this_package(type(value)) and not isinstance(value, Algorithm):
            return  # such as layers and graphs, which only fill their caches
        if is_new and (library := self._library_of(value)):
            self.is_complete &= library in NUMERIC_LIBRARIES
            return
        try:
            super()._visit(place, value)
        except UntraceableError:
            self.is_complete = False
        else:
            if is_new:
                self.holders.append(value)
                self.undos += _undos(value)

    def _library_of(self, value: object) -> str | None:
        """Return the installed package that defines an object, unless the search enters it."""
        if isinstance(value, types.ModuleType | torch.nn.Module):
            return None
        is_code = isinstance(value, types.FunctionType | types.BuiltinFunctionType | type)
        name = str((value if is_code else type(value)).__module__)
        package = name.partition(".")[0]
        if package in NUMERIC_LIBRARIES:
            return None if getattr(value, "__closure__", None) else package  # a decorator
        module = sys.modules.get(name)
        if module is None or is_own(module) or package in (*self._packages, *_SEARCHED):
            return None
        return package

    def _visit_function(self, function: types.FunctionType) -> None:
        if str(function.__globals__.get("__name__")).partition(".")[0] in NUMERIC_LIBRARIES:
            self._add(function.__name__, [getattr(function, "__wrapped__", None)])
        else:
            if not of_this_package(function):
                self.may_hide_errors |= _may_hide_errors(function.__code__)
            super()._visit_function(function)

    def _refuse_unseen_reads(self, function: str, names: frozenset[str]) -> None:
        """Accept them: a step's reads of tensors are noticed when they happen."""

    def _watch_variables(
        self, prefix: str, variables: Mapping[str, object], names: Iterable[str]
    ) -> None:
        names = list(names)
        super()._watch_variables(prefix, variables, names)
        if isinstance(variables, dict):
            self.holders.append(variables)
            saved = {name: variables.get(name, _MISSING) for name in names}
            self.undos.append(functools.partial(_reset_entries, variables, saved))


_SEARCHED = (
    *("builtins", "abc", "argparse", "collections", "functools", "itertools", "math", "operator"),
    *("types", "typing", "weakref", "_functools", "_operator", "teleport_bench"),
)
"""Packages whose objects `Search` knows, so that it does not enter their code."""


@functools.lru_cache(maxsize=1024)
def _may_hide_errors(code: types.CodeType) -> bool:
    """Whether some code, or a function inside of it, handles exceptions or asks for a type."""
    steps = itertools.pairwise(each.opname for each in dis.get_instructions(code))
    # A `with` block has a handler too, which only calls `__exit__`.
    handles = any(a == "PUSH_EXC_INFO" and b != "WITH_EXCEPT_START" for a, b in steps)
    asks = not {"suppress", "isinstance", "type"}.isdisjoint(code.co_names)
    inner = (each for each in code.co_consts if isinstance(each, types.CodeType))
    return handles or asks or any(map(_may_hide_errors, inner))


def _is_global_generator(value: object) -> bool:
    """Whether an object is a global generator, which every step gets freshly seeded."""
    functions: Any = random.random, np.random.rand
    return value is torch.default_generator or any(value is f.__self__ for f in functions)


def _undos(value: Any) -> Iterator[Callable[[], object]]:
    """Yield functions that give an object its present content and attributes again."""
    if isinstance(value, types.ModuleType | str):
        return
    if isinstance(value, type):
        if not of_this_package(value):
            yield functools.partial(_reset_class, value, dict(vars(value)))
        return
    if isinstance(value, dict):
        yield functools.partial(_reset_dict, value, dict(value))
    elif isinstance(value, list | set | collections.deque):
        yield functools.partial(_refill, value, list(value))
    if isinstance(value, types.FunctionType):
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # it has not been assigned
                yield functools.partial(setattr, cell, "cell_contents", cell.cell_contents)
    if isinstance(attributes := getattr(value, "__dict__", None), dict):
        yield functools.partial(_reset_dict, attributes, dict(attributes))
    for name in getattr(type(value), "__slots__", ()):
        if not name.startswith("__") and hasattr(value, name):
            yield functools.partial(object.__setattr__, value, name, getattr(value, name))


def _reset_entries(entries: dict[Any, object], saved: Mapping[Any, object]) -> None:
    for key, value in saved.items():
        if value is _MISSING:
            entries.pop(key, None)
        elif entries.get(key, _MISSING) is not value:
            entries[key] = value


def _reset_dict(entries: dict[Any, object], saved: Mapping[Any, object]) -> None:
    _reset_entries(entries, dict.fromkeys(entries, _MISSING) | dict(saved))


def _reset_class(kind: type, saved: Mapping[str, object]) -> None:
    for name in vars(kind).keys() - saved.keys():
        delattr(kind, name)
    for name, value in saved.items():
        if vars(kind).get(name, _MISSING) is not value:
            setattr(kind, name, value)


def _refill(items: list[Any] | set[Any] | collections.deque[Any], saved: list[Any]) -> None:
    items.clear()
    if isinstance(items, set):
        items.update(saved)
    else:
        items.extend(saved)
