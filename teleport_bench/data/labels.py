"""Finds the classes that a user names by their labels, as the files write them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated

from pydantic import AfterValidator

from teleport_bench.core.errors import counted


def _as_integer_if_whole(label: float | str) -> float | str:
    """Turn 1.0 into 1, so that both give the same run id."""
    return int(label) if isinstance(label, float) and label.is_integer() else label


Label = Annotated[int | float | str, AfterValidator(_as_integer_if_whole)]


def classes_named(name: float | str, labels: Sequence[float | str]) -> list[int]:
    """Return the positions of a name among the labels of the classes 0, 1, ...

    A number also names a string such as "7". If no label is a number, it counts the classes from 0.
    """
    values = [as_number(label) for label in labels]
    if all(value is None for value in values):
        values = [*range(len(labels))]
    return [i for i, names in enumerate(zip(labels, values, strict=True)) if name in names]


def describe_labels(labels: Sequence[float | str]) -> str:
    """Count the labels and list the first ones, as in "3 labels (1, 2, 7)"."""
    listed = ", ".join(label if isinstance(label, str) else f"{label:g}" for label in labels[:10])
    return f"{counted(len(labels), 'label')} ({listed})"


def as_number(label: float | str) -> float | None:
    """Return the value of a label, also of a string such as "7"; None if it is no number."""
    try:
        value = float(label)
    except TypeError, ValueError:
        return None
    return value if math.isfinite(value) else None
