"""Shared libraries from C++, compiled when the package is installed.

`kernels/hatch_build.py` compiles them for a wheel, and in place for an editable install; they are
next to their sources. On x86-64 there is a library for each level of processors, and `load` chooses
the right one, so that one environment works on different machines.

This module needs neither torch nor NumPy to compile.
"""

from __future__ import annotations

import ctypes
import hashlib
import os
import platform
import re
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

FLAGS = ("-O3", "-pthread", "-std=c++17", "-shared", "-fPIC")

CSRC = Path(__file__).with_name("csrc")
HEADERS = (CSRC / "parallel.hpp", CSRC / "scratch.hpp", CSRC / "mixing.hpp")
"""Headers that other libraries include: threads, their memory, and mixing between their loops."""

LEVELS = {"AVX2": "x86-64-v3", "AVX512": "x86-64-v4"}
"""The levels of x86-64 by the names that torch has for them; older processors run torch."""

TYPES = {
    "int64_t": ctypes.c_int64,
    "int32_t": ctypes.c_int32,
    "float": ctypes.c_float,
    "double": ctypes.c_double,
}
"""Types of fields in C++, except pointers."""

ANY = "any"
"""The level of all other processors, such as ARM64."""


@dataclass(frozen=True)
class Library:
    """A shared library from one C++ file.

    includes: the files that the source includes. optional: flags that not every compiler supports.
    """

    source: Path
    flags: tuple[str, ...] = ()
    includes: tuple[Path, ...] = ()
    optional: tuple[str, ...] = ()

    def path(self, level: str) -> Path:
        """Return the path of the library for a level; it changes with the sources."""
        content = hashlib.sha256(repr((FLAGS, self.flags, self.optional)).encode())
        for path in (self.source, *self.includes):
            content.update(path.read_bytes())
        return self.source.with_name(f"{self.source.stem}-{level}-{content.hexdigest()[:12]}.so")

    def load(self) -> ctypes.CDLL:
        """Load the library for this processor. Raises OSError if there is none."""
        path = self.path(level())
        if not path.is_file():
            others = path.parent.glob(f"{self.source.stem}-{level()}-*.so")
            reason = (
                "its sources changed since" if any(others) else "no C++ compiler was found when"
            )
            raise FileNotFoundError(f"{path.name} is missing: {reason} it was installed")
        return ctypes.CDLL(str(path))

    def identity(self) -> str:
        """Return the name of the library that `load` returns, with a hash of its content."""
        path = self.path(level())
        return f"{path.stem}-{hashlib.sha256(path.read_bytes()).hexdigest()[:12]}"

    def structures(self, *names: str) -> list[type[ctypes.Structure]]:
        """Return ctypes structures with the same fields as those in the sources. A structure that
        is part of another one must be named first. In the sources, each field is on a line that
        begins with four spaces and its type."""
        text = "\n".join(path.read_text("utf-8") for path in (*self.includes, self.source))
        found: dict[str, Any] = dict(TYPES)
        for name in names:
            body = re.findall(rf"^struct {name} {{\n(.*?)^}};", text, re.DOTALL | re.MULTILINE)[0]
            fields = []
            for kind, declared in re.findall(r"^ {4}(?:const )?(\w+)([^;{]+);", body, re.MULTILINE):
                for one in declared.partition(")(")[0].split(","):
                    pointer = ctypes.c_void_p if "*" in one else found[kind]
                    fields.append((one.strip(" *("), pointer))
            found[name] = type(name, (ctypes.Structure,), {"_fields_": fields})
        return [found[name] for name in names]

    def compile(self, level: str) -> Path:
        """Compile the library for a level, unless it exists, and remove libraries of other sources.

        Raises OSError or subprocess.CalledProcessError.
        """
        path = self.path(level)
        if path.is_file():
            return path
        folders = sorted({f"-I{include.parent}" for include in self.includes})
        march = [] if level == ANY else [f"-march={level}"]
        command = [*_compiler(), *FLAGS, *march, *self.flags, *folders, str(self.source)]
        with tempfile.TemporaryDirectory(dir=path.parent) as folder:
            built = Path(folder, path.name)
            for optional in (self.optional, ()):
                done = subprocess.run(
                    [*command, *optional, "-o", str(built)],
                    capture_output=True,
                    text=True,
                    check=False,
                )
                if not done.returncode:
                    break
            done.check_returncode()
            for old in path.parent.glob(f"{self.source.stem}-{level}-*.so"):
                old.unlink()
            built.replace(path)
        return path


MIX = Library(
    CSRC / "cpu_mix.cpp",
    ("-ffp-contract=off",),
    includes=tuple(sorted(CSRC.glob("*.hpp"))),
    optional=("-DTK_HALF",),  # not every compiler has _Float16
)
"""The mixing kernels."""


def compile_all(libraries: Iterable[Library]) -> list[Path]:
    """Compile libraries for all levels of this kind of machine, on all cores; return their
    paths."""
    x86 = platform.machine().lower() in ("x86_64", "amd64")
    levels = tuple(LEVELS.values()) if x86 else (ANY,)
    jobs = [(library, level) for library in libraries for level in levels]
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        return list(pool.map(lambda job: job[0].compile(job[1]), jobs))


def _compiler() -> list[str]:
    """Return CXX with its arguments, g++ or clang++. Raises FileNotFoundError if no compiler is
    found."""
    if named := shlex.split(os.environ.get("CXX", "")):
        return named
    for name in ("g++", "clang++"):
        if path := shutil.which(name):
            return [path]
    raise FileNotFoundError("no g++ or clang++ was found, and CXX is not set")


def level() -> str:
    """Return the level of this processor."""
    from torch.backends.cpu import get_cpu_capability

    return LEVELS.get(get_cpu_capability(), ANY)


def check_sizes(sizes: Any, *mirrors: type[ctypes.Structure]) -> None:
    """Raise ImportError unless the structures have the same sizes in Python and C++.

    sizes: a C function without arguments that returns the sizes as an array of int64, in this
    order.
    """
    sizes.restype = ctypes.POINTER(ctypes.c_int64)
    for mirror, expected in zip(mirrors, sizes(), strict=False):
        if ctypes.sizeof(mirror) != expected:
            raise ImportError(
                f"{mirror.__name__} has {ctypes.sizeof(mirror)} bytes in Python and {expected} in "
                "C++: use both the same fields"
            )
