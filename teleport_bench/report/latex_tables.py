"""Tables as LaTeX source that fits a page, and needs no package except booktabs."""

from __future__ import annotations

import functools
import itertools
import math
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from teleport_bench.report.latex import LOWERED, RAISED, THIN, Formula, latex

PAGE = 520  # a taller `tabular` continues in another one, in points
MIN_PAGE = 150  # the least that a long caption leaves of that
TEXT_HEIGHT = 630  # what 9 inches leave beside the space around a caption, in points
GAP = 1.5  # between two blocks of rows, in points
RULES = 20  # the height of a table's rules with the space around them, in points


class Size(NamedTuple):
    """How tightly a table is set, in points."""

    font: float
    line: float
    """The distance between lines."""
    space: float
    """Half the space between columns."""
    em: float
    """The unit of the letters' widths. Small sizes of Computer Modern are relatively wider."""


SIZES = (Size(8, 9.5, 4, 8.5), Size(8, 9.5, 3, 8.5), Size(7, 8, 4, 7.97), Size(7, 8, 3, 7.97))
"""A table takes the first one with which it fits best."""


class Grid(NamedTuple):
    """What is shown of a table, or of one of its metrics."""

    heads: Sequence[str]
    groups: Sequence[str]
    """For each column, the heading that it shares with its neighbours."""
    rows: Sequence[Sequence[str]]
    texts: Collection[int]
    """The columns that are aligned left."""
    bold: Collection[tuple[int, int]]
    blocks: int
    """The number of leading columns whose equal cells join rows to a block."""
    stub: int
    """The number of leading columns that identify a row, which each continuation repeats."""
    is_one_metric: bool
    """Whether its columns must stay together."""


class Typeset(NamedTuple):
    """The `tabular` environments of some grids, with their estimated extent in points."""

    size: Size
    parts: list[str]
    width: float
    height: float
    n_wrapped: int
    """The number of columns with cells of several lines."""
    is_continued: bool
    """Whether the rows did not fit on one page."""

    def source(self, parts: Sequence[str] | None = None) -> str:
        """Return some of the parts, by default all, one below the other."""
        font, line, space, _ = self.size
        setup = rf"{{\fontsize{{{font}}}{{{line}}}\selectfont\setlength{{\tabcolsep}}{{{space}pt}}"
        # no line ends inside of `k = 4` or `1 ± 2`
        setup += r"\relpenalty10000\binoppenalty10000\medmuskip1mu\relax%"
        return "\n".join([setup, "\n\\par\\medskip\\noindent\n".join(parts or self.parts) + "}"])


def typeset(grids: Sequence[Grid], points: float, caption: Sequence[str] = ()) -> Typeset:
    """Set grids within a width, if their columns allow it, and below a caption on each page.

    Cells that are too wide even in the smallest size are wrapped. Columns that still do not fit
    continue in another table below, unless they show one metric.
    """

    def faults(each: Typeset) -> tuple[float, ...]:
        is_tall = each.height > TEXT_HEIGHT
        return max(each.width, points), len(each.parts) > len(grids), is_tall, each.n_wrapped > 0

    # A caption has letters of 10 points, on lines of 12.
    n_lines = _count_lines(" ".join(caption), points / 10)
    page = max(MIN_PAGE, min(PAGE, TEXT_HEIGHT - 12 * n_lines))
    tried = []
    for size in SIZES:
        tried.append(_typeset_in(size, grids, points, page))
        if faults(tried[-1]) == (points, False, False, False):
            break
    return min(tried, key=faults)


