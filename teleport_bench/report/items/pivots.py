"""Tables with methods in their rows, in blocks of equal settings, and settings in their columns."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from teleport_bench.core.metrics import setting
from teleport_bench.report.items import differences
from teleport_bench.report.items.best_baselines import name_of
from teleport_bench.report.items.bold import find_best
from teleport_bench.report.items.cells import Configuration
from teleport_bench.report.items.matches import TableComparisons, places_of
from teleport_bench.report.items.unequal_settings import note_on_settings
from teleport_bench.report.layout import (
    Titles,
    Values,
    in_order,
    unnamed_axes,
    values_of,
    with_settings_in_labels,
)
from teleport_bench.report.notes import Audience, Note
from teleport_bench.report.results import ReportedRun, Results, chosen_value, grouped
from teleport_bench.report.table import Cell, Table, Titled, heading_of, in_prose, label_of
from teleport_bench.suite.comparisons import NO_PAIR
from teleport_bench.suite.effects import changes_problem
from teleport_bench.suite.items import TableSpec, as_list, of_metric
from teleport_bench.suite.plan import PlannedRun
from teleport_bench.suite.roles import Role, overlaps
from teleport_bench.suite.settings import RECORDED

USUAL = ("nodes", "active", "lr", "seed")  # settings whose columns have no _ before the value


class _Column(NamedTuple):
    """A column of results."""

    name: str
    """The metric, or the tuned setting."""
    at: Values
    """The values of the table's `pivot`."""


class _Place(NamedTuple):
    """Where a table shows a configuration."""

    block: Values
    label: str
    at: Values
    """The values of the table's `pivot`."""


class _Compared(NamedTuple):
    """A method's configuration against one of the baseline."""

    names: tuple[str, str]
    """The labels of their rows."""
    place: _Place
    """Its label has only what follows the word "difference" or "ratio"."""
    metric: str
    cell: Cell


_Rows = dict[tuple[Values, str], dict[_Column, Cell]]
"""The cells of a table, by the block and the label of their row, and then by their column."""


def axes_of_one_method(runs: Sequence[ReportedRun], keys: Sequence[str]) -> list[str]:
    """Select the settings whose blocks would leave the only method that sweeps them alone."""
    methods = {(run.method, run.planned.roles): run.planned for run in runs}.values()
    if len({cell.label for cell in methods}) == 1:
        return []
    return [key for key in keys if len({cell.label for cell in methods if cell.varies(key)}) == 1]


def build_pivot(view: Results, spec: TableSpec, compared: TableComparisons) -> Table:
    """Tabulate methods and the values of `spec.rows` against metrics and those of `spec.pivot`."""
    pivot = as_list(spec.pivot)
    further = unnamed_axes(view.runs, [key for _, key in spec.named("setting")])
    of_task = [key for key in further if key in ("nodes", "rounds") or changes_problem(key)]
    own = axes_of_one_method(view.runs, [key for key in further if key not in of_task])
    view = with_settings_in_labels(view, own)
    row_keys = [*(key for key in further if key not in own), *as_list(spec.rows)]
    by_method_first = isinstance(spec.rows, str) and bool(pivot) and not (further or spec.pairs)

    cells = _configurations(view, spec, row_keys)
    at_values = [values_of(run, pivot) for run in view.runs]
    at_values = in_order(at_values, alphabetical=isinstance(spec.pivot, str))
    names = [*dict.fromkeys([*spec.values, *as_list(spec.chosen)])]
    columns = [_Column(name, at) for name in names for at in at_values if None not in at]
    rows = _rows_of(cells, [*_compare(cells, spec, compared, [*row_keys, *pivot])], spec)
    ordered = _order_rows(view, spec, cells, rows, compared, by_method_first=by_method_first)
    hidden = _rows_not_compared(cells, compared) if spec.only_best else set()
    ordered = [row for row in ordered if row not in hidden]
    best = find_best(cells, spec, compared, lambda place: (place.block, place.at))
    places = places_of(cells)
    chosen = {place for cell in compared.best_matches for place in places[cell.configuration]}

    titles = Titles(view.runs)
    stub = ["method", *row_keys] if by_method_first else [*row_keys, "method"]
    lines = []
    bold = set()
    marked = set()
    for r, (block, label) in enumerate(ordered):
        settings = dict(zip(row_keys, map(titles.cell, row_keys, block, strict=True), strict=True))
        results = [rows[block, label].get(column, "") for column in columns]
        lines.append([*(settings.get(key, label) for key in stub), *results])
        for i, (name, at) in enumerate(columns, len(stub)):
            if (_Place(block, label, at), name) in best:
                bold.add((r, i))
            # Each column of a pivot may have another best baseline.
            if _Place(block, label, at) in chosen and name in spec.values:
                marked.add((r, i if pivot else stub.index("method")))
    heads = [heading_of(key, (line[i] for line in lines)) for i, key in enumerate(stub)]
    headings = [_headings(spec, column, titles) for column in columns]
    return Table(
        spec.name,
        spec.caption,
        [*heads, *(heading.whole for heading in headings)],
        [*stub, *(_csv_name(pivot, column) for column in columns)],
        lines,
        texts=(0,) if by_method_first else range(len(stub)),
        short=[*heads, *(heading.short for heading in headings)],
        groups=[*[""] * len(stub), *(heading.group for heading in headings)],
        bold=frozenset(bold),
        marked=frozenset(marked),
        left_out=frozenset(label for _, label in hidden),
        blocks=0 if by_method_first else len(row_keys),
        notes=[*_note_on_settings(view, spec, compared, [*row_keys, *own, *pivot])],
        warnings=[*_warn_of_unpaired(compared)],
    )


