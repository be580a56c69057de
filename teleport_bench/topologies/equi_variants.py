"""The undirected static and the directed one-peer graph of the EquiTopo family.

The other two members of the family are `equi_static` and `equi_dyn`.
"""

from __future__ import annotations

import numpy as np
import torch
from pydantic import NonNegativeInt, PositiveInt
from torch import Tensor

from teleport_bench.core.registry import TOPOLOGIES
from teleport_bench.core.seeds import BLOCK, generator
from teleport_bench.topologies.random_graphs import equi_static
from teleport_bench.topologies.rounds import (
    AnyTopology,
    Block,
    Period,
    RandomTopology,
    Topology,
    check_size,
    static,
)
from teleport_kernels import Mixing


@TOPOLOGIES.register("u_equi_static")
def u_equi_static(
    n_nodes: int, *, shifts: PositiveInt | None = None, seed: NonNegativeInt | None = None
) -> Topology:
    """Undirected, random: node i is linked to i + a and i - a, for a few random shifts a.

    W = (D + D^T) / 2, where D is the matrix of `equi_static` with the same shifts. So a node has up
    to twice as many neighbours as there, and the spectral gap is at least as large.

    Source: U-EquiStatic of Song et al. 2022.

    Args:
        n_nodes: The number of nodes.
        shifts: The number M of shifts; ceil(log2 n) by default.
        seed: The seed of the graph. By default that of the run.
    """
    n = n_nodes
    directed = equi_static(n, degree=shifts, seed=seed).mixing(0)
    check_size(n, 2 * directed.nnz)
    rows = directed.rows.numpy()
    columns = directed.indices.numpy()
    # entry (i, j) is the number i n + j
    entries = np.concatenate([rows * n + columns, columns * n + rows])
    distinct, position = np.unique(entries, return_inverse=True)
    weights = np.bincount(position, np.tile(directed.weights.numpy() / 2, 2))
    return static(Mixing.from_edges(n, distinct // n, distinct % n, weights))


@TOPOLOGIES.register("od_equi_dyn")
def od_equi_dyn(
    n_nodes: int, *, period: Period | None = None, seed: NonNegativeInt | None = None
) -> AnyTopology:
    """Directed, one peer per round: node i receives from i + a, for a shift a drawn in each round.

    The shift is uniform in 1..n-1, and the same for all nodes. The peer has the weight w =
    (n-1)/(2n). W is doubly stochastic, and in expectation over the draw

        E ||W x - J x||^2 = (n-1)/(2n) ||x - J x||^2

    Source: OD-EquiDyn with eta = 1/2 and all n - 1 shifts, of Song et al. 2022. We derived the
    equality from the mean of the shifts' permutation matrices, (n J - I)/(n-1).

    Args:
        n_nodes: The number of nodes.
        period: Draw only this many rounds, and repeat them. A short period may not connect all
            nodes. By default every round is drawn afresh.
        seed: The seed of the shifts. By default that of the run.
    """
    n = n_nodes
    if n == 1:
        return static(Mixing.identity(1))
    check_size(n, 2 * n * (period or BLOCK))
    peer_weight = (n - 1) / (2 * n)

    def draw(block: int) -> Block:
        shifts = generator(seed or 0, "od_equi_dyn", nodes=n, block=block).integers(1, n, BLOCK)
        nodes = np.tile(np.arange(n), (BLOCK, 1))
        # Each row has two entries, the node itself and its peer, in ascending order as CSR needs.
        columns = np.sort(np.stack([nodes, (nodes + shifts[:, None]) % n], axis=2), axis=2)
        weights = np.where(columns == nodes[:, :, None], 1 - peer_weight, peer_weight)
        indptr = np.tile(2 * np.arange(n + 1), (BLOCK, 1))
        return Block(indptr, columns.reshape(BLOCK, -1), weights.reshape(BLOCK, -1))

    def moment() -> Tensor:
        """Return E[W^T W]."""
        off_diagonal = 2 * peer_weight * (1 - peer_weight)  # the sum over a row
        expectation = torch.full((n, n), off_diagonal / (n - 1), dtype=torch.float64)
        return expectation.fill_diagonal_(1 - off_diagonal)

    graphs = RandomTopology(n, 2 * n, draw, moment)
    return Topology([graphs.mixing(t) for t in range(period)]) if period else graphs
