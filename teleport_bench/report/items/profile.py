"""Performance profiles: how often each method is within a factor of the best.

Source: Dolan and More, Benchmarking optimization software with performance profiles, 2002.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass

import networkx as nx
import numpy as np
import pandas as pd
from matplotlib.lines import Line2D
from matplotlib.ticker import LogLocator, NullLocator, PercentFormatter

from teleport_bench.core.metrics import METRICS
from teleport_bench.report.drawing import Content, Drawing, panels, render
from teleport_bench.report.limits import limits_of
from teleport_bench.report.results import ReportedRun, Results, grouped
from teleport_bench.report.style import styles_of
from teleport_bench.report.table import Cell, Table
from teleport_bench.suite.comparisons import Comparison, comparisons, variants
from teleport_bench.suite.items import ProfileSpec
from teleport_bench.suite.plan import PlannedRun


@dataclass(frozen=True)
class Profile:
    """The costs of several methods on the same cases, each of which is a problem and a seed."""

    spec: ProfileSpec
    """The profile's entry in the suite."""
    costs: pd.DataFrame
    """A row for each case and a column for each method. A cost is infinite if the run diverged or
    missed its target, and NaN if the run is missing or raised an error."""

    @property
    def ratios(self) -> pd.DataFrame:
        """The costs relative to the best method of each case.

        A ratio is infinite if the method missed its target, or if only the best cost is zero.
        """
        best = self.costs.min(axis=1)
        ratios = self.costs.div(best, axis=0).mask(self.costs.eq(best, axis=0), 1.0)
        return ratios.mask(self.costs == math.inf, math.inf)

    @property
    def ranks(self) -> pd.DataFrame:
        """The rank of each method in each case, from 1; equal costs share their mean rank."""
        return self.costs.rank(axis=1)


def content(results: Results, spec: ProfileSpec) -> Content:
    """Return the table and the figure of a `[[profile]]`."""
    performance = profile(results, spec)
    ranks = table(performance)
    ranks.notes.extend(limits_of(results.view(spec)))
    return Content(ranks, lambda: drawing(results, performance))


def profile(results: Results, spec: ProfileSpec) -> Profile:
    """Collect the cost of every method on every problem and seed, for a performance profile."""
    runs = results.view(spec, [spec.metric]).runs
    by_cell = grouped(runs, lambda run: run.planned.configuration)
    cases = [
        case
        for cells in _contests([of_cell[0].planned for of_cell in by_cell.values()], spec)
        for case in grouped(
            (run for cell in cells for run in by_cell[cell.configuration]),
            lambda run: run.spec.seed,
        ).values()
    ]
    costs = [{run.label: _cost(run, spec.metric) for run in case} for case in cases]
    labels = list(dict.fromkeys(run.label for run in runs))
    return Profile(spec, pd.DataFrame(costs, columns=labels, dtype=float))


def _contests(cells: Sequence[PlannedRun], spec: ProfileSpec) -> list[list[PlannedRun]]:
    """Return the largest groups of cells that are all compared with each other."""
    if len({cell.label for cell in cells}) == 1:
        return [[cell] for cell in cells]
    listed = comparisons(cells, metric=spec.metric)
    for group in variants(cells, metric=spec.metric):
        listed += itertools.starmap(Comparison, itertools.combinations(group, 2))
    position = {cell.configuration: i for i, cell in enumerate(cells)}
    graph = nx.Graph(
        (position[each.method.configuration], position[each.baseline.configuration])
        for each in listed
        if each.method.label != each.baseline.label and each.agrees_in(spec.by or ())
    )
    return [[cells[i] for i in clique] for clique in sorted(map(sorted, nx.find_cliques(graph)))]


def _cost(run: ReportedRun, metric: str) -> float:
    if run.status in ("missing", "failed") or run.is_edited:
        return math.nan
    cost = run.result(metric)
    return math.inf if cost.censored else cost.value


def table(performance: Profile) -> Table:
    """Tabulate each method's mean rank, and how often it succeeds, wins, or is within 2x."""
    rows: list[list[Cell]] = []
    spec = performance.spec
    all_ratios = performance.ratios
    ranks = performance.ranks
    for label in map(str, performance.costs):
        ratios = all_ratios[label].dropna()
        if ratios.empty:
            rows.append([label, "", "", "", "", "missing"])
            continue
        mean_rank = round(float(ranks[label].mean()), 2)
        solved = f"{sum(ratio < math.inf for ratio in ratios)} of {len(ratios)}"
        within = [sum(ratio <= factor for ratio in ratios) for factor in (1, 2)]
        median = ratios.median()
        median_text = f"{median:.3g}" if median < math.inf else "none"
        rows.append([label, mean_rank, solved, *within, median_text])
    # By mean rank, with methods that have no results last.
    rows.sort(key=lambda row: (row[1] == "", row[1]))
    name = METRICS[spec.metric].label
    n_cases = len(performance.costs)
    return Table(
        spec.name,
        spec.caption or f"Methods by {name}",
        ["method", "mean rank", "solved", "best", "within 2x", "median ratio to the best"],
        ["method", "mean_rank", "solved", "best", "within_2", "median_ratio"],
        rows,
        [
            f"{name}, over {n_cases} cases (problems and seeds). Equal costs share a rank, and so "
            "do all runs that diverged or missed the target. median ratio: none if half of the "
            "cases are not solved."
        ],
        spec,
    )


def drawing(results: Results, performance: Profile) -> Drawing:
    """Draw the share of cases that each method solves within a factor of the best method."""
    spec = performance.spec
    ratios = performance.ratios
    look = results.suite.style(spec)
    values = ratios.to_numpy(float)
    x_max = float(values[np.isfinite(values)].max(initial=2.0)) * 1.1
    styles = styles_of(results.view(spec), look)
    styles = {label: style for label, style in styles.items() if label in ratios}
    name = METRICS[spec.metric].label
    with panels(spec.name, 1, look, (4.4, 3.2)) as (figure, (ax,), _):
        for label, style in styles.items():
            ascending = np.sort(ratios[label].dropna())
            if len(ascending):
                # The empirical distribution of the ratios; unsolved cases keep it below 100 %.
                x = [1.0, *ascending[ascending < math.inf], x_max]
                y = [(ascending <= factor).mean() for factor in x]
                ax.step(x, y, where="post", markevery=0.15, **style.line)
        ax.set(xscale="log", xlim=(0.97, x_max), ylim=(0, 1.03))
        ax.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
        ax.xaxis.set_minor_locator(NullLocator())
        ax.xaxis.set_major_formatter("{x:g}x")
        ax.yaxis.set_major_formatter(PercentFormatter(1.0))
        ax.set(xlabel=f"{name}, over that of the best method", ylabel="cases solved")
        handles = [Line2D([], [], label=label, **style.line) for label, style in styles.items()]
        caption = (
            f"{spec.caption or name}: the fraction of cases within a factor of the best method."
        )
        return Drawing(spec.name, caption, render(figure, results.suite.note, look, handles), spec)
