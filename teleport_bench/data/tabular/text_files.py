"""Reads one table file into a data frame: CSV and its relatives, or JSON."""

from __future__ import annotations

import contextlib
import csv
import functools
import io
import json
import re
import warnings
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from teleport_bench.core.errors import UserError
from teleport_bench.core.tables import find_header, is_number
from teleport_bench.core.texts import HEAD, decoded, decoded_start, unpacked
from teleport_bench.data.tabular.decimal_marks import Mark, decimal_mark, with_decimal_points

if TYPE_CHECKING:
    import pandas as pd

MIN_SUMMED = 10  # in tables with fewer rows, the last may equal the sum of the others by chance

NUMERIC = tuple("iufb")  # kinds of columns that pandas reads as numbers
CODE = r"0\d\d+"
"""A regex for integers with a leading zero that are really identifiers, such as the postal code
01067. Shorter ones, such as 09, may be hours or months, and count as numbers.
"""
MAY_BE_CODE = re.compile(rb"(?:^|[\s,;|\"])" + CODE.encode())  # at the start of a cell


def read_csv(
    path: Path, name: str, wanted: Collection[str], decimal: Mark | None = None
) -> pd.DataFrame:
    """Read a file of separated values, detecting its encoding, separator and header.

    Args:
        path: The file, which may be compressed.
        name: The file's name in error messages.
        wanted: Columns that it must have. The header is the first line with all of them.
        decimal: Its decimal mark; None for the one that its numbers show.

    Returns:
        The table without empty rows and empty unnamed columns. A column has numbers if pandas can
        parse them, and otherwise strings, in which numbers have a decimal point.

    Raises:
        UserError: If the file is malformed, repeats its header, or ends in a row of totals.
    """
    content = decoded(unpacked(path), name).encode()
    layout = _detect_layout(decoded_start(content), name, wanted)
    frame = _parse(content, layout, name)
    may_have_commas = layout["sep"] != "," or b'"' in content
    if decimal is None and may_have_commas:
        strings = _read(content, layout, dtype=str, keep_default_na=False)
        decimal = decimal_mark(strings, layout["sep"], name)
    if decimal == ",":
        frame = _parse(content, layout | {"decimal": decimal}, name)
    n_columns = len(frame.columns)
    is_blank = frame.apply(_are_blank)  # such as commas that spreadsheets write around a table
    has_values = ~is_blank.all(axis=1).to_numpy(bool)
    if n_columns > 1 and not has_values.all():
        # an empty cell turns integers and booleans into other types, so parse again
        cells = _read(content, layout, dtype=str, keep_default_na=False)[has_values]
        content = cells.to_csv(index=False, quoting=csv.QUOTE_ALL).encode()
        frame = _parse(content, {"sep": ",", "decimal": decimal or "."}, name).set_axis(cells.index)
    # pandas's own option `thousands` would also turn the date 01.02.2024 into a number
    for i, (_, column) in enumerate(frame.items()):
        if decimal and column.dtype.kind not in NUMERIC:
            frame.isetitem(i, with_decimal_points(column, decimal).array)
    frame.columns = frame.columns.str.strip()
    is_used = ~frame.columns.str.startswith("Unnamed: ") | ~is_blank.all().to_numpy(bool)
    table: pd.DataFrame = frame.loc[:, is_used]
    _check_total(table, name)
    repeats_header = table.eq(table.columns.to_numpy()).all(axis=1).to_numpy()
    if n_columns > 1 and repeats_header.any():
        raise UserError(
            f"{name}: row {int(repeats_header.argmax()) + 1} repeats the names of the columns, as "
            "in files that were joined: remove it"
        )
    return table


def _are_blank(cells: pd.Series[Any]) -> pd.Series[bool]:
    """Whether each cell of a column is missing, or has only blanks."""
    if cells.dtype.kind in NUMERIC:
        return cells.isna()
    return cells.isna() | (cells == "") | cells.str.isspace()


def _read(content: bytes, layout: Mapping[str, Any], **options: Any) -> pd.DataFrame:
    """Parse a file's content with `pd.read_csv`; `layout` holds its separator and header line."""
    import pandas as pd

    frame: pd.DataFrame = pd.read_csv(
        io.BytesIO(content), index_col=False, low_memory=False, **layout, **options
    )
    return frame


