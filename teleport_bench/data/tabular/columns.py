"""The data set `table`: columns of numbers and categories, from a file, a folder or the hub."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import PositiveInt

from teleport_bench.core.absent import Absent
from teleport_bench.core.errors import UserError, suggest_name
from teleport_bench.core.registry import DATA
from teleport_bench.data.dataset import PARTS, Dataset
from teleport_bench.data.hub import Held
from teleport_bench.data.in_memory import dataset_of
from teleport_bench.data.places import Id
from teleport_bench.data.samples import Samples, too_fine
from teleport_bench.data.source import Source
from teleport_bench.data.tabular.decimal_marks import Mark
from teleport_bench.data.tabular.frames import (
    are_few,
    class_labels,
    class_numbers,
    client_ids,
    locate_row,
    non_numeric_cell_error,
    normalise_strings,
    parse_numbers,
    read_frames,
)

if TYPE_CHECKING:
    import pandas as pd

MAX_CATEGORIES = 100  # limit on the values of a string column, since each becomes an input


@DATA.register("table")
def table(
    *,
    source: Id,
    target: str,
    inputs: tuple[str, ...] | None = None,
    client: str | None = None,
    classes: bool | None = None,
    standardise: bool = True,
    subset: str | None = None,
    train: str = "train",
    test: str | None = None,
    revision: str | None = None,
    validation: Held = 0.1,
    limit: PositiveInt | None = None,
    categories: Annotated[tuple[str, ...], Absent(())] = (),
    missing: Annotated[Literal["refuse", "mean", "leave_out"], Absent("refuse")] = "refuse",
    decimal: Annotated[Mark | None, Absent(None)] = None,
) -> Dataset[Samples]:
    """A table (csv, parquet, json) in a file, a folder or on the hub: predict a column.

    Files may be separated by commas, semicolons, tabs, `|` or spaces, and have lines above the
    header. A column of which nearly all cells are numbers is numeric. `$5`, `12 %`, `80 km/h` and
    `1.234,5` are read if the whole column is written like this; any other cell is refused, with its
    row. Dates such as 2024-12-31 become days since 1970. In a numeric column, a cell is missing if
    it is empty, `NA`, `N/A`, `NaN`, `null` or `None`, or has neither letters nor digits, like `?`
    and `-`.

    A column of strings is one-hot encoded; an empty cell is the value "missing". Columns with more
    than 100 different strings, or more than half as many as there are training rows, are refused.
    Integers of three digits or more that begin with 0, such as 01067, count as strings.

    An unnamed first column whose cells all differ is ignored, since pandas and R write row labels
    there. So is a column `index` that numbers the rows from 0. A split `validation` is not read.

    Args:
        source: A file or folder, relative to the suite or in the --data folder, or an id on the
            Hugging Face hub.
        target: The column to predict.
        inputs: The columns that models see; by default all except `target` and `client`.
        client: A column, such as the hospital, by which the partition "by_column" can divide the
            rows among nodes.
        classes: Whether the targets are classes. By default strings and booleans are, and so are
            integers with few different values: at most 20, and at most the square root of the
            number of rows. With the loss `mse`, integers are regression targets.
        standardise: Whether to scale the inputs, and a regression target, to mean 0 and standard
            deviation 1. Errors are then reported on that scale.
        subset: The data set's configuration; required if it has several.
        train: The split to train on.
        test: The split to test on. By default it is "test" if that exists; otherwise as many
            training rows are held out as for validation.
        revision: A commit, tag or branch of the hub's repository; None for its main branch.
        validation: The number or fraction of the training rows to hold out for validation; 0 to
            train on all of them.
        limit: The maximum number of rows to train on; None for all.
        categories: Columns whose cells are categories, even if they are numbers or differ only in
            case. Such inputs are one-hot encoded, and such a target has classes.
        missing: What to do with a row that lacks a number: "refuse" the data set, insert the "mean"
            of the training rows (only for inputs), or "leave_out" the row.
        decimal: The decimal mark of CSV files, "." or ","; the other one may separate thousands. By
            default each file's numbers decide, as 2.5 and 0,125 do. If none does, 1.250 has a
            decimal point, except between semicolons, where this option is needed.

    Returns:
        Samples whose inputs are float32 vectors.

    Raises:
        UserError: If there is no copy of the data, or a file or cell cannot be interpreted.
    """
    import pandas as pd

    columns_by_option = {"target": target} | ({"client": client} if client else {})
    location = Source(source, subset, train=train, revision=revision)
    splits, origin = read_frames(location, columns_by_option, inputs, test=test, decimal=decimal)
    reserved = columns_by_option.values()
    input_columns = inputs or tuple(str(name) for name in splits[0] if name not in reserved)
    if not input_columns:
        raise UserError(
            f"{source} has no column except '{target}', so there is nothing to predict it from: "
            "add columns"
        )
    if target in input_columns:
        raise UserError(f"the inputs have the target '{target}', the column to predict: remove it")
    for column in categories:
        if column not in (*input_columns, *reserved):
            raise UserError(
                f"'categories' has '{column}', which is no input"
                f"{suggest_name(column, input_columns)}"
            )
    n_train = len(splits[0])
    rows = pd.concat(splits)
    del splits  # here and below, `del` keeps the peak memory low
    client_columns = {}
    if client:
        client_columns[client] = client_ids(rows[client][:n_train], is_listed=client in categories)
    if target in categories and classes is None:
        classes = True
    targets, is_used, labels = _read_targets(rows[target], n_train, classes, missing)
    encoded = list[NDArray[np.float64]]()
    for column in input_columns:
        values = encode_column(rows[column], n_train, as_texts=column in categories)
        is_missing: NDArray[np.bool_] = np.any(np.isnan(values), axis=1)
        if missing == "leave_out":
            is_used &= ~is_missing
            _check_rows_are_left(is_used[:n_train], column)
        elif is_missing.any() and (missing == "refuse" or is_missing[:n_train].all()):
            raise _missing_values_error(rows[column], is_missing)
        if not standardise and too_fine(values).any():
            raise UserError(
                f"the numbers of the column '{column}' are equal when rounded to float32: remove "
                "standardise = false, or subtract the first of them"
            )
        encoded.append(values)
    if labels and not is_used.all():  # a class of which no row is left does not count
        targets, _, labels = _read_targets(rows[target], n_train, classes, missing, ~is_used)
    del rows
    all_inputs = np.concatenate([_without_unused(part, is_used[:n_train]) for part in encoded], 1)
    del encoded
    ids_by_split = [ids for ids in np.split(np.arange(len(is_used)), [n_train]) if len(ids)]
    ids_by_split = [ids[is_used[ids]] for ids in ids_by_split]
    dataset = dataset_of(
        *(Samples.without_copy(all_inputs[ids], targets[ids]) for ids in ids_by_split),
        name=source,
        held=validation,
        limit=limit,
        columns={name: values[ids_by_split[0]] for name, values in client_columns.items()},
        client=client,
    )
    del all_inputs
    dataset = dataclasses.replace(dataset, origin=origin, labels=labels)
    return _fill_and_scale(dataset, fill=missing == "mean", standardise=standardise)


def _check_rows_are_left(is_used: NDArray[np.bool_], column: str) -> None:
    """Raise UserError if the missing values of a column have removed the last training row."""
    if not is_used.any():
        raise UserError(
            f"no row is left without those that lack a value in the column '{column}': fill it in, "
            "or leave it out of 'target' and 'inputs'"
        )


def _without_unused(values: NDArray[np.float64], is_used: NDArray[np.bool_]) -> NDArray[np.float64]:
    """Drop the categories of an encoded column, (N, width), that no used training row has."""
    if values.shape[1] == 1 or is_used.all():
        return values
    return values[:, values[: len(is_used)][is_used].any(0)]


def _fill_and_scale(
    dataset: Dataset[Samples], *, fill: bool, standardise: bool
) -> Dataset[Samples]:
    """Replace missing inputs by their means and standardise, by the training set's statistics."""
    if fill:
        means = np.nanmean(dataset.train.inputs, 0)
        dataset = _map_sets(dataset, lambda x, y: (np.where(np.isnan(x), means, x), y))
    if not standardise:
        return _map_sets(dataset, lambda x, y: (x, y))  # only converts to float32
    scale_inputs = _fit_scaler(dataset.train.inputs)
    if dataset.n_classes is not None:
        return _map_sets(dataset, lambda x, y: (scale_inputs(x), y))
    scale_targets = _fit_scaler(dataset.train.targets)
    return _map_sets(dataset, lambda x, y: (scale_inputs(x), scale_targets(y)))


