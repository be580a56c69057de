"""Describes the code and the machine that produce a record."""

from __future__ import annotations

import functools
import hashlib
import json
import os
import platform
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

import teleport_kernels
from teleport_bench import native
from teleport_bench.core import registry
from teleport_bench.core.digests import is_own
from teleport_bench.core.version import installed_version
from teleport_bench.record.corrections import LATEST
from teleport_bench.record.fingerprint import Fingerprint

GIT_TIMEOUT = 60  # seconds to wait for git, which reads every file, even on a slow disk

CHANGES = ("--porcelain", "--untracked-files=all", "--", "teleport_bench", "kernels", "suites")
"""The arguments of `git status` that list uncommitted changes of the code."""

SOURCES = (".py", ".cpp", ".hpp")  # suffixes of the files in these packages that are code

OF_PROCESS = ("__main__", "__mp_main__", "sitecustomize", "usercustomize")
"""The modules that only tell how a process was started. The components of a script have versions
of their own."""

PACKAGES = (  # packages whose versions are in records
    *("torch", "numpy", "triton", "scikit-learn", "mlxtend"),
    *("pandas", "matplotlib", "seaborn"),
)


def environment(device: torch.device) -> dict[str, Any]:
    """Describe everything about this machine that can change results or timings.

    Args:
        device: The device of the runs.

    Returns:
        The system, processor, vector instructions in use (such as "AVX2" or "AVX512"), device,
        threads and package versions, with their hash as "id".
    """
    facts: dict[str, Any] = {
        "system": platform.system(),
        "machine": platform.machine(),
        "processor": _processor(),
        # It chooses torch's kernels and our C++ library, whose sums round differently with each.
        "instructions": torch.backends.cpu.get_cpu_capability(),
        "cores": native.cores(),
        "threads": torch.get_num_threads(),
        "device": torch.cuda.get_device_name(device) if device.type == "cuda" else "cpu",
        "cuda": torch.version.cuda if device.type == "cuda" else None,
        "python": platform.python_version(),
        "packages": {name: installed_version(name) for name in PACKAGES},
    }
    if torch.are_deterministic_algorithms_enabled():
        facts["deterministic"] = True
    digest = hashlib.sha256(json.dumps(facts, sort_keys=True).encode()).hexdigest()
    return {"id": digest[:12], **facts}


@functools.cache
def code() -> dict[str, Any]:
    """Describe the code of this package, as it is at the first call.

    Returns:
        The "version", a hash of the "sources" and the number of the latest of the "corrections". In
        a git checkout, "commit" and "dirty" tell the commit and whether the code differs from it;
        otherwise they are None.
    """
    root = Path(__file__).resolve().parents[2]
    facts: dict[str, Any] = {
        "version": installed_version("teleport-bench"),
        "commit": None,
        "dirty": None,
    }
    if (root / ".git").exists():
        try:
            # inside another checkout, git would describe that one
            if Path(_git(root, "rev-parse", "--show-toplevel")).samefile(root):
                facts["commit"] = _git(root, "rev-parse", "HEAD")
                facts["dirty"] = bool(_git(root, "status", *CHANGES))
        except (OSError, subprocess.SubprocessError):
            pass  # git is missing or does not answer, or there is no commit: use only the version
    return facts | {"sources": _digest(_source_files())[:12], "corrections": LATEST}


def loaded() -> Fingerprint:
    """Identify the imported code: plugins and the user's modules by content, others by version."""
    plugin_packages = {
        component.component.__module__.partition(".")[0]
        for kind in registry.KINDS
        for component in kind.entries().values()
    } - {__name__.partition(".")[0]}
    modules = tuple(item for item in sys.modules.copy().items() if isinstance(item[1], ModuleType))
    return _identify_modules(modules, frozenset(plugin_packages))


@functools.lru_cache(maxsize=1)  # every fleet asks, and there are thousands of modules
def _identify_modules(
    modules: tuple[tuple[str, ModuleType], ...], plugin_packages: frozenset[str]
) -> Fingerprint:
    """Hash the named modules that are the user's or in these packages; list others' versions."""
    sources = {}
    libraries = {}
    for name, module in modules:
        top = name.partition(".")[0]
        if top in OF_PROCESS or top in sys.stdlib_module_names:
            continue
        file = str(vars(module).get("__file__"))
        is_users = top in plugin_packages or is_own(module)
        version = vars(module).get("__version__")
        if is_users and file.endswith(".py"):
            sources[describe_module(name)] = _content(Path(file))
        elif is_users and file.endswith((".so", ".pyd")):  # each machine may compile its own
            libraries[describe_module(name)] = _content(Path(file))
        elif name == top and isinstance(version, str):
            libraries[f"the version of {name}"] = str(version)
    return Fingerprint(sources, libraries)


def describe_module(name: str) -> str:
    """Name an entry of `sys.modules` as `loaded` does: "the plugin my.py", "the module utils"."""
    return f"the {name}" if name.startswith("plugin ") else f"the module {name}"


def _source_files() -> Iterator[Path]:
    """Yield the source files of both packages."""
    for package in (Path(__file__).parents[1], Path(teleport_kernels.__file__).parent):
        yield from (path for path in package.rglob("*") if path.suffix in SOURCES)


def _digest(files: Iterable[Path]) -> str:
    """Return the SHA-256 over the relative names and the contents of files."""
    parts = sorted((path.parent.name, path.name, _content(path)) for path in files)
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()


@functools.cache
def _content(path: Path) -> str:
    """Return the SHA-256 that a file had when this was first called for it in this process."""
    try:
        return hashlib.sha256(path.read_bytes()).hexdigest()
    except OSError:
        return "cannot be read"


def _git(root: Path, *arguments: str) -> str:
    """Return the output of git for that folder, even if the environment names another."""
    environment = {key: value for key, value in os.environ.items() if not key.startswith("GIT_")}
    result = subprocess.run(
        ["git", "--no-optional-locks", "-c", "core.fsmonitor=false", *arguments],
        cwd=root,
        env=environment | {"LC_ALL": "C"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        check=True,
        timeout=GIT_TIMEOUT,
    )
    return result.stdout.strip()


@functools.cache
def _processor() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return platform.processor()
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.processor()
