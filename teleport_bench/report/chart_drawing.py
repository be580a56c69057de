"""Draws a `Chart` for papers, with matplotlib in seaborn's style."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.transforms import Affine2D, ScaledTranslation

from teleport_bench.report.chart import (
    Axis,
    Chart,
    Line,
    Panel,
    frontier_of,
    note_on_zeros,
    shown_points,
)
from teleport_bench.report.drawing import add_warning, panels, render
from teleport_bench.report.point_labels import Pair, place_labels
from teleport_bench.report.style import Style
from teleport_bench.suite.styles import StyleSpec

GREY = "#666666"
TARGET: dict[str, Any] = {"color": GREY, "linewidth": 0.8, "linestyle": ":"}
FRONTIER: dict[str, Any] = {"color": GREY, "linewidth": 0.8}
LABELLED: dict[str, Any] = {"markersize": 7, "markeredgewidth": 0.6, "elinewidth": 0.8}
"""The look of labelled points, whose methods no line tells apart."""
WITH_LABELS = (4.4, 3.2)  # inches of a panel whose points have labels
BOUND = "open: not reached by all\nseeds, so it takes more"


def draw_chart(name: str, chart: Chart, look: StyleSpec, note: str | None) -> dict[str, bytes]:
    """Render a chart with some small print below it, and return its files by format."""
    count = len(chart.panels)
    options: dict[str, Any] = {"columns": chart.n_columns, "sharey": False}
    if chart.frontier:
        options["panel"] = WITH_LABELS
    with panels(name, count, look, **options) as (figure, grid, n_columns):
        for i, (ax, panel) in enumerate(zip(grid, chart.panels, strict=True)):
            draw_panel(ax, panel, chart)
            is_last_column = i % n_columns == n_columns - 1
            # Neighbours do not repeat the numbers of an axis that they share.
            if i % n_columns and panel.y.group == chart.panels[i - 1].y.group:
                ax.tick_params(axis="y", which="both", labelleft=False)
                ax.yaxis.get_offset_text().set_visible(False)
            below = chart.panels[i + n_columns :] if chart.n_columns else ()
            if below and panel.x.group == below[0].x.group:
                ax.tick_params(axis="x", which="both", labelbottom=False)
                ax.xaxis.get_offset_text().set_visible(False)
            # In a grid, only the top row has titles, and only the last column names the rows.
            if look.titles and (i < n_columns or not chart.n_columns):
                ax.set_title(panel.column_title)
            if look.titles and panel.row_title and is_last_column:
                ax.text(1.02, 0.5, panel.row_title, rotation=270, va="center")
                ax.texts[-1].set(transform=ax.transAxes, parse_math=False)

        def add_labels() -> None:
            for ax, panel in zip(grid, chart.panels, strict=True):
                if any(line.texts for line in panel.lines):
                    _label_points(ax, panel, chart)

        return render(figure, note, look, _legend(chart), chart.legend_title, add_labels)


def draw_panel(ax: Axes, panel: Panel, chart: Chart) -> None:
    """Draw one panel of a chart, without its titles."""
    set_axis(ax, "x", panel.x)
    set_axis(ax, "y", panel.y)
    for i, line in enumerate(panel.lines):
        style = chart.legend[line.name]
        if chart.kind == "curves":
            draw_curve(ax, line, style, panel.x)
            continue
        # Shift the lines sideways by a few points, so that no bar hides another.
        step = min(2.5, 20 / len(panel.lines)) if chart.kind == "finals" else 0.0
        _draw_points(ax, line, style, shift=(i - (len(panel.lines) - 1) / 2) * step)
    if corners := frontier_of(panel, chart.frontier):
        ax.plot(*zip(*corners, strict=True), zorder=1, **FRONTIER)
    if chart.kind == "points" and panel.x.log and panel.x.limits and panel.x.ticks is None:
        low, high = panel.x.limits
        if high < low * (100 if chart.panels[1:] else 1000):  # it has few powers of ten
            ax.xaxis.set_major_locator(ticker.LogLocator(subs=(1, 3)))
    for value in panel.targets:
        ax.axhline(value, zorder=1, **TARGET)
    if notes := [*panel.notes, *note_on_zeros(panel, is_curve=chart.kind == "curves")]:
        add_warning(ax, notes)


def _label_points(ax: Axes, panel: Panel, chart: Chart) -> None:
    """Write the texts of a panel's points, once its layout is final."""
    to_points = Affine2D().translate(-ax.bbox.x0, -ax.bbox.y0).scale(72 / ax.figure.dpi)
    look: dict[str, Any] = {"ha": "center", "va": "center", "fontsize": "x-small"}
    look |= {"parse_math": False, "in_layout": False}

    def measure(text: str) -> Pair:
        sample = ax.text(0, 0, text, **look)
        box = sample.get_window_extent().transformed(to_points)
        sample.remove()
        return box.width, box.height

    others = (each.get_window_extent() for each in (*ax.texts, ax.get_legend()) if each)
    boxes = (box.transformed(to_points) for box in others)
    taken = [(box.x0, box.y0, box.x1, box.y1) for box in boxes]
    area = ax.bbox.transformed(to_points)
    from_data = ax.transData + to_points
    to_data = from_data.inverted().transform
    for label in place_labels(panel, chart.frontier, (area.width, area.height), measure, taken):
        line = panel.lines[label.line]
        at = from_data.transform((line.x[label.point], line.y[label.point]))
        colour = chart.legend[line.name].colour
        x, y = to_data(at + label.shift)
        ax.text(x, y, line.texts[label.point], color=colour, **look)
        if label.leader:
            path = to_data(np.array([at, at + label.leader]))
            ax.plot(*path.T, color=colour, linewidth=0.4, zorder=1.5)


