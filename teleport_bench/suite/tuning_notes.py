"""Finds tuned settings that can win by making the task easier, or by spending more."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from teleport_bench.core.dotted_keys import is_part
from teleport_bench.core.errors import first_few
from teleport_bench.core.metrics import TO_TARGET, of_test_set
from teleport_bench.spec.lengths import Equal
from teleport_bench.spec.run import RunSpec, canonical, flatten
from teleport_bench.suite.effects import Condition, condition_of
from teleport_bench.suite.plan import PlannedRun
from teleport_bench.suite.settings import RECORDED
from teleport_bench.suite.tuned_costs import describe_unpaid, variants_along

OF_MODEL = "problem.model"
"""The part of a problem that a user may tune, such as its dropout: the data stay the same."""

EFFECTS = {
    Condition.OBJECTIVE: "changes the objective, so each value is measured on a function of its "
    "own: tune it by a validation metric, or list it in [grid]",
    Condition.PROBLEM: "changes the problem, so the easiest one wins: list it in [grid]",
    Condition.FAULTS: "changes the faults that a run meets, so the mildest ones win: list it in "
    "[grid]",
    Condition.TARGET: "changes the target, so the easiest one wins: list it in [grid]",
    Condition.BUDGET: "changes the budget, so the longest run has an advantage: list it in [grid]",
}
"""What follows from tuning each condition. The number of nodes cannot be tuned."""


def tuned_conditions(runs: Iterable[PlannedRun]) -> dict[str, str]:
    """Find the tuned settings by which each method would choose the task that it is compared on.

    Args:
        runs: The reported runs of a suite.

    Returns:
        The reason why it is refused, for each tuned key that changes the data, the partition, the
        faults, the target or the budget.
    """
    return {
        tuned: f"{tuned} cannot be tuned, since it {EFFECTS[effect]}"
        for run in _first_of_cells(runs)
        for tuned in run.space.others
        for key, effect in _conditions_changed_by(run, tuned).items()
        if effect is not Condition.OBJECTIVE and not is_part(key, OF_MODEL)
    }


def warnings_on_tuning(
    runs: Iterable[PlannedRun], metric: str, equal: Equal = "rounds"
) -> list[str]:
    """Describe each tuned setting whose values are not compared on the same task.

    Only a suite that an earlier release has stored can have any of `tuned_conditions`.

    Args:
        runs: The reported runs of a suite.
        metric: The metric of its [tune].
        equal: Its `equal`.

    Returns:
        A sentence for each such setting, with the methods that tune it and a remedy.
    """
    labels: dict[tuple[str, str], dict[str, None]] = {}
    for run in _first_of_cells(runs):
        for found in _unfair_settings(run, metric, equal):
            labels.setdefault(found, {})[run.label] = None
    return [
        f"Tuning {key} ({first_few(list(methods))}) {effect}."
        for (key, effect), methods in labels.items()
    ]


def _first_of_cells(runs: Iterable[PlannedRun]) -> Iterable[PlannedRun]:
    """Return the first run of each cell: only that seed is sure to have all variants."""
    first: dict[str, PlannedRun] = {}
    for run in runs:
        first.setdefault(run.cell, run)
    return first.values()


def _conditions_changed_by(run: PlannedRun, tuned: str) -> dict[str, Condition]:
    """Return the conditions that differ between the values of a tuned key, by their settings."""
    return {key: effect for key in _changed_by(run, tuned) if (effect := condition_of(key))}


def _unfair_settings(run: PlannedRun, metric: str, equal: Equal) -> Iterator[tuple[str, str]]:
    """Yield the tuned keys of a run that change its task or budget, each with its effect."""
    for tuned in run.space.others:
        effects = _conditions_changed_by(run, tuned)
        for key, effect in effects.items():
            if effect is not Condition.OBJECTIVE or _is_measured(key, run.spec, metric):
                yield tuned, EFFECTS[effect]
        if not effects and (unpaid := describe_unpaid(run, tuned, equal)):
            yield tuned, f"changes the budget, since {unpaid}, or list it in [grid]"


def _changed_by(run: PlannedRun, tuned: str) -> list[str]:
    """Return the recorded settings that differ between the values of a tuned key."""
    first, dot, rest = tuned.partition(".")
    recorded = RECORDED.get(first, first) + dot + rest
    if run.space.is_sampled:
        return [recorded] if tuned in run.space.varied else []
    differing = _differing([flatten(spec.settings()) for spec in variants_along(run, tuned)])
    # Other keys follow from the tuned one, as rounds do from a length in epochs.
    return [key for key in differing if is_part(key, recorded)]


def _differing(settings: list[Mapping[str, Any]]) -> list[str]:
    """Return the dotted keys whose values are not the same in all of these settings."""
    keys = dict.fromkeys(key for each in settings for key in each)
    return [key for key in keys if len({canonical(each.get(key)) for each in settings}) > 1]


def _is_measured(regulariser: str, spec: RunSpec, metric: str) -> bool:
    """Tell whether the metric that decides is one of the objective that a regulariser changes."""
    if regulariser == "weight_decay" and spec.optimizer["name"] != "sgd":
        return False  # decoupled decay is no part of the objective
    if metric in TO_TARGET and spec.stop:
        metric = spec.stop.metric
    return not (metric.startswith("validation_") or of_test_set(metric))
