"""Finds the targets that a user's loss ignores, so that accuracy and perplexity can do the same."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils._pytree import tree_map_only

from teleport_bench.data import Dataset
from teleport_bench.problems.losses import IGNORED

Function = Callable[[Any, Any], Tensor]

N_FREQUENT = 8
"""So many of the most frequent targets of a set are suspected of being padding."""

MAX_COUNTED = 2**20
"""About so many targets of each set are looked at."""


@torch.no_grad()
def find_padding(loss: Function, outputs: Any, targets: Any, dataset: Dataset) -> tuple[int, ...]:
    """Return the classes other than -100 that a loss ignores, given the outputs for some batch.

    If all targets are of such a class, the loss is 0/0, or does not depend on the outputs.
    """
    if not isinstance(targets, Tensor) or targets.dtype != torch.int64:
        return ()
    random = torch.Generator().manual_seed(0)

    def draw(like: Tensor) -> Tensor:
        is_score = like.is_floating_point()
        return torch.rand(like.shape, generator=random).to(like) if is_score else like

    # A hinge is flat on one side of its margin, so the second scores are in the opposite order.
    scores = tree_map_only(Tensor, draw, outputs)
    opposite = tree_map_only(Tensor, lambda t: (1 - t) / 2 if t.is_floating_point() else t, scores)
    is_ignored = {}
    for target in _suspects(dataset):
        with contextlib.suppress(Exception):  # the loss may need several classes in a batch
            first, second = (
                float(
                    loss(
                        tree_map_only(Tensor, Tensor.clone, each), torch.full_like(targets, target)
                    )
                )
                for each in (scores, opposite)
            )
            is_ignored[target] = first == second or math.isnan(first)
    if all(is_ignored.values()):  # the test does not suit this loss
        return ()
    return tuple(target for target in is_ignored if is_ignored[target])


@dataclass(frozen=True)
class WithoutPadding:
    """A built-in metric, which ignores targets of -100, that ignores some other targets too."""

    metric: Function
    padding: tuple[int, ...]

    def __call__(self, outputs: Any, targets: Tensor) -> Tensor:
        """Return the mean of the metric over the remaining targets."""
        for target in self.padding:
            targets = torch.where(targets == target, IGNORED, targets)
        return self.metric(outputs, targets)


def _suspects(dataset: Dataset) -> list[int]:
    """List the most frequent targets, the extreme ones, and the usual first and last of a row."""
    suspects: set[int] = set()
    for split in (dataset.train, dataset.test):
        targets = split.inputs if split.targets is None else split.targets
        if not isinstance(targets, np.ndarray) or not targets.size:
            continue
        rows = targets[:: math.ceil(targets.size / MAX_COUNTED)]
        rows = rows.reshape(len(rows), -1)
        used = rows[rows != IGNORED]
        suspects.update(_most_frequent(used, N_FREQUENT))
        suspects.update(_most_frequent(rows[:, 0], 1), _most_frequent(rows[:, -1], 1))
        if used.size:
            suspects.update((int(used.min()), int(used.max())))
    return sorted(suspects - {IGNORED})


def _most_frequent(targets: NDArray[Any], n: int) -> list[int]:
    values, counts = np.unique(targets, return_counts=True)
    return [int(value) for value in values[np.argsort(-counts, kind="stable")[:n]]]