def _map_sets(
    dataset: Dataset[Samples], change: Callable[[Any, Any], tuple[Any, Any]]
) -> Dataset[Samples]:
    """Apply a function to the inputs and targets of each set, and convert to `Samples`' dtypes."""
    parts = [getattr(dataset, name) for name in PARTS]
    changed: Any = [Samples(*change(part.inputs, part.targets)) for part in parts]
    return dataclasses.replace(dataset, **dict(zip(PARTS, changed, strict=True)))


def _fit_scaler(values: NDArray[Any]) -> Callable[[NDArray[Any]], NDArray[Any]]:
    """Return a function that scales these values to mean 0 and standard deviation 1.

    It rounds to float32 first, except for columns whose values would then be equal.
    """
    needs_float64 = too_fine(values)

    def to_float32(array: NDArray[Any]) -> NDArray[Any]:
        single = array.astype(np.float32, copy=False)
        return np.where(needs_float64, array, single) if needs_float64.any() else single

    values = to_float32(values)
    mean = values.mean(0, dtype=np.float64)
    std = values.std(0, dtype=np.float64)
    std = np.where(std == 0, 1, std)
    return lambda array: (to_float32(array) - mean) / std


def _read_targets(
    cells: pd.Series[Any],
    n_train: int,
    classes: bool | None,
    missing: str,
    left_out: NDArray[np.bool_] | bool = False,
) -> tuple[NDArray[Any], NDArray[np.bool_], tuple[float | str, ...]]:
    """Return each row's class or regression target, a mask of rows with one, and class labels."""
    remedy = "correct it, or set classes = true"
    numeric = None if classes else parse_numbers(cells, remedy, codes=classes is None)
    if numeric is None and classes is False:
        remedy = "choose another target, or remove classes"
        raise non_numeric_cell_error(cells, 0, f", expected numbers for classes = false: {remedy}")
    values = normalise_strings(cells, is_listed=bool(classes)) if numeric is None else numeric
    is_missing = values.isna().to_numpy()
    if is_missing.any() and missing != "leave_out":
        raise _missing_values_error(cells, is_missing)
    present = values[~is_missing]
    if numeric is not None and classes is None:
        # pandas stores integers as floats if some are missing
        are_integers = present.dtype.kind in "iub" or (
            is_missing.any() and (present % 1 == 0).all()
        )
        classes = bool(are_integers) and are_few(present.nunique(), len(present))
    is_missing = is_missing | left_out
    _check_rows_are_left(~is_missing[:n_train], str(cells.name))
    present = values[~is_missing]
    if numeric is not None and not classes:
        return values.to_numpy(float), ~is_missing, ()
    n_train_present = int((~is_missing[:n_train]).sum())
    parts = [part for part in (present[:n_train_present], present[n_train_present:]) if len(part)]
    labels = np.zeros(len(cells), np.int64)
    labels[~is_missing] = np.concatenate(class_numbers(parts, str(cells.name)))
    return labels, ~is_missing, class_labels(parts[0])


