"""The forms of a mixing matrix that the Triton kernels read: padded rows, parts and tiles."""

from __future__ import annotations

import bisect
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

PADDED = 1.5
"""The padded layout for the Triton kernel is only built if it enlarges the matrix by at most this
factor.
"""


PART_ROWS = 64
"""About how many rows a thread block of a GPU mixes, if it does not mix all of them."""

TILE_ROWS = 32
"""The most rows that are mixed on the chip. Up to a warp's 32, a neighbour costs one shuffle."""
TILE_DEGREE = 8
"""The most entries in a row that is mixed on the chip, each of which takes registers."""
FEWEST_TILE_ROWS = 8
"""Smaller diagonal blocks share a tile, so that short rows still give a thread block some work."""


class Matrix(Protocol):
    """What this module reads of a `Mixing`, which imports it."""

    @property
    def indptr(self) -> Tensor: ...
    @property
    def indices(self) -> Tensor: ...
    @property
    def weights(self) -> Tensor: ...
    @property
    def runs(self) -> Tensor: ...
    @property
    def degrees(self) -> Tensor: ...
    @property
    def rows(self) -> Tensor: ...


class RowParts(NamedTuple):
    """Ranges of rows that only read themselves, since each is one or more diagonal blocks."""

    bounds: Tensor
    """The first row and run of each part, and the ends of the last; (parts + 1, 2) of int32."""

    most_rows: int
    """The number of rows of the largest part."""

    def to(self, device: torch.device, non_blocking: bool = False) -> RowParts:
        """Return the parts on a device."""
        return RowParts(self.bounds.to(device, non_blocking=non_blocking), self.most_rows)


class RowTiles(NamedTuple):
    """Ranges of rows that only read themselves, and are small enough to be mixed on the chip."""

    bounds: Tensor
    """The first row of each tile, and the end of the last; (tiles + 1,) of int32."""

    rows: int
    """A power of two that the rows of no tile exceed."""

    degree: int
    """The most entries in a row."""

    may_exceed: bool = False
    """Whether `degree` is only an estimate, since one CUDA graph serves many random matrices."""

    @property
    def n_tiles(self) -> int:
        """The number of tiles."""
        return len(self.bounds) - 1

    def to(self, device: torch.device, non_blocking: bool = False) -> RowTiles:
        """Return the tiles on a device."""
        return self._replace(bounds=self.bounds.to(device, non_blocking=non_blocking))


class PaddedRows(NamedTuple):
    """The distinct rows of a matrix, padded with zeros to the same number of entries.

    A kernel can then compute the address of each entry, and read several at once.
    """

    columns: Tensor
    """The column of each entry, or -1 for padding; (runs, slots) of int32."""

    weights: Tensor
    """The value of each entry, or -0 for padding, which changes no sum; (runs, slots) of float64.
    """

    pairs: Tensor
    """Column and float32 weight in one int64, so that one access reads both; (runs, slots).

    The column is in the lower half.
    """

    unroll: int
    """The number of entries that a kernel reads at once. It divides the number of slots."""

    closed: bool
    """Whether each group of equal rows mixes exactly its own rows, so that each row is read once.

    That holds for complete graphs and identities, also as diagonal blocks.
    """

    full: bool
    """Whether there is no padding."""

    def entries(self, dtype: torch.dtype) -> Tensor:
        """Return what the kernel reads: columns packed with weights, or for float64 columns."""
        return self.columns if dtype == torch.float64 else self.pairs

    def to(self, device: torch.device, non_blocking: bool = False) -> PaddedRows:
        """Return the table on a device."""
        fields: list[Any] = [
            each.to(device, non_blocking=non_blocking) if isinstance(each, Tensor) else each
            for each in self
        ]
        return PaddedRows(*fields)


def build_table(mixing: Matrix) -> PaddedRows | None:
    """Pad the distinct rows of a matrix to equal length, unless that would waste too much."""
    first = mixing.runs[:-1]
    begins = mixing.indptr[first]
    degrees = mixing.degrees[first]
    entries = int(degrees.sum())
    if not entries:
        return None
    max_degree = int(degrees.max())
    closed = _is_closed(mixing)
    unroll = _choose_unroll(max_degree, closed=closed)
    slots = -(-max_degree // unroll) * unroll
    if len(first) * slots > min(max(PADDED * entries, 4), 2**31 - 1):  # counted in int32
        return None
    positions = torch.arange(slots, device=first.device)
    valid = positions < degrees[:, None]
    entry = (begins[:, None] + positions).where(valid, 0)
    columns = mixing.indices[entry].where(valid, -1).int()
    weights = mixing.weights[entry].where(valid, -0.0)
    weights[degrees == 0, 0] = 0.0  # the sum of nothing is +0
    pairs = torch.stack([columns, weights.float().view(torch.int32)], -1).view(torch.int64)
    return PaddedRows(columns, weights, pairs.squeeze(-1), unroll, closed, bool(valid.all()))


def find_parts(blocks: Tensor, runs: Tensor) -> RowParts:
    """Join the `blocks` of a `Mixing` to parts of about `PART_ROWS` rows, which cut no `runs`."""
    n_rows = int(blocks[-1])
    # rows without entries are equal, so a run of them may reach into the next block
    bounds = blocks[torch.isin(blocks, runs)]
    wanted = torch.arange(0, n_rows + PART_ROWS, PART_ROWS, device=blocks.device)
    rows = torch.unique(bounds[torch.searchsorted(bounds, wanted.clamp(max=n_rows))])
    most_rows = int(rows.diff().max()) if n_rows else 0
    return RowParts(torch.stack([rows, torch.searchsorted(runs, rows)], 1).int(), most_rows)


def find_tiles(blocks: Tensor, degree: int, *, may_exceed: bool = False) -> RowTiles | None:
    """Join the `blocks` of a `Mixing` to tiles, unless one of them or the degree is too large."""
    if not 0 < degree <= TILE_DEGREE or (largest := int(blocks.diff().max())) > TILE_ROWS:
        return None
    starts, bounds = blocks.tolist(), [0]
    n_rows = starts[-1]
    # few rows form a single tile, since only then can they teleport in place
    needed = n_rows if n_rows <= TILE_ROWS else max(largest, FEWEST_TILE_ROWS)
    rows = 1 << (needed - 1).bit_length()
    while bounds[-1] < n_rows:
        bounds.append(starts[bisect.bisect_right(starts, bounds[-1] + rows) - 1])
    return RowTiles(blocks.new_tensor(bounds, dtype=torch.int32), rows, degree, may_exceed)


def _is_closed(mixing: Matrix) -> bool:
    """Tell whether each group of equal rows only mixes among itself: its columns are its rows."""
    first = mixing.runs[:-1]
    if not torch.equal(mixing.degrees[first], mixing.runs.diff()):
        return False
    distinct = torch.zeros_like(mixing.degrees, dtype=torch.bool)
    distinct[first] = True
    all_rows = torch.arange(len(distinct), device=first.device)
    return torch.equal(mixing.indices[distinct[mixing.rows]], all_rows)


def _choose_unroll(max_degree: int, *, closed: bool) -> int:
    """Return how many of a row's entries to read at once.

    A short row is read whole; for a long one, the number that needs the least padding is chosen.
    The registers suffice for 14 entries, or for 16 if the matrix is closed. In a closed matrix a
    number above 8 must be even, since the kernel halves it when it also takes a step.
    """
    if max_degree <= (8 if closed else 14):
        return max_degree
    candidates = range(16, 8, -2) if closed else range(14, 7, -1)
    return min(candidates, key=lambda n: -(-max_degree // n) * n)
