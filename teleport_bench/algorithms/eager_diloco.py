"""Eager DiLoCo: DiLoCo whose all-reduce travels during the local steps of the next round."""

from typing import Annotated

import torch
from pydantic import PositiveFloat
from torch import Tensor

from teleport_bench.algorithms.base import LocalSteps, Round, State, train_locally
from teleport_bench.algorithms.global_mean import MeanBy, take_mean_by
from teleport_bench.algorithms.outer_step import (
    ERROR,
    OUTER_COMPRESSORS,
    ErrorDecay,
    OuterCompressor,
    OuterMomentum,
    WithErrorFeedback,
    outer_step,
)
from teleport_bench.core.absent import Absent
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.core.spaces import Range


@ALGORITHMS.register("eager_diloco")
class EagerDiLoCo(WithErrorFeedback):
    """Eager DiLoCo: the outer step takes a node's own new movement, and the last one of the others.

        c_i  = x_i - (x_i after H steps of the run's optimiser)
        d_i  = c_i / n + o_i            o = 0 in round 0
        o_i <- mean(c) - c_i / n        all-reduce; weighted if shards differ in size
        u_i <- mu u_i + d_i
        x_i <- x_i - outer_lr (d_i + mu u_i)

    The mean is only needed a round later, so on a network with `overlap` the H steps hide it. The
    nodes' models differ, though all apply the same movements in the end. With a `compressor`, c is
    the message of DiLoCo, with its error feedback.

    The defaults and the first round are our choice. With DiLoCo's outer step, the delay makes the
    method diverge on problems that a few local steps nearly solve.

    Source: Kale, Douillard and Donchev 2025, "Eager updates for overlapped communication and
    computation in DiLoCo", https://arxiv.org/abs/2502.12996. The rule for d is taken from summaries
    of the paper, and has not been compared with code of its authors.

    Args:
        local_steps: The number H of steps between two all-reduces.
        outer_lr: The learning rate of the outer step.
        outer_momentum: The momentum mu of the outer step.
        mean_by: Whether the mean comes from an "all_reduce" or from a "server".
        compressor: The compressor C of the outer gradients, or "none".
        error_decay: The share rho of the compression error that is added to the next message; 0
            for no error feedback.
    """

    label = "Eager DiLoCo"
    optimizers = True  # the local steps are those of the run's optimiser
    supports_outages = False  # nodes have no common model that a returning one could fetch
    needs_common_start = True  # only movements are averaged, so a difference would stay
    graph = "complete"  # a mix on this graph is the mean over all nodes
    communication = "all_reduce"  # counted as a ring all-reduce, not as n (n - 1) messages
    search_space = {
        "outer_lr": Range(0.1, 1, log=True, off=1),
        "outer_momentum": Range(0, 0.95, off=0),
        "compressor": OUTER_COMPRESSORS,
    }

    def __init__(
        self,
        *,
        local_steps: LocalSteps = 4,
        outer_lr: PositiveFloat = 0.4,
        outer_momentum: OuterMomentum = 0.5,
        mean_by: Annotated[MeanBy, Absent("all_reduce")] = "all_reduce",
        compressor: OuterCompressor = "none",
        error_decay: ErrorDecay = 1.0,
    ) -> None:
        self.tb_choose_compressor(compressor, error_decay)
        take_mean_by(self, mean_by, default="all_reduce")
        self.local_steps = local_steps
        self.outer_lr = outer_lr
        self.mu = outer_momentum

    def start(self, x: Tensor, *, momentum: bool) -> State:
        zeros = {name: torch.zeros_like(x) for name in ("u", "others")}
        return super().start(x, momentum=momentum) | zeros

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        share = 1 / r.n_nodes
        y = train_locally(x, state.get("momentum"), r, self.local_steps)
        if ERROR in state:
            c, error = self.tb_compress(r, x, y, state[ERROR])
            state = state | {ERROR: error}
        else:
            c = r.combine((1, x), (-1, y))
        mean = r.combine((1, x), (-share, c), (-1, state["others"]))
        x, u = outer_step(r, x, state["u"], mean, self.outer_lr, self.mu)
        return state | {"x": x, "u": u, "others": r.combine((1, r.mix(c)), (-share, c))}
