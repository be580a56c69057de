"""The versions of the user's Python modules, as this process executes them. It imports none."""

import ast
import contextlib
import functools
import hashlib
import importlib.util
import inspect
import linecache
import sys
import warnings
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dis import get_instructions
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from teleport_bench.core.digests import digest_of, is_own_file

SCRIPTS = ("__main__", "__mp_main__")
"""A script also has what is no part of a run, so its file does not count as a whole."""

UNREADABLE = (OSError, SyntaxError, ValueError)  # a file may have been changed or removed


class Loaded(NamedTuple):
    """A module of the user, as it was when it was first asked for."""

    version: str
    """The hash of its file, or another one if the file no longer had what is in memory."""
    compiled: frozenset[str | None]
    """The digests of the code objects of that file."""
    imports: frozenset[str]
    """The names that its code imports, not all of which are modules."""
    spec: ModuleSpec | None
    """A reload gives the module another one."""
    functions: tuple[CodeType, ...]
    """The code of its functions in memory, which IPython's %autoreload exchanges."""


_LOADED: WeakKeyDictionary[ModuleType, Loaded] = WeakKeyDictionary()
_WITH_LF: dict[str, str] = {}  # for the hash of a file's bytes, that with the line endings of POSIX


def version_of_text(content: bytes) -> str:
    """Return the SHA-256 of a source file, whatever its line endings."""
    plain = content.replace(b"\r\n", b"\n")
    version = hashlib.sha256(plain).hexdigest()
    for form in (content, plain.replace(b"\n", b"\r\n")):
        _WITH_LF[hashlib.sha256(form).hexdigest()] = version
    return version


def present_form(version: str) -> str:
    """Convert a stored version. Earlier releases hashed the line endings of a file too."""
    return _WITH_LF.get(version, version)


def is_users(namespace: Mapping[str, Any]) -> bool:
    """Whether the globals of a function are those of a user's module, script or notebook."""
    file = namespace.get("__file__")
    return not isinstance(file, str) or is_own_file(str(namespace.get("__name__")), file)


def module_of(namespace: Mapping[str, Any]) -> ModuleType | None:
    """Return the user's Python file that has these globals; None for a script or a library."""
    name = namespace.get("__name__")
    module = sys.modules.get(name) if isinstance(name, str) and name not in SCRIPTS else None
    if not isinstance(module, ModuleType) or vars(module) is not namespace:
        return None
    # Each machine may compile its own extensions.
    return (
        module if str(namespace.get("__file__")).endswith(".py") and is_users(namespace) else None
    )


def version_of_module(name: str) -> str | None:
    """Return the version of a user's module, loaded or not; None if there is no such module."""
    if isinstance(module := sys.modules.get(name), ModuleType):
        return loaded(module).version if module_of(vars(module)) else None
    with contextlib.suppress(ImportError, *UNREADABLE):
        file = (spec := _find(name)) and spec.origin
        if file and file.endswith(".py") and is_own_file(name, file):
            return version_of_text(Path(file).read_bytes())
    return None


def loaded(module: ModuleType) -> Loaded:
    """Describe a result of `module_of`. A later edit of its file changes nothing in memory."""
    known = _LOADED.get(module)
    if known is None or known.spec is not module.__spec__:
        known = _LOADED[module] = _examine(module)
    return known


def forget_patched() -> None:
    """Examine those modules again whose functions were exchanged."""
    for module, known in [*_LOADED.items()]:
        if known.functions != _functions_of(module):
            del _LOADED[module]


def with_imports(names: Iterable[str], skipped: Collection[str] = ()) -> dict[str, ModuleType]:
    """Return the user's loaded modules among some names, and those that they have imported.

    Python tells nobody that a module is imported once more, so the import instructions of their
    code say which of the loaded modules they use.

    Args:
        names: Names as in `sys.modules`.
        skipped: Modules that are not followed.
    """
    modules = {}
    seen = {*skipped}
    ahead = [*names]
    while ahead:
        if (name := ahead.pop()) in seen or not name:
            continue
        seen.add(name)
        ahead.append(name.rpartition(".")[0])
        module = sys.modules.get(name)
        if isinstance(module, ModuleType) and module_of(vars(module)):
            modules[name] = module
            ahead += loaded(module).imports
    return modules


