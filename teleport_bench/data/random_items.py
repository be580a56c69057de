"""Refuses data sets of torch whose items are random, since they are only read once."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch

from teleport_bench.core.errors import UserError
from teleport_bench.data.samples import leaves
from teleport_bench.models.seeding import generator_states, seeding_all

READ_AGAIN = 32
"""The number of items that are read twice, to detect a data set with random augmentation."""


def check_not_random(name: str, read: Callable[[int], Any], items: Sequence[Any]) -> None:
    """Read some items again, and raise UserError if chance can change them.

    Args:
        name: The name of the data set's class.
        read: Returns the item with an index.
        items: All items, as they were read first.
    """
    indices = range(0, len(items), -(-len(items) // READ_AGAIN))
    if all(_is_fixed(functools.partial(read, index), items[index]) for index in indices):
        return
    raise UserError(
        f"the items of {name} are random, but each is read only once, so every sample would keep "
        "one view for the whole run. Remove the random transforms, and use "
        'augment="crop_flip" (for images of uint8 or Pillow), or draw them in the '
        "module's forward if self.training. To train on one view, pass its tensors"
    )


def _is_fixed(read: Callable[[], Any], item: Any) -> bool:
    """Whether an item repeats itself, and only draws from generators that it has seeded.

    A rare transform seldom changes the values. But it leaves a generator in a state that depends on
    the one before, which an item that seeds the generator does not.
    """
    cpu = torch.device("cpu")
    used = []
    for seed in (0, 1):
        with seeding_all(cpu, seed):  # which afterwards restores the user's generators
            before = generator_states(cpu)
            if not _equal(read(), item):
                return False
            used.append((before, generator_states(cpu)))
    (before, first), (other_before, second) = used
    return all(
        first[key] == second[key] or (first[key], second[key]) == (before[key], other_before[key])
        for key in before
    )


def _equal(first: Any, second: Any) -> bool:
    """Whether two items have the same values."""
    one, other = ([_values(leaf) for _, leaf in leaves(item)] for item in (first, second))
    return one == other


def _values(leaf: Any) -> object:
    """Convert a tensor or array to a value that `==` compares as a whole, not elementwise."""
    if isinstance(leaf, torch.Tensor):
        return leaf.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()
    array = np.asarray(leaf)
    return None if array.dtype.hasobject else array.tobytes()
