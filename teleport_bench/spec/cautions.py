"""Describes settings that a run accepts, but that probably do not do what their author expects."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Mapping

import numpy as np

from teleport_bench.conditions.network import Network, node_order_of
from teleport_bench.conditions.network_files import as_graph
from teleport_bench.conditions.node_values import of_nodes
from teleport_bench.core.errors import TeleportRuntimeWarning, UserError
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.spec.components import build_algorithm
from teleport_bench.spec.settings import Settings


def warn_of_surprises(spec: Settings, topology: object) -> None:
    """Warn the caller of `RunSpec(...)` of an ignored topology, or of a minimum that is missed.

    Args:
        spec: The validated settings of the run.
        topology: The topology that the caller gave, or None.
    """
    ignored = describe_ignored_topologies(spec, topology_names([topology]))
    for message in filter(None, (ignored, describe_missed_minimum(spec), describe_clipping(spec))):
        warnings.warn(f"teleport_bench: {message}", TeleportRuntimeWarning, stacklevel=3)


def topology_names(choices: Iterable[object]) -> list[str]:
    """Return the distinct names of topologies, each given as a name or as a dict with one."""
    names = (choice.get("name") if isinstance(choice, Mapping) else choice for choice in choices)
    return list(dict.fromkeys(name for name in names if isinstance(name, str)))


def describe_ignored_topologies(spec: Settings, requested: Iterable[str]) -> str | None:
    """Say that an algorithm with its own graph does not use the topologies that were asked for.

    Args:
        spec: The validated settings of a run, whose `topology` has already been replaced.
        requested: The names of the topologies that the user gave.

    Returns:
        The message, or None if the algorithm takes any topology, or its own was asked for.
    """
    graph = build_algorithm(spec.algorithm).graph
    ignored = [f"'{name}'" for name in requested if name != graph]
    if not graph or not ignored:
        return None
    return (
        f"{spec.algorithm['name']} has its own graph, so it does not run on the topology "
        f"{' or '.join(ignored)}: only give a topology to the methods that use it"
    )


def describe_missed_minimum(spec: Settings) -> str | None:
    """Say that lost messages keep an otherwise exact algorithm from reaching the minimum.

    A node replaces a lost message by its own value, so the columns of W no longer sum to 1. A
    method that adds up a correction over the rounds keeps each such error for good.

    Args:
        spec: The validated settings of a run.

    Returns:
        The message, or None if no messages are lost or the algorithm keeps no such correction.
    """
    method = build_algorithm(spec.algorithm)
    if not (spec.message_losses and method.exact and method.needs_doubly_stochastic):
        return None
    key = "message_loss" if spec.message_loss else "bursts"
    return (
        f"{spec.algorithm['name']} does not converge to the minimum with {key}, because its "
        "correction keeps the error of every lost message: unless that is what you want to "
        f"measure, remove {key} or use dsgd"
    )


def describe_clipping(spec: Settings) -> str | None:
    """Say that clipping keeps an otherwise exact algorithm from reaching the minimum.

    The algorithm converges to a point where the clipped gradients of the nodes sum to zero.

    Args:
        spec: The validated settings of a run.

    Returns:
        The message, or None if nothing is clipped or the algorithm is not exact anyway.
    """
    is_exact = build_algorithm(spec.algorithm).exact and spec.optimizer["name"] == "sgd"
    if not (spec.clip and is_exact and spec.nodes > 1):
        return None
    return (
        f"{spec.algorithm['name']} does not converge to the minimum with clip if a node's gradient "
        "is longer than clip there, because the clipped gradients then do not cancel: unless that "
        "is what you want to measure, remove clip or raise it"
    )


def describe_waiting(spec: Settings, network: Network) -> str | None:
    """Say that `ad_psgd` waits for the slow machines of a network, unlike the method of its paper.

    Args:
        spec: The validated settings of a run.
        network: The network on which its time is simulated.

    Returns:
        The message, or None for another algorithm, or if all gradients take the same time.
    """
    if ALGORITHMS.built_in_name(spec.algorithm) != "ad_psgd":
        return None
    network.check(spec.nodes)
    slow = network.stragglers
    is_unequal = np.ptp(of_nodes(network.compute, spec.nodes, spec.seed)) > 0
    if not (is_unequal or (slow and 0 < slow.share < 1 < slow.factor)):
        return None
    return (
        "ad_psgd has rounds that wait for the network's stragglers and slow machines, just as "
        "those of D-SGD do: use ad_psgd_async, whose nodes do not wait"
    )


def describe_other_order(spec: Settings, network: Network) -> str | None:
    """Say that a run has a network's file of links as its topology, but in the file's own order.

    Args:
        spec: The validated settings of a run, which no longer has the names of the nodes.
        network: The network on which its time is simulated.

    Returns:
        The message, or None if the network has kept that order, or if the graph is another.
    """
    order = node_order_of(network)
    if "links" not in order.files or spec.topology["name"] != "graph" or not network.links:
        return None
    edges = as_graph(spec.topology.get("edges", ()))
    if edges != order.as_read["links"] or edges == as_graph(network.links["edges"]):
        return None
    return (
        f"the topology has the nodes of {order.files['links'].file} in that file's order, but the "
        "network has joined them to its tables by name, so that gossip passes between nodes "
        'without a link: use topology="network" in tb.with_budget, or topology=dict(network.links)'
    )


def check_order(spec: Settings, network: Network) -> None:
    """Refuse a run whose nodes are not the network's."""
    node_order_of(network).refuse(describe_other_order(spec, network))


def check_waiting(spec: Settings, network: Network) -> None:
    """Refuse a run that would wait for slow machines, although its method does not."""
    if message := describe_waiting(spec, network):
        raise UserError(message)
