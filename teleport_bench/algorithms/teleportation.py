"""TELEPORTATION: decentralized SGD with k models that move among n nodes."""

from typing import Annotated, Literal

from teleport_bench.algorithms.base import Algorithm, LocalSteps, MomentumBuffer, Round, State
from teleport_bench.core.absent import Absent
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import ALGORITHMS


@ALGORITHMS.register("teleportation")
class Teleportation(Algorithm):
    """TELEPORTATION: k of n nodes fetch parameters from the last active ones, step, and gossip.

    There are k models, which the paper calls tokens. In each round k distinct nodes are drawn, and
    the a-th of them is the holder of token a. Then:

        x_a <- the parameters of the node that held token a in the last round   teleport
        y_a  = x_a - eta grad F_holder(a)(x_a)                                  local step
        x_a <- sum_b W_ab y_b, with W on the k tokens                           gossip

    A momentum buffer belongs to the token and travels with it, as in Section 5.2 of the paper, so
    each teleport sends a second vector. The options are ours; their defaults give the paper's
    method.

    Source: Takezawa and Stich 2025, "Scalable decentralized learning with teleportation",
    Algorithm 1, https://arxiv.org/abs/2501.15259.

    Args:
        holders: "uniform" draws the active nodes in each round. "fixed" leaves token a at node a,
            which is the same method without teleports.
        local_steps: The number of steps that a node takes before the gossip.
        momentum_buffer: "travels" moves the buffer with its token. "stays" leaves a buffer at each
            node, which continues when the node is active again. "reset" begins every round with a
            buffer of zero, so that momentum only acts within the local steps of one round. With a
            single local step, "reset" is SGD without momentum; with Nesterov's, its learning rate
            is (1 + beta) eta.
        gossip_momentum: Whether the tokens average their momentum too, which doubles each message
            of the gossip: d = beta m + g, x <- W (x - eta d), m <- W d. It needs SGD with a
            momentum that travels, and always takes the network's form "simple".
    """

    label = "TELEPORTATION"
    optimizers = True  # the local steps are those of the run's optimiser
    partial_participation = True  # the run's `active` is the number of tokens
    search_space = {}  # only the settings that all methods share
    gossip_momentum = False

    def __init__(
        self,
        *,
        holders: Literal["uniform", "fixed"] = "uniform",
        local_steps: Annotated[LocalSteps, Absent(1)] = 1,
        momentum_buffer: Annotated[MomentumBuffer, Absent("travels")] = "travels",
        gossip_momentum: Annotated[bool, Absent(False)] = False,
    ) -> None:
        if gossip_momentum and momentum_buffer != "travels":
            raise UserError(
                "gossip_momentum needs a momentum that travels with its token, got "
                f'momentum_buffer = "{momentum_buffer}": remove one of them'
            )
        if holders == "fixed" and momentum_buffer != "travels":
            raise UserError(
                f'momentum_buffer = "{momentum_buffer}" has no effect with holders = "fixed", '
                "since tokens do not move: remove one of them"
            )
        self.activation = "uniform" if holders == "uniform" else "all"
        self.local_steps = local_steps
        self.momentum_buffer = momentum_buffer
        self.gossip_momentum = gossip_momentum

    def step(self, state: State, r: Round) -> State:
        # The teleport. The simulator has one row for each token, so `fetch` copies nothing: the row
        # gets the minibatch of its new holder, whom engine/draws.py draws, and the message is
        # counted. In distributed mode, `fetch` receives the model from the last holder.
        state = r.fetch(state)
        if self.gossip_momentum:
            x = self.descend(state["x"], state["momentum"], r, is_gossiped=True)
            return state | {"x": x, "momentum": r.mix(state["momentum"])}
        # The local step and the gossip.
        return state | {"x": self.descend(state["x"], state.get("momentum"), r)}