def set_axis(ax: Axes, side: str, axis: Axis) -> None:
    """Give the side "x" or "y" of a panel its label, scale, range and ticks."""
    ax.set(**{f"{side}label": axis.label, f"{side}scale": "log" if axis.log else "linear"})
    if axis.limits:
        ax.set(**{f"{side}lim": axis.limits})
    own = ax.xaxis if side == "x" else ax.yaxis
    if axis.ticks is not None:
        own.set_ticks([*axis.ticks], [*axis.ticks.values()], parse_math=False)
    elif axis.numbers == "default":
        return
    elif not axis.log:
        own.set_major_locator(ticker.MaxNLocator(4))
    elif side == "y":  # which has room for more numbers
        own.set_major_locator(ticker.LogLocator(subs=(1, 2, 5)))
    elif axis.limits and axis.limits[1] < 100 * axis.limits[0]:  # maybe only one power of ten
        is_narrow = axis.limits[1] < 10 * axis.limits[0]
        own.set_major_locator(ticker.LogLocator(subs=(1, 2, 5) if is_narrow else (1, 3)))
    own.set_minor_locator(ticker.NullLocator())
    if axis.ticks is None and axis.numbers in ("si", "bytes"):
        own.set_major_formatter(ticker.EngFormatter("B" if axis.numbers == "bytes" else ""))
    elif axis.ticks is None:
        own.set_major_formatter("{x:,.0f}" if axis.numbers == "whole" else "{x:g}")


def draw_curve(ax: Axes, line: Line, style: Style, x_axis: Axis) -> None:
    """Draw a line with a band for its spread."""
    columns = np.array([line.x, line.y, line.low, line.high], float)
    x, y, low, high = columns[:, shown_points(line, x_axis)]
    ax.plot(x, y, markevery=0.2, markeredgewidth=0.75, **style.line)
    if not np.array_equal(low, high):
        ax.fill_between(x, low, high, color=style.colour, alpha=0.15, linewidth=0)


def _draw_points(ax: Axes, line: Line, style: Style, shift: float) -> None:
    """Draw joined points with bars for their spread, `shift` points to the right.

    A lower bound is a hollow marker with an arrow up.
    """
    figure: Any = ax.figure
    shifted = ax.transData + ScaledTranslation(shift / 72, 0, figure.dpi_scale_trans)
    path = np.insert(np.array([line.x, line.y], float), [*line.breaks], math.nan, axis=1)
    # Each point gets its marker together with its bar.
    unmarked: dict[str, Any] = style.line | {"marker": ""}
    artists: list[Any] = ax.plot(*path, **unmarked)
    for x, y, low, high in zip(line.x, line.y, line.low, line.high, strict=True):
        if low is not None and high is not None:
            # The mean of equal values may be rounded to just beyond them.
            spread = [[max(y - low, 0)], [max(high - y, 0)]]
            marks = style.marks | (LABELLED if line.texts else {})
            artists += ax.errorbar([x], [y], spread, capsize=2, **marks).get_children()
            continue
        look: dict[str, Any] = {"marker": style.marker, "color": style.colour}
        artists += ax.plot([x], [y], zorder=4, ls="none", markerfacecolor="white", **look)
        up = {"arrowstyle": "<-", "color": style.colour, "shrinkA": 0, "shrinkB": 3}
        ax.annotate("", (x, y), (0, 17), shifted, "offset points", arrowprops=up)
    for artist in artists:
        artist.set_transform(shifted)


def _legend(chart: Chart) -> Sequence[Line2D]:
    """Return the entries of the legend."""
    handles = [
        Line2D(
            [], [], label=name, **style.marks | {"markersize": 7} if chart.frontier else style.line
        )
        for name, style in chart.legend.items()
    ]
    if chart.frontier:
        handles.append(Line2D([], [], label="best for the cost", **FRONTIER))
    if any(None in line.low for panel in chart.panels for line in panel.lines):
        hollow: dict[str, Any] = {"marker": "o", "markerfacecolor": "white", "linestyle": "none"}
        handles.append(Line2D([], [], label=BOUND, color=GREY, **hollow))
    if any(panel.targets for panel in chart.panels):
        handles.append(Line2D([], [], label="target", **TARGET))
    return handles
