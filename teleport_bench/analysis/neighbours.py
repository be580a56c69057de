"""The settings that a climb tries: where it starts, and the neighbours of a setting."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from teleport_bench.core.spaces import (
    Range,
    Values,
    has_order,
    is_number,
    nearest,
    share_of,
    value_at,
)
from teleport_bench.spec.run import canonical
from teleport_bench.suite.tuning import KEYS_OF_K, LOCAL_STEPS, OUTER_MOMENTA, Setting, TuningGrid

TWO_MOVES = 0.3
"""The share of neighbours that differ in a second setting."""

ATTEMPTS = 30
"""So often a neighbour is drawn, each time further away, until one is new."""

ATTEMPTS_WITH_KEY = 6
"""After so many, any setting may be changed in place of the one whose turn it is."""

SWEPT_DISTANCES = (0.04, 0.12, 0.36, 1.0)
"""A sweep moves within a range by the first of these shares that gives another value."""

LAST_SHARE = 1 - 1e-9  # coordinates lie in [0, 1)


def start_from(
    grid: TuningGrid, simpler: Mapping[str, Any], usual: Mapping[str, Any], *, switched_off: bool
) -> Setting:
    """Carry a setting of another method into a space, at the same effective step size.

    Args:
        grid: The space.
        simpler: The tuned settings of the other method.
        usual: The usual values of this method's options.
        switched_off: Whether options take their `off`, and one local step, or their usual values.
            Those that the other method has tuned too then keep its values.

    Returns:
        The closest setting of the space, with all nodes active.
    """
    wanted = {"accumulate": 1, "momentum": 0.0, **simpler, **usual}
    if "lr" in simpler:
        wanted["lr"] = grid.as_drawn(simpler)["lr"]
    for key, values in grid.space.items():
        if key in KEYS_OF_K:
            wanted[key] = values.high if isinstance(values, Range) else _largest(values)
        elif switched_off and isinstance(values, Range) and values.off is not None:
            wanted[key] = values.off
        elif switched_off and key == LOCAL_STEPS:
            wanted[key] = 1
    shared = {key: simpler[key] for key in simpler if switched_off and key.startswith("algorithm.")}
    wanted |= shared
    if not switched_off and any(usual.get(key) for key in OUTER_MOMENTA):
        wanted["momentum"] = 0.0  # the outer momentum takes its place
    drawn = {key: nearest(grid.space[key], wanted.get(key)) for key in grid.others}
    if isinstance(step_sizes := grid.space.get("lr"), Range):
        more_steps = drawn.get(LOCAL_STEPS, 1) / shared.get(LOCAL_STEPS, 1)
        drawn["lr"] = nearest(step_sizes, drawn["lr"] / math.sqrt(more_steps))
    return grid.from_drawn(drawn)


def _largest(values: Iterable[Any]) -> Any:
    return max(filter(is_number, values), default=None)


def family_of(grid: TuningGrid, setting: Setting) -> list[Any]:
    """Return a setting's values from lists and ranges of integers, without the step size."""
    discrete = (key for key in grid.varied if not _is_continuous(grid.space[key]))
    return [setting[key] for key in discrete if key != "lr"]


def _is_continuous(values: Values) -> bool:
    return isinstance(values, Range) and not values.integer


def single_changes(grid: TuningGrid, setting: Setting) -> list[Setting]:
    """List the settings with one adjacent value, and then these with an adjacent step size too."""
    alone = _single_moves(grid, setting)
    of_lr = [move for move in alone if "lr" in move]
    paired = [move | lr for lr in of_lr for move in alone if "lr" not in move]
    return _moved(grid, setting, alone + paired)


def double_changes(grid: TuningGrid, setting: Setting, rng: np.random.Generator) -> list[Setting]:
    """List the settings with one adjacent value, and then in random order those with two.

    The effective step size stays the same.
    """
    alone = [move for move in _single_moves(grid, setting) if "lr" not in move]
    pairs = [a | b for a, b in itertools.combinations(alone, 2) if a.keys() != b.keys()]
    return _moved(grid, setting, alone + [pairs[i] for i in rng.permutation(len(pairs))])


def with_near_step_sizes(
    grid: TuningGrid, settings: Iterable[Setting], distance: float
) -> list[Setting]:
    """List each setting, also with a lower and a higher step size; `distance` is a share."""
    near = []
    for setting in settings:
        near.append(setting)
        if "lr" in grid.varied:
            shares = _adjacent(grid.space["lr"], grid.shares_of(setting)["lr"], (distance,))
            moved = _moved(grid, setting, [{"lr": share} for share in shares])
            near += [setting | {"lr": each["lr"]} for each in moved]
    return near


def first_of_each_kind(settings: Iterable[Setting]) -> list[Setting]:
    """Drop the settings that differ from an earlier one only in the step size."""
    kinds: dict[str, Setting] = {}
    for setting in settings:
        kinds.setdefault(canonical(setting | {"lr": None}), setting)
    return [*kinds.values()]


def _single_moves(grid: TuningGrid, setting: Setting) -> list[dict[str, float]]:
    """List each adjacent value of a setting, as its key and its coordinate."""
    shares = grid.shares_of(setting)
    return [{key: share} for key in shares for share in _adjacent(grid.space[key], shares[key])]


def _moved(grid: TuningGrid, setting: Setting, moves: Iterable[dict[str, float]]) -> list[Setting]:
    """List the distinct other settings that a setting becomes with these coordinates."""
    shares = grid.shares_of(setting)
    changes: list[Setting] = []
    for move in moves:
        trial = grid.trial_at({key: _inside(share) for key, share in (shares | move).items()})
        if trial != setting and trial not in changes:
            changes.append(trial)
    return changes


