"""The methods of a suite with `runs_from`: its own, and those that it takes from the other one."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from teleport_bench.core.errors import UserError, suggest_name
from teleport_bench.suite.points import EXCLUDE, TABLES
from teleport_bench.suite.toml import SourceMap

DATA_KEY = "problem.data"


def methods_of(source: Mapping[str, Any], other: Mapping[str, Any], where: SourceMap) -> Any:
    """Return the methods of a parsed suite, written out.

    Args:
        source: The suite. It has all methods of the other if it lists none, and an entry with
            nothing but a label stands for the other's method of that label.
        other: The suite that its `runs_from` names.
        where: The lines of the former.

    Raises:
        UserError: If such a label is unknown, or its method has no run within the suite's grid.
    """
    theirs = other.get("method", [])
    own = source.get("method", theirs)
    if not (_are_tables(own) and _are_tables(theirs)):
        return own  # its validation says what is wrong
    grid = source.get("grid")
    if "method" not in source:
        return [*filter(None, (_within(method, grid) for method in theirs))]
    by_label = {str(method["label"]): method for method in theirs if "label" in method}
    methods = []
    for index, method in enumerate(own):
        label = str(method.get("label"))
        place = ("method", index, "label")
        if method.keys() != {"label"}:
            methods.append(method)
        elif label not in by_label:
            message = (
                f"{source['runs_from']} has no method {label!r}{suggest_name(label, by_label)}"
            )
            raise UserError(where.at(place, message))
        elif borrowed := _within(by_label[label], grid):
            methods.append(borrowed)
        else:
            message = f"{label!r} only runs with values that [grid] does not have: remove it"
            raise UserError(where.at(place, message))
    return methods


def _within(method: dict[str, Any], grid: Any) -> dict[str, Any] | None:
    """Narrow a method's own lists to the values of a suite's grid; None if one has none of them.

    Tables under "*" only have to agree in the data set, since methods have budgets of their own.
    """
    own, allowed = _lists_in(method.get("grid")), _lists_in(grid)
    data_sets = [*allowed.get(DATA_KEY, ()), *filter(None, map(_data_of, allowed.get(TABLES, ())))]
    kept = {}
    for key, values in own.items():
        if key == TABLES and data_sets:
            kept[key] = [table for table in values if _data_of(table) in (None, *data_sets)]
        elif key == DATA_KEY and data_sets:
            kept[key] = [data for data in values if data in data_sets]
        elif key in allowed and key not in (TABLES, EXCLUDE):
            kept[key] = [value for value in values if value in allowed[key]]
    if not all(kept.values()):
        return None
    return method | {"grid": method["grid"] | kept} if kept else method


def _lists_in(grid: Any) -> dict[str, list[Any]]:
    """Return the lists of a grid that has not been validated."""
    if not isinstance(grid, dict):
        return {}
    return {key: values for key, values in grid.items() if isinstance(values, list)}


def _data_of(table: Any) -> Any:
    """Return the data set that a table under "*" names, if any."""
    problem = table.get("problem") if isinstance(table, dict) else None
    return problem.get("data") if isinstance(problem, dict) else None


def _are_tables(values: Any) -> bool:
    return isinstance(values, list) and all(isinstance(value, dict) for value in values)
