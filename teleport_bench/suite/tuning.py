"""The values that tuning tries for the settings of one method."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from teleport_bench.algorithms.declarations import as_declared
from teleport_bench.core.dotted_keys import is_part
from teleport_bench.core.errors import UserError, brief
from teleport_bench.core.pickles import FillsNewFields
from teleport_bench.core.registry import Choice
from teleport_bench.core.spaces import (
    Range,
    Space,
    contains,
    edge_of,
    is_number,
    is_range_table,
    quasi_random,
    read_range,
    share_of,
    value_at,
)
from teleport_bench.spec.components import build_algorithm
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


FIRST_DIMENSIONS = ("lr", "algorithm.local_steps", "active", "algorithm.sampled", "momentum")
"""The settings that get the first coordinates of Sobol's sequence, which are spread most evenly."""

KEYS_OF_K = ("active", "algorithm.sampled")
"""The settings by which methods choose how many nodes take part in a round."""

WITHOUT_MOMENTUM = {"momentum": 0.0, "nesterov": False}
"""The settings that only SGD has, with the values that turn them off."""

LOCAL_STEPS = "algorithm.local_steps"

OUTER_STEP_SIZES = ("algorithm.outer_lr", "algorithm.server_lr", "algorithm.slow_lr")
OUTER_MOMENTA = ("algorithm.outer_momentum", "algorithm.slow_momentum")
"""The options by which an outer step multiplies the step size, and divides it by 1 - momentum."""

Setting = dict[str, Any]
"""A value for each tuned setting, by dotted key."""


