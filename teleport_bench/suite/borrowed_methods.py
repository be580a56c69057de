"""The methods of a suite with `runs_from`: its own, and those that it takes from the other one."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from teleport_bench.core.errors import UserError, suggest_name
from teleport_bench.suite.points import TABLES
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
        UserError: If such a label is unknown, or its method only runs on other data.
    """
    theirs = other.get("method", [])
    own = source.get("method", theirs)
    if not (_are_tables(own) and _are_tables(theirs)):
        return own  # its validation says what is wrong
    data_sets = _data_sets_in(source.get("grid"))
    if "method" not in source:
        return [*filter(None, (_on_data_sets(method, data_sets) for method in theirs))]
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
        elif borrowed := _on_data_sets(by_label[label], data_sets):
            methods.append(borrowed)
        else:
            message = f"{label!r} only runs on data sets that [grid] does not have: remove it"
            raise UserError(where.at(place, message))
    return methods


def _on_data_sets(method: dict[str, Any], data_sets: list[Any]) -> dict[str, Any] | None:
    """Leave out the points of a method's own grid with other data; None if no point is left."""
    grid = method.get("grid")
    if not (data_sets and _data_sets_in(grid)):
        return method
    assert isinstance(grid, dict)
    kept = {
        key: [value for value in grid[key] if _data_of(key, value) in (None, *data_sets)]
        for key in (DATA_KEY, TABLES)
        if isinstance(grid.get(key), list)
    }
    return method | {"grid": grid | kept} if all(kept.values()) else None


def _data_sets_in(grid: Any) -> list[Any]:
    """Return the data sets that a parsed grid names, as they are written."""
    lists = {key: grid.get(key) for key in (DATA_KEY, TABLES)} if isinstance(grid, dict) else {}
    valid = {key: values for key, values in lists.items() if isinstance(values, list)}
    return [data for key in valid for value in valid[key] if (data := _data_of(key, value))]


def _data_of(key: str, value: Any) -> Any:
    """Return the data set that one value of a grid's list names, if any."""
    if key == DATA_KEY:
        return value
    problem = value.get("problem") if isinstance(value, dict) else None
    return problem.get("data") if isinstance(problem, dict) else None


def _are_tables(values: Any) -> bool:
    return isinstance(values, list) and all(isinstance(value, dict) for value in values)
