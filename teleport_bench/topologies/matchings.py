"""Random matchings, drawn anew in every round: of all nodes, or of the links of a graph."""

from __future__ import annotations

import functools
from typing import Annotated

import numpy as np
import torch
from pydantic import Field, NonNegativeInt
from torch import Tensor

from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import TOPOLOGIES
from teleport_bench.core.seeds import BLOCK, generator
from teleport_bench.topologies import topology, with_run_seed
from teleport_bench.topologies.rounds import (
    AnyTopology,
    Block,
    Floats,
    Ints,
    Period,
    RandomTopology,
    Topology,
    block_of_entries,
    check_size,
    static,
)
from teleport_kernels import Mixing

CUTS = 200
"""The largest number of iterations in which the probabilities of `matcha` are optimized."""

PRECISION = 1e-3
"""The optimization of `matcha`'s probabilities stops when the graph's algebraic connectivity is
within this fraction of its upper bound.
"""


@TOPOLOGIES.register("random_pairs")
def random_pairs(
    n_nodes: int, *, period: Period | None = None, seed: NonNegativeInt | None = None
) -> AnyTopology:
    """One random peer per round: all nodes are paired uniformly at random, and each pair averages.

    Two nodes meet with probability 1/(n-1). If n is odd, that is 1/n, and one node has no peer. W
    is symmetric, doubly stochastic and a projection, so E[W^T W] = E[W].

    Source: Boyd, Ghosh, Prabhakar and Shah 2006.

    Args:
        n_nodes: The number of nodes.
        period: Draw only this many rounds, and repeat them. By default every round is drawn afresh.
        seed: The seed of the pairings. By default that of the run.
    """
    n = n_nodes
    if n == 1:
        return static(Mixing.identity(1))
    check_size(n, 2 * n * (period or BLOCK))

    def draw(block: int) -> Block:
        """Draw the pairs of 64 rounds: shuffle the nodes, and pair consecutive ones."""
        partner = np.tile(np.arange(n), (BLOCK, 1))
        order = generator(seed or 0, "random_pairs", nodes=n, block=block).permuted(partner, axis=1)
        first = order[:, 0 : n - 1 : 2]
        second = order[:, 1:n:2]
        np.put_along_axis(partner, first, second, 1)
        np.put_along_axis(partner, second, first, 1)
        return _pair_matrices(partner, 0.5, 0.5)

    def moment() -> Tensor:
        """Return E[W^T W], which equals E[W] for these matrices."""
        # With an odd n one node is left out, as if it were paired with an extra node.
        meeting_probability = 1 / (n - 1 + n % 2)
        W = torch.full((n, n), meeting_probability / 2, dtype=torch.float64)
        return W.fill_diagonal_(1 - (n - 1) * meeting_probability / 2)

    graphs = RandomTopology(n, 2 * n, draw, moment)
    return Topology([graphs.mixing(t) for t in range(period)]) if period else graphs


@TOPOLOGIES.register("equi_dyn")
def equi_dyn(
    n_nodes: int, *, period: Period | None = None, seed: NonNegativeInt | None = None
) -> AnyTopology:
    """One random peer per round, undirected, with a consensus rate that does not depend on n.

    In a round W = I - w L, where L is the Laplacian of a matching and w = (n-1)/(2n). So W is
    symmetric and doubly stochastic. A shift a is drawn uniformly from 1..n-1, and a start node from
    all nodes. From there on, every unmatched node i is matched with i + a if that is unmatched too.
    The matching has at least n/3 edges, so in expectation over the draw

        E ||W x - J x||^2 <= (1 - 4/3 w (1-w) n/(n-1)) ||x - J x||^2 <= 2/3 ||x - J x||^2

    Source: OU-EquiDyn with eta = 1/2 of Song et al. 2022.

    Args:
        n_nodes: The number of nodes.
        period: Draw only this many rounds, and repeat them. A short period may not connect all
            nodes. By default every round is drawn afresh.
        seed: The seed of the matchings. By default that of the run.
    """
    n = n_nodes
    if n == 1:
        return static(Mixing.identity(1))
    check_size(n, 2 * n * (period or BLOCK))
    if period:
        draws = np.random.default_rng(seed or 0).integers([1, 0], n, size=(period, 2))
        return _matchings(n, draws).repeated()

    def draw(block: int) -> Block:
        random = generator(seed or 0, "equi_dyn", nodes=n, block=block)
        return _matchings(n, random.integers([1, 0], n, size=(BLOCK, 2)))

    def moment() -> Tensor:
        """Return E[W^T W] = I - 2 w (1-w) E[L].

        The start of a matching is uniform, so two nodes at distance d meet with probability 2/(n-1)
        edges(d)/n, where edges(d) is the size of the matching with shift d.
        """
        nodes = torch.arange(n)
        n_edges = [len(_match_by_shift(n, d, 0)[0]) for d in range(1, n)]
        meeting_probability = 2 * torch.tensor([0, *n_edges], dtype=torch.float64) / (n * (n - 1))
        link_factor = (n - 1) * (n + 1) / (2 * n * n)  # 2 w (1 - w)
        by_distance = link_factor * meeting_probability
        by_distance[0] = 1 - by_distance.sum()
        # The matrix is circulant: an entry depends only on the difference of its indices.
        return by_distance[(nodes[:, None] - nodes) % n]

    return RandomTopology(n, 2 * n, draw, moment)


