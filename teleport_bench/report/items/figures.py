"""The figures of a suite: curves over an axis, or final values against a setting."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any

import numpy as np
from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.transforms import ScaledTranslation

from teleport_bench.conditions.network import is_in_seconds
from teleport_bench.core.metrics import AXIS_LABELS, METRICS, TO_TARGET, setting
from teleport_bench.report.csv_files import to_csv
from teleport_bench.report.drawing import Content, Drawing, add_warning, fixed_ticks, panels, render
from teleport_bench.report.items.panels import Layout, arrange, lines_of, runs_at
from teleport_bench.report.layout import Titles
from teleport_bench.report.results import ReportedRun, Results, grouped
from teleport_bench.report.statistics import Result, summarise, t_interval
from teleport_bench.report.style import Style
from teleport_bench.report.table import equation
from teleport_bench.suite.items import FigureSpec
from teleport_bench.suite.settings import order, show
from teleport_bench.suite.styles import StyleSpec

MIN_CURVE = 3  # with fewer evaluations, only the final values are drawn
FAR = 5  # an axis of costs is logarithmic if the curves' ends differ by more than this factor
MAX_NOTES = 12  # lines of text that fit into a panel
TARGET: dict[str, Any] = {"color": "#666666", "linewidth": 0.8, "linestyle": ":"}
Point = dict[str, Any]  # the point of a method at one x, as a row of the figure's CSV file
NOT_IN_CSV = ("axes", "panel")  # the parts of a point that only the page needs
Line = tuple[Style, list[Point]]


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
    view = layout.view
    options: dict[str, Any] = {"sharey": False}
    if layout.n_columns:
        # Curves only share their x axis within a column: other numbers of nodes send other bytes.
        of_curves = "col" if _rows_are_equally_long(layout) else "none"
        options |= {"columns": layout.n_columns, "sharex": of_curves if spec.curve else "all"}
    points: list[Point] = []
    in_csv: list[Point] = []  # which has a reference line of several panels only once
    drawn: set[ReportedRun] = set()
    with panels(spec.name, len(layout.panels), look, **options) as (figure, grid, n_columns):
        _share_y_axes(grid, layout, n_columns)
        if not (spec.curve or layout.n_columns):
            for ax in grid[1:]:  # wrapped panels all keep their numbers, unlike those of a grid
                ax.sharex(grid[0])
        for i, (ax, panel) in enumerate(zip(grid, layout.panels, strict=True)):
            runs = {run.label: run for run in runs_at(view.runs, panel.at)}
            for point in draw_panel(ax, view, spec, look, panel.at):
                run = runs[point["method"]]
                points.append({key: run.value(key) for key in layout.keys} | point | {"panel": i})
                if run not in drawn:
                    in_csv.append(points[-1])
            drawn.update(runs.values())
            # In a grid, only the top row has titles, and only the last column names the rows.
            if look.titles and (i < n_columns or not layout.n_columns):
                ax.set_title(panel.column_title)
            if look.titles and panel.row_title and i % n_columns == n_columns - 1:
                ax.text(1.02, 0.5, panel.row_title, rotation=270, va="center")
                ax.texts[-1].set(transform=ax.transAxes, parse_math=False)
        handles, title = _legend(view, spec, look)
        forms = render(figure, results.suite.note, look, handles, title) | {"csv": _csv(in_csv)}
        return Drawing(spec.name, spec.caption or spec.name, forms, spec, points)


def _rows_are_equally_long(layout: Layout) -> bool:
    """Tell whether all panels of a column have the same rounds or budgets in the suite."""
    lengths = [
        frozenset(run.written.get("rounds") for run in runs_at(layout.view.runs, panel.at))
        for panel in layout.panels
    ]
    columns = (lengths[i :: layout.n_columns] for i in range(layout.n_columns))
    return all(len({*filter(None, column)}) <= 1 for column in columns)


def _share_y_axes(grid: Sequence[Axes], layout: Layout, n_columns: int) -> None:
    """Give the panels of one problem one y axis, whose numbers neighbours do not repeat."""
    for i, (ax, panel) in enumerate(zip(grid, layout.panels, strict=True)):
        if panel.y_axis != i:
            ax.sharey(grid[panel.y_axis])
        if i % n_columns and panel.y_axis == layout.panels[i - 1].y_axis:
            ax.tick_params(axis="y", which="both", labelleft=False)
            ax.yaxis.get_offset_text().set_visible(False)


def draw_panel(
    ax: Axes, results: Results, spec: FigureSpec, look: StyleSpec, at: dict[Any, Any]
) -> list[Point]:
    """Draw one panel of a figure.

    Args:
        ax: The panel.
        results: The runs of the whole figure.
        spec: The figure's entry in the suite.
        look: The style of the figure.
        at: The settings, by name, that select the runs of this panel.

    Returns:
        The points that were drawn.
    """
    runs = runs_at(results.runs, at)
    panel_points = points(runs, spec, look.spread)
    by_method = grouped(panel_points, lambda point: str(point["method"]))
    styled = lines_of(results, spec).values()
    lines: list[Line] = [
        (style, [point for label in labels for point in by_method.get(label, ())])
        for style, labels in styled
    ]
    low, high = spec.ylim or (0, math.inf)
    spans_decade = low >= 0 and high >= 10 * low  # log ticks of less than that are hard to read
    # A logarithmic x axis does not show the start, where the consensus distance is 0.
    shown = [point for point in panel_points if look.xscale != "log" or point[spec.x]]
    lowest = [height(point) if point["min"] is None else point["min"] for point in shown]
    if METRICS[spec.y].log and shown and spans_decade and min(lowest) > 0:
        ax.set_yscale("log")

    if not spec.curve:
        runs_of_lines = [[run for run in runs if run.label in labels] for _, labels in styled]
        values = sorted({x for _, x in _on_x_axis(results.runs, spec)}, key=order)
        _draw_against_setting(ax, spec, lines, runs_of_lines, values)
        _scale_setting_axis(ax, spec, values, Titles(results.runs))
    elif max(map(len, by_method.values()), default=0) < MIN_CURVE:
        _draw_final_values(ax, spec, lines)
    else:
        draw_curves(ax, spec, lines)
        scale_cost_axis(ax, spec, look, [curve[-1][spec.x] for curve in by_method.values()])
        ax.set_xlabel(results.axis_label(spec.x, spec.network))
        if spec.x == "time" and is_in_seconds(results.network(spec.network)):
            ax.xaxis.set_major_formatter("{x:g}")
    if spec.curve:
        for value in targets(runs, spec):
            ax.axhline(spec.scale * value, zorder=1, **TARGET)

    chosen = {"xscale": look.xscale, "xlim": look.xlim, "ylim": spec.ylim}
    ax.set(**{name: value for name, value in chosen.items() if value})
    ax.set_ylabel(spec.label_of_y)
    if spec.xlabel is not None:
        ax.set_xlabel(spec.xlabel)
    if spec.y in TO_TARGET and panel_points:
        ax.yaxis.set_major_locator(ticker.LogLocator(subs=(1, 2, 5)))
        ax.yaxis.set_minor_locator(ticker.NullLocator())
        ax.yaxis.set_major_formatter("{x:,.0f}" if spec.scale >= 1 else "{x:g}")
    if gaps := explain_gaps(runs, spec):
        add_warning(ax, gaps)
        if not spec.curve:  # curves fill the whole range of their metric
            for sibling in ax.get_shared_y_axes().get_siblings(ax):
                sibling.set_ymargin(0.15)  # room for one note below the error bars
    return panel_points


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
    """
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


