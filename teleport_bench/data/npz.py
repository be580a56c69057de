"""The data set `npz`: the arrays of a file that `numpy.savez` has written."""

from __future__ import annotations

import re
import zipfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from teleport_bench.core.errors import UserError, first_line
from teleport_bench.core.registry import DATA
from teleport_bench.data.array_files import ArrayData, Arrays, find_file
from teleport_bench.data.dataset import check_facts
from teleport_bench.data.hub import Held
from teleport_bench.data.places import Id
from teleport_bench.data.source import fingerprint
from teleport_bench.data.tabular.frames import parse_numbers

USUAL_NAMES = {
    "inputs": ("x", "inputs", "features", "images", "data", "a", "arr_0"),
    "targets": ("y", "targets", "target", "labels", "label", "b", "arr_1"),
}
"""The names by which arrays are recognised, in lower case and without the name of their set."""

SET_WORDS = {
    "train": ("", "train", "training"),
    "test": ("test",),
    "validation": ("validation", "valid", "val"),
}
"""The words that, before or after the name of an array, assign it to a set."""

REMEDY = "write it with numpy.savez(file, x=inputs, y=targets)"


@DATA.register("npz")
def npz(
    *,
    source: Id,
    test: Id | None = None,
    inputs: str | None = None,
    targets: str | None = None,
    client: str | None = None,
    classes: bool | None = None,
    validation: Held | None = None,
) -> ArrayData:
    """A NumPy .npz file with an array of inputs, (N, ...), and one of targets.

    The inputs are called x, inputs, features, images, data or A, and the targets y, targets, labels
    or b. Names such as x_train, x_test and val_images assign arrays to the training, test and
    validation sets, as in the files of Keras and MedMNIST. Images of uint8 may have their channels
    last, and are normalised. Other inputs are not scaled. Targets that are strings are read like a
    column of `table`: as numbers if they are numbers, and otherwise as classes in alphabetical
    order. Two arrays without names are inputs and targets. Pickled objects are never loaded.

    Args:
        source: The file, relative to the suite or in the --data folder. The ending .npz may be left
            out.
        test: The name of another file, which has the test samples.
        inputs: The name of the array of inputs, if it is none of the usual ones; without the name
            of a set, such as `_train`.
        targets: The same for the targets.
        client: The same for an array with the client of each training sample, by which the
            partition "by_column" can divide the samples among nodes.
        classes: Whether the targets are classes, for problems with a model. By default they are if
            all are integers, and the loss is not `mse`.
        validation: The number or fraction of the training samples to hold out, in place of the
            file's validation set. By default the problems `logistic_regression` and `least_squares`
            train on all samples, and others hold out a tenth for each set that the file lacks.

    Returns:
        The samples, with the precision that they have in the file.

    Raises:
        UserError: If the file is missing or damaged, or has no such arrays.
    """
    names = {"inputs": inputs, "targets": targets}
    paths = {"train": find_file(source, (".npz",), REMEDY)}
    with _open(paths["train"]) as archive:
        parts = _read_sets(archive, paths["train"], names)
        if "train" not in parts:
            raise _no_array_error(archive, paths["train"], "training inputs", "inputs")
        columns = {client: _read_clients(archive, paths["train"], client)} if client else {}
    if test:
        paths["test"] = find_file(test, (".npz",), REMEDY)
        with _open(paths["test"]) as archive:
            test_parts = _read_sets(archive, paths["test"], names)
            if not test_parts.keys() & {"test", "train"}:
                raise _no_array_error(archive, paths["test"], "test inputs", "inputs")
        parts["test"] = test_parts.get("test") or test_parts["train"]
    check_facts(source, columns, len(parts["train"].targets))
    parts, labels = _read_string_targets(source, parts, classes)
    return ArrayData(
        source,
        train=parts["train"],
        test=parts.get("test"),
        validation=parts.get("validation"),
        held_out=validation,
        classes=classes,
        columns=columns,
        origin={"source": source, "files": fingerprint(paths)},
        labels=labels,
    )


def _open(path: Path) -> np.lib.npyio.NpzFile:
    """Open an archive, whose arrays are read on demand."""
    if not zipfile.is_zipfile(path):
        raise UserError(f"{path} is not an .npz file, or is incomplete: {REMEDY}")
    try:
        return np.lib.npyio.NpzFile(path, allow_pickle=False)  # type: ignore[arg-type]
    except (OSError, zipfile.BadZipFile, NotImplementedError) as error:
        raise UserError(f"{path} is damaged ({first_line(error)}): get it again") from error


def _read_sets(
    archive: np.lib.npyio.NpzFile, path: Path, names: Mapping[str, str | None]
) -> dict[str, Arrays]:
    """Read each split that has inputs in the archive; `names` has the user's choice of arrays."""
    parts = {}
    candidates = {role: [name] if name else USUAL_NAMES[role] for role, name in names.items()}
    for part in SET_WORDS:
        inputs_key = _find_key(archive, path, candidates["inputs"], part)
        if inputs_key is None:
            continue
        targets_key = _find_key(archive, path, candidates["targets"], part)
        if targets_key is None:
            raise _no_array_error(archive, path, f"targets for '{inputs_key}'", "targets")
        inputs = _read_array(archive, path, inputs_key, kinds="biuf")
        targets = _read_array(archive, path, targets_key, kinds="biufUS")
        if targets.shape[1:] == (1,):
            targets = targets[:, 0]
        if inputs_key == "arr_0" and not names["inputs"]:
            _check_unnamed(archive, path, Arrays(inputs, targets))
        parts[part] = Arrays(_with_usual_axes(inputs), targets)
    return parts


