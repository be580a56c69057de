"""The launch sizes of the Triton kernels, which follow fixed rules instead of an autotuner.

A *program* is Triton's name for a thread block. It works on one *range* of columns at a time, for
all rows, or for one *part* of them if the matrix is tall. Each constant can be changed on its own,
to compare two values on a device.
"""

from __future__ import annotations

import functools
import sys
from typing import NamedTuple

import torch

from teleport_kernels.tensors import accumulation_dtype

VECTOR_BYTES = 16
"""The size in bytes of the widest load or store of one GPU thread."""
CACHE_BYTES = 192 * 1024
"""The cache of a GPU's multiprocessor in bytes, into which the columns being mixed must fit: 192
KiB on A100, 256 KiB on H100.
"""
PROGRAMS = 4
"""The largest number of thread blocks on a multiprocessor. With several, some mix while others wait
for memory.
"""
THREADS = 128
"""The threads in a thread block, if the most blocks fit on a multiprocessor: 4 warps of 32, or on
AMD 2 of 64.
"""

WARP = 64 if torch.version.hip else 32
"""The number of GPU threads in a warp, which execute in lockstep."""
FEWEST = 64
"""The smallest number of threads in a thread block that reads rows more than once."""
REGISTERS = 128
"""The largest number of registers per thread. With this limit, the assembler issues the loads of a
thread together.
"""

BLOCK_REGISTERS = 2**16
"""The registers that the threads of a thread block share, on every NVIDIA GPU since sm_70."""

STEPPING = 255
"""The largest number of registers per thread if the SGD step is taken while rows are read, which
needs three loads for each row.

Only half as many thread blocks then fit on a multiprocessor.
"""

STREAMED = 8
"""The rows that a thread reads at once if each row is read only once; up to 16 without a step."""

ACCESSES = 2
"""How many of its widest loads a thread makes for each neighbour; half as many if registers are
short.
"""

NARROWEST = 128
"""The smallest width in bytes of the range of columns that a thread block mixes, so that it fills
whole cache lines.
"""
WIDEST = 1024
"""The largest number of columns that a thread block mixes at a time."""
TALL = 1024
"""The rows from which a second launch pays off, if that lets all multiprocessors work."""
TILE_ROW_BYTES = 512
"""The bytes of each row of a tile that is mixed on the chip, in the accumulation dtype."""
TILE_THREAD_BYTES = 32
"""The bytes of such a tile that one thread holds. With twice as many, registers spill."""
ONCE = "evict_first"
"""Triton's cache policy for data that is read only once, so that it does not evict the scratch
buffer.
"""


class Configuration(NamedTuple):
    """The sizes that a kernel is compiled for."""

    block: int
    """The number of columns that a thread block mixes at a time."""
    rows: int
    """The number of distinct result rows that a thread block computes at once."""
    step_rows: int
    """The number of rows whose SGD steps a thread block takes at once."""

    threads: int
    """The number of threads in a thread block."""
    programs: int
    """The number of thread blocks on a multiprocessor."""


