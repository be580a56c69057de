"""AD-PSGD: asynchronous decentralized SGD, on a simulated clock."""

from __future__ import annotations

import functools
import math
from typing import Annotated

import numpy as np
from numpy.typing import NDArray
from pydantic import Field
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.algorithms.node_momentum import (
    NodeMomentum,
    start_buffer,
    through_buffer,
)
from teleport_bench.core.registry import ALGORITHMS, Choice
from teleport_bench.core.seeds import BLOCK, generator
from teleport_bench.topologies import AnyTopology, RandomTopology
from teleport_bench.topologies.rounds import Block, block_of_entries

Finishes = NDArray[np.bool_]


@ALGORITHMS.register("ad_psgd")
class ADPSGD(Algorithm):
    """AD-PSGD: each node works at its own pace, and averages with one random peer after a gradient.

        x_i, x_j <- (x_i + x_j) / 2      i has finished in this round, j is its peer
        x_i      <- x_i - eta g_i        g_i = grad F_i(z_i), z_i = x_i when i began this gradient
        z_i      <- x_i

    Peers may change x_i while node i computes, so g_i is stale. Weight decay is also computed at
    z_i. The topology `random_pairs` draws the peers, and a pair sends nothing if neither node has
    finished.

    The model of time is our assumption, not the paper's. Most nodes compute one gradient in each
    round. The others are slow, and nobody waits for them. Its rounds would still wait for the slow
    machines and `stragglers` of a network, so these are refused: use `ad_psgd_async` on them.

    Source: Lian, Zhang, Zhang and Liu 2018, "Asynchronous decentralized parallel stochastic
    gradient descent", https://arxiv.org/abs/1710.06952.

    Args:
        slow: The fraction of nodes that are slow. They are drawn from the run's seed.
        slow_by: The number of rounds that a slow node needs for one gradient.
    """

    label = "AD-PSGD"
    optimizers = False  # the moments of idle nodes would change
    graph = "random_pairs"  # a node averages with one random peer
    momentum = nesterov = through_buffer()  # the update above has no momentum
    supports_outages = False  # the state has z, and the gossip comes before the step
    search_space = {"slow": [0.0]}  # slow nodes belong to the network, which is the same for all

    def __init__(
        self,
        *,
        slow: Annotated[float, Field(ge=0, le=1)] = 0.25,
        slow_by: Annotated[int, Field(ge=1, le=64)] = 4,
    ) -> None:
        self.slow = slow
        self.slow_by = slow_by

    def finishes(self, n_nodes: int, seed: int) -> Finishes:
        return _draw_finishes(n_nodes, seed, round(self.slow * n_nodes), self.slow_by)

    def graphs(self, choice: Choice, n_tokens: int, seed: int) -> AnyTopology:
        pairs = super().graphs(choice, n_tokens, seed)
        return _without_idle_pairs(pairs, self.slow, self.slow_by, seed) if n_tokens > 1 else pairs

    def start(self, x: Tensor, *, momentum: bool) -> State:
        return {"x": x, "z": x} | start_buffer(self, x, momentum=momentum)

    def step(self, state: State, r: Round) -> State:
        buffer = NodeMomentum(self, state, r)
        z = state["z"]
        x = r.combine((1, r.mix(state["x"])), (-r.lr, buffer.gradient(z)))
        # z <- z + eta (x - z) / eta. That is x at a node that has finished its gradient. At all
        # other nodes eta is 0, and 1 / eta counts as 0 too, so z does not change.
        velocity = r.combine((1 / r.lr, x), (-1 / r.lr, z))
        return {"x": x, "z": r.combine((1, z), (r.lr, velocity))} | buffer.state


@functools.lru_cache(maxsize=64)
def _draw_finishes(n: int, seed: int, n_slow: int, slow_by: int) -> Finishes:
    """Draw which nodes are slow, and return whether each node finishes in each round.

    The result has the shape (period, n), and repeats after that period.
    """
    random = generator(seed, "ad_psgd", nodes=n)
    duration = np.ones(n, dtype=np.int64)
    duration[random.permutation(n)[:n_slow]] = slow_by
    rounds = np.arange(math.lcm(BLOCK, slow_by))[:, None] + random.integers(64, size=n)
    finishes: Finishes = rounds % duration == 0
    return finishes


@functools.lru_cache(maxsize=64)
def _without_idle_pairs(
    pairs: RandomTopology, slow: float, slow_by: int, seed: int
) -> RandomTopology:
    """Remove the pairs in which neither node has finished."""
    n = pairs.size
    finishes = _draw_finishes(n, seed, round(slow * n), slow_by)

    def draw(number: int) -> Block:
        block = pairs.draw(number)
        rounds = np.arange(BLOCK)[:, None]
        is_entry = block.is_entry
        rows = block.rows
        senders = np.where(is_entry, block.indices, 0)
        sender_finished = finishes[(number * BLOCK + rounds) % len(finishes), senders]
        receiver = rounds * n + rows  # one number for each round and row
        n_finished = np.bincount(receiver[is_entry], sender_finished[is_entry], minlength=BLOCK * n)
        averages = is_entry & n_finished.astype(bool)[np.where(is_entry, receiver, 0)]
        keep = averages | (is_entry & (rows == block.indices))
        degrees = np.bincount(receiver[keep], minlength=BLOCK * n).reshape(BLOCK, n)
        return block_of_entries(
            keep, degrees, block.indices, np.where(averages, block.weights, 1.0)
        )

    return RandomTopology(n, pairs.max_entries, draw)