@dataclass(frozen=True)
class TuningGrid(FillsNewFields):
    """The values that tuning tries for one method: every combination, or some `trials`."""

    lr: Sequence[float] = ()
    """The step sizes that are combined with all other values; empty if there are none."""
    others: Mapping[str, list[Any]] = field(default_factory=dict)
    """The values of the other tuned settings, by dotted key. A quasi-random search has its step
    sizes here too, and appends the values of each stage that it draws."""
    trials: Sequence[Positions] = ()
    """The combinations of the first stage of a quasi-random search; empty if all are tried."""
    space: Space = field(default_factory=dict)
    """The ranges and lists from which that search draws."""
    climbs: bool = False
    """Whether that search is the strategy "climb"."""

    @classmethod
    def drawn(cls, space: Space, n_trials: int) -> TuningGrid:
        """Begin a quasi-random search, with so many trials in the whole space."""
        grid = cls(others={key: [] for key in sorted(space)}, space=space)
        return replace(grid, trials=grid.draw(range(n_trials))) if space else grid

    @classmethod
    def for_climbs(cls, space: Space, n_trials: int, study_seeds: Sequence[int]) -> TuningGrid:
        """Begin climbs, each of which has so many first trials in the whole space."""
        grid = cls(others={key: [] for key in sorted(space)}, space=space, climbs=True)
        first = [trial for seed in study_seeds for trial in grid.first_of_climb(n_trials, seed)]
        # The first one stands for the reported runs until tuning ends, so the budget must pay it.
        first.sort(key=_gradients_in_round)
        return replace(grid, trials=(*dict.fromkeys(map(grid.add, first)),)) if space else grid

    def first_of_climb(self, n_trials: int, seed: int) -> list[Setting]:
        """Return the quasi-random trials with which a climb begins.

        Every second one does not accumulate, since most of that range leaves too few rounds.
        """
        trials = []
        for i, point in enumerate(quasi_random(n_trials, max(1, len(self.varied)), seed).tolist()):
            shares = dict(zip(self.varied, point, strict=False))
            trials.append(self.trial_at(shares if i % 2 else shares | {"accumulate": 0.0}))
        return trials

    @property
    def varied(self) -> list[str]:
        """The keys of the space that have several values, the most important ones first."""
        space = self.space
        keys = sorted(space, key=lambda key: (*(key != first for first in FIRST_DIMENSIONS), key))
        return [key for key in keys if isinstance(v := space[key], Range) or len(v) > 1]

    def trial_at(self, shares: Mapping[str, float]) -> Setting:
        """Return the trial at a point of the unit cube; a missing coordinate is 0."""
        trial = {key: value_at(self.space[key], shares.get(key, 0.0)) for key in self.others}
        return self.from_drawn(trial)

    def shares_of(self, trial: Mapping[str, Any]) -> dict[str, float]:
        """Return the point of the unit cube at which a trial lies: the inverse of `trial_at`."""
        drawn = self.as_drawn(trial)
        return {k: share_of(self.space[k], drawn[k]) if k in drawn else 0.5 for k in self.varied}

    def add(self, trial: Mapping[str, Any]) -> Positions:
        """Append the new values of a trial to `others`, and return the positions of all."""
        for key, value in trial.items():
            if value not in self.others[key]:
                self.others[key].append(value)
        return self.positions_of(trial)

    def draw(
        self, points: range, best: Positions | None = None, width: float = 1.0
    ) -> tuple[Positions, ...]:
        """Draw trials from the space, or from a box around the best one. Equal ones count once.

        Args:
            points: Which points of Sobol's sequence to use.
            best: The trial at the centre of the box, which is moved to lie within the space.
            width: The share of each range and list that the box covers.

        Returns:
            The positions of each trial's values in `others`.
        """
        varied = self.varied
        corner = np.zeros(len(varied))
        if best is None:
            width = 1.0
        else:
            centre = np.array([*self.shares_of(self.values_at(best)).values()])
            # rounded, since the last bit of a logarithm may differ between systems
            corner = np.clip(centre - width / 2, 0, 1 - width).round(9)
        in_cube = quasi_random(points.stop, max(1, len(varied)))[points.start :, : len(varied)]
        trials = (
            self.trial_at(dict(zip(varied, point, strict=True)))
            for point in (corner + width * in_cube).tolist()
        )
        return tuple(dict.fromkeys(map(self.add, trials)))

    def _factor_on_lr(self, trial: Mapping[str, Any]) -> float:
        """Return a trial's `lr` over its effective step size, which a range of `lr` is for."""
        if not isinstance(self.space.get("lr"), Range):
            return 1
        momentum = trial.get("momentum")
        factor = 1 - momentum if type(momentum) is float and 0 <= momentum < 1 else 1
        for key, value in trial.items() if self.climbs else ():
            if key in OUTER_MOMENTA and is_number(value) and 0 <= value < 1:
                factor *= 1 - value
            elif key in OUTER_STEP_SIZES and is_number(value) and value > 0:
                factor /= value
        return factor

    def from_drawn(self, drawn: Mapping[str, Any]) -> Setting:
        """Turn values of the space into a trial, whose `lr` allows for its other values."""
        trial = {**drawn, **_turned_off(drawn)}
        factor = self._factor_on_lr(trial)
        if isinstance(step_sizes := self.space.get("lr"), Range) and (factor != 1 or self.climbs):
            trial["lr"] = float(f"{trial['lr'] * factor:.{step_sizes.digits}g}")
        return trial

    def as_drawn(self, trial: Mapping[str, Any]) -> Setting:
        """Return a trial's values as they lie in the space: the inverse of `from_drawn`."""
        factor = self._factor_on_lr(trial)
        drawn = {**trial} if factor == 1 else {**trial, "lr": trial["lr"] / factor}
        for key in WITHOUT_MOMENTUM.keys() & self.space.keys():
            if key in drawn and not contains(self.space[key], drawn[key]):  # it was turned off
                del drawn[key]
        return drawn

    @property
    def keys(self) -> tuple[str, ...]:
        """The dotted keys of all tuned settings."""
        return ("lr", *self.others) if self.lr else tuple(self.others)

    @property
    def size(self) -> int:
        """The number of all combinations of values."""
        return max(1, len(self.lr)) * math.prod(map(len, self.others.values()))

    def on_nodes(self, n_nodes: Any) -> TuningGrid:
        """Leave out the listed values of k above n, so that one list serves networks of all sizes.

        Invalid values stay, and so does a list without any that fits: their runs are refused.
        """
        if self.trials or type(n_nodes) is not int:
            return self
        fitting = {
            key: [k for k in self.others[key] if type(k) is not int or k <= n_nodes]
            for key in KEYS_OF_K
            if key in self.others
        }
        lists = {key: fitting.get(key) or values for key, values in self.others.items()}
        return replace(self, others=lists)

    def combinations(self) -> Iterator[Positions]:
        """Yield the combinations of the values in `others`, as indices."""
        if self.trials:
            return iter(self.trials)
        return itertools.product(*(range(len(values)) for values in self.others.values()))

    def edges(
        self, chosen: Mapping[str, Any], n_nodes: int, algorithm: Choice | None = None
    ) -> dict[str, str]:
        """Return "low" or "high" for each chosen value at an end of its space that could be wider.

        A search cannot go below 0, one step or one node, or above a share of 1 or all nodes.
        Nodes are counted by k, and by the options that the algorithm lists in `counts_of_nodes`.
        """
        options = as_declared(build_algorithm(algorithm)).counts_of_nodes if algorithm else ()
        counts_of_nodes = {*KEYS_OF_K, *(f"algorithm.{option}" for option in options)}
        edges = {}
        drawn = self.as_drawn(chosen)
        space: Space = self.space or {"lr": [*self.lr], **self.others}
        for key, values in space.items():
            edge = edge_of(values, drawn[key]) if key in drawn else None
            if edge is None:
                continue
            ends = (values.low, values.high) if isinstance(values, Range) else values
            counts = type(chosen[key]) is int
            if edge == "low":
                is_limit = min(ends) == 0 or (counts and min(ends) == 1)
            elif counts:
                is_limit = key in counts_of_nodes and max(ends) == n_nodes
            else:
                is_limit = key != "lr" and max(ends) == 1
            if not is_limit:
                edges[key] = edge
        return edges

    def values_at(self, positions: Sequence[int]) -> dict[str, Any]:
        """Return the settings, by dotted key, that a combination of indices stands for."""
        lists = zip(self.others.items(), positions, strict=True)
        return {key: values[position] for (key, values), position in lists}

    def positions_of(self, chosen: Mapping[str, Any]) -> Positions:
        """Return the index of each value in its tuned list; 0 for a missing setting."""
        return tuple(
            values.index(chosen[key]) if key in chosen else 0 for key, values in self.others.items()
        )


