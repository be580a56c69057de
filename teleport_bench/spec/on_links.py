"""Puts the graphs of a run onto a network: its `links`, and the order of its nodes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from teleport_bench.conditions.network import Network
from teleport_bench.conditions.network_files import as_graph, is_graph
from teleport_bench.conditions.node_order import NodeOrder
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import ALGORITHMS, TOPOLOGIES, BuiltIn
from teleport_bench.core.strict_model import walk_nested
from teleport_bench.spec.components import build_algorithm
from teleport_bench.topologies import is_symmetric, topology, with_run_seed

NETWORK = "network"
"""The topology that stands for the network's own graph, unless a plugin has that name."""


def on_links(
    settings: Mapping[str, Any], network: Network | None, order: NodeOrder | None
) -> dict[str, Any]:
    """Return a run's settings, not yet validated, with `NETWORK` and a walk's links replaced.

    Graphs that name their nodes get the `order` of the network's, unless they link tokens.
    """
    settings = dict(settings)
    for key in ("algorithm", "topology"):
        has_graph = any(is_graph(value) for _, value in walk_nested(settings.get(key)))
        if order and has_graph and (key == "algorithm" or not _has_tokens(settings)):
            settings[key] = order.with_graphs(settings[key])
    algorithm = settings.get("algorithm")
    if network and network.links and is_walk(algorithm):
        options = algorithm if isinstance(algorithm, dict) else {"name": algorithm}
        settings["algorithm"] = {**options, "links": dict(network.links)}
    if _is_network(settings.get("topology")):
        graph = graph_for(NETWORK, network, settings.get("nodes"))
        settings["topology"] = BuiltIn("ring") if _has_tokens(settings) else graph
    return settings


def graph_for(choice: Any, network: Network | None, n_nodes: Any) -> Any:
    """Return the topology that a choice stands for on a network."""
    if not _is_network(choice):
        return choice
    if network is None or network.links is None:
        raise UserError(
            f'topology = "{NETWORK}" needs a network with a fixed graph: give it one, as in '
            'links = "torus"'
        )
    links = network.links
    # Links work in both directions. But a list of them cannot stand for the graphs of all seeds.
    if type(n_nodes) is int and n_nodes > 0 and with_run_seed(links, 0) == links:
        W = topology(links, n_nodes).mixing(0)
        if not is_symmetric(W):
            return as_graph(zip(W.rows.tolist(), W.indices.tolist(), strict=True))
    return dict(links)


def is_walk(algorithm: Any) -> bool:
    """Whether an algorithm, as it is written, walks along the graph of its option `links`."""
    choice = algorithm if isinstance(algorithm, dict) else {"name": algorithm}
    return choice.get("name") == "teleportation_walk" and bool(ALGORITHMS.built_in_name(choice))


def _is_network(choice: Any) -> bool:
    is_word = isinstance(choice, str | dict) and choice in (NETWORK, {"name": NETWORK})
    return is_word and NETWORK not in TOPOLOGIES


def _has_tokens(settings: Mapping[str, Any]) -> bool:
    """Whether a run's topology links models that do not each stay at one of all nodes."""
    try:
        method = build_algorithm(ALGORITHMS.resolve(settings.get("algorithm", "")))
    except ValueError:  # validation reports it
        return False
    return method.activation != "all" or settings.get("active") not in (None, settings.get("nodes"))
