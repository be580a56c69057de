"""Warns of tuned values at an end of their list or range, beyond which better ones may lie."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from teleport_bench.core.errors import counted, first_few
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.report.notes import Audience, Limit, Note
from teleport_bench.report.results import AnyRun, ReportedRun
from teleport_bench.report.table import in_prose, listed
from teleport_bench.search.choice import Tuned
from teleport_bench.spec.components import build_algorithm
from teleport_bench.suite.catalog import TASKS
from teleport_bench.suite.suite import Suite

ENDS = {"low": "smallest", "high": "largest"}

WIDEN = "extend the values in [tune]"


def edges_of(run: AnyRun, choices: Mapping[str, Tuned]) -> dict[str, str]:
    """Return "low" or "high" for each tuned setting of a run that lies at an end of its values."""
    choice = choices.get(run.search_key)
    if choice is None or choice.best is None:
        return {}
    return choice.space.edges(choice.chosen, run.spec.nodes, run.spec.algorithm)


def notes_on_edges(
    suite: Suite, runs: Iterable[AnyRun], choices: Mapping[str, Tuned]
) -> list[Note]:
    """Return a note and advice if tuning chose a value at an end of its grid for some runs."""
    tuned = {run.search_key: run for run in runs if run.search_key in choices}.values()
    at_edge = [(run, edges) for run in tuned if (edges := edges_of(run, choices))]
    if not at_edge:
        return []
    cases = f"{len(at_edge)} of {counted(len(tuned), 'case')}"
    limit = Limit(f"In {cases} a tuned value lies at an end of its range.")
    if is_task := suite.name.startswith(f"{TASKS}/"):
        at_edge = [(run, own) for run, edges in at_edge if (own := _of_own_options(run, edges))]
    if not at_edge:
        return [limit]
    labels: dict[tuple[str, str], dict[str, None]] = {}  # the inner dicts serve as ordered sets
    for run, edges in at_edge:
        for key_and_edge in edges.items():
            labels.setdefault(key_and_edge, {})[run.label] = None
    findings = [
        f"the {ENDS[edge]} {key} for {listed([*map(in_prose, labels[key, edge])])}"
        for key, edge in sorted(labels, key=lambda pair: (pair[0] != "lr", pair))
    ]
    noun = "configuration" if all(run.tuned_for is None for run in tuned) else "search"
    remedy = WIDEN
    if is_task:
        remedy = "extend the method's search_space"
    elif short := [run for run in tuned if "lr" in edges_of(run, choices)]:
        remedy = _remedy_for_step_sizes(short[0], has_others=len({key for key, _ in labels}) > 1)
    advice = (
        f"in {len(at_edge)} of {counted(len(tuned), noun)}, tuning chose a value at an end of its "
        f"grid: {first_few(findings)}. A better value may lie beyond, so {remedy}."
    )
    return [limit, Note(advice, Audience.AUTHOR)]


def _remedy_for_step_sizes(run: AnyRun, *, has_others: bool) -> str:
    """Say how to try further step sizes, and further values of other settings too."""
    strategy = (run.planned if isinstance(run, ReportedRun) else run).strategy
    if strategy is None or strategy.tune.trials:
        return WIDEN
    remedy = "remove extend = 0 from [tune], so that learning rates are added as needed"
    if extend := strategy.tune.extend:
        remedy = f"move the list of learning rates, or raise extend = {extend} in [tune]"
    return f"{remedy}, and list more values of the other settings" if has_others else remedy


def _of_own_options(run: AnyRun, edges: Mapping[str, str]) -> dict[str, str]:
    """Select the edges that a user can move on a fixed task: those of their method's options."""
    if ALGORITHMS.built_in_name(run.spec.algorithm):
        return {}
    declared = build_algorithm(run.spec.algorithm).search_space or ()
    return {key: edges[key] for key in edges if key.removeprefix("algorithm.") in declared}
