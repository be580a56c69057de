"""Converts a user's data, such as tensors or a torch data set, to a `Dataset`."""

from __future__ import annotations

import dataclasses
import warnings
from collections.abc import Mapping
from typing import Annotated, Any, Literal

import numpy as np

from teleport_bench.core.absent import Absent
from teleport_bench.core.errors import ComponentError, TeleportRuntimeWarning, UserError, first_line
from teleport_bench.core.references import Digest, referenced_object
from teleport_bench.core.registry import DATA, Choice, component_cache
from teleport_bench.data.array_files import ArrayData
from teleport_bench.data.conventions import are_signs
from teleport_bench.data.dataset import (
    PARTS,
    Dataset,
    Split,
    check_facts,
    hold_out,
    no_test_samples,
    select_samples,
    with_every_owner,
)
from teleport_bench.data.hugging_face import arrays_of, is_hugging_face
from teleport_bench.data.random_items import check_not_random
from teleport_bench.data.samples import Samples, check_order, kind_of, leaves
from teleport_bench.data.watched import forget_changed_data

EXPECTED = (
    "expected Samples, a pair (inputs, targets) of arrays or tensors, a datasets.Dataset, or a "
    "data set of torch that has a length"
)


def samples_of(value: Any) -> Samples:
    """Convert any supported kind of data to `Samples`.

    Args:
        value: A pair (inputs, targets) of arrays, tensors or trees of them; only inputs; a
            `torch.utils.data.Dataset` whose items are (input, .., target) or only inputs, each of
            which is read once; a `datasets.Dataset`, whose column "labels" or "label" has the
            targets; or `Samples`, which are returned unchanged.

    Returns:
        The samples. Images with a class each become a `Split`, if they are Pillow's or of uint8,
        (N, channels, height, width).

    Raises:
        UserError: If the value is none of these, or does not contain finite numbers.
    """
    if isinstance(value, Samples):
        return value
    if is_hugging_face(value):
        has_transform = value.format["type"] == "custom" and len(value)
        value = arrays_of(value, _read_transformed(value) if has_transform else None)
    elif _is_torch_dataset(value):
        value = _collate(value)
    pair = value if isinstance(value, tuple | list) and len(value) == 2 else (value, None)
    if value is None or isinstance(value, str | type):
        raise UserError(f"got {kind_of(value)}, {EXPECTED}")
    images, labels = (_integers_to_numpy(part) for part in pair)
    has_classes = _is_array(labels, 1, "iu") and not are_signs([labels])
    if has_classes and _is_array(images, 4, "u") and images.dtype == np.uint8:
        return Split(images, labels)
    return Samples(*pair)


