"""What the checkpoint of a `tb.Node` needs besides tensors: numbers of NumPy, and generators."""

from __future__ import annotations

import random
import threading
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_map_only

from teleport_bench.models.seeding import GLOBAL_GENERATORS

NUMBERS = np.typecodes["AllInteger"] + np.typecodes["AllFloat"] + "?"
"""The types of NumPy that a checkpoint may have. Those of objects could execute code."""

_ALLOWING = threading.Lock()
"""torch has one list of allowed classes for all threads."""


def load_with_numpy(path: Path) -> dict[str, Any]:
    """Read a file of torch that may also have numbers and arrays of NumPy. No code is executed."""
    # the functions that NumPy's pickles name, which have no public names
    builders = np.float64(0).__reduce__()[0], np.zeros(0).__reduce__()[0]
    needed = {*builders, np.ndarray, np.dtype, *(type(np.dtype(code)) for code in NUMBERS)}
    with _ALLOWING:
        # torch forgets the given ones afterwards, even if the user had allowed them before
        missing: list[Any] = [*needed.difference(torch.serialization.get_safe_globals())]
        with torch.serialization.safe_globals(missing):
            content: dict[str, Any] = torch.load(path, weights_only=True)
    return content


def with_python_numbers(value: Any) -> Any:
    """Replace NumPy's numbers where Python's compute the same, so that plain `torch.load` works."""
    if type(value) is dict:
        return {key: with_python_numbers(inner) for key, inner in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(with_python_numbers, value))
    return value.item() if isinstance(value, np.float64 | np.int64 | np.bool_) else value


def read_generators() -> dict[str, Any]:
    """Return the states of the global generators of torch, NumPy and Python, for `torch.save`."""
    with GLOBAL_GENERATORS:
        of_numpy = np.random.get_state(legacy=False)  # noqa: NPY002 - the user's loop may draw
        return {
            "torch": torch.get_rng_state(),
            "numpy": tree_map_only(np.ndarray, np.ndarray.tolist, of_numpy),
            "python": random.getstate(),
        }


def restore_generators(states: dict[str, Any]) -> None:
    """Give the global generators the states from `read_generators`."""
    with GLOBAL_GENERATORS:
        torch.set_rng_state(states["torch"])
        np.random.set_state(states["numpy"])  # noqa: NPY002
        random.setstate(states["python"])
