"""Messages that are passed on along the links of a graph, if nodes cannot all reach each other."""

from __future__ import annotations

import functools
import itertools
from typing import Any

import numpy as np
from numpy.typing import NDArray

from teleport_bench.conditions.links import linked_pairs
from teleport_bench.core.errors import UserError
from teleport_bench.costs.canonical import canonical_order
from teleport_bench.costs.messages import Ints, Phase, between_nodes
from teleport_bench.costs.tours import find_ring
from teleport_bench.topologies import AnyTopology

MAX_NODES = 2**13
"""The most nodes for which all shortest paths are kept, in 4 n^2 bytes, or 10 n^2 by time."""

CHUNK = 256
"""The number of nodes whose shortest paths are searched at once."""


N_ROOTS = 8
"""If links differ, an all-reduce tries the trees of so many of the most central nodes."""

PER_HOP = 1e-9
"""The share of the slowest link that is added to each, so that ties go to the fewest hops."""


class Routes:
    """The paths of messages in a connected graph, whose links work in both directions.

    Neighbours use their link. Other messages take the fastest path, or that with the fewest hops if
    all links are alike.

    Args:
        graph: A static topology on all nodes.
        seconds: The time of a hop on each of its `linked_pairs`, as the bytes of an array of
            float64, which a cache can compare. None if all links are alike.

    Attributes:
        distance: The number of links that a message passes, by sender and receiver, (n, n).
        depth: That on the fastest path to each root from each node, also of neighbours, (n, n).

    Raises:
        UserError: If the graph is not connected, or is too large.
    """

    def __init__(self, graph: AnyTopology, seconds: bytes | None = None) -> None:
        from scipy.sparse import csgraph, csr_array  # takes half a second, and few runs need it

        n = graph.size
        if n > MAX_NODES:
            raise UserError(f"messages are routed among at most {MAX_NODES:,} nodes, got {n:,}")
        self.depth = self.distance = np.empty((n, n), dtype=np.int16)
        self._towards = np.empty((n, n), dtype=np.int16)
        """Entry (j, i) is the neighbour to which node i passes a message for node j."""
        self._is_timed = seconds is not None
        self._remoteness: NDArray[Any] = self.depth
        """Entry (j, i) is the time, or else the number of links, from node i to node j."""
        self._order = np.arange(n)
        """The nodes in the order that breaks ties. `_links` has them in this order."""
        if seconds is None:
            W = graph.mixing(0)
            pairs = W.rows.numpy(), W.indices.numpy()
            self._links = csr_array((np.ones(W.nnz), pairs), (n, n))
        else:
            senders, receivers = linked_pairs(graph)
            times = np.frombuffer(seconds)
            self._order = canonical_order(n, senders, receivers, times)
            place = np.argsort(self._order).astype(np.int32)
            # Paths are searched from their ends, and so along reversed links.
            entries = times + PER_HOP * times.max(), (place[receivers], place[senders])
            self._links = csr_array(entries, (n, n))
            self._links.sort_indices()
            self._remoteness = np.empty((n, n), dtype=np.float32)
        for targets in np.array_split(np.arange(n), -(-n // CHUNK)):
            remoteness, towards = csgraph.shortest_path(
                self._links,
                "D",
                directed=self._is_timed,
                unweighted=not self._is_timed,
                return_predecessors=True,
                indices=targets,
            )
            if not np.isfinite(remoteness).all():
                raise UserError("the physical graph must be connected, got several components")
            towards[np.arange(len(targets)), targets] = targets
            cells = np.ix_(self._order[targets], self._order) if self._is_timed else targets
            self._remoteness[cells] = remoteness
            self._towards[cells] = self._order[towards]
            if self._is_timed:
                self.depth[cells] = _depths(towards)
        if self._is_timed:
            self.distance = self.depth.T.copy()
            self.distance[senders, receivers] = 1

    def central_nodes(self, nodes: Ints) -> Ints:
        """Return the roots that a tree of some nodes may have: those that all reach first."""
        slowest = self._remoteness[:, nodes].max(1)[self._order]
        ranked: Ints = self._order[np.argsort(slowest, kind="stable")]
        return ranked[: N_ROOTS if self._is_timed else 1]

    def next_nodes(self, nodes: Ints, targets: Ints | int) -> Ints:
        """Return the neighbours to which some nodes pass their messages for these targets."""
        following: Ints = self._towards[targets, nodes].astype(np.int64)
        return following

    def path(self, sender: int, receiver: int) -> list[int]:
        """List the nodes that a message passes, with both ends."""
        nodes = [sender, receiver] if self.distance[sender, receiver] == 1 else [sender]
        while nodes[-1] != receiver:
            nodes.append(int(self._towards[receiver, nodes[-1]]))
        return nodes

    @functools.cached_property
    def place_on_tour(self) -> Ints:
        """The position of each node on a ring of links, or else on a walk around a tree; (n,)."""
        from scipy.sparse import csgraph

        links = self._links
        if self._is_timed:  # both ways prefer fast links
            bounds = itertools.pairwise(links.indptr)
            rows = ((links.indices[a:b], links.data[a:b]) for a, b in bounds)
            tour = find_ring([nodes[np.argsort(times, kind="stable")] for nodes, times in rows])
            links = csgraph.minimum_spanning_tree(links)
        else:
            tour = find_ring([np.flatnonzero(row == 1) for row in self.distance])
        if tour is None:
            tour, _ = csgraph.depth_first_order(links, 0, directed=False)
        return np.argsort(self._order[tour])

    def are_direct(self, phase: Phase) -> bool:
        """Whether no message of a phase has to be passed on."""
        return bool(self.distance[phase.senders, phase.receivers].max(initial=0) <= 1)

    def count_bytes(self, phase: Phase) -> int:
        """Return the bytes of a phase, where a message counts once for each link of its path."""
        return int((phase.sizes * self.distance[phase.senders, phase.receivers]).sum())

    def hops(self, phase: Phase) -> list[Phase]:
        """Divide a phase into one for each hop, since a node only passes on whole messages."""
        hops: list[Phase] = []
        at, target, sizes = phase.senders, phase.receivers, phase.sizes
        counts = np.broadcast_to(phase.counts, at.shape)
        while (is_under_way := at != target).any():
            at, target, sizes = at[is_under_way], target[is_under_way], sizes[is_under_way]
            counts = counts[is_under_way]
            following = self.next_nodes(at, target)
            if not hops:
                following = np.where(self.distance[at, target] == 1, target, following)
            hops.append(between_nodes(at, following, sizes, counts))
            at = following
        return hops


def _depths(parents: Ints) -> Ints:
    """Count the links from each node to the root, which is its own parent, in trees (trees, n)."""
    depths: Ints = (parents != np.arange(parents.shape[1])).astype(np.int64)
    for _ in range(parents.shape[1].bit_length()):  # each pass doubles how far a node looks up
        depths += np.take_along_axis(depths, parents, 1)
        parents = np.take_along_axis(parents, parents, 1)
    return depths


routes_of = functools.lru_cache(maxsize=4)(Routes)
"""Returns `Routes` that runs on one graph share."""
