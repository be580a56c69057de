"""The figures of a suite: curves over an axis, or final values against a setting or a cost."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np

from teleport_bench.conditions.network import is_in_seconds
from teleport_bench.core.metrics import AXIS_LABELS, METRICS, TO_TARGET
from teleport_bench.report.chart import LABEL_MARGIN, MARGIN, Axis, Chart, Line, Panel, limits_of
from teleport_bench.report.chart_drawing import draw_chart
from teleport_bench.report.csv_files import to_csv
from teleport_bench.report.drawing import Content, Drawing
from teleport_bench.report.items.figure_axes import cost_axis, cropped, metric_axis, setting_axis
from teleport_bench.report.items.panels import Layout, arrange, lines_of, runs_at
from teleport_bench.report.layout import Titles
from teleport_bench.report.results import ReportedRun, Results, grouped
from teleport_bench.report.statistics import Result, summarise, t_interval
from teleport_bench.report.table import equation
from teleport_bench.suite.items import FigureSpec, as_list
from teleport_bench.suite.roles import Role
from teleport_bench.suite.settings import order, show
from teleport_bench.suite.styles import StyleSpec

MIN_CURVE = 3  # with fewer evaluations, only the final values are drawn
MAX_NOTES = 12  # lines of text that fit into a panel
Point = dict[str, Any]  # the point of a method at one x, as a row of the figure's CSV file
NOT_IN_CSV = ("axes", "panel", "text")  # the parts of a point that are no columns of that file
PointsByLine = dict[str, list[Point]]  # those of one panel, by the name of their line


def content(results: Results, spec: FigureSpec) -> Content:
    """Return the figure of a `[[figure]]`."""
    return Content(draw=lambda: draw(results, spec))


def draw(results: Results, spec: FigureSpec) -> Drawing:
    """Draw one figure of a suite.

    Args:
        results: The results of the suite.
        spec: The figure's entry in the suite.

    Returns:
        A figure with the panels and lines that `arrange` gives it.
    """
    look = results.suite.style(spec)
    layout = arrange(results, spec)
    by_panel = []
    all_points: list[Point] = []
    in_csv: list[Point] = []  # which has a reference line of several panels only once
    drawn: set[ReportedRun] = set()
    for i, panel in enumerate(layout.panels):
        runs = runs_at(layout.view.runs, panel.at)
        by_label = {run.label: run for run in runs}
        by_panel.append(points(runs, spec, look.spread))
        for point in by_panel[-1]:
            run = by_label[point["method"]]
            all_points.append({key: run.value(key) for key in layout.keys} | point | {"panel": i})
            if run not in drawn:
                in_csv.append(all_points[-1])
        drawn.update(by_label.values())
    chart = _describe(layout, spec, look, by_panel)
    forms = draw_chart(spec.name, chart, look, results.suite.note) | {"csv": _csv(in_csv)}
    return Drawing(spec.name, spec.caption or spec.name, forms, spec, all_points, chart)


def _describe(
    layout: Layout, spec: FigureSpec, look: StyleSpec, by_panel: Sequence[Sequence[Point]]
) -> Chart:
    """Describe a figure, given the points of each of its panels."""
    view = layout.view
    styled = lines_of(view, spec)
    name_of = {label: name for name, (_, labels) in styled.items() for label in labels}
    by_line = []
    for of_panel in by_panel:
        groups = grouped(of_panel, lambda point: name_of[point["method"]])
        by_line.append({name: groups[name] for name in styled if name in groups})
    legend = {name: style for name, (style, _) in styled.items()}
    chart = Chart("curves", [], legend, legend_title(view, look), layout.n_columns, spec.x)
    lengths = (len(curve) for curves in by_line for curve in curves.values())
    lacks_curves = not spec.points and max(lengths, default=0) < MIN_CURVE

    if not spec.curve:
        chart = replace(chart, kind="finals")
        lines, x_axes = _against_setting(layout, spec, look, by_line, name_of)
    elif lacks_curves and all(len({of[-1][spec.x] for of in at.values()}) < 2 for at in by_line):
        chart = replace(chart, kind="points")
        lines, x_axes = _side_by_side(spec, [*legend], by_line)
    else:
        if spec.points:
            chart = replace(chart, kind="points", frontier=METRICS[spec.y].sign)
        elif lacks_curves:
            chart = replace(chart, kind="points")
            by_line = [{name: of[-1:] for name, of in each.items()} for each in by_line]
        lines = [[curve_of(name, of, spec.x) for name, of in each.items()] for each in by_line]
        axes = cost_axes(view, lines, spec.network)
        own = axes.get(spec.x) or Axis(view.axis_label(spec.x, spec.network))
        own = replace(own, log=look.xscale == "log") if look.xscale else own
        own = own if spec.xlabel is None else replace(own, label=spec.xlabel)
        chart = replace(chart, other_axes=axes | {spec.x: own})
        x_axes = _fitted_to_curves(own, layout, lines, LABEL_MARGIN if spec.points else MARGIN)
    if spec.xlabel is not None:
        x_axes = [replace(axis, label=spec.xlabel) for axis in x_axes]
    x_axes = [cropped(axis, look.xlim) for axis in x_axes]
    return replace(chart, panels=_panels(layout, spec, lines, x_axes))


def _panels(
    layout: Layout, spec: FigureSpec, lines: Sequence[Sequence[Line]], x_axes: Sequence[Axis]
) -> list[Panel]:
    """Complete the panels with their y axes, titles, notes and targets."""
    runs = [runs_at(layout.view.runs, panel.at) for panel in layout.panels]
    notes = [explain_gaps(of_panel, spec) for of_panel in runs]
    goals = [[spec.scale * v for v in targets(of, spec)] if spec.curve else [] for of in runs]
    y_axes = {}
    for group, members in grouped(range(len(runs)), lambda i: layout.panels[i].y_axis).items():
        axis = metric_axis(
            spec,
            [lines[i] for i in members],
            x_axes[group],
            [value for i in members for value in goals[i]],
            has_notes=any(notes[i] for i in members),
        )
        y_axes[group] = replace(axis, group=group)
    return [
        Panel(x, y_axes[at.y_axis], lines[i], at.column_title, at.row_title, notes[i], goals[i])
        for i, (x, at) in enumerate(zip(x_axes, layout.panels, strict=True))
    ]


def line_of(name: str, x: Sequence[float], of_line: Sequence[Point]) -> Line:
    """Return the line through some points, which stand at these x."""
    low = [point.get("low", point["min"]) for point in of_line]
    high = [point.get("high", point["max"]) for point in of_line]
    return Line(name, x, [*map(height, of_line)], low, high)


def curve_of(name: str, of_line: Sequence[Point], x: str) -> Line:
    """Return the line through the points of a curve, with its x on all of its axes."""
    known = [axis for axis in AXIS_LABELS if all(axis in point["axes"] for point in of_line)]
    other_x = {axis: [point["axes"][axis] for point in of_line] for axis in known}
    line = replace(line_of(name, [point[x] for point in of_line], of_line), other_x=other_x)
    if texts := [point["text"] for point in of_line if "text" in point]:
        return replace(line, texts=texts, breaks=[*range(1, len(texts))])
    return line


def cost_axes(
    view: Results, panels: Sequence[Sequence[Line]], network: Mapping[str, Any]
) -> dict[str, Axis]:
    """Return the axes that any of the curves have, by name, without their ranges."""
    seconds = is_in_seconds(view.network(network))
    axes = {}
    for name in AXIS_LABELS:
        ends = [[x for line in of for x in _ends(line, name)] for of in panels]
        if any(ends):
            axes[name] = cost_axis(name, view.axis_label(name, network), ends, seconds=seconds)
    return axes


def _ends(line: Line, axis: str) -> Sequence[float]:
    """Return where the runs of a line end on an axis: at each labelled point, or at its last."""
    return line.other_x.get(axis, ())[0 if line.texts else -1 :]


def _fitted_to_curves(
    axis: Axis, layout: Layout, lines: Sequence[Sequence[Line]], margin: float
) -> list[Axis]:
    """Give each panel an x axis with the range of its curves."""
    # Curves only share their x axis within a column: other numbers of nodes send other bytes.
    is_shared = layout.n_columns and _rows_are_equally_long(layout)
    groups = [i % layout.n_columns if is_shared else i for i in range(len(lines))]
    axes = {}
    for group, members in grouped(range(len(lines)), groups.__getitem__).items():
        values = (x for i in members for line in lines[i] for x in line.x)
        axes[group] = replace(
            axis, limits=limits_of(values, log=axis.log, margin=margin), group=group
        )
    return [axes[group] for group in groups]


def _against_setting(
    layout: Layout,
    spec: FigureSpec,
    look: StyleSpec,
    by_line: Sequence[PointsByLine],
    name_of: Mapping[str, str],
) -> tuple[list[list[Line]], list[Axis]]:
    """Return the lines and the x axis of each panel, for final values against a setting."""
    view = layout.view
    values = sorted({x for _, x in _on_x_axis(view.runs, spec)}, key=order)
    # Other panels may make the axis categorical, although one only has numbers.
    names = {value: i for i, value in enumerate(values) if isinstance(value, str)}
    lines: list[list[Line]] = []
    for panel, of_panel in zip(layout.panels, by_line, strict=True):
        runs = grouped(runs_at(view.runs, panel.at), lambda run: name_of.get(run.label))
        lines.append([])
        for name, unsorted in of_panel.items():
            of_line = sorted(unsorted, key=lambda point: order(point[spec.x]))
            at = [point[spec.x] for point in of_line]
            line = line_of(name, [names[show(x)] if names else x for x in at], of_line)
            lines[-1].append(replace(line, breaks=breaks(at, runs[name], spec)))
    return lines, [setting_axis(spec.x, values, Titles(view.runs), look)] * len(lines)


def _side_by_side(
    spec: FigureSpec, names: Sequence[str], by_line: Sequence[PointsByLine]
) -> tuple[list[list[Line]], list[Axis]]:
    """Return the lines and the x axis of each panel, for final values at one and the same x."""
    lines = []
    axes = []
    for i, curves in enumerate(by_line):
        lines.append([line_of(name, [names.index(name)], of[-1:]) for name, of in curves.items()])
        ends = {curve[-1][spec.x] for curve in curves.values()}
        after = f"after {show(ends.pop())} {spec.x}" if ends else "at the end of the runs"
        axes.append(Axis(after, limits=(-0.7, len(names) - 0.3), ticks={}, group=i))
    return lines, axes


def _rows_are_equally_long(layout: Layout) -> bool:
    """Tell whether all panels of a column have the same rounds or budgets in the suite."""
    lengths = [
        frozenset(run.written.get("rounds") for run in runs_at(layout.view.runs, panel.at))
        for panel in layout.panels
    ]
    columns = (lengths[i :: layout.n_columns] for i in range(layout.n_columns))
    return all(len({*filter(None, column)}) <= 1 for column in columns)


def points(runs: Sequence[ReportedRun], spec: FigureSpec, spread: str = "range") -> list[Point]:
    """Compute the points of a panel.

    Args:
        runs: The runs of the panel. A configuration is left out unless all of its seeds finished.
        spec: The figure's entry in the suite.
        spread: How the variation between seeds is shown: "range", "sd", "interval" or "none".

    Returns:
        A dict for each method and x, with the "mean", "min" and "max" over the seeds, or a lower
        "bound" if runs missed their target. "low" and "high" are the ends of the spread, unless
        that is the range. "axes" has x on every axis that a reader of the page can switch to.
        With `spec.points` there is one for each configuration, with these settings and its "text".
    """
    if spec.points:
        return [*_final_points(runs, spec, spread)]
    # By method and x: the position on all axes, and the result of each seed.
    samples: dict[tuple[str, Any], tuple[dict[str, Any], list[Result]]] = {}
    if spec.curve:
        for cell in _finished_cells(runs):
            if any(_lacks(run, spec.y) or not _has_axis(run, spec.x) for run in cell):
                continue
            for at, values in _evaluations(cell, spec.y, hold=spec.ended == "hold"):
                _, results = samples.setdefault((cell[0].label, at[spec.x]), (at, []))
                results += map(Result, values)
    else:
        for run, x in _on_x_axis(runs, spec):
            _, results = samples.setdefault((run.label, x), ({spec.x: x}, []))
            results.append(run.result(spec.y))
    return [
        {"method": label, spec.x: x, "axes": axes}
        | _scaled(_summarise_seeds(results, spec, spread), spec.scale)
        for (label, x), (axes, results) in samples.items()
        if not any(math.isnan(result.value) for result in results)
    ]


def _final_points(runs: Sequence[ReportedRun], spec: FigureSpec, spread: str) -> Iterator[Point]:
    """Yield the final value of each configuration, at the mean cost of its seeds."""
    keys = as_list(spec.points)
    titles = Titles(runs)
    for cell in _finished_cells(runs):
        results = [run.result(spec.y) for run in cell]
        axes = {
            name: math.fsum(run.curves[name][-1] for run in cell) / len(cell)
            for name in AXIS_LABELS
            if all(name in run.curves for run in cell)
        }
        if spec.x not in axes or any(math.isnan(result.value) for result in results):
            continue
        # A method with its own graph, or without a choice of k, has one point that needs no label.
        used = [key for key in keys if cell[0].planned.role_of(key) is not Role.UNUSED]
        # Tuning may have chosen another value for each seed.
        phrases = (titles.phrase(key, run.value(key)) for key in used for run in cell)
        point = {"method": cell[0].label} | {key: cell[0].value(key) for key in keys}
        point |= {spec.x: axes[spec.x], "axes": axes, "text": ", ".join(dict.fromkeys(phrases))}
        yield point | _scaled(_summarise_seeds(results, spec, spread), spec.scale)


def _finished_cells(runs: Sequence[ReportedRun]) -> list[list[ReportedRun]]:
    """Return the seeds of each configuration if all have finished; a note names the others."""
    cells = grouped(runs, lambda run: run.seed_group).values()
    return [cell for cell in cells if all(run.status == "finished" for run in cell)]


def _on_x_axis(runs: Sequence[ReportedRun], spec: FigureSpec) -> list[tuple[ReportedRun, Any]]:
    """Return the runs that are drawn against a setting, each with its x."""
    placed = [(run, run.value(spec.x)) for cell in _finished_cells(runs) for run in cell]
    if any(isinstance(x, str | bool) for _, x in placed):  # a categorical axis
        return sorted(((run, show(x)) for run, x in placed), key=lambda pair: order(pair[1]))
    return placed


def _lacks(run: ReportedRun, metric: str) -> bool:
    """Whether a run finished without a metric, as the record of an earlier release may."""
    return run.status == "finished" and metric not in run.final


def _has_axis(run: ReportedRun, name: str) -> bool:
    """Whether a run's position on an axis is known."""
    return name in run.curves and not math.isnan(run.curves[name][-1])


