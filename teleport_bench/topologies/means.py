"""Matrices that average over many nodes, without storing their n^2 entries.

Every row of such a matrix is the same mean. So it is the product of two sparse factors: the first
computes the mean in row 0, and the second copies it to all rows. That has the same bits as the
whole matrix. Differences are u - J u with u_i = x_0 - x_i, which rounds differently than the sum
over all pairs, but is also exactly zero where models agree. `MeanOfPresent` does the same for the
nodes that are not away.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

import teleport_kernels as tk
from teleport_bench.core.seeds import BLOCK
from teleport_bench.topologies.rounds import (
    AnyTopology,
    Block,
    Ints,
    RandomTopology,
    block_of_matrices,
    check_size,
    circulant,
)
from teleport_kernels import Mixing

MAX_STORED = 128
"""A complete graph on at most this many nodes stores its entries, and mixes in a single pass."""

_STORED = {field.name for field in dataclasses.fields(Mixing)}


class Factored(Mixing):
    """A matrix that engines apply as sparse factors. Its entries are built when first read."""

    def __init__(self, **attributes: Any) -> None:
        vars(self).update(attributes)  # the class is frozen

    def __getattr__(self, name: str) -> Any:
        if name not in _STORED:
            raise AttributeError(f"'{type(self).__name__}' object has no attribute '{name}'")
        vars(self).update(vars(self._build()))
        return vars(self)[name]

    def _build(self) -> Mixing:
        """Return the same matrix with all its entries."""
        raise NotImplementedError

    def factors(self, *, differences: bool) -> Sequence[Mixing]:
        """Return the factors, in the order in which `gossip` applies them."""
        raise NotImplementedError


class Mean(Factored):
    """The matrix that moves each node towards the mean over some nodes.

    Args:
        n: The number of nodes.
        among: The nodes that are averaged, ascending; None for all.
        pull: The fraction of the way to the mean that a node moves. It must be 1 with `among`.
    """

    among: Ints
    pull: float

    def __init__(self, n: int, among: Ints | None = None, pull: float = 1.0) -> None:
        super().__init__(n_rows=n, among=np.arange(n) if among is None else among, pull=pull)

    @property
    def nnz(self) -> int:
        return self.n_rows * len(self.among)

    @property
    def is_complete(self) -> bool:
        """Whether all nodes are averaged, which makes the matrix symmetric."""
        return len(self.among) == self.n_rows

    def _build(self) -> Mixing:
        n, k = self.n_rows, len(self.among)
        check_size(n, n * k)
        weights = np.full((n, k), self.pull * (1 / k))
        if self.pull != 1:
            weights[np.diag_indices(n)] += 1 - self.pull
        return _from_arrays(k * np.arange(n + 1), np.tile(self.among, n), weights.ravel())

    def factors(self, *, differences: bool) -> Sequence[Mixing]:
        n = self.n_rows
        mean = _gather(n, self.among), _copy_first_row(n)
        if differences:
            return _copy_first_row(n, self.pull), *mean
        return mean if self.pull == 1 else (self,)


class MeanOfPresent(Factored):
    """The matrix that moves the present nodes towards their mean, and leaves the others alone.

    With a `pull` of 1, a mix has the same bits as with the whole matrix. Otherwise each row has its
    own order of terms, so the factors round differently: they compute the result y_f of the first
    present node, and then y_i = y_f + (1 - pull) (x_i - x_f).

    Args:
        n: The number of nodes.
        among: The present nodes, ascending.
        pull: The fraction of the way to the mean that a present node moves.
    """

    among: Ints
    pull: float

    def __init__(self, n: int, among: Ints, pull: float = 1.0) -> None:
        super().__init__(n_rows=n, among=among, pull=pull)

    @property
    def nnz(self) -> int:
        k = len(self.among)
        return k * k + self.n_rows - k

    @property
    def _absent(self) -> Ints:
        return np.delete(np.arange(self.n_rows), self.among)

    def _build(self) -> Mixing:
        check_size(self.n_rows, self.nnz)
        among, absent, k = self.among, self._absent, len(self.among)
        weights = self.pull / k + (1 - self.pull) * np.eye(k).ravel()
        among_present = among.repeat(k), np.tile(among, k), weights
        return _from_entries(self.n_rows, among_present, (absent, absent, 1.0))

    def factors(self, *, differences: bool) -> Sequence[Mixing]:
        n, among, pull = self.n_rows, self.among, self.pull
        first, others, k = among[:1], among[1:], len(among)
        if differences:
            return (
                _from_entries(n, (among, first, pull)),
                _from_entries(n, (first, among, 1 / k)),
                _from_entries(n, (among, first, 1.0)),
            )
        absent = self._absent
        weights = np.full(k, pull / k)
        weights[0] += 1 - pull
        before: list[Entries] = [(first, among, weights), (absent, absent, 1.0)]
        after: list[Entries] = [(among, first, 1.0), (absent, absent, 1.0)]
        if pull != 1:
            before += [(others, first, pull - 1), (others, others, 1 - pull)]
            after += [(others, others, 1.0)]
        return _from_entries(n, *before), _from_entries(n, *after)


Entries = tuple[Ints, Ints, NDArray[np.float64] | float]
"""The rows, columns and weights of some entries of a matrix, which are broadcast together."""


def _from_entries(n: int, *parts: Entries) -> Mixing:
    """Return the matrix with these entries. Those of each row come in ascending order."""
    by_part = (np.broadcast_arrays(*part) for part in parts)
    rows, columns, weights = map(np.concatenate, zip(*by_part, strict=True))
    order = rows.argsort(kind="stable")
    indptr = np.r_[0, np.bincount(rows, minlength=n).cumsum()]
    return _from_arrays(indptr, columns[order], weights[order])


def _from_arrays(indptr: NDArray[Any], indices: NDArray[Any], weights: NDArray[Any]) -> Mixing:
    return Mixing(*map(torch.from_numpy, (indptr, indices, weights)))


def _gather(n: int, among: Ints) -> Mixing:
    """Return the matrix whose row 0 is the mean over these nodes. Other rows are empty."""
    k = len(among)
    return _from_arrays(np.r_[0, np.full(n, k)], among, np.full(k, 1 / max(k, 1)))


def _copy_first_row(n: int, weight: float = 1.0) -> Mixing:
    """Return the matrix in which every row has a single entry, in column 0."""
    return _from_arrays(np.arange(n + 1), np.zeros(n, dtype=np.int64), np.full(n, weight))


def complete_mixing(n: int) -> Mixing:
    """Return J = 11^T/n, the matrix that averages all nodes."""
    return circulant(n, range(n)) if n <= MAX_STORED else Mean(n)


def static_mean(graphs: AnyTopology) -> Mean | None:
    """Return the matrix of a complete graph that does not store its entries; else None."""
    W = graphs.mixing(0) if graphs.period == 1 else None
    return W if isinstance(W, Mean) and W.is_complete else None


def has_large_means(graphs: AnyTopology) -> bool:
    """Tell whether some rounds have a mean over so many nodes that it is not stored."""
    if graphs.size <= MAX_STORED:
        return False
    if isinstance(graphs, RandomTopology):
        return isinstance(graphs, RandomMeans)
    return any(isinstance(W, Factored) for W in graphs.mixings)


def has_equal_rows(W: Mixing) -> bool:
    """Tell whether a gossip gives all nodes the same vector, as a mean does."""
    if isinstance(W, Mean):
        return W.pull == 1
    lengths = np.diff(W.indptr.numpy())
    if (lengths != lengths[0]).any():
        return False
    parts = (part.numpy().reshape(W.n_rows, lengths[0]) for part in (W.indices, W.weights))
    return all((rows == rows[0]).all() for rows in parts)


def _factors_of_block(W: Mixing, *, differences: bool) -> Sequence[Mixing]:
    """Return two factors of any matrix, or three for differences, so that blocks can be joined."""
    factors = W.factors(differences=differences) if isinstance(W, Factored) else (W,)
    return factors if len(factors) > 1 else (W, *_neutral_factors(W.n_rows, differences))


def _neutral_factors(n: int, differences: bool) -> Sequence[Mixing]:
    """Return later factors that leave the result of the first one as it is."""
    identity = Mixing.identity(n)
    return (_gather(n, np.arange(0)), identity) if differences else (identity,)


class _Joined(Factored):
    """A block-diagonal matrix on a device, of which some blocks have factors."""

    _parts: Sequence[Mixing]
    _device: torch.device
    _factors: dict[bool, Sequence[Mixing]]

    def _build(self) -> Mixing:
        return tk.block_diag(self._parts).to(self._device)

    def factors(self, *, differences: bool) -> Sequence[Mixing]:
        if differences not in self._factors:
            by_block = [_factors_of_block(W, differences=differences) for W in self._parts]
            self._factors[differences] = _join_factors(by_block, self._device)
        return self._factors[differences]


def _join_factors(by_block: Sequence[Sequence[Mixing]], device: torch.device) -> list[Mixing]:
    return [tk.block_diag(blocks).to(device) for blocks in zip(*by_block, strict=True)]


def join(blocks: Sequence[Mixing], device: torch.device) -> Mixing:
    """Join matrices into a block-diagonal one on a device, which keeps their factors."""
    if not any(isinstance(W, Factored) for W in blocks):
        return tk.block_diag(blocks).to(device)
    return _Joined(n_rows=sum(W.n_rows for W in blocks), _parts=blocks, _device=device, _factors={})


class Product(Factored):
    """The factors of one round of `RandomMeans`. It only serves the operation that they are for."""

    _factors: Sequence[Mixing]

    def __init__(self, factors: Sequence[Mixing]) -> None:
        super().__init__(_factors=factors)

    def factors(self, *, differences: bool) -> Sequence[Mixing]:
        return self._factors


def gossip(x: Tensor, W: Mixing, *, differences: bool = False) -> Tensor:
    """Compute `tk.gossip_mix` with the bits of the engines: by factors, if the matrix has them."""
    first, *later = W.factors(differences=differences) if isinstance(W, Factored) else (W,)
    u = tk.gossip_mix(x, first, differences=differences)
    mixed = functools.reduce(tk.gossip_mix, later, u)
    return u - mixed if differences and later else mixed


@dataclass(frozen=True, eq=False, kw_only=True)
class RandomMeans(RandomTopology):
    """Random matrices that have factors.

    `mixing` is cheap, whereas `draw` builds all entries of 64 rounds.
    """

    matrix_of_round: Callable[[int], Mixing]
    """Returns a mean, or the identity in a round without communication."""

    first_factors: RandomTopology | None = None
    """The first factor in each round, if the later ones are constant."""

    differences: bool = False
    """Whether the factors are those for differences, or for a mix."""

    def mixing(self, t: int) -> Mixing:
        return self.matrix_of_round(int(t))  # a stream cannot be named by a NumPy integer

    @classmethod
    def of(
        cls,
        matrix_of_round: Callable[[int], Mixing],
        max_entries: int,
        first_factors: RandomTopology,
        *,
        differences: bool,
    ) -> RandomMeans:
        """Make the topology. `max_entries` limits the entries of a whole matrix."""
        n = first_factors.size

        def draw(block: int) -> Block:
            check_size(n, BLOCK * max_entries)
            return block_of_matrices([matrix_of_round(block * BLOCK + i) for i in range(BLOCK)])

        return cls(
            n,
            max_entries,
            draw,
            matrix_of_round=matrix_of_round,
            first_factors=first_factors,
            differences=differences,
        )


def means_of_samples(n: int, k: int, samples: Callable[[int], Ints]) -> RandomMeans:
    """Return matrices whose rows all average k nodes; `samples` lists them for a block, (64, k)."""
    samples = functools.lru_cache(maxsize=2)(samples)

    def gather(block: int) -> Block:
        indptr = np.tile(np.r_[0, np.full(n, k)], (BLOCK, 1))
        return Block(indptr, samples(block), np.full((BLOCK, k), 1 / k))

    def matrix(t: int) -> Mixing:
        return Mean(n, samples(t // BLOCK)[t % BLOCK])

    return RandomMeans.of(matrix, n * k, RandomTopology(n, k, gather), differences=False)


def occasional_means(n: int, pull: float, coins: Callable[[int], NDArray[np.bool_]]) -> RandomMeans:
    """Return I + pull (J - I) or I in each round; `coins` chooses for a block, (64, 1)."""
    coins = functools.lru_cache(maxsize=2)(coins)
    mean, identity = Mean(n, pull=pull), Mixing.identity(n)

    def from_first_row(block: int) -> Block:
        columns = np.where(coins(block), 0, np.arange(n))  # a difference to itself is zero
        return Block(np.tile(np.arange(n + 1), (BLOCK, 1)), columns, np.full((BLOCK, n), pull))

    def matrix(t: int) -> Mixing:
        return mean if coins(t // BLOCK)[t % BLOCK, 0] else identity

    return RandomMeans.of(matrix, n * n, RandomTopology(n, n, from_first_row), differences=True)


def means_of_present(
    whole: RandomTopology, pull: float | None, absent: Callable[[int], NDArray[np.bool_]]
) -> RandomMeans:
    """Give factors to the matrices of a complete graph with outages.

    Args:
        whole: The same matrices with all their entries.
        pull: The `pull` of the graph's `Mean`, of which a node keeps the share of the absent ones.
            None if the present nodes take their exact mean instead.
        absent: Tells which nodes are away in each round of a block, (64, n).

    Returns:
        A topology that only builds the whole matrices if they are drawn.
    """
    n = whole.size

    def matrix(t: int) -> Mixing:
        among = np.flatnonzero(~absent(t // BLOCK)[t % BLOCK])
        if len(among) < 2:
            return Mixing.identity(n)
        return MeanOfPresent(n, among, 1.0 if pull is None else pull * len(among) / n)

    return RandomMeans(n, whole.max_entries, whole.draw, matrix_of_round=matrix)


def later_factors(topologies: Sequence[AnyTopology], device: torch.device) -> list[Mixing]:
    """Join the constant factors of a fleet's topologies, of which some are `RandomMeans`."""
    (differences,) = {g.differences for g in topologies if isinstance(g, RandomMeans)}
    by_block = [
        Mean(graphs.size).factors(differences=differences)[1:]
        if isinstance(graphs, RandomMeans)
        else _neutral_factors(graphs.size, differences)
        for graphs in topologies
    ]
    return _join_factors(by_block, device)
