"""Images in copies of data sets: they are decoded, and the result is cached."""

from __future__ import annotations

import contextlib
import gc
import glob
import io
import os
import shutil
import tempfile
import zipfile
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from teleport_bench.core.errors import UserError, first_few, in_short, nearest
from teleport_bench.core.files import PART, make_private, refuse_shared, remove_abandoned, replacing
from teleport_bench.core.machine import free_memory
from teleport_bench.data.dataset import Split
from teleport_bench.data.samples import Labels
from teleport_bench.data.source import (
    Files,
    NoDataError,
    Source,
    check_classes,
    check_split,
    divided,
    files_of,
    no_messages,
    no_progress_bars,
    read_card,
    refuse_script,
)

if TYPE_CHECKING:
    import datasets
    from PIL import Image

IMAGE_READERS = ("parquet", "arrow", "imagefolder", "webdataset")  # readers of `datasets`

STORED = ("binary", "large_binary", "string", "large_string", "null")  # types with images or paths

BATCH = 1000  # rows that are decoded at a time

CHANNELS = {"L": 1, "RGB": 3}  # channels of the modes of Pillow that are accepted
FORMATS = ("PNG", "JPEG", "WEBP", "BMP", "PPM", "TIFF")  # all formats would take longer
Splits = tuple[Split, Split]  # training and test images, divided as in their source
DAMAGED = (OSError, ValueError, RuntimeError, EOFError, KeyError, zipfile.BadZipFile)
"""Errors for missing, damaged and shared files."""

Kind = tuple[str, tuple[int, int]]  # (mode, (width, height)) of an image


def pixels_of(cell: Any, where: str, links: Path, room: int) -> tuple[Kind, bytes]:
    """Return the kind of an image and its bytes, with channels last, turned by its EXIF
    orientation. links: the folder of files that cells may name. room: bytes that may be decoded."""
    from PIL import ExifTags, Image, ImageOps, UnidentifiedImageError

    try:
        with Image.open(_file(cell, where, links), formats=FORMATS) as image:
            _check_image(image, where, room)
            image.load()
            # checking every image would take as long as decoding a small one
            if (image.info or image.format == "TIFF") and image.getexif().get(
                ExifTags.Base.Orientation
            ):
                turned = ImageOps.exif_transpose(image)
                return (turned.mode, turned.size), turned.tobytes()
            return (image.mode, image.size), image.tobytes()
    except UserError:
        raise
    except UnidentifiedImageError as error:
        raise UserError(
            f"{where}: the image cannot be decoded; expected one of {', '.join(FORMATS)}: "
            "convert it"
        ) from error
    except Exception as error:  # the file may contain anything, and Pillow may raise anything
        raise UserError(f"{where}: the image cannot be decoded ({in_short(error)})") from error


def _file(cell: Any, where: str, links: Path) -> io.BytesIO | str:
    """The bytes or the file that hold the image of a cell."""
    data, path = (cell.get("bytes"), cell.get("path")) if isinstance(cell, dict) else (None, None)
    if data:
        return io.BytesIO(data)
    if not path:
        raise UserError(f"{where} has no image")
    if not Path(os.path.normpath(path)).is_relative_to(links):
        raise UserError(
            f"{where} has the file name {path!r} instead of an image, but that file is not part "
            "of the data's checksum: store the image itself"
        )
    return str(path)


def _check_image(image: Image.Image, where: str, room: int) -> None:
    """Raise UserError for an image in another mode, for one that is too large, and for several
    images."""
    mode, size = image.mode, image.size
    if image.format == "TIFF" and getattr(image, "n_frames", 1) > 1:
        raise UserError(f"{where}: the file has several images: write a file for each")
    if mode not in CHANNELS:
        raise UserError(
            f"{where}: the image has mode '{mode}'; expected L (grey) or RGB: convert it"
        )
    if size[0] * size[1] * CHANNELS[mode] > room:
        raise UserError(
            f"{where}: with this image of {size[0]}x{size[1]} pixels the split needs more than "
            f"{max_bytes() / 2**30:.3g} GiB, a quarter of the free memory: use fewer or smaller "
            "images"
        )


def max_bytes() -> int:
    """Limit on the bytes of data files, which briefly need up to four times as much memory."""
    return free_memory() // 4


def words(kind: Kind) -> str:
    """A kind in words, as in "RGB 32x32"."""
    mode, (width, height) = kind
    return f"{mode} {width}x{height}"


