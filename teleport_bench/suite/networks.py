"""The networks of a suite, which `[grid]` and items may vary, and how their settings are shown."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from teleport_bench.conditions.links import linked_pairs
from teleport_bench.conditions.named_networks import ADDS_LATENCY
from teleport_bench.conditions.network import BANDWIDTHS, TIMES, Network
from teleport_bench.conditions.network_files import FILES, facts_in, is_file
from teleport_bench.conditions.node_order import NodeOrder
from teleport_bench.conditions.node_values import as_number, each_value
from teleport_bench.core.errors import UserError, counted
from teleport_bench.core.quantities import SECONDS, format_bandwidth, format_seconds
from teleport_bench.spec.on_links import is_walk
from teleport_bench.spec.run import RunSpec, canonical
from teleport_bench.suite.keys import SuiteSpec, format_value
from teleport_bench.suite.settings import Scalar, settings_of
from teleport_bench.topologies import AnyTopology


def without_notes(source: Mapping[str, Any]) -> dict[str, Any]:
    """Return a suite without the keys that loading adds to `[network]`, which differ by release."""
    network = source.get("network", {})
    if not isinstance(network, dict):
        return dict(source)
    written = {key: network[key] for key in network if key not in (FILES, ADDS_LATENCY)}
    return {**source, "network": written}


def with_files(varied: Mapping[str, Any], suite: SuiteSpec) -> Mapping[str, Any]:
    """Add the suite's list of files to the settings that its grid varies, for `as_settings`."""
    has_files = FILES in suite.network and any(isinstance(v, list | dict) for v in varied.values())
    return {**varied, FILES: suite.network[FILES]} if has_files else varied


def networks_of(
    suite: SuiteSpec, varied: Iterable[Mapping[str, Any]], *, decides_runs: bool
) -> list[dict[str, Any]]:
    """Return the settings of the networks that a suite uses, given those of its grid.

    A network that all items override is only listed if it `decides_runs`.
    """
    items = [item for item in suite.items if item.simulated]
    overrides = [settings for item in items for settings in item.on_networks]
    if decides_runs or not overrides:
        overrides.insert(0, {})
    of_grid = {canonical(settings): settings for settings in varied}.values()
    merged = ({**suite.network, **a, **b} for a, b in itertools.product(of_grid, overrides))
    return list({canonical(settings): settings for settings in merged if settings}.values())


def notes_on_orders(suite: SuiteSpec, varied: Iterable[Mapping[str, Any]]) -> Iterator[str]:
    """Yield a note for each item whose own files put the nodes of a graph into another order."""
    if FILES not in suite.network:
        return
    items = [item for item in suite.items if item.simulated]
    for of_grid in {canonical(settings): settings for settings in varied}.values():
        of_runs = {**suite.network, **of_grid}
        rows = NodeOrder(of_runs).rows_of_graphs()
        for item in items:
            orders = (NodeOrder({**of_runs, **own}).rows_of_graphs() for own in item.on_networks)
            if any(
                order.get(graph, rows[graph]) != rows[graph] for order in orders for graph in rows
            ):
                yield (
                    f"the network of '{item.name}' lists the nodes in another order than the "
                    "graphs of the runs have, so that their gossip is timed between other nodes: "
                    'vary its files in [grid] instead, as in "network.latencies" = [..]'
                )


def describe_ranges(networks: Iterable[Mapping[str, Any]], sizes: set[int]) -> list[str]:
    """Return a line for each time and bandwidth of some networks, with its ranges as read.

    It warns of classes that get no node in runs of these sizes.
    """
    ranges: dict[str, list[str]] = {}
    for settings in networks:
        try:
            network = Network.model_validate(settings)
        except UserError:  # nothing uses it, or the suite would have been refused
            continue
        graph = None
        for n_nodes in sorted(sizes):
            with contextlib.suppress(UserError):  # runs that are too large do not use it either
                network.check(n_nodes)
                graph = network.graph(n_nodes)
        files = {key: str(value) for key, value in settings.items() if is_file(key, value)}
        files |= {key: facts.file for key, facts in facts_in(settings).items()}
        for key, text in _ranges(network, graph):
            n_listed = len(getattr(network, key)) if key in files else 0
            origin = f" ({counted(n_listed, 'node')} in {files[key]})" if n_listed else ""
            ranges.setdefault(key, []).append(text + origin)
        if network.links:
            edges = network.links.get("edges")
            text = counted(len(edges), "link") if edges else network.links["name"]
            origin = f" (in {files['links']})" if "links" in files else ""
            ranges.setdefault("links", []).append(text + origin)
    return [f"{key}: {'; '.join(dict.fromkeys(texts))}" for key, texts in ranges.items()]


def _ranges(network: Network, graph: AnyTopology | None) -> Iterator[tuple[str, str]]:
    """Yield the key of each time and bandwidth that is set, and its range on a graph's links."""
    numbers = {
        key: [as_number(value) for value in each_value(getattr(network, key))]
        for key in ("compute", *BANDWIDTHS, *TIMES)
        if getattr(network, key) is not None
    }
    if network.latencies and network.latencies_unit:
        all_pairs = itertools.permutations(range(len(network.latencies)), 2)
        links = zip(*linked_pairs(graph), strict=True) if graph else all_pairs
        times = (network.latencies[i][j] for i, j in links)
        unit = SECONDS[network.latencies_unit]
        numbers["latencies"] = [unit * time for time in times if time is not None] or [0.0]
    if network.regions:
        numbers["regions"] = [*itertools.chain(*network.regions)]
    if network.tau != 1:
        numbers["tau"] = [network.tau]
    for key, values in numbers.items():
        ends = sorted({min(values), max(values)})
        if network.in_seconds:
            write = format_bandwidth if key in BANDWIDTHS else format_seconds
            yield key, " to ".join(map(write, ends))
        else:
            yield key, " to ".join(f"{end:g}" for end in ends) + " x the time of a message"


def without_copies(spec: RunSpec, varied: Mapping[str, Any]) -> Mapping[str, Scalar]:
    """Return a run's settings without the graphs and matrices that the grid's network has set."""
    copies = ["network.regions"] if "name" in varied else []
    if links := varied.get("links"):
        copies += ["network.links.", *(["algorithm.links."] if is_walk(spec.algorithm) else [])]
        if canonical(links) == canonical(spec.topology):
            copies.append("topology.edges")
    settings = settings_of(spec)
    if not copies:
        return settings
    return {key: value for key, value in settings.items() if not key.startswith(tuple(copies))}


def as_settings(network: Mapping[str, Any]) -> dict[str, Scalar]:
    """Return the varied settings of a network by dotted key, as tables and figures show them."""
    files = facts_in(network)
    return {
        f"network.{key}": files[key].file if key in files else _shown(value)
        for key, value in network.items()
        if key != FILES
    }


def _shown(value: Any) -> Scalar:
    """Return a value as it is written, and classes of nodes as `90% 5 ms, 10% 25 ms`."""
    if isinstance(value, Scalar):
        return value
    parts = value if isinstance(value, list) else [value]
    if all(isinstance(part, dict) and part.keys() == {"share", "value"} for part in parts):
        return ", ".join(f"{100 * part['share']:g}% {part['value']}" for part in parts)
    # in full, since two lists that differ must not look alike
    return ", ".join(map(format_value, parts))
