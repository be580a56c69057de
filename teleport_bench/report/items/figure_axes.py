"""Chooses the scales, ranges and ticks of a figure's axes."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from matplotlib.ticker import EngFormatter

from teleport_bench.core.metrics import METRICS, TO_TARGET, setting
from teleport_bench.report.chart import MARGIN, Axis, Line, limits_of, shown_points
from teleport_bench.report.layout import Titles
from teleport_bench.suite.items import FigureSpec
from teleport_bench.suite.styles import StyleSpec

FAR = 5  # an axis of costs is logarithmic if the curves' ends differ by more than this factor
NOTE_MARGIN = 0.15  # leaves room for one note below the error bars
ARROW = 1.8  # the factor above a lower bound that leaves room for its arrow


def cost_axis(name: str, label: str, ends: Iterable[Sequence[float]], *, seconds: bool) -> Axis:
    """Return an axis of curves without its range, given where the curves of each panel end."""
    if name in ("rounds", "epochs"):
        return Axis(label, numbers="default" if name == "rounds" else "plain")
    # If the methods' total costs differ a lot, a linear axis would squeeze the cheap ones.
    log = any(0 < FAR * min(each) < max(each) for each in ends if each)
    if name.startswith("bytes"):
        return Axis(label, log, numbers="bytes")
    return Axis(label, log, numbers="plain" if name == "time" and seconds else "si")


def setting_axis(key: str, values: Sequence[Any], titles: Titles, look: StyleSpec) -> Axis:
    """Return the axis of a setting with these values, ascending. Names stand at 0, 1, 2, ..."""
    label = setting(key).label
    if values and isinstance(values[0], str):
        names = {float(i): titles.of(key, value) for i, value in enumerate(values)}
        return Axis(label, limits=limits_of(names, log=False, margin=0.2), ticks=names)
    is_count = key in ("nodes", "active")
    # `frexp` gives the mantissa 0.5 exactly for powers of two.
    powers_of_two = len(values) > 1 and all(v > 0 and math.frexp(v)[0] == 0.5 for v in values)
    spans_decade = len(values) > 1 and 0 < 10 * values[0] < values[-1]
    has_ticks = bool(values) and key != "lr" and (is_count or spans_decade or powers_of_two)
    log = look.xscale == "log" if look.xscale else key == "lr" or has_ticks
    if not (has_ticks and log):
        return Axis(label, log, limits_of(values, log=log))
    write = EngFormatter(places=0, sep="") if is_count and values[-1] >= 10_000 else "{:g}".format
    ticks = {value: write(value) for value in values}
    return Axis(label, log, limits_of(values, log=log, margin=0.12), ticks=ticks)


def cropped(axis: Axis, limits: tuple[float, float] | None) -> Axis:
    """Give an axis the limits that the suite sets, if any. A logarithmic one cannot begin at 0."""
    if not limits or (axis.log and limits[1] <= 0):
        return axis
    low, high = limits
    if axis.log and low <= 0:
        low = min(axis.limits[0], high / 10) if axis.limits else high / 10
    return replace(axis, limits=(low, high), is_cropped=True)


def metric_axis(
    spec: FigureSpec,
    panels: Sequence[Sequence[Line]],
    x_axis: Axis,
    targets: Sequence[float],
    *,
    has_notes: bool,
) -> Axis:
    """Return the y axis that some panels share, fitted to the points that the x axis shows."""
    values: list[float | None] = [*targets]
    is_positive = False
    for lines in panels:
        shown = [(line, i) for line in lines for i in shown_points(line, x_axis)]
        is_positive |= min((line.y[i] for line, i in shown), default=0) > 0
        for line, i in shown:
            top = ARROW * line.y[i] if line.high[i] is None else line.high[i]
            values += [line.low[i], line.y[i], top]
    low, high = spec.ylim or (0, math.inf)
    spans_decade = low >= 0 and high >= 10 * low  # log ticks of less than that are hard to read
    log = METRICS[spec.y].log and is_positive and spans_decade
    # Curves fill the whole range of their metric.
    margin = NOTE_MARGIN if has_notes and not spec.curve else MARGIN
    axis = Axis(spec.label_of_y, log, limits_of(values, log=log, margin=margin))
    if spec.y in TO_TARGET:
        is_whole = spec.scale >= 1 and axis.limits is not None and axis.limits[0] >= 1
        axis = replace(axis, numbers="whole" if is_whole else "plain")
    return cropped(axis, spec.ylim)
