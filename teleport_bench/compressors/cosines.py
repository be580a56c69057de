"""The cosine transform of a model in chunks, and the compressor that keeps each one's strongest."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor
from torch.overrides import wrap_torch_function

from teleport_bench.compressors.base import Compressor
from teleport_bench.compressors.sparse import largest
from teleport_bench.core.layers import Layers

MAX_SIDE = 128
"""The longest side of a chunk, whose indices must fit into 16 bits."""


def tilings(layers: Layers, side: int) -> Iterator[tuple[int, int, int, int]]:
    """Yield for each layer, as a matrix: its chunks down, their height, those across, their width.

    Height and width are the largest divisors of the matrix's that do not exceed `side`.
    """
    return (_tiling(shape, side) for shape in layers.shapes)


@functools.cache
def _tiling(shape: tuple[int, ...], side: int) -> tuple[int, int, int, int]:
    rows, columns = math.prod(shape[:1]), math.prod(shape[1:])
    height, width = (
        next(d for d in range(side, 0, -1) if length % d == 0) for length in (rows, columns)
    )
    return rows // height, height, columns // width, width


@functools.cache
def basis(n: int, device: torch.device) -> Tensor:
    """Return the orthogonal matrix of the DCT-II, with a row for each frequency.

    It is in float64, since the rounding of a product depends on the number of models, and in
    float32 that would change which frequencies are kept.
    """
    steps = torch.arange(n, dtype=torch.float64)
    cosines = torch.cos(math.pi / n * steps[:, None] * (steps + 0.5))
    normalised: Tensor = cosines / cosines.norm(dim=1, keepdim=True)
    return normalised.to(device)


def to_frequencies(x: Tensor, layers: Layers, side: int) -> Tensor:
    """Transform each chunk of vectors (models, parameters). The chunks follow each other."""
    parts = []
    for layer, tiling in zip(layers.split(x), tilings(layers, side), strict=True):
        chunks = layer.reshape(len(x), *tiling).transpose(2, 3).contiguous().double()
        down, across = (basis(n, x.device) for n in chunks.shape[-2:])
        parts.append((down @ (chunks @ across.T)).flatten(1).to(x.dtype))
    return torch.cat(parts, 1)


def from_frequencies(q: Tensor, layers: Layers, side: int) -> Tensor:
    """Undo `to_frequencies`."""
    parts = []
    by_layer = torch.split(q, list(layers.sizes), 1), layers.shapes, tilings(layers, side)
    for part, shape, (n_down, height, n_across, width) in zip(*by_layer, strict=True):
        chunks = part.reshape(len(q), n_down, n_across, height, width).double()
        chunks = basis(height, q.device).T @ (chunks @ basis(width, q.device))
        parts.append(chunks.transpose(2, 3).reshape(len(q), *shape).to(q.dtype))
    return layers.join(parts)


def with_room_for_marks(q: Tensor) -> Tensor:
    """Turn frequencies into what `StrongestFrequencies` takes, (models, 2 parameters)."""
    return torch.cat([q, q], 1)


def without_marks(message: Tensor) -> Tensor:
    """Return the frequencies of what `StrongestFrequencies` returns, (models, parameters)."""
    return message.chunk(2, 1)[0]


# It counts as one operation of torch, since the values that it reads decide no call of r.
@wrap_torch_function(lambda received, *_, **__: (received,))
def signs_of_mean(received: Tensor, layers: Layers, side: int) -> Tensor:
    """Turn a mean of `StrongestFrequencies`, (models, 2 parameters), into the signs of a step."""
    copies: Tensor | slice = slice(None)
    if received.is_cpu:  # a CUDA graph needs fixed shapes
        # All nodes of a run have received the same, which only has to be transformed once.
        values = received.numpy()  # `torch.unique_consecutive` is several times slower
        is_new = torch.from_numpy(np.append(True, (values[1:] != values[:-1]).any(1)))
        received, copies = received[is_new], is_new.cumsum(0) - 1
    mean, share_of_senders = received.chunk(2, 1)
    q = torch.where(share_of_senders > 0, mean / share_of_senders, 0)
    direction = from_frequencies(q, layers, side)
    # sign turns NaN into 0, which would hide that a run has diverged
    return torch.where(direction.isnan(), direction, direction.sign())[copies]


def _strongest(strength: Tensor, k: int) -> Tensor:
    """Return the same indices as `largest`, (rows, k), but in any order."""
    n_entries = strength.shape[1]
    if not strength.is_cpu or n_entries <= k:
        return largest(strength, k)
    # Sorting takes thirty times as long as finding the k-th entry, so it only decides ties.
    values = strength.numpy()
    is_kept = ~(values < np.partition(values, -k)[:, -k, None])  # NaN counts as the largest
    (tied,) = np.nonzero(np.count_nonzero(is_kept, axis=1) > k)
    is_kept[tied] = False
    is_kept[tied[:, None], largest(strength[tied], k).numpy()] = True
    return torch.from_numpy(np.flatnonzero(is_kept) % n_entries).view(-1, k)


class StrongestFrequencies(Compressor):
    """Keeps the k largest entries of each chunk of `to_frequencies`, and marks their places.

    Its vectors have twice the length of the parameters. The first half are the frequencies. The
    second is ignored, and in the result it is 1 where a frequency is kept, which a receiver knows
    from the indices. So a message only has the kept values, and 16 bits for each index. A chunk of
    at most k entries needs no indices.

    Args:
        side: The longest side of a chunk.
        k: The number of entries of each chunk that are kept.
    """

    supports_float64 = True

    def __init__(self, side: int, k: int) -> None:
        self.side = side
        self.k = k

    def _chunks(self, q: Tensor) -> list[Tensor]:
        """View vectors (models, parameters) as one tensor (models, chunks, entries) per layer."""
        parts = zip(torch.split(q, list(self.layers.sizes), 1), self._counts(), strict=True)
        return [part.view(len(q), *counts) for part, counts in parts]

    def _counts(self) -> list[tuple[int, int]]:
        """List the number of chunks of each layer, with the number of entries in one."""
        return [(a * b, h * w) for a, h, b, w in tilings(self.layers, self.side)]

    def _count_sent(self) -> tuple[int, int]:
        """Return the numbers of values and of indices in a message."""
        n_values = sum(n * min(self.k, entries) for n, entries in self._counts())
        return n_values, sum(n * self.k for n, entries in self._counts() if entries > self.k)

    def size(self, n_params: int) -> int:
        n_values, n_indices = self._count_sent()
        return self.dtype.itemsize * n_values + 2 * n_indices

    def compress(self, x: Tensor, key: Tensor) -> Tensor:
        frequencies, _ = x.chunk(2, 1)
        message = torch.zeros_like(x)
        by_layer = map(self._chunks, (frequencies, *message.chunk(2, 1)))
        for chunks, values, marks in zip(*by_layer, strict=True):
            indices = _strongest(chunks.abs().flatten(0, 1), self.k)
            indices = indices.view(*chunks.shape[:2], -1)
            values.scatter_(2, indices, chunks.gather(2, indices))
            marks.scatter_(2, indices, 1)
        return message

    def pack(self, row: Tensor, key: Tensor) -> Tensor:
        frequencies, is_kept = row.chunk(2)
        parts = [frequencies[is_kept > 0]]
        for marks in self._chunks(is_kept[None]):
            if marks.shape[2] > self.k:
                parts.append(marks.nonzero()[:, 2].to(torch.int16))
        return torch.cat([part.view(torch.uint8) for part in parts])

    def unpack(self, message: Tensor, n_params: int, key: Tensor) -> Tensor:
        end_of_values = self.dtype.itemsize * self._count_sent()[0]
        indices = message[end_of_values:].view(torch.int16).long().view(-1, self.k)
        row = torch.zeros(n_params, dtype=self.dtype)
        frequencies, is_kept = row.chunk(2)
        for (marks,) in self._chunks(is_kept[None]):
            if marks.shape[1] > self.k:
                marks.scatter_(1, indices[: len(marks)], 1)
                indices = indices[len(marks) :]
            else:
                marks.fill_(1)
        frequencies[is_kept > 0] = message[:end_of_values].view(self.dtype)
        return row
