"""Image data sets in a folder or on the Hugging Face hub, and the search for any data set."""

from __future__ import annotations

import dataclasses
import functools
import glob
import hashlib
import json
import os
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from pathlib import Path, PurePosixPath
from typing import Annotated, Any, Literal

import numpy as np
from pydantic import Field, NonNegativeInt, PositiveInt

from teleport_bench.core.absent import Absent
from teleport_bench.core.data_folders import DATA_VARIABLE
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import DATA
from teleport_bench.data.dataset import (
    PARTS,
    Dataset,
    Split,
    hold_out,
    no_test_samples,
    select_samples,
    stratified,
)
from teleport_bench.data.decoding import Splits, cached, decode
from teleport_bench.data.places import NAME, Id, local_paths
from teleport_bench.data.source import (
    CARDS,
    NoDataError,
    Source,
    class_folders,
    data_files,
    files_of,
    files_to_download,
    fingerprint,
    missing_files,
    no_progress_bars,
    refuse_script,
)
from teleport_bench.data.watched import watch

Held = NonNegativeInt | Annotated[float, Field(gt=0, lt=1)]
"""A number or a fraction of the samples. With 0, there is no validation set."""

Shrink = Annotated[Literal[1, 2, 4], Absent(1)]
"""A factor by which images become smaller. At 1 it is no part of a run's id."""


MAX_HELD_OUT = 5000
"""By default a tenth of the images is held out, and at most so many."""

HUB_TIMEOUT = 10.0  # seconds to wait for the hub's first answer
MAX_PATTERNS = 1000  # limit on the files that are fetched by name; otherwise by their folders

VERSION = 5  # version of cached data: raise it if the same files are decoded differently


@DATA.register("hub")
def hub(
    *,
    source: Id,
    subset: str | None = None,
    image: str = "image",
    label: str = "label",
    train: str = "train",
    test: str = "test",
    revision: str | None = None,
    validation: Held | None = None,
    limit: PositiveInt | None = None,
    size: Annotated[Annotated[int, Field(ge=1, le=4096)] | None, Absent(None)] = None,
) -> Dataset:
    """An image folder with a subfolder for each class, or an image set of the Hugging Face hub.

    A folder has its pictures as `photos/cat/1.jpg`, or with splits as `photos/train/cat/1.jpg` and
    `photos/test/cat/2.jpg`. Without `size`, all must have one size, and be all grey or all RGB.

    The images for `validation` and `limit` are drawn with seed 0, and each class keeps its
    proportion to within one image.

    Args:
        source: A folder, relative to the suite or in the --data folder, or an id on the hub, as in
            "uoft-cs/cifar100".
        subset: The data set's configuration; required if it has several.
        image: The column of images.
        label: The column of labels, which are 0..C-1 for C classes.
        train: The split to train on.
        test: The split to test on. If the data set has only a training split, as many of its images
            are held out for testing as for validation.
        revision: A commit, tag or branch of the hub's repository; None for its main branch.
        validation: The number or fraction of the training images to hold out for validation; 0 to
            train on all of them. By default a tenth, and at most 5,000. A split called "validation"
            is not read.
        limit: How many of the remaining images to train on; None for all.
        size: Scales each image so that its shorter side has so many pixels, and crops the centre
            square. Transparent parts become white. If no image has colours, there is one channel.

    Returns:
        The decoded images, which are cached for later runs.

    Raises:
        UserError: If there is no copy of the data, or it is not an image classification set.
    """
    location = Source(source, subset, image, label, train, test, revision, size)
    return from_hub(source, location, validation, limit)


@DATA.register("mnist")
def mnist(
    *, validation: Held = 5000, limit: PositiveInt | None = None, shrink: Shrink = 1
) -> Dataset:
    """70,000 grey 28x28 images of handwritten digits, 10,000 for test (hub: ylecun/mnist).

    Source: LeCun et al. 1998.

    Args:
        validation: The number or fraction of the training images to hold out for validation; 0 to
            train on all of them.
        limit: How many of the remaining images to train on; None for all.
        shrink: Replaces each square of so many pixels a side by its mean, for cheaper runs.
    """
    return _shrunk(
        from_hub("mnist", Source("ylecun/mnist"), validation, limit, SIZES["mnist"]), shrink
    )


@DATA.register("fashion_mnist")
def fashion_mnist(
    *, validation: Held = 5000, limit: PositiveInt | None = None, shrink: Shrink = 1
) -> Dataset:
    """70,000 grey 28x28 images of clothes, 10,000 for test (hub: zalando-datasets/fashion_mnist).

    Source: Xiao et al. 2017.

    Args:
        validation: The number or fraction of the training images to hold out for validation; 0 to
            train on all of them.
        limit: How many of the remaining images to train on; None for all.
        shrink: Replaces each square of so many pixels a side by its mean, for cheaper runs.
    """
    source = Source("zalando-datasets/fashion_mnist")
    return _shrunk(
        from_hub("fashion_mnist", source, validation, limit, SIZES["fashion_mnist"]), shrink
    )


