"""What the readers of LIBSVM, NumPy and LEAF files share: finding a file, and what they return."""

from __future__ import annotations

import functools
import hashlib
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from teleport_bench.core.errors import UserError, first_few
from teleport_bench.core.machine import free_memory
from teleport_bench.data.dataset import Continuations
from teleport_bench.data.places import local_paths
from teleport_bench.data.source import files_of
from teleport_bench.data.watched import watch

Matrix = Any
"""A NumPy array (N, ...), or a `scipy.sparse.csr_array` (N, features)."""

USUAL_HELD_OUT = 0.1
"""The fraction that is held out for validation, unless a suite sets another one."""


class Arrays(NamedTuple):
    """Samples with the values that their file has, not yet rounded to float32."""

    inputs: Matrix
    """The inputs, (N, ...)."""
    targets: NDArray[Any]
    """The targets, (N, ...)."""


@dataclass(frozen=True, eq=False)
class ArrayData:
    """The content of a data set's files, before any samples are held out.

    The convex problems use these arrays as they are: possibly sparse, and in float64. All other
    problems use a `Dataset` that is built from `dataset_arguments`.

    Raises:
        UserError: If a set is empty, has a number that is not finite, or does not match the others.
    """

    name: str
    """The name that records and error messages use."""
    train: Arrays
    """The samples that are divided among the nodes."""
    test: Arrays | None = None
    """The test samples, if the files have any."""
    validation: Arrays | None = None
    """The validation samples, if the files have any."""
    held_out: float | None = None
    """The number or fraction of training samples that the user wants held out for validation."""
    classes: bool | None = None
    """Whether the targets are classes; None means that they are if all are integers."""
    columns: Mapping[str, NDArray[Any]] = field(default_factory=dict)
    """Metadata of the training samples for partitions, such as their user, (N,) each."""
    origin: Mapping[str, str] = field(default_factory=dict)
    """The source of the data and a checksum of its files, for the record."""
    n_tokens: int | None = None
    """The size of the alphabet, if inputs are sequences of tokens that end with their target."""
    labels: tuple[float | str, ...] = ()
    """How the files write each of the targets 0, 1, ..; empty if targets have their own values."""

    def __post_init__(self) -> None:
        for part, arrays in self.parts().items():
            _check_arrays(f"{self.name}, {part}", arrays, self.train)

    def parts(self) -> dict[str, Arrays]:
        """Return the splits that exist, by the names "train", "test" and "validation"."""
        parts = {"train": self.train, "test": self.test, "validation": self.validation}
        return {name: arrays for name, arrays in parts.items() if arrays is not None}

    def dataset_arguments(self) -> dict[str, Any]:
        """Convert the arrays to dense samples for a model.

        Returns:
            The keyword arguments of `dataset_of`, which holds out the missing sets. Classes are
            numbered in ascending order, unless they begin with 0.

        Raises:
            UserError: If the dense inputs do not fit into memory.
        """
        parts = self.parts()
        pairs: dict[str, Any] = {}
        labels = self._renumbered_labels()
        for part, (inputs, targets) in parts.items():
            if self.n_tokens:
                pairs[part] = Continuations.without_copy(inputs)
            elif labels is not None:
                pairs[part] = self._dense(inputs), np.searchsorted(labels, targets)
            else:
                dtype = np.int64 if self._has_classes else np.float64
                pairs[part] = self._dense(inputs), targets.astype(dtype)
        if self.held_out is not None:
            pairs.pop("validation", None)
        return {
            **pairs,
            "name": self.name,
            "n_classes": self.n_tokens,
            "held": USUAL_HELD_OUT if self.held_out is None else self.held_out,
            "columns": self.columns,
            "client": next(iter(self.columns), None),
        }

    def class_labels(self) -> tuple[float | str, ...]:
        """Return how the files write the classes of `dataset_arguments`, as `Dataset.labels`."""
        labels = self._renumbered_labels()
        return self.labels if labels is None else tuple(labels.tolist())

    @functools.cached_property
    def _all_targets(self) -> NDArray[Any]:
        return np.concatenate([arrays.targets for arrays in self.parts().values()])

    @functools.cached_property
    def _has_classes(self) -> bool:
        """Whether a model's targets are classes."""
        if self.classes and self._all_targets.ndim > 1:
            raise UserError(
                f"{self.name}: a target has the shape {self._all_targets.shape[1:]}, expected one "
                "number for classes = true: remove the option"
            )
        return are_integers(self._all_targets) if self.classes is None else self.classes

    def _renumbered_labels(self) -> NDArray[Any] | None:
        """Return the sorted labels if classes must be numbered anew, and otherwise None."""
        if self.n_tokens or not self._has_classes:
            return None
        labels = np.unique(self._all_targets)
        return None if labels[0] == 0 and are_integers(labels) else labels

    def _dense(self, inputs: Matrix) -> NDArray[Any]:
        """Return inputs as a dense array. Only images stay integers, to be normalised later."""
        if isinstance(inputs, np.ndarray):
            return inputs.astype(np.float64, copy=False) if inputs.ndim <= 2 else inputs
        n_samples, n_features = inputs.shape
        size = 4 * n_samples * n_features
        if 3 * size > free_memory():  # the data set copies it, and so does holding samples out
            raise UserError(
                f"{self.name} has {n_samples:,} samples of {n_features:,} features, which take "
                f"{size / 2**30:,.1f} GiB as dense inputs: use the problem 'logistic_regression' "
                "or 'least_squares', which keep them sparse"
            )
        dense: NDArray[Any] = inputs.astype(np.float32).toarray()
        return dense


