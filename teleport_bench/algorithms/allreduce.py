"""All-reduce SGD, the centralized baseline."""

from typing import Annotated

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.algorithms.global_mean import MeanBy, take_mean_by
from teleport_bench.core.absent import Absent
from teleport_bench.core.registry import ALGORITHMS


@ALGORITHMS.register("allreduce")
class AllReduce(Algorithm):
    """All-reduce SGD: every node steps along the mean of all gradients.

        x <- x - eta (1/n) sum_i grad F_i(x)      the same x at every node

    This is parallel SGD with n batches, the centralized baseline of decentralized methods. Momentum
    accumulates the mean gradient. With SGD, the iterates are those of D-SGD on the complete graph,
    up to rounding. The gradients are averaged, not the models: the rounding error of an average of
    models grows with n, and would act like a gradient of that size divided by eta.

    Messages are counted as in a ring all-reduce: each node sends 2 (n - 1) / n vectors in a round.

    Source: for the ring all-reduce, Patarasuk and Yuan 2009, "Bandwidth optimal all-reduce
    algorithms for clusters of workstations", https://doi.org/10.1016/j.jpdc.2008.09.002.

    Args:
        mean_by: Whether the mean comes from an "all_reduce" or from a "server".
    """

    label = "All-reduce SGD"
    graph = "complete"  # a mix on this graph is the mean over all nodes
    communication = "all_reduce"  # counted as a ring all-reduce, not as n (n - 1) messages
    exact = True  # every node follows the gradient of the global objective
    needs_common_start = True  # only gradients are averaged, never the models
    optimizers = True  # the mean gradient goes through sgd_step once
    search_space = {"ending": ["none"]}  # all nodes already have the same model

    def __init__(self, *, mean_by: Annotated[MeanBy, Absent("all_reduce")] = "all_reduce") -> None:
        take_mean_by(self, mean_by, default="all_reduce")

    def step(self, state: State, r: Round) -> State:
        x = r.fetch(state["x"])
        mean_gradient = r.mix(r.gradient(x))
        return state | {"x": r.sgd_step(x, mean_gradient, state.get("momentum"))}
