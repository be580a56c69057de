"""Reads a user's graph from a list with one link on each line."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Sequence
from decimal import Decimal
from itertools import chain, islice
from typing import NamedTuple

from teleport_bench.core.errors import UserError, brief
from teleport_bench.core.tables import (
    BLANKS,
    LAYOUT,
    Row,
    count_titles,
    find_separator,
    is_number,
    split_rows,
    without_open_quotes,
)
from teleport_bench.topologies.graph_attributes import WEIGHT, Attributes

SAMPLED_LINES = 1000
"""So many lines decide how the cells are separated, and are then parsed at a time."""


class Line(NamedTuple):
    """A line of a graph's file."""

    number: int
    """The line's number, from 1."""
    text: str
    """Its content, without surrounding whitespace."""

    def wrong(self, expected: str, remedy: str) -> UserError:
        """Return an error for this line, with the expected content."""
        return UserError(
            f"line {self.number}: expected {expected}, got {brief(self.text)}: {remedy}"
        )


_LEFT_OUT = re.compile(r"^(%|//).*|(^|\s)#.*|(?<=\S)\s+\{(['\"].*)?\}$")
"""A regex for the parts of an edge list's line that are ignored: comments, and attributes as
networkx writes them.
"""

_WITHOUT_CELLS = re.compile(rf'{LAYOUT}|[\s,;"]*')

_ARROW = re.compile(
    r"\s+(<?[-=]+>|<?[-=]+|[→←↔])\s+|(?<=[\w\"])(<?[-=]+>|<[-=]+|--+|[→←↔])(?=[\w\"])"
)
_INTEGER = re.compile(r"[+-]?\d+")
_FLOAT = re.compile(r"[+-]?\d+\.\d*([eE][+-]?\d{1,2})?")
_ATTRIBUTE = re.compile(r"""['"]([^'"]+)['"]: *([^,}]+)""")
"""A regex for the name and the value of a link's attribute, as networkx writes them."""

_NODE_COUNT = re.compile(r"(\d{1,18})[\s,;]*(#.*)?")
_DIMACS = re.compile(r"p\s+[a-z]+\s+\d+\s+\d+$")
"""A regex for the header line of the DIMACS format, in which each link's line begins with a letter.
"""

MAX_TITLES = 5  # lines above a list of edges
_SYNTAX = re.compile(r"[{}\[\]=]|^[cp] |^\W")
"""A regex for lines that are no title, but the beginning of another format, such as DOT or DIMACS.
"""

_WORD = re.compile(r"[^\W\d]")
_NO_NODE = re.compile(r"|.*:|\d*\.\d*[1-9]\d*|[\d.]+([\s,;|]+[\d.]+)+|[(\[{<].*|.*[\[{].*|[^(]*\)")
"""A regex for cells that cannot be a node's name: empty ones, fractions, several numbers, or syntax
of another file format.
"""

_SOURCES = {"source", "src", "from", "fromnode", "sourcenode", "start", "node1", "nodea"}
_TARGETS = {"target", "dst", "to", "tonode", "targetnode", "end", "node2", "nodeb"}
"""The usual headings of an edge list's source and target columns, in lower case and without `id`.
"""

_ROW_NUMBERS = {"", "index", "edge", "link", "key", "nr", "no"}
"""The usual headings of a first column that only numbers the rows, in lower case and without `id`.
"""


def parse_edge_list(
    lines: Iterator[Line], limited: Callable[[Iterator[list[str]]], Iterator[list[str]]]
) -> tuple[list[list[str]], Iterable[Attributes]]:
    """Parse an edge list, whose lines may have more after the two nodes, such as a weight.

    The number of nodes may stand above the links, as in the files of decentralizepy.

    Args:
        lines: The lines of the file.
        limited: Passes links on, and raises as soon as there are too many.

    Returns:
        The cells of each link, of which the first two are its nodes, and the links' attributes.

    Raises:
        UserError: If a line is not a link, or if the list may be something else.
    """
    lines = (line for line in lines if not _WITHOUT_CELLS.fullmatch(line.text))
    top = [*islice(lines, SAMPLED_LINES)]
    top = top[_n_title_lines(top) :]
    count = _NODE_COUNT.fullmatch(top[0].text) if top else None
    sample = top[1:] if count else top
    marks = _marks(sample)
    arrow = None if _has_separator(sample, marks) else "\t"
    separator = find_separator(_joined(sample, arrow), marks)
    batches = chain([sample], iter(lambda: [*islice(lines, SAMPLED_LINES)], []))
    rows = [*limited(_links(batches, separator, arrow))]
    heading = rows.pop(0) if rows and _is_heading(rows) else []
    nodes = {node for row in rows for node in row[:2]}
    if count and int(count[1]) != len(nodes):
        expected = f"a link, or the number of nodes that have links, {len(nodes)}"
        raise top[0].wrong(expected, "add the missing links, or correct the line")
    if not heading:
        _check_unambiguous(rows, has_node_count=bool(count))
    elif _normalise_heading(heading[0]) in _ROW_NUMBERS or not nodes.isdisjoint(heading[:2]):
        raise UserError(
            f"{brief(' '.join(heading))} does not say which columns are the two nodes: name them "
            "source and target"
        )
    in_columns = (dict(zip(heading[2:] or [WEIGHT], row[2:], strict=False)) for row in rows)
    in_braces = (dict(_ATTRIBUTE.findall(line.text)) for line in sample)
    return rows, chain(in_columns, in_braces)


