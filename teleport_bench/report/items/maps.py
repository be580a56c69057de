"""Maps: the best methods in each cell of a grid of conditions, and how one method stands there."""

from __future__ import annotations

import functools
import itertools
import textwrap
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from matplotlib.axes import Axes
from matplotlib.patches import Rectangle

from teleport_bench.core.metrics import METRICS, Metric, after_ending
from teleport_bench.report.drawing import Content, Drawing, canvas, render
from teleport_bench.report.items.matches import Meetings
from teleport_bench.report.items.unequal_settings import note_on_settings
from teleport_bench.report.layout import (
    Titles,
    Values,
    unnamed_axes,
    with_written_lengths,
)
from teleport_bench.report.limits import limits_of
from teleport_bench.report.notes import Audience, Legend, Note
from teleport_bench.report.ranks import in_words, is_ahead, shared_ranks
from teleport_bench.report.results import ReportedRun, Results, grouped
from teleport_bench.report.statistics import (
    Comparison,
    Result,
    Summary,
    compare,
    format_advantage,
    summarise,
)
from teleport_bench.report.table import Cell, Stat, Table, Titled
from teleport_bench.report.verdict import verdict
from teleport_bench.suite import comparisons as listing
from teleport_bench.suite.items import MapSpec
from teleport_bench.suite.settings import show, value_of

WIDTH, HEIGHT, LABELS, HEADINGS = 1.85, 0.42, 1.25, 0.6
"""In inches: the width and the height of a cell, and the room for the names of rows and columns."""

LETTERS = 24  # in a line of a cell

COLOURS = {True: "#9ec5f0", None: "#eeeeee", False: "#fbdcc4"}
"""The colour of a cell in which the method in focus is ahead, tied or behind."""

ONE_SEED = Note(
    "With one seed, the ranks may be due to chance: list more seeds in [grid].", Audience.AUTHOR
)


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
    runs: Sequence[ReportedRun] = ()
    """One run of each method."""
    comparisons: Sequence[listing.Comparison] = ()
    """Those among these runs."""
    is_fair: bool = True
    """Whether all of them may be compared. If not, they have no ranks."""
    outdated: Collection[str] = ()
    """The methods whose code or data have changed since. With any, there are no ranks."""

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
        is_complete = not any(run.status == "missing" or run.is_edited for run in runs)
        first_runs = [of_method[0] for of_method in by_label.values()]
        named = [*itertools.combinations(by_label, 2)]  # a map asks for every pair in a cell
        listed = listing.comparisons((run.planned for run in first_runs), named, metric=name)
        is_fair = len(listed) == len(named)
        ranks = shared_ranks(results, METRICS[name]) if is_complete and is_fair else {}
        outdated = {run.label for run in runs if run.is_edited}
        return cls(METRICS[name], results, summaries, ranks, first_runs, listed, is_fair, outdated)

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
    results = with_written_lengths(results)
    spec = _with_all_rows(results, spec)
    cells = _contests(results, spec)
    return Content(_table(results, spec, cells), lambda: _draw(results, spec, cells))


def _with_all_rows(results: Results, spec: MapSpec) -> MapSpec:
    """Add the settings that vary, but that a map does not name, to its rows."""
    further = unnamed_axes(results.view(spec).runs, [*spec.rows, *spec.columns])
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
    by_cell: dict[Hashable, list[Stat]] = {}
    for (row, column), contest in by_place.items():
        values = dict(zip((*spec.rows, *spec.columns), (*row, *column), strict=True))
        place = {
            key: spec.rename.get(show(value), Titled(show(value), titles.of(key, value)))
            for key, value in values.items()
        }
        stats = {  # all methods have the same seeds
            label: Stat(
                contest.summaries[label],
                name,
                by_seed=dict(enumerate(of_seeds)),
                is_outdated=label in contest.outdated,
            )
            for label, of_seeds in contest.results.items()
        }
        by_cell |= {run.planned.configuration: [stats[run.label]] for run in contest.runs}
        for label in contest.ranks or contest.results:
            cells: dict[str, Cell] = {"method": label, **place}
            cells["rank"] = contest.ranks.get(label, "")
            cells["score"] = stats[label]
            if spec.focus:
                advantage = contest.advantage(spec.focus, label)
                cells["advantage"] = (
                    format_advantage(contest.metric, advantage) if advantage else ""
                )
            rows.append(cells)
    heads = {"score": what, "advantage": f"advantage of {spec.focus}"}
    warnings = _notes_on_seeds(by_place.values())
    compared = [each for contest in by_place.values() for each in contest.comparisons]
    meetings = Meetings(view.runs, by_cell, view.choices, titles_of_values=spec.rename)
    matches = [*map(meetings.match, _judged(compared, spec))]
    notes: list[str] = [
        Legend("One seed." if warnings else "Mean ± sample standard deviation over the seeds."),
        Legend(
            "A method shares the rank of a better one unless the paired 95 % interval separates it "
            "from the best method of that rank."
        ),
    ]
    if not all(contest.is_fair for contest in by_place.values()):
        notes.append(Legend("Methods whose conditions do not agree have no ranks."))
    if spec.focus:
        notes.append(Legend("An advantage is a difference or a ratio (×), with that interval."))
    notes += [*note_on_settings(view.runs, compared, lambda *_: False), *limits_of(view)]
    notes += warnings
    return Table.of(
        spec.name,
        spec.caption or f"Methods by {what}",
        rows,
        heads,
        notes=notes,
        item=spec,
        texts=range(1 + len(spec.rows) + len(spec.columns)),
        headline=verdict(matches, meetings.sides, names_pairs=bool(spec.against)),
        warnings=warnings,
    )


