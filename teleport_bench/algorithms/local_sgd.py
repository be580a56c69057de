"""Local SGD."""

from teleport_bench.algorithms.base import Algorithm, LocalSteps, Round, State
from teleport_bench.core.registry import ALGORITHMS


@ALGORITHMS.register("local_sgd")
class LocalSGD(Algorithm):
    """Local SGD: H SGD steps at every node between two gossips, on any topology.

      x_i <- x_i - eta grad F_i(x_i)     H = local_steps times, each on a fresh batch
      x_i <- sum_j W_ij x_j

    With momentum the buffer stays at its node and is not mixed. One local step is D-SGD; on the
    complete graph it is the usual local SGD. Source: Stich 2019; any topology: Koloskova et al.
    2020.

    For shards of several sizes, a node multiplies its movement in the H steps by its weight w_i
    before the gossip. On the complete graph, that gives the weighted mean of the models.
    """

    label = "Local SGD"
    optimizers = True

    def __init__(self, *, local_steps: LocalSteps = 4) -> None:
        self.local_steps = local_steps

    def step(self, state: State, r: Round) -> State:
        return state | {"x": self.descend(r.fetch(state["x"]), state.get("momentum"), r)}
