"""Turns the files that a network names into numbers, and remembers what else they said."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from teleport_bench.conditions.latencies import read_matrix
from teleport_bench.conditions.machine_files import read_machines
from teleport_bench.conditions.node_values import NODE_SETTINGS
from teleport_bench.core.errors import UserError
from teleport_bench.core.paths import without_home
from teleport_bench.core.registry import TOPOLOGIES
from teleport_bench.core.strict_model import StrictModel
from teleport_bench.topologies.graph import has_names, read_graph

FILES = "files"
"""The key of `[network]` under which a loaded suite lists a `FileFacts` for each of its files."""

_BY_NAME = {setting.name: setting for setting in NODE_SETTINGS}

FROM_FILES = ("latencies", *_BY_NAME, "links")
"""The settings that may be files. The first that names its nodes decides their order."""

GRAPH = "edges"
"""The key by which the file of any other graph is read, such as that of a run's topology."""


class FileFacts(StrictModel):
    """What a file said besides the numbers that have taken its place in a setting."""

    file: str
    """Its path, as it was written."""
    digest: str
    """A hash of the setting's key and numbers, by which these facts are found."""
    names: list[list[str]]
    """The columns that may name its nodes."""
    unit: float | None
    """The factor that turns the numbers into seconds or bytes per second, if the file tells."""
    times: str | None = None
    """The attribute of a graph's links that may be their latency, which is not read."""
    is_other_graph: bool = False
    """Whether it has been read as a `GRAPH`."""


def is_graph(value: Any) -> bool:
    """Whether a value chooses the topology `graph`, with nothing but its edges."""
    is_table = isinstance(value, dict) and value.keys() == {"name", "edges"}
    return is_table and value["name"] == "graph"


def is_file(key: str, value: Any) -> bool:
    """Whether the value of a network's setting is the path of a file, or a graph of networkx."""
    if key == "latencies":
        return isinstance(value, str | Path)
    if key == "links":
        if isinstance(value, dict):
            return is_graph(value) and has_names(value["edges"])
        if isinstance(value, str):
            return value not in TOPOLOGIES and any(mark in value for mark in "./\\")
        return isinstance(value, Path)
    return key in _BY_NAME and _BY_NAME[key].is_file(value)


def read_file(
    key: str, value: Any, folder: Path = Path(), *, has_links: bool = False
) -> tuple[Any, FileFacts]:
    """Read the numbers of a setting from a file, whose path begins at a folder."""
    file = value["edges"] if isinstance(value, dict) else value
    if key in ("links", GRAPH):
        edges, names, times = read_graph(file, folder)
        graph = as_graph(edges)
        return graph, FileFacts(
            file=without_home(str(file))
            if isinstance(file, str | Path)
            else "the graph of networkx",
            digest=digest_of_setting(key, graph),
            names=names,
            unit=None,
            times=times,
            is_other_graph=key == GRAPH,
        )
    path = folder / Path(file).expanduser()
    if key == "latencies":
        read = read_matrix(path, has_links=has_links)
    else:
        read = read_machines(_BY_NAME[key], path)
    digest = digest_of_setting(key, read.values)
    return read.values, FileFacts(
        file=without_home(str(file)), digest=digest, names=read.names, unit=read.unit
    )


def as_graph(edges: Iterable[Sequence[int]]) -> dict[str, Any]:
    """Return the topology with some undirected links, in the form in which a suite stores it."""
    pairs = {(min(i, j), max(i, j)) for i, j in edges if i != j}
    return {"edges": [[i, j] for i, j in sorted(pairs)], "name": "graph"}


def renumbered(graph: Mapping[str, Any], rows: Sequence[int]) -> dict[str, Any]:
    """Return a graph in which node i is the one that had the number rows[i]."""
    node = {row: i for i, row in enumerate(rows)}
    return as_graph((node[i], node[j]) for i, j in graph["edges"])


def listed_facts(settings: Mapping[str, Any]) -> dict[str, FileFacts]:
    """Return the facts of all files that the suite of a network has read, by their digests."""
    try:
        listed = map(FileFacts.model_validate, settings.get(FILES, ()))
        return {facts.digest: facts for facts in listed}
    except TypeError, ValueError:
        raise UserError(
            f'{FILES} is no setting: name a file as in compute = "machines.csv"'
        ) from None


def facts_in(settings: Mapping[str, Any]) -> dict[str, FileFacts]:
    """Return the facts of each setting whose numbers a suite has read from a file."""
    if FILES not in settings:
        return {}
    listed = listed_facts(settings)
    digests = {key: digest_of_setting(key, settings.get(key)) for key in FROM_FILES}
    return {key: listed[digest] for key, digest in digests.items() if digest in listed}


def digest_of_setting(key: str, values: Any) -> str:
    """Hash a setting's key and numbers, for `FileFacts.digest`."""
    if is_graph(values):  # a stored suite has its keys sorted
        values = dict(sorted(values.items()))
    return hashlib.sha256(repr((key, values)).encode()).hexdigest()[:16]
