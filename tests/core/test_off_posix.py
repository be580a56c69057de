"""Both packages import on systems without the modules and calls of POSIX."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

IMPORT_ALL = """\
import builtins, importlib, os, pkgutil, sys

import numpy, psutil, pydantic, torch._dynamo  # which may use them on this system

real = builtins.__import__

def without_posix(name, globals=None, *rest, **named):
    importer = (globals or {}).get("__name__", "")
    if importer.startswith("teleport_") and name in POSIX:
        raise ImportError(f"{importer} imports {name}")
    return real(name, globals, *rest, **named)

POSIX = {"fcntl", "grp", "posix", "pwd", "resource", "termios"}
builtins.__import__ = without_posix
for name in ("geteuid", "getuid", "killpg", "sched_getaffinity", "sysconf", "O_NOFOLLOW"):
    delattr(os, name)

count = 0
for package in ("teleport_kernels", "teleport_bench"):
    for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
        if not module.name.endswith(("__main__", "triton_mix", ".triton")):
            importlib.import_module(module.name)
            count += 1
print(count)
"""


def test_every_module_imports_off_posix(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", IMPORT_ALL],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) > 90
