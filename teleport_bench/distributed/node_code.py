"""Identifies the user's components of a `tb.Node`, which must be the same in all processes.

The rest of the script may differ, since each node has its own data.
"""

from __future__ import annotations

import contextlib
import hashlib
import inspect
from collections.abc import Mapping
from typing import Any

from teleport_bench.core.digests import digest_of
from teleport_bench.record.fingerprint import Fingerprint
from teleport_bench.record.own_components import (
    describe_module,
    own_components,
    own_modules,
    users_components,
)


def fingerprint_of_components(settings: Mapping[str, Any]) -> Fingerprint:
    """Describe the code of the user's components that some settings name, with its imports."""
    run: dict[str, Any] = {"which components are your own": own_components(settings)}
    run |= {describe_module(name): version for name, version in node_modules(settings).items()}
    # A component of the script may read variables that are meant to differ, such as the rank.
    uncertain = {
        f"the variables or functions that the {description} uses": digest_of(component)
        for description, component in users_components(settings)
        if getattr(component, "__module__", "__main__") == "__main__"
    }
    return Fingerprint(run, uncertain)


def node_modules(settings: Mapping[str, Any]) -> dict[str, str]:
    """Return `own_modules`, and the version of each component by its description."""
    modules = own_modules(settings)
    components = {}
    for description, component in users_components(settings):
        # under this name too, since a file may have another one on another machine
        version = modules.get(getattr(component, "__module__", "__main__"))
        components[f"the code of the {description}"] = version or _hash_source(component)
    return components | modules


def _hash_source(component: Any) -> str:
    with contextlib.suppress(OSError, TypeError):  # a `-c` script has no source
        return hashlib.sha256(inspect.getsource(component).encode()).hexdigest()
    return digest_of(component) or ""
