"""Compiles and loads the C and C++ of the emulator. Libraries are cached by their content."""

from __future__ import annotations

import ctypes
import functools
import hashlib
import os
import shutil
import subprocess
from importlib import metadata
from pathlib import Path

HERE = Path(__file__).resolve().parent
CACHE = Path(os.environ.get("EMULATED_CUDA_CACHE") or HERE.parents[1] / "build" / "emulated-cuda")
PATH = os.environ.get("PATH", "")
"""The search path at the start of the process: tests hide the compilers from Triton later."""


def compile_library(source: str, name: str, compiler: str, *flags: str) -> Path:
    """Compile a shared library, unless it is in the cache.

    Args:
        source: The text of the program.
        name: The library's file name.
        compiler: "gcc" for C, "g++" for C++.
        *flags: Further arguments of the compiler.

    Returns:
        The path of the library.
    """
    digest = hashlib.sha256(repr((source, flags)).encode()).hexdigest()[:16]
    library = CACHE / digest / name
    if library.exists():
        return library
    library.parent.mkdir(parents=True, exist_ok=True)
    unfinished = library.with_name(f"{name}.{os.getpid()}")  # several processes may compile it
    language = "c++" if compiler == "g++" else "c"
    program = shutil.which(compiler, path=PATH) or compiler
    command = [program, "-shared", "-fPIC", "-x", language, "-", *flags, "-o", str(unfinished)]
    subprocess.run(command, input=source, text=True, check=True, env=os.environ | {"PATH": PATH})
    return unfinished.replace(library)


@functools.cache
def device_library() -> ctypes.PyDLL:
    """Load device/device.cpp, which registers CUDA with torch's libraries."""
    torch = metadata.distribution("torch")
    folder = torch.locate_file("torch")
    source = f"// for torch {torch.version}\n" + (HERE / "device" / "device.cpp").read_text()
    flags = ["-std=c++20", "-w", f"-I{folder}/include", f"-L{folder}/lib"]
    flags += [f"-Wl,-rpath,{folder}/lib", "-lc10", "-ltorch_cpu", "-ltorch_python"]
    path = compile_library(source, "device.so", "g++", *flags)
    return ctypes.PyDLL(str(path), ctypes.RTLD_GLOBAL)


@functools.cache
def driver_library() -> ctypes.PyDLL:
    """Load ptx/driver.c and ptx/machine.c as libcuda.so.1, and tell Triton to link against it."""
    source = "".join((HERE / "ptx" / name).read_text() for name in ("driver.c", "machine.c"))
    path = compile_library(source, "libcuda.so.1", "gcc", "-O2", "-Wl,-soname,libcuda.so.1")
    if not (for_the_linker := path.with_name("libcuda.so")).exists():
        shutil.copy(path, for_the_linker)
    os.environ["TRITON_LIBCUDA_PATH"] = str(path.parent)
    return ctypes.PyDLL(str(path), ctypes.RTLD_GLOBAL)
