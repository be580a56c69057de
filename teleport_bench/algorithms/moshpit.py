"""Moshpit SGD: local steps, and all-reduces in small groups that change from round to round."""

import functools
import itertools
import math
from typing import Annotated

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from teleport_bench.algorithms.base import Algorithm, LocalSteps, Round, State
from teleport_bench.core.registry import ALGORITHMS, Choice
from teleport_bench.core.seeds import generator
from teleport_bench.core.spaces import Range
from teleport_bench.topologies import AnyTopology, Topology
from teleport_bench.topologies.groups import means_in_groups


@ALGORITHMS.register("moshpit")
class Moshpit(Algorithm):
    """Moshpit SGD: the nodes lie on a grid, and average along one of its axes in each round.

        x_i <- x_i - eta grad F_i(x_i)      H times, each on a fresh batch
        x_i <- the mean of x_j over the present nodes j in i's line along axis t mod d

    The grid has d axes of length M, where d is the least number with M^d >= n. Each line averages
    by an all-reduce of its own, without its absent nodes. If the grid is full, d rounds give the
    exact mean of all nodes. A momentum buffer stays at its node.

    The groups are those of the authors' experiments on averaging, which scatter the nodes over the
    whole grid. We fill its first n cells instead, in a random order, since scattered nodes may
    never meet. The messages with which real peers find their group are not counted.

    Source: Ryabinin, Gorbunov, Plokhotnyuk and Pekhimenko 2021, "Moshpit SGD:
    Communication-efficient decentralized training on heterogeneous unreliable devices",
    https://arxiv.org/abs/2103.03239.

    Args:
        group_size: The length M of an axis. By default the square root of n, rounded up.
        local_steps: The number H of steps that a node takes in a round.
    """

    label = "Moshpit SGD"
    optimizers = True  # the local steps are those of the run's optimiser
    graph = "complete"  # any two nodes may be in a group
    communication = "groups"  # counted as an all-reduce in each group, not as messages in pairs
    search_space = {
        # The authors average in groups of 32. On so many nodes, that is all-reduce SGD.
        "group_size": Range(2, 32, log=True, integer=True, off=32),
        "ending": ["average", "none"],  # in one group, the models are already equal
    }
    counts_of_nodes = ("group_size",)

    def __init__(
        self, *, group_size: Annotated[int, Field(ge=2)] | None = None, local_steps: LocalSteps = 1
    ) -> None:
        self.group_size = group_size
        self.local_steps = local_steps

    def graphs(self, choice: Choice, n_tokens: int, seed: int) -> AnyTopology:
        length = self.group_size or 1 + math.isqrt(n_tokens - 1)
        return _lines_of_grid(n_tokens, min(length, n_tokens), seed)

    def step(self, state: State, r: Round) -> State:
        return state | {"x": self.descend(r.fetch(state["x"]), state.get("momentum"), r)}


@functools.lru_cache(maxsize=256)
def _lines_of_grid(n: int, length: int, seed: int) -> Topology:
    """Place the nodes on a grid, and return a matrix for each axis that averages its lines."""
    cell = generator(seed, "moshpit", nodes=n).permutation(n)
    n_axes = next(d for d in itertools.count(1) if length**d >= n)

    def first_cell_of_line(axis: int) -> NDArray[np.int64]:
        stride: int = length**axis
        return cell - cell // stride % length * stride

    return Topology([means_in_groups(first_cell_of_line(axis)) for axis in range(n_axes)])
