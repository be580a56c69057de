"""Federated averaging."""

from teleport_bench.algorithms.base import Algorithm, LocalSteps, Round, State
from teleport_bench.core.registry import ALGORITHMS


@ALGORITHMS.register("fedavg")
class FedAvg(Algorithm):
    """FedAvg: the server's model goes to k sampled nodes, which take E local steps; their mean.

      x_a <- x                           for k = active distinct nodes, drawn afresh each round
      x_a <- x_a - eta grad F_a(x_a)     E = local_steps times, each on a fresh batch
      x   <- sum_a w_a x_a / sum_a w_a   w_a = the weight of the node in the objective

    For shards of several sizes, w_a is by default the node's number of samples. There is no
    momentum, since nodes keep nothing between rounds. A round sends k vectors down and k up; see
    `analysis.traffic.sent`. With k = n and one step it is all-reduce SGD; with equal weights its
    iterates equal those of TELEPORTATION on the complete graph. Source: McMahan et al. 2017.
    """

    label = "FedAvg"
    partial = True
    activation = "uniform"
    graph = "complete"
    communication = "server"
    momentum = nesterov = False

    def __init__(self, *, local_steps: LocalSteps = 4) -> None:
        self.local_steps = local_steps

    def step(self, state: State, r: Round) -> State:
        return {"x": self.descend(r.fetch(state["x"]), None, r)}