def floats(
    tables: Sequence[Typeset], captions: Sequence[Sequence[str]], label: str, kind: str
) -> str:
    """Return a float of a kind such as "table*" for each part, given each table's sentences."""
    label = re.sub(r"[^A-Za-z0-9:/_.-]", "-", label)
    sources = []
    for table, caption in zip(tables, captions, strict=True):
        sentences = [" ".join(text.split()) for text in caption]
        text = " ".join(s if s.endswith((".", "?", "!")) else f"{s}." for s in sentences)
        sources.append((text, table.source(table.parts[:1])))
        sources += [(f"{text} (Continued.)", table.source([part])) for part in table.parts[1:]]
    lines = []
    for number, (text, source) in enumerate(sources, 1):
        lines += [
            rf"\begin{{{kind}}}[tp]\centering",
            rf"\caption{{{latex(text)}}}",
            rf"\label{{{label}{f':{number}' if number > 1 else ''}}}\medskip",
            source,
            rf"\end{{{kind}}}",
        ]
    return "\n".join(lines) + "\n"


def without_repeats(rows: Sequence[Sequence[str]], blocks: int) -> list[list[str]]:
    """Empty those of the first `blocks` cells of each row that continue the row above."""
    shown = [[*row] for row in rows]
    for r in range(1, len(rows)):
        for i in range(blocks):
            if rows[r][: i + 1] == rows[r - 1][: i + 1]:
                shown[r][i] = ""
    return shown


def _typeset_in(size: Size, grids: Sequence[Grid], points: float, page: float) -> Typeset:
    """Divide the columns and rows of grids among `tabular` environments."""
    parts = []
    width = height = 0.0
    n_wrapped = 0
    is_continued = False
    for grid in grids:
        narrowest, unwrapped = _column_widths(grid, size)
        padded = [least + 2 * size.space for least in narrowest]
        stub = grid.stub
        while stub > grid.blocks + 1 and sum(padded[:stub]) > points / 2:
            stub -= 1  # repeat fewer columns in each part, to leave room for the rest
        room = math.inf if grid.is_one_metric else points + 2 * size.space
        for shown in split(padded, stub, room, grid.groups):
            spaces = 2 * size.space * (len(shown) - 1)
            widths = _shrink_columns(shown, narrowest, unwrapped, points - spaces)
            heights = [_height(grid, r, widths, size) for r in range(len(grid.rows))]
            n_head_lines = max(_count_lines(grid.heads[i], widths[i] / size.em) for i in shown)
            head = RULES + size.line * max(3, n_head_lines + any(grid.groups))
            pages = _pages(grid, heights, page - head)
            parts += [_tabular(grid, rows, widths, size) for rows in pages]
            width = max(width, sum(widths.values()) + spaces)
            height += sum(heights) + len(pages) * (RULES + 2 * size.line)
            n_wrapped += sum(widths[i] < unwrapped[i] for i in shown)
            is_continued |= len(pages) > 1
    return Typeset(size, parts, width, height, n_wrapped, is_continued)


def _column_widths(grid: Grid, size: Size) -> tuple[list[float], list[float]]:
    """Return the widths of the columns with and without wrapped cells; headings always wrap."""
    narrowest = [size.em * max(_word_widths(head)) for head in grid.heads]
    unwrapped = [*narrowest]
    for r, row in enumerate(grid.rows):
        for i, cell in enumerate(row):
            em = _em(grid, r, i, size)
            narrowest[i] = max(narrowest[i], em * max(_word_widths(cell)))
            unwrapped[i] = max(unwrapped[i], em * _width(cell))
    return narrowest, unwrapped


def _em(grid: Grid, r: int, i: int, size: Size) -> float:
    """Return the unit of a cell's width in points, which is larger if a part of it is bold."""
    text = grid.rows[r][i]
    if (r, i) not in grid.bold or not text:
        return size.em
    return size.em * (1 + 0.15 * _width(text.partition(" ± ")[0]) / _width(text))


def _in_bold(source: str) -> str:
    """Set a cell in bold type; of a mean with its spread, only the mean."""
    marked, n_means = re.subn(
        r"(?<=[$(-])\d[\d.{},]*(?= \\pm )", r"\\textbf{\g<0>}", source, count=1
    )
    return marked if n_means else rf"\textbf{{\boldmath {source}}}"


