"""Collects all curves of a suite, among which the reader of its page chooses."""

from __future__ import annotations

from collections.abc import Container, Hashable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from teleport_bench.core.metrics import AXIS_LABELS, METRICS, NOT_EVALUATED
from teleport_bench.report.chart import Axis, Line
from teleport_bench.report.items import figures
from teleport_bench.report.items.panels import ignores, lines_of
from teleport_bench.report.layout import Titles, in_order, unnamed_axes, with_written_lengths
from teleport_bench.report.results import ReportedRun, Results, chosen_value, grouped
from teleport_bench.report.style import Style, alternatives
from teleport_bench.report.table import heading_of
from teleport_bench.suite.effects import condition_of
from teleport_bench.suite.items import FigureSpec, Item
from teleport_bench.suite.roles import GRAPH, Role, overlaps
from teleport_bench.suite.settings import RECORDED

ANCHOR = "any.curve"  # no item of a suite has a dot in its name; figures.js knows both of these
EACH = "*"  # the choice of a panel for each value of a setting
IN_PERCENT = ("test_accuracy", "validation_accuracy")  # how the names of such metrics begin


class Setting(NamedTuple):
    """A setting that the suite sweeps."""

    label: str
    titles: Sequence[str]
    """The titles of its values, in their order."""
    phrases: Sequence[str]
    """The same for the title of a panel, such as "n = 8"."""


class Curves(NamedTuple):
    """The curves of one method at one value of each setting."""

    method: str
    at: Sequence[int | None]
    """The index of its value of each setting; None if it stands beside all values."""
    lines: Mapping[str, Line]
    """Its line in each metric; none unless all of its seeds have finished."""
    notes: Sequence[str] = ()
    """Why it has no lines."""
    seed_group: Hashable = None
    """That of its runs."""
    phrases: Sequence[str] = ()
    """For each setting, its own value as in "k = 16" if it stands beside all values; else ""."""


class Explorer(NamedTuple):
    """All curves of a suite."""

    curves: Sequence[Curves]
    settings: Mapping[str, Setting]
    metrics: Mapping[str, Axis]
    """The y axis of each metric, beginning with the one that is shown first."""
    axes: Mapping[str, Axis]
    legend: Mapping[str, Style]
    legend_title: str
    initial: Sequence[int] = ()
    """The index of the value of each setting that is shown first."""


def explorer_of(results: Results, main: Item | None = None) -> Explorer | None:
    """Collect the curves of a suite; None if no run has enough evaluations to form one.

    It opens with a case of the item `main`, which has the suite's answer.
    """
    results = _without_unshown_runs(results)
    lengths = (len(run.curves.get("rounds", ())) for run in results.runs if run.final)
    specs = {name: _figure_of(name) for name in _metrics(results)}
    if max(lengths, default=0) < figures.MIN_CURVE or not specs:
        return None
    first = next(iter(specs.values()))
    look = results.suite.style()
    view = with_written_lengths(results.view(first, [*AXIS_LABELS]))
    values = {key: _values(view.reported, key) for key in unnamed_axes(view.runs)}
    keys = [key for key in values if values[key]]
    titles = Titles(view.runs)
    sweeping = {
        key: {run.spec.algorithm["name"] for run in view.reported if run.planned.varies(key)}
        for key in keys
    }
    curves = []
    for group, runs in grouped(view.reported, lambda run: run.seed_group).items():
        label = runs[0].label
        points = {name: figures.points(runs, spec, look.spread) for name, spec in specs.items()}
        lines = {name: figures.curve_of(label, of, "rounds") for name, of in points.items() if of}
        at = [_place(runs, key, values[key], sweeping[key]) for key in keys]
        phrases = [
            "" if place is not None or value is None else titles.phrase(key, value)
            for key, place in zip(keys, at, strict=True)
            for value in [_used_value(runs, key)]
        ]
        notes = [] if lines else figures.explain_gaps(runs, first)
        curves.append(Curves(label, at, lines, notes, group, phrases))

    settings = {
        key: Setting(
            heading_of(key, values[key]),
            [titles.of(key, value) for value in values[key]],
            [titles.phrase(key, value) for value in values[key]],
        )
        for key in keys
    }
    metrics = {
        name: Axis(spec.label_of_y, METRICS[name].log)
        for name, spec in specs.items()
        if any(name in each.lines for each in curves)
    }
    if not metrics:
        return None
    axes = figures.cost_axes(view, [[line for each in curves for line in each.lines.values()]], {})
    legend = told_apart({name: style for name, (style, _) in lines_of(view, first).items()})
    initial = _first_place(curves, view.reported, main)
    title = figures.legend_title(view, look)
    return Explorer(curves, settings, metrics, axes, legend, title, initial)


