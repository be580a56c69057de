"""The notes below a suite's table, which say what its cells mean."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from teleport_bench.core.metrics import METRICS, setting
from teleport_bench.report.edges import notes_on_edges
from teleport_bench.report.items import differences
from teleport_bench.report.results import ReportedRun, Results, chosen_value, grouped, mixed_origins
from teleport_bench.report.table import Stat, Table, in_prose, listed
from teleport_bench.suite.checks import TUNED_SETTINGS
from teleport_bench.suite.items import TableSpec, of_metric
from teleport_bench.suite.pairing import lacks, varies

CENSORED = (
    "Not reached: some runs ended before the target, so the true mean is above the value, which "
    "counts their rounds."
)


def notes_on(table: Table, view: Results, spec: TableSpec) -> list[str]:
    """Explain a table of these runs, and warn of what makes it doubtful."""
    cells = [cell for row in table.rows for cell in row]
    stats = [cell for cell in cells if isinstance(cell, Stat)]
    counts = sorted(len(stat.by_seed) for stat in stats) or [0]
    # "5" if all cells have five seeds, and "3 to 5" otherwise.
    n = " to ".join(map(str, dict.fromkeys([counts[0], counts[-1]])))
    notes = [f"Mean ± sample standard deviation over {n} seeds." if n != "1" else "One seed."]
    if spec.chosen:
        notes = [f"The choice of tuning: {setting(spec.chosen).label}."]
    if spec.difference:
        notes += differences.explain(
            cells, [spec.rename.get(m, m) for m in spec.difference], counts[-1]
        )
    if any(stat.summary.censored for stat in stats):
        notes.append(CENSORED)
    if spec.chosen != "active" and (active := "; ".join(_active_nodes(view.reported, spec))):
        notes.append(f"Active nodes: {active}.")
    if table.csv_only:
        notes.append(f"The CSV file and the table {TUNED_SETTINGS} have the other tuned settings.")
    notes += [*table.warnings, *mixed_origins(view), *notes_on_edges(view.runs, view.choices)]
    for scale, names in grouped(spec.values, lambda m: of_metric(spec.scale, m, 1.0)).items():
        if scale != 1:
            what = " and ".join(METRICS[name].label for name in names)
            notes.append(f"{'Values' if names == spec.values else what} times {scale:g}.")
    if table.bold:
        notes.append("Bold: the best mean among the methods with equal settings.")
    return notes


def _active_nodes(runs: Sequence[ReportedRun], spec: TableSpec) -> Iterator[str]:
    """Yield the k of each method that has active nodes, unless the table shows it anyway."""
    labels: dict[str, list[str]] = {}
    for method, of_method in grouped(runs, lambda run: run.label).items():
        label = spec.rename.get(method, method)
        planned = [run.planned for run in of_method]
        is_shown = re.search(r"\bk ?=", label) or varies(planned, "active", apart_from=["nodes"])
        if is_shown or lacks(planned[0], "active"):
            continue
        by_nodes = grouped(of_method, lambda run: run.spec.nodes)
        chosen = {n: chosen_value(by_nodes[n], "active") for n in sorted(by_nodes)}
        k = ", ".join(f"{k} at n = {n}" for n, k in chosen.items())
        if len({*chosen.values()}) == 1:
            k = chosen_value(of_method, "active")
        tuned = "a tuned " if "active" in planned[0].tuned else ""
        labels.setdefault(f"{tuned}k = {k}", []).append(in_prose(label))
    for k, names in labels.items():
        yield f"{listed(names, len(names))} {'have' if names[1:] else 'has'} {k}"
