"""Chooses the method or baseline for which a pattern in `difference`, such as "D-SGD*", stands.

The tuning score decides, so that the reported seeds choose nothing.
"""

from __future__ import annotations

import math
import re
import statistics
from collections.abc import Collection, Hashable, Sequence

from teleport_bench.core.dotted_keys import is_part
from teleport_bench.core.metrics import METRICS
from teleport_bench.report.results import Results, grouped
from teleport_bench.search.choice import Tuned
from teleport_bench.suite.comparisons import Comparison
from teleport_bench.suite.effects import Condition, condition_of, objective_of
from teleport_bench.suite.items import TableSpec
from teleport_bench.suite.roles import GRAPH, Role
from teleport_bench.suite.settings import value_of

OF_TASK = (Condition.PROBLEM, Condition.NODES, Condition.BUDGET)


def name_of(name: str, spec: TableSpec, labels: Collection[str]) -> str:
    """Return what a table calls a label of its `difference`, or a pattern: "best D-SGD"."""
    if name in spec.rename or name in labels:
        return spec.rename.get(name, name)
    stem = re.split(r"[*?\[]", name)[0].rstrip(", -")
    return f"best {stem}" if name.rstrip("*").rstrip(", -") == stem != "" else "best baseline"


def against_the_best(candidates: Sequence[Comparison], view: Results) -> list[Comparison]:
    """Keep, for each cell of a method, the baseline with the best tuning score.

    Args:
        candidates: The comparisons of the method with all baselines that match the pattern.
        view: The runs of the table, and the results of their tuning.

    Returns:
        One comparison for each cell that has a baseline with the same problem, n and budget.
        Baselines on its own graph come first. A cell without a graph has one for each graph, and
        a sweep of faults one for each value.
    """
    tune = view.suite.spec.tune
    if tune is None:
        return []
    of_objective = objective_of(tune.metric)  # scores of different objectives are not comparable

    def is_eligible(comparison: Comparison) -> bool:
        keys = (k for k in comparison.differs if condition_of(k) in OF_TASK or k in of_objective)
        return comparison.agrees_in(keys)

    eligible: list[Comparison] = []
    for of_cell in grouped(
        filter(is_eligible, candidates), lambda c: c.method.configuration
    ).values():
        # Only methods that fix their graphs meet on different ones.
        eligible += [each for each in of_cell if each.agrees_in([GRAPH])] or of_cell
    swept = {key for each in eligible for key in each.baseline.roles.swept}
    conditions = sorted(key for key in swept if condition_of(key) and not is_part(key, "problem"))

    def contest_of(comparison: Comparison) -> Hashable:
        method, baseline = comparison.method, comparison.baseline
        keys = [*conditions, *([GRAPH] if method.role_of(GRAPH) is Role.UNUSED else [])]
        return method.configuration, *(value_of(baseline.written, key) for key in keys)

    runs = grouped(view.runs, lambda run: run.planned.configuration)

    def score(comparison: Comparison) -> float:
        searches = {run.search_key for run in runs[comparison.baseline.configuration]}
        if not searches <= view.choices.keys():
            return math.inf  # it may yet be the best, so the comparison waits for it
        return statistics.fmean(_score_of(view.choices[key]) for key in searches)

    return [max(contest, key=score) for contest in grouped(eligible, contest_of).values()]


def of_the_best(candidates: Sequence[Comparison], view: Results) -> list[Comparison]:
    """Keep, for each cell of a baseline, the method that the same rule chooses."""
    best = against_the_best([each.reversed() for each in candidates], view)
    return [each.reversed() for each in best]


def _score_of(choice: Tuned) -> float:
    """Return the score of the chosen trial, signed so that higher is better."""
    score = choice.best_score(choice.best) if choice.best is not None else None
    return -math.inf if score is None else METRICS[choice.metric].sign * score
