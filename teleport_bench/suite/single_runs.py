"""Picks the runs of some methods from a suite, and makes a suite of just these."""

from __future__ import annotations

from collections.abc import Sequence

from teleport_bench.core.errors import UserError, brief, suggest_name
from teleport_bench.core.metrics import ROUND_TIME, is_simulated
from teleport_bench.suite.keys import MAX_ITEMS
from teleport_bench.suite.plan import PlannedRun
from teleport_bench.suite.settings import matches, show, value_of
from teleport_bench.suite.suite import Suite


def labels_matching(suite: Suite, patterns: Sequence[str]) -> set[str]:
    """Return the labels that match some patterns; one that matches none may name an algorithm."""
    runs = suite.planned()
    labels: set[str] = set()
    for pattern in patterns:
        by_label = {run.label for run in runs if matches(run.label, pattern)}
        matching = by_label or {run.label for run in runs if run.spec.algorithm["name"] == pattern}
        if not matching:
            known = list(dict.fromkeys(run.label for run in runs))
            raise UserError(
                f"{suite.name} has no method {brief(pattern)}{suggest_name(pattern, known)}"
            )
        labels |= matching
    return labels


def suite_of_runs(suite: Suite, runs: Sequence[PlannedRun], name: str) -> Suite:
    """Return a suite with a method for each of some distinct runs, all of whose settings are fixed.

    Its table has the metrics of the given suite's tables, except the simulated ones.
    """
    if len(runs) > MAX_ITEMS:
        raise UserError(
            f"these methods have {len(runs)} runs, but at most {MAX_ITEMS} can be chosen: make "
            "the grid smaller, as in --set grid.seed=[0]"
        )
    methods = []
    for run in runs:
        namesakes = [other.settings for other in runs if other.label == run.label]
        varied = (key for key in run.settings if len({value_of(s, key) for s in namesakes}) > 1)
        shown = [key for key in varied if key not in ("eval_every", *run.tuned)]
        label = ", ".join([run.label, *(f"{key} {show(run.settings[key])}" for key in shown)])
        settings = run.spec.model_dump(mode="json", exclude_none=True)
        methods.append({"label": label.replace("{", "{{").replace("}", "}}"), **settings})
    metrics = [metric for table in suite.spec.table for metric in table.values]
    known = set.intersection(*({*run.spec.resolve().known_metrics()} for run in runs))
    values = [metric for metric in metrics if metric in known and not is_simulated(metric)]
    table = {"name": "runs", "values": list(dict.fromkeys([*values, ROUND_TIME]))}
    source = {"title": suite.spec.title, "method": methods, "table": [table]}
    return Suite.from_source(name, source)
