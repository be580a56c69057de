"""The base class of compressors, which shorten messages, and the built-in compressors."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from typing import Annotated, ClassVar

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from teleport_bench.core.registry import COMPRESSORS

Share = Annotated[float, Field(gt=0, le=1)]


class Compressor(ABC):
    """The base class of compressors, which turn a row v into a C(v) that takes fewer bytes.

    A simulation only needs `compress` and `size`. Real nodes also use `pack` and `unpack`.

    Each row is compressed on its own. Random choices must be functions of the position in the row
    and of a key, which is drawn from the run's seed for each token and round. They are then the
    same whichever runs advance together, and on every device.

    Example:
        >>> class Half(tb.Compressor):
        ...     def size(self, n_params):
        ...         return 2 * n_params
        ...
        ...     def compress(self, x, key):
        ...         return x.half().float()
        >>> Half().compress(torch.tensor([[2049.0]]), key=torch.zeros(1, 1, dtype=torch.int64))
        tensor([[2048.]])
    """

    random: ClassVar[bool] = False
    """Whether it makes random choices, and so needs keys."""

    captured: ClassVar[bool | None] = None
    """Whether CUDA graphs may replay `compress`.

    It must then depend only on its arguments and on constant options. None means True for the
    classes of this package, and False for others.
    """

    @abstractmethod
    def size(self, n_params: int) -> int:
        """Return the size of one message.

        Args:
            n_params: The length of the row, which is float32 before compression.

        Returns:
            The size of C(v) in bytes.

        Example:
            >>> tb.COMPRESSORS["top_k"].component(share=0.1).size(1000)
            800
        """

    @abstractmethod
    def compress(self, x: Tensor, key: Tensor) -> Tensor:
        """Compress each row, and return it as the receiver reconstructs it.

        Args:
            x: The rows, (rows, P) of float32.
            key: A random integer below 2^32 for each row, (rows, 1) of int64. Zeros unless `random`
                is True.

        Returns:
            C(v) for each row v, (rows, P) of float32.

        Example:
            >>> top_k = tb.COMPRESSORS["top_k"].component(share=0.5)
            >>> top_k.compress(torch.tensor([[1.0, -4.0, 3.0, 2.0]]), torch.tensor([[0]]))
            tensor([[ 0., -4.,  3.,  0.]])
        """

    def pack(self, row: Tensor, key: Tensor) -> Tensor:
        """Encode a compressed row as the bytes that a real node sends.

        The default sends the dense row. Override it, and `unpack`, to send only `size` bytes.

        Args:
            row: C(v), one row of the result of `compress`, (P,).
            key: The key with which it was compressed, (1, 1).

        Returns:
            The message, a vector of uint8.

        Example:
            >>> sign = tb.COMPRESSORS["sign"].component()
            >>> len(sign.pack(torch.ones(64), torch.tensor([[0]])))
            12
        """
        return row.view(torch.uint8)

    def unpack(self, message: Tensor, n_params: int, key: Tensor) -> Tensor:
        """Decode a message of `pack`.

        Args:
            message: The bytes, a vector of uint8.
            n_params: The length P of the row.
            key: The key with which the row was compressed, (1, 1).

        Returns:
            C(v), (P,), with the same bits as the row that was packed.

        Example:
            >>> sign = tb.COMPRESSORS["sign"].component()
            >>> key = torch.tensor([[0]])
            >>> sign.unpack(sign.pack(torch.tensor([2.0, -2.0]), key), 2, key)
            tensor([ 2., -2.])
        """
        return message.view(torch.float32)


def kept_of(share: float, n_params: int) -> int:
    """Return how many entries a fraction `share` of a row is: rounded up, and at least one."""
    return max(1, math.ceil(share * n_params))


def largest(scores: Tensor, k: int) -> Tensor:
    """Return the indices of each row's k largest scores, (rows, k). Ties go to the first."""
    return scores.sort(dim=1, descending=True, stable=True).indices[:, :k]


def only(x: Tensor, place: Tensor) -> Tensor:
    """Return x with zeros everywhere except at the column indices `place`, (rows, k)."""
    return torch.zeros_like(x).scatter_(1, place, x.gather(1, place))