def _joined(lines: Iterable[Line], arrow: str | None) -> str:
    """Join lines without their comments. Arrows are replaced by `arrow`, unless that is None."""
    texts = []
    for _, text in lines:
        # Quick tests for the characters come first, since the substitutions are slow and rarely
        # needed.
        plain = _LEFT_OUT.sub("", text) if re.search(r"^/|[#%}]", text) else text
        if arrow and re.search(r"[-=←→↔]", plain):
            plain = _ARROW.sub(arrow, plain)
        texts.append(plain.rstrip(" \t,;"))
    return without_open_quotes("\n".join(texts))


def _split(text: str, separator: str) -> Iterator[Row]:
    """Yield the rows of a text, with one spelling for each name of a node."""
    for line, cells in split_rows(text, separator):
        # an editor may have left blanks in a file with tabs
        parts = cells[0].split() if re.fullmatch(r"[\d\s]+", ",".join(cells)) else cells
        yield Row(line, [as_integer(unicodedata.normalize("NFC", part)) for part in parts])


def _cells(texts: Iterable[str], separator: str) -> list[list[str]]:
    return [row.cells for row in _split("\n".join(texts), separator)]


def _n_title_lines(lines: Sequence[Line]) -> int:
    """Count the lines above a list of edges. Since names are words too, no link may be lost."""
    text = _joined(lines, " ")
    rows = [*_split(text, find_separator(text, _marks(lines)))]
    n_titles = count_titles(rows, _is_word, _find_node_columns)
    for index, row in enumerate(rows):
        later = {cell for other in rows[index + 1 :] for cell in other.cells[:2]}
        is_link = not later.isdisjoint(filter(None, row.cells[:2]))
        is_last = index >= min(n_titles, MAX_TITLES, len(rows) - 2)
        if is_last or is_link or _SYNTAX.search(text.split("\n")[row.line - 1].lstrip(",;")):
            return row.line - 1
    return 0


def _is_word(cell: str) -> bool:
    return bool(_WORD.search(cell)) and not is_number(cell)


def _marks(lines: Sequence[Line]) -> str:
    """Return the characters that may separate the cells of these lines."""
    return ";\t" if _has_commas_in_names(lines) else ";\t,"


def _has_commas_in_names(lines: Sequence[Line]) -> bool:
    """Whether blanks separate names such as `Bonn,+Germany11`, which Rocketfuel's maps have.

    With the right separator, some node ends one link and begins another.
    """
    texts = [*filter(None, _joined(lines, " ").split("\n"))]
    if not any("," in text for text in texts) or any(len(text.split()) < 2 for text in texts):
        return False
    by_commas, by_blanks = (_links_meet(_cells(texts, mark)) for mark in (",", BLANKS))
    # A star has no such node, but a plus is how those maps write the blank after a comma.
    return not by_commas and (by_blanks or bool(re.search(r"\w,\+[^\W\d]", texts[0])))


def _has_separator(lines: Sequence[Line], marks: str) -> bool:
    """Whether one of the marks divides the names, so that "Paris - Nord" is a name and no link."""
    texts = [*filter(None, _joined(lines, None).split("\n"))]
    mark = next((mark for mark in marks if all(mark in text for text in texts)), None)
    if mark is None or not texts:
        return False
    links = texts[1:] or texts  # without a heading
    arrows = [arrow[0] for text in links if (arrow := _ARROW.search(text))]
    by_mark = _cells(texts, mark)
    if len(arrows) < len(links) or _links_meet(by_mark):
        return True
    # With a dash in every line, the mark may belong to the names, or stand before a weight.
    if any(arrow != " - " for arrow in arrows):
        return False
    if not any(_WORD.search(cell) for row in by_mark[-len(links) :] for cell in row[1:2]):
        return False
    return not _links_meet([text.split(" - ") for text in texts])


def _links_meet(rows: Sequence[Sequence[str]]) -> bool:
    """Whether some node ends one link and begins another."""
    return not {row[0] for row in rows}.isdisjoint(cell for row in rows for cell in row[1:2])


