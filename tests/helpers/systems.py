"""Marks and helpers for tests that need what only some systems have."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest

needs_posix = pytest.mark.skipif(
    os.name != "posix", reason="needs the signals, pipes, links or permissions of POSIX"
)
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux and its /proc")

KILLED = -signal.SIGKILL if os.name == "posix" else signal.SIGTERM
"""The exit code of a process that `psutil.Process.kill` has ended."""


def make_pipe(path: Path) -> None:
    """Create a named pipe, or skip the test where files cannot be pipes."""
    if not hasattr(os, "mkfifo"):
        pytest.skip("this system has no named pipes among its files")
    os.mkfifo(path)
