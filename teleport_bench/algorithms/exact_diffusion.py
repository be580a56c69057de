"""Exact diffusion: a correction for heterogeneous data that works with every symmetric W."""

import functools

from teleport_bench.algorithms.d2 import D2
from teleport_bench.core.registry import ALGORITHMS, Choice
from teleport_bench.topologies import AnyTopology, RandomTopology
from teleport_bench.topologies.means import Mean, static_mean
from teleport_bench.topologies.rounds import (
    Block,
    block_of_matrices,
    static,
    transform_blocks,
    with_diagonal,
)


@ALGORITHMS.register("exact_diffusion")
class ExactDiffusion(D2):
    """Exact diffusion: D^2 with (W + I)/2, which has no negative eigenvalues.

        psi = x - eta g                        adapt
        x  <- (W + I)/2 (psi + x - psi_old)    correct and combine; psi_old = x in round 0

    With exact gradients all nodes converge to the minimum for any data, with every symmetric W that
    is the same in every round. The price is that it converges as if the graph had half its spectral
    gap.

    Source: Yuan, Ying, Zhao and Sayed 2019, "Exact diffusion for distributed optimization and
    learning, Part I", https://arxiv.org/abs/1702.05122.
    """

    label = "Exact diffusion"

    def graphs(self, choice: Choice, n_tokens: int, seed: int) -> AnyTopology:
        return _make_lazy(super().graphs(choice, n_tokens, seed))


@functools.lru_cache(maxsize=256)
def _make_lazy(graphs: AnyTopology) -> AnyTopology:
    """Replace every W^(t) by (W^(t) + I)/2."""

    def average_with_identity(block: Block, _: int = 0) -> Block:
        weights = block.weights / 2
        weights[block.is_entry & (block.rows == block.indices)] += 0.5
        return block._replace(weights=weights)

    if isinstance(graphs, RandomTopology):
        return transform_blocks(graphs, average_with_identity)
    if W := static_mean(graphs):
        return static(Mean(graphs.size, pull=W.pull / 2))
    return average_with_identity(with_diagonal(block_of_matrices(graphs.mixings))).repeated()
