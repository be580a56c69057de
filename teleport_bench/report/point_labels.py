"""Places the labels of points so that they cover nothing. points.js does so on the page."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import numpy as np
from matplotlib.axes import Axes
from matplotlib.transforms import Bbox

from teleport_bench.report.chart import Panel, shown_points
from teleport_bench.report.style import Style

MARKER = 3.8  # half the width of a marker, in points
PADDING = 0.6  # around a label, in points
N_DOTS = 10  # that stand for the line between a point and its label

DISTANCES = (4.5, 11, 18, 27, 38, 52, 70)
"""How far a label may be from its point, in points. Beyond the first, a thin line joins them."""

ANGLES = (0, 180, 45, -45, 135, -135, 90, -90, 22, -22, 158, -158, 68, -68, 112, -112)
"""The directions in which it may lie, the preferred ones first, in degrees from the right."""


class Place(NamedTuple):
    """Where a label may stand, in pixels."""

    box: Bbox
    leader: list[Bbox]
    """Dots along the line from its point; none if it is near enough without one."""


def label_points(
    ax: Axes, panel: Panel, legend: Mapping[str, Style], frontier: list[tuple[float, float]]
) -> None:
    """Write each point's text at the nearest free place of a panel whose layout is final.

    A label covers no marker and no text, and a line only if it must. Without room it is left out.
    """
    pixels = ax.figure.dpi / 72  # of a point
    to_pixels = ax.transData.transform
    steps = itertools.pairwise(map(to_pixels, frontier))
    strokes = [Bbox([np.minimum(a, b), np.maximum(a, b)]) for a, b in steps]
    written = [each.get_window_extent() for each in (*ax.texts, ax.get_legend()) if each]
    markers = []
    labels: list[tuple[np.ndarray, str, str]] = []
    for line in panel.lines:
        for i in shown_points(line, panel.x):
            at = to_pixels((line.x[i], line.y[i]))
            if not ax.bbox.contains(*at):
                continue
            ends = (line.y[i] if end is None else end for end in (line.low[i], line.high[i]))
            strokes.append(Bbox([to_pixels((line.x[i], y)) for y in ends]).padded(2 * pixels, 0))
            markers.append(Bbox([at, at]).padded(MARKER * pixels))
            if line.texts and line.texts[i]:
                labels.append((at, line.texts[i], legend[line.name].colour))

    def crosses(place: Place) -> bool:
        """Tell whether a label would lie on a line, or its own line on another label or point."""
        dots = place.leader
        others = [*written, *(each for each in markers if dots and not each.overlaps(dots[0]))]
        return any(map(place.box.overlaps, strokes)) or any(
            dot.overlaps(other) for dot in dots for other in others
        )

    to_data = ax.transData.inverted().transform
    # Points with close neighbours have the fewest free places, so they choose first.
    labels.sort(key=lambda label: -Bbox([label[0]] * 2).padded(15 * pixels).count_overlaps(markers))
    for at, text, colour in labels:
        label = ax.text(0, 0, text, ha="center", va="center", fontsize="x-small", color=colour)
        label.set(parse_math=False, in_layout=False)
        width, height = label.get_window_extent().padded(PADDING * pixels).size
        free = [
            place
            for place in _places(at, (width, height), pixels)
            if all(map(ax.bbox.contains, place.box.intervalx, place.box.intervaly, strict=True))
            and not place.box.count_overlaps([*markers, *written])
        ]
        if not free:
            label.remove()
            continue
        box, leader = next(itertools.filterfalse(crosses, free), free[0])
        written.append(box)
        strokes += leader
        label.set_position(tuple(to_data(box.get_points().mean(axis=0))))
        if leader:
            path = to_data(np.array([at, leader[-1].min]))
            ax.plot(*path.T, color=colour, linewidth=0.4, zorder=1.5)


def _places(at: np.ndarray, size: tuple[float, float], pixels: float) -> Iterator[Place]:
    """Yield the places that a label of some size may have, the nearest first."""
    for distance, angle in itertools.product(DISTANCES, map(math.radians, ANGLES)):
        across, up = math.cos(angle), math.sin(angle)
        end = at[0] + distance * pixels * across, at[1] + distance * pixels * up
        # The box touches `end` with the side or the corner that faces the point.
        longer = max(abs(across), abs(up))
        left = end[0] + (across / longer - 1) * size[0] / 2
        bottom = end[1] + (up / longer - 1) * size[1] / 2
        dots = np.linspace(at, end, N_DOTS if distance > DISTANCES[0] else 0)
        yield Place(Bbox.from_bounds(left, bottom, *size), [Bbox([dot, dot]) for dot in dots])