def encode_column(cells: pd.Series[Any], n_train: int, *, as_texts: bool) -> NDArray[np.float64]:
    """Return a column as inputs: (N, 1) for numbers, and one-hot (N, categories) for strings."""
    values = None if as_texts else parse_numbers(cells)
    if values is None:
        return _encode_one_hot(cells, n_train, declared=as_texts)
    column = values.to_numpy(float)[:, None]
    if np.isinf(column).any():
        remedy = "correct it, or remove the column with the option 'inputs'"
        row = int(np.isinf(column).argmax())
        raise non_numeric_cell_error(cells, row, f", expected a finite number: {remedy}")
    is_large = np.abs(column) > 2**53  # such as identifiers of 64 bits
    if is_large.any() and len(np.unique(column)) < cells.nunique():
        problem = ", and others with the same first 16 digits, which float64 cannot tell apart"
        remedy = "subtract the first of them, or remove the column with the option 'inputs'"
        raise non_numeric_cell_error(cells, int(is_large.argmax()), f"{problem}: {remedy}")
    return column


def _encode_one_hot(cells: pd.Series[Any], n_train: int, *, declared: bool) -> NDArray[np.float64]:
    """Encode a column by its training values; `declared` means that it is in `categories`."""
    normalised = normalise_strings(cells, is_listed=declared)
    strings = normalised.astype(object).fillna("missing").astype(str).to_numpy(object)
    categories = np.unique(strings[:n_train])
    max_categories = MAX_CATEGORIES if declared else min(MAX_CATEGORIES, n_train // 2)
    if len(categories) > max_categories:
        raise UserError(
            f"the column '{cells.name}' has {len(categories)} different texts in {n_train} rows, "
            f"such as {categories[0]!s:.40}, expected at most {max_categories} categories: remove "
            "it with the option 'inputs'"
        )
    one_hot: NDArray[np.float64] = (strings[:, None] == categories).astype(float)
    if len(one_hot) > n_train and not one_hot[n_train:].any():
        remedy = "write the texts alike, or remove the column with the option 'inputs'"
        raise non_numeric_cell_error(
            cells, n_train, f", but no test row has a text of the training rows: {remedy}"
        )
    return one_hot


def _missing_values_error(cells: pd.Series[Any], is_missing: NDArray[np.bool_]) -> UserError:
    """Return an error for a column with missing values."""
    row = int(is_missing.argmax())
    cell = "" if cells.isna().iloc[row] else str(cells.iloc[row]).strip()
    description = f"the cell is {cell!r:.40}" if cell else "the cell is empty or NA"
    return UserError(
        f"the column '{cells.name}' lacks {is_missing.sum()} values: fill them in, remove the "
        "column with the option 'inputs', or set missing = \"leave_out\"; the first is in "
        f"{locate_row(cells, row)}, where {description}"
    )
