"""Federated averaging without a server, in which one of the sampled nodes averages."""

import functools
from collections.abc import Mapping

import torch

from teleport_bench.algorithms.base import Algorithm, LocalSteps, Round, State
from teleport_bench.algorithms.sampled_allreduce import train_in_passing
from teleport_bench.core.registry import ALGORITHMS, Choice
from teleport_bench.topologies import AnyTopology, Topology
from teleport_kernels import Mixing


@ALGORITHMS.register("sampled_aggregator")
class SampledAggregator(Algorithm):
    """Sampled aggregator: k drawn nodes step, and the first of them averages for the next k.

        x_a <- x                           for k = active distinct nodes, drawn in each round
        x_a <- x_a - eta grad F_a(x_a)     E times, each on a fresh batch
        x   <- (1/k) sum_a x_a             at the first of these nodes, the aggregator

    Its iterates are those of `sampled_allreduce`. The aggregator receives k - 1 vectors. With the
    one-hop teleport it sends the mean to the next k nodes. With two hops it answers the k - 1, and
    each node hands the mean on.

    A momentum buffer goes from the a-th node of a round straight to the a-th of the next. That
    takes k more vectors, of which the aggregator sends only one. With one local step, it equals
    momentum on the mean gradient.

    Source: the pattern is that of Plexus, in Dhasade et al. 2025, "Practical federated learning
    without a server", https://arxiv.org/abs/2503.05509. Unlike Plexus, this method does not choose
    the aggregator by its bandwidth. The rule for momentum is ours.

    Args:
        local_steps: The number E of steps that a node takes in a round.
    """

    label = "Sampled aggregator"
    optimizers = True  # the local steps are those of the run's optimiser
    partial_participation = True  # the run's `active` is the number of sampled nodes
    activation = "uniform"  # new nodes are drawn in each round
    graph = "star"  # the aggregator is its centre
    supports_message_faults = False  # the next nodes have no model to use in place of the mean
    search_space = {}  # only the settings that all methods share
    tb_simpler = "allreduce"  # its mean is exact, although its messages are counted as gossips

    def __init__(self, *, local_steps: LocalSteps = 1) -> None:
        self.local_steps = local_steps

    def graphs(self, choice: Choice, n_tokens: int, seed: int) -> AnyTopology:
        # This direction is W, since real nodes can only fuse a gossip along W with a teleport.
        return _from_aggregator(n_tokens)

    def relays(self, graphs: AnyTopology) -> Mapping[str, Mixing]:
        return {"to_aggregator": _to_aggregator(graphs.size)}

    def step(self, state: State, r: Round) -> State:
        state = r.fetch(state)
        x = train_in_passing(state["x"], state.get("momentum"), r, self.local_steps)
        return state | {"x": r.mix(r.mix(x, along="to_aggregator"))}


@functools.lru_cache(maxsize=64)
def _to_aggregator(k: int) -> Mixing:
    """Return the matrix that gives row 0 the mean, and leaves the other rows as they are."""
    nodes = torch.arange(k)
    receivers = torch.cat([torch.zeros_like(nodes), nodes[1:]])
    senders = torch.cat([nodes, nodes[1:]])
    weights = torch.ones(2 * k - 1, dtype=torch.float64)
    weights[:k] = 1 / k
    return Mixing.from_edges(k, receivers, senders, weights)


@functools.lru_cache(maxsize=64)
def _from_aggregator(k: int) -> Topology:
    """Return the graph on which every row copies row 0."""
    nodes = torch.arange(k)
    weights = torch.ones(k, dtype=torch.float64)
    return Topology([Mixing.from_edges(k, nodes, torch.zeros_like(nodes), weights)])
