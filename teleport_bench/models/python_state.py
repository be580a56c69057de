"""Finds the Python objects on which calls of a module depend, and notices when one changes.

A trace repeats the tensor operations of one call, and never runs the module's Python code again.
That is only right if this code would do the same in every call, and has no other effect. No
comparison can show that, since a counter may first matter after a thousand rounds. So this file
follows everything that the code can name: attributes, items, closures and global variables.
"""

from __future__ import annotations

import abc
import argparse
import builtins
import collections
import contextlib
import dis
import enum
import functools
import itertools
import operator
import sys
import types
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch._C._functorch import is_batchedtensor

from teleport_bench.core.module_hooks import GLOBAL_HOOKS


class UntraceableError(Exception):
    """Says in a few words why a trace cannot replace the calls of a module."""


MOST_OBJECTS = 5000
"""The largest number of Python objects that are watched for changes. Each is checked before every
use of a recorded trace.
"""

CONSTANTS = (
    *(type(None), type(...), type(NotImplemented), int, float, complex, bytes, range, slice),
    *(enum.Enum, np.generic, np.dtype, np.ufunc, type(np.sum)),
    *(torch.dtype, torch.device, torch.layout, torch.memory_format, torch.finfo, torch.iinfo),
    *(types.GetSetDescriptorType, types.MemberDescriptorType),
    *(types.MethodDescriptorType, types.WrapperDescriptorType),
    type(vars(collections.namedtuple("Pair", "field"))["field"]),
)
"""Types whose objects never change."""

CONTAINERS = (
    *(object, tuple, frozenset, list, set, dict, torch.Size, types.SimpleNamespace),
    *(collections.OrderedDict, collections.deque),
)
"""Built-in container types whose whole content can be inspected."""

PURE_BUILTINS = frozenset(
    (
        *("abs", "all", "any", "callable", "divmod", "format", "getattr", "hasattr", "isinstance"),
        *("issubclass", "iter", "len", "max", "min", "next", "pow", "round", "sorted", "sum"),
    )
)
"""Python's functions that only depend on their arguments, unlike `print` and `open`."""

PURE_LIBRARIES = (
    *("abc", "collections", "functools", "itertools", "math", "operator", "typing"),
    *("_functools", "_operator", "teleport_bench"),
    *("torch._C", "torch._jit_internal", "torch._tensor", "torch._VF", "torch.amp"),
    *("torch.autograd", "torch.distributions", "torch.functional", "torch.nn"),
    *("torch.overrides", "torch.utils._contextlib"),
)
"""Packages whose functions depend only on their arguments, so that their code need not be
inspected.
"""

CALLED_BY_TORCH = frozenset(("forward", "backward", "setup_context", "vmap"))
"""The methods of modules and autograd functions that torch calls by itself, such as `forward`."""

UNUSED_MEMBERS = frozenset(
    (
        *("__init__", "__repr__", "__str__", "__getstate__", "__setstate__", "__deepcopy__"),
        *("__annotations__", "__annotations_cache__", "__annotate_func__"),
        *("__dataclass_fields__", "__dataclass_params__"),
        *("__doc__", "__orig_bases__", "__parameters__", "__static_attributes__", "_abc_impl"),
        *("__eq__", "__hash__", "__match_args__", "__post_init__", "__replace__"),  # of dataclasses
    )
)
"""Members of a class that a call of one of its objects does not use."""

MODULE_ATTRIBUTES = frozenset((*vars(nn.Module()), "forward", "_compiled_call_impl"))
"""Attributes that torch reads in any module, such as its layers and hooks."""

REFLECTION = frozenset(("getattr", "attrgetter", "methodcaller", "__dict__", "__getattribute__"))
"""Code that has one of these names can read attributes without naming them."""

RECURRENT_CACHES = frozenset(("_flat_weights", "_flat_weight_refs"))
"""Attributes in which torch's recurrent layers list the parameters of their latest call."""

UNSEEN_READS = frozenset(("tolist", "numpy", "data_ptr", "__globals__"))
"""Attributes through which code could read a tensor or a variable without being noticed. A module
that uses one is not traced.
"""


class _Watched(NamedTuple):
    """A collection of Python values that is watched, since its entries may be replaced."""

    place: str
    """The name of the collection in messages, such as "Net.options"."""
    values: Any
    """A collection that always yields the present values, such as a list or `dict.values()`."""
    names: Sequence[str] = ()
    """The name of each entry in messages, if they have names."""


