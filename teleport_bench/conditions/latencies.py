"""Reads a matrix of measured latencies from a text file."""

from __future__ import annotations

import itertools
import math
import re
from pathlib import Path

from teleport_bench.conditions.headings import units_in
from teleport_bench.conditions.node_names import folded
from teleport_bench.conditions.table_files import (
    Measurements,
    Table,
    counts_up,
    is_missing,
    is_word,
    read_table,
)
from teleport_bench.core.errors import UserError, brief, counted
from teleport_bench.core.quantities import SECONDS
from teleport_bench.core.tables import Row

EXPECTED = "expected n lines of n numbers, which may have a heading and a first column of names"

NOT_MEASURED = (
    "That often means that a link was not measured: fill in an estimate, or a tiny time such as "
    "1e-9 for a link that takes none"
)


def read_latencies(path: Path) -> list[list[float]]:
    """Read a square table whose cell (i, j) is the latency from node i to node j.

    The table may have a heading and a column with the names or ids of the nodes; if it has both,
    the columns may be in another order than the rows. The diagonal may be empty. A latency of 0
    elsewhere gives a warning, since many tables mark missing measurements in this way. If the title
    says that the times are round trips, they are halved.

    Args:
        path: The file, in any form that `read_cells` reads.

    Returns:
        The rows of the matrix, in the unit of the file, with zeros on the diagonal.

    Raises:
        UserError: If the file is not such a table. The message names the line.
    """
    return read_matrix(path).values


def read_matrix(path: Path, *, has_links: bool = False) -> Measurements:
    """Return `read_latencies` with the names of the nodes, and the unit that the file mentions.

    If the network `has_links`, it checks their cells itself, and any cell may be left out: None.
    """
    table = read_table(path)
    if not table.rows:
        raise UserError(f"{path} is empty: {EXPECTED}")
    table = _with_names_first(table)
    try:
        rows = _without_labels(table.rows, path)
        matrix = _latencies(rows, path, has_links=has_links)
    except UserError as error:
        raise UserError(f"{error}{_name_further_column(table.rows, path)}") from None
    free = [
        row.line for row, times in zip(rows, matrix, strict=True) for _ in range(times.count(0) - 1)
    ]
    if free and not has_links:
        raise UserError(
            f"{path} gives {counted(len(free), 'link')} between different nodes a latency of 0, "
            f"first in line {free[0]}. {NOT_MEASURED}"
        )
    remarks = " ".join([*table.remarks, *filter(is_word, table.rows[0].cells[:1])])
    if _has_round_trips(remarks, path):
        matrix = [[time and time / 2 for time in times] for times in matrix]
    units = {factor for factor in units_in(remarks, SECONDS).values() if factor <= 1}
    return Measurements(matrix, _names(table, len(rows)), units.pop() if len(units) == 1 else None)


def _has_round_trips(remarks: str, path: Path) -> bool:
    """Whether a file says that its times are round trips. Raises UserError if that is unclear."""
    round_trip = r"(\brtt|round.?trip)"
    is_one_way = re.search(r"(?i)hal[fv]|one.?way|/ ?2\b", remarks)
    if is_one_way or not re.search(f"(?i){round_trip}", remarks):
        return False
    if re.search(rf"(?i)\b(from|on|by|not?|without)\W+(\w+\W+){{0,2}}{round_trip}", remarks):
        raise UserError(
            f"{path} speaks of round trips, but its times may be one-way: write either "
            "'round trips' or 'one-way' into its title"
        )
    return True


def _latencies(rows: list[Row], path: Path, *, has_links: bool) -> list[list[float | None]]:
    """Parse a square of cells."""
    return [
        [
            None
            if has_links and i != j and _is_left_out(cell)
            else _latency(cell, f"{path}, line {row.line}", diagonal=i == j)
            for j, cell in enumerate(row.cells)
        ]
        for i, row in enumerate(rows)
    ]


