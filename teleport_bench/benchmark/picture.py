"""Draws how far the methods are behind the best one on each task, with their intervals."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.ticker import LogLocator, MaxNLocator, NullLocator

from teleport_bench.benchmark.entries import Entry
from teleport_bench.benchmark.findings import SUBJECT
from teleport_bench.benchmark.needs import NEEDS
from teleport_bench.benchmark.ranks import REFERENCE, Standings, advantage
from teleport_bench.report.drawing import PLAIN, Drawing, canvas, render
from teleport_bench.report.style import BLACK, BLUE, GREEN, GREY, MAGENTA
from teleport_bench.suite.styles import StyleSpec

NAME = "ranks"

ROW, HEADING, PANEL = 0.18, 0.8, 4.3
"""In inches: the height of a row, the room for a panel's title and axis, and a panel's width."""

MAX_ROWS = 14

ALWAYS_SHOWN = (REFERENCE, SUBJECT, "allreduce")

NEW = "#c2410c"
"""The colour of the name of a method that is no baseline."""

MARKS = dict(zip(NEEDS, [(GREEN, "o"), (BLUE, "D"), (MAGENTA, "s"), (GREY, "^")], strict=True))
"""The colour and the marker for what a method needs."""


def rank_picture(standings: Sequence[Standings], look: StyleSpec = PLAIN) -> Drawing:
    """Draw a panel for each task, with a row for each of its best methods."""
    shown = [*map(_shown, standings)]
    n_columns = min(len(standings), 2 if (look.inches or math.inf) > 1.5 * PANEL else 1)
    n_rows = [max(map(len, shown[i : i + n_columns])) for i in range(0, len(shown), n_columns)]
    height = ROW * sum(n_rows) + HEADING * len(n_rows)
    look = look.model_copy(update={"legend": "none" if look.legend == "none" else "below"})
    with canvas(NAME, look.inches or PANEL * n_columns, height, look) as figure:
        grid = figure.add_gridspec(len(n_rows), n_columns, height_ratios=n_rows)
        for i, (each, entries) in enumerate(zip(standings, shown, strict=True)):
            _draw_panel(figure.add_subplot(grid[i]), each, entries)
        needs = {entry.needs for entries in shown for entry in entries}
        handles = [Line2D([], [], label=f"needs {n}", **_mark(n)) for n in NEEDS if n in needs]
        forms = render(figure, None, look, handles)
    caption = (
        "How far each method is behind the first, with its paired 95 % interval. A method whose "
        "interval crosses the vertical line is tied with the first. Ranks follow the names, and a "
        "dash marks an unranked method."
    )
    if any(len(each.entries) > MAX_ROWS for each in standings):
        caption += " The tables have the methods that a panel leaves out."
    return Drawing(NAME, caption, forms)


def _shown(standings: Standings) -> list[Entry]:
    """Return the new methods, the usual baselines, and the best others that fit."""
    others = [e.label for e in standings.entries if e.is_baseline and e.key not in ALWAYS_SHOWN]
    n_free = max(1, MAX_ROWS - (len(standings.entries) - len(others)))
    return [entry for entry in standings.entries if entry.label not in others[n_free:]]


def _mark(need: str) -> dict[str, Any]:
    colour, marker = MARKS.get(need, (BLACK, "o"))
    return {"color": colour, "marker": marker, "markersize": 4.5, "linestyle": ""}


def _draw_panel(ax: Axes, standings: Standings, entries: Sequence[Entry]) -> None:
    """Draw the lead of a task's first method over some of its entries."""
    task = standings.task
    first = next((e for e in standings.entries if e.label in standings.ranks), entries[0])
    is_ratio = advantage(task, first, first).ratio
    ax.axvline(1 if is_ratio else 0, color=BLACK, linewidth=0.7)
    for y, entry in enumerate(entries):
        lead = advantage(task, first, entry)
        if lead.effect is None or lead.low is None or lead.high is None or lead.ratio != is_ratio:
            reason = next((state for state in entry.states if state != "finished"), "no interval")
            ax.text(0.98, y, reason, transform=ax.get_yaxis_transform(), ha="right", va="center")
            continue
        mark = _mark(entry.needs)
        ax.plot([lead.low, lead.high], [y, y], color=mark["color"])
        ax.plot(lead.effect, y, **mark)
    _scale_axis(ax, is_ratio=is_ratio)
    ranks = (standings.ranks.get(entry.label, "\N{EN DASH}") for entry in entries)
    names = [f"{e.label} ({r})" for e, r in zip(entries, ranks, strict=True)]
    ax.set_yticks(range(len(entries)), names, parse_math=False)
    for entry, text in zip(entries, ax.get_yticklabels(), strict=True):
        if not entry.is_baseline:
            text.set(weight="bold", color=NEW)
    ax.set_ylim(len(entries) - 0.4, -0.6)
    ax.set_title(f"{task.name}\n{'ratio' if is_ratio else 'difference'} of the {task.score_name}")


def _scale_axis(ax: Axes, *, is_ratio: bool) -> None:
    """Give the x axis a few ticks, on a logarithmic scale if it spans a factor of 10."""
    low, high = ax.dataLim.intervalx
    if is_ratio and 0 < 10 * low < high:
        ax.set_xscale("log")
        ax.xaxis.set_major_locator(LogLocator(numticks=5))
        ax.xaxis.set_minor_locator(NullLocator())
    else:
        ax.xaxis.set_major_locator(MaxNLocator(4))
