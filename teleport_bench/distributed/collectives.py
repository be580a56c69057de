"""Collective operations (broadcast, gather) through process 0, for use between rounds."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

import teleport_kernels as tk
from teleport_bench.distributed.connections import Wire, expect, send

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


def mean_over(wire: Wire, x: Tensor, processes: Sequence[int]) -> Tensor:
    """Return the mean of x over some processes, with the same bits in all, which all must call."""
    if wire.rank == 0:
        rows = [x if process == 0 else receive(wire, process, UP, x) for process in processes]
        x = tk.consensus(torch.stack(rows).flatten(1))[0].view_as(x)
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
