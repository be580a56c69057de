"""Prepares a parsed suite for another network than the one that it was written for."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

from teleport_bench.core.strict_model import walk_nested
from teleport_bench.spec.lengths import UNITS, read_limits
from teleport_bench.suite.keys import ITEMS, OF_RUNS
from teleport_bench.suite.points import EXCLUDE, TABLES

KEPT = ("mode", "form", "links", "forward")
"""The keys of `[network]` that are the user's choice, or that `measure` cannot find."""

NOT_COPIED = ("runs_from", "small", "duration")
"""The keys that a copy lacks. It has the runs themselves, at one scale, on other machines."""

STAND_IN = {"compute": 1.0, "latency": 0.0}
"""A network for suites whose own is not known yet."""

STAND_IN_ROUNDS = 1000
"""The rounds that then stand for the longest budget of time."""


def without_machines(source: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Remove all that describes machines and links from a parsed suite.

    Returns:
        The rest, and what was removed besides keys of `[network]`: lists of grids, and the tables,
        figures and claims that are about other networks.
    """
    removed: list[str] = []

    def without_varied(owner: Any) -> Any:
        if not isinstance(owner, dict) or not isinstance(owner.get("grid"), dict):
            return owner
        grid = {}
        for key, values in owner["grid"].items():
            if key == TABLES and isinstance(values, list) and any(map(_has_network, values)):
                removed.append(f"the networks of the grid's {TABLES!r}")
                rest = [_without_network(table) for table in values]
                grid[key] = [table for i, table in enumerate(rest) if table not in rest[:i]]
            elif key == EXCLUDE and isinstance(values, list) and any(map(_has_network, values)):
                removed.append("the entries of exclude that name a network")
                if others := [entry for entry in values if not _has_network(entry)]:
                    grid[key] = others
            elif _is_of_machines(key):
                removed.append(f"the grid's {key}")
            else:
                grid[key] = values
        return owner | {"grid": grid}

    copy = without_varied({key: source[key] for key in source if key not in NOT_COPIED})
    if isinstance(copy.get("method"), list):
        copy["method"] = [without_varied(method) for method in copy["method"]]
    network = copy.get("network", {})
    is_table = isinstance(network, dict)
    copy["network"] = {key: network[key] for key in KEPT if is_table and key in network}
    for kind in ITEMS:
        if isinstance(items := copy.get(kind), list):
            others = [item for item in items if _is_about_other_networks(item)]
            removed += [f"the {kind} {item.get('name')}" for item in others]
            copy[kind] = [item for item in items if item not in others]
    return {key: value for key, value in copy.items() if value != []}, list(dict.fromkeys(removed))


def without_time(source: Mapping[str, Any]) -> dict[str, Any]:
    """Return the runs of a suite `without_machines`, with rounds in place of its budgets of time.

    They can be planned at once and without a network, and have the messages of the real ones.
    """
    runs = {key: source[key] for key in ("title", *OF_RUNS) if key in source}
    if runs.get("equal") == "time":
        del runs["equal"]

    def time_first(value: Any) -> tuple[float, ...]:
        limits = read_limits(value)
        return tuple(limits.get(unit, 0.0) for unit in ("time", *UNITS))

    values = (value for _, value in walk_nested(runs))
    budgets = sorted({time_first(value) for value in values if "time" in read_limits(value)})

    def in_rounds(value: Any) -> Any:
        budget = time_first(value)
        if not budget[0]:
            return value
        # different budgets must stay different, or two points of a grid would be the same run
        return math.ceil(STAND_IN_ROUNDS * budget[0] / budgets[-1][0]) + budgets.index(budget)

    replaced: dict[str, Any] = _with_values(runs, in_rounds)
    return replaced | {"network": source["network"] | STAND_IN}


def _with_values(content: Any, change: Callable[[Any], Any]) -> Any:
    """Copy nested tables and lists with each value changed, except for labels and titles."""
    if isinstance(content, dict):
        return {
            key: value if key in ("label", "title") else _with_values(value, change)
            for key, value in content.items()
        }
    if isinstance(content, list):
        return [_with_values(value, change) for value in content]
    return change(content)


def _is_of_machines(key: Any) -> bool:
    """Whether a dotted key names the network, or one of its settings that a measurement sets."""
    table, _, setting = str(key).partition(".")
    return table == "network" and setting.partition(".")[0] not in KEPT


def _has_network(table: Any) -> bool:
    return isinstance(table, dict) and any(map(_is_of_machines, table))


def _without_network(table: Any) -> Any:
    if not isinstance(table, dict):
        return table
    return {key: value for key, value in table.items() if not _is_of_machines(key)}


def _is_about_other_networks(item: Any) -> bool:
    """Whether a table, figure or claim has machines of its own, or refers to those of a grid."""
    if not isinstance(item, dict):
        return False
    for place, value in walk_nested(item):
        if place[:1] in (("network",), ("networks",)):
            if place[1:] and place[1] not in KEPT:
                return True
        elif any(
            str(key).startswith("network.") and _is_of_machines(key) for key in (*place, value)
        ):
            return True
    return False
