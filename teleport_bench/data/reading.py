"""Reads one file of texts: CSV and its relatives, JSON, or lines."""

from __future__ import annotations

import contextlib
import csv
import functools
import io
import itertools
import json
import re
import warnings
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from teleport_bench.core.errors import UserError
from teleport_bench.core.texts import HEAD, encoding_of, in_utf8, unpacked

if TYPE_CHECKING:
    import pandas as pd

MAX_ABOVE = 30  # limit on the lines above a header

MIN_SUMMED = 10  # rows of a table whose last one may be their sum; in smaller ones by chance

NUMERIC = tuple("iufb")  # kinds of columns that pandas reads as numbers
CODE = r"0\d\d+"
"""A code, such as 01067; shorter ones, such as 09, may be hours or months, and are numbers."""
MAY_BE_CODE = re.compile(rb"(?:^|[\s,;|\"])" + CODE.encode())  # at the begin of a cell

BLANKS = r"\s+"
SEPARATORS = (",", ";", "\t", "|", BLANKS)


def read_csv(path: Path, name: str, wanted: Collection[str]) -> pd.DataFrame:
    """Return the columns of a file of separated values: numbers, or unchanged texts. Its header is
    the first line with all `wanted` names."""
    content = in_utf8(unpacked(path), name)
    layout = _layout(content[:HEAD].decode(errors="ignore"), name, wanted)
    frame = _parse(content, layout, name)
    n_columns = len(frame.columns)
    blank = frame.apply(_are_blank)  # such as commas that spreadsheets write around a table
    filled = ~blank.all(axis=1).to_numpy(bool)
    if n_columns > 1 and not filled.all():
        # an empty cell turns whole numbers and truth values into other types, so parse again
        cells = _read(content, layout, dtype=str, keep_default_na=False)[filled]
        content = cells.to_csv(index=False, quoting=csv.QUOTE_ALL).encode()
        frame = _parse(content, {"sep": ","}, name).set_axis(cells.index)
    frame.columns = frame.columns.str.strip()
    used = ~frame.columns.str.startswith("Unnamed: ") | ~blank.all().to_numpy(bool)
    table: pd.DataFrame = frame.loc[:, used]
    _check_total(table, name)
    header = table.eq(table.columns.to_numpy()).all(axis=1).to_numpy()
    if n_columns > 1 and header.any():
        raise UserError(
            f"{name}: row {int(header.argmax()) + 1} repeats the names of the columns, as in files "
            "that were joined: remove it"
        )
    return table


def _are_blank(cells: pd.Series[Any]) -> pd.Series[bool]:
    """Whether each cell of a column is missing, or has only blanks."""
    if cells.dtype.kind in NUMERIC:
        return cells.isna()
    return cells.isna() | (cells == "") | cells.str.isspace()


def _read(content: bytes, layout: Mapping[str, Any], **options: Any) -> pd.DataFrame:
    """Call pandas on the content of a file with this `_layout`."""
    import pandas as pd

    frame: pd.DataFrame = pd.read_csv(
        io.BytesIO(content), index_col=False, low_memory=False, **layout, **options
    )
    return frame