def _evaluations(
    cell: Sequence[ReportedRun], metric: str, *, hold: bool
) -> Iterator[tuple[dict[str, float], list[float]]]:
    """Yield the points of a configuration's curve: the x position, and the metric of each seed.

    The position is a mean over seeds for each axis, since seeds may differ in bytes. The curve ends
    when the first seed reaches its target. With `hold` it goes on: that seed keeps its last value,
    and no longer counts for the position.
    """
    axes = [name for name in AXIS_LABELS if all(_has_axis(run, name) for run in cell)]
    # For each seed, the position in its curves of each round at which it was evaluated.
    index = [{t: i for i, t in enumerate(run.curves["rounds"])} for run in cell]
    if len({run.spec.rounds for run in cell}) > 1 or cell[0].spec.budget:
        index = _aligned_by_progress(cell)
    ends = [max(rounds) for rounds in index]
    for t in sorted({t for rounds in index for t in rounds}):
        present = (
            t in rounds or (hold and t > end) for rounds, end in zip(index, ends, strict=True)
        )
        if not all(present):
            continue
        # The position -1, the last value, stands in for a seed that has already stopped.
        seeds = [(run.curves, rounds.get(t, -1)) for run, rounds in zip(cell, index, strict=True)]
        running = [(curves, i) for curves, i in seeds if i >= 0]
        means = {
            name: math.fsum(curves[name][i] for curves, i in running) / len(running)
            for name in axes
        }
        yield means, [curves[metric][i] for curves, i in seeds]


