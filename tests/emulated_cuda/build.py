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


def _compile_with_torch(name: str, *libraries: str) -> Path:
    """Compile device/NAME.cpp to a library that loads these libraries of torch."""
    source = f"// for torch {metadata.version('torch')}\n"
    source += (HERE / "device" / f"{name}.cpp").read_text()
    folder = _torch_folder()
    flags = ["-std=c++20", "-w", f"-I{folder}/include", f"-L{folder}/lib"]
    flags += [f"-Wl,--no-as-needed,-rpath,{folder}/lib", *(f"-l{each}" for each in libraries)]
    return compile_library(source, f"{name}.so", "g++", *flags)


def _torch_folder() -> Path:
    return Path(metadata.distribution("torch").locate_file("torch"))


@functools.cache
def device_library() -> ctypes.PyDLL:
    """Load device/device.cpp, which registers the emulated CUDA with torch's libraries."""
    folder = _torch_folder() / "lib"
    if (folder / "libtorch_cuda.so").exists():
        ctypes.CDLL(folder / "libtorch_cpu.so")  # before, so that it does register its kernels
        ctypes.CDLL(_compile_with_torch("without_kernels", "torch_cuda"))
    path = _compile_with_torch("device", "c10", "torch_cpu", "torch_python")
    return ctypes.PyDLL(path, ctypes.RTLD_GLOBAL)


@functools.cache
def driver_library() -> ctypes.PyDLL:
    """Load ptx/driver.c and ptx/machine.c as libcuda.so.1, and tell Triton to link against it."""
    source = "".join((HERE / "ptx" / name).read_text() for name in ("driver.c", "machine.c"))
    path = compile_library(source, "libcuda.so.1", "gcc", "-O2", "-Wl,-soname,libcuda.so.1")
    if not (for_the_linker := path.with_name("libcuda.so")).exists():
        shutil.copy(path, for_the_linker)
    os.environ["TRITON_LIBCUDA_PATH"] = str(path.parent)
    return ctypes.PyDLL(str(path), ctypes.RTLD_GLOBAL)
