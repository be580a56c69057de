"""Tells the records of a user's component from those of a built-in one with the same name.

The settings and the ids of their runs can be equal, so a record notes which components were the
user's.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from teleport_bench.core import plugins, registry
from teleport_bench.problems.losses import BUILT_IN_MEASURES, MEASURES
from teleport_bench.record.schema import Record

NAMESAKE = "another component of the same name"
"""The start of the fault of a record for which `namesakes_in` finds any."""

UNKNOWN_NAMESAKE = "a plugin that is not loaded took the place of a built-in component"


def own_components(settings: Mapping[str, Any]) -> list[str]:
    """List the user's components and metrics that a run chooses, as in "algorithm 'mine'"."""
    own = {
        kind.describe(name)
        for name in registry.chosen_names(settings)
        for kind in registry.KINDS
        if kind.is_users(name)
    }
    metrics = [name for name in _metrics_of(settings) if _is_users_metric(name)]
    return sorted(own | {_describe_metric(name) for name in metrics})


def replaces_built_ins() -> bool:
    """Whether any component or metric of the user has the name of a built-in one."""
    return bool(registry.replaced()) or any(map(_is_users_metric, BUILT_IN_MEASURES))


def namesakes_in(record: Record) -> list[str]:
    """Describe each name in a record's settings that now stands for another component."""
    if not {"plugins", "own"} & record.made.code.keys() and not replaces_built_ins():
        return []
    names = registry.chosen_names(record.spec)
    built_in = {
        kind.describe(name): name
        for kind in registry.KINDS
        for name in names
        if kind.has_built_in(name)
    }
    metrics = [name for name in _metrics_of(record.spec) if name in BUILT_IN_MEASURES]
    now = set(own_components(record.spec))
    then = record.made.code.get("own")
    if then is None:
        then = _own_components_by_plugins(record, built_in, now)
    namesakes = [
        f"the {component} was the built-in one, not yours"
        if component in now
        else f"the {component} was a user's own, not the built-in one"
        for component in sorted([*built_in, *map(_describe_metric, metrics)])
        if (component in now) != (component in then)
    ]
    return [UNKNOWN_NAMESAKE] if UNKNOWN_NAMESAKE in then else namesakes


def _own_components_by_plugins(
    record: Record, built_in: Mapping[str, str], now: set[str]
) -> list[str]:
    """Infer the user's components of an earlier record, which only lists its plugins.

    `built_in` has the description and the name of each built-in component that the record names.
    """
    own = []
    for plugin in record.made.code.get("plugins", {}):
        if plugin.endswith("'"):  # a script's component, listed by its description
            own.append(plugin)
        elif loaded := plugins.LOADED.get(plugin):
            own += [component for component in now if built_in.get(component) in loaded.components]
        elif now:  # such as a file that was renamed
            own += now
        elif registry.chosen_names(record.spec) <= set(built_in.values()):
            own.append(UNKNOWN_NAMESAKE)
    return own


def _metrics_of(settings: Mapping[str, Any]) -> list[str]:
    """Return the metrics that a run's problem looks up by name."""
    problem = settings["problem"]
    if problem["name"] != "supervised" or "own_metrics" in problem:  # those are part of the id
        return []
    return list(problem.get("metrics", ()))


def _is_users_metric(name: str) -> bool:
    return MEASURES.get(name) is not BUILT_IN_MEASURES.get(name)


def _describe_metric(name: str) -> str:
    return f"metric '{name}'"
