"""DiLoCo: distributed training with rare communication."""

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


@ALGORITHMS.register("diloco")
class DiLoCo(WithErrorFeedback):
    """DiLoCo: many local steps, then a Nesterov step along their mean movement.

        y_i  = x after H steps of the run's optimiser at node i
        d    = x - mean(y)                  all-reduce; weighted if shards differ in size
        u   <- mu u + d
        x   <- x - outer_lr (d + mu u)

    The paper uses `optimizer = "adamw"` with moments that stay at their node, hundreds of local
    steps, and our defaults for the outer step. That step is Nesterov's, as in torch.optim.SGD. With
    one step of SGD, outer_lr = 1 and mu = 0, the method is all-reduce SGD.

    With a `compressor`, d is the mean of the messages c, and each node keeps its error e:

        c_i  = C(rho e_i + x - y_i)
        e_i <- rho e_i + x - y_i - c_i

    `"qsgd"` sends 4 bits for a value. With `optimizer = "muon"` this is the scheme of MuLoCo
    (https://github.com/facebookresearch/MuLoCo), and with `"top_k"`, mu = 0 and rho < 1 that of
    SparseLoCo. The compressors are ours: `top_k` has no chunks, and does not round its values.

    With `away`, the mean is over the present nodes, whose weights sum to 1. One that returns first
    fetches x, u and the optimiser's state from another, as in torchft
    (https://github.com/pytorch/torchft).

    Source: Douillard et al. 2023, "DiLoCo: Distributed low-communication training of language
    models", https://arxiv.org/abs/2311.08105.

    Args:
        local_steps: The number H of steps between two all-reduces. The default is our choice for
            small problems.
        outer_lr: The learning rate of the outer step.
        outer_momentum: The momentum mu of the outer step.
        mean_by: Whether the mean comes from an "all_reduce" or from a "server".
        compressor: The compressor C of the outer gradients, or "none".
        error_decay: The share rho of the compression error that is added to the next message; 0
            for no error feedback.
    """

    label = "DiLoCo"
    optimizers = True  # the local steps are those of the run's optimiser
    supports_outages = False  # a node cannot go on from its old state: see tb_fetched_on_return
    graph = "complete"  # a mix on this graph is the mean over all nodes
    communication = "all_reduce"  # counted as a ring all-reduce, not as n (n - 1) messages
    search_space = {
        "outer_lr": Range(0.3, 2, log=True, off=1),
        "outer_momentum": Range(0, 0.95, off=0),
        "ending": ["none"],
        "compressor": OUTER_COMPRESSORS,
    }

    def __init__(
        self,
        *,
        local_steps: LocalSteps = 4,
        outer_lr: PositiveFloat = 0.7,
        outer_momentum: OuterMomentum = 0.9,
        mean_by: Annotated[MeanBy, Absent("all_reduce")] = "all_reduce",
        compressor: OuterCompressor = "none",
        error_decay: ErrorDecay = 1.0,
    ) -> None:
        self.tb_choose_compressor(compressor, error_decay)
        take_mean_by(self, mean_by, default="all_reduce")
        self.local_steps = local_steps
        self.outer_lr = outer_lr
        self.mu = outer_momentum
        self.tb_fetched_on_return = ("x", "momentum", "u") if self.mu else ("x", "momentum")

    def start(self, x: Tensor, *, momentum: bool) -> State:
        return super().start(x, momentum=momentum) | {"u": torch.zeros_like(x)}

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        if ERROR in state:
            y = train_locally(x, state.get("momentum"), r, self.local_steps)
            message, error = self.tb_compress(r, x, y, state[ERROR])
            mean = r.combine((1, x), (-1, r.mix(message)))
            state = state | {ERROR: error}
        else:
            mean = self.descend(x, state.get("momentum"), r)
        x, u = outer_step(r, x, state["u"], mean, self.outer_lr, self.mu)
        return state | {"x": x, "u": u}
