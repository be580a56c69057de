"""An all-reduce among the sampled nodes, whose messages are rounded to a few bits."""

from teleport_bench.algorithms.base import LocalSteps, Round, State
from teleport_bench.algorithms.sampled_allreduce import SampledAllReduce, train_in_passing
from teleport_bench.compressors.usual import PRECISE_COMPRESSORS
from teleport_bench.core.registry import ALGORITHMS, COMPRESSORS


@ALGORITHMS.register("sampled_allreduce_compressed")
class SampledAllReduceCompressed(SampledAllReduce):
    """Sampled all-reduce of compressed steps; a model that moves to a new node is sent whole.

        x_a <- x, from the a-th node of the last round    for k = active distinct nodes
        y_a  = x_a after E steps, each on a fresh batch
        x   <- x + (1/k) sum_a C(y_a - x)                 by an all-reduce of these k

    It is the baseline for `teleportation_compressed`. There is no error feedback, since a node
    is rarely drawn again. Without compression (`top_k` with share = 1) the method is
    `sampled_allreduce`. A momentum buffer travels whole with its model.

    Source: this baseline is ours.

    Args:
        local_steps: The number E of steps that a node takes in a round.
        compressor: The compressor C. Without error feedback it should be unbiased, as `qsgd` is.
    """

    label = "Sampled all-reduce, compressed"
    search_space = {"compressor": PRECISE_COMPRESSORS}

    def __init__(
        self,
        *,
        local_steps: LocalSteps = 1,
        compressor: COMPRESSORS.field() = "qsgd",  # type: ignore[valid-type]
    ) -> None:
        super().__init__(local_steps=local_steps)
        self.compressor = COMPRESSORS.build(compressor)

    def step(self, state: State, r: Round) -> State:
        state = r.fetch(state)
        x = state["x"]
        y = train_in_passing(x, state.get("momentum"), r, self.local_steps)
        movement = r.compress(r.combine((1, y), (-1, x)))
        return state | {"x": r.combine((1, x), (1, r.mix(movement)))}
