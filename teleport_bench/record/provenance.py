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
from teleport_bench.core.digests import OURS, is_own
from teleport_bench.core.version import installed_version
from teleport_bench.record.corrections import LATEST

GIT_TIMEOUT = 60  # seconds to wait for git, which reads every file, even on a slow disk

CHANGES = ("--porcelain", "--untracked-files=all", "--", "teleport_bench", "kernels", "suites")
"""The arguments of `git status` that list uncommitted changes of the code."""

SOURCES = (".py", ".cpp", ".hpp")  # suffixes of the files in these packages that are code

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
        except OSError, subprocess.SubprocessError:
            pass  # git is missing or does not answer, or there is no commit: use only the version
    return facts | {"sources": _digest(_source_files())[:12], "corrections": LATEST}


def library_versions() -> dict[str, str]:
    """Return the version of each imported library, by a description: "the version of torch"."""
    return {
        f"the version of {name}": str(version)
        for name, module in sys.modules.copy().items()
        if "." not in name and name not in sys.stdlib_module_names and name not in OURS
        if isinstance(module, ModuleType)
        if isinstance(version := vars(module).get("__version__"), str) and not is_own(module)
    }


def _source_files() -> Iterator[Path]:
    """Yield the source files of both packages."""
    for package in (Path(__file__).parents[1], Path(teleport_kernels.__file__).parent):
        yield from (path for path in package.rglob("*") if path.suffix in SOURCES)


def _digest(files: Iterable[Path]) -> str:
    """Return the SHA-256 over the relative names and the contents of files."""
    parts = sorted((path.parent.name, path.name, _content(path)) for path in files)
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()


def _content(path: Path) -> str:
    """Return the SHA-256 of a file."""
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
