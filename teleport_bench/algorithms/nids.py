"""NIDS: an exact method whose learning rate does not depend on the graph."""

from pydantic import PositiveFloat

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.algorithms.node_momentum import (
    NodeMomentum,
    through_buffer,
)
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.core.spaces import Range


@ALGORITHMS.register("nids")
class NIDS(Algorithm):
    """NIDS: like EXTRA, but gradients are mixed too, so one learning rate suits every graph.

        x <- x - eta g                                    in round 0, without a gossip
        x <- V (2 x - x_old - eta g + eta_old g_old)      in later rounds; V = I + gamma (W - I)

    With exact gradients and L-smooth convex objectives, all nodes converge to the minimum for any
    data and any eta < 2 / L. With gamma = 1/2 the method is `exact_diffusion`, except for round 0.
    The code keeps a correction c, as `d2` does. The paper's proximal step, and its different
    learning rates at different nodes, are not implemented.

    Source: Li, Shi and Yan 2019, "A decentralized proximal-gradient method with network independent
    step-sizes and separated convergence rates", https://arxiv.org/abs/1704.07807.

    Args:
        consensus_lr: The factor gamma on the gossip, which is c times eta in the paper. 1/2 works
            on every graph. The authors also use 1 / (1 - the smallest eigenvalue of W).
    """

    label = "NIDS"
    optimizers = False  # the correction is derived for steps that are linear in the gradient
    momentum = nesterov = through_buffer()  # the update above has no momentum
    supports_outages = False  # the state has the correction c
    exact = True  # at the minimum, c_i cancels the local gradient of node i
    needs_doubly_stochastic = True  # the corrections must sum to 0
    supports_message_faults = False  # one lost message would change that sum for good
    needs_symmetric = True  # complex eigenvalues of W can make it diverge at any step size
    needs_static_graph = True  # the update subtracts the gossip of the last round, with the same W
    search_space = {"consensus_lr": Range(0.25, 1)}
    tb_simpler = "exact_diffusion"

    def __init__(self, *, consensus_lr: PositiveFloat = 0.5) -> None:
        self.gamma = consensus_lr

    def step(self, state: State, r: Round) -> State:
        buffer = NodeMomentum(self, state, r)
        x = state["x"]
        g = buffer.gradient(x)
        if "c" not in state:  # round 0
            return {"x": r.combine((1, x), (-r.lr, g)), "c": r.combine((0, x))} | buffer.state
        c = state["c"]
        y = r.combine((1, c), (-r.lr, g), (1, x))
        d = r.differences(y)
        x = r.combine((1, y), (self.gamma, d))
        return {"x": x, "c": r.combine((1, c), (self.gamma, d))} | buffer.state
