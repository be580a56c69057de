"""Decides which runs a report compares.

The conditions of two runs must agree: their problem, n, budget as it was written, target, faults
and objective. The exception is a condition of which each method fixes its own value, if the suite
asks for that very comparison. A setting that both methods vary, such as the graph, agrees too. A
method that lacks a setting is compared with each of its values.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TypeVar

from teleport_bench.core.dotted_keys import is_part
from teleport_bench.spec.components import build_algorithm
from teleport_bench.suite.effects import Condition, changes_problem, condition_of
from teleport_bench.suite.items import ClaimSpec
from teleport_bench.suite.plan import PlannedRun
from teleport_bench.suite.settings import Scalar, value_of

Key = TypeVar("Key")

BUDGET = "rounds"
NO_PAIR = "no runs with the same problem, number of nodes, budget, target, faults and objective"

OF_METHOD = ("weight_decay",)
"""Conditions that are also hyperparameters, so that any method may fix its own value."""


def sets_task(key: str) -> bool:
    """Tell whether a setting belongs to the problem, or is n or the budget."""
    return key in ("nodes", BUDGET) or changes_problem(key)


def lacks(run: PlannedRun, key: str) -> bool:
    """Tell whether a method has no use for a setting, as all-reduce SGD has none for a graph."""
    if is_part(key, "topology"):
        return bool(build_algorithm(run.spec.algorithm).graph)
    if key == "active":
        return not build_algorithm(run.spec.algorithm).partial_participation
    if key in ("momentum", "nesterov"):
        return not build_algorithm(run.spec.algorithm).momentum
    is_optional = is_part(key, "algorithm") or is_part(key, "network")
    return is_optional and value_of(run.settings, key) is None


def varies(runs: Iterable[PlannedRun], key: str, apart_from: Sequence[str] = ()) -> bool:
    """Tell whether runs differ in a setting, even where they agree in those of `apart_from`."""
    seen: dict[tuple[Scalar | None, ...], Scalar | None] = {}
    for run in runs:
        value = value_of(run.written, key)
        if seen.setdefault(_values(run, apart_from), value) != value:
            return True
    return False


def pairs(
    first: Mapping[Key, PlannedRun],
    second: Mapping[Key, PlannedRun],
    *,
    same: Collection[str] = (),
    same_if_varied: Collection[str] = (),
    is_deliberate: bool = False,
    may_differ: Collection[str] = (),
) -> list[tuple[Key, Key]]:
    """Find the configurations of two methods that are compared.

    Args:
        first: One run of each configuration of a method, by any key.
        second: The same for the other method.
        same: Further settings that must agree, since the table or claim names them.
        same_if_varied: Settings that must agree if both methods vary them, like the graph.
        is_deliberate: Whether the suite asks for this very comparison. Methods that each fix their
            own value of a condition are then compared too.
        may_differ: Conditions of which each method may fix its own value in any case.

    Returns:
        The keys of each pair, in the order of the first method.
    """
    sides = [*first.values()], [*second.values()]
    names = differing_keys([*sides[0], *sides[1]])
    exempt = names if is_deliberate else (*OF_METHOD, *may_differ)
    keys = _common_conditions(sides, names, exempt)
    of_graph = [key for key in names if is_part(key, "topology")]
    varied_parts = [[key for key in of_graph if varies(side, key)] for side in sides]
    if all(varied_parts) and first is not second:
        keys += [key for parts in varied_parts for key in parts]
    for whole in same_if_varied:
        # A problem is no whole here, since each method may have its own batch size, for example.
        parts = [key for key in names if is_part(key, whole)] if whole == "problem" else [whole]
        keys += [key for key in parts if all(varies(side, key, ["nodes"]) for side in sides)]
    keys = [key for key in (*keys, *same) if not any(is_open(side, key) for side in sides)]

    partners = defaultdict(list)
    for name, run in second.items():
        partners[_values(run, keys)].append(name)
    return [(name, other) for name, run in first.items() for other in partners[_values(run, keys)]]


def differing_keys(runs: Sequence[PlannedRun]) -> list[str]:
    """Return the sorted dotted keys whose written values are not the same in all runs."""
    keys = {key for run in runs[1:] for key, _ in run.written.items() ^ runs[0].written.items()}
    return sorted(keys)


def _common_conditions(
    sides: Sequence[Sequence[PlannedRun]], names: Sequence[str], exempt: Collection[str]
) -> list[str]:
    """Select the conditions that must agree: all but the `exempt` ones that each method fixes."""
    conditions = [key for key in names if condition_of(key)]
    # A method fixes a setting if it has one value for each problem and n.
    index = [key for key in conditions if condition_of(key) in (Condition.PROBLEM, Condition.NODES)]
    # Settings of the index may vary together, as a model does with its data. One of them must stay,
    # so they leave it one by one, and those that name the problem are the last to be tried.
    for key in sorted(conditions, key=lambda key: (key in index, _names_problem(key))):
        others = [other for other in index if other != key]
        if key in exempt and not any(varies(side, key, apart_from=others) for side in sides):
            conditions.remove(key)
            index = others
    return conditions


def _names_problem(key: str) -> bool:
    return key == "problem.name" or is_part(key, "problem.data")


def is_open(runs: Iterable[PlannedRun], key: str) -> bool:
    """Tell whether the suite gives a method no value for a setting, since it lacks or tunes it."""
    return all(lacks(run, key) or any(is_part(key, tuned) for tuned in run.tuned) for run in runs)


def pairs_of_claim(
    claim: ClaimSpec, configurations: Mapping[Key, PlannedRun]
) -> list[tuple[Key, Key]]:
    """Pair the configurations of a claim's better methods with those of its baselines."""
    runs = configurations.values()
    same = claim.groups([run.label for run in runs], [run.written for run in runs])
    methods = by_method(configurations)
    better, than = ([methods[m] for m in methods if claim.sides_of(m)[side]] for side in (0, 1))
    return [
        pair for b in than for a in better for pair in pairs(a, b, same=same, is_deliberate=True)
    ]


def by_method(configurations: Mapping[Key, PlannedRun]) -> dict[str, dict[Key, PlannedRun]]:
    """Divide configurations by the label of their method."""
    methods: dict[str, dict[Key, PlannedRun]] = {}
    for key, run in configurations.items():
        methods.setdefault(run.label, {})[key] = run
    return methods


def _values(run: PlannedRun, keys: Iterable[str]) -> tuple[Scalar | None, ...]:
    return tuple(value_of(run.written, key) for key in keys)