class PythonState:
    """The present values of all Python objects that calls of some functions or modules can read.

    Args:
        roots: The functions and modules, by the names that messages give them.

    Raises:
        UntraceableError: If they can reach something whose changes or effects cannot be seen, such
            as a clock, a file, an iterator or a NumPy array.
    """

    def __init__(self, roots: Mapping[str, object]) -> None:
        search = Search(roots)
        self._watched = search.watched
        self._collections = [watched.values for watched in search.watched]
        self._contents = [list(values) for values in self._collections]
        self._lengths = list(map(len, self._contents))
        self._filled = [values for values in self._collections if len(values)]
        self._items = list(itertools.chain.from_iterable(self._contents))
        self._tensors = search.tensors
        self._addresses = list(map(Tensor.data_ptr, self._tensors))

    def first_change(self) -> str | None:
        """Find a variable that no longer holds the same object.

        The numbers in a tensor may change, since a trace reads them anew.

        Returns:
            Its name, such as "Net.calls"; None if nothing has changed.
        """
        if list(map(Tensor.data_ptr, self._tensors)) != self._addresses:
            return "the memory of a tensor"
        # This runs in every round, so everything is first compared without a loop in Python.
        items = itertools.chain.from_iterable(self._filled)
        has_same_lengths = list(map(len, self._collections)) == self._lengths
        if has_same_lengths and all(map(operator.is_, items, self._items, strict=True)):
            return None
        for (place, values, names), before in zip(self._watched, self._contents, strict=True):
            if len(values) != len(before):
                return place
            for index, is_same in enumerate(map(operator.is_, values, before, strict=True)):
                if not is_same:
                    return names[index] if names else place
        return None


class _Lookups:
    """An iterable that looks up some keys again each time, so that it yields current values."""

    def __init__(self, read: Callable[[Any], object], keys: Sequence[Any]) -> None:
        self._read = read
        self._keys = keys

    def __len__(self) -> int:
        return len(self._keys)

    def __iter__(self) -> Iterator[object]:
        return map(self._read, self._keys)


