"""CHOCO-SGD."""

from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.core.registry import ALGORITHMS, COMPRESSORS


@ALGORITHMS.register("choco_sgd")
class ChocoSGD(Algorithm):
    """CHOCO-SGD: D-SGD that sends compressed changes, which neighbours add to their copies.

      y_i  = x_i - eta grad F_i(x_i)
      q_i  = C(y_i - h_i)                                   sent to the neighbours of i
      h_i <- h_i + q_i                                      their copy of y_i
      x_i <- y_i + gamma sum_j W_ij (h_j - h_i)             gamma = `consensus_lr`

    The numbers that C omits stay in y_i - h_i and are sent later: error feedback. In place of all
    h_j, a node keeps its pull, sum_j W_ij (h_j - h_i), and adds the differences of q to it; W must
    be the same in every round. In place of h_i it keeps its lead, x_i - h_i. Both are small, so
    that float32 loses none of the small q, and the nodes do not drift.
    All nodes start from the same x, which is h_i as well (the paper starts from 0). Without
    compression (top_k with share = 1) and with gamma = 1 it is D-SGD. With momentum the buffer
    stays at its node. Source: Koloskova, Stich and Jaggi 2019, in the form of their Algorithm 6.
    """

    label = "CHOCO-SGD"
    optimizers = fixed = balanced = True
    at_nodes = lossy = False

    def __init__(
        self,
        *,
        compressor: COMPRESSORS.field() = "top_k",  # type: ignore[valid-type]
        consensus_lr: Annotated[float, Field(gt=0, le=1)] = 0.3,
    ) -> None:
        self.compressor, self.gamma = COMPRESSORS.build(compressor), consensus_lr

    def start(self, x: Tensor, *, momentum: bool) -> State:
        zeros = {"lead": torch.zeros_like(x), "pull": torch.zeros_like(x)}
        return super().start(x, momentum=momentum) | zeros

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        y = r.sgd_step(x, r.gradient(x), state.get("momentum"))
        unsent = r.combine((1, y), (-1, x), (1, state["lead"]))  # y - h
        q = r.compress(unsent)
        pull = r.combine((1, state["pull"]), (1, r.differences(q)))
        new = r.combine((1, y), (self.gamma, pull))
        lead = r.combine((1, new), (-1, y), (1, unsent), (-1, q))
        return state | {"x": new, "lead": lead, "pull": pull}