def _judged(compared: Sequence[listing.Comparison], spec: MapSpec) -> Iterator[listing.Comparison]:
    """Yield the comparisons of the verdict: all, or those of `focus` with `against`."""
    for each in compared:
        if not spec.against or each.pair == (spec.focus, spec.against):
            yield each
        elif each.pair == (spec.against, spec.focus):
            yield listing.Comparison(each.baseline, each.method)


def _draw(results: Results, spec: MapSpec, cells: Cells) -> Drawing:
    """Draw the winner of each cell, and in a second panel how the method in focus stands there."""
    panels = {"Best method (+ the number of those tied with it)": _winner}
    if spec.focus:
        title = f"{spec.focus} against {spec.against or 'the best other method'}"
        panels[title] = functools.partial(_standing_of_focus, spec=spec)
    titles = Titles(results.view(spec).runs)
    rows, columns = _rows_and_columns(cells)
    row_names = [_heading(spec, spec.rows, row, titles) for row in rows]
    column_names = [_heading(spec, spec.columns, column, titles) for column in columns]
    look = results.suite.style(spec)
    width = look.inches or LABELS + WIDTH * len(columns)
    row_height = HEIGHT * max(1, len(spec.rows) / 2)  # a row's name has a line for each setting
    height = len(panels) * (HEADINGS + row_height * len(rows))
    with canvas(spec.name, width, height, look) as figure:
        layout: Any = figure.get_layout_engine()
        layout.set(hspace=0.08)
        for number, (title, describe) in enumerate(panels.items(), 1):
            ax = figure.add_subplot(len(panels), 1, number)
            for (row, column), contest in cells.items():
                _draw_cell(ax, columns.index(column), rows.index(row), *describe(contest))
            ax.set_title(title, loc="left", weight="bold", parse_math=False)
            _label_grid(ax, row_names, column_names)
        notes = filter(None, [results.suite.note, *_notes_on_seeds(cells.values())])
        forms = render(figure, " ".join(notes) or None, look)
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


def _winner(contest: Contest) -> tuple[str, str]:
    """Return the text and the colour of a cell that names the best method."""
    if not contest.is_fair:
        return "not comparable", COLOURS[None]
    if contest.outdated:
        return "outdated", COLOURS[None]
    if not contest.winners:
        return "none has finished" if contest.ranks else "runs are missing", COLOURS[None]
    best, *tied = contest.winners
    return f"{best} +{len(tied)}" if tied else best, COLOURS[None]


def _standing_of_focus(contest: Contest, spec: MapSpec) -> tuple[str, str]:
    """Return the text and the colour of a cell that compares the method in focus with another."""
    best_other = next((label for label in contest.ranks if label != spec.focus), None)
    advantage = contest.advantage(spec.focus, spec.against or best_other)
    if advantage is None:
        return "", COLOURS[None]
    return in_words(contest.metric, advantage), COLOURS[is_ahead(advantage)]


def _draw_cell(ax: Axes, x: int, y: int, text: str, colour: str) -> None:
    ax.add_patch(Rectangle((x, y), 1, 1, fc=colour, ec="w", lw=3))
    lines = textwrap.fill(text, LETTERS)
    label = ax.text(x + 0.5, y + 0.5, lines, ha="center", va="center", parse_math=False)
    label.set_in_layout(False)


def _label_grid(ax: Axes, rows: Sequence[str], columns: Sequence[str]) -> None:
    """Name the rows and the columns of a panel, and remove its axes."""
    ax.set(xlim=(0, len(columns)), ylim=(len(rows), 0))
    ax.set_xticks([x + 0.5 for x in range(len(columns))], columns, parse_math=False)
    ax.set_yticks([y + 0.5 for y in range(len(rows))], rows, parse_math=False)
    ax.xaxis.tick_top()
    ax.tick_params(length=0)
    ax.grid(visible=False)
    ax.spines[:].set_visible(False)


def _heading(spec: MapSpec, keys: Sequence[str], values: Values, titles: Titles) -> str:
    """Name a row or a column, with a line for each of its settings."""
    pairs = zip(keys, values, strict=True)
    return "\n".join(spec.rename.get(show(v), titles.equation(key, v)) for key, v in pairs)