def _aligned_by_progress(cell: Sequence[ReportedRun]) -> list[dict[float, int]]:
    """Match the evaluations of seeds for which one budget has paid different numbers of rounds.

    For each seed, it returns the position in its curves that is nearest to each of some common
    shares of the whole run. Shares beyond the end of a seed that stopped early are left out.
    """
    progress = []
    for run in cell:
        rounds = np.array(run.curves["rounds"])
        has_spent_budget = run.spec.budget and run.record and run.record.reached_at is None
        progress.append(rounds / (max(rounds[-1], 1) if has_spent_budget else run.spec.rounds))
    longest = max(shares[-1] for shares in progress)
    common = min((shares for shares in progress if shares[-1] == longest), key=len)
    return [
        {float(at): int(np.abs(shares - at).argmin()) for at in common if at <= shares[-1]}
        for shares in progress
    ]


def _summarise_seeds(seeds: Sequence[Result], spec: FigureSpec, spread: str) -> Point:
    """Summarise the results of the seeds. If some missed their target, give only a lower bound."""
    values = [seed.value for seed in seeds]
    summary = summarise(seeds)
    mean = summary.mean
    point: Point = {"mean": mean, "min": None, "max": None, "seeds": summary.n}
    if mean is not None:
        point |= {"min": min(values), "max": max(values)}
    if spec.y in TO_TARGET:
        point |= {"bound": summary.bound, "censored": summary.censored}
    if spread not in ("sd", "interval", "none"):
        return point  # the spread is the range
    if mean is None or spread == "none":
        return point | {"low": mean, "high": mean}

    if summary.std is None:  # a single seed
        half_width = 0.0
    elif spread == "sd":
        half_width = summary.std
    else:
        _, half_width = t_interval(values)
    return point | {"low": mean - half_width, "high": mean + half_width}