def is_sgd(optimizer: Any) -> bool:
    """Tell whether an optimiser, as a suite writes it, is SGD."""
    return bool((optimizer.get("name") if isinstance(optimizer, dict) else optimizer) == "sgd")


def _turned_off(trial: Mapping[str, Any]) -> dict[str, Any]:
    """Return neutral values for the settings of a trial that its other values make pointless."""
    if not is_sgd(trial.get("optimizer", trial.get("optimizer.name", "sgd"))):
        return {key: off for key, off in WITHOUT_MOMENTUM.items() if trial.get(key)}
    return {"nesterov": False} if trial.get("nesterov") and trial.get("momentum") == 0 else {}


def _gradients_in_round(trial: Mapping[str, Any]) -> float:
    """Return the product of a trial's local steps and accumulated batches."""
    counts = [trial.get(key, 1) for key in ("accumulate", LOCAL_STEPS)]
    return float(math.prod(count for count in counts if is_number(count)))


def is_setting(key: str) -> bool:
    """Tell whether a dotted key begins with a setting of a run."""
    first = key.partition(".")[0]
    return first in RunSpec.model_fields or first in RunSpec.earlier_names


def is_tuned_setting(key: str) -> bool:
    """Tell whether a key of `tune` is a setting. `seed` and `metrics` are typos of its own keys."""
    return is_setting(key) and key not in ("seed", "metrics")


def by_dotted_key(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten the tables in a `tune` into dotted keys, except for ranges and starting points."""
    starts = {key: table[key] for key in ("start", "usual") if key in table}
    spaces = {key: table[key] for key in table if key not in starts}
    return flatten(spaces, prefix, is_leaf=is_range_table) | starts


def mistakes_in_lists(lists: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Check the lists and ranges to tune. The values themselves are checked with the runs.

    Args:
        lists: What the suite has under each dotted key.

    Yields:
        The key and a message for each mistake.
    """
    for key, values in lists.items():
        if key in NOT_TUNED:
            yield key, f"{key} cannot be tuned: {NOT_TUNED[key]}"
        elif is_range_table(values):
            try:
                read_range(values)
            except UserError as error:
                yield key, str(error)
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
        table = by_dotted_key(owner["tune"])
        kept = {name: value for name, value in table.items() if not is_part(name, key)}
        if len(kept) < len(table):
            owner["tune"] = kept
            was_tuned = True
        remaining += kept
    # If nothing is left to tune, the seeds and the metric of [tune] must go too.
    if was_tuned and not any(is_setting(name) or name == "trials" for name in remaining):
        for owner in owners:
            del owner["tune"]
