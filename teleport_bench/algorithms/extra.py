"""EXTRA: decentralized gradient descent with a correction that makes it exact."""

import torch
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.algorithms.node_momentum import (
    NodeMomentum,
    start_buffer,
    through_buffer,
)
from teleport_bench.core.registry import ALGORITHMS


@ALGORITHMS.register("extra")
class Extra(Algorithm):
    """EXTRA: a gossip, then a local step, with a correction for heterogeneous data.

        x <- W x - eta g                                              in round 0
        x <- (I + W) x - (I + W)/2 x_old - eta g + eta_old g_old      in later rounds

    With exact gradients all nodes converge to the minimum for any data. Unlike in `nids`, gradients
    are not mixed, and the largest stable learning rate depends on the smallest eigenvalue of W.

    The code computes the same iterates with a correction c, which starts at 0, and one gossip:

        d_i  = sum_j W_ij (x_j - x_i)
        x_i <- x_i + d_i - eta g_i + c_i
        c_i <- c_i + d_i / 2

    Source: Shi, Ling, Wu and Yin 2015, "EXTRA: An exact first-order algorithm for decentralized
    consensus optimization", https://arxiv.org/abs/1404.6264.
    """

    label = "EXTRA"
    optimizers = False  # the correction is derived for steps that are linear in the gradient
    momentum = nesterov = through_buffer()  # the update above has no momentum
    supports_outages = False  # the state has the correction c
    exact = True  # at the minimum, c_i cancels the local gradient of node i
    needs_doubly_stochastic = True  # the corrections must sum to 0
    supports_message_faults = False  # one lost message would change that sum for good
    needs_symmetric = True  # complex eigenvalues of W can make it diverge at any step size
    needs_static_graph = True  # the update subtracts the gossip of the last round, with the same W
    search_space = {}  # only the settings that all methods share

    def start(self, x: Tensor, *, momentum: bool) -> State:
        return {"x": x, "c": torch.zeros_like(x)} | start_buffer(self, x, momentum=momentum)

    def step(self, state: State, r: Round) -> State:
        buffer = NodeMomentum(self, state, r)
        x = state["x"]
        c = state["c"]
        g = buffer.gradient(x)
        d = r.differences(x)
        # x comes last, so that the small terms are added up before they are rounded to its digits
        new_x = r.combine((1, c), (-r.lr, g), (1, d), (1, x))
        return {"x": new_x, "c": r.combine((1, c), (0.5, d))} | buffer.state
