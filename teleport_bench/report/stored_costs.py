"""Keeps the costs that a report has simulated or counted again, since both are slow.

An entry's name has a hash of all that its costs depend on, and a checksum of the costs. So an entry
that is stale or damaged is never found, and a file that is missing changes no result.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import math
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from teleport_bench.record import Record
from teleport_bench.record.corrections import LATEST
from teleport_bench.spec.run import canonical

COSTS_FILE = "simulated-costs.json"

MIN_ROUNDS = 10_000
"""Fewer rounds are simulated within a second, so their costs are not worth a file."""

Curves = dict[str, list[float]]
"""The value of some costs at each evaluation of a run, by their names."""


class StoredCosts:
    """The stored costs of one report, and those that it has used.

    Args:
        *folders: That of the report, and that of the suite whose runs it borrows. Without any, all
            costs are computed.
    """

    def __init__(self, *folders: Path) -> None:
        self._folders = folders
        self._used: dict[str, Curves] = {}
        self._n_rounds = 0.0

    @classmethod
    def of(cls, records: Mapping[str, Record]) -> StoredCosts:
        """Return the costs that are stored beside some records; none if these have no folder."""
        costs: StoredCosts = getattr(records, "derived", {}).get(COSTS_FILE) or cls()
        return costs

    @functools.cached_property
    def _stored(self) -> dict[str, Curves]:
        """The entries of the files that are whole, by their keys."""
        entries: dict[str, Any] = {}
        for folder in self._folders:
            with contextlib.suppress(OSError, ValueError, TypeError, RecursionError):
                if (path := folder / COSTS_FILE).is_file():
                    for name, curves in dict(json.loads(path.read_bytes())).items():
                        key, _, checksum = name.partition("-")
                        if checksum == _checksum(key, curves):
                            entries.setdefault(key, curves)
        return entries

    def curves(
        self, record: Record, rounds: list[float], inputs: object, compute: Callable[[], Curves]
    ) -> Curves:
        """Return the costs of a run, and only compute them if they are not stored.

        Args:
            record: The record of the run.
            rounds: The rounds of its evaluations.
            inputs: JSON values that describe its messages, and how they are counted or timed.
            compute: Computes the costs.

        Returns:
            The costs at these rounds.
        """
        # A correction of the clock, or a run that other code has made again, gives another key.
        key = _hash([inputs, rounds, record.calls, record.node_data, record.made.code, LATEST])
        if key in self._used:
            return self._used[key]
        curves = self._stored.get(key) or compute()
        if all(math.isfinite(value) for curve in curves.values() for value in curve):
            self._used[key] = curves  # unknown costs are NaN
            self._n_rounds += rounds[-1]
        return curves

    def files(self) -> dict[str, bytes]:
        """Return the file with the costs that were used, by its name, if they are worth one."""
        if self._n_rounds < MIN_ROUNDS:
            return {}
        used = sorted(self._used.items())
        lines = (f'"{key}-{_checksum(key, curves)}":{canonical(curves)}' for key, curves in used)
        return {COSTS_FILE: ("{\n" + ",\n".join(lines) + "\n}\n").encode()}

    def contradicts(self, other: StoredCosts) -> bool:
        """Tell whether a stored cost differs from the one that another report has used."""
        return any(
            not np.allclose(self._stored[key][name], values, rtol=1e-9, atol=0)
            for key, curves in other._used.items()
            if key in self._stored
            for name, values in curves.items()
        )


def _hash(facts: object) -> str:
    return hashlib.sha256(canonical(facts).encode()).hexdigest()[:16]


def _checksum(key: str, curves: object) -> str:
    return _hash([key, curves])[:8]
