"""Reads the cells of a small table of measurements, with their numbers and units."""

from __future__ import annotations

import itertools
import re
import warnings
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

from teleport_bench.core.errors import TeleportUserWarning, UserError, brief
from teleport_bench.core.files import read_limited
from teleport_bench.core.quantities import UNLIMITED
from teleport_bench.core.tables import (
    BLANKS,
    Row,
    count_titles,
    find_separator,
    split_rows,
    without_layout,
)
from teleport_bench.core.texts import decoded
from teleport_bench.data.tabular.decimal_marks import NOTATIONS, UNIT
from teleport_bench.data.tabular.frames import MISSING

MAX_BYTES = 2**22
"""Limit on the size of a file, since its numbers become a part of the suite."""

USUAL_UNIT = r"(?:[mnuµμ]?s|sec|min|%|[kKMGT]?i?(?:bit|Bit|b|B)(?:/s|ps)?)"
"""A regex for units of time and bandwidth, which are not cells of their own after a space."""

QUANTITY = re.compile(rf"([+-]?)(\d[\d.,]*|[.,]\d+)((?:[eE][+-]?\d+)?(?:\s*{USUAL_UNIT}|{UNIT})?)")
"""A regex for a number with an optional unit. Its groups are the sign, the digits and the rest."""

COMMENT = r'^[ \t"]*#(?![,;\t|]|\d+[,;\t|]|N/A|[A-Z/0]+[!?]).*| +# .*'
"""A regex for comments. Cells such as #, #3 and a spreadsheet's #DIV/0! do not begin one."""

THOUSANDS = re.compile(r"(?<=\d)['\u2019\u00a0\u202f](?=\d{3}(?!\d))")
"""A regex for the apostrophes and non-breaking spaces that separate thousands."""

FULL_WIDTH = {ord(character) + 0xFEE0: character for character in "0123456789.()[]/"}
"""The characters of numbers and units, by their codes on East Asian keyboards."""


class Table(NamedTuple):
    """The rows of a file, and the text around them."""

    rows: list[Row]
    """The rows of `read_cells`."""
    remarks: list[str]
    """The titles and comments."""
    commented_header: list[str]
    """The cells of the comment above the rows if it has one for each column, as NumPy writes."""
    empty_lines: list[int]
    """The numbers of the empty lines between the rows."""


class Measurements(NamedTuple):
    """What a file has for one setting of a network."""

    values: list[Any]
    """A value, or a row of latencies, for each node."""
    names: list[list[str]]
    """The columns that may name the nodes."""
    unit: float | None
    """The factor that turns the values into seconds or bytes per second, if the file tells."""


def warn(message: str) -> None:
    """Tell the user that a network may not be what was meant."""
    warnings.warn(f"teleport_bench: {message}", TeleportUserWarning, stacklevel=1)


def read_cells(path: Path) -> list[list[str]]:
    """Read the cells of a table in a text file.

    Cells may be separated by tabs, semicolons, `|`, commas or spaces. Titles, comments, and empty
    rows and columns are left out. Numbers get a decimal point and keep their unit, so that
    "1,5 Gbit/s" becomes "1.5 Gbit/s".

    Args:
        path: The file, in a Unicode encoding.

    Returns:
        The rows, beginning with the header if there is one; none for an empty file. All have the
        same length. The header of a column of row labels, as pandas and R write it, is "".

    Raises:
        UserError: If the file cannot be read, rows differ in length, or a number is ambiguous.
    """
    return [row.cells for row in read_table(path).rows]


def read_table(path: Path) -> Table:
    """Return the rows of `read_cells` with their line numbers, and what it leaves out."""
    text = _read_text(path)
    cells = THOUSANDS.sub("", without_layout(re.sub(COMMENT, "", text, flags=re.MULTILINE)))
    try:
        lines = _with_row_of_units(_split(cells))
    except UserError as error:
        raise UserError(f"{path}: {error}") from None
    rows = _with_decimal_points(_aligned(lines[count_titles(lines, is_word) :], path), path)
    header = _commented_header(text, rows[0]) if rows else []
    titles = [" ".join(line.cells) for line in lines[: len(lines) - len(rows)]]
    remarks = [*titles, *re.findall(COMMENT, text, re.MULTILINE)]
    inner = range(rows[0].line, rows[-1].line) if rows else ()
    numbered = enumerate(text.splitlines(), 1)
    empty_lines = [n for n, line in numbered if n in inner and not line.strip('" ')]
    return Table(rows, [remark.strip('#" \t') for remark in remarks], header, empty_lines)


def counts_up(cells: list[str]) -> bool:
    """Whether labels are those that pandas and R make up: 0, 1, .. or 1, 2, .. or V1, V2, .. ."""
    numbers = [cell.lstrip("VX") for cell in cells]
    return any(numbers == [str(first + i) for i in range(len(cells))] for first in (0, 1))


def is_missing(cell: str) -> bool:
    """Whether a cell is empty, or has a placeholder such as NA or a dash."""
    return cell.lower() in MISSING or not re.search(r"\w", cell)


def is_word(cell: str) -> bool:
    """Whether a cell is neither a value, such as 5, "5 ms" or "unlimited", nor missing."""
    is_number = QUANTITY.fullmatch(cell) and cell.count(".") < 3
    return not (is_number or is_missing(cell) or cell == UNLIMITED)


def _read_text(path: Path) -> str:
    content = read_limited(path, MAX_BYTES, "the table", "a text file such as CSV")
    try:
        text = decoded(content, str(path))
    except UserError as error:
        raise UserError(f"{error}; in a spreadsheet, save it as CSV UTF-8") from None
    if "\0" in text:
        raise UserError(f"{path} is not a text file: save it as CSV")
    return text.translate(FULL_WIDTH)


