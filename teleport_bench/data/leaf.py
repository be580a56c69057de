"""The data set `leaf`: federated data in the JSON format of the LEAF benchmark."""

from __future__ import annotations

import json
import math
import re
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from pydantic import PositiveInt

from teleport_bench.core.errors import TeleportUserWarning, UserError, first_line
from teleport_bench.core.registry import DATA
from teleport_bench.core.texts import decoded, unpacked
from teleport_bench.data.array_files import ArrayData, Arrays, find_path
from teleport_bench.data.dataset import PARTS
from teleport_bench.data.hub import Held
from teleport_bench.data.places import Id
from teleport_bench.data.source import data_files, files_of, fingerprint, split_of

FORMAT = '{"users": [..], "user_data": {USER: {"x": [..], "y": [..]}}}'
"""The structure of a file, for error messages."""

USER = "user"
"""The name of the column that has the user of each sample."""


class _User(NamedTuple):
    """The samples of one user in one file."""

    name: str
    """The user's id."""
    samples: Arrays
    """Numbers, or the code points of characters."""
    has_text: bool
    """Whether the samples are text."""


@DATA.register("leaf")
def leaf(
    *,
    source: Id,
    shape: tuple[PositiveInt, ...] | None = None,
    classes: bool | None = None,
    validation: Held | None = None,
) -> ArrayData:
    """JSON files of the LEAF benchmark, whose users can be the nodes: FEMNIST and others.

    Each training sample has its user in the column "user". To keep the samples of a user at one
    node, set `partition = { name = "by_column", column = "user" }`.

    Inputs are lists of numbers, as in FEMNIST and the synthetic data, and are not scaled. Or they
    are strings of equal length whose target is the next character, as in Shakespeare; use the loss
    `next_token` for those. As in LEAF, loss and accuracy are then those of this one character.
    Sent140, Reddit and CelebA need a vocabulary or image files, and are refused.

    Source: Caldas et al. 2018, whose scripts at https://github.com/TalwalkarLab/leaf create the
    files.

    Args:
        source: A file or folder, relative to the suite or in the --data folder. A folder's files
            belong to the set after which they or their folders are named, as in test/all.json or
            data_train_9.json; a validation set is not read. Without such names, all JSON files are
            training samples.
        shape: The shape of one input, such as [1, 28, 28] to give FEMNIST to a convolution.
        classes: Whether the targets are classes, for problems with a model. By default they are if
            all are integers, and the loss is not `mse`.
        validation: The number or fraction of the training samples to hold out for validation. By
            default the problems `logistic_regression` and `least_squares` train on all samples, and
            others hold out a tenth, and another tenth for testing if there are no test files.

    Returns:
        The samples, with numbers in float64.

    Raises:
        UserError: If the files are missing, or have another format.
    """
    remedy = "create it with the scripts at https://github.com/TalwalkarLab/leaf"
    files_by_set = _files_by_set(find_path(source, (".json", ".json.gz"), remedy))
    users_by_set = {
        part: [user for path in files.values() for user in _read_users(path)]
        for part, files in files_by_set.items()
    }
    for part, users in users_by_set.items():
        if not users:
            raise UserError(f"{source}, {part} has no samples: create the files again")
    train_users = users_by_set["train"]
    parts = {part: _join(source, users, train_users[0]) for part, users in users_by_set.items()}
    n_tokens = None
    if train_users[0].has_text:
        parts, n_tokens = _as_tokens(parts)
    if shape:
        parts = {part: _reshaped(source, arrays, shape) for part, arrays in parts.items()}
    sizes = [len(user.samples.targets) for user in train_users]
    all_files = files_by_set["train"] | files_by_set.get("test", {})
    return ArrayData(
        source,
        train=parts["train"],
        test=parts.get("test"),
        held_out=validation,
        classes=classes,
        columns={USER: np.repeat([user.name for user in train_users], sizes)},
        origin={"source": source, "files": fingerprint(all_files)},
        n_tokens=n_tokens,
    )


