"""Collective operations (broadcast, gather) through process 0, for use between rounds."""

from __future__ import annotations

import contextlib
import hashlib
import io
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

import teleport_kernels as tk
from teleport_bench.distributed.connections import TorchWire, Wire, expect, send
from teleport_bench.distributed.in_flight import CountingWire
from teleport_bench.topologies import means

UP = 0
"""Tag of the messages to process 0."""

DOWN = 1
"""Tag of the messages from process 0."""


def receive(wire: Wire, source: int, tag: int, like: Tensor) -> Tensor:
    """Wait for one tensor from another process.

    Args:
        wire: The connections of this process.
        source: The process that sends.
        tag: `UP` for a message to process 0, or `DOWN` for a message from it.
        like: A tensor with the shape and dtype of the message.

    Returns:
        The tensor that was sent.
    """
    (received,) = expect(wire, source, tag, like)()
    return received


def broadcast(wire: Wire, x: Tensor) -> Tensor:
    """Send a tensor from process 0 to all others. All processes must call it.

    Args:
        wire: The connections of this process.
        x: The tensor. In other processes only its shape and dtype count.

    Returns:
        The tensor of process 0.
    """
    if wire.rank:
        return receive(wire, 0, DOWN, x)
    for other in range(1, wire.size):
        send(wire, other, DOWN, x)
    return x


def all_gather(wire: Wire, x: Tensor) -> Tensor:
    """Collect a small tensor from every process. All processes must call it.

    Args:
        wire: The connections of this process.
        x: The tensor of this process, with the same shape and dtype in all.

    Returns:
        The tensors of all processes, stacked in the order of their numbers.
    """
    stacked = torch.stack([x] * wire.size)
    if wire.rank:
        send(wire, 0, UP, x)
    else:
        for other in range(1, wire.size):
            stacked[other] = receive(wire, other, UP, x)
    return broadcast(wire, stacked)


def delivering(wire: Wire) -> contextlib.AbstractContextManager[None]:
    """Wait after a block until its messages have arrived, which an exit would otherwise lose."""
    if isinstance(wire, CountingWire):
        wire = wire.inner
    return wire.delivering() if isinstance(wire, TorchWire) else contextlib.nullcontext()


def barrier(wire: Wire, flag: bool = False) -> bool:
    """Wait until all processes have called this, and tell whether any has set the flag."""
    with delivering(wire):
        return bool(all_gather(wire, torch.tensor([flag], dtype=torch.uint8)).any())


def gather_objects(wire: Wire, value: Any) -> list[Any]:
    """Collect nested tensors and plain values from all processes in process 0; others get []."""
    if wire.rank:
        _send_object(wire, 0, UP, value)
        return []
    return [value, *(_receive_object(wire, other, UP) for other in range(1, wire.size))]


def scatter_objects(wire: Wire, values: Sequence[Any]) -> Any:
    """Return to each process its entry of the values of process 0. All processes must call it."""
    if wire.rank:
        return _receive_object(wire, 0, DOWN)
    for other in range(1, wire.size):
        _send_object(wire, other, DOWN, values[other])
    return values[0]


def _send_object(wire: Wire, to: int, tag: int, value: Any) -> None:
    file = io.BytesIO()
    torch.save(value, file)
    message = torch.frombuffer(file.getbuffer(), dtype=torch.uint8)
    with delivering(wire):
        send(wire, to, tag, torch.tensor([len(message)]))
        wire.send(to, tag, message)


def _receive_object(wire: Wire, source: int, tag: int) -> Any:
    size = int(receive(wire, source, tag, torch.tensor([0])))
    file = io.BytesIO(receive(wire, source, tag, torch.empty(size, dtype=torch.uint8)).numpy().data)
    return torch.load(file, weights_only=True)


def mean_over(
    wire: Wire, x: Tensor, processes: Sequence[int], mixing: tk.Mixing | None = None
) -> Tensor:
    """Return the mean of x over some processes, with the same bits in all, which all must call.

    With `mixing`, it is the mean after a gossip among these processes, in their order.
    """
    if wire.rank == 0:
        rows = [x if process == 0 else receive(wire, process, UP, x) for process in processes]
        stacked = torch.stack(rows).flatten(1)
        mixed = stacked if mixing is None else means.gossip(stacked, mixing)
        x = tk.consensus(mixed)[0].view_as(x)
    elif wire.rank in processes:
        send(wire, 0, UP, x)
    return broadcast(wire, x)


def first_to_differ(wire: Wire, contents: Iterable[bytes]) -> int | None:
    """Compare hashes among all processes, and return the first that differs from process 0's."""
    digest = hashlib.sha256()
    for content in contents:
        digest.update(content)
    digests = all_gather(wire, torch.tensor(list(digest.digest()), dtype=torch.uint8))
    differing = (digests != digests[0]).any(1).nonzero()
    return int(differing[0]) if len(differing) else None
