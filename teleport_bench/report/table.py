"""A table, and its rendering as Markdown, CSV, LaTeX, HTML and plain text."""

from __future__ import annotations

import html
import io
import itertools
import math
import re
import textwrap
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import pandas as pd
from tabulate import tabulate

from teleport_bench.core.errors import visible
from teleport_bench.core.metrics import METRICS, TO_TARGET, setting
from teleport_bench.report.csv_files import to_csv
from teleport_bench.report.latex import latex, split, tabular
from teleport_bench.report.statistics import Summary
from teleport_bench.suite.items import Item
from teleport_bench.suite.settings import Scalar, show

NARROW = 10  # letters to which a heading may be wrapped, even if its column is narrower
SENTENCE = 40  # length from which a text gets its own lines instead of a cell


def fit(
    columns: Sequence[str], rows: Sequence[Sequence[str]], align: Sequence[str], width: int
) -> str:
    """Return a table as text of at most `width` letters per line, if its columns allow that: with
    wrapped headings, then in parts that repeat the columns that identify a row, or row by row if it
    has sentences."""
    whole = _tabulated("simple", columns, rows, align)
    if max(map(len, whole.splitlines())) <= width:
        return whole
    cells = [max((len(row[i]) for row in rows), default=0) for i in range(len(columns))]
    if sum(size > SENTENCE for size in cells) and sum(cells) > width:
        return "\n".join(_by_row(columns, row, width) for row in rows)
    heads = [
        textwrap.fill(head, max(size, NARROW), break_long_words=False)
        for head, size in zip(columns, cells, strict=True)
    ]

    def table(shown: Sequence[int]) -> str:
        cells = [[row[i] for i in shown] for row in rows]
        return _tabulated("simple", [heads[i] for i in shown], cells, [align[i] for i in shown])

    # tabulate puts two spaces between columns, and two more before a heading
    wide = (max(map(len, head.splitlines())) + 2 for head in heads)
    sizes = [2 + max(pair) for pair in zip(wide, cells, strict=True)]
    return "\n\n".join(map(table, split(sizes, len(identifying(rows)), width + 2)))


def clip(lines: Sequence[str], most: int) -> list[str]:
    """Return at most `most` lines; the last one counts the omitted ones."""
    if len(lines) <= most:
        return [*lines]
    return [*lines[: most - 1], f"... and {len(lines) - most + 1} more lines"]


def identifying(rows: Sequence[Sequence[str]]) -> range:
    """Return the first columns that distinguish all rows, or only the first one."""
    for n in range(1, min(map(len, rows), default=1)):
        if len({tuple(row[:n]) for row in rows}) == len(rows):
            return range(n)
    return range(1)


def _by_row(columns: Sequence[str], row: Sequence[str], width: int) -> str:
    """Write a row as its first cell, followed by a line `heading: cell` for each other cell."""
    indents: Any = {"initial_indent": "  ", "subsequent_indent": "    "}
    named = zip(columns[1:], row[1:], strict=True)
    lines = [textwrap.fill(f"{name}: {cell}", width, **indents) for name, cell in named if cell]
    return "\n".join([row[0], *lines])


def _tabulated(
    form: str, heads: Sequence[str], rows: Sequence[Sequence[str]], align: Sequence[str]
) -> str:
    table = tabulate(rows, heads, tablefmt=form, colalign=align, disable_numparse=True)
    return str(table)


@dataclass(frozen=True)
class Stat:
    """A table cell that summarises a metric over the runs of one cell of the suite."""

    summary: Summary
    metric: str
    scale: float = 1.0  # the factor by which its values are multiplied when they are shown
    form: str | None = None
    """The format of values; None for the metric's, with fewer decimals for scaled values."""

    def __str__(self) -> str:
        form = self.form or METRICS[self.metric].format
        if self.scale >= 10 and not self.form and (fixed := re.fullmatch(r"\{:\.(\d)f\}", form)):
            form = f"{{:.{max(0, int(fixed[1]) - round(math.log10(self.scale)))}f}}"
        return self.summary.text(form, self.scale)

    def columns(self) -> dict[str, float | int | None]:
        """Return the columns for this cell in a CSV file: mean, std and number of finished runs;
        for costs to a target also the lower bound of the mean and the number of censored runs."""
        s = self.summary
        numbers = {"mean": s.mean, "std": s.std, "finished": s.n - sum(c for _, c in s.states)}
        if self.metric in TO_TARGET:
            numbers |= {"bound": s.bound, "censored": s.censored}
        return numbers


