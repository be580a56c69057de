"""DeepSqueeze: decentralized SGD with error-compensated compression."""

from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.compressors.usual import WITH_ERROR_FEEDBACK
from teleport_bench.core.registry import ALGORITHMS, COMPRESSORS


@ALGORITHMS.register("deep_squeeze")
class DeepSqueeze(Algorithm):
    """DeepSqueeze: D-SGD that sends compressed parameters plus the error of the last compression.

        y_i  = x_i - eta grad F_i(x_i)
        c_i  = C(y_i + e_i)                             sent to the neighbours of i
        e_i <- y_i + e_i - c_i                          error feedback
        x_i <- y_i + gamma sum_j W_ij (c_j - c_i)

    W may change from round to round. Without compression (`top_k` with share = 1) and with gamma =
    1, the method is D-SGD. A momentum buffer stays at its node.

    Source: Tang, Lian, Qiu, Yuan, Zhang, Zhang and Liu 2019, "DeepSqueeze: Decentralization meets
    error-compensated compression", https://arxiv.org/abs/1907.07346.

    Args:
        compressor: The compressor C.
        consensus_lr: The step size gamma of the gossip. Stronger compression needs a smaller one.
    """

    label = "DeepSqueeze"
    optimizers = True  # the gradient goes through sgd_step once
    needs_doubly_stochastic = True  # the compression errors must cancel in the mean over the nodes
    supports_outages = False  # the state has the error e
    supports_message_faults = False  # the error feedback assumes that every neighbour received c
    search_space = WITH_ERROR_FEEDBACK

    def __init__(
        self,
        *,
        compressor: COMPRESSORS.field() = "qsgd",  # type: ignore[valid-type]
        consensus_lr: Annotated[float, Field(gt=0, le=1)] = 0.3,
    ) -> None:
        self.compressor = COMPRESSORS.build(compressor)
        self.gamma = consensus_lr

    def start(self, x: Tensor, *, momentum: bool) -> State:
        return super().start(x, momentum=momentum) | {"e": torch.zeros_like(x)}

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        gamma = self.gamma
        y = r.sgd_step(x, r.gradient(x), state.get("momentum"))
        v = r.combine((1, y), (1, state["e"]))
        c = r.compress(v)
        x = r.combine((1, y), (gamma, r.mix(c)), (-gamma, c))
        return state | {"x": x, "e": r.combine((1, v), (-1, c))}
