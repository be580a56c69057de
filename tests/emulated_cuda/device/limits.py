"""The limits of a Tesla T4, which the emulator has at every compute capability."""

MEMORY_BYTES = 15 * 10**9
GRID = (2**31 - 1, 65_535, 65_535)
THREADS = 1024
REGISTERS = 65_536
"""Those of all threads of a block together. Each thread gets a multiple of eight."""
SHARED_BYTES = 65_536


def check_grid(*grid: int) -> None:
    """Raise CUDA's error if a grid has too many blocks in one of its dimensions."""
    if any(size > most for size, most in zip(grid, GRID, strict=False)):
        raise RuntimeError(f"CUDA error: invalid configuration argument (a grid of {grid})")


def check_block(threads: int, registers: int, shared_bytes: int) -> None:
    """Raise CUDA's error if a block does not fit on a multiprocessor. registers: of a thread."""
    allocated = -(-registers // 8) * 8 * threads
    if threads > THREADS or allocated > REGISTERS or shared_bytes > SHARED_BYTES:
        raise RuntimeError(
            f"too many resources requested for launch ({threads} threads with {registers} "
            f"registers each, and {shared_bytes} bytes of shared memory)"
        )
