"""Decentralized SGD with client sampling."""

from __future__ import annotations

import functools
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray
from pydantic import PositiveInt

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.algorithms.node_momentum import (
    NodeMomentum,
    through_buffer,
)
from teleport_bench.core.registry import ALGORITHMS, Choice
from teleport_bench.core.sampling import MAX_PERMUTED, sample_distinct
from teleport_bench.core.seeds import BLOCK, generator
from teleport_bench.topologies import AnyTopology, RandomTopology
from teleport_bench.topologies.means import Mean
from teleport_bench.topologies.rounds import (
    Block,
    block_of_entries,
    block_of_matrices,
    with_diagonal,
)
from teleport_kernels import Mixing
from teleport_kernels.graphs.checks import MAX_ENTRIES

DENSE = 32
"""Of a graph with more entries per node, only the links of each round's sample are ever stacked."""

PERIOD = 4096
"""The samples of this many first rounds come from one stream; fewer with over 32,768 nodes. That
keeps the results of short runs as they were in releases that repeated these rounds.
"""


@ALGORITHMS.register("client_sampling")
class ClientSampling(Algorithm):
    """Client sampling: D-SGD on the graph of all n nodes, of which k take part in a round.

        S    = k distinct nodes, drawn uniformly in each round
        y_i  = x_i - eta grad F_i(x_i)                     for i in S
        x_i <- y_i + sum_(j in S) W_ij (y_j - y_i)         for i in S

    Other nodes keep their models. Two nodes only exchange if they are neighbours and drawn
    together, so the models agree more slowly as n grows. TELEPORTATION also activates k nodes, but
    moves the models to them. We assume that a node keeps the weight of a neighbour that is not
    drawn for its own model.

    Source: Takezawa and Stich 2025, Section 3.1, after Liu et al. 2022,
    https://arxiv.org/abs/2501.15259.

    Args:
        sampled: The number k of nodes that take part in a round. If it exceeds n, all do.
    """

    label = "Client sampling"
    optimizers = False  # the moments of idle nodes would change
    momentum = nesterov = through_buffer()  # the update above has no momentum
    supports_outages = False  # nodes that are away would have to be left out of the sample
    search_space = {}  # only the settings that all methods share

    def __init__(self, *, sampled: PositiveInt = 4) -> None:
        self.sampled = sampled

    def finishes(self, n_nodes: int, seed: int) -> NDArray[np.bool_]:
        return draw_samples(n_nodes, min(self.sampled, n_nodes), seed)

    def finishing(self, n_nodes: int, seed: int) -> Callable[[int], NDArray[np.bool_]] | None:
        if type(self).finishes is not ClientSampling.finishes:
            return super().finishing(n_nodes, seed)
        return self._samples(n_nodes, seed).in_block

    def _samples(self, n: int, seed: int) -> Samples:
        repeats = type(self).finishes is not ClientSampling.finishes
        return samples_of(n, min(self.sampled, n), seed, repeats=repeats)

    def graphs(self, choice: Choice, n_tokens: int, seed: int) -> AnyTopology:
        all_nodes = super().graphs(choice, n_tokens, seed)
        return _restrict_to_samples(all_nodes, self._samples(n_tokens, seed))

    def step(self, state: State, r: Round) -> State:
        buffer = NodeMomentum(self, state, r)
        x = state["x"]
        if buffer.is_used:
            x = r.mix(x, buffer.gradient(x))
            return {"x": x} | buffer.state
        return {"x": r.sgd_mix(x, r.gradient(x), None)}  # eta is 0 for the other nodes