def _spread(point: Point) -> tuple[Any, Any]:
    return point.get("low", point["min"]), point.get("high", point["max"])


def draw_curves(ax: Axes, spec: FigureSpec, lines: Sequence[Line]) -> None:
    """Draw a line for each method, with a band for the spread over its seeds."""
    for style, curve in lines:
        if curve:
            x = [point[spec.x] for point in curve]
            ax.plot(x, [*map(height, curve)], markevery=0.2, markeredgewidth=0.75, **style.line)
            low, high = zip(*map(_spread, curve), strict=True)
            if low != high:
                ax.fill_between(x, low, high, color=style.colour, alpha=0.15, linewidth=0)


def _draw_final_values(ax: Axes, spec: FigureSpec, lines: Sequence[Line]) -> None:
    """Draw the last values side by side, for runs with too few evaluations to form a curve."""
    last = [(i, style, curve[-1]) for i, (style, curve) in enumerate(lines) if curve]
    for i, style, point in last:
        _draw_error_bar(ax, i, point, style)
    ends = {point[spec.x] for *_, point in last}
    after = f"after {show(ends.pop())} {spec.x}" if len(ends) == 1 else "at the end of the runs"
    ax.set(xlabel=after, xticks=[], xlim=(-0.7, len(lines) - 0.3))


