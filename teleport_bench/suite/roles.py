"""The role of each setting in a method: swept, fixed, tuned or unused.

Roles are read from the whole grid, before `exclude` and `where` leave out any of its points. So
they never depend on the runs that are left.
"""

from __future__ import annotations

import contextlib
import re
import string
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any

from teleport_bench.core.dotted_keys import is_part
from teleport_bench.core.registry import Choice
from teleport_bench.spec.components import build_algorithm
from teleport_bench.spec.run import canonical, flatten
from teleport_bench.suite.effects import Condition, condition_of
from teleport_bench.suite.points import TABLES, MethodGrid, PointError
from teleport_bench.suite.settings import RECORDED

GRAPH = "topology"


class Role(IntEnum):
    """What a method does with a setting. The higher the role, the more the setting varies."""

    UNUSED = 0
    """It has no use for it, as all-reduce SGD has none for a graph."""
    TUNED = 1
    """Tuning chooses the value."""
    FIXED = 2
    """It has a single value."""
    FOLLOWING = 3
    """It has a single value for each problem, n and graph, and so counts as fixed."""
    SWEPT = 4
    """The grid lists several values."""


def overlaps(key: str, others: Iterable[str]) -> bool:
    """Tell whether a dotted key is one of the others, lies under one, or has one under it."""
    return any(is_part(key, other) or is_part(other, key) for other in others)


@dataclass(frozen=True)
class Roles:
    """The roles of a method's settings, by the dotted keys of records. All others are fixed."""

    method: tuple[int, str] = (0, "")
    """The position of its `[[method]]`, and the algorithm if each of these has its own label."""
    swept: frozenset[str] = frozenset()
    following: frozenset[str] = frozenset()
    following_graph: frozenset[str] = frozenset()
    """Those of `following` that only differ because the graph does."""
    labelled: frozenset[str] = frozenset()
    """Those of `swept` that its label shows, so that each value is a method of its own."""
    tuned: frozenset[str] = frozenset()
    unused: frozenset[str] = frozenset()
    lists: tuple[str, ...] = ()
    """The keys of its grid's lists that sweep a setting, as they are written, without "*"."""

    def of(self, key: str) -> Role:
        """Return the role of a setting. A component varies if one of its options does."""
        key = RECORDED.get(key, key)
        if any(is_part(key, unused) for unused in self.unused):
            return Role.UNUSED
        if any(is_part(key, tuned) for tuned in self.tuned):
            return Role.TUNED
        if overlaps(key, self.swept):
            return Role.SWEPT
        return Role.FOLLOWING if overlaps(key, self.following) else Role.FIXED

    def varies(self, key: str) -> bool:
        """Tell whether the grid gives the runs with one label several values of a setting."""
        return self.fixing(self.labelled).of(key) >= Role.FOLLOWING

    def fixing(self, keys: Collection[str]) -> Roles:
        """Return the roles within one value of each of these swept settings."""
        return replace(self, swept=self.swept.difference(keys)) if keys else self

    def showing(self, keys: Collection[str]) -> Roles:
        """Return the roles under a label that also shows these settings."""
        shown = {key for key in self.swept if overlaps(key, keys)}
        return replace(self, labelled=self.labelled | shown)

    def without_graph(self) -> Roles:
        """Return the roles where the graph is of no use: what follows from it is then swept."""
        return replace(
            self,
            swept=frozenset(k for k in self.swept | self.following_graph if not is_part(k, GRAPH)),
            following=self.following - self.following_graph,
        )


def roles_in_grid(grid: MethodGrid) -> Roles:
    """Find the settings that a method's grid sweeps, and those that follow from them."""
    swept: set[str] = set()
    following: set[str] = set()
    following_graph: set[str] = set()
    lists = []
    first_point = {key: values[0] for key, values in grid.lists.items()}
    for name, values in grid.lists.items():
        if name == "seed" or len(values) < 2:
            continue
        entries = []
        for value in values:
            with contextlib.suppress(PointError):  # planning reports it with its line
                entries.append(_by_key(grid.settings_at(first_point | {name: value})))
        keys = _differing_keys(entries)
        leading = {key for key in keys if _leads(key)}
        free = _not_following(entries, keys, leading)
        swept |= free
        following |= keys - free
        but_graph = {key for key in leading if not is_part(key, GRAPH)}
        following_graph |= _not_following(entries, keys, but_graph) - free
        if keys and name != TABLES:
            lists.append(name)

    def as_settings(keys: Iterable[str]) -> frozenset[str]:
        return frozenset(key.removesuffix(".name") for key in keys if key != "seed")

    return Roles(
        swept=as_settings(swept),
        following=as_settings(following),
        following_graph=as_settings(following_graph),
        lists=tuple(lists),
    )


