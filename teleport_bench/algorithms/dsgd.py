"""Decentralized SGD."""

from typing import Annotated

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.core.absent import Absent
from teleport_bench.core.registry import ALGORITHMS


@ALGORITHMS.register("dsgd")
class DSGD(Algorithm):
    """Decentralized SGD: every node takes a step, then averages with its neighbours.

        x_i <- sum_j W_ij (x_j - eta grad F_j(x_j))

    This order is known as "adapt then combine". By default a momentum buffer (heavy ball or
    Nesterov) stays at its node, and only parameters are mixed.

    Source: Lian et al. 2017, "Can decentralized algorithms outperform centralized algorithms?",
    https://arxiv.org/abs/1705.09056.

    Args:
        gossip_momentum: Whether neighbours average their momentum too, which doubles each message:
            d = beta m + g, x <- W (x - eta d), m <- W d. It needs SGD with a momentum.
    """

    label = "D-SGD"
    optimizers = True  # the gradient goes through sgd_mix once
    search_space = {}  # only the settings that all methods share
    gossip_momentum = False

    def __init__(self, *, gossip_momentum: Annotated[bool, Absent(False)] = False) -> None:
        self.gossip_momentum = gossip_momentum

    def step(self, state: State, r: Round) -> State:
        x = r.fetch(state["x"])  # every node keeps its own token, so nothing moves
        g = r.gradient(x)
        x = r.sgd_mix(x, g, state.get("momentum"))  # also updates the momentum, in place
        if self.gossip_momentum:
            return state | {"x": x, "momentum": r.mix(state["momentum"])}
        return state | {"x": x}
