"""Average consensus: nodes start from different vectors, and only gossip."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import PositiveInt
from torch import Tensor

from teleport_bench.core.registry import PROBLEMS
from teleport_bench.core.seeds import generator
from teleport_bench.native.calls import Call, Rows
from teleport_bench.native.operations import NativeQuadratic
from teleport_bench.problems.base import FleetProblem, Member, Problem, worlds_of


@PROBLEMS.register("consensus")
class Consensus(Problem):
    """Average consensus: each node starts from its own vector N(0, I), and must find their mean.

    All gradients are zero, so a round only communicates: set `lr = 0`. With x* the mean of the
    starting vectors, `distance_rows` is the mean of ||x_i - x*||^2 over the nodes, and
    `relative_error` is that divided by its value at the start. `distance` is ||mean - x*||^2, which
    stays at zero if the method preserves the mean. Rounding stops `relative_error` between about
    1e-12 and 1e-16, and with `precision = "float64"` near 1e-30.

    Args:
        dim: The length of a vector.
    """

    starts_apart = True
    supports_float64 = True
    compiles_float64 = True

    def __init__(self, *, dim: PositiveInt = 10) -> None:
        self.dim = dim

    @property
    def n_params(self) -> int:
        return self.dim

    @property
    def metrics(self) -> tuple[str, ...]:
        return ("distance_rows", "relative_error", "distance")

    def check(self, n_nodes: int) -> None:
        """Accept any number of nodes."""

    def describe(self, seed: int, n_nodes: int) -> dict[str, Any]:
        return {"parameters": self.dim}

    def epochs(self, n_nodes: int, gradients: int) -> float:
        return gradients / n_nodes

    def operations(self) -> int:
        return self.dim

    def memory(
        self, members: Sequence[Member], rows: int, device: torch.device, *, compiled: bool
    ) -> int:
        n_nodes = sum(n for _, n in worlds_of(members))
        return 8 * self.dim * (2 * n_nodes + 3 * rows)  # an evaluation works on copies in float64

    def fleet(self, members: Sequence[Member], device: torch.device) -> FleetConsensus:
        return FleetConsensus(self, members, device)

    def starting_vectors(self, seed: int, n_nodes: int) -> NDArray[np.float32]:
        """Draw the vector of each node.

        Args:
            seed: The run's seed.
            n_nodes: The number of nodes.

        Returns:
            (n_nodes, dim) of float32, so that runs of either precision start from the same values.
        """
        rng = generator(seed, "consensus", nodes=n_nodes, dim=self.dim)
        return rng.standard_normal((n_nodes, self.dim), dtype=np.float32)


class FleetConsensus(FleetProblem):
    """Measures how far the vectors of a fleet are from the means of their starts.

    Args:
        problem: The length of the vectors.
        members: The distinct random settings of the runs.
        device: The device on which it computes.
    """

    in_order = False

    def __init__(self, problem: Consensus, members: Sequence[Member], device: torch.device) -> None:
        self._problem = problem
        self._device = device
        self._dtype = torch.float32
        self._starts = {world: problem.starting_vectors(*world) for world in worlds_of(members)}
        starts = [start.astype(np.float64) for start in self._starts.values()]
        self._averages = torch.from_numpy(np.stack([x.mean(0) for x in starts])).to(device)
        self._initial_errors = self._averages.new_tensor([x.var(0).sum() for x in starts])

    def use_float64(self) -> None:
        self._dtype = torch.float64

    def initial(self, seed: int) -> Tensor:
        # never used as a start, since each node gets its own from `initial_of_nodes`
        return torch.zeros(self._problem.dim, dtype=self._dtype, device=self._device)

    def initial_of_nodes(self, seed: int, n_nodes: int) -> Tensor:
        return torch.tensor(self._starts[seed, n_nodes], dtype=self._dtype, device=self._device)

    def draw(self, member: int, block: int, holders: NDArray[np.int64]) -> NDArray[np.float32]:
        return np.zeros((*holders.shape, 0), dtype=np.float32)

    def gradient(self, x: Tensor, node: Tensor, data: Tensor) -> Tensor:
        return torch.zeros_like(x)

    def batch_loss(self, x: Tensor, node: Tensor, data: Tensor) -> Tensor:
        return x.new_zeros(len(x))

    def compile(self, rows: Rows) -> bool:
        n_nodes = sum(n for _, n in self._starts)
        zeros = torch.zeros(n_nodes, self._problem.dim, dtype=self._dtype)
        self._rows = rows
        self._zero_function = NativeQuadratic(hessian=zeros[:, :1], linear=zeros)
        return True

    def call(self, x: Tensor, grad: Tensor, node: Tensor, data: Tensor) -> Call:
        return self._zero_function.gradient(self._rows, x, grad, node, data)

    def evaluate(self, x: Tensor, mean: Tensor, run: Tensor, world: Tensor) -> dict[str, Tensor]:
        averages = self._averages[world]
        errors = (x.double() - averages[run]).square().sum(1)
        rows_per_run = torch.bincount(run, minlength=len(mean)).tolist()
        error = torch.stack([of_run.mean() for of_run in torch.split(errors, rows_per_run)])
        initial_error = self._initial_errors[world]  # zero for a single node
        return {
            "distance_rows": error,
            "relative_error": torch.where(initial_error > 0, error / initial_error, 0.0),
            "distance": (mean.double() - averages).square().sum(1),
        }