@DATA.register("cifar10")
def cifar10(
    *, validation: Held = 5000, limit: PositiveInt | None = None, shrink: Shrink = 1
) -> Dataset:
    """60,000 RGB 32x32 images of 10 classes, 10,000 for test (hub: uoft-cs/cifar10).

    Source: Krizhevsky 2009.

    Args:
        validation: The number or fraction of the training images to hold out for validation; 0 to
            train on all of them.
        limit: How many of the remaining images to train on; None for all.
        shrink: Replaces each square of so many pixels a side by its mean, for cheaper runs.
    """
    source = Source("uoft-cs/cifar10", image="img")
    return _shrunk(from_hub("cifar10", source, validation, limit, SIZES["cifar10"]), shrink)


Sizes = tuple[int, int, tuple[int, ...]]
"""Number of training images, of test images, and their shape."""

SIZES: dict[str, Sizes] = {
    "mnist": (60_000, 10_000, (1, 28, 28)),
    "fashion_mnist": (60_000, 10_000, (1, 28, 28)),
    "cifar10": (50_000, 10_000, (3, 32, 32)),
}
"""The numbers of training and test images, and the image shape, of each known data set. They reveal
incomplete downloads. All have 10 classes.
"""


def training_size(data: Mapping[str, Any]) -> int | None:
    """Count the training samples of a data set without reading it, if its size is known.

    Args:
        data: The chosen data set, with all of its options.

    Returns:
        The number for MNIST, Fashion-MNIST and CIFAR-10; None for other data sets, and for options
        that leave too few images.
    """
    if DATA.built_in_name(data) not in SIZES:
        return None
    n_images = SIZES[data["name"]][0]
    n_left = n_images - _count_held_out(data["validation"], n_images)
    n_used = data["limit"] or n_left
    return n_used if 0 < n_used <= n_left else None


