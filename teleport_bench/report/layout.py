"""Gives each setting that varies among the runs of a table or figure its place, and its titles."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from teleport_bench.core.dotted_keys import is_part
from teleport_bench.core.metrics import setting
from teleport_bench.report.results import ReportedRun, Results, grouped
from teleport_bench.report.table import Titled, equation
from teleport_bench.spec.run import canonical
from teleport_bench.suite.effects import changes_problem
from teleport_bench.suite.roles import overlaps
from teleport_bench.suite.settings import (
    Scalar,
    component_text,
    options_of,
    order,
    show,
    value_of,
)

Values = tuple[Any, ...]
"""The values of several settings, which together make a row, a column or a panel."""

GRAPHS = {"one_peer_ring": "one-peer ring"}
"""The titles of the graphs that tables do not call by their names in a suite."""

DATA_SETS = {
    "cifar10": "CIFAR-10",
    "digits": "Digits",
    "fashion_mnist": "Fashion-MNIST",
    "mnist": "MNIST",
    "mnist5k": "MNIST-5k",
}
"""The titles of the built-in data sets that have a name of their own."""


NAMED_FIRST = ("problem.data", "nodes", "topology")
"""Of settings that vary together, an item names the first of these."""


def with_written_lengths(view: Results) -> Results:
    """Replace rounds by their budget, such as "2 epochs", unless they stand for one budget each."""
    keys = []
    for key in {key for run in view.runs for key in run.planned.given_lengths}:
        forms = {(run.planned_settings.get(key), run.written.get(key)) for run in view.runs}
        if any(len({*values}) < len(forms) for values in zip(*forms, strict=True)):
            keys.append(key)

    def rewrite(run: ReportedRun) -> ReportedRun:
        given = run.planned.given_lengths
        lengths = {key: given[key] for key in keys if key in given and key not in run.tuned}
        if lengths.items() <= run.planned.budgets.items():
            return run
        planned = replace(run.planned, budgets={**run.planned.budgets, **lengths})
        return replace(run, settings={**run.settings, **lengths}, planned=planned)

    return replace(view, runs=[*map(rewrite, view.runs)])


def unnamed_axes(runs: Sequence[ReportedRun], named: Sequence[str] = ()) -> list[str]:
    """Find the settings that an item must show besides its own, so that it only averages seeds.

    Args:
        runs: The runs of the item.
        named: The settings that the item names itself, as in `pivot` or `x`.

    Returns:
        Dotted keys of what its methods sweep, those of the problem first. A setting that goes with
        another, as a model with its data set, is left out, and so is one that a label shows.
    """
    cells = [of[0] for of in grouped(runs, lambda run: run.planned.configuration).values()]

    def count_groups(keys: Sequence[str]) -> int:
        return len({(run.label, *_planned_values(run, keys)) for run in cells})

    axes: list[str] = []
    n_groups = count_groups(named)
    for key in _names_of_axes(cells):
        if n_groups == len(cells):
            break
        if (n_with_key := count_groups([*named, *axes, key])) > n_groups:
            axes.append(key)
            n_groups = n_with_key
    return sorted(axes, key=lambda key: (not is_part(key, "problem"), key))


def _names_of_axes(cells: Sequence[ReportedRun]) -> list[str]:
    """List the keys that may stand for what the grids vary, beginning with the best names."""
    roles = {run.planned.roles for run in cells}
    lists = {key.removesuffix(".name") for each in roles for key in each.lists}
    swept = {key for each in roles for key in each.swept}
    varied = swept | {key for each in roles for key in each.following}
    settings = {key for run in cells for key in run.planned_settings}
    options = {key for key in settings if overlaps(key, varied)}

    def preference(key: str) -> list[bool]:
        return [not overlaps(key, [first]) for first in NAMED_FIRST]

    # Sorted, since a suite that is loaded from its results has its keys sorted.
    of_grids = sorted([*sorted(lists), *sorted(swept)], key=preference)
    return [*dict.fromkeys([*of_grids, *sorted(options)])]


def _planned_values(run: ReportedRun, keys: Sequence[str]) -> Values:
    return tuple(value_of(run.planned_settings, key) for key in keys)


def with_settings_in_labels(view: Results, keys: Sequence[str]) -> Results:
    """Split each method by these settings, into methods with labels such as "D-SGD, ring"."""
    if not keys:
        return view
    titles = Titles(view.runs)

    def relabel(run: ReportedRun) -> ReportedRun:
        own = [key for key in keys if run.planned.varies(key)]
        names = map(titles.phrase, own, _planned_values(run, own), strict=True)
        return replace(run, label=", ".join([run.label, *names]))

    return replace(view, runs=[*map(relabel, view.runs)])


def values_of(run: ReportedRun, keys: Sequence[str]) -> Values:
    """Return a run's values of some settings; NaN for one that tuning has not chosen yet."""
    return tuple(map(run.value, keys))


