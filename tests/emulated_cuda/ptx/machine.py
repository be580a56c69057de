"""Runs the PTX of a kernel on the machine of machine.c."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence

from emulated_cuda import build
from emulated_cuda.device import graphs, memory
from emulated_cuda.ptx.parser import parse
from emulated_cuda.ptx.translator import Translator

MAX_THREADS = 1024
MAX_SHARED_BYTES = 2**16
MAX_BLOCKS = 32
C_FLAGS = ("-O0", "-w", "-fwrapv", "-ffp-contract=off")
"""Compiling takes longer than running. Integers wrap around, and each operation rounds."""


class Launch(ctypes.Structure):
    """As `Launch` in machine.c."""

    _fields_ = (
        *((name, ctypes.c_void_p) for name in ("kernel", "parameters", "blocks")),
        *((name, ctypes.c_int) for name in ("n_blocks", "n_registers", "programs", "threads")),
        ("shared_bytes", ctypes.c_int),
    )


def error_message() -> ctypes.Array[ctypes.c_char]:
    """Return the buffer with the last fault, which Triton also reads."""
    return (ctypes.c_char * 400).in_dll(build.driver_library(), "error_message")


class Kernel:
    """A kernel that is loaded on the current device."""

    def __init__(self, ptx: str) -> None:
        self.entry = parse(ptx)
        self.device = graphs.device_index()
        translator = Translator(self.entry)
        path = build.compile_library(translator.source(), "kernel.so", "gcc", *C_FLAGS)
        build.driver_library()  # which has the functions that the kernel calls
        self._function = ctypes.cast(ctypes.CDLL(str(path)).run_thread, ctypes.c_void_p)
        self._n_registers = len(translator.registers)

    def launch(self, parameters: Sequence[int], programs: int, shared_bytes: int = 0) -> None:
        """Run the kernel, and record it if a graph is being captured.

        Args:
            parameters: The bits of each parameter. The kernel may use the blocks of memory that
                they point into, and no others.
            programs: The number of programs (thread blocks).
            shared_bytes: The shared memory of each program.

        Raises:
            RuntimeError: For an invalid launch, a bad address, a race or a diverging barrier.
        """
        blocks = set(filter(None, map(memory.find_block, parameters)))
        fits = self.entry.threads <= MAX_THREADS and shared_bytes <= MAX_SHARED_BYTES
        if not (fits and 0 < programs < 2**31 and len(blocks) <= MAX_BLOCKS):
            raise RuntimeError("invalid configuration of a launch")
        if self.device != graphs.device_index():
            raise RuntimeError(f"the kernel was loaded on device {self.device}")
        if not all(block.live and block.device == self.device for block in blocks):
            raise RuntimeError("an argument points to freed memory, or to another device")
        bounds = [number for block in blocks for number in (block.base, block.size)]

        def run() -> None:
            graphs.counts["triton launches"] += 1
            arrays = [(ctypes.c_uint64 * len(values))(*values) for values in (parameters, bounds)]
            sizes = len(blocks), self._n_registers, programs, self.entry.threads, shared_bytes
            launch = Launch(self._function, *map(ctypes.addressof, arrays), *sizes)
            if build.driver_library().run_launch(ctypes.byref(launch)):
                raise RuntimeError(error_message().value.decode())

        bases = [block.base for block in blocks]
        graphs.launch(run, self.device, used=bases, written=bases)
