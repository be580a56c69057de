"""Maps: the best methods in each cell of a grid of conditions, and how one method stands there."""

from __future__ import annotations

import itertools
import math
import textwrap
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

import seaborn as sns
from matplotlib.axes import Axes
from matplotlib.patches import Patch, Rectangle

from teleport_bench.core.metrics import METRICS, Metric, after_ending
from teleport_bench.report.drawing import Content, Drawing, canvas, render
from teleport_bench.report.edges import notes_on_edges
from teleport_bench.report.layout import Titles, Values, further_settings, problem_of
from teleport_bench.report.ranks import is_ahead, shared_ranks
from teleport_bench.report.results import ReportedRun, Results, grouped, mixed_origins
from teleport_bench.report.statistics import (
    Comparison,
    Result,
    Summary,
    compare,
    format_advantage,
    summarise,
)
from teleport_bench.report.table import Cell, Stat, Table, Titled
from teleport_bench.suite.items import MapSpec
from teleport_bench.suite.settings import show, value_of

WIDTH, LINE, LABELS, HEADINGS = 2.35, 0.17, 1.25, 0.5
"""In inches: the width of a cell, the height of a line in it, and the room for their names."""

LETTERS = 37  # in a line of a cell

FIRST, AHEAD, LEVEL, BEHIND, UNKNOWN = "#9ec5f0", "#dcebfa", "#eeeeee", "#fbdcc4", "#f8f8f8"
"""The colours of a cell, by how the method in focus stands in it."""

ONE_SEED = "With one seed, ranks follow the values and may be luck: list more seeds in [grid]."


@dataclass(frozen=True)
class Contest:
    """The methods in one cell of a map."""

    metric: Metric
    """What is compared."""
    results: Mapping[str, Sequence[Result]]
    """Each method's result with each seed, by label."""
    summaries: Mapping[str, Summary]
    """The same over the seeds."""
    ranks: Mapping[str, int]
    """Each method's rank, from the best to the worst; empty while runs are missing."""
    problem: str = ""
    """A key that is equal for the cells of one problem."""

    @classmethod
    def of(cls, runs: Sequence[ReportedRun], name: str) -> Contest:
        """Rank the methods of these runs by a metric."""
        by_label = grouped(sorted(runs, key=lambda run: run.spec.seed), lambda run: run.label)
        results = {
            label: [run.result(after_ending(name, run.spec.ending)) for run in of_method]
            for label, of_method in by_label.items()
        }
        summaries = {
            label: summarise(results[label], [run.status for run in of_method])
            for label, of_method in by_label.items()
        }
        is_complete = all(run.status != "missing" for run in runs)
        ranks = shared_ranks(results, METRICS[name]) if is_complete else {}
        return cls(METRICS[name], results, summaries, ranks, problem_of(runs[0]))

    @property
    def winners(self) -> list[str]:
        """The methods that share the first rank, the best mean first."""
        first = (label for label, rank in self.ranks.items() if rank == 1)
        return [label for label in first if self.summaries[label].mean is not None]

    def advantage(self, a: str | None, b: str | None) -> Comparison | None:
        """Compare a with b, seed by seed; None unless they are two ranked methods."""
        if a is None or b is None or a == b or not {a, b} <= self.ranks.keys():
            return None
        return compare(self.results[a], self.results[b], self.metric.better, self.metric.log)


Cells = Mapping[tuple[Values, Values], Contest]
"""The cells of a map by their row and column."""


def content(results: Results, spec: MapSpec) -> Content:
    """Return the table and the figure of a `[[map]]`."""
    spec = _with_all_rows(results, spec)
    cells = _contests(results, spec)
    return Content(_table(results, spec, cells), lambda: _draw(results, spec, cells))


def _with_all_rows(results: Results, spec: MapSpec) -> MapSpec:
    """Add the settings that vary, but that a map does not name, to its rows."""
    further = further_settings(results.view(spec), [*spec.rows, *spec.columns])
    return spec.model_copy(update={"rows": [*further, *spec.rows]})


def _contests(results: Results, spec: MapSpec) -> Cells:
    """Return the contest in each cell, in the order of the suite's grid."""

    def place(run: ReportedRun) -> tuple[Values, Values]:
        row = tuple(value_of(run.planned_settings, key) for key in spec.rows)
        return row, tuple(value_of(run.planned_settings, key) for key in spec.columns)

    cells = grouped(results.view(spec, [spec.metric]).runs, place)
    places = itertools.product(*_rows_and_columns(cells))
    return {cell: Contest.of(cells[cell], spec.metric) for cell in places if cell in cells}


