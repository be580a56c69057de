"""The server of algorithms such as FedAvg. It lives in process 0, next to node 0."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

import teleport_kernels as tk
from teleport_bench.distributed.connections import Receive, Wire, expect, send
from teleport_bench.topologies import means

Ints = NDArray[np.int64]

HOST = 0
"""The process of the server."""


class Encoding(NamedTuple):
    """How the vector of a model becomes a message, and back."""

    like: Tensor
    """A tensor with the shape and dtype of a message, (size,)."""

    pack: Callable[[Tensor, int], Tensor]
    """Takes a vector, (parameters,), and the index of its model, and returns the message."""

    unpack: Callable[[Tensor, int], Tensor]
    """Takes a message and the index of its model, and returns the vector."""


def whole(row: Tensor) -> Encoding:
    """Return the encoding that sends vectors like a row, (1, width), as they are."""
    return Encoding(row[0], lambda x, _: x, lambda message, _: message)


class ServerMean:
    """One mean that the server computes: a gossip whose messages all pass through it.

    Clients send the vectors that the matrix reads, and get the result. If all these messages
    together are smaller than the result, the server passes them on instead. The constructor already
    starts to receive.

    Args:
        wire: The connections of this process.
        source: The process that has each model, (k,).
        target: The process that needs the result of each model, (k,).
        mixing: The matrix W on all models.
        row: A tensor with the shape and dtype of one model's parameters, (1, parameters).
        encoding: How clients send their vectors.
        tag: An unused message tag.
        differences: Whether to mix differences.
    """

    def __init__(
        self,
        wire: Wire,
        source: Ints,
        target: Ints,
        mixing: tk.Mixing,
        row: Tensor,
        encoding: Encoding,
        tag: int,
        *,
        differences: bool = False,
    ) -> None:
        self._wire = wire
        self._source = source
        self._target = target
        self._mixing = mixing
        self._row = row
        self._encoding = encoding
        self._tag = tag
        self._differences = differences
        self._read = np.arange(len(source)) if differences else _columns_of(mixing)
        """The models whose vectors the result depends on."""
        self._has_one_result = not differences and means.has_equal_rows(mixing)
        self._passes_on = len(self._read) * encoding.like.nbytes < row.nbytes
        self.served: Tensor | None = None
        """The result for the first model, in process 0 once it has answered."""
        self._uploads: dict[int, Receive] = {}
        self._answer: Receive | None = None
        if wire.rank == HOST:
            for process in _others(source[self._read]):
                like = self._empty_messages(len(self._uploaded_by(process)))
                self._uploads[process] = expect(wire, process, tag, like)
        elif wire.rank in target:
            results = row.expand(len(self._results_for(wire.rank)), -1)
            like = self._empty_messages(len(self._read)) if self._passes_on else results
            self._answer = expect(wire, HOST, tag, like)

    def begin(self, x: Tensor) -> Callable[[], Tensor]:
        """Send the vectors. Process 0 must call it even if it has no model.

        Args:
            x: The vectors of the models of which this process is the source, (models, parameters).

        Returns:
            What finishes the exchange, and returns the rows of W x of which it is the target.
        """
        rank = self._wire.rank
        vectors = dict(zip(np.flatnonzero(self._source == rank).tolist(), x, strict=True))
        messages = self._empty_messages(len(self._uploaded_by(rank)))
        for i, model in enumerate(self._uploaded_by(rank).tolist()):
            messages[i] = self._encoding.pack(vectors[model], model)
        if rank == HOST:
            return lambda: self._serve(messages)
        send(self._wire, HOST, self._tag, messages)
        return self._receive

    def _receive(self) -> Tensor:
        """Wait for the server's answer, and return the result of this process."""
        if self._answer is None:
            return self._row[:0]
        (answer,) = self._answer()
        is_target = torch.from_numpy(self._target == self._wire.rank)
        if self._passes_on:
            return self._mix(answer)[is_target]
        return answer.expand(int(is_target.sum()), -1).contiguous()

    def _serve(self, own_messages: Tensor) -> Tensor:
        """Collect the messages and answer them; return the result of process 0."""
        senders = torch.from_numpy(self._source[self._read])
        messages = self._empty_messages(len(senders))
        messages[senders == HOST] = own_messages
        for process, receive in self._uploads.items():
            (messages[senders == process],) = receive()
        mixed = self._mix(messages)
        self.served = mixed[0]
        for process in _others(self._target):
            answer = messages if self._passes_on else mixed[self._results_for(process)]
            send(self._wire, process, self._tag, answer)
        return mixed[torch.from_numpy(self._target == HOST)]

    def _mix(self, messages: Tensor) -> Tensor:
        """Compute W x, (k, parameters), from the messages of all models that it reads."""
        x = self._row.new_zeros(len(self._source), self._row.shape[1])
        for model, message in zip(self._read.tolist(), messages, strict=True):
            x[model] = self._encoding.unpack(message.clone(), model)  # a copy is aligned in memory
        return means.gossip(x, self._mixing, differences=self._differences)

    def _uploaded_by(self, process: int) -> Ints:
        """Return the models whose vectors a process sends."""
        models: Ints = self._read[self._source[self._read] == process]
        return models

    def _results_for(self, process: int) -> Ints:
        """Return the models whose results a process receives: one for all, if they are equal."""
        models = np.flatnonzero(self._target == process)
        return models[:1] if self._has_one_result else models

    def _empty_messages(self, count: int) -> Tensor:
        like = self._encoding.like
        return torch.empty(count, len(like), dtype=like.dtype)


def _columns_of(mixing: tk.Mixing) -> Ints:
    """Return the columns of a matrix that have entries, ascending."""
    return mixing.among if isinstance(mixing, means.Mean) else np.unique(mixing.indices.numpy())


def _others(processes: Ints) -> list[int]:
    """List the distinct processes, without that of the server."""
    return sorted({*processes.tolist()} - {HOST})
