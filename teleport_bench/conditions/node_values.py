"""Settings of a network that may differ between nodes: the time of a gradient, and bandwidths."""

from __future__ import annotations

import math
import re
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from teleport_bench.conditions.table_files import is_word, read_rows
from teleport_bench.core.errors import TeleportUserWarning, UserError, brief
from teleport_bench.core.quantities import BYTES_PER_SECOND, QUANTITY, SECONDS, quantity
from teleport_bench.core.seeds import generator

UNLIMITED = "unlimited"
"""The bandwidth of a port that takes no time."""

SUMMARY = re.compile(r"((grand )?totals?|sum|mean|average|avg|median):?", re.IGNORECASE)
"""The label of a row that may summarise the others. It may also name a node, and values do not
decide, since one slow machine can take as long as all others together.
"""

NodeValues = float | str | list[Any]
"""A checked setting: one value for all nodes, a list with one for each, or a list of classes, which
are dicts with a "share" and a "value". A value is a number or `UNLIMITED`.
"""


@dataclass(frozen=True)
class NodeSetting:
    """Reads one of these settings from the forms in which people write it."""

    name: str
    """Its key, which is also the heading of its column in a file."""
    units: Mapping[str, float]
    """The units that its values may have."""
    expected: str
    """What a value should be, for error messages."""
    is_bandwidth: bool = False
    """Whether a value must be positive, and may be unlimited."""

    def read(self, given: Any) -> NodeValues:
        """Check a number, a text with a unit, a list of these or of classes, or a file's path."""
        if self.is_file(given):
            return self.read_file(Path(given).expanduser())
        if not isinstance(given, list | tuple):
            return self.read_value(given)
        if not given:
            raise UserError("expected a value for each node, got an empty list")
        if not any(isinstance(entry, Mapping) for entry in given):
            return [self.read_value(entry) for entry in given]
        classes = [self._read_class(entry) for entry in given]
        total = math.fsum(entry["share"] for entry in classes)
        if not math.isclose(total, 1, abs_tol=1e-3):
            raise UserError(f"the shares of the classes add up to {total:g}: make that 1")
        return classes

    def is_file(self, given: Any) -> bool:
        """Whether a setting is the path of a file, and not a value."""
        if not isinstance(given, str):
            return isinstance(given, Path)
        has_suffix = re.search(r"\.[A-Za-z]\w*$", given) is not None
        return has_suffix or not (given == UNLIMITED or QUANTITY.fullmatch(given.lstrip("-")))

    def read_value(self, given: Any, unit: float | None = None) -> float | str:
        """Check one value. If `unit` is given, a text may also be a plain number in that unit."""
        if self.is_bandwidth and given in (UNLIMITED, math.inf):
            return UNLIMITED
        value = given
        if isinstance(given, str):
            value = quantity(given, {**self.units, "": unit} if unit else self.units)
        is_number = isinstance(value, int | float) and not isinstance(value, bool)
        if not is_number or not 0 <= value < 1e300 or (self.is_bandwidth and not value):
            raise UserError(f"expected {self.expected}, got {brief(given)}")
        return float(value)

    def _read_class(self, entry: Any) -> dict[str, Any]:
        share = entry.get("share") if isinstance(entry, Mapping) else None
        is_share = type(share) in (int, float) and 0 <= entry["share"] <= 1
        if not is_share or set(entry) != {"share", "value"}:
            raise UserError(
                "expected classes such as { share = 0.25, value = .. }, with a share from 0 to 1, "
                f"got {brief(entry)}"
            )
        return {"share": float(entry["share"]), "value": self.read_value(entry["value"])}

    def read_file(self, path: Path) -> list[float | str]:
        """Read the column that has the setting's name, or the only one, with a row for each node.

        A unit may follow each number or the heading, as in "upload (Mbit/s)".
        """
        rows = read_rows(path)
        if not rows:
            raise UserError(f"{path} is empty: add a row for each node")
        headings = rows[0].cells
        named = [i for i, text in enumerate(headings) if self.name in text.lower()]
        if len(named) != 1 and len(headings) > 1:
            raise UserError(
                f"{path} needs one column whose heading has the word '{self.name}', got "
                f"{brief(headings)}: name the columns in a first line"
            )
        column = named[0] if named else 0
        unit = 1.0
        if is_word(headings[column]) and headings[column] != UNLIMITED:
            unit = self._unit_of(headings[column], path)
            rows = rows[1:]
        values = []
        for row in rows:
            try:
                values.append(self.read_value(row.cells[column], unit))
            except UserError as error:
                raise UserError(f"{path}, line {row.line}: {error}") from None
        if not values:
            raise UserError(f"{path} has only headings: add a row for each node")
        if label := next(filter(SUMMARY.fullmatch, rows[-1].cells), None):
            warnings.warn(
                f"teleport_bench: {path} ends in a row '{label}', in line {rows[-1].line}. It "
                "counts as a node: remove it if it summarises the others",
                TeleportUserWarning,
                stacklevel=1,
            )
        return values

    def _unit_of(self, heading: str, path: Path) -> float:
        """Return the factor of the unit in a heading, or 1 if it has only words without meaning."""
        words = re.findall(r"[^\s_()\[\],]+", re.sub(f"(?i){self.name}", " ", heading))
        words = [w for w in words if w.lower() not in ("in", "time", "speed", "bandwidth", "rate")]
        if not words:
            return 1.0
        if len(words) == 1 and words[0] in self.units:
            return self.units[words[0]]
        raise UserError(
            f"{path}: the unit in the heading {brief(heading)} is unknown: write it as in "
            f"'{self.name} ({'Mbit/s' if self.is_bandwidth else 'ms'})'"
        )


_BANDWIDTH = f'bytes per second above 0, a text such as "100 Mbit/s", or "{UNLIMITED}"'
COMPUTE = NodeSetting("compute", SECONDS, 'a time of at least 0, such as 0.02 or "20 ms"')
UPLOAD = NodeSetting("upload", BYTES_PER_SECOND, _BANDWIDTH, is_bandwidth=True)
DOWNLOAD = NodeSetting("download", BYTES_PER_SECOND, _BANDWIDTH, is_bandwidth=True)
NODE_SETTINGS = (COMPUTE, UPLOAD, DOWNLOAD)


def count_listed(values: NodeValues | None) -> int | None:
    """Return the number of nodes of a list with a value for each; None if any number fits."""
    return len(values) if isinstance(values, list) and not isinstance(values[0], dict) else None


def of_nodes(values: NodeValues, n_nodes: int, seed: int) -> NDArray[np.float64]:
    """Return the value of each node, (n,).

    Classes take their shares of one random order of the nodes, which is the same for all settings
    and methods. So classes that are listed with the same shares consist of the same nodes.
    """
    if not isinstance(values, list):
        return np.broadcast_to(_as_number(values), n_nodes)
    if count_listed(values):
        return np.array([_as_number(value) for value in values[:n_nodes]])
    shares = np.cumsum([entry["share"] for entry in values])
    ends = np.floor(np.round(n_nodes * shares / shares[-1], 6) + 0.5)
    position = generator(seed, "machines", nodes=n_nodes).permutation(n_nodes)
    by_class = np.array([_as_number(entry["value"]) for entry in values])
    return by_class[np.searchsorted(ends, position, side="right")]


def _as_number(value: float | str) -> float:
    return math.inf if isinstance(value, str) else value
