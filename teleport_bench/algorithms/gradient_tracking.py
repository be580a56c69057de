"""Gradient tracking."""

from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.core.registry import ALGORITHMS


@ALGORITHMS.register("gradient_tracking")
class GradientTracking(Algorithm):
    """Gradient tracking: x <- W (x - eta y), y <- W y + g_new - g_old, with y = g in round 0.

    y_i tracks the mean gradient, (1/n) sum y_i = (1/n) sum g_i, so that with exact gradients all
    nodes converge to the minimum for any data. Two tensors are mixed and sent. W may be any doubly
    stochastic matrix, directed or not. Weight decay is added to y, not tracked.

    Both mixes are computed as differences, since the tracker would keep every rounding error of W.
    On large graphs the method needs steps so small that float32 would drop them near the minimum,
    so each node carries what the rounding of x leaves over to its next step (Kahan 1965).
    Source: DIGing of Nedic, Olshevsky and Shi 2017, adapt then combine; with noise: Pu and Nedic
    2021.
    """

    label = "Gradient tracking"
    momentum = nesterov = at_nodes = False
    exact = balanced = True

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        g = y = r.gradient(x)
        if "mixed_y" in state:
            # the gradients come first: their difference is small, and rounds no digits of y away
            y = r.combine((1, g), (-1, state["g"]), (1, state["mixed_y"]))
        move = _move(state, r.decayed(y, x), r)
        mixed_y = r.combine((1, y), (1, r.differences(y)))
        new = r.combine((1, x), (1, move))
        remainder = r.combine((1, x), (-1, new), (1, move))
        return {"x": new, "remainder": remainder, "mixed_y": mixed_y, "g": g}


def _move(state: State, direction: Tensor, r: Round) -> Tensor:
    """Return W (x - eta direction) - x, plus the part of the last move that x could not hold."""
    pull = r.differences(r.combine((1, state["x"]), (-r.lr, direction)))
    carried = [(1, state["remainder"])] if "remainder" in state else []
    return r.combine((-r.lr, direction), (1, pull), *carried)
