"""Writes all CSV files: the same bytes on every system, and no formulas for spreadsheets."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable, Mapping, Sequence

import pandas as pd

RUNS_FILE = "runs.csv"

_FORMULA = re.compile(r"'*([=@\t\r\n＝＠]|[+＋-](?![\d., \[\]e∞+/=-]*$|inf$))")
"""The start of a string that a spreadsheet would read as a formula.

That is =, @ or a tab, or + or - unless a number follows. Leading apostrophes are skipped, so that
quoting can be undone.
"""


_BASE_GRAPH = re.compile(r"(?<![^\W_])base \(degree (\d+)\)")
"""How records and data frames name the graph that a suite calls "base-2"."""


def to_csv(
    header: Sequence[str], rows: Iterable[Iterable[object]], *, names_graphs: bool = True
) -> bytes:
    """Return the content of a CSV file, in UTF-8 and with LF as its line end.

    Args:
        header: The names of the columns.
        rows: Their cells. None is an empty cell, and a number has all its digits. A string that a
            spreadsheet would read as a formula gets an apostrophe before it.
        names_graphs: Whether to write "base-2", as a suite does, in place of "base (degree 1)".

    Returns:
        The bytes of the file.
    """
    text = io.StringIO(newline="")
    writer = csv.writer(text, lineterminator="\n")
    for row in (header, *rows):
        cells = map(_with_graph_names, row) if names_graphs else row
        writer.writerow([f"'{cell}" if _is_formula(cell) else cell for cell in cells])
    return text.getvalue().encode("utf-8")


def frame_to_csv(frame: pd.DataFrame, float_format: str | None = None) -> bytes:
    """Return a frame without its index as in `to_csv`, with empty cells for missing values.

    Args:
        frame: The rows.
        float_format: The format of columns of floats, such as ".6g"; None for all digits.

    Returns:
        The bytes of the file.
    """
    columns = []
    for _, cells in frame.items():
        values = cells.tolist()
        if float_format and cells.dtype.kind == "f":
            values = [format(value, float_format) for value in values]
        pairs = zip(values, cells.isna(), strict=True)
        columns.append([None if missing else value for value, missing in pairs])
    return to_csv([str(name) for name in frame], zip(*columns, strict=True))


def with_columns(content: bytes, columns: Mapping[str, str]) -> bytes:
    """Append columns to a file of `to_csv`.

    Args:
        content: The bytes of the file.
        columns: The name of each new column, and the value that it has in every row.

    Returns:
        The bytes of the wider file.
    """
    quoted = csv.reader(io.StringIO(content.decode("utf-8"), newline=""))
    header, *rows = ([_remove_formula_guard(cell) for cell in row] for row in quoted)
    return to_csv([*header, *columns], ([*row, *columns.values()] for row in rows))


def _with_graph_names(cell: object) -> object:
    if not isinstance(cell, str):
        return cell
    return _BASE_GRAPH.sub(lambda match: f"base-{int(match[1]) + 1}", cell)


def _is_formula(cell: object) -> bool:
    return isinstance(cell, str) and bool(_FORMULA.match(cell))


def _remove_formula_guard(cell: str) -> str:
    """Remove the apostrophe that `to_csv` put before a formula."""
    return cell.removeprefix("'") if _is_formula(cell) else cell