class _Headings(NamedTuple):
    """The heading of a column on one line, and in two parts."""

    whole: str
    group: str
    short: str


def _headings(spec: TableSpec, column: _Column, titles: Titles) -> _Headings:
    """Name a column. The last setting of the pivot stands below a heading with all the rest."""
    if column.name in spec.values:
        label = label_of(column.name, of_metric(spec.scale, column.name, 1.0))
    else:
        label = setting(column.name).label
    if not column.at:
        return _Headings(label, "", label)
    *outer, short = map(titles.equation, as_list(spec.pivot), column.at, strict=True)
    above = [label, *outer] if len(spec.values) + bool(spec.chosen) > 1 else outer
    return _Headings(", ".join([*above, short]), ", ".join(above) or label, short)


def _csv_name(pivot: Sequence[str], column: _Column) -> str:
    """Name a column of the CSV file, as in "test_accuracy_nodes8" or "train_loss_alpha_0.1"."""
    parts = [column.name]
    for key, value in zip(pivot, column.at, strict=True):
        stem = key if key in USUAL else f"{key.removesuffix('.name').rpartition('.')[2]}_"
        parts.append(f"{stem}{value}")
    return "_".join(parts)


def _configurations(
    view: Results, spec: TableSpec, row_keys: Sequence[str]
) -> dict[_Place, Configuration]:
    """Group the runs of a table by their cell."""

    def place(run: ReportedRun) -> _Place:
        # The tuned values of one row differ between its columns, so they cannot make its block.
        tuned = [key for key in row_keys if key in run.tuned and key not in as_list(spec.rows)]
        block = tuple("tuned" if key in tuned else run.value(key) for key in row_keys)
        return _Place(block, run.label, values_of(run, as_list(spec.pivot)))

    return {at: Configuration.of(runs, spec) for at, runs in grouped(view.runs, place).items()}


def _compare(
    cells: Mapping[_Place, Configuration],
    spec: TableSpec,
    compared: TableComparisons,
    keys: Sequence[str],
) -> Iterator[_Compared]:
    """Give each comparison of `spec.difference` its place, whose values are those of `keys`."""
    places = places_of(cells)
    labels = {cell.method for cell in cells.values()}

    def title(place: _Place, name: str) -> str:
        """Name a row, whose label may extend that of its method, as `difference` calls it."""
        whole = name_of(name, spec, labels) + place.label.removeprefix(cells[place].method)
        return spec.rename.get(place.label, whole) if name in labels else whole

    for metric in spec.values:
        for (method, baseline), asked in compared.asked[metric].items():
            suffix = differences.csv_suffix(spec, method, baseline)
            for comparison in asked:
                is_own = [comparison.holder_of(key) is comparison.method for key in keys]
                for a, b in compared.parts_that_meet(comparison, cells, places):
                    sides = zip(a.block + a.at, b.block + b.at, is_own, strict=True)
                    values = tuple(own if holds else other for own, other, holds in sides)
                    ends = (each.label.removeprefix(cells[each].method) for each in (a, b))
                    n_keys = len(a.block)
                    place = _Place(values[:n_keys], suffix + "".join(ends), values[n_keys:])
                    cell = differences.difference_of(cells[a].stats[metric], cells[b].stats[metric])
                    yield _Compared((title(a, method), title(b, baseline)), place, metric, cell)


