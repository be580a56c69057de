"""Keeps the simulated costs that only a menu of the page shows, since simulating them is slow.

No table, figure file or claim reads them, so a file that is missing or stale changes no result.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from teleport_bench.core.metrics import COST_AXES
from teleport_bench.record import Record
from teleport_bench.record.corrections import LATEST
from teleport_bench.spec.run import canonical

MENU_FILE = "simulated-costs.json"

MIN_ROUNDS = 10_000
"""Fewer rounds are simulated within a second, so their costs are not worth a file."""

Curves = dict[str, list[float]]
"""The value on each of `COST_AXES` at each evaluation of a run."""


class MenuCosts:
    """The stored costs of one report, and those that it has used.

    Args:
        *folders: That of the report, and that of the suite whose runs it borrows. Without any, all
            costs are simulated.
    """

    def __init__(self, *folders: Path) -> None:
        self._folders = folders
        self._used: dict[str, Curves] = {}
        self._n_rounds = 0.0

    @classmethod
    def of(cls, records: Mapping[str, Record]) -> MenuCosts:
        """Return the costs that are stored beside some records; none if these have no folder."""
        costs: MenuCosts = getattr(records, "derived", {}).get(MENU_FILE) or cls()
        return costs

    @functools.cached_property
    def _stored(self) -> dict[str, Any]:
        """The content of the files, except those that are missing or damaged."""
        stored: dict[str, Any] = {}
        for folder in reversed(self._folders):
            with contextlib.suppress(OSError, ValueError, TypeError, RecursionError):
                if (path := folder / MENU_FILE).is_file():
                    stored |= dict(json.loads(path.read_bytes()))
        return stored

    def curves(
        self, record: Record, rounds: list[float], inputs: object, simulate: Callable[[], Curves]
    ) -> Curves:
        """Return the costs of a run, and only simulate them if they are not stored.

        Args:
            record: The record of the run.
            rounds: The rounds of its evaluations.
            inputs: JSON values that describe its messages and its network.
            simulate: Computes the costs.

        Returns:
            The costs at these rounds.
        """
        # A correction of the clock, or a run that other code has made again, gives another key.
        facts = [inputs, rounds, record.calls, record.node_data, record.made.code, LATEST]
        key = hashlib.sha256(canonical(facts).encode()).hexdigest()[:16]
        if key in self._used:
            return self._used[key]
        curves: Curves = self._stored.get(key, {})
        if not _is_valid(curves, len(rounds)):
            simulated = simulate()
            curves = {name: simulated[name] for name in COST_AXES}
        if _is_valid(curves, len(rounds)):  # unknown costs are NaN
            self._used[key] = curves
            self._n_rounds += rounds[-1]
        return curves

    def files(self) -> dict[str, bytes]:
        """Return the file with the costs that were used, by its name, if they are worth one."""
        if self._n_rounds < MIN_ROUNDS:
            return {}
        lines = (f'"{key}":{canonical(self._used[key])}' for key in sorted(self._used))
        return {MENU_FILE: ("{\n" + ",\n".join(lines) + "\n}\n").encode()}

    def contradicts(self, other: MenuCosts) -> bool:
        """Tell whether a stored cost differs from the one that another report has used."""
        return any(
            not np.allclose(self._stored[key][name], values, rtol=1e-9, atol=0)
            for key, curves in other._used.items()
            for name, values in curves.items()
            if _is_valid(self._stored.get(key), len(values))
        )


def _is_valid(curves: Any, length: int) -> bool:
    """Tell whether a JSON value has so many finite numbers for each axis, and nothing else."""
    return (
        isinstance(curves, dict)
        and curves.keys() == COST_AXES.keys()
        and all(isinstance(values, list) and len(values) == length for values in curves.values())
        and all(
            isinstance(value, int | float) and 0 <= value < 1e300
            for values in curves.values()
            for value in values
        )
    )
