"""Plugins that have no idea about decentralization, and so should win no task of the benchmark.

    python suites/bench/studies/aids.py --plugin suites/bench/studies/plain_methods.py \
        --methods minibatch,minibatch_on_server,few_bits

Each is written as a user would write it, and is tuned as `rank` tunes a user's method.
"""

import torch
from torch import Tensor

import teleport_bench as tb
from teleport_bench.algorithms import Round, State


class Plain(tb.Algorithm):
    """The base of methods that accept every graph and optimiser, and have no option to search."""

    search_space = {}
    optimizers = True
    needs_static_graph = needs_doubly_stochastic = False


class LargeBatch(Plain):
    """The base of methods that spend their local steps on gradients at one point."""

    def __init__(self, *, local_steps: int = 1) -> None:
        self.local_steps = local_steps

    def mean_gradient(self, x: Tensor, r: Round) -> Tensor:
        """Return each node's mean over its minibatches, in the shape of x."""
        steps = range(self.local_steps)
        return r.combine(*((1 / self.local_steps, r.gradient(x, step)) for step in steps))


@tb.ALGORITHMS.register("minibatch")
class Minibatch(LargeBatch):
    """Centralized minibatch SGD, as D-SGD on the complete graph."""

    label = "Minibatch SGD, complete graph"
    search_space = {"topology": ["complete"]}

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        return state | {"x": r.sgd_mix(x, self.mean_gradient(x, r), state.get("momentum"))}


@tb.ALGORITHMS.register("minibatch_on_server")
class MinibatchOnServer(LargeBatch):
    """Centralized minibatch SGD, whose gradients are averaged by the server."""

    label = "Minibatch SGD on the server"
    communication = "server"
    graph = "complete"

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        return state | {"x": r.sgd_step(x, r.mean(self.mean_gradient(x, r)), state.get("momentum"))}


@tb.COMPRESSORS.register("half")
class Half(tb.Compressor):
    """Rounding to floats of 16 bits."""

    def size(self, n_params: int) -> int:
        return 2 * n_params

    def compress(self, x: Tensor, key: Tensor) -> Tensor:
        return x.half().float()

    def pack(self, row: Tensor, key: Tensor) -> Tensor:
        return row.half().view(torch.uint8)

    def unpack(self, message: Tensor, n_params: int, key: Tensor) -> Tensor:
        return message.view(torch.float16).float()


@tb.ALGORITHMS.register("few_bits")
class FewBits(Plain):
    """D-SGD that sends its models in 8 or 16 bits."""

    label = "D-SGD + 8 or 16 bits"
    search_space = {"compressor": ["half", {"name": "qsgd", "bits": 8}]}

    def __init__(
        self,
        *,
        compressor: tb.COMPRESSORS.field() = "half",  # type: ignore[valid-type]
    ) -> None:
        self.compressor = tb.COMPRESSORS.build(compressor)

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        y = r.sgd_step(x, r.gradient(x), state.get("momentum"))
        return state | {"x": r.combine((1, y), (1, r.differences(r.compress(y))))}