class Copy(NamedTuple):
    """An open copy of a data set, whose data files are of one kind. splits: names of the files of
    each split. links: an empty folder."""

    folder: Path
    files: Files
    card: Mapping[str, Any]
    kind: str
    splits: Mapping[str, list[str]]
    links: Path


@contextlib.contextmanager
def opened(folder: Path, source: Source) -> Iterator[Copy]:
    """Open a copy. Raises UserError if it cannot be read, also later in this block, and NoDataError
    if it has no data files."""
    import datasets

    files = files_of(folder)
    refuse_script(files, source, str(folder))
    card = read_card(files, folder)
    kind, splits = divided(files, card, folder, source.subset)
    if not splits or [] in (splits.get(source.train), splits.get(source.test)):
        others = f" among {first_few(list(files))}" if files else ""
        raise NoDataError(
            f"{folder} has no data files{others}: add csv, json, parquet, txt or images"
        )
    with no_progress_bars(datasets), no_messages(), tempfile.TemporaryDirectory() as temporary:
        links = Path(temporary).resolve() / "data"
        try:
            yield Copy(folder, files, card, kind, splits, links)
        except UserError:
            raise
        except KeyError as error:  # raised for a row by the reader of image folders
            raise UserError(
                f"{folder}: not every image has the column {error}; make a folder for each class "
                "in the folder of each split"
            ) from error
        except Exception as error:  # with any content, the libraries may raise anything
            said = in_short(error).replace(str(links), str(folder))
            raise UserError(f"{folder} cannot be read as a data set: {said}") from error
        finally:
            if kind == "imagefolder":  # its reader leaves metadata files open: Python would warn
                gc.collect()


def decode(folder: Path, source: Source) -> Splits:
    """Return the training and test images of a copy; no test images if it has no splits. Raises
    UserError if it is not an image classification set."""
    with opened(folder, source) as copy:
        if copy.kind not in IMAGE_READERS:
            raise UserError(
                f"{folder} has data in {next(iter(copy.splits.values()))[0]}, expected "
                "images, or parquet, arrow or tar files with them: unpack or convert it"
            )
        rows = _streamed(copy)
        train = _split(rows, source.train, copy, source)
        if source.test == "test" and list(rows) == [source.train]:
            return train, Split.of_own(train.images[:0], train.labels[:0])
        return train, _split(rows, source.test, copy, source)


def _streamed(copy: Copy) -> datasets.IterableDatasetDict:
    """Stream the rows of all splits. `datasets` only sees links to their files, so that it reads no
    others; they are copied if the system refuses links."""
    import datasets

    splits: dict[str, list[str]] = {}
    for split, names in copy.splits.items():
        if copy.kind == "imagefolder":
            check_classes(names)
        for name in names:
            link = copy.links / name
            link.parent.mkdir(parents=True, exist_ok=True)
            splits.setdefault(split, []).append(str(link))
            try:
                link.symlink_to(copy.files[name].absolute())
            except OSError:  # Windows lets only administrators make links
                shutil.copyfile(copy.files[name], link)
    # it makes no second copy of the files, since they are streamed; only lock files
    cache = str(copy.links.with_name("cache"))
    every = f"{glob.escape(str(copy.links))}/**"
    builder = datasets.load_dataset_builder(copy.kind, data_files=every, cache_dir=cache)
    builder.config.data_files = splits
    if hasattr(builder.config, "batch_size"):  # parquet: by default whole groups
        builder.config.batch_size = BATCH
    return builder.as_streaming_dataset()


def _split(splits: datasets.IterableDatasetDict, name: str, copy: Copy, source: Source) -> Split:
    """Decode one split. Threads do not help: with small images they wait for the GIL."""
    where = f"{copy.folder}, {name}"
    rows = _rows(splits, name, where, source)
    pixels, labels = bytearray(), list[Labels]()
    first: Kind | None = None
    done, room = 0, max_bytes()
    with contextlib.closing(rows.iter(batch_size=BATCH)) as batches:
        for batch in batches:
            block: list[bytes] = []
            for row, cell in enumerate(batch[source.image].to_pylist(), done):
                kind, image = pixels_of(cell, f"{where}, row {row}", copy.links, room)
                room -= len(image)
                first = first or kind
                if kind != first:
                    raise UserError(
                        f"{where}: the image of row {row} is {words(kind)}, but that of "
                        f"row 0 is {words(first)}: convert all to one size and mode"
                    )
                block.append(image)
            assert first
            width, height = first[1]
            array = np.frombuffer(b"".join(block), np.uint8)
            array = array.reshape(len(block), height, width, -1).transpose(0, 3, 1, 2)
            pixels += array.tobytes()
            labels.append(_labels(batch[source.label], source.label, where))
            done += len(block)
    if not first:
        raise UserError(f"{where} has no rows")
    array = np.frombuffer(pixels, np.uint8).reshape(done, -1, height, width)
    return Split.of_own(array, np.concatenate(labels))


