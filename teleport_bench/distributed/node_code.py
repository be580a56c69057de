"""Identifies the user's components of a `tb.Node`, which must be the same in all processes.

The rest of the script may differ, since each node has its own data.
"""

from __future__ import annotations

import ast
import contextlib
import hashlib
import importlib.util
import inspect
import sys
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from teleport_bench.core import registry
from teleport_bench.core.digests import digest_of
from teleport_bench.record.fingerprint import Fingerprint
from teleport_bench.record.own_components import own_components
from teleport_bench.record.provenance import describe_module, loaded

_PARSING = threading.Lock()
"""Nodes may be threads, and in Python 3.11 `ast.parse` can fail if two threads are in it."""


def fingerprint_of_components(settings: Mapping[str, Any]) -> Fingerprint:
    """Describe the code of the user's components that some settings name, with its imports."""
    sources = loaded().run
    run: dict[str, Any] = {"which components are your own": own_components(settings)}
    uncertain = {}
    for description, component in _users_components(settings):
        module = getattr(component, "__module__", "__main__")
        if describe_module(module) in sources:
            # under this name too, since the file may have another one on another machine
            run[f"the code of the {description}"] = sources[describe_module(module)]
            run |= {name: sources[name] for name in _imported_by(module, sources)}
            continue
        # A component of the script may read variables that are meant to differ, such as the rank.
        digest = digest_of(component)
        uncertain[f"the variables or functions that the {description} uses"] = digest
        with _PARSING, contextlib.suppress(OSError, TypeError):  # a `-c` script has no source
            digest = hashlib.sha256(inspect.getsource(component).encode()).hexdigest()
        run[f"the code of the {description}"] = digest
    return Fingerprint(run, uncertain)


def _users_components(settings: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for name in sorted(registry.chosen_names(settings)):
        for kind in registry.KINDS:
            if kind.is_users(name):
                yield kind.describe(name), kind.entries()[name].component


def _imported_by(module: str, sources: Mapping[str, Any]) -> list[str]:
    """Describe a module and those among `sources` that it imports, directly or through others."""
    reached = [module]
    for name in reached:  # it grows
        for imported in _imports_of(name):
            if imported not in reached and describe_module(imported) in sources:
                reached.append(imported)
    return [describe_module(name) for name in reached]


def _imports_of(name: str) -> Iterator[str]:
    """Yield the names in the import statements of a loaded module, which may not be modules."""
    module = sys.modules[name]
    # its file may have been changed or removed since
    with contextlib.suppress(OSError, SyntaxError, ValueError, ImportError):
        with _PARSING:
            tree = ast.parse(Path(str(module.__file__)).read_bytes())
        for node in ast.walk(tree):
            if isinstance(node, ast.Import):
                for alias in node.names:
                    yield from (alias.name.partition(".")[0], alias.name)
            elif isinstance(node, ast.ImportFrom):
                relative = "." * node.level + (node.module or "")
                parent = importlib.util.resolve_name(relative, module.__package__)
                yield from (parent, *(f"{parent}.{alias.name}" for alias in node.names))
