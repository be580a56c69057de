"""Finds the stored runs whose samples were divided otherwise than they are today.

A record has neither the labels nor the columns of its data, so these are read if this machine has
them. Nothing is found without them.
"""

from __future__ import annotations

import contextlib
from typing import Any

import numpy as np

from teleport_bench.core.errors import UserError
from teleport_bench.data.hub import without_downloads
from teleport_bench.data.partition import Divided, class_numbers
from teleport_bench.data.uneven import as_node_numbers
from teleport_bench.problems.convex.linear import LinearProblem
from teleport_bench.problems.learning import Learning
from teleport_bench.record.schema import Record
from teleport_bench.spec.run import RunSpec

UNAFFECTED_DATA = ("digits", "mnist5k", "mnist", "fashion_mnist", "cifar10", "kjv")
"""Built-in data that need not be read: their labels count from 0, and no column numbers nodes."""


def lists_other_labels(record: Record) -> bool:
    """Whether the `classes` of "by_class" are other classes as labels than they were as ranks."""
    classes = _option_of(record, "by_class", "classes")
    if not classes or not (divided := _read(record)):
        return False
    try:
        return bool(class_numbers(classes, divided.labels, divided.written) != classes)
    except UserError:  # they are no labels at all
        return True


def shuffles_node_numbers(record: Record) -> bool:
    """Whether the column of "by_column" has the numbers of the nodes, which were shuffled."""
    column = _option_of(record, "by_column", "column")
    n_nodes = record.spec["nodes"]
    divided = _read(record) if column and n_nodes > 1 else None
    if not (divided and divided.columns and column in divided.columns):
        return False
    return as_node_numbers(np.unique(divided.columns[column]), n_nodes) is not None


def _option_of(record: Record, partition: str, option: str) -> Any:
    """Return an option of a run's partition; None if it has another partition."""
    choice = record.spec["problem"].get("partition")
    is_named = isinstance(choice, dict) and choice.get("name") == partition
    return choice.get(option) if is_named else None


def _read(record: Record) -> Divided | None:
    """Read the labels and columns of a run's data, unless they are unaffected or not here."""
    data = record.spec["problem"].get("data")
    if isinstance(data, dict) and data.get("name") in UNAFFECTED_DATA:
        return None
    with contextlib.suppress(UserError), without_downloads():
        problem = RunSpec.model_validate(record.spec).resolve(record.node_data).problem
        if isinstance(problem, Learning | LinearProblem):
            return problem.divided
    return None
