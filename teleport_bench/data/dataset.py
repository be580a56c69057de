"""Data in memory, divided into training, validation and test sets."""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Generic

import numpy as np
from numpy.typing import NDArray
from pydantic import Field, PositiveFloat
from typing_extensions import TypeVar

from teleport_bench.core.errors import UserError
from teleport_bench.core.strict import StrictModel
from teleport_bench.data.samples import (
    Images,
    Labels,
    Samples,
    check_pairs,
    check_samples,
    is_number,
    is_plain_array,
    kind_of,
    mapped,
    outline,
)

PARTS = ("train", "validation", "test")

MAX_CLASSES = 2**16
MAX_LABEL = np.iinfo(np.int64).max

DESCRIBED = {"name", "train", "validation", "test", "classes", "shape", "sha256"}
"""Keys that a record has for every data set; `Dataset.origin` may not use them."""


class Split(Samples):
    """Images (N, channels, height, width) of uint8 and their labels (N,) in 0..n_classes-1.

    Labels of another integer type are converted. Both arrays are copied, so that later changes by
    the caller do not reach the data set. `Dataset` checks them, and names itself in errors.
    """

    images: Images = property(lambda self: self.inputs)  # type: ignore[assignment]
    labels: Labels = property(lambda self: self.targets)  # type: ignore[assignment]

    def __init__(self, images: Images, labels: Labels) -> None:
        if is_plain_array(images):
            images = np.array(images, order="C")
        if is_plain_array(labels):
            whole = labels.dtype.kind in "iu" and not (labels > MAX_LABEL).any()
            labels = np.array(labels, np.int64 if whole else labels.dtype, order="C")
        vars(self).update(inputs=images, targets=labels)


class _Settings(StrictModel):
    """The valid values of some arguments of `Dataset`."""

    name: Annotated[str, Field(min_length=1)]
    n_classes: Annotated[int, Field(ge=1, le=MAX_CLASSES)] | None
    scale: PositiveFloat | None
    origin: dict[str, str]


S = TypeVar("S", Split, Samples, default=Split)