def _shrink_columns(
    block: Sequence[int], narrowest: Sequence[float], unwrapped: Sequence[float], room: float
) -> dict[int, float]:
    """Narrow the widest columns in `block` until all fit into `room`, and return their widths."""
    # Lower a common cap on the widths in steps of 2.5 %, but never below a column's longest word.
    for step in range(40, -1, -1):
        cap = max(unwrapped) * step / 40
        widths = {i: max(narrowest[i], min(unwrapped[i], cap)) for i in block}
        if sum(widths.values()) <= room:
            return widths
    return {i: narrowest[i] for i in block}


def split(
    widths: Sequence[float], stub: int, room: float, groups: Sequence[str] = ()
) -> list[list[int]]:
    """Divide the columns of a wide table among several narrower ones.

    Args:
        widths: The width of each column.
        stub: The number of leading columns that every table repeats.
        room: The largest width of a table. Each gets one further column even if that exceeds it.
        groups: The heading above each column. Those below one heading stay together if they fit.

    Returns:
        The indices of the columns of each table.
    """

    def fits(*columns: int) -> bool:
        return sum(widths[i] for i in columns) <= room

    tables = [[*range(stub)]]
    further = range(stub, len(widths))
    for _, members in itertools.groupby(further, lambda i: (groups and groups[i]) or i):
        group = [*members]
        for columns in [group] if fits(*range(stub), *group) else [[i] for i in group]:
            if len(tables[-1]) > stub and not fits(*tables[-1], *columns):
                tables.append([*range(stub)])
            tables[-1] += columns
    return tables


def _begins_block(grid: Grid, r: int) -> bool:
    return r > 0 and grid.rows[r][: grid.blocks] != grid.rows[r - 1][: grid.blocks]


def _height(grid: Grid, r: int, widths: Mapping[int, float], size: Size) -> float:
    """Estimate the height of a row, with the space above it."""
    row = grid.rows[r]
    n_lines = max(_count_lines(row[i], widths[i] / _em(grid, r, i, size)) for i in widths)
    return size.line * n_lines + GAP * (_begins_block(grid, r) or n_lines > 1)


def _count_lines(text: str, room: float) -> int:
    """Return the number of lines that a text takes in a box of a width in em."""
    if _width(text) <= room + 0.01:
        return 1
    n_lines = 0
    filled = math.inf
    for width in _word_widths(text):
        filled += WIDTHS[" "] + width
        if filled > room:
            n_lines += 1
            filled = width
    return n_lines


def _pages(grid: Grid, heights: Sequence[float], room: float) -> list[list[int]]:
    """Divide the rows among pages. Those of a block stay together if they fit."""
    blocks = [repr(row[: grid.blocks]) if grid.blocks else "" for row in grid.rows]
    return split(heights, 0, room, blocks)


def _tabular(grid: Grid, rows: Sequence[int], widths: Mapping[int, float], size: Size) -> str:
    """Return the source of some rows and columns."""
    side = {i: "left" if i in grid.texts else "right" for i in widths}
    align = "".join(of[0] for of in side.values())
    lines = [rf"\begin{{tabular}}{{@{{}}{align}@{{}}}}", r"\toprule"]
    if any(grid.groups):
        lines += _shared_headings(grid, widths, size)
    lines += [_row(_cell(grid.heads[i], w, f"b{side[i]}", size.em) for i, w in widths.items())]
    lines.append(r"\midrule")
    shown = without_repeats([grid.rows[r] for r in rows], grid.blocks)
    for r, row in zip(rows, shown, strict=True):
        cells = {
            i: _cell(row[i], w, f"t{side[i]}", _em(grid, r, i, size)) for i, w in widths.items()
        }
        cells |= {i: _in_bold(cells[i]) for i in widths if (r, i) in grid.bold}
        if r > rows[0] and grid.blocks > 1 and row[0]:
            lines.append(r"\midrule")
        elif r > rows[0] and (
            _begins_block(grid, r) or (not grid.blocks and r"\parbox" in lines[-1])
        ):
            lines.append(rf"\addlinespace[{GAP}pt]")
        lines.append(_row(cells.values()))
    return "\n".join([*lines, r"\bottomrule", r"\end{tabular}"])