def dataset_of(
    train: Any,
    test: Any = None,
    validation: Any = None,
    *,
    name: str = "data",
    n_classes: int | None = None,
    held: float = 0.1,
    limit: int | None = None,
    columns: Mapping[str, Any] | None = None,
    client: str | None = None,
) -> Dataset[Any]:
    """Build a data set, holding out the missing sets from the training data.

    Held-out samples are drawn with seed 0, and classes keep their proportions. Samples of a
    sequence, whose targets are sequences or missing, are taken from its end, since neighbours are
    similar.

    Args:
        train: The training data, in any form that `samples_of` accepts.
        test: The test data; None to hold them out.
        validation: The validation data; None to hold them out.
        name: The data set's name in records and messages.
        n_classes: The number of classes. By default it is one more than the highest target, if each
            sample has one integer.
        held: The size of each held-out set, as a number or a fraction of the samples of `train`.
            With 0, a missing validation set is empty, and `train` also serves as a missing test
            set, with a warning.
        limit: The maximum number of the remaining samples to train on.
        columns: Metadata for partitions, with a value for each sample of `train`.
        client: The column that names each sample's client. Every client then keeps a sample for
            training. For sequences it is the first column by default, and samples are held out from
            the end of each client's sequence.

    Returns:
        The data set.

    Raises:
        UserError: If the data are invalid or inconsistent, or too few to hold some out.
    """
    _check_frames(train, {"test": test, "validation": validation})
    train_set: Any = samples_of(train)
    check_order(train, columns)
    parts = dict[str, Samples]()
    train_targets = train_set.targets
    # `held` is either a number of samples or a fraction of them.
    size = int(held) if isinstance(held, int) or not held else max(1, round(held * len(train_set)))
    metadata = {name: np.asarray(values) for name, values in (columns or {}).items()}
    check_facts(name, metadata, len(train_set))
    has_clients = isinstance(client, str) and client in metadata
    client = str(client) if has_clients else next(iter(metadata), "")
    for part, split in (("test", test), ("validation", validation)):
        if split is not None:
            parts[part] = samples_of(split)
        elif not size and part == "test":
            raise no_test_samples(name)
        elif not size:
            parts[part] = select_samples(train_set, np.arange(0))
        else:
            remaining, ids = hold_out(train_set, size, metadata.get(client))
            if has_clients:
                remaining, ids = with_every_owner(
                    remaining, ids, metadata[client], train_set.targets
                )
            parts[part] = select_samples(train_set, ids)
            train_set = select_samples(train_set, remaining)
            metadata = {name: values[remaining] for name, values in metadata.items()}
    if limit and limit < len(train_set):
        unused, ids = hold_out(train_set, limit, metadata.get(client), to_train=True)
        if has_clients and limit >= len(np.unique(metadata[client])):
            ids, _ = with_every_owner(ids, unused, metadata[client], train_set.targets)
        train_set = select_samples(train_set, ids)
        metadata = {name: column_values[ids] for name, column_values in metadata.items()}
    targets = [part.targets for part in (train_set, *parts.values())]
    if n_classes is None and are_signs(targets):  # the loss decides whether they are classes
        train_set = _with_float_targets(train_set)
        parts = {part: _with_float_targets(samples) for part, samples in parts.items()}
    elif n_classes is None and all(_is_array(values, 1, "iu") for values in targets):
        # Integer targets are taken to be the classes 0, 1, 2, ...
        n_classes = int(max(values.max(initial=0) for values in targets)) + 1
        unknown = np.setdiff1d(parts["test"].targets, train_targets)
        if len(unknown):
            warnings.warn(
                f"teleport_bench: no training sample of {name} has the class {unknown[0]}, but "
                "test samples do: check that classes have the same numbers in both",
                TeleportRuntimeWarning,
                stacklevel=2,
            )
    return Dataset(name, train_set, parts["validation"], parts["test"], n_classes, columns=metadata)


def _with_float_targets(samples: Samples) -> Samples:
    inputs = samples.inputs.astype(np.int64) if isinstance(samples, Split) else samples.inputs
    return Samples.without_copy(inputs, samples.targets.astype(np.float32))


def _check_frames(train: Any, others: Mapping[str, Any]) -> None:
    """Raise UserError if data frames differ from `train` in their columns or in their order."""

    def columns(value: Any) -> dict[str, list[Any]]:
        return {
            path: list(leaf.columns) for path, leaf in leaves(value) if hasattr(leaf, "columns")
        }

    expected = columns(train)
    for part, value in others.items():
        for path, actual in columns(value).items():
            if actual != expected.get(path, actual):
                raise UserError(
                    f"the columns of {part} are {actual!s:.80}, but those of train "
                    f"{expected[path]!s:.80}: use the same columns in the same order, as in "
                    "test[train.columns]"
                )


def load(choice: Mapping[str, Any]) -> Dataset[Any]:
    """Return the data set with the given name and options. It is cached until its files change."""
    forget_changed_data(quick=True)
    return _load(choice if isinstance(choice, Choice) else Choice(choice))


@component_cache(maxsize=4)
def _load(choice: Choice) -> Dataset[Any]:
    built = DATA.build(choice)
    try:
        return to_dataset(choice["name"], built)
    except UserError as error:
        raise ComponentError(f"data set '{choice['name']}': {error}") from error


def to_dataset(name: str, value: Any) -> Dataset[Any]:
    """Turn the result of a registered function into a `Dataset`.

    Args:
        name: The name under which the function is registered.
        value: A `Dataset`, the `ArrayData` of a file, data for `dataset_of`, a tuple (train, test)
            or (train, validation, test) of such data, or a dict with these keys.

    Returns:
        The data set, with the missing sets held out from the training data.
    """
    if isinstance(value, ArrayData):
        dataset = dataset_of(**value.dataset_arguments())
        return dataclasses.replace(dataset, origin=value.origin, labels=value.class_labels())
    if isinstance(value, Dataset):
        return value
    if isinstance(value, dict) and "train" in value and value.keys() <= set(PARTS):
        return dataset_of(**value, name=name)
    if isinstance(value, tuple) and len(value) in (2, 3) and all(map(_is_set, value)):
        train, *validation, test = value
        return dataset_of(train, test, *validation, name=name)
    return dataset_of(value, name=name)


