"""Gradients and metrics of logistic regression and least squares, for the models of many runs."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from teleport_bench.core.errors import UserError
from teleport_bench.data.array_files import Arrays
from teleport_bench.data.partition import NONE
from teleport_bench.native.calls import Call, Rows
from teleport_bench.native.convex import NativeConvex
from teleport_bench.problems.base import FleetProblem, Member, worlds_of
from teleport_bench.problems.convex.batches import Batches, NormalEquations, gather_batches
from teleport_bench.problems.convex.linear import LinearProblem
from teleport_bench.problems.convex.losses import Floats, LogisticLoss, SquaredLoss
from teleport_bench.problems.convex.objective import Objective
from teleport_bench.problems.samplers import Replacement, Shuffle

Ints = NDArray[np.int64]

MAX_DENSE_ENTRIES = 2**22
"""The largest shard that is made dense to compute A^T A, which BLAS does far faster than SciPy."""


class FleetLinear(FleetProblem):
    """Computes the gradients of linear models in C++, or with NumPy and SciPy; never on a GPU.

    Args:
        problem: The loss, data and partition.
        members: The distinct random settings of the runs.
        device: The device of the models.
    """

    captured = False  # gradients are computed on the host

    def __init__(
        self, problem: LinearProblem, members: Sequence[Member], device: torch.device
    ) -> None:
        self._problem = problem
        self._device = device
        self._dtype: type[np.floating[Any]] = np.float32
        self._weight_decay = 0.0
        self._shards = {world: problem.shards(*world) for world in worlds_of(members)}
        self.in_order = problem.batches == "shuffle"
        sampler = Shuffle if self.in_order else Replacement
        self._samplers = [
            sampler(self._shards[member.seed, member.nodes], member.seed, problem.batch_size)
            for member in members
            if problem.batch_size
        ]
        self._node_weights = np.concatenate(list(map(problem.node_weights, self._shards.values())))
        self._set_weights()
        self._last_nodes: Ints = np.zeros(0, dtype=np.int64)
        """The node of each model in the last full gradient."""
        self._whole_shards: list[tuple[Ints, Batches]] = []
        """A cache for full gradients: for each number of samples that a node has, the positions of
        the models at such nodes, and their samples.
        """
        self._normal_equations: dict[int, tuple[Floats, Floats]] = {}
        self._native: NativeConvex | None = None

    def _set_weights(self) -> None:
        """Set the nodes' weights in the objective, in the run's dtype, unless all are 1."""
        if (self._node_weights != 1).any():
            self.weights = self._to_device(self._node_weights[:, None].astype(self._dtype))

    def use_float64(self) -> None:
        self._dtype = np.float64
        self._set_weights()

    def add_weight_decay(self, decay: float) -> None:
        self._weight_decay = decay

    def initial(self, seed: int) -> Tensor:
        return self._to_device(np.zeros(self._problem.n_params, self._dtype))

    def draw(self, member: int, block: int, holders: Ints) -> NDArray[np.int32]:
        if not self._samplers:
            return np.zeros((*holders.shape, 0), dtype=np.int32)
        sampler = self._samplers[member]
        if isinstance(sampler, Replacement):
            return sampler.block(block, holders, compiled=self._native is not None)
        return sampler.block(block, holders).astype(np.int32)

    def compile(self, rows: Rows) -> bool:
        problem = self._problem
        if type(problem.loss) not in (LogisticLoss, SquaredLoss):
            return False
        equations = {
            node: self._normal_equations_of(node)
            for node, ids in enumerate(self._ids_of_node)
            if problem.uses_normal_equations(len(ids))
        }
        self._rows = rows
        self._native = NativeConvex(
            *problem.train,
            self._ids_of_node,
            self._node_weights,
            l2=problem.l2,
            full=problem.batch_size is None,
            logistic=isinstance(problem.loss, LogisticLoss),
            equations=equations,
        )
        return True

    def call(self, x: Tensor, grad: Tensor, node: Tensor, data: Tensor) -> Call:
        assert self._native is not None
        return self._native.gradient(self._rows, x, grad, node, data)

    def gradient(self, x: Tensor, node: Tensor, data: Tensor) -> Tensor:
        models = x.cpu().numpy()
        with np.errstate(over="ignore", invalid="ignore"):  # a run may diverge
            if self._samplers:
                batches = gather_batches(self._problem.loss, self._samples, data.cpu().numpy())
                gradients = batches.gradients(models)
            else:
                gradients = self._full_gradients(models, node.cpu().numpy())
            if self._problem.l2:
                gradients += self._problem.l2 * models
        gradient = self._to_device(gradients)
        return gradient if self.weights is None else gradient * self.weights[node]

    def batch_loss(self, x: Tensor, node: Tensor, data: Tensor) -> Tensor:
        problem = self._problem
        inputs, targets = self._samples
        shards = [self._ids_of_node[i] for i in node.tolist()]
        losses = []
        with np.errstate(over="ignore", invalid="ignore"):  # a run may diverge
            for model, ids in zip(
                x.cpu().numpy(), data.cpu().numpy() if self._samplers else shards, strict=True
            ):
                mean = problem.loss.value(inputs[ids] @ model, targets[ids]).mean()
                losses.append(mean + problem.l2 / 2 * (model @ model) if problem.l2 else mean)
        loss = self._to_device(np.array(losses, self._dtype))
        return loss if self.weights is None else loss * self.weights[node, 0]

    @functools.cached_property
    def _samples(self) -> Arrays:
        """The training samples in the run's precision."""
        return Arrays(*(values.astype(self._dtype, copy=False) for values in self._problem.train))

    @functools.cached_property
    def _ids_of_node(self) -> list[NDArray[np.integer[Any]]]:
        """The samples of each node, for the nodes of all seeds and sizes one after the other."""
        return [shard[shard != NONE] for shards in self._shards.values() for shard in shards]

    def _full_gradients(self, models: Floats, nodes: Ints) -> Floats:
        """Return the gradient of each model's mean loss on all samples of its node."""
        if not np.array_equal(nodes, self._last_nodes):  # in most methods they never change
            sizes = np.array([len(self._ids_of_node[node]) for node in nodes])
            groups = (np.flatnonzero(sizes == size) for size in np.unique(sizes))
            self._whole_shards = [(group, self._gather_shards(nodes[group])) for group in groups]
            self._last_nodes = nodes.copy()
        if len(self._whole_shards) == 1:
            return self._whole_shards[0][1].gradients(models)
        gradients = np.empty(models.shape, models.dtype)
        for group, batches in self._whole_shards:
            gradients[group] = batches.gradients(models[group])
        return gradients

    def _gather_shards(self, nodes: Ints) -> Batches:
        """Return the samples of nodes that have equally many, in the form that is fastest."""
        problem = self._problem
        ids = np.stack([self._ids_of_node[node] for node in nodes])
        if not problem.uses_normal_equations(ids.shape[1]):
            return gather_batches(problem.loss, self._samples, ids)
        hessians, right_sides = zip(*map(self._normal_equations_of, nodes.tolist()), strict=True)
        return NormalEquations(
            np.stack(hessians, dtype=self._dtype), np.stack(right_sides, dtype=self._dtype)
        )

    def _normal_equations_of(self, node: int) -> tuple[Floats, Floats]:
        """Return A^T A / m and A^T b / m for the m samples of a node, in float64."""
        if node not in self._normal_equations:
            ids = self._ids_of_node[node]
            inputs = self._problem.train.inputs[ids]
            if not isinstance(inputs, np.ndarray) and math.prod(inputs.shape) <= MAX_DENSE_ENTRIES:
                inputs = inputs.toarray()
            product = inputs.T @ inputs
            hessian = product if isinstance(product, np.ndarray) else product.toarray(order="C")
            right_side = inputs.T @ self._problem.train.targets[ids]
            self._normal_equations[node] = hessian / len(ids), right_side / len(ids)
        return self._normal_equations[node]

    @functools.cached_property
    def _objectives(self) -> list[Objective]:
        """The objective for each pair of a seed and a number of nodes."""
        return [self._problem.objective(*world, self._weight_decay) for world in self._shards]

    def _of_each_run(
        self, metric: Callable[[Objective, Floats], float], mean: Tensor, world: Tensor
    ) -> Tensor:
        """Apply a function to the objective and the mean model of each run, in float64."""
        pairs = zip(world.tolist(), mean.double().cpu().numpy(), strict=True)
        with np.errstate(over="ignore", invalid="ignore"):  # a run may diverge
            values = [metric(self._objectives[index], x) for index, x in pairs]
        return self._to_device(np.array(values))

    def evaluate(self, x: Tensor, mean: Tensor, run: Tensor, world: Tensor) -> dict[str, Tensor]:
        return {
            "objective_gap": self._of_each_run(Objective.gap, mean, world),
            "gradient_norm2": self._of_each_run(_squared_gradient_norm, mean, world),
        }

    def _gaps(self, x: Tensor, world: Tensor) -> Tensor:
        return self._of_each_run(Objective.gap, x, world)

    def objective_from(
        self, metrics: Mapping[str, Tensor], mean: Tensor, world: Tensor, decay: float
    ) -> Tensor:
        minima = self._of_each_run(lambda objective, _: objective.minimum, mean, world)
        return metrics["objective_gap"] + minima

    def distance(self, mean: Tensor, world: Tensor) -> Tensor:
        return self._of_each_run(_squared_distance, mean, world)

    def requested(
        self, name: str, x: Tensor, mean: Tensor, run: Tensor, world: Tensor, decay: float
    ) -> Tensor:
        if not name.startswith("test_"):
            return super().requested(name, x, mean, run, world, decay)
        test = self._problem.samples("test")
        if test is None:
            raise UserError(
                f"{self._problem.features.name} has no test set, which the metric {name} needs: "
                "add the test file, or remove the metric"
            )

        def on_test_set(objective: Objective, model: Floats) -> float:
            predictions = test.inputs @ model
            if name == "test_accuracy":
                return float(np.mean((predictions > 0) == (test.targets > 0)))
            return float(objective.loss.value(predictions, test.targets).mean())

        return self._of_each_run(on_test_set, mean, world)

    def _to_device(self, values: Floats) -> Tensor:
        return torch.from_numpy(values).to(self._device)


def _squared_gradient_norm(objective: Objective, x: Floats) -> float:
    return float(np.square(objective.gradient(x)).sum())


def _squared_distance(objective: Objective, x: Floats) -> float:
    return float(np.square(x - objective.minimiser).sum())