def _parse(content: bytes, layout: Mapping[str, Any], name: str) -> pd.DataFrame:
    """Parse separated values into columns of numbers, or of unchanged strings."""
    import pandas as pd

    read = functools.partial(_read, content, layout)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error", pd.errors.ParserWarning)
            frame = read()
            # a column without values has no dtype: its cells may be strings, such as None
            kinds = ["" if cells.isna().all() else cells.dtype.kind for _, cells in frame.items()]
            # pandas drops leading zeros and turns "NA" into NaN, so read such columns again
            may_have_codes = MAY_BE_CODE.search(content)
            reread = [i for i, kind in enumerate(kinds) if may_have_codes or kind not in NUMERIC]
            if reread:
                strings = read(usecols=reread, dtype=str, keep_default_na=False)
                if layout["sep"] == "\t":
                    _check_quotes(strings, name)
                for i, (_, cells) in zip(reread, strings.items(), strict=True):
                    if kinds[i] not in NUMERIC or cells.str.fullmatch(rf"\s*{CODE}\s*").any():
                        frame.isetitem(i, cells.array)
    except pd.errors.ParserWarning as error:
        raise UserError(
            f"{name}: some lines have more values than the header: name every column, and put "
            "texts with a separator in quotes"
        ) from error
    except pd.errors.EmptyDataError as error:
        raise UserError(f"{name} is empty: remove it") from error
    except pd.errors.ParserError as error:
        reason = str(error).rpartition("error: ")[2].strip().replace("fields", "values")
        reason = reason.replace("EOF inside string starting at", "No end of a quote that begins in")
        raise UserError(
            f"{name}: {reason[:1].lower()}{reason[1:]}: put texts with a separator in quotes"
        ) from error
    return frame


def _check_total(table: pd.DataFrame, name: str) -> None:
    """Raise UserError if the last row has the sums of the rows above, as in spreadsheets."""
    values = table.select_dtypes("number").to_numpy(float)
    if len(values) < MIN_SUMMED or np.isnan(values[-1]).all():
        return
    *above, last = values[:, ~np.isnan(values[-1])]
    sums = np.nansum(above, 0)
    if np.allclose(last, sums, rtol=1e-9, atol=0) and (last > np.nanmax(above, 0, initial=0)).any():
        raise UserError(
            f"{name}: row {len(table)} has the sums of the rows above: remove it, since it is no "
            "sample"
        )


def _check_quotes(cells: pd.DataFrame, name: str) -> None:
    """Raise UserError if an unclosed quotation mark has merged lines of a tab-separated file."""
    for column in cells:
        joined = cells[column].str.contains("\t", regex=False) & cells[column].str.contains("\n")
        if joined.any():
            row = int(joined.to_numpy().argmax())
            raise UserError(
                f"{name}: in row {row + 1}, a quote begins {cells[column].iloc[row]!r:.40}, which "
                "goes on in the next line: remove it, or write it twice within quotes"
            )


LABELS = re.compile(r"__index_level_\d+__|Unnamed: 0(\.\d+)*")  # columns without a name
NUMBERED = ("index", "level_0")  # names that pandas gives to them when it makes them columns


def without_labels(frame: pd.DataFrame, name: str, wanted: Collection[str]) -> pd.DataFrame:
    """Drop the columns of row labels that pandas or R wrote.

    Args:
        frame: The table of one file.
        name: The file's name in error messages.
        wanted: Columns to keep in any case.

    Returns:
        The table without those columns.

    Raises:
        UserError: If an unnamed column has repeated integers, which may or may not be row labels.
    """
    labels = []
    for column, cells in frame.items():
        # Row labels are either 0, 1, 2, .. under a name such as "index", or distinct and unnamed.
        numbers_rows = column in NUMBERED and np.array_equal(cells, np.arange(len(cells)))
        if column in wanted or not (numbers_rows or LABELS.fullmatch(str(column))):
            continue
        if (
            numbers_rows
            or str(column).startswith("__")
            or (cells.dtype.kind != "f" and cells.is_unique)
        ):
            labels.append(column)
        elif cells.dtype.kind in "iu":
            repeated = cells[cells.duplicated()].iloc[0]
            raise UserError(
                f"{name}: the first column has no name, and several rows have {repeated} there: "
                "remove it if it numbers the rows, or name it"
            )
    return frame.drop(columns=labels)