@functools.lru_cache(maxsize=4096)
def imports_of(code: CodeType, package: str | None) -> frozenset[str]:
    """Return the names of the modules that some code may import."""
    names = set[str]()
    parts = (package or "").split(".")
    above = [".".join(parts[:n]) for n in range(len(parts) + 1)]  # for relative imports
    for part in nested(code):
        parents: list[str] = []
        for instruction in get_instructions(part):
            name = instruction.argval
            if instruction.opname == "IMPORT_NAME":
                parents = [f"{start}.{name}".strip(".") for start in above]
                names.update(parents)
            elif instruction.opname == "IMPORT_FROM":
                names.update(f"{parent}.{name}" for parent in parents)
    return frozenset(names)


def nested(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object, and those of the functions and classes inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested(constant)


def source_of(code: CodeType) -> str | None:
    """Return the source of a function without comments, which no upgrade of Python changes.

    Returns:
        None if there is no source that compiles to this code.
    """
    linecache.checkcache(code.co_filename)
    with contextlib.suppress(*UNREADABLE):
        tree, compiled = _compile("".join(linecache.getlines(code.co_filename)))
        namesakes = (part for part in nested(compiled) if part.co_name == code.co_name)
        lines = {part.co_firstlineno for part in namesakes if digest_of(part) == digest_of(code)}
        sources = {
            ast.unparse(node)
            for node in ast.walk(tree)
            if isinstance(node, ast.FunctionDef | ast.Lambda)
            if min(each.lineno for each in (node, *getattr(node, "decorator_list", ()))) in lines
        }
        return sources.pop() if len(sources) == 1 else None
    return None


def is_generated(code: CodeType) -> bool:
    """Whether a library has written a method, such as the `__init__` of a dataclass."""
    return "__create_fn__" in code.co_qualname or code.co_name == "__annotate__"


def _examine(module: ModuleType) -> Loaded:
    """Compare a module with its file, which may have been edited since it was imported."""
    functions = _functions_of(module)
    in_memory = [digest_of(code) for code in functions]
    version = ""
    compiled: frozenset[str | None] = frozenset()
    codes = [*functions]
    edited: dict[str, Any] = {}
    with contextlib.suppress(*UNREADABLE):
        content = Path(str(module.__file__)).read_bytes()
        version = version_of_text(content)
        tree, code = _compile(content)
        compiled = frozenset(map(digest_of, nested(code)))
        codes.append(code)
        edited = _other_constants(tree, vars(module))
    if edited or not compiled or not compiled.issuperset(in_memory):
        version = hashlib.sha256(repr((version, in_memory, digest_of(edited))).encode()).hexdigest()
    imports = frozenset(name for code in codes for name in imports_of(code, module.__package__))
    return Loaded(version, compiled, imports, module.__spec__, functions)


def _compile(source: str | bytes) -> tuple[ast.Module, CodeType]:
    with warnings.catch_warnings(action="ignore"):  # the import has shown them
        tree = ast.parse(source)
        return tree, compile(tree, "<source>", "exec", dont_inherit=True)


def _functions_of(module: ModuleType) -> tuple[CodeType, ...]:
    """Return the code of the functions and methods that a module has defined."""
    values = [*vars(module).copy().values()]
    classes = [v for v in values if issubclass(type(v), type) and v.__module__ == module.__name__]
    values += [member for kind in classes for member in vars(kind).values()]
    values += [inspect.getattr_static(value, "__wrapped__", None) for value in values]
    functions = (v for v in values if type(v) is FunctionType and v.__globals__ is vars(module))
    return tuple(each.__code__ for each in functions if not is_generated(each.__code__))


def _other_constants(tree: ast.Module, namespace: Mapping[str, Any]) -> dict[str, Any]:
    """Return the constants that a file assigns once, and that have another value in memory."""
    names = (node for node in ast.walk(tree) if isinstance(node, ast.Name))
    n_assignments = Counter(node.id for node in names if not isinstance(node.ctx, ast.Load))
    others = {}
    for statement in tree.body:
        match statement:
            case (
                ast.Assign(targets=[ast.Name(id=name)], value=ast.Constant(value=constant))
                | ast.AnnAssign(target=ast.Name(id=name), value=ast.Constant(value=constant))
            ) if n_assignments[name] == 1 and constant is not None:
                value = namespace.get(name)
                if type(value) is not type(constant) or value != constant:
                    others[name] = value
    return others


def _find(name: str) -> ModuleSpec | None:
    """Find a module as an import would, but without executing the packages above it."""
    if name in sys.modules:
        return getattr(sys.modules[name], "__spec__", None)
    package, _, last = name.rpartition(".")
    if not package:
        return importlib.util.find_spec(name)
    above = _find(package)
    folders = [*(above.submodule_search_locations or ())] if above else []
    return PathFinder.find_spec(last, folders) if folders else None