def image_format(data: Mapping[str, Any]) -> tuple[tuple[int, ...], int] | None:
    """Return the shape of a known data set's images and its number of classes, or else None."""
    if DATA.built_in_name(data) not in SIZES:
        return None
    channels, *sides = SIZES[data["name"]][2]
    return (channels, *(side // data.get("shrink", 1) for side in sides)), 10


def _shrunk(dataset: Dataset, factor: int) -> Dataset:
    """Replace each square of `factor` x `factor` pixels by its rounded mean."""

    def shrink(split: Split) -> Split:
        # NumPy's mean over two short axes takes several times as long
        lines = sum(split.images[:, :, i::factor].astype(np.int32) for i in range(factor))
        sums = sum(np.asarray(lines)[..., i::factor] for i in range(factor))
        means = np.divide(sums, factor**2, dtype=np.float32)
        return Split(means.round().astype(np.uint8), split.labels)

    if factor == 1:
        return dataset
    parts: dict[str, Any] = {part: shrink(getattr(dataset, part)) for part in PARTS}
    return dataclasses.replace(dataset, **parts)


def _count_held_out(validation: Held | None, n_images: int) -> int:
    if validation is None:
        return min(MAX_HELD_OUT, max(1, round(n_images / 10)))
    return validation if isinstance(validation, int) else round(validation * n_images)


def from_hub(
    name: str,
    source: Source,
    validation: Held | None,
    limit: int | None,
    expected: Sizes | None = None,
) -> Dataset:
    """Read an image data set, and hold out a part of its training images for validation.

    Args:
        name: The name of the resulting data set.
        source: Its id on the hub, and the splits and columns to read.
        validation: The number or fraction of the training images to hold out; None for the default.
        limit: How many of the remaining images to train on; None for all.
        expected: The sizes that a complete copy has; None to accept any.

    Returns:
        The data set. If the source has no test split, test images are held out as well.

    Raises:
        UserError: If there is no valid copy, or it has too few images for `validation` and `limit`.
    """
    (splits, folder_names), origin = _read_with_names(source)
    n_classes = _check_and_count_classes(source, splits, expected)
    train, test = splits
    n_held = _count_held_out(validation, len(train))
    if (validation and n_held < 1) or n_held + (limit or 1) > len(train):
        raise UserError(
            f"{name}: {n_held} images for validation and {limit or 'at least 1'} for training, "
            f"expected at least one and together at most the {len(train)} of the split "
            f"'{source.train}': change 'validation' or 'limit'"
        )
    # A data set without a test split gets one of the validation set's size, if there is one.
    if not len(test) and not n_held:
        raise no_test_samples(name)
    if not len(test):
        train_ids, test_ids = hold_out(train, n_held)
        test = select_samples(train, test_ids)
        train = select_samples(train, train_ids)
    rng = np.random.Generator(np.random.Philox(0))
    validation_ids = stratified(train.labels, n_held, rng)
    used_ids = np.delete(np.arange(len(train)), validation_ids)
    if limit:
        used_ids = used_ids[stratified(train.labels[used_ids], limit, rng)]
    parts = select_samples(train, used_ids), select_samples(train, validation_ids), test
    labels = folder_names if len(folder_names) == n_classes else ()
    return Dataset(name, *parts, n_classes, origin=origin, labels=labels)


def read(source: Source) -> tuple[Splits, dict[str, str]]:
    """Read the images of a data set from the first place that has its files.

    The places are those of `copies`. The same files are only decoded once.

    Args:
        source: Its id on the hub, and the splits and columns to read.

    Returns:
        (training images, test images), and their origin for the run's record: the data set's id,
        with a checksum of the files or the hub's revision.

    Raises:
        UserError: If there is no copy, or it is not an image classification set.
    """
    (splits, _), origin = _read_with_names(source)
    return splits, origin


def _read_with_names(source: Source) -> tuple[tuple[Splits, tuple[str, ...]], dict[str, str]]:
    """Like `read`, but pair the images with the names of their classes' folders, if any."""
    options = (source.subset, source.image, source.label, source.train, source.test, source.size)

    def read_copy(folder: Path, origin: Mapping[str, str]) -> tuple[Splits, tuple[str, ...]]:
        identity = json.dumps([VERSION, origin, options])
        key = hashlib.sha256(identity.encode()).hexdigest()[:32]

        def decode_unchanged() -> Splits:
            splits = decode(folder, source)
            if origin.get("files") not in (None, fingerprint(files_of(folder))):
                raise UserError(f"{folder} changed while it was read: run the command again")
            return splits

        return cached(key, decode_unchanged), class_folders(files_of(folder))

    return of_first_copy(source, read_copy)


def of_first_copy[T](
    source: Source, read: Callable[[Path, Mapping[str, str]], T]
) -> tuple[T, dict[str, str]]:
    """Read a data set from the first of its `copies` that has data files.

    Args:
        source: The data set to look for.
        read: Called with a copy's folder and origin. It raises NoDataError to skip that copy.

    Returns:
        The result of `read`, and the origin of that copy.

    Raises:
        UserError: If there is no copy. The message says where it looked.
    """
    missing: list[str] = []
    for folder, origin in copies(source, missing):
        try:
            return read(folder, origin), origin
        except NoDataError as error:
            missing.append(str(error))
    remedy = "Give its path relative to the suite, or choose the folder that has it with --data"
    if _may_be_on_hub(source):
        last = source.id.rpartition("/")[2]
        remedy = (
            f"Choose a folder DIR with --data or {DATA_VARIABLE} where DIR/{last} or "
            f"DIR/{source.id} is a copy of its repository, or run once with access to "
            f"https://huggingface.co/datasets/{source.id}"
        )
    raise UserError(
        f"no copy of the data set {source.id} was found: {'; '.join(missing)}. {remedy}"
    )


def _may_be_on_hub(source: Source) -> bool:
    """Whether a source can be an id, unlike `../photos` and `patients.csv`."""
    is_file_name = "/" not in source.id and bool(data_files([source.id]))
    return bool(NAME.fullmatch(source.id)) and not is_file_name


_MAY_DOWNLOAD = ContextVar("may_download", default=True)


@contextmanager
def without_downloads() -> Iterator[None]:
    """Only use the copies of data sets that this machine has, in this block."""
    token = _MAY_DOWNLOAD.set(False)
    try:
        yield
    finally:
        _MAY_DOWNLOAD.reset(token)


def copies(source: Source, missing: list[str]) -> Iterator[tuple[Path, dict[str, str]]]:
    """Look for copies of a data set: under --data, beside the suite, then on the hub.

    Files are only downloaded when the caller has rejected all local copies.

    Args:
        source: The data set to look for.
        missing: For each place that has no copy, the reason is appended to this list.

    Yields:
        A file or folder, and its origin: the id, with a checksum of the files or the hub's
        revision.

    Raises:
        UserError: If the hub refuses access to the data set, or does not know it.
    """
    from huggingface_hub import snapshot_download, utils
    from huggingface_hub.errors import HfHubHTTPError

    for path in local_paths(source.id, also_last_part=True):
        watch(path)
        if os.path.exists(path):  # noqa: PTH110 - pathlib raises for a name too long
            yield path, {"source": source.id, "files": fingerprint(files_of(path))}
        else:
            missing.append(f"{path} does not exist")
    if not _may_be_on_hub(source):
        return
    snapshot: Path | None = None
    fetch = functools.partial(snapshot_download, source.id, repo_type="dataset")
    with suppress(OSError, ValueError), no_progress_bars(utils):
        # without `allow_patterns=[]`, a copy that lacks any file of the repository would be refused
        snapshot = Path(fetch(revision=source.revision, local_files_only=True, allow_patterns=[]))
    if snapshot:
        absent, is_certain = missing_files(snapshot, source)
    else:
        absent = []
        is_certain = False
    if snapshot is None:
        missing.append("the hub's cache does not contain it")
    elif absent:
        missing.append(f"{snapshot} lacks {len(absent)} files, such as {absent[0]}")
    elif is_certain:
        yield snapshot, {"source": source.id, "revision": snapshot.name}
    if not _MAY_DOWNLOAD.get():
        return
    try:
        folder = _download(source, snapshot.name if snapshot else None)
    except UserError:
        raise
    except Exception as error:  # a network or a server can cause any error
        status = error.response.status_code if isinstance(error, HfHubHTTPError) else None
        reason = " ".join(str(error if status else error.__cause__ or error).split())
        missing.append(f"it cannot be downloaded from the hub ({reason})")
        if snapshot is None and status in (401, 403, 404):
            raise UserError(
                f"the hub refuses the data set {source.id}: {reason} Or use a folder with a copy "
                f"of https://huggingface.co/datasets/{source.id} with --data ({missing[0]})"
            ) from error
    else:
        yield folder, {"source": source.id, "revision": folder.name}
        return
    if snapshot and not absent and not is_certain:
        missing.append(f"without the hub's list of files, {snapshot} may be incomplete")


def _download(source: Source, revision: str | None) -> Path:
    """Download the files of a data set that are missing from the hub's local cache.

    `revision` is that of a partial download which should be completed, if there is one.
    """
    from huggingface_hub import HfApi, snapshot_download, utils

    revision = revision or source.revision
    # a download would wait forever for a server that does not answer
    info = HfApi().dataset_info(source.id, revision=revision, timeout=HUB_TIMEOUT)
    names = [file.rfilename for file in info.siblings or ()]
    refuse_script(names, source, f"the data set {source.id}")
    fetch = functools.partial(snapshot_download, source.id, repo_type="dataset", revision=revision)
    with no_progress_bars(utils):
        cards = Path(fetch(allow_patterns=list(CARDS)))
    files: Collection[str] = files_to_download(names, cards, source)
    if len(files) > MAX_PATTERNS:  # each name is compared with each pattern
        files = {
            f"{glob.escape(str(PurePosixPath(name).parent))}/*".removeprefix("./") for name in files
        }
    else:
        files = [glob.escape(name) for name in files]
    is_interactive = sys.stderr.isatty() or "ipykernel" in sys.modules
    with nullcontext() if is_interactive else no_progress_bars(utils):
        return Path(fetch(allow_patterns=list(files)))


def _check_and_count_classes(source: Source, splits: Splits, expected: Sizes | None) -> int:
    """Return the number of classes. Raises UserError unless the splits have the expected sizes."""
    train, test = splits
    train_shape = train.images.shape[1:]
    test_shape = test.images.shape[1:]
    if expected and (len(train), len(test), train_shape, test_shape) != (*expected, expected[2]):
        n_train, n_test, shape = expected
        raise UserError(
            f"{source.id}: got {len(train)} training and {len(test)} test images of shape "
            f"{train_shape} and {test_shape}, expected {n_train} and {n_test} of {shape}: "
            "the copy is incomplete, or another data set; get it again"
        )
    classes = np.unique(train.labels)
    n_classes = 10 if expected else int(classes[-1]) + 1
    if not np.array_equal(classes, np.arange(len(classes))) or len(classes) != n_classes:
        raise UserError(
            f"{source.id}: the labels of '{source.train}' are {_format_labels(classes)}, "
            f"expected 0 to {max(n_classes - 1, 0)} without gaps: renumber the classes, or choose "
            "another column with 'label'"
        )
    unknown_labels = np.setdiff1d(test.labels, classes)
    if len(unknown_labels):
        raise UserError(
            f"{source.id}: '{source.test}' has labels {_format_labels(unknown_labels)}, which "
            f"'{source.train}' does not have, expected 0 to {n_classes - 1}: choose other splits "
            "with 'train' and 'test'"
        )
    return n_classes


def _format_labels(labels: np.ndarray[tuple[int], np.dtype[np.int64]]) -> str:
    """Format the first twelve labels for an error message."""
    first = ", ".join(map(str, labels[:12]))
    return f"{first}, .." if len(labels) > 12 else first