def configuration(
    k: int,
    n_runs: int,
    width: int,
    dtype: torch.dtype,
    device: torch.device,
    *,
    staged: bool = False,
    streamed: bool = False,
    stepping: bool = False,
    unroll: int = 4,
    parts: int = 1,
) -> Configuration:
    """Choose the sizes of a kernel that reads neighbours from memory.

    Args:
        k: The number of rows that a thread block mixes.
        n_runs: The number of distinct ones among them (`Mixing.runs`).
        width: The number of columns.
        dtype: The dtype of the rows.
        device: The device, for its number of multiprocessors and its cache.
        staged: Whether rows go through a scratch buffer before they are mixed.
        streamed: Whether each row is read only once, so that no cache is needed.
        stepping: Whether rows take their SGD step as they are read.
        unroll: The number of neighbours that are read at once.
        parts: The number of parts, each of at most k rows, into which the matrix is divided.

    Returns:
        The sizes to compile the kernel for.
    """
    itemsize = accumulation_dtype(dtype).itemsize
    # When streaming, a thread block is a single warp. It computes one distinct row of the result,
    # or several if they have few neighbours.
    if streamed:
        rows = min(max(1, floor(STREAMED // unroll)), power_of_2(n_runs))
        n_programs = PROGRAMS * THREADS // WARP // (2 if stepping else 1)
        return Configuration(WARP * VECTOR_BYTES // itemsize, rows, rows, WARP, n_programs)
    narrowest = NARROWEST // itemsize
    column_bytes = max(1, k) * itemsize
    cache = CACHE_BYTES
    if staged:
        # The scratch is written through to the second-level cache. It gets half of that, and the
        # rows that stream past it the rest.
        share = second_level_bytes(device) // multiprocessors(device)
        cache = min(cache, share // 2)
        if column_bytes * narrowest // 2 < share <= column_bytes * narrowest:
            narrowest //= 2  # half a line of the cache is better than a scratch that exceeds it
    block = min(WIDEST, max(narrowest, floor(cache // PROGRAMS // column_bytes)))
    while block > narrowest and (
        block >= 2 * width or parts * -(-width // block) < multiprocessors(device)
    ):
        block //= 2
    ranges_in_cache = max(1, cache // (column_bytes * block))
    threads = THREADS * PROGRAMS // floor(min(PROGRAMS, ranges_in_cache))
    values_per_thread = ACCESSES * VECTOR_BYTES // (itemsize if staged else dtype.itemsize)
    step_values = ACCESSES * VECTOR_BYTES // itemsize
    # On short rows, threads would mostly wait. NVIDIA's registers suffice for twice as many values
    # if there are few neighbours, and if values are loaded in pairs.
    if parts > 1 and width <= block and unroll <= 3 and width % 2 == 0 and WARP == 32:
        values_per_thread = step_values = 2 * step_values
    elif unroll == 1:  # otherwise too few loads would overlap
        values_per_thread *= 2
    elif (
        unroll * itemsize > 28 and values_per_thread * itemsize > VECTOR_BYTES
    ):  # 7 neighbours in float32
        values_per_thread //= 2
    while threads > FEWEST and values_per_thread * threads > 2 * block * power_of_2(max(1, n_runs)):
        threads //= 2  # the tile is too small to keep so many threads busy
    rows = max(1, values_per_thread * threads // block)
    step_rows = max(1, step_values * threads // block)
    return Configuration(
        block, rows, step_rows, threads, min(ranges_in_cache, PROGRAMS * THREADS // threads)
    )


def on_chip(rows: int, width: int, dtype: torch.dtype) -> Configuration:
    """Choose the sizes of the kernel that mixes on the chip.

    Args:
        rows: The number of rows of a tile, a power of two.
        width: The number of columns.
        dtype: The dtype of the rows.

    Returns:
        The sizes to compile the kernel for. No two threads share a value of the tile.
    """
    itemsize = accumulation_dtype(dtype).itemsize
    widest = max(TILE_ROW_BYTES, THREADS * TILE_THREAD_BYTES // rows) // itemsize
    block = max(WARP, min(widest, power_of_2(width)))
    threads = max(WARP, rows * block * itemsize // TILE_THREAD_BYTES)
    return Configuration(block, rows, rows, threads, BLOCK_REGISTERS // REGISTERS // threads)


def programs(c: Configuration, width: int, device: torch.device, parts: int = 1) -> int:
    """Count the thread blocks (Triton's "programs") to launch.

    Args:
        c: The sizes of the kernel.
        width: The number of columns.
        device: The device, for its number of multiprocessors.
        parts: The number of parts into which the rows are divided.

    Returns:
        One for each range of columns of each part, but no more than run at once.
    """
    return min(c.programs * multiprocessors(device), parts * -(-width // c.block))


def wants_parts(c: Configuration, width: int, device: torch.device, *, staged: bool) -> bool:
    """Tell whether to divide the rows, as well as the columns.

    Args:
        c: The sizes of the kernel if a thread block mixes all rows.
        width: The number of columns.
        device: The device, for its number of multiprocessors.
        staged: Whether rows go through a scratch buffer before they are mixed.

    Returns:
        True if the columns are too few to occupy the device, or if the scratch buffer of all rows
        leaves room for few thread blocks.
    """
    is_idle = programs(c, width, device) < c.programs * multiprocessors(device)
    return is_idle or (staged and c.programs < PROGRAMS)


def wants_two_launches(k: int, count: int, device: torch.device) -> bool:
    """Tell whether rows that cannot be divided should take their steps in a launch of their own.

    Each value is then written and read once more, but all multiprocessors work.

    Args:
        k: The number of rows that a thread block would mix.
        count: The number of thread blocks that one launch would have.
        device: The device, for its number of multiprocessors.

    Returns:
        True if the rows are many, and more than half of the device would be idle.
    """
    return k >= TALL and 2 * count < multiprocessors(device)


def scratch_bytes(k: int, width: int, dtype: torch.dtype, device: torch.device) -> int:
    """Estimate the temporary memory of a mix.

    Args:
        k: The number of rows that are mixed.
        width: The number of columns.
        dtype: The dtype of the rows.
        device: The device, for its number of multiprocessors.

    Returns:
        The bytes of the scratch buffers of all programs.
    """
    c = configuration(k, k, width, dtype, device, staged=True)
    return programs(c, width, device) * k * c.block * accumulation_dtype(dtype).itemsize


def consensus_threads(groups: int, width: int, itemsize: int, device: torch.device) -> int:
    """Choose the number of threads in a block of `consensus_kernel` or `differences_kernel`.

    Each thread handles `VECTOR_BYTES` of columns.

    Args:
        groups: The number of groups; for `differences_kernel`, of rows.
        width: The number of columns.
        itemsize: The bytes of one value.
        device: The device, for its number of multiprocessors.

    Returns:
        `THREADS`, or fewer if there would otherwise be too few programs for all multiprocessors.
    """
    threads = THREADS
    vectors = -(-width * itemsize // VECTOR_BYTES)
    while threads > FEWEST and groups * -(-vectors // threads) < multiprocessors(device):
        threads //= 2
    return threads


def power_of_2(n: int) -> int:
    """Return the next power of two, n itself if it is one."""
    return 1 << (n - 1).bit_length()


def floor(n: int) -> int:
    """Return the largest power of two up to n, 0 for 0."""
    return 1 << n.bit_length() >> 1


@functools.cache
def multiprocessors(device: torch.device) -> int:
    """Return the number of multiprocessors of a GPU, or 1 if there is none."""
    if device.type == "cpu" or not torch.cuda.is_available():
        return 1
    count: int = torch.cuda.get_device_properties(device).multi_processor_count
    return count


@functools.cache
def second_level_bytes(device: torch.device) -> int:
    """Return the size of the cache that all multiprocessors of a GPU share; no limit if unknown."""
    if device.type == "cpu" or not torch.cuda.is_available():
        return sys.maxsize
    return getattr(torch.cuda.get_device_properties(device), "L2_cache_size", 0) or sys.maxsize