def _split(text: str) -> list[Row]:
    """Split a text into cells, without cutting a number at its decimal comma or before its unit."""
    separator = find_separator(text)
    if separator != BLANKS:
        rows = [*split_rows(text, separator)]
        if not (separator == "," and _are_decimal_commas(rows)):
            return rows
    rows = [Row(row.line, _join_units(row.cells)) for row in split_rows(text, BLANKS)]
    if printed := _split_printed(text):
        rows = [row for row in rows if row.line < printed[0].line] + printed
    if len(rows) > 1 and all(len(row.cells) == 1 for row in rows[len(rows) // 2 :]):
        # a single column, whose heading may have several words
        return [Row(row.line, [" ".join(row.cells)]) for row in rows]
    return rows


def _split_printed(text: str) -> list[Row] | None:
    """Split a table that is aligned to the right, as pandas and R print it; None for any other.

    Its cells may contain spaces, so columns end where all lines end a word.
    """
    lines = [(n, line) for n, line in enumerate(text.splitlines(), 1) if line.strip()]
    width = len(lines[-1][1]) if lines else 0
    lines = list(itertools.takewhile(lambda each: len(each[1]) == width, lines[::-1]))[::-1]
    if len(lines) < 2 or '"' in text:
        return None
    header = lines[0][1]
    indent = len(header) - len(header.lstrip())
    if len(lines) > 2 and not lines[1][1][indent:].strip():
        del lines[1]  # the name of the index
    word_ends = ({word.end() for word in re.finditer(r"\S+", line)} for _, line in lines)
    ends = sorted(set.intersection(*word_ends))
    if not ends or ends[-1] < len(header.rstrip()):
        return None
    body = [line for _, line in lines[1:]]
    gaps = [i for i in range(1, indent) if all(line[i] == " " != line[0] for line in body)]
    if gaps and not QUANTITY.fullmatch(body[0][: ends[0]]):
        ends.insert(0, gaps[-1])  # the index is aligned to the left, and has no heading
    columns = list(itertools.pairwise([0, *ends[:-1], width]))
    rows = [Row(n, [line[start:end].strip() for start, end in columns]) for n, line in lines]
    # Nothing is gained by a split that joins a number to another cell, or cuts off its unit.
    for row, line in zip(rows[1:], body, strict=True):
        numbers = [word for word in _join_units(line.split()) if QUANTITY.fullmatch(word)]
        if numbers != [cell for cell in row.cells if QUANTITY.fullmatch(cell)]:
            return None
    return rows if all(is_word(cell) for cell in rows[0].cells if cell) else None


def _commented_header(text: str, first: Row) -> list[str]:
    """Split the comment above the first row into as many cells; none if that is impossible."""
    above = [line for line in text.splitlines()[: first.line - 1] if line.strip()]
    if not above or not re.match(COMMENT, above[-1]):
        return []
    comment = above[-1].strip('#" \t')
    splits = [[cell.strip('" ') for cell in comment.split(mark)] for mark in "\t;|,"]
    splits += [re.split(r" {2,}", comment), _join_units(comment.split())]
    return next((cells for cells in splits if len(cells) == len(first.cells)), [])


def _with_row_of_units(rows: list[Row]) -> list[Row]:
    """Join a row that has only units to the headings above it."""
    for i, (header, below) in enumerate(itertools.pairwise(rows)):
        if not all(is_word(cell) for cell in header.cells if cell):
            break
        units = [cell.strip("()[]-") for cell in below.cells]
        if len(units) != len(header.cells) or len(units) == 1 or not all(header.cells[1:]):
            continue
        if any(units) and all(
            re.fullmatch(USUAL_UNIT, unit) and unit not in "bB" for unit in units if unit
        ):
            pairs = zip(header.cells, units, strict=True)
            cells = [
                name if f"({unit})" in name or not unit else f"{name} ({unit})"
                for name, unit in pairs
            ]
            return [*rows[:i], Row(header.line, cells), *rows[i + 2 :]]
    return rows


def _are_decimal_commas(rows: list[Row]) -> bool:
    """Whether rows that were split at commas were cut within their numbers."""
    if any(re.fullmatch(r"[\d.]+(\s+[\d.]+)+", cell) for row in rows for cell in row.cells):
        return True  # spaces separate the cells
    # a single column below its name
    lines = [",".join(row.cells) for row in rows if len(row.cells) > 1]
    has_name = len(rows[0].cells) == 1 and is_word(rows[0].cells[0])
    return has_name and all(line.count(",") == 1 and QUANTITY.fullmatch(line) for line in lines)


def _join_units(words: list[str]) -> list[str]:
    """Join each unit to the number or heading before it, in a line that was split at spaces."""
    cells: list[str] = []
    for word in words:
        before = cells[-1] if cells else ""
        of_number = re.fullmatch(USUAL_UNIT, word) and QUANTITY.fullmatch(f"{before} {word}")
        of_heading = re.fullmatch(r"[(\[][a-zA-Zµμ/]+[)\]]", word) and before[-1:].isalpha()
        if of_number or of_heading:
            cells[-1] += f" {word}"
        else:
            cells.append(word)
    return cells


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
        if any(row.cells[width:]) or len(row.cells) <= used[-1]:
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
    fit_point = {numeral for numeral in numerals if re.fullmatch(NOTATIONS["."], numeral)}
    fit_comma = {numeral for numeral in numerals if re.fullmatch(NOTATIONS[","], numeral)}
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