def _with_names_first(table: Table) -> Table:
    """Move the last column to the front if it names the rows, and the first one does not."""
    body = table.rows[1:]
    has_names_last = all(_is_name(row.cells[-1]) and not is_word(row.cells[0]) for row in body)
    if not (body and has_names_last and len(body[0].cells) <= len(table.rows) + 1):
        return table
    rows = [Row(row.line, [row.cells[-1], *row.cells[:-1]]) for row in table.rows]
    header = table.commented_header
    return table._replace(rows=rows, commented_header=header[-1:] + header[:-1])


def _is_name(cell: str) -> bool:
    return is_word(cell) and math.isnan(_number(cell))  # unlike "inf"


def _name_further_column(rows: list[Row], path: Path) -> str:
    """Return the end of an error: the column without which the table is a matrix, if any."""
    width = len(rows[0].cells)
    of_words = [i for i in range(width) if _is_name(rows[-1].cells[i])]
    # Of two columns of words, the first names the nodes.
    for column in dict.fromkeys([*of_words[1:3], width - 1, 1, 0] if width > 2 else ()):
        rest = [Row(row.line, row.cells[:column] + row.cells[column + 1 :]) for row in rows]
        try:
            square = _without_labels(rest, path)
        except UserError:
            continue
        has_words = any(_is_name(cell) for row in square for cell in row.cells)
        if len(square) > 2 and not has_words and _has_least_on_diagonal(square):
            name = f"column {column + 1}, which begins with {brief(rows[0].cells[column])}"
            return f"; if {name}, is no part of the matrix, remove it"
    return ""


def _names(table: Table, n_nodes: int) -> list[list[str]]:
    """Return the labels of a matrix that may name the node of each of its rows."""
    rows = table.rows
    n_label_columns = len(rows[0].cells) - n_nodes
    labels = [[row.cells[i] for row in rows[-n_nodes:]] for i in range(n_label_columns)]
    header = rows[0].cells if len(rows) > n_nodes else table.commented_header
    if header and all(map(counts_up, labels)):
        names = header[-n_nodes:]
        if all(set(names) != set(column) for column in labels):  # else the columns were sorted
            labels.append(names)
    return labels


def _without_labels(rows: list[Row], path: Path) -> list[Row]:
    """Return the square of latencies, with its columns in the order of its rows."""
    heading, *body = rows
    first_column = [row.cells[0] for row in body]
    n_extra_columns = len(heading.cells) - len(rows)
    if n_extra_columns == 1 and not heading.cells[0] and counts_up(first_column):
        return _without_labels(_without_first_column(rows), path)  # an index before the names
    if n_extra_columns == 0:
        if not _has_labels(rows, path):
            return rows
        return _in_order(_without_first_column(body), first_column, heading.cells[1:], path)
    has_names = all(map(is_word, first_column))
    if n_extra_columns == -1 and not has_names and _are_labels(heading.cells, body):
        return body
    if n_extra_columns == 1 and not (body and all(map(is_word, heading.cells[1:]))):
        square = _without_first_column(rows)
        if _are_labels([row.cells[0] for row in rows], square):
            return square
    shape = f"{counted(len(rows), 'row')} of {counted(len(heading.cells), 'cell')}"
    raise UserError(f"{path} has {shape}: {EXPECTED}")


def _without_first_column(rows: list[Row]) -> list[Row]:
    return [Row(row.line, row.cells[1:]) for row in rows]


def _has_labels(rows: list[Row], path: Path) -> bool:
    """Whether the first row and column of a square table name the nodes."""
    heading, *body = rows
    corner, *names = heading.cells
    if not body:
        return False
    first_column = [row.cells[0] for row in body]
    has_fractions = any(_number(name) % 1 > 0 for name in names)
    # Beside times such as 12.5, a corner such as #DIV/0! is a damaged cell of the diagonal.
    if _is_name(corner) and not (has_fractions and re.search(r"[#\d]", corner)):
        return True
    if all(map(is_word, names)):
        return True
    if not corner and _has_labels_beside_empty_corner(rows):
        return True
    if not _are_ids(names) or sorted(names) != sorted(first_column):
        return False
    # The first row of a symmetric matrix also equals its first column. Ids differ from the rest
    # of the table if most of that is fractional or not symmetric.
    links = [*itertools.permutations(range(1, len(rows)), 2)]
    n_unlike = sum(
        not rows[i].cells[j].isdecimal() or rows[i].cells[j] != rows[j].cells[i] for i, j in links
    )
    stand_out = len(names) > 2 and 2 * n_unlike > len(links)
    if not corner and (stand_out or "0" in names):
        return True
    if not corner or stand_out:
        raise UserError(
            f"{path}, line {heading.line}: {brief(names)} may be ids or latencies, since the first "
            "column repeats them: write 'node' into the first cell if they are ids, or else add a "
            "heading that names the nodes"
        )
    return False


