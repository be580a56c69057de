"""Places the labels of points so that they cover nothing, for papers and for the page."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from teleport_bench.report.chart import Axis, Panel, frontier_of, visible_points

MARKER = 3.8  # half the width of a marker; all lengths are in points
PADDING = 0.6  # around a label
N_DOTS = 10  # that stand for the line between a point and its label
NEIGHBOURHOOD = 15  # within which other points make a place crowded

DISTANCES = (4.5, 11, 18, 27, 38, 52, 70)
"""How far a label may be from its point. Beyond the first, a thin line joins them."""

ANGLES = (0, 180, 45, -45, 135, -135, 90, -90, 22, -22, 158, -158, 68, -68, 112, -112)
"""The directions in which it may lie, the preferred ones first, in degrees from the right."""

DIRECTIONS = [(math.cos(angle), math.sin(angle)) for angle in map(math.radians, ANGLES)]

Pair = tuple[float, float]
Box = tuple[float, float, float, float]
"""Left, bottom, right and top, from the lower left corner of a panel."""


class Label(NamedTuple):
    """The place of a point's text."""

    line: int
    """The index of its line in the panel."""
    point: int
    """The index of its point in the line."""
    shift: Pair
    """From the point to the centre of the text, to the right and up."""
    leader: Pair | None
    """From the point to the end of a line to the text; None if that is near enough without one."""


class _Place(NamedTuple):
    """Where a label may stand."""

    box: Box
    shift: Pair
    leader: Pair | None


def place_labels(
    panel: Panel, sign: int, size: Pair, measure: Callable[[str], Pair], taken: Iterable[Box] = ()
) -> list[Label]:
    """Give each point's text the nearest free place.

    A label covers no marker and no text, and a line only if it must. Without room it is left out.

    Args:
        panel: The panel, whose axes have limits.
        sign: The `frontier` of its chart.
        size: The width and height of the area between its axes.
        measure: Returns the width and height of a text.
        taken: Where other texts stand.

    Returns:
        The labels that have found a place.
    """

    def position(x: float, y: float) -> Pair:
        return size[0] * _fraction(x, panel.x), size[1] * _fraction(y, panel.y)

    def is_inside(box: Box) -> bool:
        return box[0] >= 0 and box[1] >= 0 and box[2] <= size[0] and box[3] <= size[1]

    corners = itertools.starmap(position, frontier_of(panel, sign))
    strokes = [_between(*step) for step in itertools.pairwise(corners)]
    written = [*taken]
    points: dict[tuple[int, int], Pair] = {}
    for n, line in enumerate(panel.lines):
        for i in visible_points(line, panel):
            at = position(line.x[i], line.y[i])
            if is_inside(_around(at)):
                points[n, i] = at
                ends = (line.y[i] if end is None else end for end in (line.low[i], line.high[i]))
                left, bottom, right, top = _between(*(position(line.x[i], y) for y in ends))
                strokes.append((left - 2, bottom, right + 2, top))
    markers = [_around(at, MARKER, MARKER) for at in points.values()]

    def count_neighbours(key: tuple[int, int]) -> int:
        return len([*_overlapping(_around(points[key], NEIGHBOURHOOD, NEIGHBOURHOOD), markers)])

    labels = []
    # Points with close neighbours have the fewest free places, so they choose first.
    for n, i in sorted(points, key=count_neighbours, reverse=True):
        texts = panel.lines[n].texts
        if not (texts and texts[i]):
            continue
        at = points[n, i]
        covered = [*written, *markers]
        free = (
            place
            for place in _places(at, measure(texts[i]))
            if is_inside(place.box) and not any(_overlapping(place.box, covered))
        )
        others = [*written, *(box for box in markers if not any(_overlapping(_around(at), [box])))]
        if place := _first_uncrossed(free, at, strokes, others):
            written.append(place.box)
            strokes += _dots(at, place.leader)
            labels.append(Label(n, i, place.shift, place.leader))
    return labels


def _first_uncrossed(
    places: Iterable[_Place], at: Pair, strokes: Sequence[Box], others: Sequence[Box]
) -> _Place | None:
    """Return the first place that is on no stroke, and whose line meets no other; or the first."""
    first = None
    for place in places:
        first = first or place
        if any(_overlapping(place.box, strokes)):
            continue
        if not any(any(_overlapping(dot, others)) for dot in _dots(at, place.leader)):
            return place
    return first


def _places(at: Pair, size: Pair) -> Iterator[_Place]:
    """Yield the places that a label of some size may have, the nearest first."""
    half = size[0] / 2 + PADDING, size[1] / 2 + PADDING
    for distance, (across, up) in itertools.product(DISTANCES, DIRECTIONS):
        end = distance * across, distance * up
        # The box touches `end` with the side or the corner that faces the point.
        longer = max(abs(across), abs(up))
        shift = end[0] + across / longer * half[0], end[1] + up / longer * half[1]
        box = _around((at[0] + shift[0], at[1] + shift[1]), *half)
        yield _Place(box, shift, end if distance > DISTANCES[0] else None)


def _dots(at: Pair, leader: Pair | None) -> list[Box]:
    """Return dots along the line from a point to its label."""
    if leader is None:
        return []
    shares = (n / (N_DOTS - 1) for n in range(N_DOTS))
    return [_around((at[0] + share * leader[0], at[1] + share * leader[1])) for share in shares]


def _fraction(value: float, axis: Axis) -> float:
    """Return where a value lies on an axis: at 0 for its lower limit, and at 1 for its upper."""
    low, high = axis.limits or (0.0, 1.0)
    if axis.log:  # an error bar may reach below 0, and so leave the panel
        value, low, high = map(math.log, (value if value > 0 else low / 2, low, high))
    return (value - low) / (high - low)


def _around(centre: Pair, across: float = 0.0, up: float = 0.0) -> Box:
    return centre[0] - across, centre[1] - up, centre[0] + across, centre[1] + up


def _between(a: Pair, b: Pair) -> Box:
    return min(a[0], b[0]), min(a[1], b[1]), max(a[0], b[0]), max(a[1], b[1])


def _overlapping(box: Box, others: Iterable[Box]) -> Iterator[Box]:
    left, bottom, right, top = box
    return (b for b in others if left <= b[2] and b[0] <= right and bottom <= b[3] and b[1] <= top)
