import importlib
from pathlib import Path

import pytest


@pytest.fixture
def load(monkeypatch):
    """Import a module of suites/bench by its name."""
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "suites" / "bench")
    return importlib.import_module
