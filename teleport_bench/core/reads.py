"""Notes the files, variables of the environment and modules that the user's functions ask for.

A read belongs to the functions of the user on the stack. So it does not matter in which thread or
cache a component is built, and rounds that read nothing cost nothing.
"""

import contextlib
import functools
import hashlib
import importlib
import importlib.util
import os
import stat
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from teleport_bench.core.digests import OURS, is_own_file
from teleport_bench.core.users_modules import is_users

AT_IMPORT = "<module>"  # the name of the code that runs when a module is imported
DIGITS = 16  # of a version
TEXT_SAMPLE = 8192  # a file is text if this many bytes have no zero, as for git

READERS_OF_CODE = ("importlib._bootstrap_external", "linecache", "tokenize")
OF_THE_SYSTEM = ("/proc/", "/sys/", "/dev/")
LOOK_UPS = ("get", "getenv", "__contains__")  # functions that pass on a name to `os.environ`
MONITOR_IDS = (4, 3)  # the tools of `sys.monitoring` that Python reserves for nobody

Stamp = tuple[int, int, int]
"""The size of a file, the time of its last change, and its inode."""


@dataclass
class Reads:
    """What one function has asked for."""

    files: dict[str, tuple[Path, Stamp]] = field(default_factory=dict)
    """The absolute path and the state of each file, by the path that was given."""
    environment: dict[str, str] = field(default_factory=dict)
    """The version of each variable."""
    modules: set[str] = field(default_factory=set)
    """The names that were passed to `importlib.import_module`."""


# By the id of some globals, which are kept so that it stays theirs, and then by function.
_READS: dict[int, tuple[Mapping[str, Any], dict[str, Reads]]] = {}
_FILE_VERSIONS: dict[tuple[Path, Stamp], str] = {}


@functools.cache
def observe() -> None:
    """Begin to note reads. It waits for a user's component, since no audit hook can be removed."""
    sys.addaudithook(_on_audit_event)
    # Audit events tell neither of the environment nor of a module that is already loaded.
    monitoring = sys.monitoring
    tool = next((tool for tool in MONITOR_IDS if monitoring.get_tool(tool) is None), None)
    if tool is not None:
        monitoring.use_tool_id(tool, "teleport_bench")
        monitoring.register_callback(tool, monitoring.events.PY_START, _on_call)
        for function in (type(os.environ).__getitem__, importlib.import_module):
            monitoring.set_local_events(tool, function.__code__, monitoring.events.PY_START)


def reads_in(namespace: Mapping[str, Any]) -> Mapping[str, Reads]:
    """Return the reads of the functions with these globals, by `reader_of`."""
    return _READS.get(id(namespace), (None, {}))[1]


def reader_of(code: CodeType) -> str:
    """Name the function that some code belongs to. A notebook may define one in several cells."""
    name = code.co_qualname.partition(".<locals>")[0]
    return name if name == AT_IMPORT else f"{name} in {code.co_filename}"


def version_as_read(path: Path, stamp: Stamp) -> str:
    """Return the version that a file had in some state; one of its own if that is lost."""
    if (path, stamp) not in _FILE_VERSIONS:
        version = None
        with contextlib.suppress(OSError):
            version = _hash_file(path) if stamp_of(path) == stamp else None
        _FILE_VERSIONS[path, stamp] = version or _hash_text(repr(stamp))
    return _FILE_VERSIONS[path, stamp]


def version_of_file(path: Path) -> str | None:
    """Return the present version of a file; None if it is missing."""
    stamp = stamp_of(path)
    return version_as_read(path.absolute(), stamp) if stamp and os.access(path, os.R_OK) else None


def version_of_variable(name: str) -> str:
    """Return the present version of a variable of the environment."""
    return _hash_text(repr(os.environ.get(name)))


def stamp_of(path: Path) -> Stamp | None:
    """Return the state of a regular file; None for any other path."""
    with contextlib.suppress(OSError, ValueError):
        if stat.S_ISREG((status := path.stat()).st_mode):
            return status.st_size, max(status.st_mtime_ns, status.st_ctime_ns), status.st_ino
    return None


def _hash_text(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:DIGITS]


def _hash_file(path: Path) -> str:
    with path.open("rb") as file:
        is_text = b"\0" not in file.read(TEXT_SAMPLE)
        file.seek(0)
        if not is_text:
            return hashlib.file_digest(file, "sha256").hexdigest()[:DIGITS]
        digest = hashlib.sha256()
        for line in file:
            digest.update(line.replace(b"\r\n", b"\n"))
        return digest.hexdigest()[:DIGITS]


def _on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event != "open":
        return
    # An error here would be raised by the user's `open`.
    with contextlib.suppress(OSError, ValueError, TypeError):
        given, _, flags = arguments
        is_emptied = flags & (os.O_TRUNC | os.O_EXCL)
        if not (isinstance(given, int) or flags & os.O_WRONLY or is_emptied):
            _note_file(os.fsdecode(given), sys._getframe(1))


def _note_file(given: str, frame: FrameType) -> None:
    if frame.f_globals.get("__name__") in READERS_OF_CODE or not (readers := [*_readers(frame)]):
        return
    path = Path(given).absolute()
    if str(path).startswith(OF_THE_SYSTEM) or not is_own_file("", str(path)):
        return
    if stamp := stamp_of(path):
        for reads in readers:
            reads.files[given] = path, stamp


def _on_call(code: CodeType, _offset: int) -> None:
    called = sys._getframe(1)
    caller = called.f_back
    if code.co_name == "import_module":
        with contextlib.suppress(ImportError, AttributeError):  # the call raises it as well
            name = importlib.util.resolve_name(called.f_locals["name"], called.f_locals["package"])
            for reads in _readers(caller):
                reads.modules.add(name)
        return
    while caller and caller.f_code.co_name in LOOK_UPS and not is_users(caller.f_globals):
        caller = caller.f_back
    # What a library asks for by itself, such as the number of threads, is not the user's input.
    if caller and is_users(caller.f_globals) and isinstance(name := called.f_locals["key"], str):
        for reads in _readers(caller):
            reads.environment[name] = version_of_variable(name)


def _readers(frame: FrameType | None) -> Iterator[Reads]:
    """Yield the notes of the user's functions on the stack, up to an import or a call of ours."""
    while frame and not str(frame.f_globals.get("__name__")).startswith(OURS):
        namespace = frame.f_globals
        if is_users(namespace):
            _, by_function = _READS.setdefault(id(namespace), (namespace, {}))
            yield by_function.setdefault(reader_of(frame.f_code), Reads())
        if frame.f_code.co_name == AT_IMPORT:
            return
        frame = frame.f_back
