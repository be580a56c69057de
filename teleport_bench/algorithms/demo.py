"""DeMo: decoupled momentum, of which nodes only share the strongest frequencies."""

from typing import Annotated

import numpy as np
import torch
from pydantic import Field, PositiveInt
from torch import Tensor
from torch.overrides import wrap_torch_function

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.algorithms.node_momentum import (
    NodeMomentum,
    start_buffer,
    through_buffer,
)
from teleport_bench.compressors.cosines import (
    MAX_SIDE,
    StrongestFrequencies,
    from_frequencies,
    to_frequencies,
)
from teleport_bench.core.layers import Layers
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.core.spaces import Added, Range, Widened


@ALGORITHMS.register("demo")
class DeMo(Algorithm):
    """DeMo: nodes share the strongest frequencies of their momenta, and step along the sign.

        m_i <- beta m_i + eta grad F_i(x)
        q_i  = the k largest entries of each chunk of DCT(m_i)      sent to all nodes
        m_i <- m_i - IDCT(q_i)
        q    = for each frequency, the mean of q_i over the nodes that have sent it
        x   <- x - eta (sign(IDCT(q)) + lambda x)                   the same x at every node

    DCT is the cosine transform of each chunk of a layer, and lambda is the run's `weight_decay`.
    Every parameter moves by eta in a round, so the method needs step sizes like those of AdamW, and
    a schedule that lowers them. The equations and defaults are those of the authors' code, where
    the messages are an all-gather too. Indices of 16 bits are our choice, and so is treating a
    convolution as a matrix with a row for each output channel.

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
    search_space = Widened(
        {
            "decay": [0.9, 0.99, 0.999],
            "keep": Range(1, 64, log=True, integer=True),
            "chunk": Added([16, 32, 64, 128]),
            "ending": ["none"],
        }
    )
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
        # The transform is linear, so the momentum is kept as frequencies and never turned back.
        grad = to_frequencies(buffer.direction(r.gradient(x)), r.layers, self.chunk)
        m = r.combine((self.beta, state["m"]), (r.lr, grad))
        # the second half of a message marks the frequencies that it has
        message = r.compress(torch.cat([m, m], 1))
        own, _ = message.chunk(2, 1)
        direction = _direction(r.mix(message), r.layers, self.chunk)
        x = r.combine((1, x), (-r.lr, r.decayed(direction, x)))
        return {"x": x, "m": m - own} | buffer.state


# It counts as one operation of torch, since the values that it reads decide no call of r.
@wrap_torch_function(lambda received, *_: (received,))
def _direction(received: Tensor, layers: Layers, side: int) -> Tensor:
    """Turn the mean of the messages, (models, 2 parameters), into the signs of a step."""
    copies: Tensor | slice = slice(None)
    if received.is_cpu:  # a CUDA graph needs fixed shapes
        # All nodes of a run have received the same, which only has to be transformed once.
        values = received.numpy()  # `torch.unique_consecutive` is several times slower
        is_new = torch.from_numpy(np.append(True, (values[1:] != values[:-1]).any(1)))
        received, copies = received[is_new], is_new.cumsum(0) - 1
    mean, share_of_senders = received.chunk(2, 1)
    q = torch.where(share_of_senders > 0, mean / share_of_senders, 0)
    direction = from_frequencies(q, layers, side)
    # sign turns NaN into 0, which would hide that a run has diverged
    return torch.where(direction.isnan(), direction, direction.sign())[copies]
