"""DiLoCo."""

from typing import Annotated

import torch
from pydantic import Field, PositiveFloat
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, LocalSteps, Round, State
from teleport_bench.core.registry import ALGORITHMS


@ALGORITHMS.register("diloco")
class DiLoCo(Algorithm):
    """DiLoCo: many local steps, then a Nesterov step along their mean movement.

      y_i  = x after H = local_steps steps of the run's optimiser at node i
      d    = x - mean(y)                  (all-reduce; weighted for shards of several sizes)
      u   <- mu u + d
      x   <- x - outer_lr (d + mu u)      mu = outer_momentum

    The paper uses `optimizer = "adamw"` with moments that stay at their node, hundreds of local
    steps, and these defaults for the outer step. The default of `local_steps` is small for small
    problems (assumed). With one step of SGD, outer_lr = 1 and outer_momentum = 0 it is all-reduce
    SGD. Source: Douillard et al. 2023; Nesterov's step as in torch.optim.SGD.
    """

    label = "DiLoCo"
    optimizers = True
    at_nodes = False
    graph = "complete"
    communication = "all_reduce"

    def __init__(
        self,
        *,
        local_steps: LocalSteps = 4,
        outer_lr: PositiveFloat = 0.7,
        outer_momentum: Annotated[float, Field(ge=0, lt=1)] = 0.9,
    ) -> None:
        self.local_steps, self.outer_lr, self.mu = local_steps, outer_lr, outer_momentum

    def start(self, x: Tensor, *, momentum: bool) -> State:
        return super().start(x, momentum=momentum) | {"u": torch.zeros_like(x)}

    def step(self, state: State, r: Round) -> State:
        x, lr, mu = state["x"], self.outer_lr, self.mu
        mean = self.descend(x, state.get("momentum"), r)
        u = r.combine((mu, state["u"]), (1, x), (-1, mean))
        # x - lr (x - mean + mu u), written so that exactly the mean remains for lr = 1 and mu = 0
        return state | {"x": r.combine((1 - lr, x), (lr, mean), (-lr * mu, u)), "u": u}
