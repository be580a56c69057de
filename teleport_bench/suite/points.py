"""The points of a method's grid, and the settings that hold at each of them.

A setting can be written in `[run]`, in the method, in a list or a "*" table of either grid, or with
`--set`. Whoever needs its value asks `MethodGrid`, so that it does not matter where it stands.
"""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from teleport_bench.core.dotted_keys import has_nested, is_part
from teleport_bench.core.errors import UserError
from teleport_bench.core.strict_model import Loc
from teleport_bench.spec.run import canonical, flatten
from teleport_bench.suite.keys import merge, set_nested

MAX_RUNS = 100_000  # upper limit on the runs of a suite
TABLES = "*"  # the key of a grid whose values are tables of settings that go together
EXCLUDE = "exclude"  # the key of a grid that lists filters, whose runs are left out

METHOD_KEYS = ("label", "grid", "tune")
"""The keys of a `[[method]]` that are not settings of its runs."""

Point = Mapping[str, Any]
"""One value from each list of a grid, by its dotted key or under "*"."""


class PointError(UserError):
    """A value of a grid or of `--set` cannot be applied."""

    def __init__(self, message: str, key: str = "") -> None:
        super().__init__(message)
        self.key = key


@dataclass(frozen=True)
class MethodGrid:
    """The sources of one method's settings. Each overrides those before it."""

    defaults: dict[str, Any]
    """The suite's `[run]`."""
    own: dict[str, Any]
    """The settings that the method itself gives."""
    lists: dict[str, list[Any]]
    """The lists of both grids that apply to the method, by dotted key."""
    overrides: dict[str, Any]
    """The settings of `--set`, by dotted key."""

    @classmethod
    def of(cls, suite: Mapping[str, Any], method: Mapping[str, Any]) -> MethodGrid:
        """Collect a method's settings from the keys of a suite, which may still have mistakes."""
        own = {key: method[key] for key in method if key not in METHOD_KEYS}
        overrides = suite.get("set", {})
        of_suite = suite.get("grid", {})
        lists = {key: of_suite[key] for key in of_suite if not has_nested(own, key.split("."))}
        if isinstance(method.get("grid"), dict):
            lists |= method["grid"]
        lists = {
            key: values if isinstance(values, list) and values else [values]
            for key, values in lists.items()
            if key != EXCLUDE and not any(is_part(key, overridden) for overridden in overrides)
        }
        return cls(suite.get("run", {}), own, lists, overrides)

    @property
    def n_points(self) -> int:
        """The number of combinations of the lists."""
        return math.prod(map(len, self.lists.values()))

    def points(self) -> Iterator[dict[str, Any]]:
        """Yield every combination of the lists, also those that `exclude` leaves out."""
        for values in itertools.product(*self.lists.values()):
            yield dict(zip(self.lists, values, strict=True))

    def settings_at(self, point: Point) -> dict[str, Any]:
        """Return all settings at a point, as nested dicts. Raises PointError for a misfit."""
        return applied(merge(self.defaults, self.own), point, self.overrides)

    def fixed_at(self, point: Point) -> dict[str, Any]:
        """Return the settings at a point without the defaults, which a search space may replace."""
        return applied(self.own, point, self.overrides)

    def without(self, key: str) -> MethodGrid:
        """Return the grid without the points that only differ in a setting, which is tuned."""
        lists = {name: values for name, values in self.lists.items() if not is_part(name, key)}
        tables = lists.get(TABLES, [])
        if any(isinstance(table, dict) and has_nested(table, key.split(".")) for table in tables):
            distinct: dict[str, Any] = {}
            for table in tables:
                values = flatten(table) if isinstance(table, dict) else {TABLES: table}
                others = {name: values[name] for name in values if not is_part(name, key)}
                distinct.setdefault(canonical(others), table)
            lists[TABLES] = [*distinct.values()]
        return replace(self, lists=lists)


def applied(settings: dict[str, Any], *layers: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of nested settings with the values of points, or of `--set`."""
    settings = copy.deepcopy(settings)
    for layer in layers:
        # The tables come first, and a component comes before its options.
        for key in sorted(layer, key=lambda key: (key != TABLES, key.count("."))):
            try:
                if key == TABLES and isinstance(layer[key], dict):
                    settings = merge(settings, layer[key])
                else:
                    set_nested(settings, key.split("."), layer[key])
            except UserError as error:
                raise PointError(str(error), key) from None
    return settings


def part_of(point: Point, setting: str) -> dict[str, Any]:
    """Return the values of a point that may change one setting."""
    return {key: point[key] for key in point if key == TABLES or is_part(key, setting)}


def find_key(table: Mapping[str, Any], key: str) -> Loc | None:
    """Return the path at which a table sets a dotted key or a part of it; None if it does not."""
    if has_nested(table, key.split(".")):
        return tuple(key.split("."))
    return next(((name,) for name in table if is_part(name, key)), None)


def find_in_values(grid: Mapping[str, Any], key: str) -> Loc | None:
    """Return the path of a grid's list whose entries are tables that set a dotted key, or None."""
    for name, values in grid.items():
        if isinstance(values, list) and (name == TABLES or is_part(key, name)):
            path = key.removeprefix(f"{name}.").split(".")
            if any(has_nested(value, path) for value in values):
                return (name,)
    return None
