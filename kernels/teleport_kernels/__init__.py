"""Mixing kernels for decentralized learning: gossip averaging and teleport on flat node tensors.

Every simulated node is a row of an `(n, n_params)` tensor, and a sparse `Mixing` matrix says from
which rows each row receives. `Nodes` puts the kernels into the training loop of a torch module.

The public names are imported on first use, so that `build` can be used before torch is imported.
"""

from __future__ import annotations

import contextlib
import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from teleport_kernels.backends import backend
    from teleport_kernels.gossip_sgd import GossipSGD
    from teleport_kernels.mixing import Mixing, block_diag
    from teleport_kernels.module_rows import ModuleRows, as_rows
    from teleport_kernels.nodes import Nodes
    from teleport_kernels.ops import consensus, gossip_mix, sgd_mix, teleport_mix
    from teleport_kernels.warning import TeleportWarning

_MODULE_OF = {
    "GossipSGD": "gossip_sgd",
    "Mixing": "mixing",
    "ModuleRows": "module_rows",
    "Nodes": "nodes",
    "TeleportWarning": "warning",
    "as_rows": "module_rows",
    "backend": "backends",
    "block_diag": "mixing",
    "consensus": "ops",
    "gossip_mix": "ops",
    "sgd_mix": "ops",
    "teleport_mix": "ops",
}

__all__ = [
    "GossipSGD",
    "Mixing",
    "ModuleRows",
    "Nodes",
    "TeleportWarning",
    "as_rows",
    "backend",
    "block_diag",
    "consensus",
    "gossip_mix",
    "sgd_mix",
    "teleport_mix",
]


if not TYPE_CHECKING:  # otherwise a type checker would accept any attribute of this module

    def __getattr__(name: str) -> Any:
        if name == "__version__":
            return _version()
        if name not in _MODULE_OF:
            raise AttributeError(f"module 'teleport_kernels' has no attribute '{name}'")
        value = getattr(importlib.import_module(f"teleport_kernels.{_MODULE_OF[name]}"), name)
        globals()[name] = value  # later lookups do not reach this function
        return value


def _version() -> str:
    """Return the version of the installed package that these files belong to."""
    from importlib.metadata import PackageNotFoundError, version
    from pathlib import Path

    packages = ["teleport-kernels", "teleport-bench"]
    if Path(__file__).parents[1].name == "bundled":
        packages.reverse()
    for package in packages:
        with contextlib.suppress(PackageNotFoundError):
            return version(package)
    return "unknown"


def __dir__() -> list[str]:
    return sorted(__all__)
