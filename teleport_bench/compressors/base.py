"""Compressor, which shortens a row before it is sent, and all compressors."""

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
    """Turns a row v into C(v), which takes fewer bytes, independently of other rows.

    Random choices are functions of a key, which is drawn for each token and round from the run's
    seed, and of the place in the row. So they are the same in every fleet and on every device.
    """

    random: ClassVar[bool] = False
    """Whether it needs keys."""

    captured: ClassVar[bool | None] = None
    """True if CUDA graphs may replay `compress`: it only depends on its arguments and on constant
    options. None means True only for the classes of this package."""

    @abstractmethod
    def size(self, n_params: int) -> int:
        """Return the bytes of a message C(v) for a row of this length in float32."""

    @abstractmethod
    def compress(self, x: Tensor, key: Tensor) -> Tensor:
        """Return C(v) for each row v, as (rows, P) of float32.

        x: (rows, P). key: (rows, 1) of int64, from 0 to 2^32 - 1; zeros unless `random`.
        """

    def pack(self, row: Tensor, key: Tensor) -> Tensor:
        """Return the message for C(v): `size` bytes, (bytes,) of uint8.

        row: C(v), (P,). key: (1, 1), as for `compress`.
        """
        return row.view(torch.uint8)

    def unpack(self, message: Tensor, n_params: int, key: Tensor) -> Tensor:
        """Return C(v), (P,), from the message of `pack`, to the bit."""
        return message.view(torch.float32)


def kept_of(share: float, n_params: int) -> int:
    """Return the number of parameters that are kept: at least one."""
    return max(1, math.ceil(share * n_params))


def largest(scores: Tensor, k: int) -> Tensor:
    """Return the places of the k largest scores of each row, (rows, k); the first ones of equal
    scores."""
    return scores.sort(dim=1, descending=True, stable=True).indices[:, :k]


def only(x: Tensor, place: Tensor) -> Tensor:
    """Set each row to 0 except at these places. place: (rows, k)."""
    return torch.zeros_like(x).scatter_(1, place, x.gather(1, place))


def hashed(key: Tensor, n_params: int) -> Tensor:
    """Return 32 random bits for each place of each row, (rows, P) of int64.

    Source of the mixing function: Wellons 2018, "Prospecting for hash functions" (lowbias32).
    """
    low = 2**32 - 1
    h = (key + torch.arange(n_params, device=key.device) * 0x9E3779B9) & low
    for shift, factor in ((16, 0x7FEB352D), (15, 0x846CA68B)):
        h = ((h ^ (h >> shift)) * factor) & low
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

    A message has a bit for each entry, and the mean; the sign of 0 is +. Source: Karimireddy,
    Rebjock, Stich and Jaggi 2019.
    """

    def size(self, n_params: int) -> int:
        return 4 + -(-n_params // 8)

    def compress(self, x: Tensor, key: Tensor) -> Tensor:
        mean = x.abs().double().mean(1, keepdim=True).float()
        return torch.where(x < 0, -mean, mean)

    def pack(self, row: Tensor, key: Tensor) -> Tensor:
        return torch.cat([row[:1].abs().view(torch.uint8), bits(row.signbit())])

    def unpack(self, message: Tensor, n_params: int, key: Tensor) -> Tensor:
        mean, below = message[:4].clone().view(torch.float32), unbits(message[4:], n_params)
        return torch.where(below.bool(), -mean, mean)


@COMPRESSORS.register("top_k")
class TopK(Compressor):
    """The largest entries of each row by magnitude: a fraction `share`, rounded up.

    A message has their values and places, 8 bytes for each. With share = 1 the row is sent
    unchanged. Source: Stich, Cordonnier and Jaggi 2018.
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
        place = largest(row.abs()[None], kept_of(self.share, len(row)))[0]
        return torch.cat([place.int().view(torch.uint8), row[place].view(torch.uint8)])

    def unpack(self, message: Tensor, n_params: int, key: Tensor) -> Tensor:
        if len(message) == 4 * n_params:
            return super().unpack(message, n_params, key)
        place, values = message.view(2, -1)
        row = torch.zeros(n_params)
        row[place.view(torch.int32).long()] = values.view(torch.float32)
        return row


