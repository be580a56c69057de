"""All-reduce SGD."""

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.core.registry import ALGORITHMS


@ALGORITHMS.register("allreduce")
class AllReduce(Algorithm):
    """All-reduce SGD: x <- x - eta (1/n) sum_i grad F_i(x), the same x at every node.

    Parallel SGD with n batches, the centralized baseline of decentralized methods. Momentum
    accumulates the mean gradient. With SGD, the iterates are those of D-SGD on the complete graph,
    up to rounding. The gradients are averaged, not the models: the rounding error of an average of
    models grows with n, and would act like a gradient of that size divided by eta.

    Messages are counted as in a ring all-reduce: 2 (n-1)/n of a vector for each node and round; see
    `analysis.traffic.sent`.
    """

    label = "All-reduce SGD"
    graph = "complete"
    communication = "all_reduce"
    exact = optimizers = True

    def step(self, state: State, r: Round) -> State:
        x = r.fetch(state["x"])
        mean_gradient = r.mix(r.gradient(x))
        return state | {"x": r.sgd_step(x, mean_gradient, state.get("momentum"))}
