"""TELEPORTATION."""

from typing import Annotated, Literal

from pydantic import Field

from teleport_bench.algorithms.base import Algorithm, LocalSteps, MomentumBuffer, Round, State
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import ALGORITHMS


@ALGORITHMS.register("teleportation")
class Teleportation(Algorithm):
    """TELEPORTATION: k of n nodes fetch parameters from the last active ones, step, and gossip.

    In each round k distinct nodes are drawn; the a-th drawn holds token a, and then
      x_a <- the parameters of the node that held token a in the last round   (teleport)
      y_a  = x_a - eta grad F_holder(a)(x_a)                                  (local step)
      x_a <- sum_b W_ab y_b, W on the k tokens                                (gossip)

    With momentum the buffer belongs to the token and travels with it, as in Section 5.2 of the
    paper: a second vector in each teleport. Source: Takezawa and Stich 2025, Algorithm 1.

    The options are ours. `momentum_buffer = "stays"` leaves a buffer at each node, which continues
    when the node is active again; "reset" begins every round with a buffer of zero, so that
    momentum only acts within the local steps of one round. With a single local step, "reset" is SGD
    without momentum; with Nesterov's, the step size is (1 + beta) eta. `holders = "fixed"` leaves
    token a at node a, the same method without teleports. `local_steps` = H takes H local steps
    before the gossip.
    """

    label = "TELEPORTATION"
    optimizers = True
    partial = True

    def __init__(
        self,
        *,
        holders: Literal["uniform", "fixed"] = "uniform",
        # later options are left out of the settings at their default: their hash is a run's id
        local_steps: Annotated[LocalSteps, Field(exclude_if=lambda steps: steps == 1)] = 1,
        momentum_buffer: Annotated[
            MomentumBuffer, Field(exclude_if=lambda buffer: buffer == "travels")
        ] = "travels",
    ) -> None:
        if holders == "fixed" and momentum_buffer != "travels":
            raise UserError(
                f'momentum_buffer = "{momentum_buffer}" has no effect with holders = "fixed", '
                "since tokens do not move: remove one of them"
            )
        self.activation = "uniform" if holders == "uniform" else "all"
        self.local_steps, self.momentum_buffer = local_steps, momentum_buffer

    def step(self, state: State, r: Round) -> State:
        state = r.fetch(state)
        return state | {"x": self.descend(state["x"], state.get("momentum"), r)}
