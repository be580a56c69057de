"""Atomic writes of files, locks, and heartbeat files of processes."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import platform
import stat
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, NamedTuple

import psutil
from filelock import lock_descriptor

from teleport_bench.core.errors import UserError

if TYPE_CHECKING:
    from io import BufferedRandom


PART = ".part"  # suffix of an unfinished file
ABANDONED_AFTER = 3600  # seconds since the last write to an unfinished file

IN_USE_PATIENCE_S = 5.0
"""Seconds to wait on Windows for another process, such as a reader or a virus scanner, to close a
file: an open file can be neither renamed, replaced nor removed there."""

WRITABLE_BY_OTHERS = stat.S_IWGRP | stat.S_IWOTH

NO_LINKS = getattr(os, "O_NOFOLLOW", 0)  # refuses a symbolic link; only POSIX has it


def read_limited(path: Path, most: int, what: str, expected: str) -> bytes:
    """Read a file of at most `most` bytes. what: names the file in errors. Raises UserError."""
    try:
        if not path.is_file() and not path.is_dir() and path.exists():  # a pipe might never end
            reason = "it is not a regular file"
        elif path.stat().st_size > most:
            reason = f"it has more than {most:,} bytes"
        else:
            return path.read_bytes()
    except (OSError, ValueError) as error:  # ValueError: no file can have that name
        reason = getattr(error, "strerror", None) or str(error)
    raise UserError(f"cannot read {what} {path}: {reason}; use the path of {expected}")


def write_atomically(path: Path, content: bytes) -> None:
    """Write a file atomically: neither readers nor a crash ever see or leave a part of it."""
    with replacing(path) as file:
        file.write(content)


def write_once(path: Path, content: bytes) -> bytes:
    """Write a file unless it exists, and return its content, which another process may have
    written."""
    with contextlib.suppress(FileExistsError), replacing(path, once=True) as file:
        file.write(content)
    return path.read_bytes()


def _link(own: Path, path: Path) -> None:
    """Give a file the name `path`. Raises FileExistsError if another file has it."""
    try:
        os.link(own, path)
    except FileExistsError:
        raise
    except OSError:  # the file system has no links
        if path.exists():
            raise FileExistsError(path) from None
        rename(own, path)


@contextlib.contextmanager
def replacing(
    path: Path, *, mode: int = 0o644, sync: bool = True, once: bool = False
) -> Iterator[BufferedRandom]:
    """Open an unfinished file that takes the name `path` when the block ends without an error.
    sync: wait until it is on the disk. once: raise FileExistsError if the name is taken."""
    path.parent.mkdir(parents=True, exist_ok=True)
    handle, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.", suffix=PART)
    unfinished = Path(name)
    try:
        with os.fdopen(handle, "w+b") as file:
            yield file
            file.flush()
            if sync:
                os.fsync(file.fileno())
        unfinished.chmod(mode)
        if once:
            _link(unfinished, path)
        else:
            rename(unfinished, path)
    finally:
        with contextlib.suppress(PermissionError):  # it is in use: `remove_abandoned` gets it
            remove(unfinished)


def rename(source: Path, target: Path) -> None:
    """Rename a file, and replace any at `target`. On Windows, wait until both are closed."""
    _when_closed(lambda: source.replace(target))


def remove(path: Path) -> None:
    """Remove a file if it exists. On Windows, wait until it is closed."""
    _when_closed(lambda: path.unlink(missing_ok=True))


def _when_closed(change: Callable[[], object]) -> None:
    """Change a file, and repeat that for a while if Windows refuses it."""
    deadline = time.monotonic() + IN_USE_PATIENCE_S
    while True:
        try:
            change()
        except PermissionError as error:
            if os.name != "nt":
                raise
            if time.monotonic() >= deadline:
                name = Path(error.filename2 or error.filename or "the file").name
                error.strerror = f"{name} is read-only, or open in a program that must close it"
                raise
            time.sleep(0.02)
        else:
            return


def path_from(folder: Path, path: str | Path) -> str:
    """Return the way from a folder to a path, with forward slashes, which every system reads. The
    result is absolute if the two are on different drives of Windows."""
    try:
        return Path(os.path.relpath(path, folder)).as_posix()
    except ValueError:
        return Path(path).absolute().as_posix()


def remove_abandoned(unfinished: Iterable[Path], age: float = ABANDONED_AFTER) -> None:
    """Remove unfinished files of at least this age in seconds, which no process can still be
    writing."""
    for path in [*unfinished]:
        with contextlib.suppress(OSError):  # another process may have removed it
            if abs(time.time() - path.lstat().st_mtime) >= age:  # clocks are set back, too
                path.unlink()


def lock(path: Path) -> int | None:
    """Lock the file at `path`, and return its descriptor; None if the file system has no locks. The
    lock ends when the descriptor is closed, or the process is killed. Raises BlockingIOError if
    another process has locked the file."""
    handle = os.open(path, os.O_RDWR | os.O_CREAT | NO_LINKS, 0o644)
    try:
        locked = lock_descriptor(handle, blocking=False)
    except OSError:
        os.close(handle)
        return None
    if not locked:
        os.close(handle)
        raise BlockingIOError(f"{path} is locked by another process")
    return handle


def make_private(folder: Path) -> None:
    """Create a folder that only this user can write. Raises PermissionError if others can."""
    for missing in reversed([path for path in (folder, *folder.parents) if not path.exists()]):
        missing.mkdir(mode=0o700, exist_ok=True)
    status = folder.stat()
    if _is_own(status) and status.st_mode & WRITABLE_BY_OTHERS:  # created with a permissive umask
        folder.chmod(0o700)
    refuse_shared(folder.stat())


def refuse_shared(status: os.stat_result) -> None:
    """Raise PermissionError if others may have written the file or folder with this status."""
    if not _is_own(status) or (os.name == "posix" and status.st_mode & WRITABLE_BY_OTHERS):
        raise PermissionError("others can write it")


def _is_own(status: os.stat_result) -> bool:
    """Whether this user owns the file with this status; true on systems without owners."""
    return not hasattr(os, "geteuid") or status.st_uid == os.geteuid()


HEARTBEAT_S = 20.0  # seconds between heartbeats
HEARTBEAT_TIMEOUT_S = 120.0
"""Seconds without a heartbeat after which a process on another machine counts as ended, on file
systems without locks; clocks may differ by a minute."""


class Worker(NamedTuple):
    """A process that works in a folder, or that was killed while it did."""

    host: str
    process: int
    started: str  # the start time: a later process may have the same number
    machine: str  # the running system, and the space of its process numbers
    facts: dict[str, Any]

    def __str__(self) -> str:
        return f"process {self.process} on {self.host}"


class Present:
    """A file that exists while a `with` block runs, and names this process, which touches it every
    HEARTBEAT_S seconds and, on POSIX, has a lock on it. `working` detects if the process is killed.
    exclusive: raise BlockingIOError if another process has the file. facts: for `read_worker`."""

    def __init__(self, path: Path, *, exclusive: bool = False, **facts: Any) -> None:
        self._path, self._exclusive = path, exclusive
        self._me = _process(os.getpid())._replace(facts=facts)
        self._over = threading.Event()
        self._held = contextlib.ExitStack()

    def __enter__(self) -> Present:
        if self._exclusive:
            self._take()
        else:
            self._write()
        threading.Thread(target=self._beat, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        with contextlib.suppress(OSError):
            if read_worker(self._path) == self._me:
                remove(self._path)
        self._held.close()

    def _write(self) -> None:
        """Write the file, and keep its lock."""
        with contextlib.ExitStack() as held:
            with replacing(self._path, sync=False, once=self._exclusive) as file:
                if os.name == "posix":  # Windows could not rename a file that stays open
                    with contextlib.suppress(OSError):  # the file system has no locks
                        lock_descriptor(file.fileno())
                    held.callback(os.close, os.dup(file.fileno()))
                file.write(json.dumps(self._me._asdict()).encode())
            self._held = held.pop_all()

    def _take(self) -> None:
        """Create the file exclusively, which works on every file system: NFS may have no locks."""
        for attempt in range(2):
            try:
                self._write()
            except FileExistsError:
                if other := working(self._path):
                    raise BlockingIOError(str(other)) from None
                remove(self._path)
            else:
                if attempt:  # another machine may have removed the old file at the same time
                    time.sleep(0.1)
                break
        if (holder := read_worker(self._path)) != self._me:
            raise BlockingIOError(str(holder or "a process on another machine"))

    def _beat(self) -> None:
        while not self._over.wait(HEARTBEAT_S):
            with contextlib.suppress(OSError):
                os.utime(self._path)


def read_worker(path: Path) -> Worker | None:
    """Return the process that wrote a file of `Present`, or None if there is no such file."""
    try:
        found = Worker(**json.loads(path.read_bytes()))
    except FileNotFoundError:
        return None
    except (OSError, ValueError, TypeError):  # it was killed before it had written its name
        return Worker("an unknown machine", 0, "", "", {})
    return found


def working(path: Path) -> Worker | None:
    """Return the process that a file of `Present` names if it still works. The system releases the
    locks of a process that ends, also in another container, whose process numbers differ. For
    another machine, only the age of the heartbeat counts."""
    worker = read_worker(path)
    if worker is None:
        return None
    if worker.machine == _machine():
        if not psutil.pid_exists(worker.process):
            return None
        return worker if _process(worker.process).started == worker.started else None
    with contextlib.suppress(OSError):
        with path.open("r+") as file:
            free = _locked(file)
        if free is False:
            return worker
        same_system = worker.machine.partition(" ")[0] == _machine().partition(" ")[0]
        if free if same_system else worker.host == platform.node():
            return None
    with contextlib.suppress(OSError):
        age = abs(_now(path.parent) - path.stat().st_mtime)
        return worker if age < HEARTBEAT_TIMEOUT_S else None
    return None


def _locked(file: IO[str]) -> bool | None:
    """Lock an open file: False if another process has locked it, None if there are no locks."""
    if os.name != "posix":  # on other systems nobody can read a locked file
        return None
    with contextlib.suppress(OSError):
        return lock_descriptor(file.fileno(), blocking=False)
    return None


def _now(folder: Path) -> float:
    """Return the time by the clock that dates the files of a folder, which may be a server's
    clock."""
    with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=folder) as file:
        return os.fstat(file.fileno()).st_mtime
    return time.time()


@functools.cache
def _machine() -> str:
    """Return an id of the running system, which includes its start and its space of process
    numbers."""
    found = platform.node()
    with contextlib.suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        found = f"{boot} {Path('/proc/self/ns/pid').readlink()}"  # a container has its own numbers
    return found


def _process(number: int) -> Worker:
    """Describe the process with this number on this machine."""
    return Worker(platform.node(), number, _start_of(number), _machine(), {})


def _start_of(number: int) -> str:
    """Return when a process started, or "" if it has ended."""
    if sys.platform == "linux":  # ticks since the boot: psutil's time would follow the clock
        with contextlib.suppress(OSError, IndexError):
            # the name of the program, in parentheses, may hold anything
            state, *others = Path(f"/proc/{number}/stat").read_text().rpartition(")")[2].split()
            return "" if state in "ZX" else others[18]  # it was killed, but still has an entry
    else:
        with contextlib.suppress(psutil.Error):
            process = psutil.Process(number)
            return "" if process.status() == psutil.STATUS_ZOMBIE else str(process.create_time())
    return ""
