"""Decides whether a CSV file has decimal points or commas, and rewrites its numbers accordingly."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, NamedTuple

from teleport_bench.core.errors import UserError

if TYPE_CHECKING:
    import pandas as pd

Mark = Literal[".", ","]

NEARLY_ALL = 3  # least number of numeric cells for each other cell in a column of numbers

SIGN = r"[^\w\s.,:;/()+-]"
UNIT = r"(?:\s+[^\W\d_]+|[^\W\d_]{2,}|[^\W\d_](?=[²³23]|/))[²³23]?(?:/[^\W\d_]+)?"
SPELLED = (  # such as $5, 12 % and 80 km/h; but not 12a
    rf"^(?P<before>{SIGN}?)\s*(?P<sign>[+-]?)\s*(?P<number>\d[\d.,]*|[.,]\d+)"
    rf"(?P<after>(?:\s*{SIGN}[^\W\d_]*|{UNIT})?)$"
)

NOTATIONS: dict[Mark, str] = {
    ".": r"[1-9]\d{0,2}(?:,\d{3})+(?:\.\d*)?|\d*\.?\d*",
    ",": r"[1-9]\d{0,2}(?:\.\d{3})+(?:,\d*)?|\d*,?\d*",
}
"""A regex for the numbers with each decimal mark, in which the other may separate thousands."""

THOUSANDS: dict[Mark, Mark] = {".": ",", ",": "."}


class _Column(NamedTuple):
    """The cells of a numeric column that have a point or a comma."""

    numerals: pd.Series[str]
    """Their digits and marks, by row."""
    marks: frozenset[Mark]
    """The decimal marks that fit all of them: one for 2.5, and both for 1.250."""


def decimal_mark(strings: pd.DataFrame, separator: str, name: str) -> Mark | None:
    """Return the decimal mark that the numbers of a file show; None if they show none or both.

    Args:
        strings: The cells as they are written.
        separator: What divides them.
        name: The file's name in error messages.

    Raises:
        UserError: If the meaning of a number such as 1.250 depends on a mark that is unclear.
    """
    columns = {key: column for key, cells in strings.items() if (column := _column_of(cells))}
    shown = {mark for each in columns.values() if len(each.marks) == 1 for mark in each.marks}
    # Between commas, a quoted 1,2 may be a list, which says nothing about the other columns.
    if shown == {"."} or (shown == {","} and separator != ","):
        return shown.pop()
    if shown or separator == ";":  # spreadsheets write semicolons where the comma is decimal
        for key, (numerals, marks) in columns.items():
            with_point = numerals[numerals.str.contains(".", regex=False)]
            if len(marks) > 1 and len(with_point):
                raise UserError(
                    f"{name}: the column '{str(key).strip()}' has {with_point.iloc[0]} in row "
                    f"{with_point.index[0] + 1}, whose point may separate decimals or thousands: "
                    'set decimal = "." for the former, or decimal = "," for the latter'
                )
    return None


def with_decimal_points(cells: pd.Series[str], mark: Mark) -> pd.Series[str]:
    """Write the numbers of a column as in 1234.5, unless they contradict the file's mark."""
    column = _column_of(cells)
    if column is None or mark not in column.marks:
        return cells
    written = cells[column.numerals.index]
    rewritten = cells.copy()
    rewritten[written.index] = written.str.replace(THOUSANDS[mark], "").str.replace(mark, ".")
    return rewritten


def _column_of(cells: pd.Series[str]) -> _Column | None:
    """Find the numbers with marks in a column; None if it has none, or is not numeric."""
    if not cells.str.contains(r"[.,]\d").any():
        return None
    # Each distinct string is parsed once.
    distinct = cells.drop_duplicates()
    distinct = distinct[distinct.str.contains(r"\d")]
    plain = distinct.str.strip().str.replace(r"(?<=\d)['’\s](?=\d{3}(?!\d))", "", regex=True)
    numbers = plain.str.extract(SPELLED)["number"]
    if numbers.isna().sum() * NEARLY_ALL > numbers.count():
        return None
    marked = numbers[numbers.str.contains("[.,]", na=False)]
    marks = frozenset(mark for mark, form in NOTATIONS.items() if marked.str.fullmatch(form).all())
    numerals = cells.map(dict(zip(distinct[marked.index], marked, strict=True))).dropna()
    return _Column(numerals, marks) if len(marked) else None
