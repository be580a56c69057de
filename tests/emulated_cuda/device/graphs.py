"""Streams and CUDA graphs: a capture records kernels, and a replay runs them on the same addresses.

A real capture runs nothing. Here the CPU's kernels must run to give the shapes of their results, so
all that they wrote is undone when the capture ends.
"""

from __future__ import annotations

import collections
import contextlib
import ctypes
import itertools
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch

from emulated_cuda.device import memory

counts: collections.Counter[str] = collections.Counter()
"""Numbers of "captures", "replays" and "triton launches" so far, for tests."""


class Stream:
    """A stream of a device. Kernels run at once, so there is never anything to wait for."""

    cuda_stream = 0

    def __init__(self, device: Any = None, **_: object) -> None:
        self.device = torch.device("cuda", device_index(device))

    def wait_stream(self, stream: Stream) -> None:
        pass


class Graph:
    """Stands for `torch.cuda.CUDAGraph`."""

    def __init__(self) -> None:
        self.kernels: list[Callable[[], object]] = []
        self.blocks: set[memory.Block] = set()
        """The memory that its kernels use."""
        self.pool_number = 0

    def replay(self) -> None:
        for block in self.blocks:
            if not block.pool and memory.find_block(block.base) != block:
                raise RuntimeError("a graph uses memory that was freed after its capture")
        counts["replays"] += 1
        for kernel in self.kernels:
            kernel()

    def pool(self) -> int:
        return self.pool_number


class Capture:
    """A capture that is under way."""

    def __init__(self, graph: Graph, device: int) -> None:
        self.graph = graph
        self.device = device
        self.failed = False
        self.overwritten: list[tuple[int, bytes]] = []
        """Addresses with their contents before a kernel wrote to them."""
        self.first_serial = memory.last_serial.value + 1

    def undo(self) -> None:
        """Make the memory look as if no kernel had run."""
        for address, content in reversed(self.overwritten):
            ctypes.memmove(address, content, len(content))
        for block in self.graph.blocks:
            if block.pool and block.serial >= self.first_serial:
                ctypes.memset(block.base, 0xFF, block.size)


_capture: Capture | None = None
_pool_numbers = itertools.count(1)
_current_streams: dict[int, Stream] = {}
_waits_are_errors = False


def device_index(device: Any = None) -> int:
    """Return the number of a device as torch's functions take it; the current one for None."""
    return torch.cuda._utils._get_device_index(device, optional=True)


def current_stream(device: Any = None) -> Stream:
    """Stand for `torch.cuda.current_stream`."""
    index = device_index(device)
    return _current_streams.setdefault(index, Stream(index))


def set_stream(stream: Stream) -> None:
    """Stand for `torch.cuda.set_stream`."""
    _current_streams[stream.device.index] = stream


def is_capturing() -> bool:
    """Stand for `torch.cuda.is_current_stream_capturing`."""
    return _capture is not None


def set_sync_debug_mode(mode: str | int) -> None:
    """Stand for `torch.cuda.set_sync_debug_mode`, without its mode "warn"."""
    global _waits_are_errors
    _waits_are_errors = mode in ("error", 2)


def wait_for_device(reason: str) -> None:
    """Note that the host waits for the device.

    Raises:
        RuntimeError: During a capture, which then fails as a whole, or in the debug mode.
    """
    if _capture:
        _capture.failed = True
        raise RuntimeError(
            f"CUDA error: operation not permitted when stream is capturing ({reason})"
        )
    if _waits_are_errors:
        raise RuntimeError(f"called a synchronizing CUDA operation ({reason})")


def launch[Result](
    kernel: Callable[[], Result], device: int, used: Iterable[int], written: Iterable[int]
) -> Result:
    """Run a kernel, and record it if a graph is being captured on its device.

    Args:
        kernel: Runs the kernel, again in each replay.
        device: The device that it runs on.
        used: An address in each block that it reads or writes.
        written: An address in each block that it may write.

    Returns:
        The kernel's result.
    """
    if _capture and _capture.device == device:
        _capture.graph.kernels.append(kernel)
        _capture.graph.blocks.update(filter(None, map(memory.find_block, used)))
        for block in filter(None, map(memory.find_block, written)):
            _capture.overwritten.append((block.base, ctypes.string_at(block.base, block.size)))
    return kernel()


@contextlib.contextmanager
def capturing(
    graph: Graph, pool: int | None = None, stream: Stream | None = None, **_: object
) -> Iterator[None]:
    """Stand for `torch.cuda.graph`, which also stays on its stream if the capture fails."""
    global _capture
    stream = stream or Stream()
    stream_before = current_stream(stream.device)
    set_stream(stream)
    graph.pool_number = memory.current_pool.value = pool or next(_pool_numbers)
    capture = _capture = Capture(graph, stream.device.index)
    counts["captures"] += 1
    try:
        yield
    finally:
        _capture = None
        memory.current_pool.value = 0
        capture.undo()
    if capture.failed:
        raise RuntimeError("CUDA error: operation failed due to a previous error during capture")
    if not graph.kernels:
        warnings.warn("The CUDA Graph is empty.", stacklevel=3)
    set_stream(stream_before)
