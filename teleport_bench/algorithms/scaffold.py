"""SCAFFOLD: federated averaging with control variates."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Annotated

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import PositiveFloat, PositiveInt
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, LocalSteps, Round, State
from teleport_bench.algorithms.client_sampling import Samples, draw_samples, samples_of
from teleport_bench.algorithms.global_mean import MeanBy, take_mean_by
from teleport_bench.algorithms.node_momentum import (
    NodeMomentum,
    start_buffer,
    through_buffer,
)
from teleport_bench.core.absent import Absent
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import ALGORITHMS, Choice
from teleport_bench.core.spaces import Range
from teleport_bench.topologies import AnyTopology, RandomTopology, Topology, static
from teleport_bench.topologies.means import complete_mixing, means_of_samples
from teleport_kernels import Mixing


@ALGORITHMS.register("scaffold")
class Scaffold(Algorithm):
    """SCAFFOLD: FedAvg whose local steps are corrected for the drift towards a node's own minimum.

        y_i  = x                                   for k nodes, drawn uniformly in each round
        y_i <- y_i - eta (g_i - c_i + c)           K times, each on a fresh batch
        c_i <- the mean of these K gradients       c_i = 0 in round 0
        x   <- x + eta_g (the mean of y_i - x over the k nodes)
        c   <- the mean of c_i over all n nodes

    This is option II of the paper, c_i <- c_i - c + (x - y_i) / (K eta), which its experiments use.
    With exact gradients the method converges to the minimum for any data. If shards differ in size,
    g_i includes the node's weight in the objective.

    Each of the k nodes receives x and c, and returns the changes of y_i and c_i. Only their
    gradients and messages are counted, but the simulation takes as long as if all n nodes took
    part. The draws are those of `client_sampling`.

    Source: Karimireddy, Kale, Mohri, Reddi, Stich and Suresh 2020, "SCAFFOLD: Stochastic controlled
    averaging for federated learning", https://arxiv.org/abs/1910.06378.

    Args:
        local_steps: The number K of steps that a node takes in a round.
        sampled: The number k of nodes that take part in a round. By default all do.
        server_lr: The learning rate eta_g of the server.
        mean_by: Whether the mean comes from an "all_reduce" or from a "server".
            An all-reduce needs all nodes.
    """

    label = "SCAFFOLD"
    optimizers = False  # the correction is derived for steps that are linear in the gradient
    graph = "complete"  # a mix on this graph is the server's average
    communication = "server"  # each average is counted as k vectors up and k down
    momentum = nesterov = through_buffer()  # the update above has no momentum
    supports_outages = False  # the state has the control variates
    exact = True  # at the minimum, c_i is the local gradient of node i, and c is 0
    needs_common_start = True  # the server sends changes of a model that all nodes have
    search_space = {"server_lr": Range(0.3, 12, log=True, off=1)}

    def __init__(
        self,
        *,
        local_steps: LocalSteps = 4,
        sampled: PositiveInt | None = None,
        server_lr: PositiveFloat = 1.0,
        mean_by: Annotated[MeanBy, Absent("server")] = "server",
    ) -> None:
        if sampled and mean_by == "all_reduce":
            raise UserError(
                f'mean_by = "all_reduce" needs all nodes in every round, got sampled = {sampled}: '
                "remove one of them"
            )
        take_mean_by(self, mean_by, default="server")
        self.local_steps = local_steps
        self.sampled = sampled
        self.server_lr = server_lr

    def count_clients(self, n_tokens: int) -> int:
        return min(self.sampled or n_tokens, n_tokens)

    def finishes(self, n_nodes: int, seed: int) -> NDArray[np.bool_] | None:
        k = self.count_clients(n_nodes)
        return draw_samples(n_nodes, k, seed) if k < n_nodes else None

    def finishing(self, n_nodes: int, seed: int) -> Callable[[int], NDArray[np.bool_]] | None:
        if type(self).finishes is not Scaffold.finishes:
            return super().finishing(n_nodes, seed)
        samples = self._samples(n_nodes, seed)
        return samples.in_block if samples.k < n_nodes else None

    def _samples(self, n: int, seed: int) -> Samples:
        repeats = type(self).finishes is not Scaffold.finishes
        return samples_of(n, self.count_clients(n), seed, repeats=repeats)

    def graphs(self, choice: Choice, n_tokens: int, seed: int) -> AnyTopology:
        samples = self._samples(n_tokens, seed)
        return _average_samples(samples) if samples.k < n_tokens else _average_all(n_tokens)

    def relays(self, graphs: AnyTopology) -> Mapping[str, Mixing]:
        return {"all_nodes": _average_all(graphs.size).mixing(0)}

    def start(self, x: Tensor, *, momentum: bool) -> State:
        zeros = {"c": torch.zeros_like(x), "c_i": torch.zeros_like(x)}
        return {"x": x} | zeros | start_buffer(self, x, momentum=momentum)

    def step(self, state: State, r: Round) -> State:
        buffer = NodeMomentum(self, state, r)
        x = state["x"]  # every row is a copy of the server's x, and likewise of its c
        c_i = state["c_i"]
        steps = self.local_steps
        correction = r.combine((1, state["c"]), (-1, c_i))
        move = r.combine((0, x))  # y - x, which stays 0 at nodes that are not drawn: their eta is 0
        for h in range(steps):
            y = r.combine((1, x), (1, move))
            g = buffer.gradient(y, h)
            move = r.combine((-r.lr, g), (-r.lr, correction), (1, move))
        # -c - move / (K eta), but 0 where eta is 0, because 1 / eta then counts as 0
        scaled_change = r.combine((-r.lr, state["c"]), (-1 / steps, move))
        c_i = r.combine((1, c_i), (1 / r.lr, scaled_change))
        x = r.combine((1, x), (self.server_lr, r.mix(move)))
        return {"x": x, "c": r.mix(c_i, along="all_nodes"), "c_i": c_i} | buffer.state


@functools.lru_cache(maxsize=64)
def _average_samples(samples: Samples) -> RandomTopology:
    """Return matrices in which every row is the mean over the k nodes that the round has drawn."""
    return means_of_samples(samples.n, samples.k, samples.nodes)


@functools.lru_cache(maxsize=64)
def _average_all(n: int) -> Topology:
    """Return the complete graph, as one object for all runs of a size."""
    return static(complete_mixing(n))