def roles_of_run(
    of_grid: Roles, index: int, label: str | None, algorithm: Choice, tuned: Iterable[str]
) -> Roles:
    """Complete the roles of a grid for the runs of one algorithm.

    Args:
        of_grid: The result of `roles_in_grid`.
        index: The position of the `[[method]]` in its suite.
        label: Its label as it is written; None for the default, which has the algorithm and k.
        algorithm: The algorithm with its options.
        tuned: The dotted keys that tuning chooses.

    Returns:
        The roles that the runs carry.
    """
    shown = _placeholders(label) if label else {"algorithm.name", "active"}
    has_own_label = overlaps("algorithm.name", shown)
    roles = of_grid.fixing(["algorithm"]) if has_own_label else of_grid
    unused = unused_by(algorithm)
    roles = roles.without_graph() if GRAPH in unused else roles
    chosen = frozenset(RECORDED.get(key, key) for key in tuned)
    roles = roles.fixing([k for k in roles.swept if any(is_part(k, o) for o in unused | chosen)])
    method = (index, algorithm["name"] if has_own_label else "")
    return replace(roles, method=method, tuned=chosen, unused=unused).showing(shown)


def unused_by(choice: Choice) -> frozenset[str]:
    """Return the settings of a run for which its algorithm has no use."""
    algorithm = build_algorithm(choice)
    is_used = {
        GRAPH: not algorithm.graph,
        "active": algorithm.partial_participation,
        "momentum": algorithm.momentum,
        "nesterov": algorithm.momentum,
    }
    return frozenset(key for key in is_used if not is_used[key])


def _placeholders(label: str) -> set[str]:
    """Return the dotted keys that a valid label shows: "problem.dim" for `{problem[dim]}`."""
    fields = (field for _, field, _, _ in string.Formatter().parse(label) if field)
    keys = (".".join(re.findall(r"\w+", field)) for field in fields)
    return {RECORDED.get(key, key) for key in keys}


def _by_key(settings: Mapping[str, Any]) -> dict[str, str]:
    """Flatten settings as they are written, so that equal values have equal keys and texts."""

    def is_whole(key: str) -> bool:  # reports show each setting of the network as one value
        return key.startswith("network.")

    network = settings.get("network")
    flat = {k: v for k, v in flatten({GRAPH: "ring", **settings}).items() if not is_whole(k)}
    if isinstance(network, dict):
        flat |= {f"network.{key}": value for key, value in network.items()}
    texts = {}
    for key, value in flat.items():
        # A component may be written as its name alone.
        is_name = isinstance(value, str) and not key.endswith(".name") and not is_whole(key)
        text = canonical(float(value) if type(value) is int and abs(value) < 2**53 else value)
        texts[f"{key}.name" if is_name else RECORDED.get(key, key)] = text
    return texts


def _differing_keys(entries: Sequence[Mapping[str, str]]) -> set[str]:
    """Return the keys that differ, without options that only come and go with their component."""
    keys = set()
    for key in {key for entry in entries for key in entry}:
        parent = key.removesuffix(".name").rpartition(".")[0]
        if not _follows(entries, key, [f"{parent}.name"]):
            keys.add(key)
    return keys


def _leads(key: str) -> bool:
    """Tell whether other keys of a list of tables may follow from this one."""
    is_task = condition_of(key) in (Condition.PROBLEM, Condition.NODES)
    return is_task or is_part(key, GRAPH) or key == "seed"


def _not_following(
    entries: Sequence[Mapping[str, str]], keys: set[str], leading: set[str]
) -> set[str]:
    """Select the leading keys, and the others that have several values where those have one."""
    return leading | {key for key in keys - leading if not _follows(entries, key, [*leading])}


def _follows(entries: Sequence[Mapping[str, str]], key: str, others: Sequence[str]) -> bool:
    """Tell whether entries that agree in the other keys also agree in this one."""
    seen: dict[tuple[str | None, ...], str | None] = {}
    return all(
        seen.setdefault(tuple(map(entry.get, others)), entry.get(key)) == entry.get(key)
        for entry in entries
    )