def in_order(combinations: Iterable[Values], *, alphabetical: bool = False) -> list[Values]:
    """Sort the distinct combinations of values, with the first setting changing most slowly.

    Numbers ascend. Names are `alphabetical`, or else in the order of the suite. Combinations with a
    value that tuning has not chosen yet are left out.
    """
    known = [values for values in dict.fromkeys(combinations) if all(v == v for v in values)]
    first_seen = [[*dict.fromkeys(column)] for column in zip(*known, strict=True)]

    def rank(value: Any, seen: Sequence[Any]) -> tuple[Any, ...]:
        is_in_suites_order = isinstance(value, str) and not alphabetical
        return (False, True, seen.index(value)) if is_in_suites_order else order(value)

    return sorted(known, key=lambda values: [*map(rank, values, first_seen, strict=True)])


def problem_of(run: ReportedRun) -> str:
    """Return a key that is equal for runs on one problem, whose scores can be compared."""
    settings = run.planned_settings
    return canonical({key: settings[key] for key in settings if changes_problem(key)})


class Titles:
    """Names the values of the settings of some runs as a paper would: "CIFAR-10", "Base-2"."""

    def __init__(self, runs: Sequence[ReportedRun]) -> None:
        self._runs = runs
        self._by_key: dict[str, dict[Any, str]] = {}

    def of(self, key: str, value: Scalar | None) -> str:
        """Return the title of a value."""
        if key not in self._by_key:
            self._by_key[key] = self._find(key) | self._labels_of_data(key)
        return self._by_key[key].get(value, show(value))

    def equation(self, key: str, value: Scalar | None) -> str:
        """Return a setting with the title of its value, as in `graph = Base-2`."""
        return equation(key, self.of(key, value))

    def equations(self, settings: Mapping[str, Scalar | None]) -> list[str]:
        """Return an equation for each setting that has a value; a Base graph has only one."""
        shown = {key: value for key, value in settings.items() if value is not None}
        if shown.get("topology.name") == "base" and "topology.degree" in shown:
            shown["topology.name"] = base_graph_title(int(shown.pop("topology.degree")))
        return [self.equation(key, value) for key, value in shown.items()]

    def phrase(self, key: str, value: Scalar | None, *, long: bool = False) -> str:
        """Return `Base-2` for a name, and `n = 8` for a number, or `nodes n = 8` if `long`."""
        if isinstance(value, str):
            return self.of(key, value)
        return f"{setting(key).label} = {show(value)}" if long else equation(key, value)

    def cell(self, key: str, value: Scalar | None) -> str:
        """Return a table's cell for a value, which all forms but CSV show by its title."""
        return Titled(value, self.of(key, value)) if isinstance(value, str) else show(value)

    def _labels_of_data(self, key: str) -> dict[Any, str]:
        """Return the `label` of each value that stands for one labelled data set."""
        if key != "problem" and not is_part(key, "problem.data"):
            return {}
        labels: dict[Any, set[str | None]] = {}
        for run in self._runs:
            labels.setdefault(value_of(run.settings, key), set()).add(run.planned.data_label)
        single = {value: label for value, (label, *more) in labels.items() if label and not more}
        uses = Counter(single.values())
        return {value: label for value, label in single.items() if uses[label] == 1}

    def _find(self, key: str) -> dict[Any, str]:
        """Return the titles of a setting's values, where they are not the values themselves."""
        if key == "problem.data.name":
            return dict(DATA_SETS)
        if key == "topology.name":
            bases = (run.settings for run in self._runs if run.settings.get(key) == "base")
            degrees = {int(settings["topology.degree"]) for settings in bases}
            return GRAPHS | ({"base": base_graph_title(*degrees)} if len(degrees) == 1 else {})
        components = {
            value_of(run.settings, key): options_of(run.settings, key)
            for run in self._runs
            if f"{key}.name" in run.settings
        }
        return {
            value: _title(key, options, [*components.values()])
            for value, options in components.items()
        }


def base_graph_title(degree: int) -> str:
    """Name a Base-(k + 1) graph by its degree k, as its paper does."""
    return f"Base-{degree + 1}"


def _title(key: str, options: Mapping[str, Scalar], shown: Sequence[Mapping[str, Scalar]]) -> str:
    """Name a component by its options, which include "name", beside all that are `shown`."""
    name = str(options["name"])
    if key == "topology" and name == "base" and options.keys() == {"name", "degree"}:
        return base_graph_title(int(options["degree"]))
    if key == "topology" and name in GRAPHS:
        return GRAPHS[name]
    if key in ("problem", "problem.data"):
        title = _short_name(options)
        namesakes = [other for other in shown if _short_name(other) == title]
        differing = {
            option: value
            for option, value in options.items()
            if any(other.get(option) != value for other in namesakes)
        }
        if any(other["name"] != name for other in namesakes):
            title = name
        return component_text(differing | {"name": title})
    return component_text(options)


def _short_name(options: Mapping[str, Scalar]) -> str:
    """Name a problem or a data set without its options; one's own data by their `source`."""
    name = str(options["name"])
    return DATA_SETS.get(name) or str(options.get("source") or name).rpartition("/")[2]
