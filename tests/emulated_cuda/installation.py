"""Installs the emulator when torch and Triton are imported, so other processes start quickly."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType

from emulated_cuda import build

OVERRIDES = "torch._native.registry"
"""The module that puts kernels in Python before some of CUDA's, which it needs as fallbacks."""


@dataclass
class ImportHook:
    """Calls two functions around the import of a module."""

    name: str
    before: Callable[[], object]
    after: Callable[[], object]

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == self.name else None
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_between_hooks(module: ModuleType) -> None:
            self.before()
            execute(module)
            self.after()

        spec.loader.exec_module = execute_between_hooks
        return spec


def install_at_import() -> None:
    """Make this process install the emulator once it imports torch and Triton."""
    os.environ.setdefault("TRITON_CACHE_DIR", str(build.CACHE / "triton"))
    # torch asks for CUDA's hooks while it is imported, and remembers the answer
    sys.meta_path.insert(0, ImportHook("torch", build.device_library, _install_device))
    sys.meta_path.insert(0, ImportHook("triton", build.driver_library, _install_driver))
    sys.meta_path.insert(0, ImportHook(OVERRIDES, lambda: None, _drop_overrides))


def _drop_overrides() -> None:
    sys.modules[OVERRIDES]._register_all_overrides = lambda: None


def _install_device() -> None:
    # The driver's modules are imported now, too. Checkpoints belong to the modules that are loaded,
    # so none may appear in the middle of a process.
    from emulated_cuda.device import operators, runtime
    from emulated_cuda.ptx import driver  # noqa: F401

    operators.install()
    runtime.install()


def _install_driver() -> None:
    import torch  # noqa: F401 - which installs the device

    from emulated_cuda.ptx import driver

    driver.install()
