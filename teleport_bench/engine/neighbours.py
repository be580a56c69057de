"""Gossips in which some nodes are silent, or whose messages the step receives one by one."""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from teleport_bench.algorithms.round import Neighbours
from teleport_kernels import Mixing

Ints = NDArray[np.int64]
Mask = NDArray[np.bool_]


def _entries(W: Mixing) -> tuple[Ints, Ints, NDArray[np.float64]]:
    """Return the receiver, the sender and the weight of each entry, on the host."""
    rows = np.repeat(np.arange(W.n_rows), np.diff(W.indptr.cpu().numpy()))
    # a drawn matrix may be padded
    columns, weights = (part[: len(rows)].cpu().numpy() for part in (W.indices, W.weights))
    return rows, columns, weights.astype(np.float64)


def only_from(W: Mixing, senders: Mask) -> Mixing:
    """Return W without the messages of silent models, whose weights stay with the receivers."""
    rows, columns, weights = _entries(W)
    stays = (rows == columns) | ~senders[columns]
    own = np.unique(rows[stays])
    own_weights = np.bincount(rows[stays], weights[stays], W.n_rows)[own]
    parts = ((own, rows), (own, columns), (own_weights, weights))
    joined = (np.concatenate([diagonal, others[~stays]]) for diagonal, others in parts)
    return Mixing.from_edges(W.n_rows, *joined).to(W.device)


def neighbours_of(
    own: Tensor, sent: Tensor, W: Mixing, senders: Mask | None, *, tokens: Ints, available: Ints
) -> Neighbours:
    """Hand some models the messages of their neighbours, as `Round.neighbours` describes.

    Args:
        own: The vectors of these models, (models, width).
        sent: The messages that have arrived, (messages, width).
        W: The matrix on all models of the run.
        senders: Which models of the run have sent anything, (k,); None if all have.
        tokens: The indices of the models of `own`.
        available: The sender of each message, ascending.
    """
    rows, columns, entries = _entries(W)
    is_own = rows == columns
    weights_to_self = np.bincount(rows[is_own], entries[is_own], W.n_rows)
    rows, columns, entries = rows[~is_own], columns[~is_own], entries[~is_own]
    places = 1 + np.arange(len(rows)) - np.searchsorted(rows, rows)
    shape = 1 + places.max(initial=0), W.n_rows

    weights = np.zeros(shape)
    weights[0] = weights_to_self
    weights[places, rows] = entries
    arrived = np.zeros(shape, dtype=bool)
    # a lost message keeps its entry, with the weight 0
    arrived[places, rows] = (entries != 0) & (True if senders is None else senders[columns])
    message = np.zeros(shape, dtype=np.int64)
    message[places, rows] = len(own) + np.searchsorted(available, columns)
    source = np.where(arrived[:, tokens], message[:, tokens], np.arange(len(own)))
    arrived[0] = True

    def on_device(table: NDArray[np.generic]) -> Tensor:
        return torch.from_numpy(np.ascontiguousarray(table)).to(own.device)

    return Neighbours(
        torch.cat([own, sent])[on_device(source)],
        on_device(weights[:, tokens, None]).to(own.dtype),
        on_device(arrived[:, tokens, None]),
    )
