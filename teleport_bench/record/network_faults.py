"""Tells which stored runs the earlier faults in reading and routing a network may have affected.

Each function takes a record and the settings of its network, as its suite has stored them.
"""

from __future__ import annotations

import re
import statistics
from collections.abc import Mapping
from typing import Any

from teleport_bench.conditions.named_networks import (
    ADDS_LATENCY,
    NAMED_NETWORKS,
    SECOND_VERSIONS,
    lost_settings,
)
from teleport_bench.conditions.network import from_ids
from teleport_bench.conditions.network_files import FILES, facts_in, is_graph, listed_facts
from teleport_bench.conditions.node_names import names_in
from teleport_bench.conditions.node_order import NodeOrder
from teleport_bench.conditions.node_values import NODE_SETTINGS
from teleport_bench.core.strict_model import walk_nested
from teleport_bench.record.schema import Record
from teleport_bench.spec.run import canonical

Settings = Mapping[str, Any]

SHORTEST_MISREAD = 0.1
"""Times of gradients that all stay below this are no milliseconds that were read as seconds."""

FASTEST_MISREAD = 1e6
"""Bandwidths above this are no kbit/s or Mbit/s that were read as bytes per second."""

HAS_LABELS = re.compile(r"(?i)\.(gml|graphml|gexf|xml|net|paj)\b")
"""The endings of the formats in which a node has a label besides its id."""


def has_own_graph(record: Record) -> bool:
    """Whether a run has a user's graph, in which the numbers of the nodes matter."""
    choices = record.spec["topology"], record.spec["algorithm"]
    return any(is_graph(value) for _, value in walk_nested(choices))


def gossips_on_links(record: Record, network: Settings) -> bool:
    """Whether a run's topology is the network's `links`."""
    links = NodeOrder(network).settings().get("links", network.get("links"))
    links = {"name": links} if isinstance(links, str) else links
    return canonical(links) == canonical(record.spec["topology"])


def has_unequal_links(network: Settings) -> bool:
    """Whether a network has `links` whose latencies may differ."""
    settings = SECOND_VERSIONS.get(network.get("name", ""), {}) | dict(network)
    return bool(settings.get("links")) and any(map(settings.get, ("latencies", "regions", "delay")))


def adds_named_latency(_record: Record, network: Settings) -> bool:
    """Whether measured latencies came on top of a name's, which a record has as its `latency`."""
    of_names = {named["latency"] for named in NAMED_NETWORKS.values()}
    is_added = network.get(ADDS_LATENCY) and network.get("name") in NAMED_NETWORKS
    latency = network.get("latency")
    return bool(network.get("latencies") and (is_added if latency is None else latency in of_names))


def loses_override(record: Record) -> bool:
    """Whether a counted run's budget was spent on a named network without one of its overrides."""
    network = (record.spec.get("budget") or {}).get("network") or {}
    return bool(
        set(lost_settings(from_ids(network))) - ({"all_reduce"} if "links" in network else set())
    )


def may_lack_unit(_record: Record, network: Settings) -> bool:
    """Whether a list with a value for each node looks as if it had been read without its unit."""
    lists = _lists_of_unknown_origin(network)
    bandwidths = (lists[key] for key in ("upload", "download") if key in lists)
    is_slow = max(lists.get("compute", [0])) >= SHORTEST_MISREAD
    return is_slow or any(statistics.median(values) < FASTEST_MISREAD for values in bandwidths)


def may_join_by_position(record: Record, network: Settings) -> bool:
    """Whether a run has several lists or graphs that may have come from files with names."""
    return len(_lists_of_unknown_origin(network)) + has_own_graph(record) > 1


def loses_names_of_graph(record: Record, network: Settings) -> bool:
    """Whether a graph was not joined to other files by its labels, or its ids were renumbered."""
    files = facts_in(network)
    if links := files.get("links"):
        ids = links.names[-1]
        tables = [names for key in files if key != "links" for names in files[key].names]
        lacks_labels = len(links.names) == 1 and HAS_LABELS.search(links.file)
        if lacks_labels and names_in(tables) and names_in(tables).isdisjoint(names_in([ids])):
            return True
        if all(re.fullmatch(r"\d+\.\d*([eE][+-]?\d+)?", node) for node in ids):
            return True
    if not files or any(facts.is_other_graph for facts in listed_facts(network).values()):
        return False
    return has_own_graph(record) and not gossips_on_links(record, network)


def _lists_of_unknown_origin(network: Settings) -> dict[str, list[Any]]:
    """Return the numbers of each node, by key, if the suite predates the list of its files."""
    if FILES in network:
        return {}
    lists = {key: network.get(key) for key in ("latencies", *(s.name for s in NODE_SETTINGS))}
    # A file has been replaced by floats, or by rows of them.
    numbers = {
        key: [value for value in values if isinstance(value, float | list)]
        for key, values in lists.items()
        if isinstance(values, list)
    }
    return {key: values for key, values in numbers.items() if values}
