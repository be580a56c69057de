"""Inlines the files that a suite names: edge lists of graphs, and tables of a network."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from teleport_bench.conditions.network_files import (
    FILES,
    GRAPH,
    FileFacts,
    digest_of_setting,
    is_file,
    read_file,
    renumbered,
)
from teleport_bench.conditions.node_names import join_by_names, names_in
from teleport_bench.core.errors import UserError
from teleport_bench.core.strict_model import Loc, walk_nested
from teleport_bench.suite.keys import has_links
from teleport_bench.suite.toml import SourceMap, dotted


def written_out(
    content: Any, folder: Path, where: SourceMap | None = None, files: list[FileFacts] | None = None
) -> Any:
    """Replace the file names in a suite by the files' contents, since files may change later.

    Args:
        content: The parsed suite, or any part of it.
        folder: The folder of the suite's file, where paths begin.
        where: The lines of the suite, for messages.
        files: A list to which the facts of the files are added.

    Returns:
        A copy that has the links of each graph, and the latencies and machines of each network.

    Raises:
        UserError: A file cannot be read.
    """
    on_links = isinstance(content, dict) and has_links(content)
    has_tables = _names_file_of_network(content)
    files = [] if files is None else files

    def read(key: str, file: Any) -> Any:
        values, facts = read_file(key, file, folder, has_links=on_links)
        if has_tables and key in ("links", GRAPH):
            values, facts = _apart_from_twin(key, values, facts, files)
        if facts not in files:
            files.append(facts)
        return values["edges"] if key == GRAPH else values

    def inlined(value: Any, place: Loc, key_of_file: str | None = None) -> Any:
        if key_of_file:
            try:
                return read(key_of_file, value)
            except UserError as error:
                if where is None:
                    raise
                raise UserError(where.at(place, f"{dotted(place)}: {error}")) from None
        if isinstance(value, list):
            items = enumerate(value)
            return [inlined(v, (*place, i), _key_in_grid(place, v)) for i, v in items]
        if isinstance(value, dict):
            return {k: inlined(v, (*place, k), _key_of(place, value, k)) for k, v in value.items()}
        return value

    return inlined(content, ())


def with_facts(source: dict[str, Any], files: list[FileFacts]) -> dict[str, Any]:
    """List the facts of a suite's files in its `[network]`, which all of its networks inherit."""
    network = source.get("network", {})
    if all(facts.is_other_graph for facts in files) and not _names_file_of_network(source):
        # Without a table there is nothing to join, and only times on links are worth a warning.
        files = [facts for facts in files if facts.times and network]
    if not files or not isinstance(network, dict):
        return source
    by_digest: dict[str, FileFacts] = {}
    for facts in files:
        first = by_digest.setdefault(facts.digest, facts)
        # two formats of one graph may have the same labels, and other ids
        if facts.names != first.names and not _share_names(facts, first):
            raise UserError(
                f"{facts.file} has the same numbers as {first.file}, but other names of nodes, and "
                "a suite cannot tell them apart: list the nodes of both in one order"
            )
    listed = [facts.model_dump(exclude_defaults=True) for facts in by_digest.values()]
    return source | {"network": {FILES: listed} | network}


def _share_names(one: FileFacts, other: FileFacts) -> bool:
    return any(names in other.names and names_in([names]) for names in one.names)


def _apart_from_twin(
    key: str, graph: dict[str, Any], facts: FileFacts, files: list[FileFacts]
) -> tuple[dict[str, Any], FileFacts]:
    """Number a graph like an earlier one that has the same numbers for other names.

    Two rings through the same towns are such twins, and facts are found by a graph's numbers.
    """
    twin = next((other for other in files if other.digest == facts.digest), None)
    rows = twin and join_by_names({"twin": twin.names, "own": facts.names}).rows.get("own")
    if not rows:
        return graph, facts
    graph = renumbered(graph, rows)
    names = [[column[row] for row in rows] for column in facts.names]
    return graph, facts.model_copy(update={"digest": digest_of_setting(key, graph), "names": names})


def _names_file_of_network(content: Any) -> bool:
    """Whether a parsed suite has the path of a file in one of its networks."""
    for place, value in walk_nested(content):
        parent, key = place[:-1], place[-1] if place else 0
        if isinstance(key, int) and _key_in_grid(parent, value):
            return True
        if isinstance(key, str) and _key_of(parent, {key: value}, key):
            return True
    return False


def _key_of(place: Loc, table: dict[str, Any], key: str) -> str | None:
    """Return a key of the table at a place if it names a file."""
    if table.get("name") == "graph" and key == "edges" and isinstance(table[key], str):
        return key
    is_network = place[-1:] == ("network",) and "where" not in place
    return key if is_network and is_file(key, table[key]) else None


def _key_in_grid(place: Loc, value: Any) -> str | None:
    """Return the same for a value in the list at a place, such as `"network.latencies"`."""
    table, _, key = str(place[-1] if place else "").partition(".")
    is_network = table == "network" and "where" not in place  # which selects by a file's name
    return key if is_network and is_file(key, value) else None
