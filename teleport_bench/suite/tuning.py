"""The values that tuning tries for the settings of one method."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from teleport_bench.core.errors import brief
from teleport_bench.spec.run import RunSpec, canonical, flatten

Positions = tuple[int, ...]
"""One combination of tuned values: the position of each in its list, in the order of the keys."""

Candidate = tuple[int, float, *tuple[int, ...]]
"""One of the alternatives among which tuning chooses.

It consists of the number of active nodes, the step size, and the `Positions` of other settings."""

NOT_TUNED = {
    "algorithm": "make each algorithm a [[method]]",
    "algorithm.name": "make each algorithm a [[method]]",
    "nodes": "list its values in [grid]",
    "seed": "list the seeds of the tuning runs as seeds in [tune]",
    "eval_every": "it does not change how a run learns",
    "eval_at": "it does not change how a run learns",
    "metrics": "name the metric that decides as metric in [tune]",
    "share": "the search for k sets it",
    "storage": "it does not change how a run learns",
    "budget": "it follows from rounds",
    "losses": "tune message_loss instead",
}
"""The settings that cannot be tuned, each with a reason or a remedy."""


@dataclass(frozen=True)
class TuningGrid:
    """The values that tuning tries for one method. Every combination of them is run."""

    lr: Sequence[float] = ()
    """The step sizes; empty if the step size is not tuned."""
    others: Mapping[str, Sequence[Any]] = field(default_factory=dict)
    """The values of the other tuned settings, by dotted key."""

    @property
    def keys(self) -> tuple[str, ...]:
        """The dotted keys of all tuned settings."""
        return ("lr", *self.others) if self.lr else tuple(self.others)

    @property
    def size(self) -> int:
        """The number of combinations of values."""
        return max(1, len(self.lr)) * math.prod(map(len, self.others.values()))

    def combinations(self) -> Iterator[Positions]:
        """Yield every combination of the tuned values other than the step size, as indices."""
        return itertools.product(*(range(len(values)) for values in self.others.values()))

    def values_at(self, positions: Sequence[int]) -> dict[str, Any]:
        """Return the settings, by dotted key, that a combination of indices stands for."""
        lists = zip(self.others.items(), positions, strict=True)
        return {key: values[position] for (key, values), position in lists}

    def positions_of(self, chosen: Mapping[str, Any]) -> Positions:
        """Return the index of each value in its tuned list; 0 for a missing setting."""
        return tuple(
            values.index(chosen[key]) if key in chosen else 0 for key, values in self.others.items()
        )


def is_part(key: str, whole: str) -> bool:
    """Tell whether a dotted key is `whole` or lies under it, as "topology.degree" in "topology"."""
    return f"{key}.".startswith(f"{whole}.")


def is_setting(key: str) -> bool:
    """Tell whether a dotted key begins with a setting of a run."""
    first = key.partition(".")[0]
    return first in RunSpec.model_fields or first in RunSpec.earlier_names


def mistakes_in_lists(lists: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Check the lists of values to tune. The values themselves are checked with the runs.

    Args:
        lists: What the suite has under each dotted key.

    Yields:
        The key and a message for each mistake.
    """
    for key, values in lists.items():
        if key in NOT_TUNED:
            yield key, f"{key} cannot be tuned: {NOT_TUNED[key]}"
        elif not isinstance(values, list | tuple) or not values:
            yield key, f"expected a list of the values to try, got {brief(values)}"
        elif len({canonical(value) for value in values}) < len(values):
            yield key, f"expected each value once, got {brief(values)}"


def stop_tuning(source: dict[str, Any], key: str) -> None:
    """Remove a setting from all that a suite tunes, since `--set` gives it a value.

    Args:
        source: The parsed suite file, which is modified in place. If nothing is left to tune,
            its `[tune]` is removed.
        key: The dotted key of the setting.
    """
    methods = source.get("method")
    owners = [source, *(methods if isinstance(methods, list) else ())]
    owners = [o for o in owners if isinstance(o, dict) and isinstance(o.get("tune"), dict)]
    was_tuned = False
    remaining: list[str] = []
    for owner in owners:
        table = flatten(owner["tune"])
        kept = {name: value for name, value in table.items() if not is_part(name, key)}
        if len(kept) < len(table):
            owner["tune"] = kept
            was_tuned = True
        remaining += kept
    # If nothing is left to tune, the seeds and the metric of [tune] must go too.
    if was_tuned and not any(is_setting(name) for name in remaining):
        for owner in owners:
            del owner["tune"]
