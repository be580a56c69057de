"""D^2."""

import torch
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.core.registry import ALGORITHMS


@ALGORITHMS.register("d2")
class D2(Algorithm):
    """D^2: x <- W (2 x - x_old - eta g + eta_old g_old), after x <- W (x - eta g) in round 0.

    The same iterates are computed with a correction c, which is 0 in round 0:

      y_i  = x_i - eta g_i + c_i          sent to the neighbours of i
      d_i  = sum_j W_ij (y_j - y_i)
      x_i <- y_i + d_i
      c_i <- c_i + d_i

    The corrections must sum to 0. Mixing differences keeps them so in float32, where W y would add
    the rounding error of W to them in every round. With exact gradients all nodes converge to the
    minimum for any data, if W is symmetric, the same in every round, and has no eigenvalue of -1/3
    or below: rings of an even number of nodes have -1/3 itself. `exact_diffusion` has no such
    bound. Source: Tang et al. 2018.
    """

    label = "D²"
    momentum = nesterov = at_nodes = False
    exact = balanced = True

    def start(self, x: Tensor, *, momentum: bool) -> State:
        return {"x": x, "c": torch.zeros_like(x)}

    def step(self, state: State, r: Round) -> State:
        x, c = state["x"], state["c"]
        y = r.combine((1, x), (-r.lr, r.decayed(r.gradient(x), x)), (1, c))
        d = r.differences(y)
        return {"x": r.combine((1, y), (1, d)), "c": r.combine((1, c), (1, d))}
