"""Atomic file writes, file locks, and heartbeat files that show which processes are alive."""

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
ABANDONED_AFTER = 3600
"""Seconds since its last write after which an unfinished file may be removed."""

IN_USE_PATIENCE_S = 5.0
"""Seconds to wait on Windows for another process, such as a reader or a virus scanner, to close a
file: an open file can be neither renamed, replaced nor removed there."""

WRITABLE_BY_OTHERS = stat.S_IWGRP | stat.S_IWOTH

NO_LINKS = getattr(os, "O_NOFOLLOW", 0)  # refuses a symbolic link; only POSIX has it


def read_limited(path: Path, most: int, what: str, expected: str) -> bytes:
    """Read a whole file, unless it is too large or not a regular file.

    Args:
        path: The file.
        most: The largest allowed size in bytes.
        what: What an error message calls the file, such as "the plugin".
        expected: What an error message asks for instead, such as "a Python file".

    Returns:
        The content.

    Raises:
        UserError: If the file cannot be read.
    """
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
    """Write a file so that no reader sees, and no crash leaves, only a part of it."""
    with replacing(path) as file:
        file.write(content)


def write_once(path: Path, content: bytes) -> bytes:
    """Write a file unless it exists, and return the content of whichever process was first."""
    with contextlib.suppress(FileExistsError), replacing(path, once=True) as file:
        file.write(content)
    return path.read_bytes()


def _link(source: Path, path: Path) -> None:
    """Hard-link a file as `path`, and raise `FileExistsError` if that name is taken."""
    try:
        os.link(source, path)
    except FileExistsError:
        raise
    except OSError:  # the file system has no links
        if path.exists():
            raise FileExistsError(path) from None
        rename(source, path)


@contextlib.contextmanager
def replacing(
    path: Path, *, mode: int = 0o644, sync: bool = True, once: bool = False
) -> Iterator[BufferedRandom]:
    """Open a temporary file that is renamed to `path` if the `with` block ends without error.

    Args:
        path: The final name. Missing folders are created.
        mode: The permissions of the file.
        sync: Whether to wait until the content is on the disk.
        once: Whether to refuse to replace an existing file.

    Yields:
        The temporary file, open for reading and writing bytes.

    Raises:
        FileExistsError: If `once` is set and `path` exists.
    """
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
    """Return the relative path from a folder to a path, with forward slashes on every system.

    The result is absolute if the two are on different Windows drives.
    """
    try:
        return Path(os.path.relpath(path, folder)).as_posix()
    except ValueError:
        return Path(path).absolute().as_posix()


def remove_abandoned(unfinished: Iterable[Path], age: float = ABANDONED_AFTER) -> None:
    """Remove those of some unfinished files that were last written `age` seconds ago or more."""
    for path in [*unfinished]:
        with contextlib.suppress(OSError):  # another process may have removed it
            if abs(time.time() - path.lstat().st_mtime) >= age:  # clocks are set back, too
                path.unlink()


def lock(path: Path) -> int | None:
    """Take an exclusive lock on a file, creating it if necessary, without waiting.

    Args:
        path: The lock file.

    Returns:
        A file descriptor that holds the lock until it is closed or the process ends. None if the
        file system does not support locks.

    Raises:
        BlockingIOError: If another process holds the lock.
    """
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
    """The name of its machine."""
    process: int
    """Its process id."""
    started: str
    """Its start time, which tells it from a later process with the same id."""
    machine: str
    """Identifies the boot of the machine and the PID namespace, in which the id is valid."""
    facts: dict[str, Any]
    """Further data that the process has published about itself."""

    def __str__(self) -> str:
        return f"process {self.process} on {self.host}"


class Present:
    """A context manager that announces this process in a heartbeat file.

    The file exists while the `with` block runs. The process touches it every `HEARTBEAT_S` seconds
    and, on POSIX, holds a lock on it, so that `working` can tell if the process was killed.

    Args:
        path: The heartbeat file.
        exclusive: Whether entering raises `BlockingIOError` if a live process has the file.
        **facts: JSON values that others can read with `read_worker`.
    """

    def __init__(self, path: Path, *, exclusive: bool = False, **facts: Any) -> None:
        self._path = path
        self._exclusive = exclusive
        self._worker = _process(os.getpid())._replace(facts=facts)
        self._stopped = threading.Event()
        self._held = contextlib.ExitStack()

    def __enter__(self) -> Present:
        if self._exclusive:
            self._claim()
        else:
            self._write()
        threading.Thread(target=self._beat, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        with contextlib.suppress(OSError):
            if read_worker(self._path) == self._worker:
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
                file.write(json.dumps(self._worker._asdict()).encode())
            self._held = held.pop_all()

    def _claim(self) -> None:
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
        holder = read_worker(self._path)
        if holder != self._worker:
            raise BlockingIOError(str(holder or "a process on another machine"))

    def _beat(self) -> None:
        while not self._stopped.wait(HEARTBEAT_S):
            with contextlib.suppress(OSError):
                os.utime(self._path)


def read_worker(path: Path) -> Worker | None:
    """Return the process that a heartbeat file names, or None if the file does not exist."""
    try:
        return Worker(**json.loads(path.read_bytes()))
    except FileNotFoundError:
        return None
    except (OSError, ValueError, TypeError):  # it was killed before it had written its name
        return Worker("an unknown machine", 0, "", "", {})


def working(path: Path) -> Worker | None:
    """Return the process that a heartbeat file names if it is still alive, and otherwise None.

    In the same PID namespace the process is looked up by its id. In another container on this
    machine its lock decides, since the system releases the locks of a process that ends. On another
    machine a process is alive if it holds the lock, or if its heartbeat is recent.
    """
    worker = read_worker(path)
    if worker is None:
        return None
    if worker.machine == _machine():
        if not psutil.pid_exists(worker.process):
            return None
        return worker if _process(worker.process).started == worker.started else None
    with contextlib.suppress(OSError):
        with path.open("r+") as file:
            got_lock = _try_lock(file)
        if got_lock is False:
            return worker
        same_boot = worker.machine.partition(" ")[0] == _machine().partition(" ")[0]
        if same_boot and got_lock:  # it ran in another container, and its lock was released
            return None
        if not same_boot and worker.host == platform.node():  # it ran before a reboot
            return None
    with contextlib.suppress(OSError):
        age = abs(_now(path.parent) - path.stat().st_mtime)
        return worker if age < HEARTBEAT_TIMEOUT_S else None
    return None


def _try_lock(file: IO[str]) -> bool | None:
    """Try to lock an open file; None means that locks are not supported."""
    if os.name != "posix":  # on other systems nobody can read a locked file
        return None
    with contextlib.suppress(OSError):
        return lock_descriptor(file.fileno(), blocking=False)
    return None


def _now(folder: Path) -> float:
    """Return the time by the clock that dates a folder's files, which may be a file server's."""
    with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=folder) as file:
        return os.fstat(file.fileno()).st_mtime
    return time.time()


@functools.cache
def _machine() -> str:
    """Identify this boot of the machine, and the PID namespace of this process."""
    identity = platform.node()
    with contextlib.suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        identity = (
            f"{boot} {Path('/proc/self/ns/pid').readlink()}"  # a container has its own numbers
        )
    return identity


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