def _check_unnamed(archive: np.lib.npyio.NpzFile, path: Path, arrays: Arrays) -> None:
    """Raise UserError unless the arrays without names are clearly inputs and then targets."""
    n_unnamed = sum(key.startswith("arr_") for key in archive.files)
    if n_unnamed > 2:
        raise UserError(
            f"{path} has {n_unnamed} arrays without names, whose sets are unclear: "
            "name them, as in numpy.savez(file, x_train=.., y_train=.., x_test=.., y_test=..)"
        )
    if arrays.inputs.ndim == 1 < arrays.targets.ndim:
        raise UserError(
            f"{path} has two arrays without names, and the first looks like targets, "
            f"{arrays.inputs.shape}: choose with the options 'inputs' and 'targets', or {REMEDY}"
        )


def _find_key(
    archive: np.lib.npyio.NpzFile, path: Path, names: Sequence[str], part: str
) -> str | None:
    """Return the key of the one array that has one of these names and belongs to a set."""
    # Accept any order and spelling, such as x_train, trainX or X-Train.
    spellings = {
        _letters(spelling)
        for name in names
        for word in SET_WORDS[part]
        for spelling in (name + word, word + name)
    }
    keys = [key for key in archive.files if _letters(key) in spellings]
    exact_keys = [key for key in keys if key in names]
    if len(names) == 1 and exact_keys:
        return exact_keys[0]
    if len(keys) > 1:
        raise UserError(
            f"{path} has the arrays {' and '.join(keys)}, of which only one can be used: choose "
            "with the options 'inputs' and 'targets'"
        )
    return keys[0] if keys else None


def _letters(name: str) -> str:
    """Return a name without case and separators, so that X_train and xtrain are equal."""
    return re.sub(r"[\W_]", "", name.lower())


def _no_array_error(archive: np.lib.npyio.NpzFile, path: Path, what: str, option: str) -> UserError:
    """Return the error for an array that was not found."""
    return UserError(
        f"{path} has no {what} among its arrays ({', '.join(archive.files):.200}): name the array "
        f"with the option '{option}', or {REMEDY}"
    )


def _read_array(archive: np.lib.npyio.NpzFile, path: Path, key: str, *, kinds: str) -> NDArray[Any]:
    """Read an array that has an axis of samples, and whose dtype is of one of these kinds."""
    try:
        array = archive[key]
    except Exception as error:  # a damaged archive may raise anything
        is_pickled = "allow_pickle" in str(error)
        reason = "it has Python objects" if is_pickled else first_line(error)
        raise UserError(
            f"{path}: the array '{key}' cannot be read ({reason}): save it again as an array of "
            "numbers"
        ) from error
    if not isinstance(array, np.ndarray) or not array.ndim or array.dtype.kind not in kinds:
        got = f"{array.dtype} {array.shape}" if isinstance(array, np.ndarray) else "not an array"
        raise UserError(f"{path}: '{key}' is {got}, expected numbers (N, ...): save it again")
    return array.astype(np.int64) if array.dtype.kind == "b" else array


def _read_clients(archive: np.lib.npyio.NpzFile, path: Path, name: str) -> NDArray[Any]:
    """Read the client of each training sample."""
    key = _find_key(archive, path, [name], "train")
    if key is None:
        raise _no_array_error(archive, path, f"'{name}'", "client")
    return _read_array(archive, path, key, kinds="biufUS")


def _with_usual_axes(inputs: NDArray[Any]) -> NDArray[Any]:
    """Turn single numbers into vectors, and move the channels of images to the front."""
    if inputs.ndim == 1:
        return inputs[:, None]
    is_image = inputs.ndim == 4 and inputs.dtype == np.uint8
    if is_image and inputs.shape[3] <= 4 < inputs.shape[1]:
        return inputs.transpose(0, 3, 1, 2)
    return inputs


def _read_string_targets(
    source: str, parts: dict[str, Arrays], classes: bool | None
) -> tuple[dict[str, Arrays], tuple[str, ...]]:
    """Replace targets that are strings by numbers, and return the labels if they are classes."""
    are_strings = {arrays.targets.dtype.kind in "US" for arrays in parts.values()}
    if are_strings == {False}:
        return parts, ()
    if len(are_strings) > 1:
        raise UserError(f"{source} has strings as targets in only some sets: use one kind in all")
    strings = {part: _decoded(arrays.targets).ravel() for part, arrays in parts.items()}
    all_strings = np.concatenate(list(strings.values()))
    values = None if classes else _parse_targets(source, strings, codes=classes is None)
    labels: tuple[str, ...] = ()
    if values is None:
        distinct, values = np.unique(all_strings, return_inverse=True)
        labels = tuple(distinct.tolist())
    by_part = np.split(values, np.cumsum([len(cells) for cells in strings.values()])[:-1])
    return {
        part: Arrays(arrays.inputs, targets.reshape(arrays.targets.shape))
        for (part, arrays), targets in zip(parts.items(), by_part, strict=True)
    }, labels


def _decoded(strings: NDArray[Any]) -> NDArray[np.str_]:
    return (
        np.char.decode(strings, errors="backslashreplace") if strings.dtype.kind == "S" else strings
    )


def _parse_targets(
    source: str, strings: Mapping[str, NDArray[np.str_]], *, codes: bool
) -> NDArray[Any] | None:
    """Return the strings of all sets as numbers, or None if they are names of classes."""
    import pandas as pd

    cells = pd.concat({f"{source}, {part}": pd.Series(values) for part, values in strings.items()})
    numbers = parse_numbers(
        cells.rename("targets"), "correct it, or set classes = true", codes=codes
    )
    # signs such as + and - count as missing numbers
    return None if numbers is None or numbers.isna().all() else numbers.to_numpy()