def _parse(content: bytes, layout: Mapping[str, Any], name: str) -> pd.DataFrame:
    """Return all rows and columns of separated values: numbers, or unchanged texts."""
    import pandas as pd

    read = functools.partial(_read, content, layout)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error", pd.errors.ParserWarning)
            frame = read()
            # a column without values has no kind: its cells may be texts, such as None
            kinds = ["" if cells.isna().all() else cells.dtype.kind for _, cells in frame.items()]
            if floats := [i for i, kind in enumerate(kinds) if kind == "f"]:
                _check_points(read(usecols=floats, dtype=str, nrows=1000), name)
            padded = MAY_BE_CODE.search(content)
            if again := [i for i, kind in enumerate(kinds) if padded or kind not in NUMERIC]:
                texts = read(usecols=again, dtype=str, keep_default_na=False)
                if layout["sep"] == "\t":
                    _check_quotes(texts, name)
                for i, (_, cells) in zip(again, texts.items(), strict=True):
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
        said = str(error).rpartition("error: ")[2].strip().replace("fields", "values")
        said = said.replace("EOF inside string starting at", "No end of a quote that begins in")
        raise UserError(
            f"{name}: {said[:1].lower()}{said[1:]}: put texts with a separator in quotes"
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
    """Raise UserError if a quote that nobody closed joins lines of a file with tabs."""
    for column in cells:
        joined = cells[column].str.contains("\t", regex=False) & cells[column].str.contains("\n")
        if joined.any():
            row = int(joined.to_numpy().argmax())
            raise UserError(
                f"{name}: in row {row + 1}, a quote begins {cells[column].iloc[row]!r:.40}, which "
                "goes on in the next line: remove it, or write it twice within quotes"
            )


def _check_points(texts: pd.DataFrame, name: str) -> None:
    """Raise UserError if points separate thousands, as in 950 and 1.300, which pandas would read as
    decimals. Decimals would not end in 0, unless all numbers had three of them."""
    for column, cells in texts.items():
        found = cells.dropna().str.strip()
        pointed = found[found.str.contains(".", regex=False)]
        zeros = pointed[pointed.str.endswith("0")]
        whole = found.drop(pointed.index)
        if (
            len(zeros)
            and len(whole)
            and whole.str.fullmatch(r"[-+]?\d{1,3}").all()
            and pointed.str.fullmatch(r"[-+]?[1-9]\d{0,2}\.\d{3}").all()
        ):
            raise UserError(
                f"{name}: the column '{str(column).strip()}' has {zeros.iloc[0]} in row "
                f"{zeros.index[0] + 1}, whose point seems to separate thousands: remove the points"
            )


LABELS = re.compile(r"__index_level_\d+__|Unnamed: 0(\.\d+)*")  # columns without a name
NUMBERED = ("index", "level_0")  # names that pandas gives to them when it makes them columns


def without_labels(frame: pd.DataFrame, name: str, wanted: Collection[str]) -> pd.DataFrame:
    """Drop the columns with row labels that pandas or R wrote, unless they are wanted. Raises
    UserError if it is unclear whether a column without a name has labels."""
    labels = []
    for column, cells in frame.items():
        counted = column in NUMBERED and np.array_equal(cells, np.arange(len(cells)))
        if column in wanted or not (counted or LABELS.fullmatch(str(column))):
            continue
        if counted or str(column).startswith("__") or (cells.dtype.kind != "f" and cells.is_unique):
            labels.append(column)
        elif cells.dtype.kind in "iu":
            again = cells[cells.duplicated()].iloc[0]
            raise UserError(
                f"{name}: the first column has no name, and several rows have {again} there: "
                "remove it if it numbers the rows, or name it"
            )
    return frame.drop(columns=labels)


def has_columns(path: Path, kind: str, wanted: Collection[str]) -> bool:
    """Whether a file of this kind seems to contain a table with these columns."""
    import pyarrow.parquet as pq

    try:
        if kind == "parquet":
            return set(wanted) <= set(pq.read_schema(path).names)
        with path.open("rb") as file:
            head = file.read(HEAD)
        text = head.decode(encoding_of(head), errors="ignore")
    except (OSError, ValueError):
        return False
    if kind == "json":
        return all(json.dumps(column, ensure_ascii=False) in text for column in wanted)
    rows = (row for separator in SEPARATORS for row, _ in _rows(text, separator))
    return any(set(wanted) <= {cell.strip() for cell in row} for row in rows)


def _layout(head: str, name: str, wanted: Collection[str]) -> dict[str, Any]:
    """Return, for pandas, the separator of a file and the number of lines above its header."""
    for separator in SEPARATORS:
        above = 0
        for row, lines in _rows(head, separator):
            cells = [cell.strip() for cell in row]
            if set(wanted) <= set(cells) and (not above or not any(map(_is_number, cells))):
                for column in wanted:
                    if cells.count(column) > 1:
                        raise UserError(
                            f"{name} has {cells.count(column)} columns '{column}': rename or "
                            "remove the others"
                        )
                if cells[0] == "#":  # before the names, as by np.savetxt
                    return {"sep": separator, "skiprows": lines, "names": cells[1:]}
                blank = all(cell.startswith(" ") for cell in row[1:])
                return {"sep": separator, "skiprows": above, "skipinitialspace": blank}
            above = lines
    # no line has all names; a later error lists the existing ones
    first: dict[str, list[str]] = {
        separator: next(_rows(head, separator), ([], 0))[0] for separator in SEPARATORS[:-1]
    }
    separator, cells = max(first.items(), key=lambda item: len(item[1]))
    if any(map(_is_number, cells)):
        raise UserError(
            f"{name} begins with {', '.join(cells)!s:.60}, expected the names of its columns, "
            f"among them {', '.join(wanted)}: write them into the first line"
        )
    return {"sep": separator}


def _rows(head: str, separator: str) -> Any:
    """Yield the first rows of a text, and the number of lines up to the end of each."""
    if separator == BLANKS:
        rows = (
            ([cell.strip('"') for cell in line.split()], n)
            for n, line in enumerate(head.splitlines(), 1)
        )
    else:
        reader = csv.reader(io.StringIO(head, newline=None), delimiter=separator)
        rows = ((row, reader.line_num) for row in reader)
    return itertools.islice(((row, n) for row, n in rows if row), MAX_ABOVE)


def _is_number(cell: str) -> bool:
    try:
        float(cell)
    except ValueError:
        return False
    return True


def read_json(path: Path, name: str) -> pd.DataFrame:
    """Return the rows of a JSON file: one per line, a list of rows, or columns by name."""
    import pandas as pd
    import pyarrow as pa
    import pyarrow.json

    text = in_utf8(unpacked(path), name)
    if text.lstrip()[:1] == b"{":
        whole = pa.json.ReadOptions(block_size=min(len(text) + 1, 2**31 - 1))
        with contextlib.suppress(pa.ArrowInvalid):  # one column has cells of several types, or ..
            table = pa.json.read_json(io.BytesIO(text), read_options=whole)
            if len(table) > 1 or not any(map(pa.types.is_nested, table.schema.types)):
                frame: pd.DataFrame = table.to_pandas()
                return frame
    try:
        rows: Any = json.loads(text)
    except json.JSONDecodeError:
        rows = list(_json_lines(text, name))
    names = None
    if isinstance(rows, dict) and rows.keys() - {"index"} == {"columns", "data"}:
        rows, names = rows["data"], rows["columns"]  # written by pandas with orient="split"
    if isinstance(rows, dict):  # columns by name, or rows under a name of their own
        lists = [value for value in rows.values() if isinstance(value, list)]
        rows = lists[0] if len(lists) == 1 and lists[0] and isinstance(lists[0][0], dict) else rows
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
