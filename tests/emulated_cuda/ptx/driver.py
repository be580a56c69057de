"""Connects Triton's real compiler and launcher, through driver.c, with the machine."""

from __future__ import annotations

import ctypes
import os
import re
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from emulated_cuda import build
from emulated_cuda.device import limits, memory
from emulated_cuda.ptx.machine import Kernel, error_message

LAUNCH_FAILED = 719
"""CUDA's error code."""

kernels: dict[int, Kernel] = {}
"""The kernels that Triton has loaded, by the number that it knows as their handle."""
registers: dict[int, int] = {}
"""The registers of a thread, for the kernels whose threads are enough to exhaust them."""


def install() -> None:
    """Translate each kernel when Triton loads it, and receive its launches."""
    from triton.compiler import CompiledKernel

    _remember_hash_of_triton()
    library = build.driver_library()
    load = CompiledKernel._init_handles

    def translate_and_load(compiled: CompiledKernel) -> None:
        if compiled.module is None:  # the driver itself only sees the assembled code
            handle = len(kernels) + 1
            kernels[handle] = Kernel(compiled.asm["ptx"])
            if 256 * kernels[handle].entry.threads > limits.REGISTERS:
                registers[handle] = _count_registers(compiled.asm["cubin"])
            ctypes.c_uint64.in_dll(library, "loading_kernel").value = handle
        load(compiled)

    CompiledKernel._init_handles = translate_and_load
    for name, callback in (("launch_kernel", _launch), ("is_device_memory", _is_device_memory)):
        ctypes.c_void_p.in_dll(library, name).value = ctypes.cast(callback, ctypes.c_void_p).value


def _count_registers(machine_code: bytes) -> int:
    """Return the registers that ptxas has given each thread."""
    from triton import knobs

    with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
        file.write(machine_code)
        file.flush()
        command = [knobs.nvidia.cuobjdump.path, "--dump-resource-usage", file.name]
        return int(re.findall(r"REG:(\d+)", subprocess.check_output(command, text=True))[0])


def _remember_hash_of_triton() -> None:
    """Save each process the seconds in which Triton hashes its own files for its cache."""
    import triton
    from triton.runtime import cache

    installed_at = Path(triton.__file__).stat().st_mtime_ns
    file = build.CACHE / f"hash-of-triton-{triton.__version__}-{installed_at}.txt"
    if not file.exists():
        unfinished = file.with_suffix(f".{os.getpid()}")
        unfinished.write_text(cache.triton_key())
        unfinished.replace(file)
    cache.triton_key = file.read_text


@ctypes.CFUNCTYPE(
    ctypes.c_int, ctypes.POINTER(ctypes.c_uint), ctypes.c_uint64, ctypes.POINTER(ctypes.c_void_p)
)
def _launch(configuration: Any, handle: int, pointers: Any) -> int:
    """Stand for cuLaunchKernelEx, whose configuration begins with seven integers."""
    kernel = kernels[handle]
    grid, block, shared_bytes = configuration[:3], configuration[3:6], configuration[6]
    sizes = kernel.entry.parameters.values()
    parameters = [
        int.from_bytes(ctypes.string_at(pointers[i], size), "little")
        for i, size in enumerate(sizes)
    ]
    try:
        limits.check_grid(*grid)
        limits.check_block(block[0], registers.get(handle, 0), shared_bytes)
        assert grid[1:] == [1, 1], "only grids of one dimension are emulated"
        assert block == [kernel.entry.threads, 1, 1], "the kernel requires other threads"
        kernel.launch(parameters, grid[0], shared_bytes)
    except Exception as error:  # an exception cannot pass through C
        error_message().value = str(error).encode()[: len(error_message()) - 1]
        return LAUNCH_FAILED
    return 0


@ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_uint64)
def _is_device_memory(address: int) -> bool:
    return memory.find_block(address) is not None
