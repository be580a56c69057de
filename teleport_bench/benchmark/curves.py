"""The scores of a ranking against time and bytes: a figure for each task, and all for its page."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pandas as pd
from matplotlib.lines import Line2D

from teleport_bench.benchmark.entries import CURVE_AXES, Entry
from teleport_bench.benchmark.ranks import REFERENCE, Standings
from teleport_bench.core.metrics import METRICS
from teleport_bench.report.chart import Axis, Line
from teleport_bench.report.chart_drawing import draw_curve, set_axis
from teleport_bench.report.csv_files import frame_to_csv
from teleport_bench.report.drawing import PLAIN, Drawing, panels, render
from teleport_bench.report.items.explorer import Curves, Explorer, told_apart
from teleport_bench.report.items.figure_axes import cost_axis
from teleport_bench.report.items.figures import line_of
from teleport_bench.report.style import Style, alternatives, apply_overrides, style_of
from teleport_bench.suite.styles import StyleSpec

N_BEST = 3
"""So many of the best baselines are drawn, besides D-SGD."""

SCORE_MARK: dict[str, Any] = {"marker": "*", "ms": 9, "mec": "white", "mew": 0.5, "zorder": 5}

AXIS_NAMES = {"time": "simulated time (s)", "bytes_per_node": "bytes sent per node"}


def curve_picture(standings: Standings, look: StyleSpec = PLAIN) -> Drawing | None:
    """Draw the curves of a task; None if its entries have none."""
    task = standings.task
    entries = _shown(standings)
    if not entries:
        return None
    name = f"curves-{task.name}"
    styles = _styles(entries, look)
    is_log = _is_log(task.score, entries)
    with panels(name, len(CURVE_AXES), look) as (figure, axes, _):
        for ax, x in zip(axes, CURVE_AXES, strict=True):
            ends = [entry.curve[-1][x] for entry in entries]
            x_axis = cost_axis(x, AXIS_NAMES[x], [ends], seconds=True)
            x_axis = replace(x_axis, log=look.xscale == "log") if look.xscale else x_axis
            set_axis(ax, "x", x_axis)
            ax.set_yscale("log" if is_log else "linear")
            for style, entry in zip(styles, entries, strict=True):
                line = line_of(entry.label, [point[x] for point in entry.curve], entry.curve)
                draw_curve(ax, line, style, x_axis)
            for style, entry, end in zip(styles, entries, ends, strict=True):
                score = entry.summary().mean
                if score is not None:
                    ax.plot(end, score, color=style.colour, **SCORE_MARK)
        axes[0].set_ylabel(METRICS[task.score].label)
        handles = [
            Line2D([], [], label=e.label, **s.line) for s, e in zip(styles, entries, strict=True)
        ]
        star: dict[str, Any] = SCORE_MARK | {"color": "grey", "linestyle": ""}
        handles.append(Line2D([], [], label="after the final average", **star))
        forms = render(figure, None, look, handles)
    points = [{"method": entry.label} | point for entry in entries for point in entry.curve]
    caption = (
        f"{task.name}: the score of the local models during training. Lines are means over the "
        "seeds, and bands their range. A star is the score at the deadline, after the final "
        "averaging; it is better than the end of its line if the local models differ."
    )
    return Drawing(name, caption, forms | {"csv": frame_to_csv(pd.DataFrame(points))}, None, points)


def explorer_of_tasks(tasks: Sequence[Standings], look: StyleSpec = PLAIN) -> Explorer | None:
    """Collect the curves of all methods, with each task's score as a metric; None without any."""
    lines: dict[str, dict[str, Line]] = {}  # by method and task
    metrics = {}
    ends: dict[str, list[list[float]]] = {x: [] for x in CURVE_AXES}  # by axis and task
    styles = {}
    for standings in tasks:
        task = standings.task
        entries = [entry for entry in standings.entries if entry.curve]
        if not entries:
            continue
        label = f"{task.name}: {METRICS[task.score].label}"
        metrics[task.name] = Axis(label, _is_log(task.score, entries))
        for x in CURVE_AXES:
            ends[x].append([entry.curve[-1][x] for entry in entries])
        for entry in entries:
            other_x = {x: [point[x] for point in entry.curve] for x in CURVE_AXES}
            line = line_of(entry.label, other_x["time"], entry.curve)
            lines.setdefault(entry.label, {})[task.name] = replace(line, other_x=other_x)
            style = style_of(entry.method, "best", "ring")._replace(is_users=not entry.is_baseline)
            styles[entry.label] = apply_overrides(style, entry.label, look)
    if not metrics:
        return None
    return Explorer(
        curves=[Curves(label, [], by_task) for label, by_task in lines.items()],
        settings={},
        metrics=metrics,
        axes={x: cost_axis(x, AXIS_NAMES[x], ends[x], seconds=True) for x in CURVE_AXES},
        legend=told_apart(styles),
        legend_title="mean over the seeds, and range from min to max",
    )


def _is_log(score: str, entries: Sequence[Entry]) -> bool:
    """Tell whether the curves of some entries get a logarithmic axis for their score."""
    values = [point[end] for entry in entries for point in entry.curve for end in ("min", "max")]
    # within one power of ten, a logarithmic axis has hardly any ticks
    return METRICS[score].log and 0 < 10 * min(values) < max(values)


def _shown(standings: Standings) -> list[Entry]:
    """Return the new methods, the best baselines that have a place, and D-SGD, the best first."""
    drawable = [entry for entry in standings.entries if entry.curve]
    placed = [e for e in drawable if e.is_baseline and e.label in standings.ranks]
    return [e for e in drawable if not e.is_baseline or e in placed[:N_BEST] or e.key == REFERENCE]


def _styles(entries: Sequence[Entry], look: StyleSpec) -> list[Style]:
    """Return the usual style of each method, in another colour if another method has that."""
    taken: set[str] = set()
    styles = {}
    # not in the order of the places, so that a method mostly has the same colour on all tasks
    for entry in sorted(entries, key=lambda e: (e.key != REFERENCE, not e.is_baseline, e.key)):
        options = [
            *itertools.islice(
                alternatives(style_of(entry.method, "best", "ring"), colours=True), 16
            )
        ]
        style = next((each for each in options if each.colour not in taken), options[-1])
        taken.add(style.colour)
        style = style._replace(is_users=not entry.is_baseline)
        styles[entry.label] = apply_overrides(style, entry.label, look)
    return [styles[entry.label] for entry in entries]
