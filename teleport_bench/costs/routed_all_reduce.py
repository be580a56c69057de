"""The messages of an all-reduce on a network that only has some links: along a tree, or a ring.

The groups of an all-reduce make their steps together, since their messages can meet at a port.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from teleport_bench.costs.messages import AllReduce, Ints, Phase, Steps, between_nodes
from teleport_bench.costs.routes import Routes

Messages = tuple[Ints, Ints, NDArray[Any]]
"""The sending node, the receiving node and the bytes of each of some messages."""


def routed_forms(reduce: AllReduce, routes: Routes) -> Iterator[Steps]:
    """Yield the steps of each way to make an all-reduce, in which a message passes one link."""
    for roots in zip(*(routes.central_nodes(group.nodes) for group in reduce.parts), strict=True):
        trees = map(functools.partial(_tree_levels, routes), reduce.parts, roots, strict=True)
        yield [(_joined(filter(None, level), reduce), 1) for level in itertools.zip_longest(*trees)]
    yield _ring_steps(reduce, routes, passes_on=False)
    if reduce.compressed:
        yield _ring_steps(reduce, routes, passes_on=True)


def _tree_levels(routes: Routes, group: AllReduce, root: int) -> list[Messages]:
    """Return the levels by which sums rise to a root, and the mean comes down.

    The tree consists of the shortest paths from the group's nodes, and may pass other nodes.
    """
    depth = routes.depth[root]
    n_below = np.bincount(group.nodes, minlength=len(depth))
    up: list[Messages] = []
    for level in range(depth[group.nodes].max(), 0, -1):
        children = np.flatnonzero((depth == level) & (n_below > 0))
        parents = routes.next_nodes(children, root)
        np.add.at(n_below, parents, n_below[children])
        up.append((children, parents, group.size_of_sum(n_below[children])))
    down = [
        (parents, children, group.size_of_sum(np.full_like(children, len(group.nodes))))
        for children, parents, _ in reversed(up)
    ]
    return up + down


def _ring_steps(reduce: AllReduce, routes: Routes, *, passes_on: bool) -> Steps:
    """Return the steps around a ring: 2 (k-1) with parts of sums, or k-1 that pass on messages."""
    rings: list[tuple[int, Messages]] = []
    for group in reduce.parts:
        k = len(group.nodes)
        nodes = group.nodes[np.argsort(routes.place_on_tour[group.nodes])]
        sizes = group.size_of_sum(np.full(k, 1 if passes_on else k)) / (1 if passes_on else k)
        rings.append(((1 if passes_on else 2) * (k - 1), (nodes, np.roll(nodes, -1), sizes)))
    steps: Steps = []
    for made, until in itertools.pairwise(sorted({0, *(n_steps for n_steps, _ in rings)})):
        step = _joined((messages for n_steps, messages in rings if n_steps >= until), reduce)
        steps += [(hop, until - made) for hop in routes.hops(step)]
    return steps


def _joined(of_groups: Iterable[Messages], reduce: AllReduce) -> Phase:
    """Return the messages of several groups as one phase."""
    senders, receivers, sizes = map(np.concatenate, zip(*of_groups, strict=True))
    return between_nodes(senders, receivers, sizes, reduce.count)
