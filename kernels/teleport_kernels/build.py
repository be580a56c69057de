"""Compiles the C++ libraries when the package is installed, and loads them.

`kernels/hatch_build.py` compiles them for a wheel, and in place for an editable install; they are
next to their sources. On x86-64 there is a library for each level of processors, and `load` chooses
the right one, so that one environment works on different machines. If a library cannot be compiled,
the reason is kept in its place, since installers hide the output of a build.

This module needs neither torch nor NumPy to compile.
"""

from __future__ import annotations

import contextlib
import ctypes
import hashlib
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

FLAGS = ("-O3", "-pthread", "-std=c++17", "-shared", "-fPIC")

WINDOWS = "win32"
WINDOWS_FLAGS = (
    "-static",  # users of a wheel do not have the libraries of MinGW
    "-Wl,--export-all-symbols",
    # GCC for Windows stores registers of 32 and 64 bytes on a stack that is only aligned to 16
    "-Wa,-muse-unaligned-vector-move",
)
"""Further flags for MinGW-w64."""

FAILED = ".failed"
"""The suffix of the file in which the compiler's error is saved if a library fails to compile."""

CSRC = Path(__file__).with_name("csrc")
HEADERS = (CSRC / "parallel.hpp", CSRC / "scratch.hpp", CSRC / "mixing.hpp")
"""The C++ headers that other packages' libraries may include, for the thread pool and for mixing.
"""

LEVELS = {"AVX2": "x86-64-v3", "AVX512": "x86-64-v4"}
"""The x86-64 instruction set levels (AVX2, AVX-512) for which a library is compiled, by torch's
names for them. Older processors use torch instead.
"""

TYPES = {
    "int64_t": ctypes.c_int64,
    "int32_t": ctypes.c_int32,
    "float": ctypes.c_float,
    "double": ctypes.c_double,
}
"""The ctypes type for each C++ type that a struct's field may have, except pointers."""

ANY = "any"
"""The name of the instruction set level for processors other than x86-64, such as ARM64."""


