"""The roofline bound of a round, from this machine's rates of products and of copies."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from teleport_kernels.roofline import copier, seconds

PRODUCTS = {"cpu": ((256, 9), (1024, 1)), "cuda": ((1024, 9), (4096, 3))}
"""Sizes of the products that measure a device's rate, and how often each is timed."""


class Work(NamedTuple):
    """The least work of a round."""

    operations: int
    bytes: int


class Rates(NamedTuple):
    """The machine's operations per second in a matrix product, and bytes per second in a copy."""

    operations: float
    bytes: float

    def floor(self, work: Work) -> float:
        """Return the seconds of a round that only does this work, without any overlap."""
        return work.operations / self.operations + work.bytes / self.bytes


def rates(work: Work, device: torch.device) -> Rates:
    """Measure the fastest of some float32 products, and a copy of as many bytes as a round moves.

    The copy has at least 1 MiB, so that the call itself is negligible. Each is the best of several
    tries."""
    rate = max(
        2 * size**3 / best(multiply, device, repeat) for size, repeat, multiply in products(device)
    )
    to, source = buffers(max(work.bytes // 2, 2**19), device)
    copied = best(copier(source, to), device, max(1, 2**23 // source.nbytes))
    return Rates(rate, 2 * source.nbytes / copied)


def best(call: Callable[[], object], device: torch.device, repeat: int) -> float:
    return min(seconds(call, device, repeat) for _ in range(4))


@functools.cache
def products(device: torch.device) -> list[tuple[int, int, Callable[[], object]]]:
    """Return products of square matrices: their size, how often each is timed, and the call.

    On the CPU, the smaller ones stay in its caches. oneDNN is timed as well, since `torch.mm` calls
    MKL, which has half of its rate on AMD's processors with AVX-512.
    """
    found = []
    for size, repeat in PRODUCTS[device.type]:
        a, b = torch.randn(2, size, size, device=device)
        found.append((size, repeat, functools.partial(torch.mm, a, b)))
        if device.type == "cpu" and torch.backends.mkldnn.is_available():
            found.append((size, repeat, functools.partial(F.linear, a.to_mkldnn(), b.to_mkldnn())))
    return found


@functools.lru_cache(maxsize=1)
def buffers(size: int, device: torch.device) -> list[Tensor]:
    return [torch.ones(size, dtype=torch.uint8, device=device) for _ in range(2)]