def _files_by_set(path: Path) -> dict[str, dict[str, Path]]:
    """Return the files of the training set, and of the test set if there is one, by their names."""
    if not path.is_dir():
        return {"train": {path.name: path}}
    files = files_of(path)
    names = [name for name in files if data_files([name]).get(name) == "json"]
    if not names:
        raise UserError(f"{path} has no JSON files: run LEAF's preprocess.sh, and copy its data")
    names_by_set = _names_by_set(path, names)
    if not names_by_set["train"]:
        other = next(name for part_names in names_by_set.values() for name in part_names)
        raise UserError(
            f"{path} has JSON files that are not for training, such as {other}, but none that is "
            "named after the set train: rename the training files, or their folder"
        )
    if (unread := names_by_set.pop("validation", None)) and not names_by_set["test"]:
        warnings.warn(
            f"teleport_bench: {path / unread[0]} is not read, since it is named after a validation "
            "set: to test on it, write test in its name instead",
            TeleportUserWarning,
            stacklevel=2,
        )
    # LEAF's scripts leave copies of the same samples in several folders, such as all_data
    folders = sorted({name.rpartition("/")[0] or "." for name in names_by_set["train"]})
    if len(folders) > 1:
        raise UserError(
            f"{path} has training files in several folders, {folders[0]} and {folders[1]}: choose "
            "the folder of one data set as the source"
        )
    return {
        part: {name: files[name] for name in part_names}
        for part, part_names in names_by_set.items()
        if part_names
    }


def _names_by_set(path: Path, names: list[str]) -> dict[str, list[str]]:
    """Assign JSON files to the three sets, by the names of their folders or else by their own."""
    sets = {name: _set_of(name.split("/")[:-1]) for name in names}
    if not any(sets.values()):
        sets = {name: _set_of([name.rpartition("/")[2]]) for name in names}
        for name in names:  # pairs such as mytrain.json and mytest.json
            other = re.sub("(?i)train", "test", name).lower()
            for test_name in (test for test in names if test.lower() == other != name.lower()):
                sets |= {name: "train", test_name: "test"}
        if len(set(sets.values())) == 1:  # such as the folder of one set
            sets = dict.fromkeys(names, "train")
    train_folders = {name.rpartition("/")[0] for name in names if sets[name] == "train"}
    for name in names:
        if sets[name] is None and name.rpartition("/")[0] in train_folders:
            raise UserError(
                f"{path}: {name} lies beside the training files, but its name says neither train "
                "nor test: rename or remove it"
            )
    return {part: [name for name in names if sets[name] == part] for part in PARTS}


def _set_of(words: list[str]) -> str | None:
    """Return the set after which the last of some nested names is named, if any is."""
    return next(filter(None, map(split_of, reversed(words))), None)


def _read_users(path: Path) -> Iterator[_User]:
    """Yield the users of a file that have samples."""
    content = _parse(path)
    samples_by_user = content.get("user_data") if isinstance(content, dict) else None
    if not isinstance(samples_by_user, dict):
        raise UserError(
            f"{path} has no user_data, expected {FORMAT}. For JSON with a record for each sample, "
            "use the data set 'table'"
        )
    names = content.get("users", list(samples_by_user))
    if not isinstance(names, list):
        raise UserError(f"{path}: users is {names!r:.40}, expected {FORMAT}")
    for name in dict.fromkeys(map(str, names)):
        where = f"{path}, user {name!r:.40}"
        samples = samples_by_user.get(name)
        if not isinstance(samples, dict) or not all(isinstance(samples.get(k), list) for k in "xy"):
            raise UserError(f"{where} has no lists x and y, expected {FORMAT}")
        inputs = samples["x"]
        targets = samples["y"]
        if len(inputs) != len(targets):
            raise UserError(
                f"{where} has {len(inputs)} inputs and {len(targets)} targets, expected one target "
                "for each input: create the file again"
            )
        if not inputs:
            continue
        if _is_next_character_task(inputs, targets):
            yield _User(name, _code_points(inputs, targets), has_text=True)
        else:
            yield _User(name, _numbers(where, inputs, targets), has_text=False)


