"""The data set `libsvm`: sparse text files with one sample in each line."""

from __future__ import annotations

import io
import json
import re
from pathlib import Path
from typing import IO, Annotated

from pydantic import Field, PositiveInt

from teleport_bench.core.errors import UserError, first_line
from teleport_bench.core.registry import DATA
from teleport_bench.core.texts import HEAD, decoded, unpacked
from teleport_bench.data.array_files import ArrayData, Arrays, find_file, first_existing
from teleport_bench.data.hub import Held
from teleport_bench.data.places import Id
from teleport_bench.data.source import PACKED, fingerprint

COLLECTION = "https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets/"
"""Where the authors of LIBSVM publish a9a, w8a, epsilon, rcv1 and other data sets."""

SUFFIXES = (*PACKED, ".txt", ".libsvm", ".svm")
"""Endings of a file's name that `source` may leave out. Browsers add .txt to a download."""

MAX_FEATURES = 2**31 - 1
"""The largest index that scikit-learn reads."""


@DATA.register("libsvm")
def libsvm(
    *,
    source: Id,
    test: Id | None = None,
    features: Annotated[int, Field(gt=0, le=MAX_FEATURES)] | None = None,
    lines: PositiveInt | None = None,
    classes: bool | None = None,
    validation: Held | None = None,
) -> ArrayData:
    """A file in the sparse format of LIBSVM and SVMlight, such as a9a, w8a or rcv1.

    Each line is one sample, as in `-1 3:1 11:0.5`: its target, and the features that are not zero.
    Features are numbered from 1, or from 0 if that index occurs. The values are not scaled. The
    file may be compressed (.bz2, .gz, .xz), and is read by scikit-learn. It is not downloaded: get
    it from https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets/.

    Args:
        source: The file, relative to the suite or in the --data folder. An ending such as .bz2 may
            be left out.
        test: The name of a file of test samples. By default it is the source's name with `.t`, as
            in a9a.t, if that file exists.
        features: The number of features; by default the largest index in the files.
        lines: Read only this many lines from the start of the source; None for all.
        classes: Whether the targets are classes, for problems with a model. By default they are if
            all are integers, such as -1 and +1, and the loss is not `mse`.
        validation: The number or fraction of the samples to hold out for validation. By default the
            problems `logistic_regression` and `least_squares` train on all samples, and others hold
            out a tenth, and another tenth for testing if there is no test file.

    Returns:
        Sparse samples in float64.

    Raises:
        UserError: If a file is missing, or has a line in another format.
    """
    remedy = f"download it, for example from {COLLECTION}"
    train_path = find_file(source, SUFFIXES, remedy)
    test_path = find_file(test, SUFFIXES, remedy) if test else _usual_test_file(train_path)
    paths = {"train": train_path} | ({"test": test_path} if test_path else {})
    parts = _read_files(list(paths.values()), features, lines)
    return ArrayData(
        source,
        train=parts[0],
        test=parts[1] if test_path else None,
        held_out=validation,
        classes=classes,
        origin={"source": source, "files": fingerprint(paths)},
    )


def _usual_test_file(train_path: Path) -> Path | None:
    """Return the test file that LIBSVM's naming implies, such as a9a.t for a9a, if it exists."""
    name = train_path.stem if train_path.suffix in SUFFIXES else train_path.name
    # A browser calls a second download of a9a.t either "a9a (1).t" or "a9a.t (1)".
    names = (f"{name}.t", re.sub(r"( ?\(\d+\))?$", r".t\1", name, count=1))
    paths = (first_existing(train_path.with_name(test_name), SUFFIXES) for test_name in names)
    return next(filter(None, paths), None)


