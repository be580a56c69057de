"""Finds the figure of a page that shows what a claim is about."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import urlencode

from teleport_bench.core.metrics import TO_TARGET
from teleport_bench.report.drawing import Drawing
from teleport_bench.report.items.explorer import ANCHOR, EACH, Explorer
from teleport_bench.report.results import ReportedRun, Results
from teleport_bench.suite.items import ClaimSpec, FigureSpec


def link_to_figure(
    results: Results, claim: ClaimSpec, drawings: Sequence[Drawing], explorer: Explorer | None
) -> str:
    """Return the address of a claim's figure within the page; "" if there is none.

    That is a figure with the claim's metric and both of its sides, or else such a view of the
    explorer.
    """
    runs = claim.select(results.runs)
    methods = {run.method for run in runs}
    x = claim.x if claim.kind == "time_to" else TO_TARGET.get(claim.metric, claim.metric)
    # The cost of reaching a target can be read off the curves of the target's metric.
    targets = [run.spec.stop.metric for run in runs if run.spec.stop and claim.metric in TO_TARGET]
    metrics = [claim.metric, *targets[:1]]

    fits = {}
    for spec in (each.item for each in drawings if isinstance(each.item, FigureSpec)):
        shown = set(runs).intersection(spec.select(results.runs))
        has_sides = len({run.method for run in shown}) >= min(2, len(methods))
        if shown and has_sides and (spec.y in metrics or spec.x == claim.metric):
            is_of_kind = spec.curve if claim.kind == "drop" else spec.x == x
            fits[spec.name] = (is_of_kind, spec.y == claim.metric, len(shown))
    if fits:
        return f"#{max(fits, key=fits.__getitem__)}"
    return _link_to_explorer(explorer, runs, metrics, x) if explorer else ""


def _link_to_explorer(
    explorer: Explorer, runs: Sequence[ReportedRun], metrics: Sequence[str], x: str
) -> str:
    """Return the address of the explorer with a panel for each place of some runs."""
    choices = {}
    if drawable := [metric for metric in metrics if metric in explorer.metrics]:
        choices["y"] = drawable[0]
    if x in explorer.axes:
        choices["x"] = x
    if not choices:
        return ""
    groups = {run.seed_group for run in runs}
    curves = [each for each in explorer.curves if each.seed_group in groups]
    for i, (key, setting) in enumerate(explorer.settings.items()):
        titles = {setting.titles[at] for each in curves if (at := each.at[i]) is not None}
        if titles:
            choices[key] = titles.pop() if len(titles) == 1 else EACH
    return f"#{ANCHOR}?{urlencode({f'{ANCHOR}.{key}': value for key, value in choices.items()})}"
