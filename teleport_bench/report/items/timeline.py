"""Timelines: when a few nodes of each method compute, send and wait."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.patches import Patch

from teleport_bench.analysis.simulate import trace
from teleport_bench.conditions.network import Network
from teleport_bench.conditions.node_values import COMPUTE, of_nodes
from teleport_bench.costs.spans import Span, activities_of
from teleport_bench.report.csv_files import frame_to_csv
from teleport_bench.report.drawing import Content, Drawing, panels, render
from teleport_bench.report.results import ReportedRun, Results, grouped
from teleport_bench.report.style import BLUE, VERMILION
from teleport_bench.steps.facts import UnknownCostError
from teleport_bench.suite.items import TimelineSpec

USUAL_ROUNDS = 5
"""By default a timeline shows so many rounds of the slowest method."""

MAX_ROUNDS = 200
MAX_PANELS = 12

BARS = {
    "waiting": ("#e3e3e3", -0.4, 0.8),
    "computing": (BLUE, -0.4, 0.52),
    "sending": (VERMILION, 0.16, 0.24),
}
"""The colour, offset and height of the bars in a node's row. A node can send while it computes."""


def content(results: Results, spec: TimelineSpec) -> Content:
    """Return the figure of a `[[timeline]]`."""
    return Content(draw=lambda: draw(results, spec))


def draw(results: Results, spec: TimelineSpec) -> Drawing:
    """Draw a timeline, with a panel for the first finished run of each method and configuration."""
    finished = [run for run in results.view(spec).runs if run.status == "finished"]
    runs = [cell[0] for cell in grouped(finished, lambda run: run.cell).values()]
    caption = spec.caption or "When nodes compute, send and wait"
    if len(runs) > MAX_PANELS:
        caption += f" (the first {MAX_PANELS} of {len(runs)}; select others by methods or where)"
        runs = runs[:MAX_PANELS]
    networks = {run: Network.model_validate(results.network(spec.network, run)) for run in runs}
    ends = (_trace(run, networks[run], math.inf, USUAL_ROUNDS, [])[1] for run in runs)
    until = float(COMPUTE.read_value(spec.until or max(ends, default=0.0) or 1.0))
    has_one_each = len({run.label for run in runs}) == len(runs)
    n_rows = spec.nodes if isinstance(spec.nodes, int) else len(spec.nodes)
    look = results.suite.style(spec)
    points: list[dict[str, Any]] = []
    size = 6.4, 0.45 + 0.17 * n_rows
    options: dict[str, Any] = {"columns": 1, "sharex": True, "sharey": False}
    with panels(spec.name, max(1, len(runs)), look, size, **options) as (figure, grid, _):
        for ax, run in zip(grid, runs, strict=False):
            title = run.label if has_one_each else results.name_of(run)
            nodes = _shown_nodes(spec, run, networks[run])
            spans, end = _trace(run, networks[run], until, MAX_ROUNDS, nodes)
            rows = [list(activities_of(node, spans, end)) for node in nodes]
            _draw_panel(ax, nodes, rows)
            ax.set_title(title, loc="left", parse_math=False)
            points += [{"method": title, **span._asdict()} for row in rows for span in row]
        grid[-1].set(xlim=(0, until), xlabel=results.axis_label("time", spec.network))
        handles = [Patch(color=BARS[name][0], label=name) for name in sorted(BARS)]
        forms = render(figure, results.suite.note, look, handles)
    table = pd.DataFrame(points, columns=["method", *Span._fields])
    forms["csv"] = frame_to_csv(table, float_format=".6g")
    return Drawing(spec.name, caption, forms, spec, points)


def _trace(
    run: ReportedRun, network: Network, until: float, rounds: int, nodes: Sequence[int]
) -> tuple[list[Span], float]:
    """Return `trace` of a run; it is empty if an earlier release has not counted its calls."""
    rounds = min(rounds, round(run.curves["rounds"][-1]))
    counted = run.record if run.needs_record else None
    try:
        return trace(counted or run.spec, network, until, rounds, run.parameters, nodes)
    except UnknownCostError:
        return [], 0.0


def _shown_nodes(spec: TimelineSpec, run: ReportedRun, network: Network) -> list[int]:
    """Return the nodes that a timeline lists, or the first ones with one of the slowest."""
    if isinstance(spec.nodes, list):
        return spec.nodes
    nodes = list(range(min(spec.nodes, run.spec.nodes)))
    slowest = int(of_nodes(network.compute, run.spec.nodes, run.spec.seed).argmax())
    return [*nodes[:-1], max(nodes[-1], slowest)]


def _draw_panel(ax: Axes, nodes: Sequence[int], rows: Sequence[Sequence[Span]]) -> None:
    """Draw the bars of each node, from top to bottom."""
    for y, row in enumerate(rows):
        for activity, (colour, offset, height) in BARS.items():
            bars = [(s.start, s.end - s.start) for s in row if s.activity == activity]
            # Edges tell consecutive gradients apart, but would hide short messages.
            edges: dict[str, Any] = {
                "edgecolor": "white",
                "linewidth": 0.4 * (activity == "computing"),
            }
            ax.broken_barh(bars, (y + offset, height), facecolor=colour, **edges)
    ax.set_yticks(range(len(nodes)), map(str, nodes))
    ax.set(ylim=(len(nodes) - 0.5, -0.5), ylabel="node")
    ax.grid(visible=False)
