"""Tables with methods in their rows, in blocks of equal settings, and settings in their columns."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from teleport_bench.core.dotted_keys import is_part
from teleport_bench.core.metrics import METRICS, setting
from teleport_bench.report.items import differences
from teleport_bench.report.items.cells import Configuration, find_best, methods_of
from teleport_bench.report.items.matches import asked_pairs, compared_cells, verdict_of
from teleport_bench.report.items.unequal_settings import note_on_settings
from teleport_bench.report.layout import (
    Titles,
    Values,
    further_settings,
    in_order,
    methods_that_vary,
    values_of,
    with_settings_in_labels,
    with_written_lengths,
)
from teleport_bench.report.notes import Audience, Note
from teleport_bench.report.results import ReportedRun, Results, chosen_value, grouped
from teleport_bench.report.table import Cell, Table, Titled, heading_of, in_prose
from teleport_bench.suite.items import TableSpec, as_list
from teleport_bench.suite.pairing import NO_PAIR, is_open, sets_task, varies
from teleport_bench.suite.plan import PlannedRun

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

    pair: tuple[str, str]
    """The labels of the method and the baseline in the suite."""
    names: tuple[str, str]
    """The labels of their rows."""
    place: _Place
    """Its label has only what follows the word "difference" or "ratio"."""
    cells: dict[str, Cell]
    """By metric."""


_Rows = dict[tuple[Values, str], dict[_Column, Cell]]
"""The cells of a table, by the block and the label of their row, and then by their column."""


def build_pivot(view: Results, spec: TableSpec) -> Table:
    """Tabulate methods and the values of `spec.rows` against metrics and those of `spec.pivot`."""
    view = with_written_lengths(view)
    further = further_settings(view, [key for _, key in spec.named("setting")])
    return _tabulate(view, spec, further, [key for key in further if not sets_task(key)])


def build_pivot_as_before(view: Results, spec: TableSpec) -> Table:
    """Tabulate with the names of 0.5.0, for a suite whose `columns` or `rename` need them."""
    further = further_settings(view, [key for _, key in spec.named("setting")], preferred=())
    named = (*spec.columns, *spec.rename)
    return _tabulate(view, spec, further, [key for key in further if key not in named])


def settings_of_one_method(runs: Sequence[ReportedRun], keys: Sequence[str]) -> list[str]:
    """Select the settings whose blocks would leave the only method that varies them alone."""
    has_rivals = len({run.label for run in runs}) > 1
    return [key for key in keys if has_rivals and len(methods_that_vary(runs, key)) == 1]


def _tabulate(
    view: Results, spec: TableSpec, further: list[str], may_join_labels: Sequence[str]
) -> Table:
    """Lay out a table in which the `further` settings vary besides those that it names."""
    pivot = as_list(spec.pivot)
    own = settings_of_one_method(view.runs, may_join_labels)
    view = with_settings_in_labels(view, own)
    shared = [key for key in further if key not in own]
    row_keys = [*shared, *as_list(spec.rows)]
    by_method_first = isinstance(spec.rows, str) and bool(pivot) and not (further or spec.pairs)

    cells = _configurations(view, spec, row_keys)
    at_values = [values_of(run, pivot) for run in view.runs]
    at_values = in_order(at_values, alphabetical=isinstance(spec.pivot, str))
    names = [spec.chosen] if spec.chosen else spec.values
    columns = [_Column(name, at) for name in names for at in at_values if None not in at]
    compared = [*_compare(cells, spec, shared)]
    rows = _rows_of(cells, compared, spec)
    ordered = _order_rows(view, spec, cells, rows, by_method_first=by_method_first)
    best = find_best(cells, spec, lambda place: (place.block, place.at), shared)

    titles = Titles(view.runs)
    stub = ["method", *row_keys] if by_method_first else [*row_keys, "method"]
    lines = []
    bold = set()
    for r, (block, label) in enumerate(ordered):
        settings = dict(zip(row_keys, map(titles.cell, row_keys, block), strict=True))
        results = [rows[block, label].get(column, "") for column in columns]
        lines.append([*(settings.get(key, label) for key in stub), *results])
        for i, (name, at) in enumerate(columns, len(stub)):
            if (_Place(block, label, at), name) in best:
                bold.add((r, i))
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
        blocks=0 if by_method_first else len(row_keys),
        notes=[*_note_on_settings(view, cells, spec, shared, own)],
        headline=verdict_of(view, cells, spec, shared),
        warnings=[*_warn_of_unpaired(compared, spec)],
    )


class _Headings(NamedTuple):
    """The heading of a column on one line, and in two parts."""

    whole: str
    group: str
    short: str


def _headings(spec: TableSpec, column: _Column, titles: Titles) -> _Headings:
    """Name a column. The last setting of the pivot stands below a heading with all the rest."""
    label = setting(column.name).label if spec.chosen else METRICS[column.name].label
    if not column.at:
        return _Headings(label, "", label)
    *outer, short = map(titles.equation, as_list(spec.pivot), column.at)
    above = [label, *outer] if len(spec.values) > 1 else outer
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
    cells: Mapping[_Place, Configuration], spec: TableSpec, shared: Sequence[str]
) -> Iterator[_Compared]:
    """Compare the methods of `spec.difference`, where their runs make a pair."""
    methods = methods_of(cells)
    named = [*as_list(spec.rows), *as_list(spec.pivot)]
    for (method, baseline), pairs in asked_pairs(cells, spec, shared).items():
        first, second = methods.get(method, {}), methods.get(baseline, {})
        # A difference stands where the method is, except in settings that only the baseline has.
        of_baseline = [
            _hold_on(key, second.values()) > _hold_on(key, first.values())
            for key in (*shared, *named)
        ]
        name = differences.csv_suffix(spec, method, baseline)
        for a, b in pairs:
            sides = zip(a.block + a.at, b.block + b.at, of_baseline, strict=True)
            values = tuple(other if is_others else own for own, other, is_others in sides)
            label = name + a.label.removeprefix(method) + b.label.removeprefix(baseline)
            by_metric = {
                metric: differences.difference_of(cells[a].stats[metric], cells[b].stats[metric])
                for metric in spec.values
            }
            place = _Place(values[: len(a.block)], label, values[len(a.block) :])
            names = (_renamed(spec, a.label, method), _renamed(spec, b.label, baseline))
            yield _Compared((method, baseline), names, place, by_metric)


def _renamed(spec: TableSpec, label: str, method: str) -> str:
    """Apply `rename` to the label of a row, which may extend that of its method."""
    return spec.rename.get(label, spec.rename.get(method, method) + label.removeprefix(method))


def _hold_on(key: str, runs: Collection[PlannedRun]) -> int:
    """Return 2 if a method varies a setting, 1 if it has one value, and 0 if it has none."""
    return 0 if is_open(runs, key) else 1 + varies(runs, key, apart_from=["nodes"])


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
            row[_Column(spec.chosen, at)] = "none" if chosen is None else chosen
    labels = {place.label for place in cells}
    for _, names, (block, suffix, at), by_metric in compared:
        for metric, cell in by_metric.items():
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
    *,
    by_method_first: bool,
) -> list[tuple[Values, str]]:
    """Sort the rows by block and method. Differences follow the last method that they compare."""
    method_of = {place.label: cell.runs[0].method for place, cell in cells.items()}
    methods = view.suite.style(spec).sorted(dict.fromkeys(method_of.values()))
    after = max((i for i, method in enumerate(methods) if method in spec.compared), default=0)
    ordered = in_order((block for block, _ in rows), alphabetical=by_method_first)
    blocks = {at: i for i, at in enumerate(ordered) if not (by_method_first and None in at)}

    def rank(row: tuple[Values, str]) -> tuple[Any, ...]:
        block, label = row
        method = methods.index(method_of[label]) if label in method_of else after + 0.5
        return (method, blocks[block]) if by_method_first else (blocks[block], method)

    return sorted((row for row in rows if row[0] in blocks), key=rank)


def _note_on_settings(
    view: Results,
    cells: Mapping[_Place, Configuration],
    spec: TableSpec,
    shared: Sequence[str],
    own: Sequence[str],
) -> Sequence[Note]:
    """Name the settings in which compared cells differ, unless their rows or columns do."""
    in_layout = [*shared, *own, *(key for _, key in spec.named("setting"))]
    varied_by = {key: methods_that_vary(view.runs, key) for key in in_layout}

    def is_shown(method: str, key: str) -> bool:
        # A method with one value is also compared in blocks and columns in which it has no cell.
        related = (name for name in in_layout if is_part(key, name) or is_part(name, key))
        return key == spec.chosen or any(method in varied_by[name] for name in related)

    pairs = ((a.runs[0], b.runs[0]) for a, b in compared_cells(cells, spec, shared))
    return note_on_settings(view.runs, pairs, is_shown, spec.rename)


def _warn_of_unpaired(compared: Sequence[_Compared], spec: TableSpec) -> Iterator[Note]:
    """Yield a warning for each pair of `spec.difference` that is never compared."""
    for method, baseline in spec.pairs:
        if all(each.pair != (method, baseline) for each in compared):
            advice = (
                f"There is no difference between {in_prose(method)} and {in_prose(baseline)}, "
                f"since they have {NO_PAIR} that also agree in the table's rows and columns: give "
                "them common settings, or remove difference."
            )
            yield Note(advice, Audience.AUTHOR)
