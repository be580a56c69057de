"""Notices when data files change, so that a process does not keep what it has read from them."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from teleport_bench.core.data_folders import DATA_VARIABLE, suite_folder
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import clear_component_caches
from teleport_bench.data.source import files_of

MAX_QUICK_FILES = 100
"""A quick check leaves out folders with more files than this, such as folders of images."""

State = dict[str, tuple[int, ...]]
"""The size, times of change and inode of each file at a path, by name; empty if there is none."""

_states: dict[Path, State] = {}  # of the paths at which data were looked for
_data_folders: set[str] = set()  # the values that --data had at those times
_suite_folders: set[Path] = set()  # the suites' folders in which data were looked for


def watch(path: Path) -> None:
    """Remember the state of a file or folder before it is read. It need not exist."""
    _data_folders.add(_data_folder())
    path = path.absolute()
    if path not in _states:
        _states[path] = _state_of(path)


def watch_suite_folder() -> None:
    """Remember that data are looked for beside the suite, where another suite has others."""
    _suite_folders.add(suite_folder())


def forget_changed_data(*, quick: bool = False) -> None:
    """Clear the cached data sets and problems if a watched file or a folder of data has changed.

    Call it before runs begin, and never while they train. `quick` is for frequent calls.
    """
    states = [item for item in _states.items() if not quick or len(item[1]) <= MAX_QUICK_FILES]
    has_moved = _data_folders - {_data_folder()} or _suite_folders - {suite_folder()}
    if has_moved or any(_state_of(path) != old for path, old in states):
        _states.clear()
        _data_folders.clear()
        _suite_folders.clear()
        clear_component_caches()


def _data_folder() -> str:
    root = os.environ.get(DATA_VARIABLE)
    return str(Path(root).absolute()) if root else ""


def _state_of(path: Path) -> State:
    state: State = {}
    with contextlib.suppress(OSError, ValueError, UserError):  # the reader explains such faults
        for name, file in (files_of(path) if path.is_dir() else {"": path}).items():
            status = file.stat()
            state[name] = status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino
    return state
