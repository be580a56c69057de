"""Splits a small table of measurements into cells, whether or not its columns have names."""

from __future__ import annotations

import csv
import re
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from teleport_bench.core.errors import UserError, brief
from teleport_bench.core.files import read_limited
from teleport_bench.core.texts import in_utf8
from teleport_bench.data.tabular.frames import MISSING, UNIT, WITH_COMMA, WITH_POINT
from teleport_bench.data.tabular.text_files import BLANKS, split_rows

MAX_BYTES = 2**22
"""Limit on the size of a file, since its numbers become a part of the suite."""

USUAL_UNIT = r"(?:[mnuµμ]?s|sec|min|%|[kKMGT]?i?(?:bit|Bit|b|B)(?:/s|ps)?)"
"""A regex for units of time and bandwidth, which are not cells of their own after a space."""

QUANTITY = re.compile(rf"([+-]?)(\d[\d.,]*|[.,]\d+)((?:[eE][+-]?\d+)?(?:\s*{USUAL_UNIT}|{UNIT})?)")
"""A regex for a number with an optional unit. Its groups are the sign, the digits and the rest."""

COMMENT = r'^[ \t"]*#(?![,;\t|]|\d+[,;\t|]|N/A|[A-Z/0]+[!?]).*| +# .*'
"""A regex for comments. Cells such as #, #3 and a spreadsheet's #DIV/0! do not begin one."""

IGNORED = re.compile(rf'{COMMENT}|^"?sep=.*|^[-|:+= ]*---[-|:+= ]*$|^```.*', re.MULTILINE)
"""A regex for comments, Excel's line that names the separator, and Markdown's rules and fences."""

THOUSANDS = re.compile(r"(?<=\d)['\u2019\u00a0\u202f](?=\d{3}(?!\d))")
"""A regex for the apostrophes and non-breaking spaces that separate thousands."""


class Row(NamedTuple):
    """The cells of a line, with its number in the file."""

    line: int
    """The number of the line, from 1."""
    cells: list[str]
    """Its cells, without surrounding whitespace."""


def read_cells(path: Path) -> list[list[str]]:
    """Read the cells of a table in a text file.

    Cells may be separated by tabs, semicolons, `|`, commas or spaces. Titles, comments, and empty
    rows and columns are left out. Numbers get a decimal point and keep their unit, so that
    "1,5 Gbit/s" becomes "1.5 Gbit/s".

    Args:
        path: The file, in a Unicode encoding or in Windows-1252.

    Returns:
        The rows, beginning with the header if there is one; none for an empty file. All have the
        same length. The header of a column of row labels, as pandas and R write it, is "".

    Raises:
        UserError: If the file cannot be read, rows differ in length, or a number is ambiguous.
    """
    return [row.cells for row in read_rows(path)]


def read_rows(path: Path) -> list[Row]:
    """Return the rows of `read_cells` with their line numbers, for error messages."""
    text = THOUSANDS.sub("", IGNORED.sub("", _read_text(path)))
    try:
        rows = _without_titles(_split(text))
    except csv.Error as error:
        raise UserError(f"{path} is not a table ({error}): check its quotes") from None
    return _with_decimal_points(_aligned(rows, path), path)


def is_missing(cell: str) -> bool:
    """Whether a cell is empty, or has a placeholder such as NA or a dash."""
    return cell.lower() in MISSING or not re.search(r"\w", cell)


def is_word(cell: str) -> bool:
    """Whether a cell is neither a number, with or without a unit, nor missing."""
    return not is_missing(cell) and not (QUANTITY.fullmatch(cell) and cell.count(".") < 3)


def _read_text(path: Path) -> str:
    content = read_limited(path, MAX_BYTES, "the table", "a text file such as CSV")
    try:
        text = in_utf8(content, str(path)).decode()
    except UserError:  # spreadsheets on Windows; another code page would only garble names
        text = "\n".join(line.decode("cp1252", "replace") for line in content.splitlines())
    if "\0" in text:
        raise UserError(f"{path} is not a text file: save it as CSV")
    return text


