"""Converts any data set to feature vectors in float64, with one target for each."""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np

from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import DATA, Choice, component_cache
from teleport_bench.core.seeds import generator
from teleport_bench.data.array_files import ArrayData, Arrays, Matrix
from teleport_bench.data.dataset import Dataset
from teleport_bench.data.in_memory import to_dataset
from teleport_bench.data.samples import kind_of

MAX_SPARSE_DENSITY = 0.25
"""The fraction of nonzero features above which a dense matrix is faster than a sparse one."""

MAX_ROTATED = 4096
"""The most features that are rotated, by a matrix of 128 MiB."""


@component_cache(maxsize=4)
def load_features(choice: Choice, intercept: bool) -> ArrayData:
    """Read a data set for a linear model, once per process.

    Args:
        choice: The name and the options of the data set.
        intercept: Whether to append a feature that is always 1.

    Returns:
        The training and test samples, with inputs (N, d) and targets (N,) in float64. Images are
        flattened and scaled to 0..1. The inputs are sparse if they were, unless few are zero.

    Raises:
        UserError: If an input is not one array, or a target is not one number.
    """
    data = _as_array_data(choice["name"], DATA.build(choice))
    if data.n_tokens:
        raise UserError(
            f"{data.name} has texts, expected numbers: use the problem 'supervised' with the loss "
            "'next_token'"
        )
    if data.held_out:
        raise UserError(
            f"{data.name}: validation = {data.held_out} would hold out samples, but this problem "
            "has no validation metrics: remove the option"
        )
    parts = {
        part: _as_features(data.name, arrays, intercept=intercept)
        for part, arrays in data.parts().items()
        if part != "validation"
    }
    return ArrayData(
        data.name,
        parts["train"],
        parts.get("test"),
        columns=data.columns,
        origin=data.origin,
        labels=data.labels,
    )


def rotated(data: ArrayData) -> ArrayData:
    """Turn all features by one fixed random rotation. Raises UserError if there are too many."""
    n_features = data.train.inputs.shape[1]
    if n_features > MAX_ROTATED:
        raise UserError(
            f"rotate makes the features dense, and takes at most {MAX_ROTATED:,}, but {data.name} "
            f"has {n_features:,}: remove it"
        )
    normals = generator(0, "rotation", features=n_features).standard_normal((n_features,) * 2)
    rotation = np.linalg.qr(normals)[0]
    parts = {
        part: Arrays(np.ascontiguousarray(arrays.inputs @ rotation), arrays.targets)
        for part, arrays in data.parts().items()
    }
    return dataclasses.replace(data, train=parts["train"], test=parts.get("test"))


def _as_array_data(name: str, value: Any) -> ArrayData:
    """Convert what a registered data set returns. A pair of arrays is kept whole, in float64."""
    from scipy import sparse

    if isinstance(value, ArrayData):
        return value
    if isinstance(value, tuple) and len(value) == 2 and _are_numbers(value[1]):
        inputs, targets = value
        if sparse.issparse(inputs):
            return ArrayData(name, Arrays(sparse.csr_array(inputs), targets))
        if _are_numbers(inputs):
            return ArrayData(name, Arrays(inputs, targets))
    dataset = to_dataset(name, value)
    return ArrayData(
        dataset.name,
        train=_arrays_of(dataset, "train"),
        test=_arrays_of(dataset, "test"),
        columns=dataset.columns,
        origin=dataset.origin,
        labels=dataset.labels,
    )


def _are_numbers(value: Any) -> bool:
    """Tell whether a value is an array of real numbers with an axis of samples."""
    return isinstance(value, np.ndarray) and value.ndim > 0 and value.dtype.kind in "biuf"


def _arrays_of(dataset: Dataset[Any], part: str) -> Arrays:
    """Return one set of a data set, with the pixels of images scaled to 0..1."""
    samples = getattr(dataset, part)
    if not _are_numbers(samples.inputs) or not _are_numbers(samples.targets):
        raise UserError(
            f"{dataset.name} has {kind_of(samples.inputs)} as inputs and "
            f"{kind_of(samples.targets)} as targets, expected an array of numbers for each: use "
            "the problem 'supervised'"
        )
    inputs = samples.inputs / dataset.scale if dataset.has_images else samples.inputs
    return Arrays(inputs, samples.targets)


def _as_features(name: str, arrays: Arrays, *, intercept: bool) -> Arrays:
    """Flatten the inputs of a set, and convert it to float64."""
    if arrays.targets.size != len(arrays.targets):
        raise UserError(
            f"{name}: a target has the shape {arrays.targets.shape[1:]}, expected one number: use "
            "the problem 'supervised'"
        )
    targets = arrays.targets.astype(np.float64).ravel()
    if isinstance(arrays.inputs, np.ndarray):
        return Arrays(_dense_features(arrays.inputs, intercept=intercept), targets)
    return Arrays(_sparse_features(arrays.inputs, intercept=intercept), targets)


def _dense_features(inputs: Matrix, *, intercept: bool) -> Matrix:
    features = np.ascontiguousarray(inputs.reshape(len(inputs), -1), dtype=np.float64)
    if inputs.dtype == np.uint8 and inputs.ndim > 2:  # images
        features /= 255
    return np.column_stack([features, np.ones(len(features))]) if intercept else features


def _sparse_features(inputs: Matrix, *, intercept: bool) -> Matrix:
    from scipy import sparse

    n_samples, n_features = inputs.shape
    if inputs.nnz > MAX_SPARSE_DENSITY * n_samples * n_features:
        return _dense_features(inputs.toarray(), intercept=intercept)
    if intercept:
        inputs = sparse.hstack([inputs, np.ones((n_samples, 1))], format="csr")
    return sparse.csr_array(inputs, dtype=np.float64)
