"""Loads plugins: Python files and installed packages that register components.

Plugins are only executed through `registry.load_plugin` or an entry point. Reading a suite file or
a record never executes one.
"""

from __future__ import annotations

import importlib.util
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path
from types import ModuleType

from teleport_bench.core import reads, users_modules
from teleport_bench.core.errors import UserError, summarise_error
from teleport_bench.core.files import read_limited

GROUP = "teleport_bench.plugins"
"""The entry point group for plugins. Its modules are imported at the first look-up of a component.
"""

MODULE_PREFIX = "plugin "  # precedes the name of a plugin's file in `sys.modules`
MAX_BYTES = 2**24  # limit on the size of a plugin's file


Registering = Callable[[], AbstractContextManager[set[str]]]
"""The type of a context manager that collects the names of the components that a plugin registers.
"""


@dataclass(frozen=True)
class Plugin:
    """A plugin that has been loaded."""

    version: str
    """The `version_of_text` of the file, or the version of the installed package."""
    components: frozenset[str]
    """The names of the components that it registered."""


LOADED: dict[str, Plugin] = {}  # loaded plugins by the name of the file or of the installed package


def load_file(path: Path, registering: Registering) -> None:
    """Execute a Python file that registers components, unless it is already loaded.

    Args:
        path: The file.
        registering: Collects the registered names, and removes them again after an error.

    Raises:
        UserError: If the file cannot be executed, registers nothing, or has the name of another
            loaded plugin.
    """
    if path.suffix != ".py":
        raise UserError(f"a plugin must be a Python file (.py), got {str(path)!r}")
    content = read_limited(path, MAX_BYTES, "the plugin", "a Python file")
    version = users_modules.version_of_text(content)
    if loaded := LOADED.get(path.name):
        if loaded.version == version:
            return
        raise UserError(
            f"another plugin with the name of {path} is already loaded: rename one of them, or "
            "start again if you have edited the file"
        )
    load_installed(registering)
    reads.observe()
    spec = importlib.util.spec_from_file_location(MODULE_PREFIX + path.name, path.absolute())
    assert spec  # it is a Python file
    module = importlib.util.module_from_spec(spec)
    try:
        with _importing_from(path.resolve().parent), registering() as names:
            source = compile(content, str(path), "exec", dont_inherit=True)
            sys.modules[module.__name__] = module  # dataclasses and type hints look there
            exec(source, module.__dict__)
            _refuse_modules_of_others(module, path.resolve().parent)
    except (Exception, SystemExit) as error:
        sys.modules.pop(module.__name__, None)
        raise UserError(f"plugin {_describe_failure(path, error)}") from error
    if not names:
        del sys.modules[module.__name__]
        raise UserError(
            f"the plugin {path} registers nothing: put a decorator such as "
            '@teleport_bench.ALGORITHMS.register("name") above each component'
        )
    LOADED[path.name] = Plugin(version, frozenset(names))


def _refuse_modules_of_others(plugin: ModuleType, folder: Path) -> None:
    """Raise ImportError if a plugin has got another folder's module in place of its own."""
    for name, module in users_modules.with_imports([plugin.__name__]).items():
        beside = folder / f"{name}.py"
        if beside.is_file() and not beside.samefile(str(module.__file__)):
            raise ImportError(
                f"the module {name} is already imported from {module.__file__}: rename {beside}"
            )


@contextmanager
def _importing_from(folder: Path) -> Iterator[None]:
    """Let a plugin import the modules beside it, as a script can.

    Afterwards the folder comes last, for imports inside functions. It must not go on hiding the
    libraries that this package imports later.
    """
    sys.path.insert(0, str(folder))
    try:
        yield
    finally:
        with suppress(ValueError):  # the plugin has changed the path itself
            sys.path.remove(str(folder))
        if str(folder) not in sys.path:
            sys.path.append(str(folder))


def load_installed(registering: Registering) -> None:
    """Import the plugins of installed packages, once per process.

    Args:
        registering: Collects the registered names, and removes them again after an error.

    Raises:
        UserError: If a plugin cannot be imported.
    """
    global _installed
    if _installed:
        return
    _installed = True  # set first, since a plugin may ask for components itself
    try:
        for entry in entry_points(group=GROUP):
            _load_entry_point(entry, registering)
    except BaseException:
        _installed = False
        raise


_installed = False


def _load_entry_point(entry: EntryPoint, registering: Registering) -> None:
    """Import the module of an entry point, and add its package to `LOADED`."""
    package = entry.dist.name if entry.dist else entry.module
    version = entry.dist.version if entry.dist else "unknown"
    try:
        with registering() as names:
            entry.load()
    except (Exception, SystemExit) as error:
        raise UserError(
            f"cannot load the plugin of the installed package {package} {version} "
            f"({entry.value}): {summarise_error(error)}; repair or uninstall the package"
        ) from error
    if loaded := LOADED.get(package):  # already loaded by another entry point
        names |= loaded.components
    LOADED[package] = Plugin(version, frozenset(names))


def _describe_failure(path: Path, error: BaseException) -> str:
    """Describe an error with its line in the plugin: `my.py, line 3: NameError: ...`."""
    if isinstance(error, SyntaxError) and error.filename == str(path):
        return f"{path} is not Python, line {error.lineno}: {error.msg}"
    frames = traceback.extract_tb(error.__traceback__)
    lines = [frame.lineno for frame in frames if frame.filename == str(path)]
    if not lines:  # it failed before any line ran, as a binary file does
        return f"{path} is not Python: {summarise_error(error)}"
    return f"{path}, line {lines[-1]}: {summarise_error(error)}"
