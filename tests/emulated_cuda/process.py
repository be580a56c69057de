"""Starts processes that have the emulated device. It cannot be removed from a process again."""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
import sysconfig
from importlib import metadata
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
TORCH = "2.16"
"""The release of torch against whose private headers and functions the emulator is written."""
ACTIVE = "EMULATED_CUDA"
"""An environment variable that is set in all processes with the emulated device."""


def missing_requirement() -> str | None:
    """Return why the emulator cannot run on this machine, or None if it can."""
    if (platform.system(), platform.machine()) != ("Linux", "x86_64"):
        return "the emulator needs Linux on x86-64"
    try:
        torch, triton = metadata.version("torch"), metadata.version("triton")
    except metadata.PackageNotFoundError as error:
        return f"the emulator needs the package {error.name}"
    if not torch.startswith(f"{TORCH}."):
        return f"the emulator needs torch {TORCH}, got {torch}"
    if _release(triton) != (3, 9):
        return f"the emulator knows the PTX of Triton 3.9, got {triton}"
    if not (shutil.which("gcc") and shutil.which("g++")):
        return "the emulator needs gcc and g++"
    if _release(subprocess.check_output(["gcc", "-dumpfullversion"], text=True)) < (12, 0):
        return "the emulator needs gcc 12 or newer, for _Float16"
    if not (Path(sysconfig.get_path("include")) / "Python.h").exists():
        return "Triton's launcher needs the headers of Python (Debian: python3-dev)"
    return None


def _release(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in version.split(".")[:2])


def environment(**variables: str) -> dict[str, str]:
    """Return an environment in which Python, and each Python that it starts, has the device.

    Args:
        **variables: Further variables, such as EMULATED_CUDA_SM="61".
    """
    inherited = dict(os.environ)
    for name in ("CUDA_VISIBLE_DEVICES", "TRITON_INTERPRET"):
        inherited.pop(name, None)
    inherited |= variables
    paths = [str(HERE / "startup"), str(HERE.parent), inherited.get("PYTHONPATH", "")]
    return inherited | {ACTIVE: "1", "PYTHONPATH": os.pathsep.join(filter(None, paths))}


def run(*arguments: str | Path, cwd: Path = ROOT, **variables: str) -> str:
    """Run Python on the emulated device.

    Args:
        *arguments: The arguments of `python`.
        cwd: The working directory.
        **variables: Further environment variables.

    Returns:
        The standard output.

    Raises:
        AssertionError: The process has failed; with the end of its output.
    """
    done = subprocess.run(
        [sys.executable, *map(str, arguments)],
        cwd=cwd,
        env=environment(**variables),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{done.stdout[-8000:]}\n{done.stderr[-4000:]}"
    return done.stdout