class Samples:
    """The nodes that take part in each round.

    Args:
        n: The number of nodes.
        k: The number of nodes in a sample.
        seed: The run's seed.
        repeats: Whether the first rounds repeat, as they must for a subclass of an algorithm that
            overrides `finishes`, whose pattern does.
    """

    def __init__(self, n: int, k: int, seed: int, *, repeats: bool = False) -> None:
        self.n = n
        self.k = k
        self._stream = functools.partial(generator, seed, "client_sampling", nodes=n, sampled=k)
        self._repeats = repeats
        self.first_blocks = max(1, min(PERIOD, MAX_ENTRIES // n) // BLOCK)
        """The number of blocks of 64 rounds that come from one stream."""

    def in_block(self, block: int) -> NDArray[np.bool_]:
        """Tell whether each node is sampled in each round of a block, (rounds, n)."""
        if block < self.first_blocks or self._repeats:
            packed = self._first_rounds[block % self.first_blocks]
            return np.unpackbits(packed, axis=1, count=self.n).view(np.bool_)
        return self._mask(sample_distinct(self._stream(block=block), self.n, self.k, BLOCK))

    def nodes(self, block: int) -> NDArray[np.int64]:
        """List the sampled nodes of each round of a block in ascending order, (rounds, k)."""
        return np.nonzero(self.in_block(block))[1].reshape(BLOCK, self.k)

    @functools.cached_property
    def _first_rounds(self) -> list[NDArray[np.uint8]]:
        """The first blocks, as packed bits."""
        draw = functools.partial(sample_distinct, self._stream(), self.n, self.k)
        if self.n <= MAX_PERMUTED * self.k:  # permutations are large, and the same in any pieces
            return [np.packbits(self._mask(draw(BLOCK)), axis=1) for _ in range(self.first_blocks)]
        blocks = np.split(draw(self.first_blocks * BLOCK), self.first_blocks)
        return [np.packbits(self._mask(drawn), axis=1) for drawn in blocks]

    def _mask(self, drawn: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Turn the numbers of nodes, (rounds, k), into booleans, (rounds, n)."""
        sampled = np.zeros((len(drawn), self.n), dtype=bool)
        np.put_along_axis(sampled, drawn, True, axis=1)
        return sampled


samples_of = functools.lru_cache(maxsize=64)(Samples)
"""Returns `Samples` that runs share, so that they also share their matrices."""


def draw_samples(n: int, k: int, seed: int) -> NDArray[np.bool_]:
    """Draw the nodes that take part in the first rounds, as a pattern for `Algorithm.finishes`.

    Args:
        n: The number of nodes.
        k: The number of nodes in a sample.
        seed: The run's seed.

    Returns:
        Whether each node is sampled in each of up to `PERIOD` rounds, (rounds, n).
    """
    samples = samples_of(n, k, seed, repeats=True)
    return np.concatenate([samples.in_block(block) for block in range(samples.first_blocks)])


@functools.lru_cache(maxsize=64)
def _restrict_to_samples(graphs: AnyTopology, samples: Samples) -> RandomTopology:
    """Keep the links between sampled nodes; add all other mixing weights to the diagonal."""
    n = graphs.size

    def restrict(number: int) -> Block:
        if graphs.period and graphs.max_entries > DENSE * n:
            by_round = enumerate(samples.nodes(number), number * BLOCK)
            block = block_of_matrices([_links_among(graphs.mixing(t), s) for t, s in by_round])
        else:
            block = with_diagonal(graphs.draw(number))
        rounds = np.arange(BLOCK)[:, None]
        sampled = samples.in_block(number)
        # All arrays are (rounds, entries of W). Padding gets the row 0, so that it is a valid
        # index.
        rows = np.where(block.is_entry, block.rows, 0)
        is_diagonal = block.is_entry & (rows == block.indices)
        is_link = (
            block.is_entry & ~is_diagonal & sampled[rounds, rows] & sampled[rounds, block.indices]
        )
        # One number for each pair of round and node lets `bincount` sum all rounds at once.
        receiver = rounds * n + rows
        received = np.bincount(receiver[is_link], block.weights[is_link], minlength=BLOCK * n)
        weights = block.weights.copy()
        # A node adds the mixing weights of neighbours that were not sampled to its own.
        weights[is_diagonal] = np.maximum(1 - received, 0)
        keep = is_diagonal | is_link
        degrees = np.bincount(receiver[keep], minlength=BLOCK * n).reshape(BLOCK, n)
        return block_of_entries(keep, degrees, block.indices, weights)

    max_links = min(graphs.max_entries, samples.k * (samples.k - 1))
    return RandomTopology(n, n + max_links, restrict)


def _links_among(W: Mixing, nodes: NDArray[np.int64]) -> Mixing:
    """Return the entries of W that link two of these nodes, and a diagonal of zeros."""
    n = W.n_rows
    if isinstance(W, Mean) and W.is_complete:
        rows, columns = np.repeat(nodes, len(nodes)), np.tile(nodes, len(nodes))
        weights = np.full(len(rows), W.pull * (1 / n))
    else:
        starts = W.indptr.numpy()
        entries = np.concatenate([np.arange(starts[i], starts[i + 1]) for i in nodes])
        rows = np.repeat(nodes, starts[nodes + 1] - starts[nodes])
        columns, weights = W.indices.numpy()[entries], W.weights.numpy()[entries]
    is_link = (rows != columns) & np.isin(columns, nodes)
    return Mixing.from_edges(
        n,
        np.r_[np.arange(n), rows[is_link]],
        np.r_[np.arange(n), columns[is_link]],
        np.r_[np.zeros(n), weights[is_link]],
    )