def _scaled(point: Point, scale: float) -> Point:
    """Multiply the y values of a point by the figure's `scale`."""
    names = ("mean", "min", "max", "low", "high", "bound") if scale != 1 else ()
    return point | {name: scale * point[name] for name in names if point.get(name) is not None}


def height(point: Mapping[str, Any]) -> float:
    """Return the y value of a point: the mean over seeds, or a lower bound if that is unknown."""
    return float(point["bound"] if point["mean"] is None else point["mean"])


def breaks(values: Sequence[Any], runs: Sequence[ReportedRun], spec: FigureSpec) -> list[int]:
    """Find where a line against a setting would cross a value that has no result.

    Args:
        values: The x of the line's points, ascending.
        runs: All runs of the line.
        spec: The figure's entry in the suite.

    Returns:
        The indices of the points that are not joined to the one before.
    """
    gaps = [run.value(spec.x) for run in runs if run.status != "finished"]
    if isinstance(values[0], str):  # a categorical axis also has its numbers as text
        gaps = [show(gap) for gap in gaps]
    return [
        i
        for i, (before, value) in enumerate(pairwise(values), start=1)
        if any(order(before) < order(gap) < order(value) for gap in gaps)
    ]


def targets(runs: Sequence[ReportedRun], spec: FigureSpec) -> list[float]:
    """Return the target values at which the runs stop, if they refer to the figure's metric."""
    stops = [run.spec.stop for run in runs]
    return sorted({stop.value for stop in stops if stop and stop.metric == spec.y})


