"""Keeps a cluster of Ray that a test starts from looking beyond this machine."""

import importlib.util
from pathlib import Path

import pytest

needs_ray = pytest.mark.skipif(
    not importlib.util.find_spec("ray"), reason="not in CI, since Ray is large"
)


def home_for_ray(folder: Path) -> str:
    """Return a home with a cluster's file, without which Ray asks clouds' servers where it runs."""
    (folder / "ray_bootstrap_config.yaml").write_text("{}")
    return str(folder)
