"""Momentum Tracking: gradient tracking for momentum SGD."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Literal

import torch
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.topologies import AnyTopology
from teleport_kernels import Mixing


@ALGORITHMS.register("momentum_tracking")
class MomentumTracking(Algorithm):
    """Momentum Tracking: nodes step along an estimate u - c of the mean of all momentum buffers.

        u <- beta u + g                 beta = the run's momentum
        x <- W x - eta (u - c)
        c <- W (c - u) + u

    The mean of x moves as in momentum SGD. With exact gradients all nodes converge to the minimum
    for any data. Without momentum the method is gradient tracking, with the gossip before the step.

    Source: Takezawa, Bao, Niwa, Sato and Yamada 2023, "Momentum Tracking: Momentum acceleration for
    decentralized deep learning on heterogeneous data", https://arxiv.org/abs/2209.15505.

    Args:
        initial: How u and c begin. "centred" is the authors' choice, (g_i - mean(g)) / (1 - beta)
            with the gradients of round 0. Node 0 computes that mean, which once takes 2 (n - 1)
            messages outside of the graph, as many as an all-reduce. "zero" begins with 0.
    """

    label = "Momentum Tracking"
    optimizers = False  # it has an optimiser of its own
    nesterov = False  # the method is defined for the heavy ball
    supports_outages = False  # the state has u and c, and a round has two gossips
    exact = True  # u - c converges to the momentum of the global objective
    needs_doubly_stochastic = True  # the corrections c must sum to 0
    supports_message_faults = False  # one lost message would change that sum for good
    search_space = {"initial": ["centred", "zero"]}

    def __init__(self, *, initial: Literal["centred", "zero"] = "centred") -> None:
        self.initial = initial

    def relays(self, graphs: AnyTopology) -> Mapping[str, Mixing]:
        return _averaging_at_node_0(graphs.size) if self.initial == "centred" else {}

    def start(self, x: Tensor, *, momentum: bool) -> State:
        if self.initial == "centred":
            return {"x": x}  # u and c need the first gradients
        return {"x": x, "u": torch.zeros_like(x), "c": torch.zeros_like(x)}

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        g = r.decayed(r.gradient(x), x)
        if "u" not in state:
            mean = r.mix(r.mix(g, along="to_node_0"), along="from_node_0")
            scale = 1 / (1 - r.beta)
            centred = r.combine((scale, g), (-scale, mean))
            state = state | {"u": centred, "c": centred}
        c = state["c"]
        u = r.combine((r.beta, state["u"]), (1, g))
        direction = r.combine((1, u), (-1, c))
        x = r.combine((-r.lr, direction), (1, r.differences(x)), (1, x))
        return {"x": x, "u": u, "c": r.combine((1, c), (-1, r.differences(direction)))}


@functools.lru_cache(maxsize=64)
def _averaging_at_node_0(n: int) -> dict[str, Mixing]:
    """Return the matrices that collect the mean over all nodes at node 0, and send it back."""
    nodes = torch.arange(n)
    node_0 = torch.zeros_like(nodes)
    ones = torch.ones(n, dtype=torch.float64)
    return {
        "to_node_0": Mixing.from_edges(n, node_0, nodes, ones / n),
        "from_node_0": Mixing.from_edges(n, nodes, node_0, ones),
    }