def _read_files(paths: list[Path], n_features: int | None, n_lines: int | None) -> list[Arrays]:
    """Read files together, so that they agree on the number and the numbering of features."""
    from scipy import sparse
    from sklearn.datasets import load_svmlight_files

    train_path, *other_paths = paths
    train_file = _first_lines(train_path, n_lines) if n_lines else _open_for_parser(train_path)
    files = [train_file, *map(_open_for_parser, other_paths)]
    try:
        loaded = load_svmlight_files(files)
    except (ValueError, OverflowError, OSError, EOFError) as error:
        for path in paths:
            _refuse_bad_line(path)
        raise UserError(f"{paths[0]} is not a LIBSVM file: {first_line(error)}") from error
    parts = []
    for path, inputs, targets in zip(paths, loaded[::2], loaded[1::2], strict=True):
        if not inputs.nnz:
            raise UserError(f"{path} has no features, expected lines such as '-1 3:1 11:0.5'")
        if n_features and n_features < inputs.shape[1]:
            raise UserError(
                f"{path} has {inputs.shape[1]} features, which is more than features = "
                f"{n_features}: raise the option, or remove it"
            )
        matrix = sparse.csr_array(inputs)
        matrix.resize(len(targets), n_features or inputs.shape[1])
        parts.append(Arrays(matrix, targets))
    return parts


def _open_for_parser(path: Path) -> str | IO[bytes]:
    """Return the path if scikit-learn can stream the file, or else its content in plain UTF-8."""
    head = _content(path, HEAD)
    is_plain = json.detect_encoding(head) == "utf-8" and b"\r" not in head
    if is_plain and (path.suffix in (".gz", ".bz2") or path.suffix not in PACKED):
        return str(path)
    return io.BytesIO(decoded(_content(path), str(path)).encode())


def _first_lines(path: Path, n_lines: int) -> IO[bytes]:
    """Return the start of a file in plain UTF-8, without reading much more than that."""
    limit = HEAD
    content = _content(path, limit)
    while len(content) == limit and content.count(b"\n") <= n_lines:
        limit *= 4
        content = _content(path, limit)
    if len(content) == limit:  # the last line is cut off, perhaps within a character
        is_utf8 = json.detect_encoding(content).startswith("utf-8")
        content = content.rpartition(b"\n")[0] if is_utf8 else _content(path)
    lines = decoded(content, str(path)).encode().splitlines(keepends=True)
    if len(lines) < n_lines:
        raise UserError(
            f"{path} has {len(lines):,} lines, fewer than lines = {n_lines:,}: if the file is "
            "complete, lower the option"
        )
    return io.BytesIO(b"".join(lines[:n_lines]))


def _content(path: Path, limit: int = -1) -> bytes:
    """Return the decompressed content of a file, or its first bytes."""
    try:
        return unpacked(path, limit)
    except UserError, MemoryError:
        raise
    except Exception as error:  # each kind of compression has errors of its own
        raise UserError(
            f"{path} cannot be read ({first_line(error)}): if it is damaged, download it again"
        ) from error


def _refuse_bad_line(path: Path) -> None:
    """Raise UserError for the first invalid line of a file; scikit-learn does not name it."""
    for number, line in enumerate(io.BytesIO(decoded(_content(path), str(path)).encode()), 1):
        fault = _fault_of(line.decode().partition("#")[0].split())
        if fault:
            raise UserError(
                f"{path}, line {number}: {fault}, expected a target and then index:value pairs "
                "with ascending indices, as in '-1 3:1 11:0.5'. For a table with columns, use "
                "the data set 'table'"
            )


def _fault_of(words: list[str]) -> str | None:
    """Describe the first mistake in the words of a line; None if it has none."""
    labels = words[0].split(",") if words else []
    if len(labels) > 1 and all(label.isdecimal() for label in labels) and ":" in "".join(words):
        return f"the target is {words[0][:40]!r}, which is several labels or has a decimal comma"
    if words and not _is_number(words[0]):
        return f"the target is {words[0][:40]!r}"
    previous_index = -1
    for word in words[1:]:
        index, _, value = word.partition(":")
        if index == "qid":
            continue
        if not re.fullmatch(r"[0-9]{1,10}", index) or not _is_number(value):
            return f"a feature is {word[:40]!r}"
        if int(index) > MAX_FEATURES:
            return f"the index {index} is too large"
        if int(index) <= previous_index:
            return f"the index {index} comes after {previous_index}"
        previous_index = int(index)
    return None


def _is_number(word: str) -> bool:
    try:
        float(word.encode())  # as bytes, so that only ASCII digits count
    except ValueError:
        return False
    return True