def _matchings(n: int, draws: Ints) -> Block:
    """Build the mixing matrices of `equi_dyn` for several rounds.

    Args:
        n: The number of nodes.
        draws: Two random integers for each round, (rounds, 2): the distance between the numbers of
            two matched nodes, and the node at which the matching starts.

    Returns:
        One matrix for each round.
    """
    partner = np.tile(np.arange(n), (len(draws), 1))
    for i, (shift, start) in enumerate(draws.tolist()):
        first, second = _match_by_shift(n, shift, start)
        partner[i, first] = second
        partner[i, second] = first
    return _pair_matrices(partner, (n + 1) / (2 * n), (n - 1) / (2 * n))


def _match_by_shift(n: int, shift: int, start: int) -> tuple[Ints, Ints]:
    """Greedily match nodes that are `shift` apart, from `start` on; return both ends of each edge.

    The shifts a and n - a link the same pairs, so the shorter one is used. The first `shift` nodes
    are matched with the next `shift` nodes, then the third such range with the fourth, and so on.
    """
    shift = min(shift, n - shift)
    offsets = np.arange(n - shift)
    first = (start + offsets[offsets // shift % 2 == 0]) % n
    return first, (first + shift) % n


def _pair_matrices(partner: Ints, self_weight: float, partner_weight: float) -> Block:
    """Return matrices in which each node averages with its partner.

    `partner` is (rounds, n). A node without a partner has its own number there.
    """
    nodes = np.broadcast_to(np.arange(partner.shape[1]), partner.shape)
    alone = partner == nodes
    columns = np.sort(np.stack([nodes, partner], 2), axis=2)
    weights = np.where(columns == nodes[:, :, None], self_weight, partner_weight)
    weights[alone] = 1
    keep = np.stack([np.ones_like(alone), ~alone], 2)
    flat_shape = len(partner), 2 * partner.shape[1]
    return block_of_entries(
        keep.reshape(flat_shape),
        2 - alone,
        columns.reshape(flat_shape),
        weights.reshape(flat_shape),
    )


@TOPOLOGIES.register("matcha")
def matcha(
    n_nodes: int,
    *,
    graph: TOPOLOGIES.field() = "ring",  # type: ignore[valid-type]
    budget: Annotated[float, Field(gt=0, le=1)] = 0.5,
    seed: NonNegativeInt | None = None,
) -> AnyTopology:
    """Each round uses random matchings of a graph; important ones are drawn more often.

    The links of the graph are split into M matchings with Laplacians L_j. In each round, matching j
    is active with probability p_j, independently of the others, and W = I - a (the sum of the
    active L_j). The probabilities maximize the second eigenvalue of sum_j p_j L_j, subject to sum_j
    p_j = budget M. The weight a then minimizes ||E[W^T W] - J||_2, subject to nonnegative entries
    of W.

    Source: Wang et al. 2019. They split the graph with the algorithm of Misra and Gries. Here each
    link joins the first matching in which both of its ends are free.

    Args:
        n_nodes: The number of nodes.
        graph: A static, undirected topology whose links are used.
        budget: The mean fraction of the M matchings that are active in a round. Each active
            matching takes the time of one message.
        seed: The seed of the draws. By default that of the run.
    """
    base = topology(with_run_seed(graph, seed or 0), n_nodes)
    if not isinstance(base, Topology) or base.period != 1 or not _is_undirected(base):
        raise UserError(
            f"matcha needs a static, undirected graph, got '{graph['name']}': use 'torus', "
            "'random_regular' or another such graph"
        )
    if n_nodes == 1:
        return base
    matchings, probabilities, weight, moment = _optimize_matcha(base, budget)
    draw = functools.partial(_draw_links, n_nodes, matchings, probabilities, weight, seed or 0)
    max_entries = n_nodes + 2 * sum(map(len, matchings))
    return RandomTopology(n_nodes, max_entries, draw, lambda: torch.from_numpy(moment))


@functools.lru_cache(maxsize=64)
def _optimize_matcha(base: Topology, budget: float) -> tuple[list[Ints], Floats, float, Floats]:
    """Return a graph's matchings, their probabilities, a link's mixing weight and E[W^T W]."""
    n = base.size
    matchings = _split_into_matchings(base)
    check_size(n, n**2 * len(matchings))
    laplacians = np.zeros((len(matchings), n, n))
    for L, pairs in zip(laplacians, matchings, strict=True):
        i, j = pairs.T
        L[i, j] = -1
        L[j, i] = -1
        L[i, i] = 1
        L[j, j] = 1
    probabilities = _optimize_probabilities(laplacians, budget)
    weight, moment = _optimize_weight(laplacians, probabilities)
    return matchings, probabilities, weight, moment


def _is_undirected(base: Topology) -> bool:
    W = base.mixing(0)
    links = set(zip(W.rows.tolist(), W.indices.tolist(), strict=True))
    return all((j, i) in links for i, j in links)


def _split_into_matchings(base: Topology) -> list[Ints]:
    """Cut the links i < j of a graph into matchings, (links, 2) each."""
    W = base.mixing(0)
    matchings: list[dict[int, int]] = []  # each maps a node to its partner
    for i, j in zip(W.rows.tolist(), W.indices.tolist(), strict=True):
        if i >= j:
            continue
        matching = next((m for m in matchings if i not in m and j not in m), None)
        if matching is None:
            matching = {}
            matchings.append(matching)
        matching |= {i: j, j: i}
    return [np.array([(i, j) for i, j in pairs.items() if i < j]) for pairs in matchings]


def _optimize_probabilities(laplacians: Floats, budget: float) -> Floats:
    """Find the probabilities p, (M,), that maximize lambda_2(sum_j p_j L_j), by cutting planes.

    lambda_2 is the minimum of sum_j p_j v^T L_j v over unit vectors v with v^T 1 = 0. Each such v
    thus gives an upper bound that is linear in p, and a linear program maximizes the least of them.
    """
    from scipy.optimize import linprog  # takes half a second, and only this graph needs it

    m = len(laplacians)
    p = np.full(m, budget)
    cuts: list[Floats] = []
    upper_bound = np.inf
    best_p = p
    best_lambda_2 = 0.0
    for _ in range(CUTS):
        values, vectors = np.linalg.eigh(np.tensordot(p, laplacians, 1))
        if values[1] > best_lambda_2 * (1 + 1e-9):
            best_p = p
            best_lambda_2 = float(values[1])
        if upper_bound <= best_lambda_2 * (1 + PRECISION) or budget == 1:
            break
        lowest = vectors[:, 1 : 1 + m].T  # several at once, since the lowest often coincide
        cuts += [np.array([v @ L @ v for L in laplacians]) for v in lowest]
        # variables p and t: maximize t, where t <= cut p for each cut
        solution = linprog(
            np.append(np.zeros(m), -1),
            A_ub=np.column_stack([-np.array(cuts), np.ones(len(cuts))]),
            b_ub=np.zeros(len(cuts)),
            A_eq=np.append(np.ones(m), 0)[None],
            b_eq=[budget * m],
            bounds=[(0, 1)] * m + [(0, None)],
        )
        p = solution.x[:m]
        upper_bound = solution.x[m]
    return best_p


def _optimize_weight(laplacians: Floats, p: Floats) -> tuple[float, Floats]:
    """Find the weight a of a link, and return it with E[W^T W].

    As L_j^2 = 2 L_j, with S = sum_j p_j L_j

        E[W^T W] = I - 2 a S + a^2 (S^2 + 2 sum_j p_j (1 - p_j) L_j)
    """
    from scipy.optimize import minimize_scalar

    n = laplacians.shape[1]
    S = np.tensordot(p, laplacians, 1)
    square = S @ S + 2 * np.tensordot(p * (1 - p), laplacians, 1)

    def moment(a: float) -> Floats:
        expectation: Floats = np.eye(n) - 2 * a * S + a**2 * square
        return expectation

    # keeps the diagonal of W from becoming negative
    max_weight = 1 / laplacians.sum(0).diagonal().max()
    optimum = minimize_scalar(
        lambda a: np.linalg.norm(moment(a) - 1 / n, 2), bounds=(0, max_weight), method="bounded"
    )
    weight = float(min(optimum.x, max_weight))
    return weight, moment(weight)


def _draw_links(
    n: int, matchings: list[Ints], p: Floats, weight: float, seed: int, block: int
) -> Block:
    """Draw the active matchings of `matcha` in a block of rounds, and return its matrices."""
    is_active = generator(seed, "matcha", nodes=n, block=block).random((BLOCK, len(p))) < p
    nodes = np.arange(n)
    pairs = np.concatenate(matchings)
    # All entries that W can have: the diagonal, then each link in both directions.
    row = np.concatenate([nodes, pairs[:, 0], pairs[:, 1]])
    col = np.concatenate([nodes, pairs[:, 1], pairs[:, 0]])
    link_is_active = is_active[:, np.repeat(np.arange(len(matchings)), list(map(len, matchings)))]
    keep = np.concatenate([np.ones((BLOCK, n), bool), link_is_active, link_is_active], axis=1)
    # One number for each pair of round and node lets `bincount` count all rounds at once.
    round_and_row = (np.arange(BLOCK)[:, None] * n + row)[keep]
    degrees = np.bincount(round_and_row, minlength=BLOCK * n).reshape(BLOCK, n)
    weights = np.full(keep.shape, weight)
    weights[:, :n] = 1 - weight * (degrees - 1)
    # CSR form needs the entries sorted by row, and then by column.
    order = np.lexsort((col, row))
    columns = np.broadcast_to(col[order], keep.shape)
    return block_of_entries(keep[:, order], degrees, columns, weights[:, order])
