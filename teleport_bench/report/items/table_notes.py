"""The title of a suite's table, and the notes that say what its cells mean."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from teleport_bench.core.metrics import METRICS, setting
from teleport_bench.report.items import differences
from teleport_bench.report.items.best_baselines import name_of
from teleport_bench.report.limits import limits_of
from teleport_bench.report.notes import Audience, Legend, Note
from teleport_bench.report.results import Results, grouped
from teleport_bench.report.table import Cell, Stat, Table, label_of, listed, unit_of
from teleport_bench.suite.checks import TUNED_SETTINGS
from teleport_bench.suite.comparisons import Pair
from teleport_bench.suite.items import TableSpec, of_metric

CENSORED = Legend("Not reached: some runs ended before the target, so the mean is a lower bound.")
MARKED = Legend("* marks the form of a method with the best tuning score.")
BOLD = Legend("The best mean of each comparison is bold.", Audience.PAGE | Audience.PAPER)


def with_notes(table: Table, view: Results, spec: TableSpec) -> Table:
    """Give a table its title, its legend, and the notes on what limits its result."""
    # Only a pivot of one metric has headings that do not name it.
    is_named = not spec.pivot or len(spec.values) > 1
    labels = {run.method for run in view.runs}
    pairs = [(name_of(a, spec, labels), name_of(b, spec, labels)) for a, b in spec.pairs]
    cells = (cell for row in table.rows for cell in row)
    in_columns = {cell.metric for cell in cells if isinstance(cell, Stat)}
    metrics = [name for name in spec.values if name in in_columns] or spec.values
    title, *legend = _title_and_legend(table, spec, metrics, pairs, is_named=is_named)
    notes = [*legend, *table.notes]
    if table.csv_only:
        text = f"The CSV file and the table {TUNED_SETTINGS} have the other tuned settings."
        notes.append(Note(text, Audience.TERMINAL | Audience.PAGE))
    notes += [*limits_of(view, spec.rename), *table.warnings]
    legends = {
        label_of(name, of_metric(spec.scale, name, 1.0)): _title_and_legend(
            table, spec, [name], pairs, is_named=False
        )
        for name in (metrics if spec.pivot and len(spec.values) > 1 else ())
    }
    return replace(table, caption=title, notes=notes, legends=legends)


def _title_and_legend(
    table: Table, spec: TableSpec, metrics: Sequence[str], pairs: Sequence[Pair], *, is_named: bool
) -> list[str]:
    """Say what the columns of some metrics show, whose headings may have named them."""
    if spec.chosen and not metrics:
        what = f"The choice of tuning: {setting(spec.chosen).label}"
        return [spec.caption, Legend(f"{what}.")] if spec.caption else [what]
    columns = sorted({i for row in table.rows for i, c in enumerate(row) if _shows(c, metrics)})
    cells = [row[i] for row in table.rows for i in columns]
    stats = [cell for cell in cells if isinstance(cell, Stat)]
    counts = sorted(len(stat.by_seed) for stat in stats) or [0]
    # "5" if all cells have five seeds, and "3 to 5" otherwise.
    n = " to ".join(map(str, dict.fromkeys([counts[0], counts[-1]])))
    spread = f"mean ± sample standard deviation over {n} seeds" if n != "1" else "one seed"
    is_exact = bool(stats) and all(stat.is_exact and not stat.summary.std for stat in stats)
    if is_exact:
        spread = f"the same for all {n} seeds"

    says_percent = re.search(r"(?i)per ?cent|\(%\)|\bin %", spec.caption)
    scales = {name: of_metric(spec.scale, name, 1.0) for name in metrics}
    scales = {name: 1.0 if says_percent and s == 100 else s for name, s in scales.items()}
    what = _as_title("; ".join(_with_unit(name, scales[name]) for name in metrics))
    is_in_caption = len(spec.values) == 1 and _mentions(spec.caption, metrics[0])
    legend: list[str] = [Legend(f"{spread.capitalize()}.")]
    if spec.caption and (is_named or is_in_caption):
        headings = {name: _headings_of(table, name) for name in metrics}
        legend += _notes_on_scales(scales, headings)
    elif spec.caption:
        link = "" if is_exact else "with " if n == "1" else "as "
        legend = [Legend(f"{what}, {link}{spread}.")]
    if any(stat.summary.censored for stat in stats):
        legend.append(CENSORED)
    if any(i in columns for _, i in table.bold):
        legend.append(BOLD)
    if table.marked:
        legend.append(MARKED)
    return [spec.caption or what, *legend, *differences.explain(cells, pairs, counts[-1])]


def _headings_of(table: Table, metric: str) -> list[str]:
    """Return the headings of the columns that show a metric."""
    shown = {i for row in table.rows for i, cell in enumerate(row) if _shows(cell, [metric])}
    return [table.columns[i] for i in shown]


def _shows(cell: Cell, metrics: Sequence[str]) -> bool:
    return isinstance(cell, Stat) and cell.metric in metrics


def _mentions(caption: str, metric: str) -> bool:
    """Tell whether a caption has the main words of a metric's label, such as "test accuracy"."""
    words = METRICS[metric].label.partition(", ")[0]
    return bool(re.search(rf"(?<!\w){re.escape(words)}(?!\w)", caption, re.IGNORECASE))


def _is_percent(metric: str, scale: float) -> bool:
    return scale == 100 and not METRICS[metric].log


def _with_unit(metric: str, scale: float) -> str:
    if unit_of(metric, scale):
        return label_of(metric, scale)
    unit = " (%)" if _is_percent(metric, scale) else f" (times {scale:g})" if scale != 1 else ""
    return METRICS[metric].label + unit


def _notes_on_scales(
    scales: Mapping[str, float], headings: Mapping[str, Sequence[str]]
) -> Iterator[Legend]:
    """Yield a note for each factor on the values of some metrics, unless their headings have it."""

    def how(name: str) -> str:
        scale = scales[name]
        if unit := unit_of(name, scale):
            return f"in {unit}"
        return "in percent" if _is_percent(name, scale) else f"multiplied by {scale:g}"

    def is_in_headings(name: str) -> bool:
        sign = "%" if _is_percent(name, scales[name]) else unit_of(name, scales[name])
        return bool(sign) and all(sign in heading for heading in headings[name])

    unsaid = (name for name in scales if scales[name] != 1 and not is_in_headings(name))
    for words, names in grouped(unsaid, how).items():
        labels = [METRICS[name].label for name in names]
        which = "" if len(names) == len(scales) else f" of {listed(labels, len(labels))}"
        yield Legend(f"Values{which} are {words}.")


def _as_title(labels: str) -> str:
    """Begin the labels of metrics with a capital, or with a word if a formula comes first."""
    if re.match(r"[kMGT]B ", labels):
        return labels
    begins_with_word = re.match(r"[^\W\d_]{3,}\b(?!\()", labels)
    return labels[0].upper() + labels[1:] if begins_with_word else f"Final {labels}"
