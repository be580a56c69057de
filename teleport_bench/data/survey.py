"""Looks at a user's data, and proposes the options with which a suite reads them."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from teleport_bench.core.errors import UserError, counted, first_few
from teleport_bench.core.registry import DATA
from teleport_bench.data.source import Source, data_files, files_of
from teleport_bench.data.tabular.columns import encode_column
from teleport_bench.data.tabular.frames import normalise_strings, parse_numbers, read_frames

if TYPE_CHECKING:
    import pandas as pd

MAX_SIDE = 32
"""Larger images are scaled down to so many pixels a side, since the time grows with their area."""


class Proposal(NamedTuple):
    """How to read some data."""

    choice: dict[str, Any]
    """The name and the options of the data set."""
    notes: list[str]
    """A sentence on each decision that the user may want to change."""


def propose(source: str, target: str | None, options: Mapping[str, Any]) -> Proposal:
    """Choose the reader of a data set, and the options that its content calls for.

    Args:
        source: A path from the working directory, a built-in name, or an id on the hub.
        target: The column to predict, if the data are a table.
        options: Options that the user has set, which take precedence.

    Raises:
        UserError: If the data cannot be read, or are a table without a `target`.
    """
    path = Path(source)
    if target is not None:
        return _for_table({"name": "table", "source": source, "target": target, **options})
    if source in DATA.names() and not path.exists():
        return Proposal({"name": source, **options}, [])
    if path.suffix.lower() == ".npz":
        return Proposal({"name": "npz", "source": source, **options}, [])
    kinds = data_files(files := files_of(path)) if path.exists() else {}
    images = [files[name] for name, kind in kinds.items() if kind == "imagefolder"]
    if not images and not {"csv", "json", "text", "parquet"}.isdisjoint(kinds.values()):
        raise UserError(f"{source} has a table: name the column to predict, as in --target price")
    choice = {"name": "hub", "source": source}
    if "size" in options or not (size := _common_size(images)):
        return Proposal({**choice, **options}, [])
    note = f"The images are scaled and cropped to {size} x {size} pixels: see `size`."
    return Proposal(choice | {"size": size, **options}, [note])


def _common_size(images: list[Path]) -> int | None:
    """Return the `size` that some images need; None if they are small, alike, and grey or RGB."""
    from PIL import Image

    forms = set()
    for path in images:
        try:
            with Image.open(path) as image:  # only reads its header
                forms.add((image.mode, image.size))
        except OSError, Image.DecompressionBombError:
            continue  # the reader says what is wrong with it
    longest = max((max(size) for _, size in forms), default=0)
    is_uniform = len(forms) <= 1 and all(mode in ("L", "RGB") for mode, _ in forms)
    return None if is_uniform and longest <= MAX_SIDE else min(longest, MAX_SIDE)


def _for_table(given: dict[str, Any]) -> Proposal:
    """Leave out the columns that cannot be inputs, and decide what happens to empty cells."""
    import pandas as pd

    options = DATA.resolve(given)
    named = {key: options[key] for key in ("target", "client") if options[key]}
    source = Source(
        options["source"], options["subset"], train=options["train"], revision=options["revision"]
    )
    splits, _ = read_frames(
        source, named, options["inputs"], test=options["test"], decimal=options.get("decimal")
    )
    rows = pd.concat(splits)
    candidates = [str(column) for column in rows if column not in named.values()]
    inputs, with_gaps, notes = [], [], []
    for column in candidates:
        is_listed = column in options.get("categories", ())
        try:
            values = encode_column(rows[column], len(splits[0]), as_texts=is_listed)
            if not options["inputs"]:
                _check_informative(column, values)
        except UserError as error:
            reason = str(error).rpartition(": ")[0] or error  # without the advice to leave it out
            notes.append(f"Left out of `inputs`, since {reason}.")
            continue
        inputs.append(column)
        if np.isnan(values).any():
            with_gaps.append(column)
    if candidates and not inputs:
        raise UserError("\n".join([f"{source.id} has no column that can be an input.", *notes]))
    proposed: dict[str, Any] = {"inputs": inputs} if len(inputs) < len(candidates) else {}
    if "missing" not in given:
        if n_unknown := _count_missing(rows[options["target"]]):
            proposed["missing"] = "leave_out"
            notes.append(
                f"The target is missing in {counted(n_unknown, 'row')}, so all rows that lack a "
                "number are left out: see `missing`."
            )
        elif with_gaps:
            proposed["missing"] = "mean"
            notes.append(f"Missing numbers of {first_few(with_gaps)} get the mean: see `missing`.")
    return Proposal(given | proposed, notes)


def _check_informative(column: str, values: np.ndarray[Any, Any]) -> None:
    """Raise UserError for an encoded column, (N, width), that is empty or numbers the rows."""
    if np.isnan(values).all():
        raise UserError(f"the column '{column}' is empty")
    if values.shape[1] == 1 and (np.diff(values[:, 0]) == 1).all():
        # in a file that is sorted by the target, it would give the answer away
        raise UserError(f"the column '{column}' numbers the rows")


def _count_missing(cells: pd.Series[Any]) -> int:
    """Count the missing targets; 0 if the column has mistakes, which its reader reports."""
    try:
        numbers = parse_numbers(cells)
        return int((normalise_strings(cells) if numbers is None else numbers).isna().sum())
    except UserError:
        return 0