def are_integers(targets: NDArray[Any]) -> bool:
    """Tell whether each sample has one target that is an integer, such as 3 or 3.0."""
    return targets.ndim == 1 and bool((targets % 1 == 0).all())


def _check_arrays(where: str, arrays: Arrays, train: Arrays) -> None:
    """Raise UserError unless a split's samples are finite, and shaped like the training samples."""
    n_samples = arrays.inputs.shape[0]
    if n_samples != len(arrays.targets):
        raise UserError(
            f"{where} has {n_samples} inputs and {len(arrays.targets)} targets, expected one "
            "target for each input: the first axis counts samples"
        )
    if not n_samples or 0 in arrays.inputs.shape:
        raise UserError(f"{where} has no samples, or no features: choose another file")
    for role, values, train_values in zip(Arrays._fields, arrays, train, strict=True):
        if values.shape[1:] != train_values.shape[1:]:
            raise UserError(
                f"{where}: the {role} of a sample have the shape {values.shape[1:]}, but those for "
                f"training {train_values.shape[1:]}: use files of the same data set"
            )
        sample = _first_not_finite(values)
        if sample is not None:
            raise UserError(
                f"{where}: the {role} of sample {sample + 1} have NaN or infinity: remove such "
                "samples, or fill them in"
            )


def _first_not_finite(values: Matrix) -> int | None:
    """Return the index of the first sample with NaN or infinity, or None."""
    is_dense = isinstance(values, np.ndarray)
    is_finite = np.isfinite(values if is_dense else values.data)
    if is_finite.all():
        return None
    position = int(is_finite.argmin())
    if is_dense:
        return position // (int(values.size) // len(values))
    return int(np.searchsorted(values.indptr, position, side="right")) - 1


def checksum_of(parts: Sequence[Arrays]) -> str:
    """Return the SHA-256 over the values of some sets of samples: 64 hex digits."""
    digest = hashlib.sha256()
    for inputs, targets in parts:
        digest.update(repr(inputs.shape).encode())
        if not isinstance(inputs, np.ndarray):
            digest.update(np.ascontiguousarray(inputs.indptr, "<i8").data)
            digest.update(np.ascontiguousarray(inputs.indices, "<i8").data)
        values = inputs if isinstance(inputs, np.ndarray) else inputs.data
        digest.update(np.ascontiguousarray(values, "<f8").data)
        digest.update(np.ascontiguousarray(targets, "<f8").data)
    return digest.hexdigest()


def find_path(source: str, suffixes: Sequence[str], remedy: str) -> Path:
    """Find a file or folder under --data, or beside the suite.

    Args:
        source: Its name or path.
        suffixes: The endings that a file's name may have in addition, in order of preference.
        remedy: Where users get such data, for the error message.

    Returns:
        The path, which exists.

    Raises:
        UserError: If there is no such file or folder.
    """
    tried = []
    for path in local_paths(source):
        if existing := first_existing(path, suffixes):
            return existing
        tried.append(str(path))
    raise UserError(
        f"no copy of the data set {source} was found at {' or '.join(tried)}: {remedy}, and put "
        "it there or choose its folder with --data"
    )


def first_existing(path: Path, suffixes: Sequence[str]) -> Path | None:
    """Return the path itself if it exists, or else the first that exists with a suffix added."""
    for suffix in ("", *suffixes):
        candidate = Path(f"{path}{suffix}")
        watch(candidate)  # a missing file may be added later
        if os.path.exists(candidate):  # noqa: PTH110 - pathlib raises for a name too long
            return candidate
    return None


def find_file(source: str, suffixes: Sequence[str], remedy: str) -> Path:
    """Find a file as `find_path` does, or in a folder of the same name.

    Args:
        source: The name of the file, or of a folder with it. That folder either has a file of its
            own name, or only one file.
        suffixes: The endings that the file's name may have in addition, in order of preference.
        remedy: Where users get such data, for the error message.

    Returns:
        The file.

    Raises:
        UserError: If there is no such file, or it is unclear which one is meant.
    """
    path = find_path(source, suffixes, remedy)
    if not path.is_dir():
        return path
    namesake = first_existing(path / path.name, suffixes)
    if namesake and namesake.is_file():
        return namesake
    files = files_of(path)
    if not files:
        raise UserError(f"the folder {path} is empty: {remedy}, and put it there")
    if len(files) > 1:
        raise UserError(
            f"the folder {path} has several files ({first_few(list(files))}): name one, as in "
            f'source = "{source}/{next(iter(files))}"'
        )
    return next(iter(files.values()))