def _parse(path: Path) -> Any:
    """Return the content of a JSON file, which may be compressed."""
    try:
        return json.loads(decoded(unpacked(path), str(path)))
    except UserError, MemoryError:
        raise
    except Exception as error:  # each kind of compression has errors of its own
        raise UserError(
            f"{path} cannot be read as JSON ({first_line(error)}): create it again"
        ) from error


def _is_next_character_task(inputs: list[Any], targets: list[Any]) -> bool:
    """Tell whether inputs are strings of one length, and each target is one character."""
    if not all(isinstance(value, str) for value in (*inputs, *targets)):
        return False
    return set(map(len, targets)) == {1} and len(set(map(len, inputs))) == 1


def _code_points(inputs: list[str], targets: list[str]) -> Arrays:
    """Return each input followed by its target, as next-token models take it, and the targets."""
    text = "".join(x + y for x, y in zip(inputs, targets, strict=True))
    codes = np.frombuffer(text.encode("utf-32-le", errors="replace"), "<u4")
    sequences = codes.reshape(len(inputs), -1)
    return Arrays(sequences, sequences[:, -1])


def _numbers(where: str, inputs: list[Any], targets: list[Any]) -> Arrays:
    """Return a user's samples in float64, with at least one axis for an input."""
    arrays: list[NDArray[np.float64]] = []
    for key, values in (("x", inputs), ("y", targets)):
        try:
            arrays.append(np.array(values, dtype=np.float64))
        except (TypeError, ValueError, OverflowError) as error:
            raise UserError(
                f"{where}: {key} begins with {values[0]!r:.60}, expected equally many numbers for "
                "each sample, or strings of one length with their next character: convert the data"
            ) from error
    x, y = arrays
    return Arrays(x[:, None] if x.ndim == 1 else x, y[:, 0] if y.shape[1:] == (1,) else y)


def _join(source: str, users: Sequence[_User], first: _User) -> Arrays:
    """Concatenate the samples of users, which must be shaped like those of the first one."""

    def describe(user: _User) -> str:
        inputs, targets = user.samples
        kind = "characters" if user.has_text else "numbers"
        return f"{kind} {inputs.shape[1:]} with targets {targets.shape[1:]}"

    for user in users:
        if describe(user) != describe(first):
            raise UserError(
                f"{source}: user {user.name!r:.40} has {describe(user)}, but {first.name!r:.40} "
                f"has {describe(first)}: use files of one data set"
            )
    inputs = np.concatenate([user.samples.inputs for user in users])
    return Arrays(inputs, np.concatenate([user.samples.targets for user in users]))


def _as_tokens(parts: dict[str, Arrays]) -> tuple[dict[str, Arrays], int]:
    """Number the characters of all sets from 0, in a signed dtype, and count the different ones."""
    alphabet = np.unique(np.concatenate([np.unique(part.inputs) for part in parts.values()]))
    dtype = np.int16 if len(alphabet) <= 2**15 else np.int32
    numbered = {
        part: Arrays(
            np.searchsorted(alphabet, inputs).astype(dtype), np.searchsorted(alphabet, targets)
        )
        for part, (inputs, targets) in parts.items()
    }
    return numbered, len(alphabet)


def _reshaped(source: str, arrays: Arrays, shape: tuple[int, ...]) -> Arrays:
    """Give each input a shape."""
    size = math.prod(arrays.inputs.shape[1:])
    if math.prod(shape) != size:
        raise UserError(
            f"{source} has inputs of {size} numbers, but shape = {list(shape)} has "
            f"{math.prod(shape)}: change the option, or remove it"
        )
    return Arrays(arrays.inputs.reshape(-1, *shape), arrays.targets)
