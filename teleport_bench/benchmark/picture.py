"""Draws the ranks of all methods on all tasks as one picture."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence

import numpy as np
import seaborn as sns
from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.patches import Rectangle

from teleport_bench.benchmark.ranks import Standings, mean_ranks, note_on_mean_ranks, tuned_less
from teleport_bench.report.drawing import PLAIN, Drawing, canvas, render
from teleport_bench.suite.styles import StyleSpec

NAME = "ranks"

ROW, COLUMN, LABELS, HEADINGS = 0.2, 0.95, 2.5, 0.75
"""In inches: the height of a row, the width of a column, and the room for their names."""

DARK = 0.3
"""The best share of the ranks, whose colours are dark enough for white text."""

NEW = "#c2410c"
"""The colour that marks a method which is no baseline."""


def rank_picture(
    standings: Sequence[Standings], look: StyleSpec = PLAIN, name: str = NAME
) -> Drawing:
    """Draw a cell for each method and task, with the rank and the score; darker is better."""
    means = mean_ranks(standings)
    new = {entry.label for each in standings for entry in each.entries if not entry.is_baseline}
    width = len(standings)
    with canvas(name, LABELS + COLUMN * width, HEADINGS + ROW * len(means), look) as figure:
        ax = figure.add_subplot()
        for x, each in enumerate(standings):
            for y, label in enumerate(means):
                _draw_cell(ax, x, y, each, label)
        ax.set(xlim=(0, width), ylim=(len(means), 0))
        ax.set_xticks(np.arange(width) + 0.5, [*map(_heading, standings)], size="small")
        names = [f"{m}  ({rank:.1f})" if math.isfinite(rank) else m for m, rank in means.items()]
        less = tuned_less(standings)
        names = [f"{text}*" if m in less else text for m, text in zip(means, names, strict=True)]
        ax.set_yticks(np.arange(len(means)) + 0.5, names, parse_math=False)
        for y, (label, text) in enumerate(zip(means, ax.get_yticklabels(), strict=True)):
            if label in new:
                text.set(weight="bold", color=NEW)
                frame = Rectangle((0, y), width, 1, fill=False, ec=NEW, lw=1.5, clip_on=False)
                ax.add_patch(frame)
        ax.xaxis.tick_top()
        ax.tick_params(length=0)
        ax.grid(visible=False)
        sns.despine(ax=ax, left=True, bottom=True)
        ties = "Methods that cannot be told apart share a rank."
        if any(each.places for each in standings):
            ties = "The tables say which of these ranks are tied. A dash marks an unranked method."
        caption = (
            "The rank and the mean score of each method on each task, at equal time; darker is "
            f"better. {ties} An empty cell was not run. The mean rank follows each name."
            f"{note_on_mean_ranks(standings)}"
        )
        if less:
            caption += " *: tuned less than the baselines, since it declares no search_space."
        return Drawing(name, caption, render(figure, None, look))


def _draw_cell(ax: Axes, x: int, y: int, standings: Standings, label: str) -> None:
    """Draw the rank and the score of a method on a task."""
    if (entry := standings.entry(label)) is None:
        return
    write = functools.partial(ax.text, y=y + 0.55, size="small", ha="right", va="center")
    rank = standings.ranks.get(label)
    share = (rank - 1) / max(1, len(standings.ranks) - 1) if rank else 1
    colour = colormaps["Blues"](0.92 * (1 - share) ** 1.5) if rank else "#e5e5e5"
    ax.add_patch(Rectangle((x, y), 1, 1, fc=colour, ec="white"))
    summary = entry.summary()
    if summary.mean is None:
        score = "failed" if "failed" in entry.states else "diverged"
    else:
        score = f"{summary.mean:.1e}" if standings.task.is_gap else f"{summary.mean:.3f}"
    ink = "white" if share < DARK else "#222222"
    write(x + 0.26, s=str(rank or "\N{EN DASH}"), color=ink, weight="bold")
    write(x + 0.93, s=score, color=ink)


def _heading(standings: Standings) -> str:
    """Return a task's name in at most two lines, above the name of its score."""
    task = standings.task
    first, _, rest = task.family.partition("_")
    arrow = "↑" if task.metric.sign > 0 else "↓"
    return f"{first}\n{rest.replace('_', ' ')}\n{task.score_name.split()[-1]} {arrow}"