def _rows_and_columns(cells: Collection[tuple[Values, Values]]) -> Iterator[list[Values]]:
    """Yield the rows and the columns that have a cell; the first setting changes most slowly."""
    for side in zip(*cells, strict=True):
        values_by_setting = (dict.fromkeys(values) for values in zip(*side, strict=True))
        yield [values for values in itertools.product(*values_by_setting) if values in side]


def _table(results: Results, spec: MapSpec, by_place: Cells) -> Table:
    """Tabulate each method's rank and score in each cell, and its distance from the focus."""
    view = results.view(spec)
    titles = Titles(view.runs)
    name, what = _scored_metric(results, spec)
    rows: list[dict[str, Cell]] = []
    for (row, column), contest in by_place.items():
        values = zip((*spec.rows, *spec.columns), (*row, *column), strict=True)
        place = {
            key: spec.rename.get(show(value), Titled(show(value), titles.of(key, value)))
            for key, value in values
        }
        for label in contest.ranks or contest.results:
            cells: dict[str, Cell] = {"method": label, **place}
            cells["rank"] = contest.ranks.get(label, "")
            summary = contest.summaries[label]
            by_seed = dict(enumerate(contest.results[label]))  # all methods have the same seeds
            cells["score"] = Stat(summary, name, by_seed=by_seed, problem=contest.problem)
            if spec.focus:
                advantage = contest.advantage(spec.focus, label)
                cells["advantage"] = (
                    format_advantage(contest.metric, advantage) if advantage else ""
                )
            rows.append(cells)
    heads = {"score": what, "advantage": f"advantage of {spec.focus}"}
    notes = [
        "Mean ± sample standard deviation over the seeds. Methods share the rank of the first of "
        "their group, until one is worse than that one by the paired 95 % interval. An advantage "
        "is a mean difference or a factor, with that interval.",
        *_notes_on_seeds(by_place.values()),
        *mixed_origins(view),
        *notes_on_edges(view.runs, view.choices),
    ]
    texts = range(1 + len(spec.rows) + len(spec.columns))
    caption = spec.caption or f"Methods by {what}"
    return Table.of(spec.name, caption, rows, heads, notes=notes, item=spec, texts=texts)


def _draw(results: Results, spec: MapSpec, cells: Cells) -> Drawing:
    """Draw each cell with its winners, coloured by how the method in focus stands."""
    titles = Titles(results.view(spec).runs)
    rows, columns = _rows_and_columns(cells)
    n_upper = max(len(_winner_lines(contest)) for contest in cells.values())
    n_lines = n_upper + max(len([*_focus_lines(contest, spec)]) for contest in cells.values()) + 1.2
    look = results.suite.style(spec)
    width = look.inches or LABELS + WIDTH * len(columns)
    with canvas(spec.name, width, HEADINGS + LINE * n_lines * len(rows), look) as figure:
        ax = figure.add_subplot()
        for (row, column), contest in cells.items():
            corner = columns.index(column), rows.index(row) * n_lines
            ax.add_patch(Rectangle(corner, 1, n_lines, fc=_colour(contest, spec), ec="w", lw=3))
            winners, *ties = _winner_lines(contest)
            _write(ax, corner, 1, [winners], weight="bold")
            _write(ax, corner, 2, ties)
            _write(ax, corner, n_upper + 1.3, [*_focus_lines(contest, spec)])
        ax.set(xlim=(0, len(columns)), ylim=(len(rows) * n_lines, 0))
        headings = [_heading(spec, spec.columns, column, titles) for column in columns]
        ax.set_xticks([x + 0.5 for x in range(len(columns))], headings, parse_math=False)
        names = [_heading(spec, spec.rows, row, titles) for row in rows]
        ax.set_yticks([(y + 0.5) * n_lines for y in range(len(rows))], names, parse_math=False)
        ax.xaxis.tick_top()
        ax.tick_params(length=0)
        ax.grid(visible=False)
        sns.despine(ax=ax, left=True, bottom=True)
        if "legend" not in look.model_fields_set:
            look = look.model_copy(update={"legend": "below"})
        notes = filter(None, [results.suite.note, *_notes_on_seeds(cells.values())])
        forms = render(figure, " ".join(notes) or None, look, _legend(spec))
    caption = spec.caption or f"The best methods by {_scored_metric(results, spec)[1]}"
    return Drawing(spec.name, caption, forms, spec)


