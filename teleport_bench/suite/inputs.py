"""Inlines the files that a suite names: edge lists of graphs, and tables of a network."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from teleport_bench.conditions.latencies import read_latencies
from teleport_bench.conditions.node_values import NODE_SETTINGS
from teleport_bench.core.errors import UserError
from teleport_bench.core.strict_model import Loc
from teleport_bench.suite.toml import SourceMap, dotted
from teleport_bench.topologies.graph import links_of

Reader = Callable[[Path], Any]


def written_out(content: Any, folder: Path, where: SourceMap | None = None) -> Any:
    """Replace the file names in a suite by the files' contents, since files may change later.

    Args:
        content: The parsed suite, or any part of it.
        folder: The folder of the suite's file, where paths begin.
        where: The lines of the suite, for messages.

    Returns:
        A copy that has the links of each graph, and the latencies and machines of each network.

    Raises:
        UserError: A file cannot be read.
    """

    def inlined(value: Any, place: Loc, reader: Reader | None = None) -> Any:
        if reader:
            try:
                return reader(folder / Path(value).expanduser())
            except UserError as error:
                if where is None:
                    raise
                raise UserError(where.at(place, f"{dotted(place)}: {error}")) from None
        if isinstance(value, list):
            items = enumerate(value)
            return [inlined(v, (*place, i), _reader_in_grid(place, v)) for i, v in items]
        if isinstance(value, dict):
            return {
                k: inlined(v, (*place, k), _reader_of(place, value, k)) for k, v in value.items()
            }
        return value

    return inlined(content, ())


def _reader_of(place: Loc, table: dict[str, Any], key: str) -> Reader | None:
    """Return the reader of the file that a key of the table at a place names, if it names one."""
    if table.get("name") == "graph" and key == "edges" and isinstance(table[key], str):
        return lambda path: [list(pair) for pair in links_of(path)]
    return _reader_in_network(key, table[key]) if place[-1:] == ("network",) else None


def _reader_in_grid(place: Loc, value: Any) -> Reader | None:
    """Return the same for a value in the list at a place, such as `"network.latencies"`."""
    table, _, key = str(place[-1] if place else "").partition(".")
    return _reader_in_network(key, value) if table == "network" else None


def _reader_in_network(key: str, value: Any) -> Reader | None:
    """Return the same for a setting of a network."""
    if key == "latencies" and isinstance(value, str):
        return read_latencies
    return next((s.read_file for s in NODE_SETTINGS if s.name == key and s.is_file(value)), None)
