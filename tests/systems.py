"""Marks for tests that need what only some systems have."""

from __future__ import annotations

import os
import sys

import pytest

needs_posix = pytest.mark.skipif(
    os.name != "posix", reason="needs the signals, pipes, links or permissions of POSIX"
)
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux and its /proc")