def _links(batches: Iterable[list[Line]], separator: str, arrow: str | None) -> Iterator[list[str]]:
    """Yield the cells of each line, the two nodes first; refuse a line without two nodes."""
    columns = None
    for lines in batches:
        for number, row in _split(_joined(lines, arrow), separator):
            line = lines[number - 1]
            if columns is None:  # the first line decides which columns have the two nodes
                columns = _find_node_columns(row)
            cells = [row[i] for i in columns if i < len(row)] if columns else row
            others = [cell for i, cell in enumerate(row) if i not in columns] if columns else []
            lacks_node = len(cells) < 2 or any(map(_NO_NODE.fullmatch, cells[:2]))
            if lacks_node or _DIMACS.match(line.text):
                raise line.wrong("two nodes, as in `0 1`", "correct or remove the line")
            has_more_words = not _are_numbers(cells[:2]) and any(map(_WORD.match, cells[2:]))
            if separator == BLANKS and has_more_words:
                remedy = "put commas between names that contain blanks"
                raise line.wrong("a link of two nodes", remedy)
            yield cells + others


def _find_node_columns(cells: Sequence[str]) -> list[int]:
    """Return the source and target columns that a heading names; empty if it does not."""
    names = [_normalise_heading(cell) for cell in cells]
    sources = [i for i, name in enumerate(names) if name in _SOURCES]
    targets = [i for i, name in enumerate(names) if name in _TARGETS]
    columns = sources + targets
    return columns if len(columns) == 2 else []


def _is_heading(rows: Sequence[list[str]]) -> bool:
    """Tell whether the first line of an edge list is a heading, and not a link.

    It is if it has words such as "source" and "target", if it has strings while the next line has
    numbers, or if its two names occur in no other line.
    """
    first, *later = rows
    if _normalise_heading(first[0]) in _SOURCES and _normalise_heading(first[1]) in _TARGETS:
        return True
    if not later or any(map(_INTEGER.fullmatch, first[:2])):
        return False
    others = {node.casefold() for row in later for node in row[:2]}
    return _are_numbers(later[0][:2]) or others.isdisjoint(map(str.casefold, first[:2]))


def as_integer(cell: str) -> str:
    """Write a whole number such as 5.000e+00, which `numpy.savetxt` makes of an id, as 5."""
    if "." not in cell or not _FLOAT.fullmatch(cell):
        return cell
    number = Decimal(cell)
    whole = number.to_integral_value()
    return f"{whole if number == whole else number:f}"


def _normalise_heading(heading: str) -> str:
    """Return a heading in lower case, without `id` and punctuation."""
    return re.sub(r"id|[\W_]", "", heading.lower())


def _are_numbers(cells: Sequence[str]) -> bool:
    return all(map(_INTEGER.fullmatch, cells))


def _check_unambiguous(rows: Sequence[list[str]], *, has_node_count: bool) -> None:
    """Raise UserError if rows of integers may be something other than links with weights.

    They may be a matrix, an adjacency list, or links below a line with the size of the graph.
    """
    n_rows = len(rows)
    if n_rows < 2 or not _are_numbers(rows[0][:2]):
        return
    first, *later = rows
    widths = {len(row) for row in later}
    equally_wide = widths == {len(first)}
    diagonal = {cell for i, row in enumerate(rows) for cell in row[i : i + 1]}
    if equally_wide and n_rows == len(first) > 2 and len(diagonal) == 1:
        raise UserError("its lines look like a matrix: write a line for each link, as in `0 1`")
    # the first line may give the numbers of nodes and links
    first_number, second_number = map(float, first[:2])
    ends = {node for row in later for node in row[:2]}
    n_links = len({frozenset(row[:2]) for row in rows if row[0] != row[1]})
    counts_links = second_number in (n_rows - 1, n_links, n_links - 1)
    may_be_sizes = not has_node_count and first_number >= len(ends) and counts_links
    # in an adjacency list, further cells are nodes, and each line begins with another node
    further_cells = {cell for row in rows for cell in row[2:]}
    may_list_neighbours = further_cells and (
        not equally_wide or further_cells <= ends | {*first[:2]}
    )
    has_distinct_integers = all(len({*row}) == len(row) and _are_numbers(row) for row in rows)
    one_line_per_node = len({row[0] for row in rows}) == n_rows
    if may_list_neighbours and not may_be_sizes and has_distinct_integers and one_line_per_node:
        raise UserError(
            "its lines look like an adjacency list: rename the file to end in .adjlist, or remove "
            "everything after the two nodes of a link"
        )
    if may_be_sizes or (len(first) > max(widths) and _are_numbers(first)):
        raise UserError(
            f"its first line, {' '.join(first)!r}, is either a link or the numbers of nodes and "
            "links: remove it, or move it down if it is a link"
        )
