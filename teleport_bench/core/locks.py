"""Locks on files, and folders that only their owner can write to."""

from __future__ import annotations

import os
import stat
from pathlib import Path

from filelock import lock_descriptor

WRITABLE_BY_OTHERS = stat.S_IWGRP | stat.S_IWOTH

NO_LINKS = getattr(os, "O_NOFOLLOW", 0)  # refuses a symbolic link; only POSIX has it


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
    handle = os.open(path, os.O_RDWR | os.O_CREAT | NO_LINKS, 0o666)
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