def _is_set(value: Any) -> bool:
    """Whether a part of a tuple is a whole data set, as opposed to inputs or targets."""
    pair = isinstance(value, tuple) and len(value) == 2
    return pair or isinstance(value, Samples) or _is_torch_dataset(value) or is_hugging_face(value)


def _is_torch_dataset(value: Any) -> bool:
    from torch.utils.data import Dataset as TorchDataset

    return isinstance(value, TorchDataset)


def _collate(dataset: Any) -> Any:
    """Read a data set of torch: (inputs, targets), or only inputs."""
    from torch.utils.data import TensorDataset, default_collate

    if not hasattr(dataset, "__len__") or not len(dataset):
        raise UserError(
            f"got {kind_of(dataset)} without a length, or of length 0, {EXPECTED}: read its items "
            "into arrays"
        )
    if isinstance(dataset, TensorDataset):
        items: Any = dataset.tensors
    else:

        def read(index: int) -> Any:
            return _without_pillow(dataset[index])

        try:
            all_items = [read(index) for index in range(len(dataset))]
            items = default_collate(all_items)
        except (RuntimeError, TypeError) as error:
            reason = first_line(error)
            raise UserError(
                f"the items of {kind_of(dataset)} cannot be stacked into arrays ({reason}), "
                "expected numbers of one shape: pad or cut them, and remove everything else"
            ) from error
        check_not_random(type(dataset).__name__, read, all_items)
    if not isinstance(items, tuple | list):
        return items
    if len(items) == 1:
        return items[0], None
    *inputs, targets = items
    return (inputs[0] if len(inputs) == 1 else tuple(inputs)), targets


def _read_transformed(dataset: Any) -> dict[str, Any]:
    """Read a `datasets.Dataset` that has a transform, item by item, and return its columns."""
    # torch would collate lists of numbers into one tensor for each position in the list
    return {
        name: np.stack(column, 1) if isinstance(column, list) and _is_tensor(column[0]) else column
        for name, column in _collate(dataset).items()
    }


def _is_tensor(value: Any) -> bool:
    return hasattr(value, "detach")


def _without_pillow(item: Any) -> Any:
    """Replace a Pillow image in an item by an array (channels, height, width) of uint8."""
    if isinstance(item, tuple | list):
        return tuple(_without_pillow(part) for part in item)
    if type(item) is dict:
        return {key: _without_pillow(part) for key, part in item.items()}
    if not hasattr(item, "getbands"):
        return item
    if item.mode.startswith(("I", "F")):
        raise UserError(
            f"got an image of mode {item.mode}, expected 8 bits per channel: use np.array(image), "
            "and scale it"
        )
    pixels = np.array(item if item.mode in ("L", "RGB") else item.convert("RGB"))
    return pixels[None] if pixels.ndim == 2 else pixels.transpose(2, 0, 1)


def _integers_to_numpy(value: Any) -> Any:
    """Convert a tensor of integers or booleans to an array; return other values unchanged."""
    if not _is_tensor(value) or value.is_floating_point() or value.is_complex():
        return value
    return value.detach().cpu().numpy()


def _is_array(value: Any, ndim: int, kinds: str) -> bool:
    return isinstance(value, np.ndarray) and value.ndim == ndim and value.dtype.kind in kinds


@DATA.register("given")
def own_data(
    *,
    of: str,
    sha256: Digest,
    validation: Annotated[Literal[0] | None, Absent(None)] = None,  # noqa: ARG001 - problems read it
) -> Dataset[Any]:
    """The data set that a script passed to `tb.from_module`.

    Args:
        of: The name of the data set, for messages.
        sha256: The digest under which `tb.from_module` has stored it in this process.
        validation: 0 if the data set has no validation samples.

    Returns:
        A new `Dataset` that refers to the same arrays.
    """
    dataset: Dataset[Any] = referenced_object("data set", of, sha256)
    return dataclasses.replace(dataset)  # a new object, with statistics of the present arrays
