"""Decentralized SGD with several gossips in a round, accelerated by a Chebyshev polynomial."""

import functools
from collections.abc import Mapping
from typing import Annotated

import torch
from pydantic import Field

from teleport_bench.algorithms.base import Algorithm, Round, State
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.core.spaces import Range
from teleport_bench.topologies import AnyTopology
from teleport_kernels import Mixing


@ALGORITHMS.register("accelerated_gossip")
class AcceleratedGossip(Algorithm):
    """D-SGD with K gossips after each step, which extrapolate as in Chebyshev's iteration.

        z  = x - eta g
        v <- w_k c (W z - z) + (w_k - 1) v      for k = 0, .., K - 1
        z <- z + v
        x <- z

    Let a and b be the least and the largest positive eigenvalue of I - W. Then c = 2 / (a + b),
    and with rho = (b - a) / (b + a) the weights are w_0 = 1, w_1 = 2 / (2 - rho^2) and w_(k+1) =
    4 / (4 - rho^2 w_k). The gossips of a round keep the mean, and divide the distance to it by at
    least T_K(1 / rho), where T_K is the Chebyshev polynomial. So about sqrt(b / a) gossips do what
    takes b / a plain ones. All nodes are assumed to know a and b.

    Source: for the gossip, Scaman, Bach, Bubeck, Lee and Massoulie 2017, "Optimal
    algorithms for smooth and strongly convex distributed optimization in networks",
    https://arxiv.org/abs/1702.08711. Its use after a step of SGD is our choice.

    Args:
        gossips: The number K of gossips in a round. About sqrt(b / a) are best, which on a ring is
            a third of the nodes.
    """

    label = "Accelerated gossip"
    optimizers = True  # the gradient goes through sgd_step once
    needs_static_graph = True  # the weights come from the eigenvalues of one matrix
    needs_doubly_stochastic = True  # a gossip must preserve the mean
    needs_symmetric = True  # the polynomial is only small on real eigenvalues
    supports_outages = False  # a round has several gossips
    supports_message_faults = False  # the extrapolation would amplify them
    search_space = {"gossips": Range(1, 16, log=True, integer=True, off=1)}

    def __init__(self, *, gossips: Annotated[int, Field(gt=0, le=1000)] = 4) -> None:
        self.gossips = gossips

    def relays(self, graphs: AnyTopology) -> Mapping[str, Mixing]:
        return _weights(graphs, self.gossips)

    def step(self, state: State, r: Round) -> State:
        x = state["x"]
        z = r.sgd_step(x, r.gradient(x), state.get("momentum"))
        v = r.mix(r.differences(z), along="pull_0")
        for k in range(1, self.gossips):
            z = r.combine((1, z), (1, v))
            pull = r.mix(r.differences(z), along=f"pull_{k}")
            v = r.combine((1, pull), (1, r.mix(v, along=f"inertia_{k}")))
        return state | {"x": r.combine((1, z), (1, v))}


@functools.lru_cache(maxsize=64)
def _weights(graphs: AnyTopology, gossips: int) -> dict[str, Mixing]:
    """Return w_k c as "pull_k" and w_k - 1 as "inertia_k".

    They are multiples of the identity, which send nothing. Unlike numbers, matrices can differ
    between the runs of a fleet.
    """
    n = graphs.size
    nodes = torch.arange(n)
    a, b = _extreme_eigenvalues(graphs)
    rho = (b - a) / (b + a)
    w = 1.0
    factors = {}
    for k in range(gossips):
        factors[f"pull_{k}"] = w * 2 / (a + b)
        factors[f"inertia_{k}"] = w - 1
        w = 4 / (4 - rho**2 * w) if k else 2 / (2 - rho**2)
    ones = torch.ones(n, dtype=torch.float64)
    return {name: Mixing.from_edges(n, nodes, nodes, c * ones) for name, c in factors.items()}


@functools.lru_cache(maxsize=256)
def _extreme_eigenvalues(graphs: AnyTopology) -> tuple[float, float]:
    """Return the least and the largest positive eigenvalue of I - W; 1 if it has none."""
    W = graphs.matrix(0)
    W = (W + W.T) / 2
    laplacian = torch.diag(W.sum(1)) - W  # its rows sum to 0 even if those of W are rounded
    # rounded, since the last digits depend on the machine and its threads
    eigenvalues = torch.linalg.eigvalsh(laplacian).round(decimals=11)
    positive = eigenvalues[eigenvalues > 0].tolist() or [1.0]
    return positive[0], positive[-1]