@dataclass(frozen=True)
class Library:
    """A shared library that is compiled from one C++ file."""

    source: Path
    """The C++ file."""

    flags: tuple[str, ...] = ()
    """Compiler flags in addition to `FLAGS`."""

    includes: tuple[Path, ...] = ()
    """The headers that the source includes. If one changes, the library is compiled again."""

    optional: tuple[str, ...] = ()
    """Flags that not every compiler supports. If it fails with them, it runs again without."""

    def path(self, level: str, system: str = sys.platform) -> Path:
        """Return the library's path for an instruction set level and an operating system.

        The name contains a hash of the sources.
        """
        content = hashlib.sha256(repr((_flags(system), self.flags, self.optional)).encode())
        for path in (self.source, *self.includes):
            content.update(path.read_bytes())
        suffix = ".dll" if system == WINDOWS else ".so"
        name = f"{self.source.stem}-{level}-{content.hexdigest()[:12]}{suffix}"
        return self.source.with_name(name)

    def load(self) -> ctypes.CDLL:
        """Load the library for this processor.

        Raises:
            OSError: If there is none. The message has the reason and a remedy.
        """
        path = self.path(level())
        if not path.is_file():
            raise FileNotFoundError(self._why_missing(path))
        return ctypes.CDLL(str(path))

    def _why_missing(self, path: Path) -> str:
        """Return why there is no library at this path, and what to do."""
        if level() not in _levels():
            return "the C++ needs a processor with AVX2, which torch does not find here"
        if path.with_suffix(FAILED).is_file():
            reason = path.with_suffix(FAILED).read_text("utf-8")
            return f"{reason}\n{remedy()}"
        if any(path.parent.glob(f"{self.source.stem}-{level()}-*{path.suffix}")):
            return f"{self.source.name} has changed since it was compiled: run {_compile_command()}"
        return f"{self.source.name} has not been compiled: run {_compile_command()}"

    def identity(self) -> str:
        """Return the name of the library that `load` returns, with a hash of its content."""
        path = self.path(level())
        return f"{path.stem}-{hashlib.sha256(path.read_bytes()).hexdigest()[:12]}"

    def structures(self, *names: str) -> list[type[ctypes.Structure]]:
        """Parse structs of the C++ sources into ctypes structures with the same fields.

        In the sources, each field must be on a line that begins with four spaces and its type.

        Args:
            *names: The names of the structs. One that is a field of another must come first.

        Returns:
            A ctypes class for each name.
        """
        text = "\n".join(path.read_text("utf-8") for path in (*self.includes, self.source))
        ctypes_by_name: dict[str, Any] = dict(TYPES)
        for name in names:
            body = re.findall(rf"^struct {name} {{\n(.*?)^}};", text, re.DOTALL | re.MULTILINE)[0]
            fields = []
            for kind, declared in re.findall(r"^ {4}(?:const )?(\w+)([^;{]+);", body, re.MULTILINE):
                # A line may declare several fields. Of a function pointer, `(*name)(arguments)`,
                # only the name counts.
                for declarator in declared.partition(")(")[0].split(","):
                    field_type = ctypes.c_void_p if "*" in declarator else ctypes_by_name[kind]
                    fields.append((declarator.strip(" *("), field_type))
            ctypes_by_name[name] = type(name, (ctypes.Structure,), {"_fields_": fields})
        return [ctypes_by_name[name] for name in names]

    def compile(self, level: str, system: str = sys.platform) -> Path:
        """Compile the library, unless it exists, and remove libraries of other sources.

        Args:
            level: A value of `LEVELS`, or `ANY`.
            system: The system that the compiler builds for, as in `sys.platform`.

        Returns:
            The path of the library.

        Raises:
            OSError: If there is no compiler, or the folder cannot be written.
            subprocess.CalledProcessError: If the compiler fails.
        """
        path = self.path(level, system)
        if path.is_file():
            return path
        any_sources = f"{self.source.stem}-{level}-*"
        for old in path.parent.glob(any_sources + FAILED):
            old.unlink(missing_ok=True)
        with tempfile.TemporaryDirectory(dir=path.parent) as folder:
            built = Path(folder, path.name)
            try:
                self._run_compiler(level, system, built)
            except (OSError, subprocess.CalledProcessError) as error:
                path.with_suffix(FAILED).write_text(describe_failure(error), "utf-8")
                raise
            for old in path.parent.glob(any_sources + path.suffix):
                with contextlib.suppress(OSError):  # Windows keeps a library that is in use
                    old.unlink()
            built.replace(path)
        return path

    def _run_compiler(self, level: str, system: str, output: Path) -> None:
        """Compile with the optional flags, and without them if that fails."""
        folders = sorted({f"-I{include.parent}" for include in self.includes})
        march = [] if level == ANY else [f"-march={level}"]
        command = [*_compiler(), *_flags(system), *march, *self.flags, *folders, str(self.source)]
        for optional in (self.optional, ()):
            process = subprocess.run(
                [*command, *optional, "-o", str(output)],
                capture_output=True,
                text=True,
                errors="replace",
                check=False,
            )
            if not process.returncode:
                return
        process.check_returncode()


MIX = Library(
    CSRC / "cpu_mix.cpp",
    ("-ffp-contract=off",),
    includes=tuple(sorted(CSRC.glob("*.hpp"))),
    optional=("-DTK_HALF",),  # not every compiler has _Float16
)
"""The mixing kernels."""


def compile_all(libraries: Iterable[Library], *, only_here: bool = False) -> list[Path]:
    """Compile libraries in parallel, for each instruction set level of this architecture.

    Args:
        libraries: The libraries.
        only_here: Whether to compile only for the levels that this processor runs.

    Returns:
        The paths of the compiled files.

    Raises:
        OSError: If there is no compiler, or a folder cannot be written.
        subprocess.CalledProcessError: If the compiler fails. The others are compiled first.
    """
    levels = _levels_here() if only_here else _levels()
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        jobs = [pool.submit(library.compile, level) for library in libraries for level in levels]
    return [job.result() for job in jobs]


