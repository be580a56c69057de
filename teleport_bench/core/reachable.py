"""Finds the functions, variables and modules in memory that a user's component can reach.

Each gets a digest under its own name, so that a message can say which one has changed. Unlike
`digest_of`, these digests leave out bytecode and the places of files wherever they can.
"""

import contextlib
import functools
import inspect
import os
import sys
from collections.abc import Mapping
from pathlib import Path, PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor

from teleport_bench.core import users_modules
from teleport_bench.core.digests import CONTENTS, NOT_COMPUTED, Hasher, digest_of, globals_of
from teleport_bench.core.reads import DIGITS, reader_of
from teleport_bench.core.users_modules import is_users, module_of

FRAGILE = "~"
"""Begins a digest that an upgrade of Python or of a library may change, as of their objects."""

Namespace = Mapping[str, Any]


class Reachable:
    """What a component reaches at the time at which this object is made.

    Attributes:
        folder: The folder of the file that defines the component, if there is one.
        versions: A digest for each name such as "variable utils.SHARE" or "function Mine.step".
            What cannot be pickled has none.
        modules: The names of the user's modules that define any of this.
        imports: The names that the functions of a script import when they are called.
        readers: The globals of the user's functions, each with the `reader_of` the function.
    """

    def __init__(self, component: Any) -> None:
        self._home = _namespace_of(component)
        file = self._home.get("__file__")
        self.folder = Path(file).absolute().parent if isinstance(file, str) else None
        self.versions: dict[str, str] = {}
        self.modules: set[str] = set()
        self.imports: set[str] = set()
        self.readers: list[tuple[Namespace, str]] = []
        self._met: dict[int, Any] = {}  # functions, classes and modules, by their id
        self._ahead: list[Any] = []
        self._variables: set[tuple[int, str]] = set()
        self._names: set[str] = set()  # any of them may be looked up in a module
        self._add("component", component)
        while self._ahead:
            self._visit(self._ahead.pop(0))
            if not self._ahead:
                self._add_attributes_of_modules()

    def meet(self, value: Any) -> None:
        """Look into a function, class or module later, unless it is only known by its name."""
        if id(value) in self._met:
            return
        # A library's decorator keeps the user's function in the closure of a local one.
        is_wrapper = isinstance(value, FunctionType) and "<locals>" in value.__code__.co_qualname
        if is_wrapper or _is_users(value):
            self._met[id(value)] = value
            self._ahead.append(value)

    def name_of(self, value: Any) -> str:
        """Name a function, class or module. A library may move its own, so they get no module."""
        if isinstance(value, ModuleType) or not _is_users(value):
            return str(value.__name__)
        return self._qualified(_namespace_of(value), value.__qualname__)

    def _add(self, name: str, value: Any, *, is_fragile: bool = False) -> None:
        hasher = _ValueHasher(self)
        with contextlib.suppress(Exception):  # a class may raise any error when it is pickled
            digest = hasher.digest(value)[:DIGITS]
            while name in self.versions:  # lambdas, for example
                name += "'"
            self.versions[name] = FRAGILE * (is_fragile or hasher.is_fragile) + digest

    def _add_variable(self, namespace: Namespace, name: str) -> None:
        if (
            name.startswith("__")
            or name not in namespace
            or (id(namespace), name) in self._variables
        ):
            return
        self._variables.add((id(namespace), name))
        if isinstance(value := namespace[name], ModuleType):
            self.meet(value)
        else:
            self._add(f"variable {self._qualified(namespace, name)}", value)

    def _add_attributes_of_modules(self) -> None:
        for module in [value for value in self._met.values() if isinstance(value, ModuleType)]:
            for name in sorted(self._names & vars(module).keys()):
                self._add_variable(vars(module), name)

    def _qualified(self, namespace: Namespace, name: str) -> str:
        return name if namespace is self._home else f"{namespace.get('__name__')}.{name}"

    def _visit(self, value: Any) -> None:
        namespace = _namespace_of(value)
        if module := module_of(namespace):
            self.modules.add(module.__name__)
        if isinstance(value, FunctionType):
            self._visit_function(value, module)
        elif isinstance(value, type):
            name = self._qualified(namespace, value.__qualname__)
            self._add(f"class {name}", value.__bases__)
            for key, member in sorted(vars(value).items()):
                # Python and its libraries add members under such names.
                is_special = key.startswith("__") or key in NOT_COMPUTED
                if not is_special or _is_written_by_user(member):
                    self._add(f"attribute {name}.{key}", member)

    def _visit_function(self, function: FunctionType, module: ModuleType | None) -> None:
        code, namespace = function.__code__, function.__globals__
        if not is_users(namespace):
            self._add(f"decorator {code.co_qualname}", function.__closure__, is_fragile=True)
            return
        is_in_file = module and _digest_of_code(code) in users_modules.loaded(module).compiled
        # The module's version covers its file, in which a name tells the functions apart.
        is_named = is_in_file and code.co_name != "<lambda>"
        source = "" if is_named else _source_of(code, code.co_filename)
        values = [function.__defaults__, function.__kwdefaults__, function.__closure__]
        content = [code if source is None else source, *values, vars(function)]
        name = f"function {self._qualified(namespace, code.co_qualname)}"
        self._add(name, content, is_fragile=source is None)
        self.readers.append((namespace, reader_of(code)))
        if not module:
            self.imports.update(users_modules.imports_of(code, None))
        for part in users_modules.nested(code):
            self._names.update(part.co_names, (c for c in part.co_consts if isinstance(c, str)))
        for variable in globals_of(code):
            self._add_variable(namespace, variable)


