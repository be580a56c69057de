"""ProxSkip: corrected local steps, and communication in randomly chosen rounds."""

import functools
from typing import Annotated

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import Field
from torch import Tensor

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.algorithms.node_momentum import (
    NodeMomentum,
    start_buffer,
    through_buffer,
)
from teleport_bench.core.registry import ALGORITHMS, TOPOLOGIES, Choice
from teleport_bench.core.seeds import BLOCK, generator
from teleport_bench.core.spaces import Range
from teleport_bench.topologies import AnyTopology, RandomTopology
from teleport_bench.topologies.means import Mean, occasional_means
from teleport_bench.topologies.rounds import Block, block_of_entries, transform_blocks

Fraction = Annotated[float, Field(gt=0, le=1)]


@ALGORITHMS.register("proxskip")
class ProxSkip(Algorithm):
    """ProxSkip: local steps with a control variate h, and a gossip with probability p.

        y_i  = x_i - eta (g_i - h_i)
        x_i <- y_i + gamma sum_j W_ij (y_j - y_i)      with probability p, otherwise y_i
        h_i <- h_i + (p / eta) (x_i - y_i)             h = 0 in round 0

    A round is one gradient step. One coin for all nodes, drawn from the run's seed, decides whether
    it communicates, so compare with other methods by `bytes_total`. With exact gradients all nodes
    converge to the minimum for any data.

    With `topology = "complete"` this is the paper's Scaffnew, for which it recommends eta = 1 / L
    and p = sqrt(mu / L). On other graphs a gossip takes the place of the average, and p = 1 gives
    `exact_diffusion`. That case has not been compared with the paper's equations or with code of
    its authors. Other proximal operators than averaging are not implemented.

    Source: Mishchenko, Malinovsky, Stich and Richtarik 2022, "ProxSkip: Yes! Local gradient steps
    provably lead to communication acceleration! Finally!", https://arxiv.org/abs/2202.09357.

    Args:
        probability: The probability p that a round communicates. On average, nodes take 1 / p steps
            for each gossip.
        consensus_lr: The factor gamma on the gossip. I + gamma (W - I) should have no negative
            eigenvalue, so the default is 1 on the topology "complete", and 1/2 on all others.
    """

    label = "ProxSkip"
    optimizers = False  # the correction is derived for steps that are linear in the gradient
    momentum = nesterov = through_buffer()  # the update above has no momentum
    supports_outages = False  # the state has the control variate h
    exact = True  # at the minimum, h_i is the local gradient of node i
    needs_doubly_stochastic = True  # the control variates must sum to 0
    supports_message_faults = False  # one lost message would change that sum for good
    needs_symmetric = True  # complex eigenvalues of W can make it diverge at any step size
    needs_static_graph = True  # all rounds that communicate use the same W
    search_space = {
        "probability": Range(0.02, 1, log=True, off=1),
        "consensus_lr": [0.25, 0.5, 0.75, 1.0],
    }

    def __init__(
        self, *, probability: Fraction = 0.25, consensus_lr: Fraction | None = None
    ) -> None:
        self.probability = probability
        self.gamma = consensus_lr

    def graphs(self, choice: Choice, n_tokens: int, seed: int) -> AnyTopology:
        gamma = self.gamma or (1.0 if TOPOLOGIES.built_in_name(choice) == "complete" else 0.5)
        return _skip_rounds(super().graphs(choice, n_tokens, seed), self.probability, gamma, seed)

    def start(self, x: Tensor, *, momentum: bool) -> State:
        return {"x": x, "h": torch.zeros_like(x)} | start_buffer(self, x, momentum=momentum)

    def step(self, state: State, r: Round) -> State:
        buffer = NodeMomentum(self, state, r)
        x = state["x"]
        h = state["h"]
        y = r.combine((r.lr, h), (-r.lr, buffer.gradient(x)), (1, x))
        d = r.differences(y)  # zero in a round without communication, whose graph has no links
        h = r.combine((1, h), (self.probability / r.lr, d))
        return {"x": r.combine((1, y), (1, d)), "h": h} | buffer.state


@functools.lru_cache(maxsize=64)
def _skip_rounds(
    graphs: AnyTopology, probability: float, gamma: float, seed: int
) -> RandomTopology:
    """Return matrices that are I + gamma (W - I) with this probability, and I otherwise."""
    n = graphs.size

    def coins(number: int) -> NDArray[np.bool_]:
        return generator(seed, "proxskip", block=number).random((BLOCK, 1)) < probability

    if isinstance(graphs.mixing(0), Mean):
        return occasional_means(n, gamma, coins)

    def flip_coins(block: Block, number: int) -> Block:
        communicates = coins(number)
        is_diagonal = block.is_entry & (block.rows == block.indices)
        weights = np.where(communicates, gamma * block.weights + (1 - gamma) * is_diagonal, 1.0)
        keep = is_diagonal | (block.is_entry & communicates)
        degrees = np.where(communicates, np.diff(block.indptr), np.ones(n, dtype=np.int64))
        return block_of_entries(keep, degrees, block.indices, weights)

    return transform_blocks(graphs, flip_coins)