Cell = str | int | float | Stat


@dataclass(frozen=True)
class Table:
    """A table: `columns` are its headings, `keys` the names of the columns in CSV files.

    item: its entry in the suite; None for a table that the report adds.
    """

    name: str
    caption: str
    columns: Sequence[str]
    keys: Sequence[str]
    rows: Sequence[Sequence[Cell]]
    notes: list[str] = field(default_factory=list)
    item: Item | None = None
    texts: Sequence[int] = (0,)
    """Indices of the columns that hold text, which is aligned left; numbers are aligned right."""
    short: Sequence[str] = ()  # shorter headings, for a column of text; none: those of `columns`
    groups: Sequence[str] = ()
    """For each column, the common heading above its short heading and its neighbours' headings."""
    bold: frozenset[tuple[int, int]] = frozenset()  # (row, column) of the cells that are best
    csv_only: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """Further columns by their key, which only the CSV file has."""

    @classmethod
    def of(
        cls,
        name: str,
        caption: str,
        rows: Sequence[Mapping[str, Cell]],
        heads: Mapping[str, str] = {},
        **more: Any,
    ) -> Table:
        """Return a table of rows with the same keys. heads: headings of keys that are neither
        metrics nor settings. more: other fields."""
        named = {key: metric.label for key, metric in METRICS.items()} | dict(heads)
        keys = [*rows[0]] if rows else ["method"]
        columns = [named.get(key) or setting(key).short for key in keys]
        return cls(name, caption, columns, keys, [[*row.values()] for row in rows], **more)

    @property
    def _align(self) -> list[str]:
        return ["left" if i in self.texts else "right" for i in range(len(self.columns))]

    @property
    def _several_groups(self) -> bool:
        """Whether `groups` has several different headings, apart from the empty heading above
        names."""
        return len({*self.groups}) > 2

    @property
    def remarks(self) -> list[str]:
        """The table's notes, then the tags of its item, as sentences."""
        tags = self.item.tags if self.item else []
        return [*self.notes, *(f"{tag.capitalize()}: {text}" for tag, text in tags)]

    def files(self, *forms: str, points: float = 397) -> dict[str, bytes]:
        """Return the table's files by path, in the given forms: all of "md", "csv" and "tex" by
        default. points: the width of the LaTeX table."""
        texts = {"md": self.markdown(), "csv": self.csv(), "tex": self.latex(points)}
        return {f"tables/{self.name}.{form}": texts[form].encode() for form in forms or texts}

    def to_frame(self) -> pd.DataFrame:
        """Return the table as in its CSV file, with all digits; labels are texts, even `1`."""
        frame = pd.read_csv(io.StringIO(self.csv()))
        for i in self.texts:
            cells = [row[i] for row in self.rows]
            if all(isinstance(cell, str) for cell in cells):
                frame[self.keys[i]] = [str(cell) or None for cell in cells]
        return frame

    def __repr__(self) -> str:
        return f"{self.caption}\n{self.terminal(100)}"

    def _repr_html_(self) -> str:
        """Show the table in a notebook, with its notes."""
        notes = "".join(f"<div><small>{html.escape(note)}</small></div>" for note in self.remarks)
        return f"<div><em>{html.escape(self.caption)}</em>{self.html()}{notes}</div>"

    def markdown(self) -> str:
        caption = markdown(self.caption, bold=True) or markdown(self.name, bold=True)
        heads = [markdown(head) for head in self.columns]
        grid = _tabulated("pipe", heads, self._marked(markdown, "**{}**"), self._align)
        # escape characters that would start a heading, a list or a quote in a line
        notes = [_BLOCK.sub(r"\1\\", markdown(note)) + "  " for note in self.remarks]
        return "\n".join([f"**{caption}**", "", grid, "", *notes]).rstrip() + "\n"

    def terminal(self, width: int) -> str:
        """Return the table as text of at most `width` letters per line, if its columns allow that.
        If it is too wide, columns that share a heading become a separate table below it."""

        def text(heads: Sequence[str], columns: Sequence[int]) -> str:
            lines = [[visible(line[i]) for i in columns] for line in (heads, *self._text())]
            return fit(lines[0], lines[1:], [self._align[i] for i in columns], width)

        columns = range(len(self.columns))
        whole = text(self.columns, columns)
        if not self._several_groups or len(whole.splitlines()) == 2 + len(self.rows):  # it fits
            return whole
        names = [i for i in columns if not self.groups[i]]
        return "\n\n".join(
            f"{visible(group)}\n{text(self.short or self.columns, [*names, *members])}"
            for group, members in itertools.groupby(columns[len(names) :], self.groups.__getitem__)
        )

    def html(self) -> str:
        heads = self.short if self._several_groups else self.columns
        rows = self._marked(html.escape, "<b>{}</b>")
        table = _tabulated("unsafehtml", [html.escape(head) for head in heads], rows, self._align)
        if not self._several_groups:
            return table
        look = "text-align: center; position: static; box-shadow: none"  # the row below it stays
        above = "".join(
            f'<th colspan="{len([*members])}" style="{look}">{html.escape(group)}</th>'
            for group, members in itertools.groupby(self.groups)
        )
        return table.replace("<thead>", f"<thead>\n<tr>{above}</tr>", 1)

    def latex(self, points: float = 397) -> str:
        """Return the table for LaTeX with booktabs, at most `points` wide."""
        rows = self._text()

        def comments(*texts: str) -> list[str]:
            lines = [line for text in texts for line in text.splitlines()]
            return [f"% {line if line.isascii() else latex(line)}" for line in lines]

        above, below = comments(self.caption), comments(*self.remarks)
        return (
            "\n".join([*above, tabular(self, rows, len(identifying(rows)), points), *below]) + "\n"
        )

    def csv(self) -> str:
        """Return the table as CSV with all digits; a `Stat` becomes several columns."""
        header: list[str] = []
        widths = []
        for i, key in enumerate(self.keys):
            stats = (cell.columns() for row in self.rows if isinstance(cell := row[i], Stat))
            names = [f"{key}_{name}" for name in next(stats, ())] or [key]
            header += names
            widths.append(len(names))
        lines = []
        for number, row in enumerate(self.rows):
            line: list[str | int | float | None] = []
            for cell, width in zip(row, widths, strict=True):
                line += cell.columns().values() if isinstance(cell, Stat) else [cell] * width
            lines.append([*line, *(cells[number] for cells in self.csv_only.values())])
        return to_csv([*header, *self.csv_only], lines).decode()

    def _text(self) -> list[list[str]]:
        def text(cell: Cell) -> str:
            if isinstance(cell, str):
                return cell  # the cell may be a `Formula`
            return f"{cell:g}" if isinstance(cell, float) else str(cell)

        return [[text(cell) for cell in row] for row in self.rows]

    def _marked(self, escaped: Callable[[str], str], bold: str) -> list[list[str]]:
        """Return the cells as text in a markup language; bold: the markup of the best cells."""
        return [
            [
                bold.format(escaped(cell)) if (r, i) in self.bold else escaped(cell)
                for i, cell in enumerate(row)
            ]
            for r, row in enumerate(self._text())
        ]


