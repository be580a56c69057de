"""DeMo: decoupled momentum, of which nodes only share the strongest frequencies."""

from typing import Annotated

import torch
from pydantic import Field, PositiveInt
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.algorithms.node_momentum import (
    NodeMomentum,
    start_buffer,
    through_buffer,
)
from teleport_bench.algorithms.row_functions import by_row
from teleport_bench.compressors.cosines import (
    MAX_SIDE,
    StrongestFrequencies,
    signs_of_mean,
    to_frequencies,
    with_room_for_marks,
    without_marks,
)
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.core.spaces import Range


@ALGORITHMS.register("demo")
class DeMo(Algorithm):
    """DeMo: nodes share the strongest frequencies of their momenta, and step along the sign.

        m_i <- beta m_i + eta grad F_i(x)
        q_i  = the k largest entries of each chunk of DCT(m_i)      sent to all nodes
        m_i <- m_i - IDCT(q_i)
        q    = for each frequency, the mean of q_i over the nodes that have sent it
        x   <- x - eta (sign(IDCT(q)) + lambda x)                   the same x at every node

    DCT is the cosine transform of each chunk of a layer, and lambda is the run's `weight_decay`.
    Every parameter moves by eta in a round, so the method needs learning rates like those of AdamW,
    and a schedule that lowers them. The equations and defaults are those of the authors' code,
    where the messages are an all-gather too. Indices of 16 bits are our choice, and so is treating
    a convolution as a matrix with a row for each output channel.

    Source: Peng, Quesnelle and Kingma 2024, "DeMo: Decoupled momentum optimization",
    https://arxiv.org/abs/2411.19870.

    Args:
        decay: The decay rate beta of the momentum.
        chunk: The longest side of a chunk. Each side is the largest divisor of the layer's that
            does not exceed it.
        keep: The number k of frequencies of each chunk that are sent.
    """

    label = "DeMo"
    optimizers = False  # it has an optimiser of its own
    graph = "complete"  # the indices differ, so every node needs the message of every other
    momentum = nesterov = through_buffer()  # besides its own, set by decay
    needs_common_start = True  # only momenta are shared, never the models
    supports_outages = False  # a node that misses a step never catches up
    supports_message_faults = False  # nor does one that takes another step than the rest
    search_space = {
        "decay": [0.9, 0.99, 0.999],
        "keep": Range(1, 64, log=True, integer=True),
        "chunk": [16, 32, 64, 128],
        "ending": ["none"],
    }
    lr_scale = 0.02  # every parameter moves by the step size

    def __init__(
        self,
        *,
        decay: Annotated[float, Field(ge=0, lt=1)] = 0.999,
        chunk: Annotated[int, Field(gt=0, le=MAX_SIDE)] = 64,
        keep: PositiveInt = 32,
    ) -> None:
        self.beta = decay
        self.chunk = chunk
        self.compressor = StrongestFrequencies(chunk, keep)

    def start(self, x: Tensor, *, momentum: bool) -> State:
        return {"x": x, "m": torch.zeros_like(x)} | start_buffer(self, x, momentum=momentum)

    def step(self, state: State, r: Round) -> State:
        buffer = NodeMomentum(self, state, r)
        x = state["x"]
        chunks = {"layers": r.layers, "side": self.chunk}
        # The transform is linear, so the momentum is kept as frequencies and never turned back.
        grad = by_row(r, to_frequencies, buffer.direction(r.gradient(x)), **chunks)
        m = r.combine((self.beta, state["m"]), (r.lr, grad))
        del grad  # frees its buffer
        message = r.compress(by_row(r, with_room_for_marks, m))
        m = r.combine((1, m), (-1, by_row(r, without_marks, message)))
        direction = by_row(r, signs_of_mean, r.mix(message), **chunks)
        x = r.combine((1, x), (-r.lr, r.decayed(direction, x)))
        return {"x": x, "m": m} | buffer.state
