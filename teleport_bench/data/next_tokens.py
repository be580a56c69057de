"""Builds the targets of a language model: at each position, the token that follows."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from teleport_bench.core.errors import UserError
from teleport_bench.data.dataset import Continuations
from teleport_bench.data.samples import Samples, Tree, describe_sample, leaves

IGNORED = -100
"""The target value that marks padding. Cross-entropy ignores it, as in torch."""


def has_unshifted_labels(samples: Samples) -> bool:
    """Tell whether targets are a copy of the input tokens, as models of transformers expect.

    Args:
        samples: A training set.

    Returns:
        True if every target equals the input token at its own place, or is -100.
    """
    labels = samples.targets
    if not _is_tokens(labels):
        return False
    inputs = samples.inputs
    if isinstance(inputs, dict):  # the labels of an encoder with a decoder belong to the latter
        inputs = inputs.get("decoder_input_ids", inputs.get("input_ids", inputs))
    candidates = (t for _, t in leaves(inputs) if _is_tokens(t) and t.shape == labels.shape)
    return any(((tokens == labels) | (labels == IGNORED)).all() for tokens in candidates)


def with_next_tokens(samples: Samples, *, shift: bool) -> tuple[Tree, Tree]:
    """Pair inputs with the tokens to predict.

    Args:
        samples: Sequences of tokens, or a dict with `input_ids`, with or without targets.
        shift: Whether the targets equal the input tokens at the same positions, so that they must
            be shifted by one (see `has_unshifted_labels`).

    Returns:
        Inputs and targets. Without targets, they are made of the inputs, without the places that
        an `attention_mask` hides. Of `Continuations`, only the last place has a target.

    Raises:
        UserError: If there are no targets, and the inputs are not such sequences.
    """
    inputs = samples.inputs
    targets = samples.targets
    if targets is not None:
        return inputs, _shifted(targets) if shift else targets
    if isinstance(samples, Continuations):
        last = np.full_like(inputs[:, 1:], IGNORED)
        last[:, -1] = inputs[:, -1]
        return inputs[:, :-1], last
    if isinstance(inputs, np.ndarray) and inputs.ndim > 1:
        return inputs[:, :-1], inputs[:, 1:]
    if not isinstance(inputs, dict) or not _is_tokens(inputs.get("input_ids")):
        raise UserError(
            f"next_token finds no tokens to predict in {describe_sample(samples)}: pass integers "
            "(N, length), a dict with input_ids, or targets"
        )
    # Padded positions must not count in the loss.
    labels = inputs["input_ids"].astype(np.int64)
    mask = inputs.get("attention_mask")
    if isinstance(mask, np.ndarray) and mask.shape == labels.shape:
        labels[mask == 0] = IGNORED
    return inputs, _shifted(labels)


def _is_tokens(value: Any) -> bool:
    return isinstance(value, np.ndarray) and value.ndim == 2 and value.dtype.kind in "iu"


def _shifted(labels: NDArray[np.integer]) -> NDArray[np.int64]:
    """Shift labels one position to the left, so that each position predicts the next token.

    The inputs are not shortened to match, since they may include masks.
    """
    targets = np.full(labels.shape, IGNORED, np.int64)
    targets[:, :-1] = labels[:, 1:]
    return targets
