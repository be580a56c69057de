"""Decentralized SGD whose messages are rounded to a few bits."""

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.compressors.usual import PRECISE_COMPRESSORS
from teleport_bench.core.registry import ALGORITHMS, COMPRESSORS


@ALGORITHMS.register("dsgd_compressed")
class DSGDCompressed(Algorithm):
    """D-SGD that sends its models in a few bits, without error feedback.

        y_i  = x_i - eta grad F_i(x_i)
        x_i <- y_i + sum_j W_ij (C(y_j) - C(y_i))

    This is the simplest way to save bytes, and so the baseline of every method that compresses. W
    is doubly stochastic, so the error of C cancels in the mean over the models. It keeps them apart
    by an amount that does not shrink with the learning rate, so C should be precise: for 8 bits,
    set `compressor = { name = "qsgd", bits = 8 }`. A momentum buffer stays at its node.

    Source: this baseline is ours, with the gossip of differences in Koloskova, Stich and Jaggi
    2019, https://arxiv.org/abs/1902.00340.

    Args:
        compressor: The compressor C. Without error feedback it should be unbiased, as `qsgd` is.
    """

    label = "D-SGD, compressed"
    optimizers = True  # the gradient goes through sgd_step once
    needs_doubly_stochastic = True  # the compression errors must cancel in the mean
    supports_outages = False  # the gossip is of the compressed models, not of the step's result
    # the compression errors only cancel if every message arrives unchanged
    supports_message_faults = False
    search_space = {"compressor": PRECISE_COMPRESSORS}

    def __init__(
        self,
        *,
        compressor: COMPRESSORS.field() = "qsgd",  # type: ignore[valid-type]
    ) -> None:
        self.compressor = COMPRESSORS.build(compressor)

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        y = r.sgd_step(x, r.gradient(x), state.get("momentum"))
        c = r.compress(y)
        return state | {"x": r.combine((1, y), (1, r.mix(c)), (-1, c))}
