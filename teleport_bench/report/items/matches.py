"""Finds the cells of a table that are compared, and hands them to the verdict."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from teleport_bench.core.metrics import METRICS
from teleport_bench.report.items.cells import Configuration, find_rivals, methods_of
from teleport_bench.report.layout import Titles, further_settings, methods_that_vary
from teleport_bench.report.results import ReportedRun, Results, grouped
from teleport_bench.report.table import in_prose
from teleport_bench.report.verdict import GRAPH, Match, verdict
from teleport_bench.suite.effects import condition_of
from teleport_bench.suite.items import TableSpec, as_list
from teleport_bench.suite.pairing import NO_PAIR, Key, pairs
from teleport_bench.suite.settings import value_of

Pair = tuple[Configuration, Configuration]


def asked_pairs(
    cells: Mapping[Key, Configuration], spec: TableSpec, shared: Sequence[str]
) -> dict[tuple[str, str], list[tuple[Key, Key]]]:
    """Return the cells that `spec.difference` compares, by the labels of method and baseline."""
    methods = methods_of(cells)
    named = [key for _, key in spec.named("setting")]
    return {
        (method, baseline): pairs(
            methods.get(method, {}),
            methods.get(baseline, {}),
            same=named,
            same_if_varied=shared,
            is_deliberate=True,
        )
        for method, baseline in spec.pairs
    }


def compared_cells(
    cells: Mapping[Key, Configuration], spec: TableSpec, shared: Sequence[str]
) -> list[Pair]:
    """Return all pairs of two methods' cells that a difference, bold type or a verdict compares."""
    keys = [pair for asked in asked_pairs(cells, spec, shared).values() for pair in asked]
    if spec.best or not spec.difference:
        keys += [pair for name in spec.values for pair in find_rivals(cells, spec, shared, name)]
    compared = ((cells[a], cells[b]) for a, b in dict.fromkeys(keys))
    return [(a, b) for a, b in compared if a.method != b.method]


def verdict_of(
    view: Results, cells: Mapping[Key, Configuration], spec: TableSpec, shared: Sequence[str]
) -> str:
    """Say who is ahead in the first metric of a table."""
    if not spec.values:
        return ""
    metric = spec.values[0]
    places = _Places(view, spec)

    def name(label: str) -> str:
        return spec.rename.get(label, label)

    asked = asked_pairs(cells, spec, shared)
    found = [pair for of_methods in asked.values() for pair in of_methods]
    found = found if asked else find_rivals(cells, spec, shared, metric)
    named = [(name(cells[a].method), name(cells[b].method), a, b) for a, b in found]
    named = [each for each in named if each[0] != each[1] or asked]
    if len(methods_of(cells)) == 1:
        named = [*_variants_of_one_method(cells, places, name(view.runs[0].method))]

    matches = []
    for method, baseline, a, b in named:
        settings = places.of(cells[a].runs[0], cells[b].runs[0])
        results = cells[a].stats[metric], cells[b].stats[metric]
        matches.append(Match(method, baseline, *results, settings))
    label = METRICS[metric].label if len(spec.values) > 1 else ""
    lines = [verdict(matches, names_pairs=bool(asked), metric=label)]
    lines += [
        f"{in_prose(name(a))} against {in_prose(name(b))}: not compared, since they have {NO_PAIR}"
        for (a, b), of_methods in asked.items()
        if not of_methods
    ]
    return "\n".join(filter(None, lines))


class _Places:
    """Names the settings at which two runs of a table are compared."""

    def __init__(self, view: Results, spec: TableSpec) -> None:
        rows, pivot = as_list(spec.rows), as_list(spec.pivot)
        further = further_settings(view, [*rows, *pivot])
        self.keys = [*dict.fromkeys([*rows, *further, *pivot])]
        self._titles = Titles(view.runs)
        self._varied_by = {key: methods_that_vary(view.runs, key) for key in (GRAPH, *self.keys)}

    def of(self, method: ReportedRun, baseline: ReportedRun) -> dict[str, str]:
        """Return each setting in words, with the baseline's value if only that varies it."""
        return {
            key: self.phrase(key, baseline if method.method not in labels else method)
            for key, labels in self._varied_by.items()
        }

    def phrase(self, key: str, run: ReportedRun) -> str:
        """Return the value that a run was given, such as "Base-2" or "n = 8"."""
        return self._titles.phrase(key, value_of(run.planned_settings, key))


def _variants_of_one_method(
    cells: Mapping[Key, Configuration], places: _Places, method: str
) -> Iterator[tuple[str, str, Key, Key]]:
    """Pair the cells of a table's only method that differ in one of its settings, as its graph."""
    own = [key for key in places.keys if not condition_of(key) and key != "seed"]
    if not own:
        return
    varied = GRAPH if GRAPH in own else own[0]
    others = [key for key in places.keys if key != varied]
    by_name = grouped(cells, lambda at: f"{method}, {places.phrase(varied, cells[at].runs[0])}")
    variants = [
        (name, {at: cells[at].runs[0].planned for at in of}) for name, of in by_name.items()
    ]
    for i, (name, runs) in enumerate(variants):
        for other, other_runs in variants[i + 1 :]:
            yield from ((name, other, a, b) for a, b in pairs(runs, other_runs, same=others))
