"""CHOCO-SGD: decentralized SGD with compressed messages and error feedback."""

from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.compressors.usual import WITH_ERROR_FEEDBACK
from teleport_bench.core.registry import ALGORITHMS, COMPRESSORS


@ALGORITHMS.register("choco_sgd")
class ChocoSGD(Algorithm):
    """CHOCO-SGD: D-SGD that sends compressed changes, which neighbours add to their copies.

        y_i  = x_i - eta grad F_i(x_i)
        q_i  = C(y_i - h_i)                            sent to the neighbours of i
        h_i <- h_i + q_i                               their copy of y_i
        x_i <- y_i + gamma sum_j W_ij (h_j - h_i)

    What the compressor C omits stays in y_i - h_i and is sent later (error feedback). All nodes
    start from the same x, and so does h_i, whereas the paper starts it from 0. On the problem
    `consensus` h_i does start from 0, and the method is the paper's CHOCO-Gossip. Without
    compression (`top_k` with share = 1) and with gamma = 1, it is D-SGD. A momentum buffer stays at
    its node.

    The copies h are not stored. A node keeps `pull` = sum_j W_ij (h_j - h_i) and `lead` = x_i - h_i
    instead. Both are small, so adding a small q to them loses no digits in float32, and the nodes
    do not drift.

    Source: Koloskova, Stich and Jaggi 2019, "Decentralized stochastic optimization and gossip
    algorithms with compressed communication", in the form of Algorithm 6,
    https://arxiv.org/abs/1902.00340.

    Args:
        compressor: The compressor C.
        consensus_lr: The step size gamma of the gossip. Stronger compression needs a smaller one.
    """

    label = "CHOCO-SGD"
    optimizers = True  # the gradient goes through sgd_step once
    needs_static_graph = True  # pull is a sum over all earlier rounds with the same W
    needs_doubly_stochastic = True  # the pulls must sum to 0, or they would move the mean
    supports_outages = False  # the state has lead and pull
    # a lost message would desynchronise the neighbours' copies of h
    supports_message_faults = False
    search_space = WITH_ERROR_FEEDBACK

    def __init__(
        self,
        *,
        compressor: COMPRESSORS.field() = "top_k",  # type: ignore[valid-type]
        consensus_lr: Annotated[float, Field(gt=0, le=1)] = 0.3,
    ) -> None:
        self.compressor = COMPRESSORS.build(compressor)
        self.gamma = consensus_lr

    def start(self, x: Tensor, *, momentum: bool) -> State:
        zeros = {"lead": torch.zeros_like(x), "pull": torch.zeros_like(x)}
        return super().start(x, momentum=momentum) | zeros

    def start_apart(self, x: Tensor, *, momentum: bool) -> State:
        return self.start(x, momentum=momentum) | {"lead": x.clone()}  # since h = 0

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        y = r.sgd_step(x, r.gradient(x), state.get("momentum"))
        unsent = r.combine((1, y), (-1, x), (1, state["lead"]))  # y - h
        q = r.compress(unsent)
        pull = r.combine((1, state["pull"]), (1, r.differences(q)))
        new_x = r.combine((1, y), (self.gamma, pull))
        lead = r.combine((1, new_x), (-1, y), (1, unsent), (-1, q))
        return state | {"x": new_x, "lead": lead, "pull": pull}
