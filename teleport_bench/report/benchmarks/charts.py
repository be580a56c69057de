"""Draws measurements as a chart, which the page of a benchmark shows like that of a suite."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from teleport_bench.report.chart import Axis, Chart, Line, Panel, limits_of
from teleport_bench.report.chart_drawing import draw_chart
from teleport_bench.report.csv_files import to_csv
from teleport_bench.report.drawing import PLAIN, Drawing
from teleport_bench.report.style import Style

MAX_TICKS = 7  # with more values of x, only every second has a tick


def measured_line(name: str, x: Iterable[float], y: Iterable[float]) -> Line:
    """Return a line through some medians, which have no spread."""
    heights = [*map(float, y)]
    return Line(name, [*map(float, x)], heights, heights, heights)


def draw_measurements(
    name: str,
    caption: str,
    panels: Mapping[str, Sequence[Line]],
    styles: Mapping[str, Style],
    *,
    x: str,
    y: str,
    note: str,
    shares_y: bool = True,
) -> Drawing:
    """Draw lines on logarithmic axes.

    Args:
        name: The name of the figure's files.
        caption: The text below it on the page.
        panels: The lines of each panel, by its title.
        styles: The style of each line that there may be, in the order of the legend.
        x: The label of the x axis, which has its ticks at the measured values.
        y: The label of the y axis.
        note: Small print, which names the machine.
        shares_y: Whether all panels have the same range of y.

    Returns:
        The figure, with its points as a CSV file.
    """
    all_lines = [line for lines in panels.values() for line in lines]
    described = []
    for i, (title, lines) in enumerate(panels.items()):
        places = sorted({value for line in lines for value in line.x})
        ticks = {at: f"{at:g}" for at in places[:: 1 + len(places) // (MAX_TICKS + 1)]}
        x_axis = Axis(x, True, limits_of(places, log=True, margin=0.08), ticks=ticks, group=i)
        heights = (value for line in (all_lines if shares_y else lines) for value in line.y)
        y_axis = Axis(y, True, limits_of(heights, log=True), group=0 if shares_y else i)
        low, high = y_axis.limits or (1, 1)
        if high < 1000 * low and high < 1e4:  # powers of ten alone would be too few ticks
            y_axis = replace(y_axis, numbers="plain")
        described.append(Panel(x_axis, y_axis, lines, title))
    legend = {key: styles[key] for key in styles if any(line.name == key for line in all_lines)}
    chart = Chart("points", described, legend)
    points = [
        (title, line.name, *point)
        for title, lines in panels.items()
        for line in lines
        for point in zip(line.x, line.y, strict=True)
    ]
    forms = draw_chart(name, chart, PLAIN, note) | {"csv": to_csv(["panel", "line", x, y], points)}
    return Drawing(name, caption, forms, chart=chart)