_digest_of_code = functools.lru_cache(maxsize=4096)(digest_of)


@functools.lru_cache(maxsize=4096)
def _source_of(code: CodeType, _file: str) -> str | None:
    """Cache `source_of`. Equal code of another file may have no source."""
    return users_modules.source_of(code)


class _ValueHasher(Hasher):
    """Hashes a value, and leaves the functions, classes and modules in it to a `Reachable`."""

    def __init__(self, reachable: Reachable) -> None:
        super().__init__(CONTENTS)
        self._reachable = reachable
        self.is_fragile = False

    def persistent_id(self, value: Any) -> Any:
        """Replace code by its name, and a path by one that stays when the project moves."""
        if isinstance(value, FunctionType | type | ModuleType):
            self._reachable.meet(value)
            return f"code {self._reachable.name_of(value)}"
        if isinstance(value, PurePath):
            return f"path {self._moved(value.as_posix())}"
        if type(value) is str:
            return f"text {self._moved(value)}"
        # The reads of the environment are observed, and a registry has all other components too.
        if value is os.environ or type(value).__module__ == "teleport_bench.core.registry":
            return None if isinstance(value, dict | str) else f"the {type(value).__name__}"
        if type(value).__module__ != "builtins" and not isinstance(value, Tensor | np.ndarray):
            self.is_fragile = True
        return super().persistent_id(value)

    def _moved(self, text: str) -> str:
        if not os.path.isabs(text):  # noqa: PTH117 - most strings are no paths
            return text
        folder = self._reachable.folder
        for start in (folder, folder and folder.parent, Path.cwd(), Path.home()):
            if start and Path(text).is_relative_to(start):
                return Path(text).relative_to(start).as_posix()
        return text

    def _hash_separately(self, value: Any) -> str:
        inner = _ValueHasher(self._reachable)
        digest = inner.digest(value)
        self.is_fragile |= inner.is_fragile
        return digest


def _namespace_of(value: Any) -> Namespace:
    """Return the globals among which a function, a class or another component was defined."""
    if isinstance(value, ModuleType):
        return vars(value)
    if isinstance(value, FunctionType):
        return value.__globals__
    name = getattr(value, "__module__", "")
    if isinstance(value, type) and name in users_modules.SCRIPTS:  # `runpy` has other globals
        for method in filter(_is_written_by_user, vars(value).values()):
            return _namespace_of(inspect.unwrap(method))
    module = sys.modules.get(name)
    return vars(module) if isinstance(module, ModuleType) else {}


def _is_users(value: Any) -> bool:
    namespace = _namespace_of(value)
    if isinstance(value, FunctionType) or namespace.get("__file__"):
        return is_users(namespace)
    if isinstance(value, ModuleType):  # a script, or a package without __init__.py
        return value.__name__ in users_modules.SCRIPTS or "__path__" in namespace
    # a class whose module has no file, as in a notebook
    is_in_script = value.__module__ in users_modules.SCRIPTS
    return is_in_script or any(map(_is_written_by_user, vars(value).values()))


def _is_written_by_user(member: Any) -> bool:
    function = inspect.unwrap(member) if isinstance(member, FunctionType | staticmethod) else None
    if not isinstance(function, FunctionType):
        return False
    return is_users(function.__globals__) and not users_modules.is_generated(function.__code__)
