"""Federated averaging without a server, by an all-reduce among the sampled nodes."""

from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, LocalSteps, Round, State, train_locally
from teleport_bench.core.registry import ALGORITHMS


@ALGORITHMS.register("sampled_allreduce")
class SampledAllReduce(Algorithm):
    """Sampled all-reduce: k drawn nodes step, average by an all-reduce, and hand the mean on.

        x_a <- x, from the a-th node of the last round    for k = active distinct nodes
        x_a <- x_a - eta grad F_a(x_a)                    E times, each on a fresh batch
        x   <- (1/k) sum_a x_a                            by an all-reduce of these k

    Its iterates are those of TELEPORTATION on the complete graph, and with equal weights and no
    momentum those of FedAvg. A round sends 2 (k - 1) vectors in the all-reduce, and k to the next
    nodes. Each node also hands on its momentum buffer, which takes k more. With one local step,
    that equals momentum on the mean gradient.

    Source: this baseline is ours. It replaces the server of McMahan et al. 2017,
    https://arxiv.org/abs/1602.05629.

    Args:
        local_steps: The number E of steps that a node takes in a round.
    """

    label = "Sampled all-reduce"
    optimizers = True  # the local steps are those of the run's optimiser
    partial_participation = True  # the run's `active` is the number of sampled nodes
    activation = "uniform"  # new nodes are drawn in each round
    graph = "complete"  # a mix on this graph is the mean over the sampled nodes
    communication = "all_reduce"  # counted as an all-reduce, not as k (k - 1) messages
    supports_outages = False  # an all-reduce cannot be fused with the next teleport
    search_space = {}  # only the settings that all methods share

    def __init__(self, *, local_steps: LocalSteps = 1) -> None:
        self.local_steps = local_steps

    def step(self, state: State, r: Round) -> State:
        state = r.fetch(state)
        return state | {"x": self.descend(state["x"], state.get("momentum"), r)}


def train_in_passing(x: Tensor, momentum: Tensor | None, r: Round, n_steps: int) -> Tensor:
    """Return travelling models after local steps, with the nodes' weights as in `descend`."""
    if r.uneven and momentum is None:
        return train_locally(x, None, r, n_steps)
    for h in range(n_steps):
        x = r.sgd_step(x, r.gradient(x, h), momentum)
    return x
