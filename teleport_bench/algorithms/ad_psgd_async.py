"""AD-PSGD on the machines of a network, where no node waits for the gradients of another."""

from typing import Annotated, Literal

from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.core.absent import Absent
from teleport_bench.core.registry import ALGORITHMS


@ALGORITHMS.register("ad_psgd_async")
class AsynchronousADPSGD(Algorithm):
    """AD-PSGD on the run's machines: after each gradient, a node averages with a random neighbour.

        g_i       = grad F_i(z_i)        at the model that node i read when it began
        z_i       = x_i - eta g_i        peers have changed x_i meanwhile
        x_i, x_j <- (z_i + x_j) / 2      while node i computes its next gradient

    Node j is drawn uniformly among the neighbours, so the weights of the graph have no effect. An
    average is atomic. The paper avoids deadlocks with a bipartite graph of active and passive
    nodes, and we give these roles on any graph: only active nodes begin an exchange, and passive
    ones answer it while they compute. With `exchange = "locked"`, every node begins exchanges, each
    of which locks both nodes for a round trip. That is much slower on long links.

    Fast nodes make more updates. If the nodes' data differ, theirs therefore count more.

    Source: Lian, Zhang, Zhang and Liu 2018, "Asynchronous decentralized parallel stochastic
    gradient descent", https://arxiv.org/abs/1710.06952. The order of step and average, and their
    overlap with the next gradient, are as in the implementation of Assran et al. 2019,
    https://github.com/facebookresearch/stochastic_gradient_push. There, an active node exchanges
    without pause, and here once for each gradient.

    Args:
        exchange: Whether two nodes are "locked" while they average, or do so in the "background".
    """

    label = "AD-PSGD, asynchronous"
    asynchronous = "pairs"  # the result of r.mix also replaces the model of the peer
    optimizers = True  # each node keeps its optimiser's state
    needs_static_graph = True  # there are no common rounds in which links could change
    supports_outages = False  # asynchronous runs do not simulate them
    supports_message_faults = False  # an average is atomic
    search_space = {"exchange": ["background"]}

    def __init__(
        self,
        *,
        exchange: Annotated[Literal["locked", "background"], Absent("locked")] = "background",
    ) -> None:
        if exchange == "background":
            vars(self)["asynchronous"] = exchange

    def start(self, x: Tensor, *, momentum: bool) -> State:
        return super().start(x, momentum=momentum) | {"z": x}

    def step(self, state: State, r: Round) -> State:
        z = r.sgd_step(state["x"], r.gradient(state["z"]), state.get("momentum"))
        return state | {"x": r.mix(z), "z": z}