def _notes_on_seeds(cells: Collection[Contest]) -> list[str]:
    """Return a warning if the ranks of any cell rest on a single seed."""
    counts = {summary.n for contest in cells for summary in contest.summaries.values()}
    return [ONE_SEED] if 1 in counts else []


def _scored_metric(results: Results, spec: MapSpec) -> tuple[str, str]:
    """Return the name and the label of the score; after a final average, that of the mean model."""
    has_average = any(run.spec.ending == "average" for run in results.view(spec).runs)
    name = after_ending(spec.metric, "average" if has_average else "none")
    return name, METRICS[name].label if name == spec.metric else name.replace("_", " ")


def _write(
    ax: Axes,
    corner: tuple[float, float],
    first: float,
    lines: Sequence[str],
    weight: str = "normal",
) -> None:
    """Write lines into a cell, beginning at the line `first`, which counts from 1."""
    for i, line in enumerate(lines):
        x, y = corner[0] + 0.04, corner[1] + first + i
        text = ax.text(x, y, line, size="small", weight=weight, va="center", parse_math=False)
        text.set_in_layout(False)


def _winner_lines(contest: Contest) -> list[str]:
    """Return a line with the best method and its score, followed by those of its ties."""
    if not contest.winners:
        return ["no method has finished" if contest.ranks else "runs are missing"]
    best, *ties = contest.winners
    # The spaces within a label are protected, so that lines only break between labels.
    tied = "; ".join(label.replace(" ", "\N{NO-BREAK SPACE}") for label in ties)
    lines = textwrap.wrap(f"tied: {tied}", LETTERS, break_on_hyphens=False) if ties else []
    return [f"{best}  {_score(contest, best)}", *lines]


def _focus_lines(contest: Contest, spec: MapSpec) -> Iterator[str]:
    """Yield the rank of the method in focus, and its advantages over two other methods."""
    if spec.focus is None or spec.focus not in contest.ranks:
        return
    yield f"{spec.focus}: rank {contest.ranks[spec.focus]} of {len(contest.ranks)}"
    best_other = next((label for label in contest.ranks if label != spec.focus), None)
    for other in dict.fromkeys([best_other, spec.against]):
        advantage = contest.advantage(spec.focus, other)
        if advantage is None or advantage.effect is None or not math.isfinite(advantage.effect):
            continue
        effect = f"×{advantage.effect:.2g}" if advantage.ratio else f"{advantage.effect:+.3f}"
        if advantage.ratio and advantage.effect >= 100:
            effect = f"×{advantage.effect:.0f}"
        name = "the winner" if other != spec.against and other == contest.winners[0] else other
        tie = ", a tie" if is_ahead(advantage) is None else ""
        yield f"  {effect.replace('-', '−')} against {name}{tie}"


def _score(contest: Contest, label: str) -> str:
    mean = contest.summaries[label].mean
    return f"{mean:.1e}" if contest.metric.log else contest.metric.format.format(mean)


def _colour(contest: Contest, spec: MapSpec) -> str:
    """Return the colour that tells how the method in focus stands."""
    if spec.focus in contest.winners:
        return FIRST
    if (advantage := contest.advantage(spec.focus, spec.against)) is None:
        return UNKNOWN
    return {True: AHEAD, None: LEVEL, False: BEHIND}[is_ahead(advantage)]


def _legend(spec: MapSpec) -> list[Patch]:
    """Explain the colours."""
    labels = {FIRST: f"{spec.focus} has rank 1"} if spec.focus else {}
    if spec.against:
        words = {AHEAD: "ahead of", LEVEL: "tied with", BEHIND: "behind"}
        labels |= {colour: f"{word} {spec.against}" for colour, word in words.items()}
    return [Patch(fc=colour, label=label) for colour, label in labels.items()]


def _heading(spec: MapSpec, keys: Sequence[str], values: Values, titles: Titles) -> str:
    """Name a row or a column, with a line for each of its settings."""
    pairs = zip(keys, values, strict=True)
    return "\n".join(spec.rename.get(show(v), titles.equation(key, v)) for key, v in pairs)