def hashed(key: Tensor, n_params: int) -> Tensor:
    """Compute 32 pseudo-random bits for each entry of each row.

    The hash function is lowbias32 of Wellons 2018, "Prospecting for hash functions".

    Args:
        key: The key of each row, (rows, 1) of int64.
        n_params: The length P of a row.

    Returns:
        Integers below 2^32, (rows, P) of int64.
    """
    low_32_bits = 2**32 - 1
    h = (key + torch.arange(n_params, device=key.device) * 0x9E3779B9) & low_32_bits
    for shift, factor in ((16, 0x7FEB352D), (15, 0x846CA68B)):
        h = ((h ^ (h >> shift)) * factor) & low_32_bits
    return h ^ (h >> 16)


def bits(values: Tensor) -> Tensor:
    """Pack zeros and ones, (n,), into bytes."""
    return torch.from_numpy(np.packbits(values.numpy().astype(bool)))


def unbits(packed: Tensor, n: int) -> Tensor:
    """Unpack the n zeros and ones that `bits` packed, as uint8."""
    return torch.from_numpy(np.unpackbits(packed.numpy(), count=n))


@COMPRESSORS.register("sign")
class Sign(Compressor):
    """The sign of each entry, times the mean magnitude of the row: C(v) = sign(v) |v|_1 / P.

    A message has one bit for each entry, and the mean magnitude. Zero counts as positive.

    Source: Karimireddy, Rebjock, Stich and Jaggi 2019.
    """

    def size(self, n_params: int) -> int:
        return 4 + -(-n_params // 8)

    def compress(self, x: Tensor, key: Tensor) -> Tensor:
        mean = x.abs().double().mean(1, keepdim=True).float()
        return torch.where(x < 0, -mean, mean)

    def pack(self, row: Tensor, key: Tensor) -> Tensor:
        return torch.cat([row[:1].abs().view(torch.uint8), bits(row.signbit())])

    def unpack(self, message: Tensor, n_params: int, key: Tensor) -> Tensor:
        mean = message[:4].clone().view(torch.float32)
        is_negative = unbits(message[4:], n_params)
        return torch.where(is_negative.bool(), -mean, mean)


@COMPRESSORS.register("top_k")
class TopK(Compressor):
    """The largest entries of each row by magnitude: a fraction `share`, rounded up.

    A message has their values and indices, 8 bytes for each, or the dense row if that is shorter.

    Source: Stich, Cordonnier and Jaggi 2018.

    Args:
        share: The fraction of entries that are sent. With 1 the row is sent unchanged.
    """

    def __init__(self, *, share: Share = 0.1) -> None:
        self.share = share

    def size(self, n_params: int) -> int:
        return min(8 * kept_of(self.share, n_params), 4 * n_params)

    def compress(self, x: Tensor, key: Tensor) -> Tensor:
        return only(x, largest(x.abs(), kept_of(self.share, x.shape[1])))

    def pack(self, row: Tensor, key: Tensor) -> Tensor:
        if self.size(len(row)) == 4 * len(row):
            return super().pack(row, key)
        indices = largest(row.abs()[None], kept_of(self.share, len(row)))[0]
        return torch.cat([indices.int().view(torch.uint8), row[indices].view(torch.uint8)])

    def unpack(self, message: Tensor, n_params: int, key: Tensor) -> Tensor:
        if len(message) == 4 * n_params:
            return super().unpack(message, n_params, key)
        indices, values = message.view(2, -1)
        row = torch.zeros(n_params)
        row[indices.view(torch.int32).long()] = values.view(torch.float32)
        return row


@COMPRESSORS.register("random_k")
class RandomK(Compressor):
    """Random entries of each row: a fraction `share`, rounded up, drawn anew in each round.

    They are not scaled up, so the compressor is biased. A message has only their values, 4 bytes
    for each, since sender and receiver derive the indices from a common key.

    Source: Stich, Cordonnier and Jaggi 2018.

    Args:
        share: The fraction of entries that are sent.
    """

    random = True

    def __init__(self, *, share: Share = 0.1) -> None:
        self.share = share

    def size(self, n_params: int) -> int:
        return 4 * kept_of(self.share, n_params)

    def compress(self, x: Tensor, key: Tensor) -> Tensor:
        return only(x, self._draw_indices(key, x.shape[1]))

    def _draw_indices(self, key: Tensor, n_params: int) -> Tensor:
        """Return the indices of the entries that are sent, (rows, k)."""
        return largest(hashed(key, n_params), kept_of(self.share, n_params))

    def pack(self, row: Tensor, key: Tensor) -> Tensor:
        return row[self._draw_indices(key, len(row))[0]].view(torch.uint8)

    def unpack(self, message: Tensor, n_params: int, key: Tensor) -> Tensor:
        row = torch.zeros(n_params)
        row[self._draw_indices(key, n_params)[0]] = message.view(torch.float32)
        return row


@COMPRESSORS.register("qsgd")
class QSGD(Compressor):
    """QSGD: each entry is rounded at random to one of the levels -m, .., -m/s, 0, m/s, .., m.

    Here m is the largest magnitude in the entry's bucket, and s = 2^(bits - 1) - 1. The compressor
    is unbiased, and no entry is off by more than m/s. A message has `bits` bits for each entry, and
    m for each bucket.

    Source: Alistarh et al. 2017, with the buckets and the scale of their experiments, and codes of
    a fixed length.

    Args:
        bits: The number of bits for each entry, including its sign. With 2, the error of a bucket
            has a larger norm than the bucket itself, and error feedback does not converge.
        bucket: The number of consecutive entries that share a scale m, or 0 for the whole row.
    """

    random = True

    def __init__(
        self,
        *,
        bits: Annotated[int, Field(ge=2, le=16)] = 4,
        bucket: Annotated[int, Field(ge=0, le=2**31 - 1)] = 512,
    ) -> None:
        self.bits = bits
        self.levels = 2 ** (bits - 1) - 1
        self.bucket = bucket

    def _bucket_size(self, n_params: int) -> int:
        """Return how many entries of a row share a scale."""
        return min(self.bucket or n_params, n_params)

    def _count_buckets(self, n_params: int) -> int:
        """Return the number of buckets in a row."""
        return -(-n_params // self._bucket_size(n_params))

    def _expand_scales(self, scales: Tensor, n_params: int) -> Tensor:
        """Return the scale of each entry, (rows, P), from the scales of the buckets."""
        return scales.repeat_interleave(self._bucket_size(n_params), 1)[:, :n_params]

    def _bucket_maxima(self, x: Tensor) -> Tensor:
        """Return the largest magnitude in each bucket, (rows, buckets)."""
        bucket_size = self._bucket_size(x.shape[1])
        padded = torch.nn.functional.pad(x.abs(), [0, -x.shape[1] % bucket_size])
        return padded.reshape(len(x), -1, bucket_size).amax(2)

    def size(self, n_params: int) -> int:
        return 4 * self._count_buckets(n_params) + -(-n_params * self.bits // 8)

    def compress(self, x: Tensor, key: Tensor) -> Tensor:
        maxima = self._expand_scales(self._bucket_maxima(x).double(), x.shape[1])
        unit = maxima / self.levels
        steps = x.abs() / unit.masked_fill(maxima == 0, 1)  # computed in float64
        level = (steps + hashed(key, x.shape[1]) * 2.0**-32).floor().clamp(max=self.levels)
        rounded: Tensor = (level * unit).float()
        return rounded.copysign(x)

    def pack(self, row: Tensor, key: Tensor) -> Tensor:
        maxima = self._bucket_maxima(row[None])
        unit = self._expand_scales(maxima.double(), len(row))[0] / self.levels
        level = (row.abs().double() / unit).nan_to_num(0).round().long()
        digits = level[:, None] >> torch.arange(self.bits - 1) & 1
        signed = torch.cat([row.signbit()[:, None], digits], 1)
        return torch.cat([maxima[0].view(torch.uint8), bits(signed.flatten())])

    def unpack(self, message: Tensor, n_params: int, key: Tensor) -> Tensor:
        header_size = 4 * self._count_buckets(n_params)
        maxima = message[:header_size].clone().view(torch.float32).double()
        unit = self._expand_scales(maxima[None], n_params)[0] / self.levels
        signed = unbits(message[header_size:], n_params * self.bits).view(n_params, self.bits)
        level = (signed[:, 1:].long() << torch.arange(self.bits - 1)).sum(1)
        row: Tensor = (level * unit).float()
        return row.copysign(0.5 - signed[:, 0].float())
