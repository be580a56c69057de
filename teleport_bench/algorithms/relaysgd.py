"""RelaySGD: exact averages with a delay, relayed along a spanning tree."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Annotated, Literal

import torch
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.algorithms.row_functions import by_row
from teleport_bench.algorithms.two_trees import FirstHalf, join_halves, second_half_first
from teleport_bench.core.absent import Absent
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import ALGORITHMS, TOPOLOGIES, Choice
from teleport_bench.topologies import (
    AnyTopology,
    Topology,
    metropolis_hastings,
    static,
    topology,
    with_run_seed,
)
from teleport_kernels import Mixing

SECOND = "_2"
"""The ending of the names of the second tree's messages and matrices."""


@ALGORITHMS.register("relaysgd")
class RelaySGD(Algorithm):
    """RelaySGD: nodes of a tree relay messages, so that each receives the sum over all in time.

        y_i     = x_i - eta grad F_i(x_i)
        m_i->j <- y_i + sum of the last m_k->i over the neighbours k of i except j
        x_i    <- (1/n) (y_i + sum of m_j->i over the neighbours j)

    So x_i is the mean of all y, in which a y from d edges away is about d rounds old. If the
    average distance between two nodes is D, the mean model moves by 1 / (1 + D) of a step in a
    round, so the method needs larger steps than others. In the first rounds, the initial x stands
    in for messages that have not arrived yet. With exact gradients all nodes converge to the
    minimum for any data. A momentum buffer stays at its node.

    If the topology is not a tree, its breadth-first tree from node 0 is used. One vector is sent
    over each edge of the tree in each direction. In the code, a node keeps its last message to its
    parent (`up`), the last one from its parent (`down`), and the sum of those from its children
    (`below`). The factor 1/n is applied to y.

    Source: Vogels, He, Koloskova, Lin, Karimireddy, Stich and Jaggi 2021, "RelaySum for
    decentralized deep learning on heterogeneous data", https://arxiv.org/abs/2110.04175.

    Args:
        trees: With 2, half of the parameters are relayed along each tree of the topology
            `double_binary_trees`, as in the paper's deep-learning experiments. The busiest node
            then sends two vectors in a round instead of three. A static graph gets the
            breadth-first trees from node 0 and from a node that is farthest from it.
    """

    label = "RelaySGD"
    optimizers = True  # the gradient goes through sgd_mix once
    exact = True  # every y reaches every node with the weight 1/n
    needs_static_graph = True  # messages take several rounds along the same tree
    needs_doubly_stochastic = True  # every node must count equally in the mean
    supports_outages = False  # the state has the messages in transit
    supports_message_faults = False  # a lost message would drop a whole subtree from the sum
    search_space = {
        "trees": [2],
        # The trees are the paper's. The chain of a ring is stable at larger steps.
        "topology": ["double_binary_trees", "ring"],
    }
    lr_scale = 4.0  # the mean model moves by 1 / (1 + D) of a step

    trees = 1

    def __init__(self, *, trees: Annotated[Literal[1, 2], Absent(1)] = 1) -> None:
        self.trees = trees
        if trees == 2:
            self.compressor = FirstHalf()

    def graphs(self, choice: Choice, n_tokens: int, seed: int) -> AnyTopology:
        if self.trees == 2:
            graphs = topology(with_run_seed(choice, seed), n_tokens)
            if graphs.period not in (1, 2) and n_tokens > 1:
                raise UserError(
                    f"trees = 2 needs a topology of one or two graphs, unlike '{choice['name']}': "
                    'set topology = "double_binary_trees"'
                )
            return _spanning_trees(graphs)
        if TOPOLOGIES.built_in_name(choice) == "double_binary_trees":
            raise UserError(
                "relaysgd uses one tree by default, but 'double_binary_trees' has two: set "
                'algorithm = { name = "relaysgd", trees = 2 }'
            )
        return _spanning_tree(super().graphs(choice, n_tokens, seed))

    def relays(self, graphs: AnyTopology) -> Mapping[str, Mixing]:
        return _relay_matrices(graphs) if self.trees == 1 else _relay_matrices_of_both(graphs)

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        y = r.sgd_mix(x, r.gradient(x), state.get("momentum"), along="part")
        if self.trees == 1:
            return state | _relay(state, x, y, r, encode=lambda message: message)
        # With two trees, each relays one half of the parameters.
        first = _relay(state, x, y, r, r.compress)
        x, y = by_row(r, second_half_first, x), by_row(r, second_half_first, y)
        second = _relay(state, x, y, r, r.compress, SECOND)
        return state | first | second | {"x": by_row(r, join_halves, first["x"], second["x"])}