def check_columns(chosen: Mapping[str, str], columns: Collection[str], where: str) -> None:
    """Raise UserError if a column that an option names is missing. chosen: columns by option."""
    for option, column in chosen.items():
        if column not in columns:
            raise UserError(
                f"{where} has no column '{column}'{nearest(column, columns)}; set the option "
                f"'{option}'"
            )


def _rows(
    splits: datasets.IterableDatasetDict, name: str, where: str, source: Source
) -> datasets.IterableDataset:
    """Return the rows of a split with encoded images. Raises UserError if columns are missing."""
    import datasets

    check_split(name, splits, where)
    rows = splits[name]
    if list(rows.features) == ["image"]:
        raise KeyError(source.label)  # images beside each other, in no folder of a class
    check_columns({"image": source.image, "label": source.label}, rows.features, where)
    kind = rows.features[source.image]
    if not isinstance(kind, datasets.Image | dict) and getattr(kind, "dtype", "") not in STORED:
        raise ValueError(
            f"{name}: the column '{source.image}' has {kind}, expected images; set the option "
            "'image' to another column"
        )
    rows = rows.select_columns([source.image, source.label])
    rows = rows.cast_column(source.image, datasets.Image(decode=False))
    return rows.with_format("arrow")


def _labels(found: Any, column: str, where: str) -> Labels:
    """Return the labels of an arrow column."""
    if found.null_count or not str(found.type).startswith(("int", "uint")):
        raise UserError(
            f"{where}: the labels in the column '{column}' are {found.type} with "
            f"{found.null_count} missing, expected a whole number for every image: correct them, "
            "or choose another column with 'label'"
        )
    labels: NDArray[np.integer] = found.to_numpy()
    if len(labels) and labels.max() >= 2**63:
        raise UserError(
            f"{where}: the column '{column}' has the label {labels.max()}, expected 0 to C-1 for "
            "C classes: renumber the classes, or choose another column with 'label'"
        )
    return labels.astype(np.int64)


def cached(key: str, decode: Callable[[], Splits]) -> Splits:
    """Return the cached value of `key`; if there is none, call `decode` and cache its result.

    A file has four arrays in NumPy's .npz format, which contains a checksum for each. It is written
    atomically, so that processes may decode the same set at once. A damaged file, or a file that
    others can write, is ignored.
    """
    with contextlib.suppress(*DAMAGED):
        return _read_cached(cache_folder() / key)
    splits = decode()
    with contextlib.suppress(OSError, RuntimeError):
        _write_cached(cache_folder() / key, splits)
    return splits


def cache_folder() -> Path:
    """Return `teleport-bench/data` in the user's cache, an absolute $XDG_CACHE_HOME or ~/.cache.
    Raises RuntimeError for a user without a home."""
    named = Path(os.environ.get("XDG_CACHE_HOME", ""))
    cache = named if named.is_absolute() else Path.home() / ".cache"
    return cache / "teleport-bench" / "data"


def _read_cached(path: Path) -> Splits:
    refuse_shared(path.parent.stat())
    with path.open("rb") as file:
        refuse_shared(os.fstat(file.fileno()))
        with np.load(file) as arrays:
            train, labels, test, test_labels = (arrays[f"arr_{i}"] for i in range(4))
    return Split.of_own(train, labels), Split.of_own(test, test_labels)


def _write_cached(path: Path, splits: Splits) -> None:
    make_private(path.parent)
    remove_abandoned(path.parent.glob(f"*{PART}"))
    # not synced to the disk: a file that a crash damaged is noticed
    with replacing(path, mode=0o600, sync=False) as file:
        np.savez(file, *(array for split in splits for array in (split.images, split.labels)))
