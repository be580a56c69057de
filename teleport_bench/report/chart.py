"""Describes a chart: its data, scales and ranges.

chart_drawing.py draws this description for papers, and charts.js draws it on the page.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from teleport_bench.report.style import Style

MARGIN = 0.05  # the fraction of a range that is added at each of its ends
LABEL_MARGIN = 0.1  # one that leaves room for the labels of the outermost points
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
    names: Sequence[str] = ()
    """What the page calls each point when a reader points at it, if its x does not say enough."""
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
    values of a setting, so figures for papers shift their lines apart a little. Points stand
    exactly at their x."""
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


class Contender(NamedTuple):
    """A point that is on the frontier, unless one of some other lines is shown."""

    line: int
    """The index of its line in the panel."""
    point: int
    """Its index in the line."""
    beaten_by: frozenset[int]
    """The lines with a point that is at least as good, at its x or before."""


def contenders_of(panel: Panel, sign: int) -> list[Contender]:
    """List the points that no other of their own line beats, by ascending x.

    Higher points are better if `sign` is 1, and lower ones if it is -1. With 0 there are none.
    """
    points = [
        (line.x[i], -sign * line.y[i], n, i)
        for n, line in enumerate(panel.lines)
        for i in visible_points(line, panel)
    ]
    contenders = []
    least: dict[int, float] = {}  # the lowest loss of each line so far
    for _, loss, line, point in sorted(points) if sign else ():
        beaten_by = frozenset(other for other in least if least[other] <= loss)
        if line not in beaten_by:
            contenders.append(Contender(line, point, beaten_by))
            least[line] = loss
    return contenders


def frontier_of(panel: Panel, sign: int) -> list[tuple[float, float]]:
    """Return the corners of the steps through the `contenders_of` a panel that nothing beats."""
    corners: list[tuple[float, float]] = []
    for line, i, beaten_by in contenders_of(panel, sign):
        if not beaten_by:
            x, y = panel.lines[line].x[i], panel.lines[line].y[i]
            corners += [(x, corners[-1][1]), (x, y)] if corners else [(x, y)]
    if corners:
        corners.append((max(x for line in panel.lines for x in line.x), corners[-1][1]))
    return corners


def visible_points(line: Line, panel: Panel) -> list[int]:
    """Return the indices of the points that the scales of both axes can show."""
    return [i for i in shown_points(line, panel.x) if line.y[i] > 0 or not panel.y.log]


NO_ZEROS = "Values of 0 are not on the logarithmic axis: "
"""The beginning of a note, which the names of lines follow."""


def note_on_zeros(panel: Panel, *, is_curve: bool) -> list[str]:
    """Name the lines that lose points on a logarithmic axis, if there are any.

    The start of a curve does not count, since all costs and the consensus error begin at 0.
    """
    names = [
        line.name
        for line in panel.lines
        if {*range(is_curve, len(line.y))}.difference(visible_points(line, panel))
    ]
    return [NO_ZEROS + "; ".join(names)] if names else []


def shown_points(line: Line, x_axis: Axis) -> list[int]:
    """Return the indices of the points that an x axis shows: a logarithmic one has no start."""
    return [i for i, x in enumerate(line.x) if x > 0 or not x_axis.log]
