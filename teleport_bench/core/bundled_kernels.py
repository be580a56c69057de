"""Chooses the copy of `teleport_kernels` that an installed package brings with it."""

import sys
from pathlib import Path

BUNDLED = Path(__file__).parents[1] / "bundled"
"""The folder of that copy in a wheel. A checkout has none."""


def prefer_bundled_kernels() -> None:
    """Import the kernels that this package was tested with, even if others are installed."""
    if BUNDLED.is_dir():
        sys.path.insert(0, str(BUNDLED))