class Search:
    """Visits all objects that some roots can reach, and collects what can change."""

    def __init__(self, roots: Mapping[str, object]) -> None:
        self.watched: list[_Watched] = []
        self.tensors: list[Tensor] = []
        self._pending = collections.deque(roots.items())
        self._visited: dict[int, object] = {}
        self._names = set[str]()
        """All names and strings in the code found so far. That code can only read attributes with
        these names.
        """
        self._namespaces: dict[type | types.ModuleType, set[str]] = {}
        """The classes and Python modules found so far, each with those of its attributes that were
        already visited.
        """
        self._unnamed: list[tuple[str, str, object]] = []
        """Attributes that no code has mentioned so far, each as (name of its object, name, value).
        """
        self._watch_variables("", vars(torch.nn.modules.module), GLOBAL_HOOKS)
        while self._pending:
            while self._pending:
                self._visit(*self._pending.popleft())
            self._follow_names()

    def _visit(self, place: str, value: Any) -> None:
        """Queue the objects that a value refers to, so that they are visited later."""
        if isinstance(value, str):
            self._names.add(value)
            return
        if isinstance(value, CONSTANTS) or id(value) in self._visited:
            return
        self._visited[id(value)] = value
        if len(self._visited) > MOST_OBJECTS:
            raise UntraceableError("the module depends on too many Python objects")
        match value:
            case Tensor():
                self._visit_tensor(place, value)
            case types.ModuleType():
                self._namespaces[value] = set()
            case type():  # code that names a class may also create an object of it
                self._visit_class(value)
                self._add(place, [value.__init__])  # type: ignore[misc]
            case types.FunctionType():
                self._visit_function(value)
            case types.BuiltinFunctionType():
                self._visit_builtin(place, value)
            case types.MethodType():
                self._add(place, [value.__func__, value.__self__])
            case staticmethod() | classmethod():
                self._add(place, [value.__func__])
            case property():
                self._add(place, [value.fget, value.fset])
            case functools.partial():
                self._add(place, [value.func, value.args, value.keywords])
            case weakref.ref():
                self._add(place, [value()])
            case _:
                self._visit_instance(place, value)

    def _visit_tensor(self, place: str, tensor: Tensor) -> None:
        if is_batchedtensor(tensor):
            raise UntraceableError(f"{place} changes in each call")
        if type(tensor) not in (Tensor, nn.Parameter) or tensor.layout is not torch.strided:
            raise UntraceableError(f"{place} is not a plain, dense tensor")
        self.tensors.append(tensor)
        self._watch(place, vars(tensor).values())

    def _visit_instance(self, place: str, value: Any) -> None:
        """Visit a container, or an object of a class that is written in Python."""
        kind = type(value)
        if not all(base in CONTAINERS or _is_written_in_python(base) for base in kind.__mro__):
            raise UntraceableError(f"changes of {place} ({kind.__name__}) cannot be seen")
        self._visit_class(kind)
        if isinstance(value, dict):
            self._add(place, value.keys())
            self._watch(place, value.values())
        elif isinstance(value, list | set | collections.deque):
            self._watch(place, value)
        elif isinstance(value, tuple | frozenset):
            self._add(place, value)
        if kind in (dict, collections.OrderedDict):
            return
        if slots := _slots_of(kind):
            self._watch(place, _Lookups(lambda name: getattr(value, name, None), slots))
        attributes = getattr(value, "__dict__", {})
        prefix = f"{kind.__name__}."
        if isinstance(value, nn.RNNBase):
            self._watch_variables(prefix, attributes, attributes.keys() - RECURRENT_CACHES)
        elif hasattr(value, "__dict__"):
            names = [f"{prefix}{name}" for name in attributes]
            place = f"an attribute of {kind.__name__}"
            self.watched.append(_Watched(place, attributes.values(), names))
            is_read_by_library = any(map(_reads_attributes_unseen, kind.__mro__))
            for name, attribute in attributes.items():
                if is_read_by_library or name in MODULE_ATTRIBUTES:
                    self._add(prefix + name, [attribute])
                else:
                    self._unnamed.append((prefix, name, attribute))
        if isinstance(value, nn.Module):  # a user may have replaced it in a class of torch
            self._add(f"{prefix}forward", [kind.forward])

    def _visit_class(self, kind: type) -> None:
        is_basic = kind.__module__ in ("builtins", "types") or kind is argparse.Namespace
        # `type(name, bases, members)` gives the subclass of an abstract class the module "abc"
        is_built_by_call = kind.__module__ == "abc" and not hasattr(abc, kind.__name__)
        is_known = is_basic or (_is_pure(kind.__module__) and not is_built_by_call)
        if is_known or kind in self._namespaces or issubclass(kind, CONSTANTS):
            return
        if not _is_written_in_python(kind):
            raise UntraceableError(f"a trace would miss the effects of {kind.__name__}")
        self._namespaces[kind] = set()
        members = vars(kind)
        names = [f"{kind.__name__}.{name}" for name in members]
        self.watched.append(_Watched(f"an attribute of {kind.__name__}", members.values(), names))
        for base in kind.__bases__:
            self._visit_class(base)

    def _visit_builtin(self, place: str, function: types.BuiltinFunctionType) -> None:
        """Visit a function that is not written in Python, or such a method of an object."""
        owner = function.__self__
        if owner is not None and not isinstance(owner, types.ModuleType):
            self._add(place, [owner])
            return
        is_pure_builtin = owner is builtins and function.__name__ in PURE_BUILTINS
        if not is_pure_builtin and not _is_pure(function.__module__):
            raise UntraceableError(f"a trace would miss the effects of {place}")

    def _visit_function(self, function: types.FunctionType) -> None:
        if function.__closure__:
            variables = _Lookups(_content_of, function.__closure__)
            self._watch("a variable", variables, function.__code__.co_freevars)
        # not `__module__`, which a decorator copies from the function that it wraps
        if _is_pure(function.__globals__.get("__name__")):
            return
        name = function.__name__
        self._add(f"a default of {name}", [function.__defaults__, function.__kwdefaults__])
        self._watch(f"an attribute of {name}", vars(function).values())
        global_names, libraries, names = _names_in(function.__code__)
        self._refuse_unseen_reads(name, names)
        self._names |= names
        self._watch_variables("", function.__globals__, global_names)
        for builtin in sorted(global_names - function.__globals__.keys()):
            self._add(builtin, [vars(builtins).get(builtin)])
        for library in sorted(libraries):
            if library not in sys.modules:
                raise UntraceableError(f"a trace would miss what {name} imports")
            self._add(library, [sys.modules[library], sys.modules[library.partition(".")[0]]])

    def _refuse_unseen_reads(self, function: str, names: frozenset[str]) -> None:
        if unseen := names & UNSEEN_READS:
            raise UntraceableError(f"a trace would miss what {function} reads with {min(unseen)}")

    def _follow_names(self) -> None:
        """Visit the attributes of classes and Python modules that the code so far may read."""
        unnamed = []
        for prefix, name, value in self._unnamed:
            if name in self._names or self._names & REFLECTION:
                self._add(prefix + name, [value])
            else:
                unnamed.append((prefix, name, value))
        self._unnamed = unnamed
        for namespace, followed in self._namespaces.items():
            attributes = vars(namespace)
            prefix = f"{namespace.__name__}."
            if isinstance(namespace, type):
                names = {name for name in attributes if self._may_use(name, attributes[name])}
                for name in sorted(names - followed):
                    self._add(prefix + name, [attributes[name]])
            else:
                names = {name for name in self._names & attributes.keys() if name[:2] != "__"}
                self._watch_variables(prefix, attributes, names - followed)
            followed |= names

    def _may_use(self, name: str, member: object) -> bool:
        """Whether a call may use a class member: any data, and methods that the code mentions."""
        if name in self._names or name in CALLED_BY_TORCH:
            return True
        if name in UNUSED_MEMBERS:
            return False
        is_method = isinstance(member, types.FunctionType | staticmethod | classmethod | property)
        return not is_method or name.startswith("__") or bool(self._names & REFLECTION)

    def _add(self, place: str, values: Iterable[object]) -> None:
        """Queue values to be visited later."""
        self._pending.extend((place, value) for value in values)

    def _watch(self, place: str, values: Iterable[object], names: Sequence[str] = ()) -> None:
        """Queue values to be visited later, and watch whether they get replaced."""
        self.watched.append(_Watched(place, values, names))
        self._pending.extend(zip(names or itertools.repeat(place), values, strict=False))

    def _watch_variables(
        self, prefix: str, variables: Mapping[str, object], names: Iterable[str]
    ) -> None:
        """Watch some entries of a namespace."""
        if keys := sorted(names):
            self._watch("a variable", _Lookups(variables.get, keys), [prefix + key for key in keys])


