"""Means over all models or over groups of them, in which each process sums a slice."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

import teleport_kernels as tk
from teleport_bench.distributed.connections import Receive, Wire, expect, send
from teleport_bench.topologies import means


class AllReduce:
    """An all-reduce across processes, for mixing matrices whose rows are all equal.

    Each process sums one slice of the parameters over all models, in the same order as a gossip
    would, and sends the sum to the others. With n processes of one model each, 2 (n-1) parameter
    vectors are sent in total. That is as much as a ring all-reduce sends, but takes two latencies
    instead of 2 (n-1). The constructor already starts to receive.

    Args:
        wire: The connections of this process.
        tokens: The indices of the models of each process that has any, in ascending order.
        n_params: The number of parameters, P.
        tags: Two unused message tags.
        differences: Whether to mix differences. Each model then has its own sum, which is only sent
            to its process.
        dtype: The type of the parameters.
    """

    def __init__(
        self,
        wire: Wire,
        tokens: dict[int, list[int]],
        n_params: int,
        tags: tuple[int, int],
        *,
        differences: bool = False,
        dtype: torch.dtype = torch.float32,
    ) -> None:
        self._wire = wire
        self._tokens = tokens
        self._tags = tags
        self._differences = differences
        n_sums = len(tokens[wire.rank]) if differences else 1
        n = len(tokens)
        # Each process sums one slice of the parameters.
        self._parts = {
            process: slice(n_params * i // n, n_params * (i + 1) // n)
            for i, process in enumerate(tokens)
        }
        self._others = [process for process in tokens if process != wire.rank]
        self._rows: dict[int, Receive] = {}
        self._sums: dict[int, Receive] = {}
        for other in self._others:
            rows = torch.empty(len(tokens[other]), self._width(wire.rank), dtype=dtype)
            self._rows[other] = expect(wire, other, tags[0], rows)
            self._sums[other] = expect(
                wire, other, tags[1], torch.empty(n_sums, self._width(other), dtype=dtype)
            )

    def begin(self, x: Tensor, mixing: tk.Mixing) -> Callable[[], Tensor]:
        """Send the slices of the models here; return what sums and yields their rows of W x."""
        differences = self._differences
        return self.begin_with(x, lambda part: means.gossip(part, mixing, differences=differences))

    def begin_with(self, x: Tensor, reduce: Callable[[Tensor], Tensor]) -> Callable[[], Tensor]:
        """Do as `begin`, with a function from a slice of all models to its sums."""
        for process in self._others:
            send(self._wire, process, self._tags[0], x[:, self._parts[process]])
        return functools.partial(self._finish, x, reduce)

    def _finish(self, x: Tensor, reduce: Callable[[Tensor], Tensor]) -> Tensor:
        wire = self._wire
        # reduce-scatter: collect this process's slice of every token, and sum it
        part = x.new_empty(1 + max(map(max, self._tokens.values())), self._width(wire.rank))
        part[self._tokens[wire.rank]] = x[:, self._parts[wire.rank]]
        for process, receive in self._rows.items():
            (part[self._tokens[process]],) = receive()
        mixed = reduce(part)
        sums = {p: mixed[rows if self._differences else [0]] for p, rows in self._tokens.items()}
        # all-gather: assemble the result from the sums of all processes
        for process in self._others:
            send(wire, process, self._tags[1], sums[process])
        out = torch.empty_like(x)
        out[:, self._parts[wire.rank]] = sums[wire.rank]
        for process, receive in self._sums.items():
            (out[:, self._parts[process]],) = receive()
        return out

    def _width(self, process: int) -> int:
        part = self._parts[process]
        return part.stop - part.start


class GroupAllReduces:
    """The all-reduces of all groups that have a model in this process.

    Args:
        tokens: The indices of the models of this process, in ascending order.
        reduces: The indices of each group's models with its all-reduce, in an order that all
            processes share.
    """

    def __init__(
        self, tokens: NDArray[np.int64], reduces: Sequence[tuple[NDArray[np.int64], AllReduce]]
    ) -> None:
        self._tokens = tokens
        self._reduces = reduces

    def begin(self, x: Tensor, mixing: tk.Mixing) -> Callable[[], Tensor]:
        """Send the slices of the models here; return what yields the mean of each one's group."""
        begun = []
        for group, reduce in self._reduces:
            rows = torch.from_numpy(np.isin(self._tokens, group))
            begun.append((rows, reduce.begin(x[rows], _mean_of(len(group)))))

        def finish() -> Tensor:
            out = torch.empty_like(x)
            for rows, finish_group in begun:
                out[rows] = finish_group()
            return out

        return finish


_mean_of = functools.lru_cache(maxsize=64)(means.complete_mixing)