def _relay(
    state: State, x: Tensor, y: Tensor, r: Round, encode: Callable[[Tensor], Tensor], tree: str = ""
) -> State:
    """Pass the messages of one round along a tree, and return them with the new "x".

    y is each node's model after its step, divided by n. `encode` is applied to all that is sent,
    and `tree` is appended to the names of this tree's messages and matrices.
    """
    names = [name + tree for name in ("up", "below", "down")]
    last_up, last_below, last_down = (
        state[name] if name in state else r.mix(x, along=name) for name in names
    )
    up = r.combine((1, y), (1, last_below))
    # a parent sends the sum of everything, from which each child subtracts its own part
    everything = r.combine((1, up), (1, last_down))
    from_parent = r.mix(encode(everything), along="from_parent" + tree)
    down = r.combine((1, from_parent), (-1, last_up))
    below = r.mix(encode(up), along="from_children" + tree)
    messages = r.mix(up, along="has_parent" + tree), below, down
    return dict(zip(names, messages, strict=True)) | {"x": r.combine((1, y), (1, below), (1, down))}


@functools.lru_cache(maxsize=256)
def _spanning_trees(graphs: AnyTopology) -> AnyTopology:
    """Return the spanning trees of the first two rounds' graphs, or two of a static graph."""
    if graphs.period == 1:
        *_, farthest = _find_parents(graphs)
        return Topology([_spanning_tree(graphs, root).mixing(0) for root in (0, farthest)])
    return Topology([_spanning_tree(static(graphs.mixing(t))).mixing(0) for t in (0, 1)])


@functools.lru_cache(maxsize=256)
def _relay_matrices_of_both(trees: AnyTopology) -> dict[str, Mixing]:
    """Return `_relay_matrices` of two trees; the names of the second end with `SECOND`."""
    first, second = (_relay_matrices(static(trees.mixing(t))) for t in (0, 1))
    return first | {name + SECOND: matrix for name, matrix in second.items()}


@functools.lru_cache(maxsize=256)
def _spanning_tree(graphs: AnyTopology, root: int = 0) -> AnyTopology:
    """Return the breadth-first tree from a root. Raises UserError unless the graph is connected."""
    parent = _find_parents(graphs, root)
    if len(parent) < graphs.size:
        raise UserError("relaysgd needs a connected graph, got several components")
    return static(metropolis_hastings(graphs.size, parent.items()))


def _find_parents(graphs: AnyTopology, root: int = 0) -> dict[int, int]:
    """Map the root to itself, and each node that it reaches to its parent, breadth first."""
    W = graphs.mixing(0)
    parent = {root: root}
    neighbours: list[set[int]] = [set() for _ in range(graphs.size)]
    for i, j in zip(W.rows.tolist(), W.indices.tolist(), strict=True):
        neighbours[i].add(j)
        neighbours[j].add(i)
    queue = [root]
    for i in queue:  # grows during the loop
        children = sorted(neighbours[i] - parent.keys())
        parent |= dict.fromkeys(children, i)
        queue += children
    return parent


@functools.lru_cache(maxsize=256)
def _relay_matrices(tree: AnyTopology) -> dict[str, Mixing]:
    """Return the matrices with which a step sends along the tree, or scales each node's vector."""
    n = tree.size
    parent = _find_parents(tree)
    n_below = torch.zeros(n, dtype=torch.float64)  # the number of descendants of each node
    for i in reversed(parent):
        if i:
            n_below[parent[i]] += 1 + n_below[i]
    nodes = torch.arange(n)
    children = nodes[1:]
    parents = torch.tensor([parent[i] for i in range(1, n)], dtype=torch.int64)
    ones = torch.ones(n - 1)
    return {
        "from_parent": Mixing.from_edges(n, children, parents, ones),
        "from_children": Mixing.from_edges(n, parents, children, ones),
        # the other matrices are diagonal, so they send nothing
        "has_parent": Mixing.from_edges(n, children, children, ones),
        "part": Mixing.from_edges(n, nodes, nodes, torch.full_like(n_below, 1 / n)),
        # messages before round 0: x / n for each node whose y the message would sum
        "up": Mixing.from_edges(n, children, children, (1 + n_below[1:]) / n),
        "below": Mixing.from_edges(n, nodes, nodes, n_below / n),
        "down": Mixing.from_edges(n, nodes, nodes, (n - 1 - n_below) / n),
    }
