"""What logistic regression and least squares share: their data, partition and objective."""

from __future__ import annotations

import functools
import hashlib
from abc import abstractmethod
from collections.abc import Sequence
from typing import Any, ClassVar, Literal

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import PositiveInt

from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import Choice
from teleport_bench.data.array_files import ArrayData, Arrays, are_integers, checksum_of
from teleport_bench.data.partition import (
    NONE,
    Divided,
    Shards,
    checked_shard_size,
    has_own_sizes,
    label_histogram,
    partition_samples,
    shard_sizes,
)
from teleport_bench.problems.base import Member, Problem, worlds_of
from teleport_bench.problems.convex.features import load_features, rotated
from teleport_bench.problems.convex.losses import Floats, SampleLoss, SquaredLoss
from teleport_bench.problems.convex.objective import Objective

BatchSize = PositiveInt | Literal["full"]

MAX_OBJECTIVES = 64
"""The number of solved objectives that a problem keeps."""

MAX_KEPT_IDS = 2**21
"""The number of sample ids in the partitions that a problem keeps, besides the latest one."""

MAX_QUICK_VALUES = 10**6
"""With more parameters and data, it takes long to find the exact solution that a run needs."""


class LinearProblem(Problem):
    """The base of problems with f_i(x) = mean of loss(a^T x, b) on node i's samples + l2/2 ||x||^2.

    The arguments are described in the subclass `problems.LogisticRegression`.
    """

    loss: ClassVar[SampleLoss]
    """The loss of one sample."""

    knows_optimum = True
    supports_float64 = True
    compiles_float64 = True
    computes_on_cpu = True  # by NumPy, if the models are on a GPU

    def __init__(
        self,
        *,
        data: Choice,
        l2: float,
        partition: Choice,
        batch_size: BatchSize,
        batches: str,
        intercept: bool,
        rotate: bool = False,
    ) -> None:
        if batch_size == "full" and batches == "shuffle":
            raise UserError('batches = "shuffle" has no effect on full gradients: set a batch_size')
        self.data = data
        self.l2 = l2
        self.partition = partition
        self.batch_size = None if batch_size == "full" else batch_size
        """The number of samples in a gradient; None for all samples of the node."""
        self.batches = batches
        self.intercept = intercept
        self.rotate = rotate
        self._objectives: dict[tuple[bytes, float], Objective] = {}
        self._partitions: dict[tuple[int, int], Shards] = {}

    @functools.cached_property
    def features(self) -> ArrayData:
        """The data as feature vectors, with the targets that their files have."""
        features = load_features(self.data, self.intercept)
        return rotated(features) if self.rotate else features

    @abstractmethod
    def samples(self, part: str) -> Arrays | None:
        """Return the "train" or "test" set with the targets that the loss takes, if it exists."""

    @functools.cached_property
    def train(self) -> Arrays:
        """The training samples, with the targets that the loss takes."""
        samples = self.samples("train")
        assert samples is not None
        return samples

    @property
    def n_params(self) -> int:
        return int(self.features.train.inputs.shape[1])

    @property
    def metrics(self) -> tuple[str, ...]:
        return ("objective_gap", "gradient_norm2")

    @property
    def is_sparse(self) -> bool:
        """Whether only the features that are not zero are stored."""
        return not isinstance(self.train.inputs, np.ndarray)

    @property
    def entries_per_sample(self) -> int:
        """The average number of features that are stored for a sample, rounded up."""
        return -(-int(self.train.inputs.size) // len(self.train.targets))

    @property
    def starts_quickly(self) -> bool:
        return bool(self.n_params + self.train.inputs.size <= MAX_QUICK_VALUES)

    def check(self, n_nodes: int) -> None:
        smallest_shard = int(shard_sizes(self.shards(0, n_nodes)).min())
        if self.batches == "shuffle" and (self.batch_size or 0) > smallest_shard:
            raise UserError(
                f"batch_size {self.batch_size} is more than the {smallest_shard} samples of a "
                'shard: use a smaller batch, fewer nodes, or batches = "replacement"'
            )

    def check_minimum(self, seed: int, n_nodes: int, weight_decay: float) -> None:
        """Raise UserError if the objective of a run with these settings has no minimum."""
        if not (self.l2 or weight_decay or isinstance(self.loss, SquaredLoss)):
            _ = self.objective(seed, n_nodes).minimiser  # kept for the run

    def shards(self, seed: int, n_nodes: int) -> Shards:
        """Divide the training samples among the nodes.

        Args:
            seed: The run's seed.
            n_nodes: The number of nodes.

        Returns:
            The sample ids of each node, (n_nodes, largest shard), padded with -1.
        """
        if (seed, n_nodes) not in self._partitions:
            if sum(shards.size for shards in self._partitions.values()) > MAX_KEPT_IDS:
                self._partitions.clear()
            labels, columns, written = self.divided
            self._partitions[seed, n_nodes] = partition_samples(
                self.partition, labels, n_nodes, seed, columns, written
            )
        return self._partitions[seed, n_nodes].copy()

    @functools.cached_property
    def _labels(self) -> NDArray[Any]:
        """The targets for partitions: class numbers if they are integers."""
        _ = self.train  # refuses targets that the loss does not take
        targets = self.features.train.targets
        return np.unique(targets, return_inverse=True)[1] if are_integers(targets) else targets

    @functools.cached_property
    def divided(self) -> Divided:
        """The labels and columns by which the partition divides the samples."""
        targets = self.features.train.targets
        written = np.unique(targets).tolist() if are_integers(targets) else []
        if self.features.labels:
            written = [self.features.labels[int(target)] for target in written]
        return Divided(self._labels, self.features.columns, written)

    def count_samples(self, seed: int, n_nodes: int) -> NDArray[np.int64]:
        shards = self.shards(seed, n_nodes)
        if isinstance(self.loss, SquaredLoss) or self._labels.dtype.kind != "i":
            return shard_sizes(shards)[:, None]
        return label_histogram(self._labels, shards, int(self._labels.max()) + 1)

    def node_weights(self, shards: Shards) -> Floats:
        """Return the weight w_i of each node's loss in the objective, (n,), with the mean 1."""
        sizes = shard_sizes(shards)
        if self.partition.get("weights") != "samples":
            return np.ones(len(sizes))
        weights: Floats = sizes / sizes.mean()
        return weights

    def objective(self, seed: int, n_nodes: int, weight_decay: float = 0.0) -> Objective:
        """Return the function that the nodes of a run minimise.

        Runs whose nodes hold the same samples with the same weights share it, so that its minimum
        is solved for once.

        Args:
            seed: The run's seed.
            n_nodes: The number of nodes.
            weight_decay: The run's weight decay, which is added to `l2`.

        Returns:
            f = (1/n) sum_i w_i f_i. Its `minimiser` and `minimum` are x* and f*.
        """
        shards = self.shards(seed, n_nodes)
        sizes = shard_sizes(shards)
        by_samples = self.partition.get("weights") == "samples"
        weight_in_node = np.ones(n_nodes) if by_samples else 1 / sizes
        weights = np.bincount(
            shards[shards != NONE], weight_in_node.repeat(sizes), len(self.train.targets)
        )
        weights = weights / weights.max()  # equal weights now have the same bits for any n_nodes
        key = hashlib.sha256(weights.data).digest(), self.l2 + weight_decay
        if key not in self._objectives:
            if len(self._objectives) >= MAX_OBJECTIVES:
                self._objectives.clear()
            self._objectives[key] = Objective(
                self.loss, *self.train, weights / weights.sum(), self.l2 + weight_decay
            )
        return self._objectives[key]

    def describe(self, seed: int, n_nodes: int) -> dict[str, Any]:
        return {
            "data": self._data_description,
            "parameters": self.n_params,
            # rounded, since the last digits depend on the machine
            "smoothness": float(f"{self.objective(seed, n_nodes).smoothness:.8g}"),
        }

    @functools.cached_property
    def _data_description(self) -> dict[str, Any]:
        """The name, sizes, checksum and origin of the data, for records."""
        data = load_features(self.data, False)
        sizes = {part: len(arrays.targets) for part, arrays in data.parts().items()}
        facts = {"shape": [int(data.train.inputs.shape[1])]}
        checksum = {"sha256": checksum_of(list(data.parts().values()))}
        if (column := self.partition.get("column", "")) in data.columns:
            clients = np.unique(data.columns[column], return_inverse=True)[1].astype("<i8")
            checksum["clients_sha256"] = hashlib.sha256(clients.data).hexdigest()
        return {"name": data.name, **sizes, **facts, **checksum, **data.origin}

    def _shard_size(self, n_nodes: int) -> float:
        """Return the average number of samples at a node."""
        n_samples = len(self.train.targets)
        # partitions with the option `weights` have shards of any size, and so use every sample
        if "weights" in self.partition:
            return n_samples / n_nodes
        if has_own_sizes(self.partition):
            return float(shard_sizes(self.shards(0, n_nodes)).mean())
        return checked_shard_size(self.partition, n_samples, n_nodes)

    def epochs(self, n_nodes: int, gradients: int) -> float:
        if self.batch_size is None:
            return gradients / n_nodes
        return gradients * self.batch_size / (self._shard_size(n_nodes) * n_nodes)

    def uses_normal_equations(self, shard_size: float) -> bool:
        """Tell whether a node with this many samples gets its gradients as (A^T A x - A^T b) / m.

        That is done for full gradients of the squared loss, if it takes fewer products.
        """
        is_cheaper = self.n_params**2 <= 2 * shard_size * self.entries_per_sample
        return is_cheaper and self.batch_size is None and isinstance(self.loss, SquaredLoss)

    def operations(self) -> int:
        return self.operations_at(1)

    def operations_at(self, n_nodes: int) -> int:
        n_samples = self.batch_size or -(-len(self.train.targets) // n_nodes)
        if self.uses_normal_equations(n_samples):
            return 2 * self.n_params * (self.n_params + 1)
        return 4 * n_samples * self.entries_per_sample + 2 * self.n_params

    def drawn(self) -> int:
        return self.batch_size or 0

    def memory(
        self, members: Sequence[Member], rows: int, device: torch.device, *, compiled: bool
    ) -> int:
        if device.type != "cpu":
            return 0  # the samples stay on the host
        n_samples = len(self.train.targets)
        worlds = worlds_of(members)
        solver_bytes = 8 * 10 * self.n_params + 32 * n_samples * len(worlds)
        if compiled:
            return self._bytes_for_cpp(worlds) + solver_bytes
        batch_size = self.batch_size or max(self._shard_size(n) for _, n in worlds)
        # a sparse entry has an index as well, and is copied while its batch is built
        entry_bytes = 24 if self.is_sparse else 8
        sample_bytes = entry_bytes * self.entries_per_sample + 32
        return round(sample_bytes * (n_samples + rows * batch_size)) + solver_bytes

    def _bytes_for_cpp(self, worlds: Sequence[tuple[int, int]]) -> int:
        """Estimate the copies that C++ needs for these pairs of a seed and a number of nodes."""
        n_samples = len(self.train.targets)
        total = 0
        for _, n_nodes in worlds:
            total += 24 * n_samples  # the shards
            if self.uses_normal_equations(self._shard_size(n_nodes)):
                total += 3 * 8 * n_nodes * self.n_params**2  # they are copied twice to be stacked
            elif self.is_sparse and self.batch_size is None:
                # the slices of A and of its transpose, and as much again twice while they are built
                total += 3 * 24 * (self.entries_per_sample + 1) * n_samples
        return total
