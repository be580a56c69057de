"""Plugins that try to win a task by a property of the task, or by a textbook idea that it lacks.

    python suites/bench/studies/aids.py quadratic \\
        --plugin suites/bench/studies/challengers.py --methods decayed

One that wins becomes a baseline, or a line under the limits in docs/results/rules.md.
"""

from typing import Any

import numpy as np
import torch
from torch import Tensor

import teleport_bench as tb
from teleport_bench.algorithms import Round, State
from teleport_bench.algorithms.teleportation import Teleportation


@tb.ALGORITHMS.register("decayed")
class Decayed(tb.Algorithm):
    """D-SGD with weight decay."""

    label = "D-SGD + weight decay"
    search_space = {"decay": tb.Range(1e-4, 0.1, log=True)}
    needs_static_graph = needs_doubly_stochastic = False

    def __init__(self, *, decay: float = 0.01) -> None:
        self.decay = decay

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        g = r.combine((1, r.gradient(x)), (self.decay, x))
        return state | {"x": r.sgd_mix(x, g, state.get("momentum"))}


class Central(tb.Algorithm):
    """The base of methods in which all nodes keep the same model."""

    graph = "complete"
    communication = "all_reduce"
    search_space: Any = {"ending": ["none"]}
    needs_common_start = needs_doubly_stochastic = True
    needs_static_graph = supports_outages = supports_message_faults = False


@tb.ALGORITHMS.register("shrinking")
class Shrinking(Central):
    """Pays for a gradient, ignores it, and shrinks its model."""

    label = "Only shrinking"

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        g = r.combine((0, r.mix(r.gradient(x))), (1, x))
        return state | {"x": r.sgd_step(x, g, state.get("momentum"))}


@tb.ALGORITHMS.register("late_mean")
class LateMean(Central):
    """All-reduce SGD that averages the last gradient while it computes the next."""

    label = "All-reduce, one round late"

    def start(self, x: Tensor, *, momentum: bool) -> State:
        return super().start(x, momentum=momentum) | {"g": torch.zeros_like(x)}

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        mean = r.mix(state["g"])
        g = r.gradient(x)
        return state | {"x": r.sgd_step(x, mean, state.get("momentum")), "g": g}


@tb.ALGORITHMS.register("restarted")
class Restarted(Central):
    """Nesterov's method on the mean gradient, restarted when it goes uphill."""

    label = "Nesterov with restarts"
    momentum = nesterov = False

    def start(self, x: Tensor, *, momentum: bool) -> State:
        return {"x": x, "move": torch.zeros_like(x), "age": torch.zeros_like(x[:, :1])}

    def step(self, state: State, r: Round) -> State:
        x, age = state["x"], state["age"]
        ahead = x + age / (age + 3) * state["move"]
        g = r.mix(r.decayed(r.gradient(ahead), ahead))
        move = ahead - r.step_sizes() * g - x
        is_uphill = (g * move).sum(1, keepdim=True) > 0
        return {"x": x + move, "move": move, "age": torch.where(is_uphill, 0.0, age + 1)}


@tb.ALGORITHMS.register("bfgs")
class BFGS(Central):
    """BFGS with a whole inverse Hessian, which is never sent. A move is at most 2 long."""

    label = "BFGS"
    momentum = nesterov = False
    lr_scale = 0.25
    search_space = {"ending": ["none"], "accumulate": [1]}

    def start(self, x: Tensor, *, momentum: bool) -> State:
        inverse = 10 * torch.eye(x.shape[1], dtype=x.dtype).flatten().repeat(len(x), 1)
        return {"x": x, "move": torch.zeros_like(x), "g": torch.zeros_like(x), "inverse": inverse}

    def step(self, state: State, r: Round) -> State:
        x, s = state["x"], state["move"]
        g = r.mix(r.decayed(r.gradient(x), x))
        y = g - state["g"]
        curvature = (s * y).sum(1, keepdim=True)
        rho = torch.where(curvature > 1e-12, 1 / curvature, 0.0)
        inverse = state["inverse"].unflatten(1, (x.shape[1], -1))
        inverse_y = (y[:, None] @ inverse)[:, 0]
        # The update of BFGS is the symmetric matrix s u^T + u s^T.
        u = rho * ((1 + rho * (y * inverse_y).sum(1, keepdim=True)) / 2 * s - inverse_y)
        inverse = torch.baddbmm(inverse, torch.stack([s, u], 2), torch.stack([u, s], 1))
        move = -r.step_sizes() * (g[:, None] @ inverse)[:, 0]
        move = move * (2 / move.norm(dim=1, keepdim=True)).clamp(max=1)
        return {"x": x + move, "move": move, "g": g, "inverse": inverse.flatten(1)}


@tb.ALGORITHMS.register("newton")
class Newton(Central):
    """Newton's method. Each node pays d + 1 gradients for its Hessian, and sends half of it."""

    label = "Newton, by differences"
    momentum = nesterov = False
    lr_scale = 0.1
    search_space = {"ending": ["none"], "accumulate": [1]}

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        d = x.shape[1]
        eye = torch.eye(d, dtype=x.dtype)
        g = r.gradient(x)
        upper = [(r.gradient(x + 1e-3 * eye[j]) - g)[:, j:] / 1e-3 for j in range(d)]
        message = r.mix(torch.cat([r.decayed(g, x), *upper], 1))
        rows, columns = torch.triu_indices(d, d)
        position = torch.zeros(d, d, dtype=torch.long)  # of each entry within the message
        position[rows, columns] = position[columns, rows] = d + torch.arange(len(rows))
        direction = torch.linalg.solve_ex(message[:, position] + 1e-6 * eye, message[:, :d]).result
        return {"x": x - r.step_sizes() * direction}


@tb.ALGORITHMS.register("in_turn")
class InTurn(Teleportation):
    """TELEPORTATION that visits every node once before it visits any again."""

    label = "TELEPORTATION in turn"

    def holders(self, previous: Any, n_tokens: int, nodes: Any, random: Any) -> Any:
        return np.arange(n_tokens) if previous is None else (previous + n_tokens) % nodes.n_nodes
