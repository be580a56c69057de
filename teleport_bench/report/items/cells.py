"""The cells of a suite's tables: their statistics and their notation."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from teleport_bench.core.metrics import METRICS
from teleport_bench.report.results import ReportedRun, grouped
from teleport_bench.report.statistics import summarise
from teleport_bench.report.table import BYTE_UNITS, Stat, unit_of
from teleport_bench.suite.items import TableSpec, of_metric

SMALL = 1e-3
"""Below this, a number is written with a power of ten."""

MANY_BYTES = 1e6
"""From here on, bytes get a unit even if the table has no scale."""


def with_one_notation(spec: TableSpec, runs: Sequence[ReportedRun]) -> TableSpec:
    """Give all values of a metric a power of ten if one of its means needs it, and bytes a unit."""
    groups = grouped(runs, lambda run: run.seed_group).values()
    forms = {name: of_metric(spec.format, name, None) for name in spec.values}
    scales = {name: of_metric(spec.scale, name, 1.0) for name in spec.values}
    for name in (name for name in spec.values if forms[name] is None):
        means = [abs(stat_of(group, name, spec).summary.mean or 0) for group in groups]
        largest = max(means, default=0)
        if scales[name] == 1 and largest >= MANY_BYTES and unit_of(name, 1 / MANY_BYTES):
            scales[name] = min(scale for scale in BYTE_UNITS if scale * largest >= 1)
        is_small = any(0 < scales[name] * mean < SMALL for mean in means)
        if is_small and METRICS[name].format.endswith("g}"):
            forms[name] = "{:.2e}"
    return spec.model_copy(update={"format": forms, "scale": scales})


def stat_of(runs: Sequence[ReportedRun], metric: str, spec: TableSpec) -> Stat:
    """Summarise a metric over the seeds of one configuration."""
    results = [run.result(metric) for run in runs]
    return Stat(
        summarise(results, [run.status for run in runs]),
        metric,
        scale=of_metric(spec.scale, metric, 1.0),
        form=of_metric(spec.format, metric, None),
        by_seed={run.spec.seed: result for run, result in zip(runs, results, strict=True)},
        is_outdated=any(run.is_edited for run in runs),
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