def _rows_of(
    cells: Mapping[_Place, Configuration], compared: Sequence[_Compared], spec: TableSpec
) -> _Rows:
    """Put all results and differences into their rows."""
    rows: _Rows = {}
    for (block, label, at), (runs, stats) in cells.items():
        row = rows.setdefault((block, label), {})
        row.update({_Column(metric, at): stat for metric, stat in stats.items()})
        if spec.chosen:
            chosen = chosen_value([run for run in runs if not run.untuned], spec.chosen)
            is_unused = runs[0].planned.role_of(spec.chosen) is Role.UNUSED
            cell = "" if is_unused and spec.values else "none" if chosen is None else chosen
            row.setdefault(_Column(spec.chosen, at), cell)
    labels = {place.label for place in cells}
    for names, (block, suffix, at), metric, cell in compared:
        word = differences.name_of_row(spec.values, cell)
        label = f"({word}{suffix})" if word + suffix in labels else word + suffix
        if len(spec.pairs) > 1:
            label = Titled(label, differences.with_both_names(spec, word, *names))
        rows.setdefault((block, label), {})[_Column(metric, at)] = cell
    return rows


def _order_rows(
    view: Results,
    spec: TableSpec,
    cells: Mapping[_Place, Configuration],
    rows: _Rows,
    compared: TableComparisons,
    *,
    by_method_first: bool,
) -> list[tuple[Values, str]]:
    """Sort the rows by block and method. Differences follow the last method that they compare."""
    method_of = {place.label: cell.runs[0].method for place, cell in cells.items()}
    in_style = view.suite.style(spec).sorted(dict.fromkeys(method_of.values()))
    methods = {method: i for i, method in enumerate(in_style)}
    after = max((methods[label] for label in compared.named_labels), default=0)
    ordered = in_order((block for block, _ in rows), alphabetical=by_method_first)
    blocks = {at: i for i, at in enumerate(ordered) if not (by_method_first and None in at)}

    def rank(row: tuple[Values, str]) -> tuple[Any, ...]:
        block, label = row
        method = methods[method_of[label]] if label in method_of else after + 0.5
        return (method, blocks[block]) if by_method_first else (blocks[block], method)

    return sorted((row for row in rows if row[0] in blocks), key=rank)


def _rows_not_compared(
    cells: Mapping[_Place, Configuration], compared: TableComparisons
) -> set[tuple[Values, str]]:
    """Return the rows of methods that `difference` matches, but that are in none of its pairs."""
    places = places_of(cells)
    sides = (cell for each in compared.differences for cell in (each.method, each.baseline))
    used = {place[:2] for cell in sides for place in places[cell.configuration]}
    named = compared.named_labels
    return {place[:2] for place, cell in cells.items() if cell.method in named} - used


def _note_on_settings(
    view: Results, spec: TableSpec, compared: TableComparisons, in_layout: Sequence[str]
) -> Sequence[Note]:
    """Name the settings in which compared cells differ, unless their rows or columns do."""

    def is_shown(cell: PlannedRun, key: str) -> bool:
        # A method with one value is also compared in blocks and columns in which it has no cell.
        related = (name for name in in_layout if overlaps(key, [RECORDED.get(name, name)]))
        return key == spec.chosen or any(map(cell.varies, related))

    return note_on_settings(view.runs, compared.shown, is_shown, spec.rename)


def _warn_of_unpaired(compared: TableComparisons) -> Iterator[Note]:
    """Yield a warning for each pair of `difference` that is compared in none of the metrics."""
    for method, baseline in compared.unpaired:
        advice = (
            f"{in_prose(method)} cannot be compared with {in_prose(baseline)}, since "
            f"they have {NO_PAIR}: give them common settings, or remove difference."
        )
        yield Note(advice, Audience.AUTHOR)