def has_columns(path: Path, kind: str, wanted: Collection[str]) -> bool:
    """Guess from the start of a file whether it is a table with certain columns.

    Args:
        path: The file to inspect.
        kind: Its format: "parquet", "json" or "csv".
        wanted: The names of the columns.

    Returns:
        True if all names occur; False otherwise, or if the file cannot be read.
    """
    import pyarrow.parquet as pq

    try:
        if kind == "parquet":
            return set(wanted) <= set(pq.read_schema(path).names)
        with path.open("rb") as file:
            text = decoded_start(file.read(HEAD))
    except OSError, ValueError:
        return False
    if kind == "json":
        return all(json.dumps(column, ensure_ascii=False) in text for column in wanted)
    return find_header(text, set(wanted).issubset)[1] is not None


def _detect_layout(head: str, name: str, wanted: Collection[str]) -> dict[str, Any]:
    """Detect a file's separator and header line, and return them as options of `pd.read_csv`."""
    separator, header = find_header(head, set(wanted).issubset)
    if separator is None or header is None:  # a later error lists the existing names
        first_line = head.lstrip("\n").partition("\n")[0]
        separator = max(",;\t|", key=first_line.count)
        cells = [cell.strip('" ') for cell in first_line.split(separator)]
        if any(map(is_number, cells)):
            raise UserError(
                f"{name} begins with {', '.join(cells)!s:.60}, expected the names of its columns, "
                f"among them {', '.join(wanted)}: write them into the first line"
            )
        return {"sep": separator}
    for column in wanted:
        if (count := header.cells.count(column)) > 1:
            raise UserError(f"{name} has {count} columns '{column}': rename or remove the others")
    if header.cells[0] == "#":  # before the names, as by np.savetxt
        return {"sep": separator, "skiprows": header.line, "names": header.cells[1:]}
    line = head.split("\n")[header.line - 1]
    is_spaced = line.count(f"{separator} ") >= len(header.cells) - 1
    return {"sep": separator, "skiprows": header.line - 1, "skipinitialspace": is_spaced}


def read_json(path: Path, name: str) -> pd.DataFrame:
    """Read a JSON file that has an object per line, a list of rows, or columns by name.

    Args:
        path: The file, which may be compressed.
        name: The file's name in error messages.

    Returns:
        The table. A plain list of strings becomes the column "text".

    Raises:
        UserError: If the file is not JSON, or not a table.
    """
    import pandas as pd
    import pyarrow as pa
    import pyarrow.json

    text = decoded(unpacked(path), name).encode()
    if text.lstrip()[:1] == b"{":
        in_one_block = pa.json.ReadOptions(block_size=min(len(text) + 1, 2**31 - 1))
        # Arrow is fast, but fails on a column of mixed types, for example: `json` reads those
        with contextlib.suppress(pa.ArrowInvalid):
            table = pa.json.read_json(io.BytesIO(text), read_options=in_one_block)
            if len(table) > 1 or not any(map(pa.types.is_nested, table.schema.types)):
                frame: pd.DataFrame = table.to_pandas()
                return frame
    try:
        rows: Any = json.loads(text)
    except json.JSONDecodeError:
        rows = list(_json_lines(text, name))
    names = None
    if isinstance(rows, dict) and rows.keys() - {"index"} == {"columns", "data"}:
        names = rows["columns"]  # written by pandas with orient="split"
        rows = rows["data"]
    if isinstance(rows, dict):  # columns by name, or rows under a name of their own
        lists = [value for value in rows.values() if isinstance(value, list)]
        if len(lists) == 1 and lists[0] and isinstance(lists[0][0], dict):
            rows = lists[0]
    elif isinstance(rows, list) and rows and isinstance(rows[0], str):
        rows = {"text": rows}
    try:
        return pd.DataFrame(rows, columns=names).reset_index(drop=True)
    except ValueError as error:
        raise UserError(
            f"{name} is no table ({error}): write an object on each line, with a value for each "
            "column"
        ) from error


def _json_lines(text: bytes, name: str) -> Iterator[Any]:
    """Yield the values of lines. Raises UserError for the first line that is not JSON."""
    for number, line in enumerate(text.split(b"\n"), 1):
        if line.strip():
            try:
                yield json.loads(line)
            except json.JSONDecodeError as error:
                raise UserError(
                    f"{name}, line {number} is not JSON ({error.msg}): correct or remove the line"
                ) from error