@dataclass(frozen=True, eq=False)
class Dataset(Generic[S]):
    """A data set cut into training, validation and test sets: images (`Split`) or other `Samples`.

    Step sizes are tuned on `validation`; `test` is only reported. n_classes: number of values if
    the targets are classes or tokens, 0 to n_classes - 1; None if they are quantities. scale: the
    white of images, 255 unless given; models see (image / scale - mean) / std, with mean and std of
    each channel over `train`, and other samples unchanged. origin: the source of the data, for the
    record, unless a package contains them. columns: further facts about the training samples, (N,)
    each, such as their author; models do not see them, but a partition can use them ("by_column").

    Raises UserError, which names the data set, the split and a remedy, if anything is inconsistent.
    """

    name: str
    train: S
    validation: S
    test: S
    n_classes: int | None = None
    scale: float | None = None
    origin: Mapping[str, str] = field(default_factory=dict)
    columns: Mapping[str, NDArray[Any]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        given = {field: getattr(self, field) for field in _Settings.model_fields}
        settings = _Settings(**given)
        if self.has_images and settings.n_classes is None:
            raise UserError(f"{self.name}: set n_classes, as in int(labels.max()) + 1")
        if settings.scale and not self.has_images:
            raise UserError(
                f"{self.name}: scale = {self.scale!r} only works for images: scale the inputs "
                "yourself, and remove it"
            )
        if taken := settings.origin.keys() & DESCRIBED:
            raise UserError(
                f"{self.name}: origin has {', '.join(sorted(taken))}, which records use for the "
                "images themselves: use other names"
            )
        object.__setattr__(self, "n_classes", settings.n_classes)
        object.__setattr__(self, "scale", settings.scale or (255.0 if self.has_images else None))
        self._check_splits()

    @property
    def has_images(self) -> bool:
        """Whether the samples are images with a class each."""
        return isinstance(self.train, Split)

    def _check_splits(self) -> None:
        expected = Samples if type(self.train) is Samples else Split
        for part in PARTS:
            split, where = getattr(self, part), f"{self.name}, {part}"
            if not isinstance(split, expected):
                remedy = (
                    "Split(images, labels)" if expected is Split else "Samples(inputs, targets)"
                )
                raise UserError(
                    f"{where}: got {kind_of(split)}, expected a {expected.__name__}: use {remedy}"
                )
            if isinstance(split, Split):
                check_pairs(where, split.images, split.labels)
            check_samples(where, split, self.n_classes)
            if outline(split) != outline(self.train):
                raise UserError(
                    f"{self.name}: samples of train are {outline(self.train)}, those of {part} "
                    f"{outline(split)}, expected the same: convert them"
                )
        check_facts(self.name, self.columns, len(self.train))

    @property
    def input_shape(self) -> tuple[int, ...]:
        """(channels, height, width) of images, or the shape of one input if that is an array."""
        inputs: Any = self.train.inputs
        if not isinstance(inputs, np.ndarray):
            raise UserError(f"{self.name}: an input is {kind_of(inputs)} of arrays, not one array")
        return tuple(inputs.shape[1:])

    @functools.cached_property
    def mean_std(self: Dataset[Split]) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
        """Mean and standard deviation of the scaled training images: (channels,) each."""
        images = self.train.images
        counts = np.zeros((images.shape[1], 256), np.int64)
        for start in range(0, len(images), 1000):  # bincount converts its input to int64
            for c, values in enumerate(images[start : start + 1000].swapaxes(0, 1)):
                counts[c] += np.bincount(values.ravel(), minlength=256)
        assert self.scale is not None
        levels, shares = np.arange(256) / self.scale, counts / counts.sum(1, keepdims=True)
        mean = shares @ levels
        variance = (shares * (levels - mean[:, None]) ** 2).sum(1)
        return mean.astype(np.float32), np.sqrt(variance).astype(np.float32)

    @functools.cached_property
    def checksum(self) -> str:
        """SHA-256 over the contents of the three sets, in order: 64 hex digits."""
        digest = hashlib.sha256()
        for split in (self.train, self.validation, self.test):
            if isinstance(split, Split):
                digest.update(np.ascontiguousarray(split.images).data)
                digest.update(np.ascontiguousarray(split.labels, "<i8").data)
            else:
                digest.update(split.digest())
        for column, values in sorted(self.columns.items()):
            number = np.unique(values, return_inverse=True)[1]
            digest.update(column.encode() + np.ascontiguousarray(number, "<i8").data)
        return digest.hexdigest()

    def describe(self) -> dict[str, object]:
        """Return the facts about the data that records contain."""
        sizes = {part: len(getattr(self, part)) for part in PARTS}
        classes = {} if self.n_classes is None else {"classes": self.n_classes}
        shape = mapped(lambda array, _: list(array.shape[1:]), self.train.inputs)
        facts = {"shape": shape, "sha256": self.checksum, **self.origin}
        return {"name": self.name} | sizes | classes | facts


def check_facts(name: str, columns: Mapping[str, Any], size: int) -> None:
    """Raise UserError unless each column has a value of one type for each training sample."""
    for column, facts in columns.items():
        values = np.asarray(facts)
        if values.shape != (size,):
            raise UserError(
                f"{name}: the column '{column}' is {kind_of(values)}, expected an array with a "
                f"value for each of the {size} training samples"
            )
        kinds = {type(value).__name__ for value in values} if values.dtype == object else set()
        if len(kinds) > 1 or (values != values).any():
            raise UserError(
                f"{name}: the column '{column}' has {' and '.join(sorted(kinds)) or 'NaN'}, "
                "expected a value of one type for each sample: fill in missing ones, and use "
                "astype(str)"
            )


def split_by_class(
    images: Images, labels: Labels, validation: float, test: float, seed: int
) -> tuple[Split, Split, Split]:
    """Cut images into training, validation and test sets that have the same shares of each class.

    Of a class with m images, round(m * test) go to test and round(m * validation) to validation;
    the choice depends only on the seed.
    """
    if not (is_number(validation) and is_number(test)) or not (
        0 <= validation <= 1 and 0 <= test <= 1 and validation + test <= 1
    ):
        raise UserError(
            f"split_by_class: got the shares validation = {validation!r} and test = {test!r}, "
            "expected numbers of at least 0, and at most 1 together"
        )
    whole = Split(images, labels)
    check_pairs("split_by_class", whole.images, whole.labels)
    labels = whole.labels
    rng = np.random.Generator(np.random.Philox(seed))
    parts: list[list[NDArray[np.int64]]] = [[], [], []]
    for label in np.unique(labels):
        members = rng.permutation(np.flatnonzero(labels == label))
        ends = np.cumsum([round(len(members) * test), round(len(members) * validation)])
        for part, ids in zip(parts, np.split(members, ends), strict=True):
            part.append(ids)
    tested, tuned, trained = (chosen(whole, np.sort(np.concatenate(part))) for part in parts)
    return trained, tuned, tested


def hold_out(
    samples: Samples, size: int, owners: NDArray[Any] | None = None, *, to_train: bool = False
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Choose samples for validation or test.

    Classes keep their shares to within one sample. From a sequence the last samples are taken,
    since neighbours are similar.

    Args:
        samples: The samples to choose from.
        size: The number of samples to choose.
        owners: The client of each sample, (N,). Each client has a sequence of its own, from whose
            end it gives its share. It keeps a sample for training, if `size` allows that.
        to_train: Whether the chosen samples are the ones for training.

    Returns:
        The ids of the other samples, and the chosen ids, both ascending.
    """
    if not 0 < size < len(samples):
        raise UserError(
            f"{size} of {len(samples)} samples would be held out, expected at least one, and at "
            "least one for training: add samples, or pass your own validation and test sets"
        )
    targets, rng = samples.targets, np.random.Generator(np.random.Philox(0))
    if _in_order(samples) and owners is not None:
        held = _ends_of_owners(owners, size, to_train=to_train)
    elif _in_order(samples):
        held = np.arange(len(samples) - size, len(samples))
    elif isinstance(targets, np.ndarray) and targets.ndim == 1 and targets.dtype == np.int64:
        held = stratified(np.unique(targets, return_inverse=True)[1], size, rng)
    else:
        held = np.sort(rng.permutation(len(samples))[:size])
    return np.delete(np.arange(len(samples)), held), held


def _ends_of_owners(owners: NDArray[Any], size: int, *, to_train: bool) -> NDArray[np.int64]:
    """Choose the last samples of each owner, in proportion to its number of samples."""
    _, owner, counts = np.unique(owners, return_inverse=True, return_counts=True)
    by_owner = np.argsort(owner, kind="stable")
    from_end = np.empty(len(owner), dtype=np.int64)
    from_end[by_owner] = np.repeat(np.cumsum(counts), counts) - 1 - np.arange(len(owner))
    turn = (from_end + 0.5) / counts[owner]
    if to_train:
        turn[from_end == 0] -= 1  # every owner gets a sample before any gets two
    else:
        turn[from_end == counts[owner] - 1] += 1  # an owner's only remaining sample goes last
    later_first = -np.arange(len(owner))
    return np.sort(np.lexsort((later_first, turn))[:size])


def chosen(samples: S, ids: NDArray[np.int64]) -> S:
    """Return the samples with these ids."""
    return type(samples).of_own(*samples.take(ids))


def _in_order(samples: Samples) -> bool:
    """Whether samples are parts of a sequence, such as text: whole numbers with a target for each,
    or without targets."""
    inputs, targets = samples.inputs, samples.targets
    if not isinstance(inputs, np.ndarray) or inputs.dtype.kind not in "iu" or inputs.ndim != 2:
        return False
    return targets is None or (isinstance(targets, np.ndarray) and targets.shape == inputs.shape)


def stratified(labels: Labels, size: int, rng: np.random.Generator) -> NDArray[np.int64]:
    """Draw `size` ids of labels (N,) and return them ascending; each class keeps its share, rounded
    so that the sum is `size` (largest remainders)."""
    counts, rest = np.divmod(np.bincount(labels) * size, len(labels))
    counts[np.argsort(-rest, kind="stable")[: size - counts.sum()]] += 1
    chosen = [
        rng.permutation(np.flatnonzero(labels == label))[:count]
        for label, count in enumerate(counts)
    ]
    return np.sort(np.concatenate(chosen))