def ladder_of(grid: TuningGrid, setting: Setting, key: str, reach: int) -> list[Setting]:
    """List a setting with each value of a key's list, or with its own times powers of two.

    Numbers ascend, and the effective step size stays the same unless the key is "lr".
    """
    values = grid.space.get(key)
    drawn = grid.as_drawn(setting)
    if values is None or key not in drawn:
        return [setting]
    if isinstance(values, Range):
        values = [nearest(values, drawn[key] * 2.0**power) for power in range(-reach, reach + 1)]
    ladder: list[Setting] = []
    for value in values:
        rung = setting | grid.from_drawn(drawn | {key: value})
        if all(rung[key] != other[key] for other in ladder):
            ladder.append(setting if rung[key] == setting[key] else rung)
    ladder += [] if setting in ladder else [setting]
    is_ordered = has_order(rung[key] for rung in ladder)
    return sorted(ladder, key=lambda rung: rung[key]) if is_ordered else ladder


def step_size_ladder(grid: TuningGrid, setting: Setting, reach: int) -> list[Setting]:
    """Return `ladder_of` the step size, under the name that earlier programs use."""
    return ladder_of(grid, setting, "lr", reach)


def _adjacent(
    values: Values, share: float, distances: tuple[float, ...] = SWEPT_DISTANCES
) -> list[float]:
    """Return the coordinates of the next lower and higher value, or of all others without order."""
    current = value_at(values, _inside(share))
    if isinstance(values, Range):
        adjacent = []
        for sign in (-1, 1):
            moved = (_inside(share + sign * distance) for distance in distances)
            adjacent += [each for each in moved if values.at(each) != current][:1]
        return adjacent
    if has_order(values):
        index = sorted(values).index(current)
        others = sorted(values)[max(0, index - 1) : index + 2]
    else:
        others = list(values)
    return [share_of(values, value) for value in others if value != current]


class Neighbours:
    """Draws settings near a given one that have not been tried, changing each key in turn."""

    def __init__(self, grid: TuningGrid, rng: np.random.Generator, tried: list[Setting]) -> None:
        self._grid = grid
        self._rng = rng
        self._tried = tried
        self._keys = grid.varied
        # With an odd number of turns, two climbers do not always get the same keys.
        self._turns = itertools.cycle(self._keys + self._keys[: 1 - len(self._keys) % 2])

    def draw(self, setting: Setting, count: int, width: float) -> list[Setting]:
        """Return up to `count` new neighbours; `width` is a share of a range."""
        neighbours = []
        for key in itertools.islice(self._turns, count):
            for attempt in range(ATTEMPTS):
                changed = key if attempt < ATTEMPTS_WITH_KEY else self._pick(self._keys)
                neighbour = self._change(setting, changed, width * (1 + attempt / 10))
                if self._rng.random() < TWO_MOVES:
                    neighbour = self._change(neighbour, self._pick(self._keys), width)
                if neighbour not in self._tried:
                    self._tried.append(neighbour)
                    neighbours.append(neighbour)
                    break
        return neighbours

    def _change(self, setting: Setting, key: str, width: float) -> Setting:
        """Change one value, and half of the time the step size too."""
        shares = self._grid.shares_of(setting)
        shares[key] = self._move(key, shares[key], width)
        if key != "lr" and "lr" in shares and self._rng.random() < 0.5:
            if key == "accumulate":
                shares["lr"] = self._scale_with_batch(setting, shares)
            # a step size from a list then mostly falls, since most changes leave less stability
            shares["lr"] = self._move("lr", shares["lr"], width, steps=(-2, -1, 0, 0, 1))
        return self._grid.trial_at({key: _inside(share) for key, share in shares.items()})

    def _scale_with_batch(self, setting: Setting, shares: Mapping[str, float]) -> float:
        """Return the coordinate of a step size that has grown as `accumulate` has in `shares`."""
        space = self._grid.space
        if not isinstance(space["lr"], Range):
            return shares["lr"]
        growth = value_at(space["accumulate"], shares["accumulate"]) / setting["accumulate"]
        return share_of(space["lr"], growth * self._grid.as_drawn(setting)["lr"])

    def _move(
        self, key: str, share: float, width: float, steps: tuple[int, ...] = (-2, -1, -1, 1, 1, 2)
    ) -> float:
        """Return a coordinate near `share`. In a list of numbers it moves by one of `steps`."""
        values = self._grid.space[key]
        current = value_at(values, _inside(share))
        if isinstance(values, Range):
            spread = width if key == "lr" else 2 * width
            for _ in range(ATTEMPTS):
                moved = _inside(share + self._rng.normal(0, spread))
                if values.at(moved) != current:
                    break
            return moved
        if not has_order(values):
            return share_of(values, self._pick([value for value in values if value != current]))
        ordered = sorted(values)
        index, step = ordered.index(current), self._pick(steps)
        if 0 not in steps and not 0 <= index + step < len(ordered):
            step = -step
        return share_of(values, ordered[min(max(index + step, 0), len(ordered) - 1)])

    def _pick(self, options: list[Any] | tuple[Any, ...]) -> Any:
        return options[self._rng.integers(len(options))]


def _inside(share: float) -> float:
    """Clip a coordinate. It is rounded, since the last bit of a logarithm differs by system."""
    return min(max(round(share, 9), 0.0), LAST_SHARE)
