"""The cells of a suite's tables: their statistics, their notation, and which of them are bold."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from teleport_bench.core.metrics import METRICS, TO_TARGET
from teleport_bench.report.results import ReportedRun, grouped
from teleport_bench.report.statistics import summarise
from teleport_bench.report.table import Stat
from teleport_bench.suite.items import TableSpec, of_metric
from teleport_bench.suite.pairing import BUDGET, Key, by_method, pairs
from teleport_bench.suite.plan import PlannedRun

SMALL = 1e-3
"""Below this, a number is written with a power of ten."""


def with_one_notation(spec: TableSpec, runs: Sequence[ReportedRun]) -> TableSpec:
    """Give all values of a metric a power of ten if one of its means needs it."""
    groups = grouped(runs, lambda run: run.seed_group).values()
    forms = {name: of_metric(spec.format, name, None) for name in spec.values}
    for name in spec.values:
        if forms[name] is None and METRICS[name].format.endswith("g}"):
            stats = (stat_of(group, name, spec) for group in groups)
            if any(0 < abs(stat.scale * (stat.summary.mean or 0)) < SMALL for stat in stats):
                forms[name] = "{:.2e}"
    return spec.model_copy(update={"format": forms})


def stat_of(runs: Sequence[ReportedRun], metric: str, spec: TableSpec) -> Stat:
    """Summarise a metric over the seeds of one configuration."""
    results = [run.result(metric) for run in runs]
    return Stat(
        summarise(results, [run.status for run in runs]),
        metric,
        scale=of_metric(spec.scale, metric, 1.0),
        form=of_metric(spec.format, metric, None),
        by_seed={run.spec.seed: result for run, result in zip(runs, results, strict=True)},
    )


class Configuration(NamedTuple):
    """The runs over which a table averages."""

    runs: Sequence[ReportedRun]
    stats: dict[str, Stat]
    """Their summary, by metric."""

    @classmethod
    def of(cls, runs: Sequence[ReportedRun], spec: TableSpec) -> Configuration:
        """Summarise the metrics of a table."""
        return cls(runs, {metric: stat_of(runs, metric, spec) for metric in spec.values})

    @property
    def method(self) -> str:
        """The label of its method in the suite."""
        return self.runs[0].method


def methods_of(cells: Mapping[Key, Configuration]) -> dict[str, dict[Key, PlannedRun]]:
    """Return one run of each configuration, by the label of its method."""
    return by_method({key: cell.runs[0].planned for key, cell in cells.items()})


def find_rivals(
    cells: Mapping[Key, Configuration], spec: TableSpec, same_if_varied: Sequence[str], metric: str
) -> list[tuple[Key, Key]]:
    """Find all pairs of a table's cells that may be compared, also within one method."""
    methods = methods_of(cells)
    return [
        (a, b)
        for first, second in itertools.combinations_with_replacement(methods, 2)
        for a, b in pairs(
            methods[first],
            methods[second],
            same=[key for _, key in spec.named("setting")],
            same_if_varied=same_if_varied,
            is_deliberate={first, second} <= {*spec.compared},
            # For the cost of reaching a target, the budget only says when to give up.
            may_differ=[BUDGET] if metric in TO_TARGET else [],
        )
        if a != b
    ]


def find_best(
    cells: Mapping[Key, Configuration],
    spec: TableSpec,
    block_of: Callable[[Key], object],
    same_if_varied: Sequence[str],
) -> set[tuple[Key, str]]:
    """Find the cells that are printed in bold.

    A cell competes with those in its block that it may be compared with. If there are none, as for
    all-reduce SGD beside blocks of graphs, it competes with all that it may be compared with.

    Args:
        cells: The configurations of a table, by any key.
        spec: The table's entry in the suite.
        block_of: Returns what is equal for the keys of one block and column.
        same_if_varied: The settings that make blocks although the table does not name them.

    Returns:
        The key and the metric of each cell that has competitors, and none that may be better.
    """
    best = set()
    for metric in spec.values if spec.best else ():
        rivals: dict[Key, set[Key]] = defaultdict(set)
        for a, b in find_rivals(cells, spec, same_if_varied, metric):
            rivals[a].add(b)
            rivals[b].add(a)
        for key, others in rivals.items():
            nearest = {other for other in others if block_of(other) == block_of(key)} or others
            if all(_is_no_worse(cells[key].stats[metric], cells[o].stats[metric]) for o in nearest):
                best.add((key, metric))
    return best


def _is_no_worse(a: Stat, b: Stat) -> bool:
    """Tell whether a mean is known to be no worse; means that are printed alike are equal."""
    mean, other = a.summary.mean, b.summary.mean
    sign = METRICS[a.metric].sign
    if mean is None:
        return False
    if b.summary.bound is not None:
        return sign * (mean - b.summary.bound) >= 0
    if other is None:  # a run that has diverged loses, but one that is yet to be made may win
        return any(state != "missing" for state, _ in b.summary.states)
    return sign * (mean - other) >= 0 or a.format(mean) == b.format(other)
