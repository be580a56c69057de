"""Describes a chart: its data, scales and ranges.

chart_drawing.py draws this description for papers, and charts.js draws it on the page.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from teleport_bench.report.style import Style

MARGIN = 0.05  # the fraction of a range that is added at each of its ends
MAX_EXPONENT = 300  # of the limits of a logarithmic axis, so that a margin does not overflow


@dataclass(frozen=True)
class Axis:
    """An axis of a panel."""

    label: str
    log: bool = False
    limits: tuple[float, float] | None = None
    """Its range, as from `limits_of`; None leaves that to whoever draws it."""
    is_cropped: bool = False
    """Whether the suite has set the limits, so that values may lie outside of them."""
    ticks: Mapping[float, str] | None = None
    """The text at each tick; None for round numbers."""
    numbers: Literal["default", "plain", "whole", "si", "bytes"] = "default"
    """How round numbers are written: 0.001, 20,000, 20 k or 20 kB."""
    group: int = 0
    """The index of the first panel that has this axis. Panels of one group share their range."""


@dataclass(frozen=True)
class Line:
    """The values of one method in a panel."""

    name: str
    """Its entry in the chart's `legend`."""
    x: Sequence[float]
    y: Sequence[float]
    low: Sequence[float | None]
    """The lower end of the spread over seeds; None where y is only a lower bound."""
    high: Sequence[float | None]
    breaks: Sequence[int] = ()
    """The indices of the points that are not joined to the one before."""
    texts: Sequence[str] = ()
    """A label beside each point, if they have any."""
    other_x: Mapping[str, Sequence[float]] = field(default_factory=dict)
    """Its x on those of the chart's `other_axes` on which that is known."""


@dataclass(frozen=True)
class Panel:
    """One pair of axes with its lines."""

    x: Axis
    y: Axis
    lines: Sequence[Line]
    column_title: str = ""
    row_title: str = ""
    notes: Sequence[str] = ()
    """Why lines or points are missing."""
    targets: Sequence[float] = ()
    """The y of dotted horizontal lines."""


@dataclass(frozen=True)
class Chart:
    """A figure of panels with lines."""

    kind: Literal["curves", "finals", "points"]
    """Curves have a band for the spread, and the others a bar at each point. Finals stand at the
    values of a setting, so figures for papers shift their lines apart a little. No line joins
    points."""
    panels: Sequence[Panel]
    """Its panels, row by row."""
    legend: Mapping[str, Style]
    """The style of each line, by its name."""
    legend_title: str = ""
    """What the lines and their spread stand for."""
    n_columns: int = 0
    """The panels in a row; 0 if they do not form a grid, and may be wrapped."""
    x: str = ""
    """The name of its x axis, if it has `other_axes`."""
    other_axes: Mapping[str, Axis] = field(default_factory=dict)
    """The x axes among which a reader of the page can choose, by name, including its own."""
    frontier: int = 0
    """1 or -1 if steps join the highest or lowest points for their x, and otherwise 0."""


def limits_of(
    values: Iterable[float | None], *, log: bool, margin: float = MARGIN
) -> tuple[float, float]:
    """Return a range that has all values which its scale can show, with a margin at both ends."""
    shown = [v for v in values if v is not None and math.isfinite(v) and (v > 0 or not log)]
    places = [math.log10(v) for v in shown] if log else shown
    low, high = min(places, default=0.0), max(places, default=1.0)
    if math.isclose(low, high, rel_tol=1e-12):
        half = 0.5 if log else MARGIN * (abs(low) or 1)
        low, high = low - half, high + half
    room = margin * high - margin * low
    if log:
        return 10 ** max(low - room, -MAX_EXPONENT), 10 ** min(high + room, MAX_EXPONENT)
    return low - room, high + room


def frontier_of(panel: Panel, sign: int) -> list[tuple[float, float]]:
    """Return the corners of the steps through the points that no other beats at its x or before.

    Higher points are better if `sign` is 1, and lower ones if it is -1. With 0 there are no steps.
    """
    points = [(line.x[i], line.y[i]) for line in panel.lines for i in shown_points(line, panel.x)]
    if not (sign and points):
        return []
    points.sort(key=lambda point: (point[0], -sign * point[1]))
    corners = points[:1]
    for x, y in points:
        if sign * y > sign * corners[-1][1]:
            corners += [(x, corners[-1][1]), (x, y)]
    return [*corners, (points[-1][0], corners[-1][1])]


def shown_points(line: Line, x_axis: Axis) -> list[int]:
    """Return the indices of the points that an x axis shows: a logarithmic one has no start."""
    return [i for i, x in enumerate(line.x) if x > 0 or not x_axis.log]