def _without_unshown_runs(results: Results) -> Results:
    """Keep the runs that the items of a suite with `runs_from` show, since it may borrow many."""
    spec = results.suite.spec
    if not (spec.runs_from and spec.items):
        return results
    shown = {run for item in spec.items for run in item.select(results.runs)}
    return replace(results, runs=[run for run in results.runs if run in shown])


def _place(
    runs: Sequence[ReportedRun], key: str, values: Sequence[Any], sweeping: Container[str]
) -> int | None:
    """Return the index of the value at which the seeds of a configuration stand; None for all.

    A baseline stands beside all values of a setting that only other algorithms are `sweeping`. A
    method of such an algorithm stands at its own value, even if that is fixed or tuned.
    """
    value = _value(runs[0], key)
    if value is None and runs[0].spec.algorithm["name"] in sweeping:
        value = _used_value(runs, key)
    return values.index(value) if value in values else None


def _used_value(runs: Sequence[ReportedRun], key: str) -> Any:
    """Return the value of a setting in some seeds; None if their method does not use it."""
    is_unused = ignores(runs[0], key) or runs[0].planned.role_of(key) is Role.UNUSED
    return None if is_unused else chosen_value(runs, key)


def _first_place(
    curves: Sequence[Curves], runs: Sequence[ReportedRun], main: Item | None
) -> list[int]:
    """Choose the values with the most curves of the main item, and then with the most in all.

    Runs that two methods share, as with k = n, only count once: one curve would hide the other.
    """
    ids: dict[Hashable, str] = {run.seed_group: run.id for run in runs}
    preferred = {run.seed_group for run in (main.select(runs) if main else runs)}

    def count_curves(place: Sequence[int]) -> list[int]:
        shown = {
            each.seed_group
            for each in curves
            if each.lines and all(at in (None, i) for at, i in zip(each.at, place, strict=True))
        }
        return [len({ids[group] for group in groups}) for groups in (shown & preferred, shown)]

    places = dict.fromkeys(tuple(at or 0 for at in each.at) for each in curves)
    return [*max(places, key=count_curves)]


def told_apart(styles: Mapping[str, Style]) -> dict[str, Style]:
    """Give other dashes to lines that look alike, since only the explorer shows them together."""
    distinct: dict[str, Style] = {}
    for name, style in styles.items():
        taken = {each.dashes for each in distinct.values() if each.colour == style.colour}
        distinct[name] = next(each for each in alternatives(style) if each.dashes not in taken)
    return distinct


def _metrics(results: Results) -> list[str]:
    """List the metrics that records have curves of, beginning with those that the suite shows."""
    recorded = {name for run in results.runs for name in run.curves}
    named = [name for item in results.suite.spec.items for _, name in item.named("metric")]
    return [
        name
        for name in dict.fromkeys([*named, *sorted(recorded)])
        if name in recorded and name in METRICS and name not in (*AXIS_LABELS, *NOT_EVALUATED)
    ]


def _figure_of(metric: str) -> FigureSpec:
    return FigureSpec(name="explorer", y=metric, scale=100 if metric.startswith(IN_PERCENT) else 1)


def _values(runs: Sequence[ReportedRun], key: str) -> list[Any]:
    """List the values of a setting, in the order of the panels of a figure."""
    ordered = in_order((_value(run, key),) for run in runs)
    return [value for (value,) in ordered if value is not None]


def _value(run: ReportedRun, key: str) -> Any:
    """Return a run's value of a setting; None if it is compared with the runs of all values."""
    is_shared = overlaps(key, [GRAPH]) or condition_of(RECORDED.get(key, key))
    if ignores(run, key) or not (is_shared or run.planned.varies(key)):
        return None
    return run.value(key)
