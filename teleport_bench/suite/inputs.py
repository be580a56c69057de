"""Inlines the files that a suite names: edge lists of graphs, and tables of a network."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from teleport_bench.conditions.latencies import read_latencies
from teleport_bench.conditions.node_values import NODE_SETTINGS
from teleport_bench.topologies.graph import links_of


def written_out(content: Any, folder: Path) -> Any:
    """Replace the file names in a suite by the files' contents, since files may change later.

    Args:
        content: The parsed suite, or any part of it.
        folder: The folder of the suite's file, where paths begin.

    Returns:
        A copy that has the links of each graph, and the latencies and machines of each network.

    Raises:
        UserError: A file cannot be read.
    """
    if isinstance(content, list):
        return [written_out(part, folder) for part in content]
    if not isinstance(content, dict):
        return content
    content = {key: written_out(value, folder) for key, value in content.items()}
    if content.get("name") == "graph" and isinstance(path := content.get("edges"), str):
        content["edges"] = [list(pair) for pair in links_of(folder / Path(path).expanduser())]
    if isinstance(network := content.get("network"), dict):
        content["network"] = _with_tables(network, folder)
    for key, values in content.items():
        table, _, name = key.partition(".")
        if table == "network" and name and isinstance(values, list):  # a list of a grid
            content[key] = [_with_tables({name: value}, folder)[name] for value in values]
    return content


def _with_tables(network: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Return the settings of a network with the content of each file that they name."""
    tables: dict[str, Any] = {}
    if isinstance(path := network.get("latencies"), str):
        tables["latencies"] = read_latencies(folder / Path(path).expanduser())
    for setting in NODE_SETTINGS:
        if setting.is_file(path := network.get(setting.name)):
            tables[setting.name] = setting.read_file(folder / Path(str(path)).expanduser())
    return network | tables
