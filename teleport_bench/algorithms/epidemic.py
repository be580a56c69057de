"""Epidemic Learning: decentralized SGD with random receivers in each round."""

import functools
from typing import Annotated

import numpy as np
from numpy.typing import NDArray
from pydantic import PositiveInt

from teleport_bench.algorithms.base import LocalSteps, Round, State
from teleport_bench.algorithms.dsgd import DSGD
from teleport_bench.core.absent import Absent
from teleport_bench.core.registry import ALGORITHMS, Choice
from teleport_bench.core.sampling import sample_distinct
from teleport_bench.core.seeds import BLOCK, generator
from teleport_bench.core.spaces import Range
from teleport_bench.topologies import AnyTopology, RandomTopology
from teleport_bench.topologies.rounds import Block, Period, block_of_entries, check_size


@ALGORITHMS.register("epidemic")
class Epidemic(DSGD):
    """Epidemic Learning: after its step, every node sends to s random others, then averages.

        y_i  = x_i - eta grad F_i(x_i)
        x_i <- the mean of y_i and all y_j that were sent to i in this round

    Every node draws its receivers uniformly and on its own, from the run's seed; the paper calls
    this EL-Local. The rows of W sum to 1, but the columns do so only in expectation, so the mean
    over the nodes drifts. A momentum buffer stays at its node. The paper's EL-Oracle is `dsgd` or
    `local_sgd` on the topology `dynamic_regular`.

    Source: de Vos et al. 2023, "Epidemic Learning: Boosting decentralized learning with randomized
    communication", https://arxiv.org/abs/2310.01972.

    Args:
        out_degree: The number s of distinct nodes to which each node sends. At most n - 1 are used.
        period: Draw only this many rounds, and repeat them. The error that heterogeneous data cause
            in the mean then stops falling after one period. By default every round is drawn afresh.
        local_steps: The number of steps that a node takes before it sends, each on a fresh batch.
    """

    label = "Epidemic Learning"
    graph = "complete"  # any node may be drawn as a receiver
    search_space = {"out_degree": Range(1, 8, log=True, integer=True)}

    def __init__(
        self,
        *,
        out_degree: PositiveInt = 2,
        period: Period | None = None,
        local_steps: Annotated[LocalSteps, Absent(1)] = 1,
    ) -> None:
        self.out_degree = out_degree
        self.period = period
        self.local_steps = local_steps

    def graphs(self, choice: Choice, n_tokens: int, seed: int) -> AnyTopology:
        return _draw_graphs(n_tokens, min(self.out_degree, n_tokens - 1), self.period, seed)

    def step(self, state: State, r: Round) -> State:
        return state | {"x": self.descend(r.fetch(state["x"]), state.get("momentum"), r)}


@functools.lru_cache(maxsize=256)
def _draw_graphs(n: int, out_degree: int, period: int | None, seed: int) -> AnyTopology:
    """Draw the receivers of every node in every round, and return the mixing matrices."""
    n_entries = n * (1 + out_degree)
    stream_keys = {"nodes": n, "out_degree": out_degree}
    check_size(n, n_entries * (period or 1))
    if period:
        random = generator(seed, "epidemic", **stream_keys)
        others = [sample_distinct(random, n - 1, out_degree, n) for _ in range(period)]
        return _averaging_matrices(np.stack(others)).repeated()

    def draw(block: int) -> Block:
        random = generator(seed, "epidemic", **stream_keys, block=block)
        others = sample_distinct(random, n - 1, out_degree, BLOCK * n)
        return _averaging_matrices(others.reshape(BLOCK, n, out_degree))

    return RandomTopology(n, n_entries, draw)


def _averaging_matrices(others: NDArray[np.int64]) -> Block:
    """Return matrices with which each node averages its own model and those that it receives.

    `others` is (rounds, n, out_degree): the receivers of each node, numbered from 0 to n - 2 by
    skipping the sender.
    """
    rounds, n, _ = others.shape
    sender = np.arange(n)[:, None]
    receiver = others + (others >= sender)
    # entry (i, j) is the number i n + j, so that sorting orders entries by row, then by column
    diagonal = np.tile(np.arange(n) * (n + 1), (rounds, 1))
    entries = np.concatenate([(receiver * n + sender).reshape(rounds, -1), diagonal], axis=1)
    row, column = np.divmod(np.sort(entries, axis=1), n)
    round_and_row = np.arange(rounds)[:, None] * n + row
    degrees = np.bincount(round_and_row.ravel(), minlength=rounds * n)
    keep_all = np.ones_like(row, dtype=bool)
    return block_of_entries(
        keep_all, degrees.reshape(rounds, n), column, 1 / degrees[round_and_row]
    )
