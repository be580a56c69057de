"""Converts labels and images that follow other libraries' conventions to those of this package."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np

from teleport_bench.core.errors import UserError
from teleport_bench.data.dataset import PARTS, Dataset, Pixels, Split
from teleport_bench.data.samples import Samples

LABELS = ("labels", "label")
"""The names that transformers gives to targets, the preferred one first."""

MAX_CHANNELS = 4  # of images whose channels are recognised in the last dimension


def split_labels(columns: Any) -> Any:
    """Split a dict of columns into inputs and targets, if it has a key such as "labels".

    Args:
        columns: Any data.

    Returns:
        (inputs, targets) if they are a dict with a key of `LABELS`, else the data themselves.
    """
    if not isinstance(columns, Mapping) or len(columns) < 2:
        return columns
    for name in LABELS:
        if name in columns:
            return {key: value for key, value in columns.items() if key != name}, columns[name]
    return columns


def are_signs(targets: Iterable[Any]) -> bool:
    """Tell whether labels are -1 and +1.

    Args:
        targets: The targets of each set.

    Returns:
        True if each sample has one of the two, and -1 occurs.
    """
    arrays = list(targets)
    if not all(isinstance(array, np.ndarray) and array.ndim == 1 for array in arrays):
        return False
    return any(-1 in array for array in arrays) and all((abs(a) == 1).all() for a in arrays)


def signs_as_classes(dataset: Dataset[Any]) -> Dataset[Any]:
    """Turn the labels -1 and +1 into the classes 0 and 1.

    Args:
        dataset: Any data set.

    Returns:
        The converted data set, or the same one if it has other targets.
    """
    if not are_signs(getattr(dataset, part).targets for part in PARTS):
        return dataset

    def converted(samples: Samples) -> Samples:
        return Samples.without_copy(samples.inputs, (samples.targets > 0).astype(np.int64))

    return _as_labelled_images(_map_splits(dataset, converted, n_classes=2))


def lacks_channels(dataset: Dataset[Any]) -> bool:
    """Tell whether samples may be images of shape (height, width), each with one target.

    Args:
        dataset: Any data set.

    Returns:
        True if they have this shape. They may also be sequences of vectors.
    """
    inputs = dataset.train.inputs
    targets = dataset.train.targets
    one_target = isinstance(targets, np.ndarray) and targets.ndim == 1
    return one_target and isinstance(inputs, np.ndarray) and inputs.ndim == 3


def with_channel(dataset: Dataset[Any]) -> Dataset[Any]:
    """Add a channel dimension to images of shape (height, width).

    Args:
        dataset: A data set that `lacks_channels`.

    Returns:
        Images (N, 1, height, width). With classes, integers from 0 to 255 are pixels.
    """
    return _as_labelled_images(
        _map_splits(dataset, lambda s: Samples.without_copy(s.inputs[:, None], s.targets))
    )


def may_have_channels_last(dataset: Dataset[Any]) -> bool:
    """Tell whether inputs may be images (N, height, width, channels), as Keras has them."""
    inputs = dataset.train.inputs
    if not isinstance(inputs, np.ndarray) or inputs.ndim != 4:
        return False
    height, width, channels = inputs.shape[1:]
    return bool(channels <= MAX_CHANNELS < min(height, width))


def with_channels_first(dataset: Dataset[Any]) -> Dataset[Any]:
    """Turn the inputs of a data set that `may_have_channels_last` into (N, channels, h, w)."""

    def converted(samples: Samples) -> Samples:
        images = np.ascontiguousarray(samples.inputs.transpose(0, 3, 1, 2))
        return type(samples).without_copy(images, samples.targets)

    return _map_splits(dataset, converted)


def check_one_class_each(dataset: Dataset[Any], function: str) -> None:
    """Check that targets (N, classes, ..) are one-hot or probabilities, as `function` assumes.

    Raises UserError if a sample has several labels, or if its targets do not sum to 1.
    """
    targets = dataset.train.targets
    if not isinstance(targets, np.ndarray) or targets.ndim < 2 or targets.shape[1] < 2:
        return
    sums = targets.sum(1, dtype=np.float64)
    if sums.max() > 1 and np.isin(targets, (0, 1)).all():
        raise UserError(
            f"{dataset.name} has samples with up to {sums.max():g} labels, but {function} assumes "
            "one class for each: use a loss and metrics for several labels, such as "
            "nn.BCEWithLogitsLoss with tb.from_module or a registered loss"
        )
    if np.abs(sums - 1).max() > 0.02:  # probabilities may be rounded
        raise UserError(
            f"{function} takes the targets of {dataset.name} for probabilities of classes, but "
            f"their sums range from {sums.min():.3g} to {sums.max():.3g}: normalise them, or use "
            "another loss and other metrics for quantities or independent labels"
        )


def may_be_pixels(dataset: Dataset[Any]) -> bool:
    """Tell whether inputs that are not normalised yet may be the pixels of images.

    Args:
        dataset: Any data set.

    Returns:
        True for integers from 0 to 255, (N, channels, height, width) or (N, height, width).
        They may also be tokens.
    """
    return not dataset.has_pixels and _has_bytes(dataset, (3, 4))


def as_pixels(dataset: Dataset[Any]) -> Dataset[Any]:
    """Treat the inputs of a data set as images, whatever its targets are.

    Args:
        dataset: A data set that `may_be_pixels`.

    Returns:
        Images (N, channels, height, width) of uint8, which models see normalised.
    """

    def converted(samples: Samples) -> Samples:
        images = samples.inputs.astype(np.uint8)
        return Pixels.without_copy(images[:, None] if images.ndim == 3 else images, samples.targets)

    return _map_splits(dataset, converted)


def _has_bytes(dataset: Dataset[Any], ndims: tuple[int, ...]) -> bool:
    """Whether the inputs are arrays of integers from 0 to 255, with that many axes."""
    for part in PARTS:
        inputs = getattr(dataset, part).inputs
        is_integer = isinstance(inputs, np.ndarray) and inputs.dtype.kind in "iu"
        if not is_integer or inputs.ndim not in ndims:
            return False
        if inputs.min(initial=0) < 0 or inputs.max(initial=0) > 255:
            return False
    return True


def _as_labelled_images(dataset: Dataset[Any]) -> Dataset[Any]:
    """Treat a data set as images with labels if its inputs are bytes and it has classes."""
    if dataset.n_classes is None or not _has_bytes(dataset, (4,)):
        return dataset
    return _map_splits(dataset, lambda s: Split.without_copy(s.inputs.astype(np.uint8), s.targets))


def _map_splits(
    dataset: Dataset[Any], change: Callable[[Samples], Samples], **fields: Any
) -> Dataset[Any]:
    """Apply a function to the training, validation and test set."""
    parts: dict[str, Any] = {part: change(getattr(dataset, part)) for part in PARTS}
    return dataclasses.replace(dataset, **parts, **fields)