def _draw_error_bar(ax: Axes, x: float, point: Point, style: Style) -> list[Any]:
    """Draw a mean with its spread, and return the artists."""
    y = point["mean"]
    low, high = _spread(point)
    # The mean of equal values may be rounded to just beyond them.
    bar = ax.errorbar([x], [y], [[max(y - low, 0)], [max(high - y, 0)]], capsize=2, **style.marks)
    return list(bar.get_children())


def _draw_against_setting(
    ax: Axes,
    spec: FigureSpec,
    lines: Sequence[Line],
    runs_of_lines: Sequence[Sequence[ReportedRun]],
    values: Sequence[Any],
) -> None:
    """Draw final values against a setting, with a line for each method and bars for the spread.

    `values` are those of all panels. Where runs missed their target, the bound is drawn as a hollow
    marker with an arrow up.
    """
    # Other panels may make the axis categorical, although this one only has numbers.
    names = {value: i for i, value in enumerate(values) if isinstance(value, str)}
    place = {
        point[spec.x]: names[show(point[spec.x])] if names else point[spec.x]
        for _, curve in lines
        for point in curve
    }
    drawn = []
    for (style, unsorted), runs in zip(lines, runs_of_lines, strict=True):
        if curve := sorted(unsorted, key=lambda p: order(p[spec.x])):
            path = np.array([(place[point[spec.x]], height(point)) for point in curve], float)
            gaps = breaks([point[spec.x] for point in curve], runs, spec)
            artists = ax.plot(*np.insert(path, gaps, math.nan, axis=0).T, **style.line)
            drawn.append((style, curve, artists))
    for i, (style, curve, artists) in enumerate(drawn):
        # Shift the lines sideways by a few points, so that no bar hides another.
        offset = (i - (len(drawn) - 1) / 2) * min(2.5, 20 / len(drawn))
        figure: Any = ax.figure
        shifted = ax.transData + ScaledTranslation(offset / 72, 0, figure.dpi_scale_trans)
        artists[0].set_marker("")  # each point gets its marker together with its bar
        for point in curve:
            x = place[point[spec.x]]
            y = height(point)
            if point["mean"] is not None:
                artists += _draw_error_bar(ax, x, point, style)
                continue
            look: dict[str, Any] = {"marker": style.marker, "color": style.colour}
            artists += ax.plot([x], [y], zorder=4, ls="none", markerfacecolor="white", **look)
            up = {"arrowstyle": "<-", "color": style.colour, "shrinkA": 0, "shrinkB": 3}
            ax.annotate("", (x, y), (0, 17), shifted, "offset points", arrowprops=up)
            ax.update_datalim([(0, 1.8 * y)], updatex=False)  # room for the arrow
        for artist in artists:
            artist.set_transform(shifted)  # only now, as the axes take their limits from data


def breaks(values: Sequence[Any], runs: Sequence[ReportedRun], spec: FigureSpec) -> list[int]:
    """Find where a line against a setting would cross a value that has no result.

    Args:
        values: The x of the line's points, ascending.
        runs: All runs of the line.
        spec: The figure's entry in the suite.

    Returns:
        The indices of the points that are not joined to the one before.
    """
    if spec.curve:
        return []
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


