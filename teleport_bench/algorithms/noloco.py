"""NoLoCo: training with rare communication and no all-reduce."""

import torch
from pydantic import PositiveFloat
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, LocalSteps, Round, State
from teleport_bench.algorithms.outer_step import OuterMomentum
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.core.spaces import Range


@ALGORITHMS.register("noloco")
class NoLoCo(Algorithm):
    """NoLoCo: DiLoCo without an all-reduce: a node averages with one random peer in each round.

        y_i  = x_i after H steps of the run's optimiser at node i
        d_i <- mu d_i + outer_lr ((y_i + y_j) / 2 - x_i)      j is the peer of i in this round
        x_i <- x_i + d_i

    The paper's outer step is mu d_i + beta (the mean movement of i and j) - gamma (x_i - the mean
    of x_i and x_j). With gamma = beta, as in the authors' code, this is the second line above, and
    one vector is sent instead of two. The topology `random_pairs` draws the peers.

    Source: Kolehmainen, Blagoev, Donaghy, Ersoy and Nies 2025, "NoLoCo: No-all-reduce low
    communication training method for large models", https://arxiv.org/abs/2506.10911.

    Args:
        local_steps: The number H of steps between two exchanges. The default is our choice for
            small problems.
        outer_lr: The learning rate of the outer step, beta in the paper.
        outer_momentum: The momentum mu of the outer step.
    """

    label = "NoLoCo"
    optimizers = True  # the local steps are those of the run's optimiser
    supports_outages = False  # the outer step follows the gossip, and has a state d
    graph = "random_pairs"  # a node averages with one random peer
    search_space = {
        "outer_lr": Range(0.3, 2, log=True, off=1),
        "outer_momentum": Range(0, 0.95, off=0),
    }

    def __init__(
        self,
        *,
        local_steps: LocalSteps = 4,
        outer_lr: PositiveFloat = 0.7,
        outer_momentum: OuterMomentum = 0.5,
    ) -> None:
        self.local_steps = local_steps
        self.outer_lr = outer_lr
        self.mu = outer_momentum

    def start(self, x: Tensor, *, momentum: bool) -> State:
        return super().start(x, momentum=momentum) | {"d": torch.zeros_like(x)}

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        d = state["d"]
        lr = self.outer_lr
        mu = self.mu
        y = self.descend(x, state.get("momentum"), r)
        new_x = r.combine((1 - lr, x), (lr, y), (mu, d))
        return state | {"x": new_x, "d": r.combine((mu, d), (lr, y), (-lr, x))}
