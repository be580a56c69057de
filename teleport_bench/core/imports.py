"""Finds the user's modules that some code imports, and the version of each. It imports none.

Import statements are read from the source, so that those inside functions count too, and so that
the result does not depend on what else the process has imported.
"""

from __future__ import annotations

import ast
import contextlib
import hashlib
import importlib.util
import inspect
import sys
import textwrap
from collections.abc import Collection, Iterable, Iterator
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import FunctionType, ModuleType
from typing import NamedTuple
from weakref import WeakKeyDictionary

from teleport_bench.core.digests import is_own, is_own_file

NEVER_TRUE = ("__name__ == '__main__'", "TYPE_CHECKING", "typing.TYPE_CHECKING")
"""Conditions under which an imported module imports nothing."""

UNREADABLE = (OSError, SyntaxError, ValueError)  # a file may have been changed or removed


class _Source(NamedTuple):
    """What a module of the user consists of."""

    version: str
    """The SHA-256 of its file."""
    imports: tuple[str, ...]
    """The names that it imports, not all of which are modules."""


_EXECUTED: WeakKeyDictionary[ModuleType, tuple[ModuleSpec | None, _Source]] = WeakKeyDictionary()
"""The source of each loaded module when it was first asked for: a later edit of its file does not
change what this process computes. A reload gives the module another spec."""


def versions_of_imports(names: Iterable[str], skipped: Collection[str] = ()) -> dict[str, str]:
    """Hash the user's modules among some names, and those that they import in turn.

    Args:
        names: Names as in `sys.modules`. Those of Python and of installed packages are left out.
        skipped: Modules that are not followed.

    Returns:
        The version of each module, by name.
    """
    versions = {}
    seen = {"__main__", *skipped}  # a script also imports what has nothing to do with a run
    ahead = [*names]
    while ahead:
        name = ahead.pop()
        if name in seen:
            continue
        seen.add(name)
        if "." in name and name not in versions:
            ahead.append(name.rpartition(".")[0])
        if source := _source_of(name):
            versions[name] = source.version
            ahead += source.imports
    return dict(sorted(versions.items()))


def imports_inside(component: object) -> Iterator[str]:
    """Yield what a function of a script, or the methods of a class there, import when called."""
    classes = component.__mro__ if isinstance(component, type) else ()
    for member in (component, *(value for kind in classes for value in vars(kind).values())):
        if isinstance(member, FunctionType) and member.__module__ == "__main__":
            with contextlib.suppress(*UNREADABLE):  # a `-c` script has no source
                yield from _imports_in(textwrap.dedent(inspect.getsource(member)), None)


def _source_of(name: str) -> _Source | None:
    """Read a module of the user, loaded or not; None for any other name."""
    module = sys.modules.get(name)
    if not isinstance(module, ModuleType):
        spec = _find(name)
        if spec and spec.origin and is_own_file(name, spec.origin):
            return _read(spec.origin, spec.parent)
        return None
    if not is_own(module):
        return None
    known = _EXECUTED.get(module)
    if known and known[0] is module.__spec__:
        return known[1]
    source = _read(str(module.__file__), module.__package__)
    if source is None:
        return None
    source = source._replace(imports=(*source.imports, *_modules_held_by(module)))
    if known and known[1].version != source.version:
        # Those who imported names from it before the reload keep the earlier values.
        both = known[1].version + source.version
        source = source._replace(version=hashlib.sha256(both.encode()).hexdigest())
    _EXECUTED[module] = module.__spec__, source
    return source


def _modules_held_by(module: ModuleType) -> Iterator[str]:
    """Yield the modules in a module's variables, which `importlib` may have put there."""
    for value in vars(module).copy().values():
        # A package gets each submodule as a variable, whoever has imported it.
        if type(value) is ModuleType and not value.__name__.startswith(f"{module.__name__}."):
            yield value.__name__


def _find(name: str) -> ModuleSpec | None:
    """Find a module as an import would, but without executing the packages above it."""
    if name in sys.modules:
        return getattr(sys.modules[name], "__spec__", None)
    package, _, last = name.rpartition(".")
    if not package:
        return importlib.util.find_spec(name)
    above = _find(package)
    folders = [*(above.submodule_search_locations or ())] if above else []
    spec = PathFinder.find_spec(last, folders) if folders else None
    if spec:
        spec.name = name
    return spec


def _read(file: str, package: str | None) -> _Source | None:
    """Hash and parse a file; None unless it is Python, since each machine may compile its own."""
    if not file.endswith(".py"):
        return None
    try:
        content = Path(file).read_bytes()
    except OSError:
        return None
    imports: list[str] = []
    with contextlib.suppress(*UNREADABLE):
        imports += _imports_in(content, package)
    return _Source(hashlib.sha256(content).hexdigest(), tuple(imports))


def _imports_in(source: str | bytes, package: str | None) -> Iterator[str]:
    """Yield the absolute names in the import statements of some code."""
    ahead: list[ast.AST] = [ast.parse(source)]
    while ahead:
        node = ahead.pop()
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            with contextlib.suppress(ImportError):  # a relative import outside of a package
                parent = importlib.util.resolve_name(
                    "." * node.level + (node.module or ""), package
                )
                yield from (f"{parent}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.If) and ast.unparse(node.test) in NEVER_TRUE:
            ahead += node.orelse
        elif name := _imported_by_call(node):
            yield name
        else:
            ahead += ast.iter_child_nodes(node)


def _imported_by_call(node: ast.AST) -> str | None:
    """Return the name in a call such as `import_module("utils")`; None for other code."""
    match node:
        case ast.Call(func=function, args=[ast.Constant(value=str(name))]):
            is_import = ast.unparse(function).endswith(("import_module", "__import__"))
            return name if is_import and name.partition(".")[0] else None
    return None
