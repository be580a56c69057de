"""Gossip-PGA: decentralized SGD with periodic global averaging."""

import functools
import math

from pydantic import PositiveInt

from teleport_bench.algorithms.dsgd import DSGD
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import ALGORITHMS, Choice
from teleport_bench.core.spaces import Range
from teleport_bench.topologies import AnyTopology, RandomTopology, Topology
from teleport_bench.topologies.means import complete_mixing

MAX_LISTED_ROUNDS = 2**24
"""Limit on the rounds after which the matrices repeat. Listing so many takes minutes."""


@ALGORITHMS.register("gossip_pga")
class GossipPGA(DSGD):
    """Gossip SGD with periodic global averaging: D-SGD with an all-reduce in every H-th round.

        y_i  = x_i - eta grad F_i(x_i)
        x_i <- (1/n) sum_j y_j     in rounds H - 1, 2 H - 1, ...
        x_i <- sum_j W_ij y_j      in the others

    With H = 1 the method is all-reduce SGD, and if H exceeds the number of rounds it is D-SGD. A
    momentum buffer stays at its node.

    Source: Chen, Yuan, Zhang, Pan, Xu and Yin 2021, "Accelerating gossip SGD with periodic global
    averaging", https://arxiv.org/abs/2105.09080.

    Args:
        every: The number H of rounds from one all-reduce to the next.
    """

    label = "Gossip-PGA"
    communication = "periodic"  # every H-th round is counted as a ring all-reduce
    search_space = {"every": Range(2, 128, log=True, integer=True, off=128)}

    def __init__(self, *, every: PositiveInt = 6) -> None:
        self.every = every

    def graphs(self, choice: Choice, n_tokens: int, seed: int) -> AnyTopology:
        return _insert_averages(super().graphs(choice, n_tokens, seed), self.every)


@functools.lru_cache(maxsize=256)
def _insert_averages(graphs: AnyTopology, every: int) -> Topology:
    """Replace every H-th matrix by J, the matrix that averages all nodes."""
    if isinstance(graphs, RandomTopology):
        raise UserError(
            "gossip_pga needs a topology that repeats, got one that is drawn in every round: set "
            "a period, as in { name = .., period = 12 }"
        )
    rounds = math.lcm(graphs.period, every)
    if rounds > MAX_LISTED_ROUNDS:
        raise UserError(
            f"with every = {every}, the matrices of gossip_pga repeat after {rounds:,} rounds, "
            f"expected at most {MAX_LISTED_ROUNDS:,}: lower it, or use dsgd for no averaging at all"
        )
    J = complete_mixing(graphs.size)
    reduced = frozenset(range(every - 1, rounds, every))
    return Topology([J if t in reduced else graphs.mixing(t) for t in range(rounds)], reduced)
