"""Random choices with the bits of NumPy, which the library draws several times as fast.

Each function takes an unused generator. If `compiled` is set and the library has the bits of this
version of NumPy, the library draws, and the state of the generator does not change.
"""

from __future__ import annotations

import ctypes
import functools

import numpy as np
from numpy.typing import NDArray

from teleport_bench.native.calls import BATCHES, WORD, library

Ids = NDArray[np.int32]


def normals(
    rng: np.random.Generator, shape: tuple[int, ...], scale: float, *, compiled: bool
) -> NDArray[np.float32]:
    """Draw scale times standard normals in float32."""
    found = _normals(rng, shape, scale) if compiled and _same_normals() else None
    if found is None:
        found = rng.standard_normal(shape, dtype=np.float32)
        found *= np.float32(scale)
    return found


def batches(
    rng: np.random.Generator,
    shards: Ids,
    sizes: Ids | None,
    holders: NDArray[np.int64],
    batch: int,
    *,
    compiled: bool,
) -> Ids:
    """Draw `batch` samples with replacement from the shard of each holder, (..., batch).

    shards: (n, width); sizes: (n,), or None if every shard has `width` samples; holders: (...).
    """
    found = _batches(rng, shards, sizes, holders, batch) if compiled and _same_batches() else None
    if found is None:
        width, holders = shards.shape[1], holders[..., None]
        size = width if sizes is None else sizes[holders]
        position = rng.integers(size, size=(*holders.shape[:-1], batch))
        # takes a third of the time of shards[holders, position]
        found = shards.reshape(-1).take(holders * width + position)
    return found


def _key(rng: np.random.Generator) -> NDArray[np.uint64] | None:
    """Return the key of an unused Philox, and None for any other generator."""
    state = rng.bit_generator.state
    if state["bit_generator"] != "Philox" or state["has_uint32"]:
        return None
    unused = not state["state"]["counter"].any() and state["buffer_pos"] == len(state["buffer"])
    return state["state"]["key"] if unused else None


def _normals(
    rng: np.random.Generator, shape: tuple[int, ...], scale: float
) -> NDArray[np.float32] | None:
    """Draw normals with the library; None if it cannot."""
    if (loaded := library()) is None or (key := _key(rng)) is None:
        return None
    out = np.empty(shape, dtype=np.float32)
    drawn = loaded.teleport_normals(
        ctypes.c_void_p(key.ctypes.data),
        WORD(out.size),
        ctypes.c_float(scale),
        ctypes.c_void_p(out.ctypes.data),
    )
    return out if drawn else None


def _batches(
    rng: np.random.Generator, shards: Ids, sizes: Ids | None, holders: NDArray[np.int64], batch: int
) -> Ids | None:
    """Draw batches with the library; None if it cannot."""
    if (loaded := library()) is None or (key := _key(rng)) is None:
        return None
    shards, holders = (
        np.ascontiguousarray(shards, np.int32),
        np.ascontiguousarray(holders, np.int64),
    )
    if sizes is not None:
        sizes = np.ascontiguousarray(sizes, np.int32).reshape(len(shards))
    out = np.empty((*holders.shape, batch), dtype=np.int32)
    arguments = BATCHES(
        key.ctypes.data,
        *shards.shape,
        shards.ctypes.data,
        None if sizes is None else sizes.ctypes.data,
        holders.size,
        batch,
        holders.ctypes.data,
        out.ctypes.data,
    )
    return out if loaded.teleport_batches(ctypes.byref(arguments)) else None


def _stream(number: int) -> np.random.Generator:
    """Return a generator for trials, with both halves of its key in use."""
    return np.random.Generator(np.random.Philox(key=number * (2**96 + 2**33) + 1))


@functools.cache
def _same_normals() -> bool:
    """Whether the library draws the normals of NumPy, whose versions and platforms may differ."""
    for number in range(4):
        ours = _normals(_stream(number), (20_000,), 1.0)
        wanted = normals(_stream(number), (20_000,), 1.0, compiled=False)
        if ours is None or not np.array_equal(ours.view(np.uint32), wanted.view(np.uint32)):
            return False
    return True


@functools.cache
def _same_batches() -> bool:
    """Whether the library draws the batches of NumPy, whose versions may differ."""
    shards, holders = np.arange(300, dtype=np.int32).reshape(3, 100), np.arange(30) % 3
    for sizes in (None, np.array([100, 1, 7], np.int32)):
        ours = _batches(_stream(1), shards, sizes, holders, 5)
        wanted = batches(_stream(1), shards, sizes, holders, 5, compiled=False)
        if ours is None or not np.array_equal(ours, wanted):
            return False
    return True