def _is_pure(library: str | None) -> bool:
    """Whether a Python module is one of `PURE_LIBRARIES`, a part of one, or torch's top level."""
    if library is None:
        return False
    return library == "torch" or f"{library}.".startswith(_PURE_PREFIXES)


_PURE_PREFIXES = tuple(f"{library}." for library in PURE_LIBRARIES)

_HEAP_TYPE = 1 << 9
_IMMUTABLE_TYPE = 1 << 8


def _is_written_in_python(kind: type) -> bool:
    """Whether a class comes from a `class` statement, and so adds no hidden data to its objects."""
    has_native_constructor = isinstance(vars(kind).get("__new__"), types.BuiltinFunctionType)
    is_mutable = kind.__flags__ & (_HEAP_TYPE | _IMMUTABLE_TYPE) == _HEAP_TYPE
    return is_mutable and not has_native_constructor


def _reads_attributes_unseen(kind: type) -> bool:
    """Whether a class has methods that are not searched for names, as the layers of torch do."""
    only_holds_layers = kind in (nn.Module, nn.Sequential, nn.ModuleList, nn.ModuleDict)
    is_marker = kind.__module__ in ("abc", "typing")
    return _is_pure(kind.__module__) and not only_holds_layers and not is_marker


def _slots_of(kind: type) -> list[str]:
    """Return the attributes that objects of a class keep in `__slots__`."""
    bases = (vars(base) for base in kind.__mro__ if vars(base).get("__slots__"))
    members = itertools.chain.from_iterable(base.items() for base in bases)
    return [name for name, member in members if isinstance(member, types.MemberDescriptorType)]


def _content_of(cell: types.CellType) -> object:
    """Return the value of a closure's variable, or None if it has not been assigned."""
    with contextlib.suppress(ValueError):
        return cell.cell_contents
    return None


@functools.lru_cache(maxsize=1024)
def _names_in(code: types.CodeType) -> tuple[frozenset[str], frozenset[str], frozenset[str]]:
    """Return the names that a code object, or a function inside of it, mentions.

    These are its global variables, the Python modules that it imports, and all names and strings.
    """
    instructions = list(dis.get_instructions(code))
    global_names = {i.argval for i in instructions if i.opname.endswith(("_GLOBAL", "LOAD_NAME"))}
    libraries = {i.argval for i in instructions if i.opname == "IMPORT_NAME"}
    names = {*code.co_names, *(value for value in code.co_consts if isinstance(value, str))}
    for inner in code.co_consts:
        if isinstance(inner, types.CodeType):
            inner_globals, inner_libraries, inner_names = _names_in(inner)
            global_names |= inner_globals
            libraries |= inner_libraries
            names |= inner_names
    return frozenset(global_names), frozenset(libraries), frozenset(names)