_MARKUP = re.compile(
    r"""
      \\(?=[!-/:-@\[-`{-~]|$)                  # a backslash that would be read as an escape
    | [`|<$]
    | \[(?=[^\]]*\][(\[:]) | \](?=[(\[:])      # a link, but not an interval in brackets
    | \*(?!\s|$)(?!(?<=[^\W_]\*)[!-/:-@\[-`{-~])   # where emphasis may begin
    | (?<![^\W_])_ | _(?![^\W_])               # underscores inside a word are harmless
    | (?<=\S)~                                 # where a deletion may end
    | &(?=\#?\w+;)
    """,
    re.VERBOSE,
)
_MARKUP_IN_BOLD = re.compile(_MARKUP.pattern + r"| \*", re.VERBOSE)
_BLOCK = re.compile(r"^(\d*)(?=[-+*](\s|$)|(?<=\d)[.)](\s|$)|[-=]+\s*$|#{1,6}(\s|$)|>)")


def markdown(text: str, *, bold: bool = False) -> str:
    """Escape a text so that Markdown shows it unchanged, on one line; bold: between asterisks."""
    line = " ".join(line.strip() for line in text.splitlines() if line.strip())
    return (_MARKUP_IN_BOLD if bold else _MARKUP).sub(r"\\\g<0>", line)


def equation(key: str, value: Scalar | None) -> str:
    """Return a setting as `n = 8`."""
    return f"{setting(key).short} = {show(value)}"


def percent(share: float) -> str:
    """Format a share of 1 as `37 %`."""
    return f"{100 * share:.0f} %"
