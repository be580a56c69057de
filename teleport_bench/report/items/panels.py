"""Divides the runs of a figure into panels and lines."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from teleport_bench.core.dotted_keys import is_part
from teleport_bench.core.metrics import AXIS_LABELS
from teleport_bench.report.layout import (
    Titles,
    Values,
    in_order,
    problem_of,
    unnamed_axes,
    values_of,
    with_settings_in_labels,
    with_written_lengths,
)
from teleport_bench.report.results import ReportedRun, Results
from teleport_bench.report.style import (
    DASHES,
    MARKERS,
    Style,
    alternatives,
    apply_overrides,
    markers_from,
    style_of,
    styles_of,
)
from teleport_bench.suite.items import FigureSpec, as_list
from teleport_bench.suite.roles import GRAPH
from teleport_bench.suite.settings import show


class Panel(NamedTuple):
    """One panel of a figure."""

    at: dict[str, Any]
    """The values of the settings that select its runs, by dotted key."""
    row_title: str
    column_title: str
    y_axis: int
    """The index of the first panel that has its problems, and so its y axis."""


class Layout(NamedTuple):
    """The arrangement of a figure."""

    view: Results
    """Its runs, each with the label of its line."""
    panels: list[Panel]
    """Its panels, row by row."""
    n_columns: int
    """The panels in a row; 0 if they do not form a grid, and may be wrapped."""
    keys: list[str]
    """The settings that make its panels and lines."""


def arrange(results: Results, spec: FigureSpec) -> Layout:
    """Give every setting that varies in a figure its panels or its lines."""
    view = results.view(spec, [*(AXIS_LABELS if spec.curve else [spec.x]), spec.y])
    view = with_written_lengths(view)
    further = unnamed_axes(view.runs, spec.keys)
    of_panels = [key for key in further if key == "nodes" or is_part(key, "problem")]
    of_lines = [key for key in further if key not in of_panels]
    view = with_settings_in_labels(view, of_lines)
    column_keys = as_list(spec.columns) or of_panels[:1]
    row_keys = [*(key for key in of_panels if key not in column_keys), *as_list(spec.rows)]
    keys = [*row_keys, *column_keys]
    titles = Titles(view.runs)

    def name(keys: Sequence[str], values: Values) -> str:
        given = spec.panel_titles if keys == as_list(spec.columns) else {}
        return ", ".join(
            given.get(show(value), titles.phrase(key, value, long=True))
            for key, value in zip(keys, values, strict=False)
        )

    rows = _panel_values(view.runs, row_keys, alphabetical=isinstance(spec.rows, str))
    columns = _panel_values(view.runs, column_keys, alphabetical=isinstance(spec.columns, str))
    panels = []
    first_of_problems: dict[frozenset[str], int] = {}
    for index, (row, column) in enumerate(itertools.product(rows, columns)):
        at = dict(zip(row_keys, row, strict=False)) | dict(zip(column_keys, column, strict=False))
        problems = frozenset(map(problem_of, runs_at(view.runs, at)))
        y_axis = 0 if spec.ylim else first_of_problems.setdefault(problems, index)
        panels.append(Panel(at, name(row_keys, row), name(column_keys, column), y_axis))
    return Layout(view, panels, len(columns) if row_keys else 0, [*keys, *of_lines])


def _panel_values(
    runs: Sequence[ReportedRun], keys: Sequence[str], *, alphabetical: bool
) -> list[Values]:
    """Return the values of some settings for each row or column of panels; [()] for only one."""
    deciding = [run for run in runs if not any(ignores(run, key) for key in keys)] or runs
    combinations = in_order((values_of(run, keys) for run in deciding), alphabetical=alphabetical)
    return [values for values in combinations if None not in values] or [()]


def ignores(run: ReportedRun, key: str) -> bool:
    """Tell whether a setting is the topology, and the run's algorithm has its own graph instead."""
    return is_part(key, GRAPH) and GRAPH in run.planned.roles.unused


def runs_at(runs: Sequence[ReportedRun], at: dict[str, Any]) -> list[ReportedRun]:
    """Select the runs of a panel. A method with its own graph is a reference for all graphs."""
    has_graphs = any(not ignores(run, "topology") for run in runs)
    return [
        run
        for run in runs
        if all(run.value(k) == v or (has_graphs and ignores(run, k)) for k, v in at.items())
    ]


def lines_of(view: Results, spec: FigureSpec) -> dict[str, tuple[Style, list[str]]]:
    """Assign the methods of a figure to its lines.

    Each method has its own line, except in a figure against k or with points for k, where one line
    joins all methods whose labels differ only in k.

    Args:
        view: The runs of the figure, as `arrange` labels them.
        spec: The figure's entry in the suite.

    Returns:
        By the name of each line: its style, and the labels of its runs.
    """
    lines: dict[str, tuple[Style, list[str]]] = {}
    look = view.suite.style(spec)
    first_runs = {run.label: run for run in reversed(view.reported)}
    shows_k = "active" in (spec.x, *as_list(spec.points))
    for method, style in styles_of(view, look).items():
        # Against k, "TELEPORTATION, k=2" and "TELEPORTATION, k=4" are points of one line.
        stem = re.sub(r",? *k ?= ?\d+$", "", method) if shows_k else method
        labels = dict.fromkeys(run.label for run in view.reported if run.method == method)
        runs = [first_runs[label] for label in labels]
        for run, own_style in zip(runs, _styles_of_variants(style, runs), strict=True):
            name = stem + run.label.removeprefix(method)
            if name not in lines:
                is_variant = run.label != method
                own = apply_overrides(own_style, run.label, look) if is_variant else own_style
                lines[name] = (own, [run.label])
                continue
            first_style, joined = lines[name]
            if not style.is_users:
                of_any_k = style_of(run.spec.algorithm["name"], "best", "ring")
                first_style = first_style._replace(colour=of_any_k.colour, marker="o")
                first_style = apply_overrides(first_style, joined[0], look)
            lines[name] = (first_style, [*joined, run.label])
    if spec.points:  # which have no dashes to tell them apart
        taken: set[tuple[str, str]] = set()
        for name, (style, of_line) in lines.items():
            free = (m for m in (style.marker, *MARKERS) if m and (style.colour, m) not in taken)
            lines[name] = (style._replace(marker=next(free, style.marker)), of_line)
            taken.add((style.colour, lines[name][0].marker))
    return lines


def _styles_of_variants(style: Style, runs: Sequence[ReportedRun]) -> Iterator[Style]:
    """Yield a style for each line of a method: its colour, with other dashes and markers."""
    graphs = [run.spec.topology["name"] for run in runs]
    taken: set[tuple[float, ...]] = set()
    for graph, marker in zip(graphs, itertools.cycle(markers_from(style.marker))):
        dashes = DASHES.get(graph, style.dashes) if len(set(graphs)) > 1 else style.dashes
        own = next(s for s in alternatives(style._replace(dashes=dashes)) if s.dashes not in taken)
        taken.add(own.dashes)
        yield own._replace(marker=marker)
