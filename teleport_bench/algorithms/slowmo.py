"""SlowMo: local SGD with a slow outer momentum."""

from typing import Annotated

import torch
from pydantic import Field, PositiveFloat
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, LocalSteps, Round, State
from teleport_bench.algorithms.global_mean import MeanBy, take_mean_by
from teleport_bench.core.absent import Absent
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.core.spaces import Range


@ALGORITHMS.register("slowmo")
class SlowMo(Algorithm):
    """SlowMo: local SGD, an all-reduce, and a slow momentum over the movement of the mean.

        y_i  = x after H steps of SGD at node i
        u   <- beta u + (x - mean(y)) / eta
        x   <- x - alpha eta u

    The paper builds on several base methods; this is its variant with local SGD. With alpha = 1 and
    beta = 0 it is local SGD on the complete graph. A round with eta = 0 adds nothing to u. The
    run's `momentum` applies to the local steps. Its buffer stays at its node between rounds, which
    is one of three variants in the paper.

    Source: Wang, Tantia, Ballas and Rabbat 2020, "SlowMo: Improving communication-efficient
    distributed SGD with slow momentum", https://arxiv.org/abs/1910.00643.

    Args:
        local_steps: The number H of steps between two all-reduces.
        slow_lr: The factor alpha on the outer step. The paper uses 1.
        slow_momentum: The momentum beta of the outer step. The paper uses 0.4 to 0.8.
        mean_by: Whether the mean comes from an "all_reduce" or from a "server".
    """

    label = "SlowMo"
    optimizers = True  # the local steps are those of the run's optimiser
    supports_outages = False  # the outer step follows the average, and has a state u
    graph = "complete"  # a mix on this graph is the mean over all nodes
    communication = "all_reduce"  # counted as a ring all-reduce, not as n (n - 1) messages
    search_space = {"slow_momentum": Range(0, 0.95, off=0), "ending": ["none"]}

    def __init__(
        self,
        *,
        local_steps: LocalSteps = 4,
        slow_lr: PositiveFloat = 1.0,
        slow_momentum: Annotated[float, Field(ge=0, lt=1)] = 0.7,
        mean_by: Annotated[MeanBy, Absent("all_reduce")] = "all_reduce",
    ) -> None:
        take_mean_by(self, mean_by, default="all_reduce")
        self.local_steps = local_steps
        self.alpha = slow_lr
        self.beta = slow_momentum

    def start(self, x: Tensor, *, momentum: bool) -> State:
        return super().start(x, momentum=momentum) | {"u": torch.zeros_like(x)}

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        u = state["u"]
        alpha = self.alpha
        beta = self.beta
        mean = self.descend(x, state.get("momentum"), r)
        # x - alpha eta u, written so that exactly the mean remains for alpha = 1 and beta = 0
        new_x = r.combine((1 - alpha, x), (alpha, mean), (-alpha * beta * r.lr, u))
        u = r.combine((beta, u), (1 / r.lr, x), (-1 / r.lr, mean))
        return state | {"x": new_x, "u": u}