def _shared_headings(grid: Grid, widths: Mapping[int, float], size: Size) -> list[str]:
    """Return the row of the headings that columns share, and the rules below them."""
    cells = []
    rules = ""
    first = 1  # the group's first column, as LaTeX counts
    for name, columns in itertools.groupby(widths, lambda i: grid.groups[i]):
        padded = [widths[i] + 2 * size.space for i in columns]
        text = _cell(name, sum(padded) - 2 * size.space, "bcenter", size.em)
        last = first + len(padded) - 1
        form = "c@{}" if last == len(widths) else "c"
        cells.append(rf"\multicolumn{{{len(padded)}}}{{{form}}}{{{text}}}")
        if name:
            rules += rf"\cmidrule(lr){{{first}-{last}}}"
        first = last + 1
    return [_row(cells), rules]


def _row(cells: Iterable[str]) -> str:
    row = " & ".join(cells) + r" \\"
    # after the end of a row, LaTeX reads these characters as options of the row
    return "{}" + row if row.startswith(("[", "*")) else row


BOX = {"left": r"\raggedright", "right": r"\raggedleft", "center": r"\centering"}


def _cell(text: str, width: float, place: str, em: float) -> str:
    """Return the source of a cell, in a box that wraps its lines if it is wider than its column.

    `place` is "t" or "b", to align the top or bottom line with other cells, then a key of `BOX`.
    """
    source = f"${text.tex}$" if isinstance(text, Formula) else latex(text)
    if em * _width(text) <= width + 0.01:
        return source
    if isinstance(text, Formula):  # its lines end after a plus
        source = rf"\binoppenalty0 {source}"
    else:
        source = re.sub(r" (?=\\%|\*)", "~", source).replace(r"\_", r"\_\allowbreak ")
        source = source.replace(" + ", r" +\allowbreak{} ")
    return rf"\parbox[{place[0]}]{{{width:.1f}pt}}{{{BOX[place[1:]]} {source}\strut}}"


@functools.lru_cache(maxsize=10_000, typed=True)
def _word_widths(text: str) -> tuple[float, ...]:
    """Return the widths of the parts of a text that LaTeX does not break, in em."""
    if isinstance(text, Formula):
        return tuple(map(_width, re.split(r"(?<= \+) ", text)))
    glued = re.sub(
        r" (?=[±−=≥≤<>*%]|\+ )|(?<=[±−=≥≤<>]) ", "\u00a0", re.sub(r"[ \t\n]+", " ", text)
    )
    return tuple(map(_width, re.split(r" |(?<=[a-z]{3}[-_])(?=[a-z]{3})", glued)))


WIDTHS = {
    **dict.fromkeys("0123456789acegosz/*", 0.5),
    **dict.fromkeys(".,:;[]ilj'!", 0.29),
    **dict.fromkeys(" \u00a0-", 0.34),
    **dict.fromkeys("()Ifrt·", 0.39),
    **dict.fromkeys("bdhknpquvxyJS", 0.56),
    **dict.fromkeys("mwMW%", 1.0),
    **dict.fromkeys(RAISED + LOWERED, 0.46),
    **dict.fromkeys("BCEFLPTZ", 0.7),
    "⁻": 0.7,
    **dict.fromkeys("√±", 0.85),
    THIN: 0.17,
}
"""The widths of characters in Computer Modern, which is wider than Times, in em; else 0.78."""


@functools.lru_cache(maxsize=10_000)
def _width(text: str) -> float:
    """Return the approximate width of a text, in em."""
    spaced = re.sub(r"(?<=\w)=(?=\w)", " = ", text)  # with spaces, as in a formula
    saved = 0.57 * latex(text.replace("\u00a0", " ")).count(r" \pm ")  # by the narrow `\medmuskip`
    return sum(WIDTHS.get(character, 0.78) for character in spaced) - saved
