"""Splits the text of a table into cells, and finds the title above it.

Data sets, tables of networks and lists of edges are all read this way. What the cells mean is left
to their readers.
"""

from __future__ import annotations

import contextlib
import io
import re
from collections.abc import Callable, Iterator, Sequence
from itertools import islice, takewhile
from typing import NamedTuple

from teleport_bench.core.errors import UserError

BLANKS = r"\s+"
"""The separator of a table that has no other."""

MAX_ABOVE = 30  # limit on the lines above a header
MAX_WIDTH = 2**16  # limit on the cells of a line
MAX_CELLS = 2**26  # limit on the lines times the cells of the longest one

LAYOUT = r'^"?sep=.*|^[-|:+= ]*---[-|:+= ]*$|^```.*'
"""A regex for Excel's line that names the separator, and for Markdown's rules and fences."""


class Row(NamedTuple):
    """The cells of a line, with its number in the file."""

    line: int
    """The number of the line on which it begins, from 1."""
    cells: list[str]
    """Its cells, without surrounding whitespace."""


def split_rows(text: str, separator: str, *, is_lazy: bool = False) -> Iterator[Row]:
    """Yield the rows that are not empty. They may differ in length, and cells may be in quotes.

    With `is_lazy`, nothing is parsed beyond the rows that are taken, so the text may be cut off.
    Raises UserError if it is no table.
    """
    import pandas as pd

    if separator == BLANKS:
        text = without_open_quotes(text)
    lines = text.split("\n")
    width = max(len(s.split()) if separator == BLANKS else s.count(separator) for s in lines) + 1
    if width > MAX_WIDTH or width * len(lines) > MAX_CELLS:
        raise UserError(f"it is no table, since a line has {width:,} cells: save it as CSV")
    line = 1
    try:
        with pd.read_csv(
            io.StringIO(text),
            sep=separator,
            names=range(width),
            dtype=object,
            na_filter=False,
            skip_blank_lines=False,
            skipinitialspace=True,
            chunksize=1 if is_lazy else 2**20 // width,
        ) as chunks:
            for padded in (row for chunk in chunks for row in chunk.to_numpy().tolist()):
                first, line = line, line + 1 + "".join(padded).count("\n")
                cells = [cell.strip() for cell in padded]
                if any(cells):
                    # pandas fills short rows up, but only the empty cells of the text belong to it
                    n_cells = _length(cells) + _n_empty_at_end(lines[line - 2], separator)
                    yield Row(first, cells[:n_cells])
    except pd.errors.ParserError as error:
        reason = str(error).rpartition("error: ")[2].strip()
        raise UserError(f"it is no table ({reason}): check its quotes") from None


def _n_empty_at_end(line: str, separator: str) -> int:
    if separator == BLANKS:
        return sum(1 for _ in takewhile('""'.__eq__, reversed(line.split())))
    return line[len(line.rstrip(f'" \t{separator}')) :].count(separator)


def without_open_quotes(text: str) -> str:
    """Remove the quote before a title that lacks the other one, where no cell spans lines."""
    return re.sub(r'(?m)^"(?=[^"\n]*$)', "", text)


def _length(cells: Sequence[str]) -> int:
    """Return the number of cells up to the last one that is not empty."""
    return max(i for i, cell in enumerate(cells, 1) if cell)


def find_separator(text: str, marks: str = "\t;|,") -> str:
    """Return the first of the marks that divides the lines below any title, or else `BLANKS`."""
    for mark in filter(text.__contains__, marks):
        with contextlib.suppress(UserError):  # a quote only begins a cell after the right one
            is_divided = [len(row.cells) > 1 for row in split_rows(text, mark)]
            lower_half = is_divided[len(is_divided) // 2 :]
            in_most = 2 * sum(is_divided) >= len(is_divided) and any(is_divided[-2:])
            if in_most or (len(lower_half) > 1 and all(lower_half)):
                return mark
    return BLANKS


def find_header(
    text: str, is_header: Callable[[list[str]], object]
) -> tuple[str, Row] | tuple[None, None]:
    """Return the separator with which one of the first lines is a known header, and that row."""
    for separator in (*",;\t|", BLANKS):
        with contextlib.suppress(UserError):
            rows = islice(split_rows(text, separator, is_lazy=True), MAX_ABOVE)
            for index, row in enumerate(rows):
                if _is_known_header(row, index, is_header):
                    return separator, row
    return None, None


def _is_known_header(row: Row, index: int, is_header: Callable[[list[str]], object]) -> bool:
    """Below the first row, one with numbers is no header, even if it has the right words."""
    return bool(is_header(row.cells)) and not (index and any(map(is_number, row.cells)))


def is_number(cell: str) -> bool:
    """Whether Python reads a cell as a number."""
    try:
        float(cell)
    except ValueError:
        return False
    return True


def count_titles(
    rows: Sequence[Row],
    is_word: Callable[[str], object],
    is_header: Callable[[list[str]], object] = lambda _: False,
) -> int:
    """Count the rows above a table.

    A title is whatever stands above a known header. Without one, it is a line that begins with a
    word, and either does not fit the columns or stands above a row of words that heads values.

    Args:
        rows: The first rows of a file, or all.
        is_word: Tells whether a cell is neither a value of this table nor missing.
        is_header: Tells whether cells are the known names of its columns.

    Returns:
        The index of the header, or of the first row of values.
    """
    top = enumerate(rows[:MAX_ABOVE])
    header = next((i for i, row in top if _is_known_header(row, i, is_header)), None)
    lower_half = [row.cells for row in rows[len(rows) // 2 :]]
    width = max(map(_length, lower_half), default=0)
    n_cells = max(map(len, lower_half), default=0)  # with empty ones at the end
    has_values = any(cell and not is_word(cell) for cells in lower_half[-1:] for cell in cells)
    for index, row in enumerate(rows[:-1]):
        filled = [cell for cell in row.cells if cell]
        below = [cell for cell in rows[index + 1].cells if cell]
        is_beside_index = width == 2 and row.cells == ["", *filled]
        is_alone = len(filled) == 1 and max(len(below), width) > 1 and not is_beside_index
        fits = width - 1 <= _length(row.cells) <= n_cells and not is_alone  # R omits the corner
        is_title = header is not None or not fits or (has_values and all(map(is_word, below)))
        if index == header or not (is_word(filled[0]) and is_title):
            return index
    return max(len(rows) - 1, 0)


def without_layout(text: str) -> str:
    """Empty the lines that only lay a table out."""
    return re.sub(LAYOUT, "", text, flags=re.MULTILINE)