def _has_labels_beside_empty_corner(rows: list[Row]) -> bool:
    """Whether a table with a filled diagonal has a first row and column that cannot be times."""
    if not any(row.cells[i] for i, row in enumerate(rows)):
        return False
    names = [cell.removesuffix(".0") for cell in rows[0].cells[1:]]
    first_column = [row.cells[0].removesuffix(".0") for row in rows[1:]]
    if any(map(_is_name, names + first_column)) or counts_up(names) or counts_up(first_column):
        return True
    if not _are_ids(names) or sorted(names) != sorted(first_column):
        return False
    links = [*itertools.permutations(range(1, len(rows)), 2)]
    return names != first_column or 2 * sum(_is_no_triangle(rows, *x) for x in links) > len(links)


def _is_no_triangle(rows: list[Row], i: int, j: int) -> bool:
    """Whether the times between the nodes 0, i and j are far from those of any three places."""
    to_i, to_j, between = map(_number, (rows[0].cells[i], rows[0].cells[j], rows[i].cells[j]))
    return abs(to_i - to_j) > 2 * between or between > 2 * (to_i + to_j)


def _are_ids(cells: list[str]) -> bool:
    return all(cell.isdecimal() for cell in cells) and len(set(cells)) == len(cells)


def _are_labels(cells: list[str], square: list[Row]) -> bool:
    """Whether the only extra row or column has labels, and is not the rest of a larger matrix."""
    if any(map(is_word, cells)):
        return True
    return _are_ids(cells) and _has_least_on_diagonal(square)


def _has_least_on_diagonal(square: list[Row]) -> bool:
    """Whether each node is nearest to itself, which confirms that rows and columns match."""
    for i, row in enumerate(square):
        times = [_number(cell) for cell in row.cells]
        if any(time < times[i] for time in times):
            return False
    return True


def _in_order(square: list[Row], names: list[str], heading: list[str], path: Path) -> list[Row]:
    """Sort the columns, which `heading` names, into the order of the rows' `names`."""
    for spell in (folded, _as_in_r):
        column_of = {spell(name): column for column, name in enumerate(heading)}
        if sorted(map(spell, names)) == sorted(column_of):
            columns = [column_of[spell(name)] for name in names]
            return [Row(row.line, [row.cells[column] for column in columns]) for row in square]
    is_numbered = counts_up(names) or counts_up(heading)
    if is_numbered and _has_least_on_diagonal(square):
        return square
    raise UserError(
        f"{path}: the rows are named {brief(names)}, and the columns {brief(heading)}: name "
        "each node once, and alike in both"
    )


def _as_in_r(name: str) -> str:
    """Spell a name so that it equals R's name for its column: us.east for us-east, X7 for 7."""
    return re.sub(r"\W", ".", re.sub(r"^X(?=\d)", "", name)).casefold()


def _number(cell: str) -> float:
    """Parse a cell, with NaN for anything but a number."""
    try:
        return float(cell)
    except ValueError:
        return math.nan


def _is_left_out(cell: str) -> bool:
    """Whether a cell is empty, or has a filler that is no time, such as NA, -1 or inf."""
    return is_missing(cell) or _number(cell) < 0 or _number(cell) == math.inf


def _latency(cell: str, place: str, *, diagonal: bool) -> float:
    """Parse one cell as a latency. Cells on the diagonal count as 0."""
    if diagonal and is_missing(cell):
        return 0.0
    value = _number(cell)
    if not 0 <= value < math.inf:
        raise UserError(
            f"{place}: expected a latency of at least 0, without a unit, got {brief(cell)}"
        )
    return 0.0 if diagonal else value