@COMPRESSORS.register("random_k")
class RandomK(Compressor):
    """Random entries of each row: a fraction `share`, rounded up, drawn anew in each round.

    They are not scaled up. A message has only their values, 4 bytes for each, since both ends
    derive the places from a common key. Source: Stich, Cordonnier and Jaggi 2018.
    """

    random = True

    def __init__(self, *, share: Share = 0.1) -> None:
        self.share = share

    def size(self, n_params: int) -> int:
        return 4 * kept_of(self.share, n_params)

    def compress(self, x: Tensor, key: Tensor) -> Tensor:
        return only(x, self._places(key, x.shape[1]))

    def _places(self, key: Tensor, n_params: int) -> Tensor:
        return largest(hashed(key, n_params), kept_of(self.share, n_params))

    def pack(self, row: Tensor, key: Tensor) -> Tensor:
        return row[self._places(key, len(row))[0]].view(torch.uint8)

    def unpack(self, message: Tensor, n_params: int, key: Tensor) -> Tensor:
        row = torch.zeros(n_params)
        row[self._places(key, n_params)[0]] = message.view(torch.float32)
        return row


@COMPRESSORS.register("qsgd")
class QSGD(Compressor):
    """QSGD: each entry is rounded at random to one of the levels -m, .., -m/s, 0, m/s, .., m.

    m is the largest magnitude among `bucket` numbers in a row (0: among all), and s = 2^(bits - 1)
    - 1; the expectation is v, and no entry is off by more than m/s. A message has `bits` bits for
    each entry, and m for each bucket. With 2 bits the error of a bucket is larger than the bucket,
    and error feedback does not converge. Source: Alistarh et al. 2017, with the buckets and the
    scale of their experiments, and numbers of a fixed length.
    """

    random = True

    def __init__(
        self,
        *,
        bits: Annotated[int, Field(ge=2, le=16)] = 4,
        bucket: Annotated[int, Field(ge=0, le=2**31 - 1)] = 512,
    ) -> None:
        self.bits, self.levels, self.bucket = bits, 2 ** (bits - 1) - 1, bucket

    def _share(self, n_params: int) -> int:
        """Return how many entries of a row share a scale."""
        return min(self.bucket or n_params, n_params)

    def _scales(self, n_params: int) -> int:
        """Return the number of buckets in a row."""
        return -(-n_params // self._share(n_params))

    def _spread(self, scales: Tensor, n_params: int) -> Tensor:
        """Return the scale of each entry, (rows, P), from the scales of the buckets."""
        return scales.repeat_interleave(self._share(n_params), 1)[:, :n_params]

    def _most(self, x: Tensor) -> Tensor:
        """Return the largest magnitude in each bucket, (rows, buckets)."""
        share = self._share(x.shape[1])
        whole = torch.nn.functional.pad(x.abs(), [0, -x.shape[1] % share])
        return whole.reshape(len(x), -1, share).amax(2)

    def size(self, n_params: int) -> int:
        return 4 * self._scales(n_params) + -(-n_params * self.bits // 8)

    def compress(self, x: Tensor, key: Tensor) -> Tensor:
        most = self._spread(self._most(x).double(), x.shape[1])
        unit = most / self.levels
        steps = x.abs() / unit.masked_fill(most == 0, 1)  # computed in float64
        level = (steps + hashed(key, x.shape[1]) * 2.0**-32).floor().clamp(max=self.levels)
        rounded: Tensor = (level * unit).float()
        return rounded.copysign(x)

    def pack(self, row: Tensor, key: Tensor) -> Tensor:
        most = self._most(row[None])
        unit = self._spread(most.double(), len(row))[0] / self.levels
        level = (row.abs().double() / unit).nan_to_num(0).round().long()
        digits = level[:, None] >> torch.arange(self.bits - 1) & 1
        signed = torch.cat([row.signbit()[:, None], digits], 1)
        return torch.cat([most[0].view(torch.uint8), bits(signed.flatten())])

    def unpack(self, message: Tensor, n_params: int, key: Tensor) -> Tensor:
        head = 4 * self._scales(n_params)
        most = message[:head].clone().view(torch.float32).double()
        unit = self._spread(most[None], n_params)[0] / self.levels
        signed = unbits(message[head:], n_params * self.bits).view(n_params, self.bits)
        level = (signed[:, 1:].long() << torch.arange(self.bits - 1)).sum(1)
        row: Tensor = (level * unit).float()
        return row.copysign(0.5 - signed[:, 0].float())
