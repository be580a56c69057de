"""What algorithms and topologies may know about the data of the nodes."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from teleport_bench.core.errors import UserError


class NodeData:
    """The nodes of a run, and how many samples each has. Data are only read when asked for.

    Args:
        n_nodes: The number of nodes.
        seed: The run's seed.
        count: Counts the samples of each class at each node, as `Problem.count_samples` does.
        stored: `read` of an earlier object, which then answers in place of `count`.

    Attributes:
        n_nodes: The number of nodes.
        seed: The run's seed.
        read: What has been asked for so far. Records store it, so that their costs can be computed
            without the data.
    """

    def __init__(
        self,
        n_nodes: int,
        seed: int,
        count: Callable[[], NDArray[np.int64]],
        stored: Mapping[str, Any] | None = None,
    ) -> None:
        self.n_nodes = n_nodes
        self.seed = seed
        self._count = count
        self.read: dict[str, Any] = dict(stored or {})

    @functools.cached_property
    def sizes(self) -> NDArray[np.int64]:
        """The number of training samples at each node, (n,); 1 if the problem has no samples."""
        if "sizes" not in self.read:
            self.read["sizes"] = self._count().sum(1).tolist()
        return np.array(self.read["sizes"], dtype=np.int64)

    @functools.cached_property
    def labels(self) -> NDArray[np.int64]:
        """The number of training samples of each class at each node, (n, classes).

        Raises:
            UserError: If the samples of the problem have no classes.
        """
        if self.counts.shape[1] < 2:
            raise UserError(
                "the labels of the nodes are needed, but the samples of this problem have no "
                "classes: use a problem such as classification"
            )
        return self.counts

    @functools.cached_property
    def counts(self) -> NDArray[np.int64]:
        """The same as `labels`, but samples without classes count as one class."""
        if "labels" not in self.read:
            self.read["labels"] = self._count().tolist()
        return np.array(self.read["labels"], dtype=np.int64)