def _split(text: str) -> list[Row]:
    """Split a text by the first separator that at least half of its lines have."""
    for separator in "\t;|,":
        rows = _rows(text, separator)
        is_divided = [len(row.cells) > 1 for row in rows]
        divides = 2 * sum(is_divided) >= len(rows) > 0 and any(is_divided[-2:])
        if divides and not (separator == "," and _are_decimal_commas(rows)):
            return rows
    rows = [Row(row.line, _join_units(row.cells)) for row in _rows(text, BLANKS)]
    if len(rows) > 1 and all(len(row.cells) == 1 for row in rows[len(rows) // 2 :]):
        # a single column, whose heading may have several words
        return [Row(row.line, [" ".join(row.cells)]) for row in rows]
    return rows


def _rows(text: str, separator: str) -> list[Row]:
    split = split_rows(text, separator, spaced=True)
    rows = (Row(line, [cell.strip() for cell in cells]) for cells, line in split)
    return [row for row in rows if any(row.cells)]


def _are_decimal_commas(rows: list[Row]) -> bool:
    """Whether rows that were split at commas were cut within their numbers."""
    if any(re.fullmatch(r"[\d.]+(\s+[\d.]+)+", cell) for row in rows for cell in row.cells):
        return True  # spaces separate the cells
    # a single column below its name
    lines = [",".join(row.cells) for row in rows if len(row.cells) > 1]
    has_name = len(rows[0].cells) == 1 and is_word(rows[0].cells[0])
    return has_name and all(line.count(",") == 1 and QUANTITY.fullmatch(line) for line in lines)


def _join_units(words: list[str]) -> list[str]:
    """Join each unit to the number before it, in a line that was split at spaces."""
    cells: list[str] = []
    for word in words:
        if cells and re.fullmatch(USUAL_UNIT, word) and QUANTITY.fullmatch(f"{cells[-1]} {word}"):
            cells[-1] += f" {word}"
        else:
            cells.append(word)
    return cells


def _length(row: Row) -> int:
    """Return the number of cells up to the last one that is not empty."""
    return max(i for i, cell in enumerate(row.cells, 1) if cell)


def _without_titles(rows: list[Row]) -> list[Row]:
    """Drop the lines of text above the header, or above the first row of numbers."""
    lower_half = rows[len(rows) // 2 :]
    width = max(map(_length, lower_half), default=0)
    n_cells = max((len(row.cells) for row in lower_half), default=0)  # with empty ones at the end
    for start, row in enumerate(rows[:-1]):
        filled = [cell for cell in row.cells if cell]
        below = [cell for cell in rows[start + 1].cells if cell]
        is_alone = len(filled) == 1 and len(below) > 1
        is_above_header = all(map(is_word, below))
        fits = width - 1 <= _length(row) <= n_cells
        if not is_word(filled[0]) or (fits and not is_alone and not is_above_header):
            return rows[start:]
    return rows[-1:]


def _aligned(rows: list[Row], path: Path) -> list[Row]:
    """Give all rows the same columns, and drop the empty ones."""
    if not rows:
        return []
    header, *body = rows
    may_be_header = len(body) > 1 or (len(body) == 1 and any(map(is_word, header.cells)))
    lengths = Counter(len(row.cells) for row in (body if may_be_header else rows))
    width = lengths.most_common(1)[0][0]
    if may_be_header and len(header.cells) == width - 1 and any(row.cells[-1] for row in body):
        rows = [Row(header.line, ["", *header.cells]), *body]  # R omits the corner
    used = sorted({i for row in rows for i, cell in enumerate(row.cells[:width]) if cell})
    for row in rows:
        if _length(row) > width or len(row.cells) <= used[-1]:
            raise UserError(
                f"{path}, line {row.line}: got {len(row.cells)} cells, but other lines have "
                f"{width}: correct the line, or begin it with # if it is a comment"
            )
    return [Row(row.line, [row.cells[i] for i in used]) for row in rows]


def _with_decimal_points(rows: list[Row], path: Path) -> list[Row]:
    """Write all numbers with a decimal point, and without separators of thousands."""
    matches = (QUANTITY.fullmatch(cell) for row in rows for cell in row.cells)
    numerals = {match[2] for match in matches if match and not is_word(match[0])}
    if not any("," in numeral for numeral in numerals):
        return rows
    fit_point = {numeral for numeral in numerals if re.fullmatch(WITH_POINT, numeral)}
    fit_comma = {numeral for numeral in numerals if re.fullmatch(WITH_COMMA, numeral)}
    # A number such as 1,234 fits both notations, so the other numbers decide.
    uses_point = bool(fit_point - fit_comma)
    uses_comma = bool(fit_comma - fit_point)

    def convert(cell: str, line: int) -> str:
        match = QUANTITY.fullmatch(cell)
        if not match:
            return cell
        sign, numeral, rest = match.groups()
        if (
            numeral in fit_point
            and numeral in fit_comma
            and "," in numeral
            and uses_point == uses_comma
        ):
            raise UserError(
                f"{path}, line {line}: the comma of {brief(cell)} may separate thousands or "
                "decimals: write numbers as in 1234.5"
            )
        if numeral in fit_comma and (numeral not in fit_point or not uses_point):
            numeral = numeral.replace(".", "").replace(",", ".")
        elif numeral in fit_point:
            numeral = numeral.replace(",", "")
        return sign + numeral + rest

    return [Row(row.line, [convert(cell, row.line) for cell in row.cells]) for row in rows]