def describe_failure(error: OSError | subprocess.CalledProcessError) -> str:
    """Return the reason of a failed compilation, with the compiler's first errors."""
    if isinstance(error, OSError):
        return str(error)
    lines = (error.stderr or "").strip().splitlines()
    errors = [line for line in lines if "error" in line.lower()] or lines
    details = "".join(f"\n  {line:.400}" for line in errors[:3])
    return f"{error.cmd[0]} could not compile the C++ (exit code {error.returncode}){details}"


def remedy() -> str:
    """Return what to do after a failed compilation on this system."""
    compiler = {
        WINDOWS: "Install g++ of MinGW-w64 and add its folder to PATH",
        "darwin": "Install Apple's compiler (xcode-select --install)",
    }.get(sys.platform, "Install g++ 11 or newer, or clang++")
    return f"{compiler}, or name a working compiler in CXX; then run {_compile_command()}"


def _compile_command() -> str:
    """Return the command that compiles in place; installing again would reuse the failed build."""
    python = f'"{sys.executable}"' if " " in sys.executable else sys.executable
    return f"{python} -m teleport_kernels.compile"


def _flags(system: str) -> tuple[str, ...]:
    return (*FLAGS, *WINDOWS_FLAGS) if system == WINDOWS else FLAGS


def _levels() -> tuple[str, ...]:
    """Return the instruction set levels for which libraries are compiled on this architecture."""
    x86 = platform.machine().lower() in ("x86_64", "amd64")
    return tuple(LEVELS.values()) if x86 else (ANY,)


def _levels_here() -> tuple[str, ...]:
    """Ask the compiler which levels this processor runs. Return all if it cannot tell."""
    if _levels() == (ANY,) or "ATEN_CPU_CAPABILITY" in os.environ:
        return _levels()
    try:
        command = [*_compiler(), "-march=native", "-dM", "-E", "-x", "c++", "-"]
        macros = subprocess.run(command, input=b"", capture_output=True, check=True).stdout
    except OSError, subprocess.CalledProcessError:
        return _levels()
    is_wide = all(b"__AVX512%s__" % part in macros for part in (b"VL", b"BW", b"DQ"))
    # With AVX-512, small batches take the layers for AVX2.
    return _levels() if is_wide else (LEVELS["AVX2"],)


def _compiler() -> list[str]:
    """Return CXX with its arguments, or else g++ or clang++; raise FileNotFoundError if none."""
    setting = os.environ.get("CXX", "").strip()
    if setting and shutil.which(setting):  # a path, which may have spaces
        return [setting]
    if os.name == "nt":  # backslashes separate folders
        setting = setting.replace("\\", "/")
    if command := shlex.split(setting):
        if not shutil.which(command[0]):
            raise FileNotFoundError(f"CXX names the compiler {command[0]}, which was not found")
        return command
    for name in ("g++", "clang++"):
        if path := shutil.which(name):
            return [path]
    raise FileNotFoundError("no C++ compiler was found: no g++ or clang++, and CXX is not set")


def level() -> str:
    """Return the best instruction set level that this processor supports."""
    from torch.backends.cpu import get_cpu_capability

    return LEVELS.get(get_cpu_capability(), ANY)


def check_sizes(sizes: Any, *mirrors: type[ctypes.Structure]) -> None:
    """Check that structures have the same sizes in Python and C++.

    Args:
        sizes: A C function without arguments that returns their sizes, as an array of int64.
        *mirrors: The ctypes structures, in the same order.

    Raises:
        ImportError: If a size differs.
    """
    sizes.restype = ctypes.POINTER(ctypes.c_int64)
    for mirror, expected in zip(mirrors, sizes(), strict=False):
        if ctypes.sizeof(mirror) != expected:
            raise ImportError(
                f"{mirror.__name__} has {ctypes.sizeof(mirror)} bytes in Python and {expected} in "
                "C++: give both the same fields"
            )
