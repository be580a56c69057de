"""MoTEF: momentum tracking with compressed messages and error feedback."""

from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.algorithms.node_momentum import (
    NodeMomentum,
    start_buffer,
    through_buffer,
)
from teleport_bench.compressors.usual import WITH_ERROR_FEEDBACK
from teleport_bench.core.registry import ALGORITHMS, COMPRESSORS
from teleport_bench.core.spaces import Range

Share = Annotated[float, Field(gt=0, le=1)]


@ALGORITHMS.register("motef")
class MoTEF(Algorithm):
    """MoTEF: nodes send compressed changes of their model x and of a tracker v of the momentum.

        m' = (1 - lambda) m + lambda grad F(x)
        v <- v + gamma (W - I) g + m' - m         m' = v = grad F(x) in round 0
        g <- g + C(v - g)                         the neighbours' copy of v
        x <- x + gamma (W - I) h - eta v
        h <- h + C(x - h)                         their copy of x
        m <- m'

    With exact gradients all nodes converge to the minimum for any data. Both messages of a round
    travel together. With lambda = 1 the method is BEER. The iterates are those of the authors' code
    but for the start, which is ours: h is the common x (0 on the problem `consensus`), and v is
    already sent in round 0.

    As in CHOCO-SGD, a node keeps (W - I) h and x - h in place of the copies, and likewise for g. In
    float32 the rounding errors of these sums slowly move the mean of v off that of m, so measure
    very small errors with `precision = "float64"`.

    Source: Islamov, Gao and Stich 2024, "Near optimal decentralized optimization with compression
    and momentum tracking", https://arxiv.org/abs/2405.20114.

    Args:
        compressor: The compressor C.
        consensus_lr: The step size gamma of the gossips. Stronger compression needs a smaller one.
        gradient_weight: The weight lambda of a new gradient in the momentum m. More noise needs a
            smaller one, and that a smaller learning rate.
    """

    label = "MoTEF"
    optimizers = False  # it has an optimiser of its own
    momentum = nesterov = through_buffer()  # besides its own, set by gradient_weight
    exact = True  # every tracker converges to the gradient of the global objective
    needs_static_graph = True  # the pulls are sums over all earlier rounds with the same W
    needs_doubly_stochastic = True  # the pulls must sum to 0, or they would move the means
    supports_outages = False  # the state has the tracker, and a round has two gossips
    supports_message_faults = False  # a lost message would desynchronise the neighbours' copies
    vectors = 2  # the changes of x and of v
    search_space = {
        **WITH_ERROR_FEEDBACK,
        "gradient_weight": Range(0.03, 1, log=True),
    }

    def __init__(
        self,
        *,
        compressor: COMPRESSORS.field() = "top_k",  # type: ignore[valid-type]
        consensus_lr: Share = 0.2,
        gradient_weight: Share = 0.1,
    ) -> None:
        self.compressor = COMPRESSORS.build(compressor)
        self.gamma = consensus_lr
        self.weight = gradient_weight

    def start(self, x: Tensor, *, momentum: bool) -> State:
        zeros = {name: torch.zeros_like(x) for name in ("x_lead", "x_pull", "v_pull")}
        return {"x": x} | zeros | start_buffer(self, x, momentum=momentum)

    def start_apart(self, x: Tensor, *, momentum: bool) -> State:
        return self.start(x, momentum=momentum) | {"x_lead": x.clone()}  # since h = 0

    def step(self, state: State, r: Round) -> State:
        buffer = NodeMomentum(self, state, r)
        x = state["x"]
        m = v = v_lead = buffer.gradient(x)  # in round 0, where g = 0
        if "m" in state:
            m = r.combine((1 - self.weight, state["m"]), (self.weight, m))
            v = r.combine((1, m), (-1, state["m"]), (self.gamma, state["v_pull"]), (1, state["v"]))
            v_lead = r.combine((1, v), (-1, state["v"]), (1, state["v_lead"]))
        new_x = r.combine((self.gamma, state["x_pull"]), (-r.lr, v), (1, x))
        x_lead = r.combine((1, new_x), (-1, x), (1, state["x_lead"]))
        new_state = {"x": new_x, "m": m, "v": v}
        for name, lead in (("v", v_lead), ("x", x_lead)):
            q = r.compress(lead)
            new_state[f"{name}_lead"] = r.combine((1, lead), (-1, q))
            new_state[f"{name}_pull"] = r.combine((1, state[f"{name}_pull"]), (1, r.differences(q)))
        return new_state | buffer.state