def scale_cost_axis(ax: Axes, spec: FigureSpec, look: StyleSpec, ends: Sequence[float]) -> None:
    """Choose the scale and limits of the x axis for curves that end at the x values `ends`."""
    cost = spec.x not in ("rounds", "epochs")
    # If the methods' total costs differ a lot, a linear axis would squeeze the cheap ones.
    log = cost and 0 < FAR * min(ends, default=0) < max(ends, default=0)
    if look.xscale == "log" or (log and look.xscale is None):
        ax.set_xscale("log", nonpositive="mask")
        ax.xaxis.set_minor_locator(ticker.NullLocator())
    elif spec.x != "rounds":
        ax.xaxis.set_major_locator(ticker.MaxNLocator(4))
    if cost:
        unit = "B" if spec.x.startswith("bytes") else ""
        ax.xaxis.set_major_formatter(ticker.EngFormatter(unit))


def _scale_setting_axis(ax: Axes, spec: FigureSpec, values: Sequence[Any], titles: Titles) -> None:
    """Label and scale the x axis of a setting with these values, ascending."""
    ax.set_xlabel(setting(spec.x).label)
    if values and isinstance(values[0], str):
        ax.set_xticks(range(len(values)), [titles.of(spec.x, value) for value in values])
        ax.margins(x=0.2)
    numbers = [v for v in values if not isinstance(v, str)]
    is_count = spec.x in ("nodes", "active")
    # `frexp` gives the mantissa 0.5 exactly for powers of two.
    powers_of_two = all(v > 0 and math.frexp(v)[0] == 0.5 for v in numbers)
    spans_decade = len(numbers) > 1 and 0 < 10 * numbers[0] < numbers[-1]
    if spec.x == "lr":
        ax.set_xscale("log")
    elif numbers and (is_count or spans_decade or (powers_of_two and len(numbers) > 1)):
        ax.set_xscale("log", base=2 if is_count or powers_of_two else 10)
        ax.margins(x=0.12)
        fixed_ticks(ax.xaxis, numbers)
        if not is_count:
            ax.xaxis.set_major_formatter("{x:g}")
        elif numbers[-1] >= 10_000:
            ax.xaxis.set_major_formatter(ticker.EngFormatter(places=0, sep=""))


def _csv(points: Sequence[Point]) -> bytes:
    names = [*dict.fromkeys(name for point in points for name in point if name not in NOT_IN_CSV)]
    return to_csv(names, ([point.get(name) for name in names] for point in points))


def explain_gaps(runs: Sequence[ReportedRun], spec: FigureSpec) -> list[str]:
    """Return the reasons why configurations have no line: `D-SGD, n = 8: 2 of 5 diverged`."""
    lines = []
    key = "nodes" if spec.curve or spec.x == "seed" else spec.x
    for cell in grouped(runs, lambda run: run.cell).values():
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


def _legend(results: Results, spec: FigureSpec, look: StyleSpec) -> tuple[list[Line2D], str]:
    """Return the entries of the legend, and its title."""
    lines = lines_of(results, spec)
    handles = [Line2D([], [], label=name, **style.line) for name, (style, _) in lines.items()]
    grey: dict[str, Any] = {"color": "#666666", "linestyle": "none"}
    if spec.y in TO_TARGET and any(run.final.get("censored") for run in results.runs):
        label = "open: not reached by all\nseeds, so it takes more"
        handles.append(Line2D([], [], marker="o", markerfacecolor="white", label=label, **grey))
    if spec.curve and targets(results.reported, spec):
        handles.append(Line2D([], [], label="target", **TARGET))
    seeds = max(Counter(run.seed_group for run in results.runs).values(), default=0)
    spread = f",\nand {SPREADS[look.spread]}" if look.spread in SPREADS else ""
    return handles, f"mean of {seeds} seeds{spread}" if seeds > 1 else "one seed"
