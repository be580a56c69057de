"""The functions of `torch.cuda`: two devices like an H100 or, as sm_75, like a T4."""

from __future__ import annotations

import functools
import os
from types import SimpleNamespace

import torch

from emulated_cuda.device import graphs, memory, operators
from emulated_cuda.device.limits import MEMORY_BYTES

NAME = "Emulated CUDA device"
CAPABILITY = divmod(int(os.environ.get("EMULATED_CUDA_SM", "90")), 10)
MULTIPROCESSORS = 40 if CAPABILITY == (7, 5) else 132
CACHE_BYTES = (4 if CAPABILITY == (7, 5) else 50) * 2**20


def install() -> None:
    """Replace the functions that need CUDA's driver."""
    properties = SimpleNamespace(
        name=NAME,
        major=CAPABILITY[0],
        minor=CAPABILITY[1],
        multi_processor_count=MULTIPROCESSORS,
        L2_cache_size=CACHE_BYTES,
        total_memory=MEMORY_BYTES,
        memory_clock_rate=2_619_000,  # kHz
        memory_bus_width=5120,
    )
    vars(torch.cuda).update(
        # devices
        _initialized=True,
        _lazy_init=lambda: None,
        is_available=lambda: _device_count() > 0,
        device_count=lambda: _device_count(),
        current_device=lambda: memory.library.get_device(),
        set_device=lambda device: _exchange_device(graphs.device_index(device)),
        _exchange_device=_exchange_device,
        _maybe_exchange_device=_exchange_device,
        get_device_name=lambda *_, **__: NAME,
        get_device_capability=lambda *_, **__: CAPABILITY,
        get_device_properties=lambda *_, **__: properties,
        is_bf16_supported=lambda *_, **__: True,
        default_generators=tuple(operators.generators),
        # streams and graphs
        Stream=graphs.Stream,
        current_stream=graphs.current_stream,
        set_stream=graphs.set_stream,
        synchronize=lambda *_, **__: graphs.wait_for_device("synchronize"),
        set_sync_debug_mode=graphs.set_sync_debug_mode,
        CUDAGraph=graphs.Graph,
        graph=graphs.capturing,
        is_current_stream_capturing=graphs.is_capturing,
        # memory, which is counted for both devices together
        memory_allocated=lambda *_, **__: memory.allocated_bytes.value,
        memory_reserved=lambda *_, **__: memory.allocated_bytes.value,
        max_memory_allocated=lambda *_, **__: memory.peak_bytes.value,
        reset_peak_memory_stats=_reset_peak,
        mem_get_info=lambda *_, **__: (MEMORY_BYTES - memory.allocated_bytes.value, MEMORY_BYTES),
        empty_cache=lambda: None,
    )
    # this module has imported the originals by name
    torch.cuda.random.device_count = torch.cuda.device_count
    torch.cuda.random.current_device = torch.cuda.current_device
    torch._C._cuda_getCurrentRawStream = lambda _: 0
    torch.UntypedStorage.clone = _clone_storage


@functools.cache  # like the driver, which reads the variable once
def _device_count() -> int:
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1").split(",")
    return len({"0", "1"} & set(visible))


def _exchange_device(index: int) -> int:
    before = memory.library.get_device()
    if index >= 0:
        memory.library.set_device(index)
    return before


def _reset_peak(*_: object, **__: object) -> None:
    memory.peak_bytes.value = memory.allocated_bytes.value


_clone_host_storage = torch.UntypedStorage.clone


def _clone_storage(storage: torch.UntypedStorage) -> torch.UntypedStorage:
    """Copy a storage through a tensor, since the CPU build cannot construct one for CUDA."""
    if not storage.is_cuda:
        return _clone_host_storage(storage)
    as_bytes = torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
    return as_bytes.clone().untyped_storage()
