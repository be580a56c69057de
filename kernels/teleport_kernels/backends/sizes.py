"""The launch sizes of the Triton kernels, which follow fixed rules, not a tuner.

Each named choice can be changed separately, to compare two values on a device.
"""

from __future__ import annotations

import functools
from typing import NamedTuple

import torch

from teleport_kernels.tensors import accumulation_dtype

VECTOR_BYTES = 16
"""Bytes of the widest access of one thread."""
CACHE_BYTES = 192 * 1024
"""Bytes that a multiprocessor's cache has for ranges: 192 KiB on A100, 256 KiB on H100."""
PROGRAMS = 4
"""Maximum number of programs on a multiprocessor: while one waits for its steps, others mix."""
THREADS = 128
"""Threads of a program, given the number of programs: 4 warps of 32, or 2 of an AMD device's 64."""
WARP = 64 if torch.version.hip else 32
"""Threads that run together."""
FEWEST = 64
"""Least number of threads of a program that reads rows more than once."""
REGISTERS = 128
"""Registers of a thread. With this limit, the assembler keeps loads together."""
STEPPING = 255
"""The limit if rows take their steps when they are read, by three loads each. Half as many programs
fit."""
STREAMED = 8
"""Rows that a thread reads at once if each is read once. Without steps, up to 16 neighbours."""
ACCESSES = 2
"""Widest accesses of a thread for each neighbour; half if registers do not suffice."""
NARROWEST = 128
"""Least size of a range in bytes, so that it fills whole cache lines."""
WIDEST = 1024
"""Maximum number of columns in a range."""
ONCE = "evict_first"
"""Cache policy for data that is not read again, so that the scratch stays cached."""


class Configuration(NamedTuple):
    """The sizes that a kernel is compiled for."""

    block: int
    """Columns of a range."""
    rows: int
    """Distinct rows of the result that a program works on at once."""
    step_rows: int
    """Rows whose local steps it makes at once."""
    threads: int
    """Threads of a program."""
    programs: int
    """Programs on a multiprocessor."""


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
) -> Configuration:
    """Return the sizes for (k, width) values with n_runs distinct rows. staged: rows go through the
    scratch. streamed: each row is read once, which needs no cache. stepping: rows take a local step
    when they are read. unroll: neighbours that are read at once.
    """
    itemsize = accumulation_dtype(dtype).itemsize
    if streamed:  # a program is a warp, and has one distinct row, or several with few neighbours
        rows = min(max(1, floor(STREAMED // unroll)), power_of_2(n_runs))
        fit = PROGRAMS * THREADS // WARP // (2 if stepping else 1)
        return Configuration(WARP * VECTOR_BYTES // itemsize, rows, rows, WARP, fit)
    narrowest, row = NARROWEST // itemsize, max(1, k) * itemsize
    block = min(WIDEST, max(narrowest, floor(CACHE_BYTES // PROGRAMS // row)))
    while -(-width // block) < multiprocessors(device) and block > narrowest:
        block //= 2
    room = max(1, CACHE_BYTES // (row * block))
    threads = THREADS * PROGRAMS // floor(min(PROGRAMS, room))
    values = ACCESSES * VECTOR_BYTES // (itemsize if staged else dtype.itemsize)
    if unroll == 1:  # otherwise too few loads would overlap
        values *= 2
    elif unroll * itemsize > 28 and values * itemsize > VECTOR_BYTES:  # 7 neighbours in float32
        values //= 2
    while threads > FEWEST and values * threads > 2 * block * power_of_2(max(1, n_runs)):
        threads //= 2  # one for each widest access
    rows = max(1, values * threads // block)
    step_rows = max(1, ACCESSES * VECTOR_BYTES // itemsize * threads // block)
    return Configuration(block, rows, step_rows, threads, min(room, PROGRAMS * THREADS // threads))


def programs(c: Configuration, width: int, device: torch.device) -> int:
    """Return the number of programs that share these columns."""
    return min(c.programs * multiprocessors(device), -(-width // c.block))


def scratch_bytes(k: int, width: int, dtype: torch.dtype, device: torch.device) -> int:
    """Return the memory that a mix of (k, width) values needs at most, besides its tensors."""
    c = configuration(k, k, width, dtype, device, staged=True)
    return programs(c, width, device) * k * c.block * accumulation_dtype(dtype).itemsize


def consensus_threads(groups: int, width: int, itemsize: int, device: torch.device) -> int:
    """Return the number of threads in a program of `consensus_kernel`, each with one widest access
    of columns: fewer if there would otherwise be too few programs for all multiprocessors. For
    `differences_kernel`, each row is a group."""
    threads, vectors = THREADS, -(-width * itemsize // VECTOR_BYTES)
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
    """Return the number of multiprocessors of a device; 1 in the interpreter or without a
    device."""
    if device.type == "cpu" or not torch.cuda.is_available():
        return 1
    count: int = torch.cuda.get_device_properties(device).multi_processor_count
    return count
