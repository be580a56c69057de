"""Lays out a chart of labelled points for each view that a reader of the page can choose."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from matplotlib.font_manager import FontProperties
from matplotlib.textpath import text_to_path

from teleport_bench.report.chart import (
    LABEL_MARGIN,
    Axis,
    Chart,
    Panel,
    contenders_of,
    limits_of,
)
from teleport_bench.report.point_labels import Pair, place_labels

WIDTHS = (250, 400, 560)
"""The widths that the page may give the area between the axes, in pixels."""
HEIGHT = 350
FONT_SIZE = 11
PIXELS = 4 / 3  # of a point


def dump_point_views(chart: Chart) -> dict[str, Any]:
    """Return the sizes of a chart's panels, and their ranges, frontiers and labels in each view.

    A view has a name such as "bytes_total logx whole", with the switches that are on.
    """
    is_cropped = any(panel.x.is_cropped or panel.y.is_cropped for panel in chart.panels)
    switches = ["logx", "logy", *["whole"] * is_cropped]
    views = {}
    for name, states in itertools.product(
        chart.other_axes, itertools.product((False, True), repeat=len(switches))
    ):
        on = [*itertools.compress(switches, states)]
        panels = [_on_axis(chart, i, name) for i in range(len(chart.panels))]
        for side in "xy":
            panels = [*_rescaled(panels, side, log=f"log{side}" in on, whole="whole" in on)]
        views[" ".join([name, *on])] = [_dump_panel(panel, chart) for panel in panels]
    return {"widths": WIDTHS, "height": HEIGHT, "font": FONT_SIZE, "views": views}


def _on_axis(chart: Chart, index: int, name: str) -> Panel:
    """Return a panel against one of the chart's `other_axes`, with the lines that have it."""
    panel = chart.panels[index]
    if name == chart.x:
        return panel
    lines = [replace(line, x=line.other_x[name]) for line in panel.lines if name in line.other_x]
    return replace(panel, x=replace(chart.other_axes[name], group=index), lines=lines)


def _rescaled(panels: Sequence[Panel], side: str, *, log: bool, whole: bool) -> Iterator[Panel]:
    """Give the side "x" or "y" of all panels a scale, and a range that suits it."""
    for panel in panels:
        axis: Axis = getattr(panel, side)
        limits = axis.limits
        is_kept = not whole if axis.is_cropped else axis.log == log
        if not (limits and is_kept) or (log and limits[0] <= 0):
            sharing = (each for each in panels if getattr(each, side).group == axis.group)
            lines = [line for each in sharing for line in each.lines]
            columns = ("x",) if side == "x" else ("y", "low", "high")
            values = (value for line in lines for name in columns for value in getattr(line, name))
            limits = limits_of(values, log=log, margin=LABEL_MARGIN)
        axis = replace(axis, log=log, limits=limits)
        yield replace(panel, x=axis) if side == "x" else replace(panel, y=axis)


def _dump_panel(panel: Panel, chart: Chart) -> dict[str, Any]:
    """Return a panel's layout, in which a point is the index of its method and its own."""
    methods = [[*chart.legend].index(line.name) for line in panel.lines]
    contenders = [
        [methods[each.line], each.point, sorted(methods[line] for line in each.beaten_by)]
        for each in contenders_of(panel, chart.frontier)
    ]
    labels = [
        [
            [methods[line], point, *(round(PIXELS * length) for length in shift), bool(leader)]
            for line, point, shift, leader in place_labels(
                panel, chart.frontier, (width / PIXELS, HEIGHT / PIXELS), _measure
            )
        ]
        for width in WIDTHS
    ]
    # Other processors may round a power differently, and the page must keep its bytes.
    x, y = ([float(f"{end:.9g}") for end in axis.limits or ()] for axis in (panel.x, panel.y))
    return {"x": x, "y": y, "contenders": contenders, "labels": labels}


@functools.cache
def _measure(text: str) -> Pair:
    """Return the size of a label in points. The fonts of browsers are no wider than DejaVu Sans."""
    font = FontProperties(family="DejaVu Sans", size=FONT_SIZE / PIXELS)
    width, _, _ = text_to_path.get_text_width_height_descent(text, font, ismath=False)
    return width + 1, 1.3 * FONT_SIZE / PIXELS
