"""The one place where tables and graphs lose the names of their nodes, and get one order."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from teleport_bench.conditions.named_networks import EARLIER_DEFAULTS
from teleport_bench.conditions.network_files import (
    FROM_FILES,
    GRAPH,
    FileFacts,
    digest_of_setting,
    facts_in,
    is_file,
    is_graph,
    listed_facts,
    read_file,
    renumbered,
)
from teleport_bench.conditions.node_names import Join, Names, join_by_names, names_in
from teleport_bench.conditions.table_files import warn
from teleport_bench.core.errors import UserError, brief
from teleport_bench.topologies.graph import has_names
from teleport_bench.topologies.graph_attributes import is_time


class NodeOrder:
    """Joins the files of a network, and the graphs of the runs on it, by the names of their nodes.

    Args:
        settings: Those of the network, not yet validated. Files are read, unless a suite has.

    Attributes:
        files: The facts of each setting that comes from a file.
        as_read: These settings, each in the order of its own file.
        mistakes: The key and a message for each file that cannot be read.
    """

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self.as_read: dict[str, Any] = {}
        self.files: dict[str, FileFacts] = {}
        self.mistakes: list[tuple[str, str]] = []
        self._is_earlier = EARLIER_DEFAULTS in settings
        self._read_files(settings)
        self._has_latencies = settings.get("latencies") is not None
        self._has_latency = any(
            settings.get(key) is not None for key in ("latency", "delay", "regions")
        )
        self._graphs = {key: f for key, f in listed_facts(settings).items() if f.is_other_graph}
        self._names = {facts.file: facts.names for facts in self.files.values()}
        self._join = self._join_files()

    def refuse(self, doubt: str | None) -> None:
        """Raise UserError for a doubt, if any. A suite that an earlier release stored must open."""
        if doubt and self._is_earlier:
            warn(doubt)
        elif doubt:
            raise UserError(doubt)

    def settings(self) -> dict[str, Any]:
        """Return the network's settings that come from files, in one order, or refuse a doubt."""
        for doubt in self._join.doubts:
            self.refuse(doubt)
        ordered = dict(self.as_read)
        for key, facts in self.files.items():
            rows = self._join.rows.get(facts.file)
            if key == "links":
                self._check_graph(facts, self._join, facts.file)
                ordered[key] = renumbered(ordered[key], rows) if rows else ordered[key]
            elif rows:
                ordered[key] = [ordered[key][row] for row in rows]
                if key == "latencies":
                    ordered[key] = [[times[column] for column in rows] for times in ordered[key]]
        return ordered

    def with_graphs(self, choice: Any) -> Any:
        """Return a component's settings with each graph that has names in the network's order."""
        if not is_graph(choice):
            is_table = type(choice) is dict
            return {k: self.with_graphs(v) for k, v in choice.items()} if is_table else choice
        if has_names(choice["edges"]):
            try:
                graph, facts = read_file(GRAPH, choice)
            except UserError:  # validation reports it, with its place
                return choice
        elif listed := self._graphs.get(digest_of_setting(GRAPH, choice)):
            graph, facts = choice, listed
        else:
            return choice
        label, join = self._join_with(facts)
        for doubt in join.doubts:
            self.refuse(doubt)
        self._check_graph(facts, join, label)
        rows = self._rows_of(facts)
        if label in join.rows and not rows:
            self.refuse(
                f"{facts.file} cannot be joined to the network by name, since a run uses its first "
                f"{len(facts.names[0])} nodes, and these are others: give each such graph a "
                'network of its own, as in "network.links" = [..] with topology = "network"'
            )
        return renumbered(graph, rows) if rows else choice

    def rows_of_graphs(self) -> dict[str, list[int]]:
        """Return the number that each node had in the file of each graph, by the graph's digest."""
        rows = {digest: self._rows_of(facts) for digest, facts in self._graphs.items()}
        known = dict(self._graphs)
        if links := self.files.get("links"):
            rows[links.digest], known[links.digest] = self._join.rows.get(links.file), links
        return {key: rows[key] or [*range(len(known[key].names[0]))] for key in rows}

    def _read_files(self, settings: Mapping[str, Any]) -> None:
        """Fill `files` and `as_read` in the order of `FROM_FILES`, or else `mistakes`."""
        listed = facts_in(settings)
        has_links = settings.get("links") is not None
        for key in FROM_FILES:
            value = settings.get(key)
            if key in listed:
                self.as_read[key], self.files[key] = value, listed[key]
            elif value is not None and is_file(key, value):
                try:
                    self.as_read[key], self.files[key] = read_file(key, value, has_links=has_links)
                except UserError as error:
                    self.mistakes.append((key, str(error)))

    def _join_files(self) -> Join:
        """Join the network's files. The nodes of the suite's first graph on them come first."""
        alone = join_by_names(self._names)
        for facts in self._graphs.values():
            label, join = self._join_with(facts)
            if join.rows.keys() >= {label, *alone.rows}:
                return Join(join.rows, alone.doubts)
        return alone

    def _join_with(self, graph: FileFacts) -> tuple[str, Join]:
        """Join the network's files and a graph, and return the graph's name in the result too."""
        label = f"the graph {graph.file}" if graph.file in self._names else graph.file
        return label, join_by_names(self._names | {label: graph.names})

    def _rows_of(self, graph: FileFacts) -> list[int] | None:
        """Return a graph's node for each of the network's first nodes; None if not by name."""
        label, join = self._join_with(graph)
        n = len(graph.names[0])
        for file in self._names.keys() & join.rows.keys():
            rows = join.rows[file]
            if rows[:n] != self._join.rows.get(file, sorted(rows))[:n]:
                return None
        return join.rows.get(label)

    def _check_graph(self, graph: FileFacts, join: Join, label: str) -> None:
        """Say if the times on a graph's links are lost, or if its names find no counterpart."""
        if graph.times and not self._has_latencies:
            # Without any other latency, the user counts on that of the file.
            is_needed = is_time(graph.times) and not (graph.is_other_graph or self._has_latency)
            (self.refuse if is_needed else warn)(
                f"the links of {graph.file} have a {brief(graph.times)}, which is not read: if "
                "that is their time, give it as the matrix `latencies`, which with `links` may "
                "leave out the pairs that have no link, or set one `latency`"
            )
        own = names_in(graph.names)
        others = {key: facts for key, facts in self.files.items() if facts is not graph}
        matching = {
            key
            for key, facts in others.items()
            if own & names_in(facts.names) or {label, facts.file} <= join.rows.keys()
        }
        if len(others) > 1:  # a graph that only matches the links has yet to meet the tables
            matching.discard("links")
            others.pop("links", None)
        for key, facts in others.items():
            theirs = _names_of_nodes(facts.names)
            # Beside a table that matches, other words may be types of machines.
            is_in_doubt = (key == "latencies" and theirs) if matching else (own or theirs)
            if key not in matching and is_in_doubt:
                example = graph.names[0][0] if own else min(theirs)
                # If one file only numbers its nodes, the position is all that it can mean.
                (self.refuse if own and theirs else warn)(
                    f"{graph.file} and {facts.file} can only be joined by position, since no name "
                    f"such as {brief(example)} is in both: name the nodes alike in both files"
                )
                return


def _names_of_nodes(columns: list[Names]) -> set[str]:
    """Return the names in those of a table's columns that have another one in each row."""
    return names_in([names for names in columns if len(set(names)) == len(names)])