def _csv(points: Sequence[Point]) -> bytes:
    names = [*dict.fromkeys(name for point in points for name in point if name not in NOT_IN_CSV)]
    return to_csv(names, ([point.get(name) for name in names] for point in points))


def explain_gaps(runs: Sequence[ReportedRun], spec: FigureSpec) -> list[str]:
    """Return the reasons why configurations have no line: `D-SGD, n = 8: 2 of 5 diverged`."""
    lines = []
    key = next(iter(as_list(spec.points)), "nodes" if spec.curve or spec.x == "seed" else spec.x)
    for cell in grouped(runs, lambda run: run.seed_group).values():
        where = f"{cell[0].label}, {equation(key, cell[0].value(key))}"
        counts = Counter(run.status for run in cell if run.status != "finished")
        counts.update("stored without this metric" for run in cell if _lacks(run, spec.y))
        if spec.curve:
            finished = (run for run in cell if run.status == "finished")
            counts.update("unknown on this axis" for run in finished if not _has_axis(run, spec.x))
        lines += [f"{where}: {c} of {len(cell)} {s}" for s, c in counts.items()]
    more = len(lines) - MAX_NOTES
    return [*lines[:MAX_NOTES], f"and {more} more"] if more > 1 else lines


SPREADS = {
    "range": "range from min to max",
    "sd": "standard deviation",
    "interval": "95 % interval of the mean",
}


def legend_title(results: Results, look: StyleSpec) -> str:
    """Say what the lines and their spread stand for."""
    seeds = max(Counter(run.seed_group for run in results.runs).values(), default=0)
    spread = f",\nand {SPREADS[look.spread]}" if look.spread in SPREADS else ""
    return f"mean of {seeds} seeds{spread}" if seeds > 1 else "one seed"
