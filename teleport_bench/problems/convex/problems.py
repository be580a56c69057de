"""The problems `logistic_regression` and `least_squares`."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Annotated, Literal

import numpy as np
import torch
from pydantic import Field, NonNegativeFloat

from teleport_bench.core.errors import UserError, counted
from teleport_bench.core.registry import DATA, PARTITIONS, PROBLEMS, Choice
from teleport_bench.data.array_files import Arrays
from teleport_bench.problems.base import Member
from teleport_bench.problems.convex.fleet import FleetLinear
from teleport_bench.problems.convex.linear import BatchSize, LinearProblem
from teleport_bench.problems.convex.losses import Floats, LogisticLoss, SquaredLoss


@PROBLEMS.register("logistic_regression")
class LogisticRegression(LinearProblem):
    """Binary logistic regression: f_i(x) = mean of log(1 + exp(-b a^T x)) + l2/2 ||x||^2.

    The mean is over the samples (a, b) of node i, with b = -1 or +1. All nodes start from x = 0.
    The minimum of f = (1/n) sum_i f_i is solved for by Newton's method in float64, so runs have the
    metrics `objective_gap`, `gradient_norm2`, `distance` and `distance_rows`. A run's
    `weight_decay` adds to `l2`. `test_loss` and `test_accuracy` are evaluated on request
    (`metrics`), if the data have a test set.

    Args:
        data: The data set: a registered name, or a dict with the name and options.
        l2: The coefficient of the regulariser. With 0 there is no minimum if the classes are
            separable, and the run is refused.
        partition: How the training samples are divided among the nodes.
        batch_size: The number of samples in one stochastic gradient, or "full" for the exact
            gradient on all samples of the node.
        batches: Whether batches are drawn with "replacement", or by epochs ("shuffle").
        intercept: Whether to append a feature that is always 1. Its weight is regularised too.
        positive: The labels that count as +1, such as [0, 1, 2, 3, 4] for digits. By default the
            data must have two labels, and the larger one is +1.
    """

    loss = LogisticLoss()
    on_request = ("test_loss", "test_accuracy")

    def __init__(
        self,
        *,
        data: DATA.field(),  # type: ignore[valid-type]
        l2: NonNegativeFloat = 0.0,
        partition: PARTITIONS.field() = "iid",  # type: ignore[valid-type]
        batch_size: BatchSize = "full",
        batches: Literal["replacement", "shuffle"] = "replacement",
        intercept: bool = False,
        positive: Annotated[tuple[int, ...], Field(min_length=1)] | None = None,
    ) -> None:
        super().__init__(
            data=data,
            l2=l2,
            partition=partition,
            batch_size=batch_size,
            batches=batches,
            intercept=intercept,
        )
        self.positive = positive

    def fleet(self, members: Sequence[Member], device: torch.device) -> FleetLinear:
        return FleetLinear(self, members, device)

    def samples(self, part: str) -> Arrays | None:
        arrays = self.features.parts().get(part)
        if arrays is None:
            return None
        is_positive = np.isin(arrays.targets, self._positive_labels)
        return Arrays(arrays.inputs, np.where(is_positive, 1.0, -1.0))

    @functools.cached_property
    def _positive_labels(self) -> Floats:
        """The labels that count as +1. Raises UserError unless both classes have labels."""
        parts = self.features.parts().values()
        labels = np.unique(np.concatenate([arrays.targets for arrays in parts]))
        listed = ", ".join(f"{label:g}" for label in labels[:10])
        subject = f"{self.features.name} has {counted(len(labels), 'label')} ({listed})"
        if self.positive is None:
            if len(labels) != 2:
                raise UserError(
                    f"{subject}, expected two: list those that count as +1 in the option "
                    "'positive', or use the problem 'classification' or 'least_squares'"
                )
            return labels[1:]
        if not set(self.positive) < set(labels):
            raise UserError(
                f"{subject}, but positive = {list(self.positive)}: list some of them, and not all"
            )
        return np.array(self.positive, dtype=np.float64)


@PROBLEMS.register("least_squares")
class LeastSquares(LinearProblem):
    """Least squares, or ridge regression: f_i(x) = mean of 1/2 (a^T x - b)^2 + l2/2 ||x||^2.

    The mean is over the samples (a, b) of node i. All nodes start from x = 0. The minimum of
    f = (1/n) sum_i f_i is solved for in float64, so runs have the metrics `objective_gap`,
    `gradient_norm2`, `distance` and `distance_rows`. A run's `weight_decay` adds to `l2`.
    `test_loss` is evaluated on request (`metrics`), if the data have a test set.

    Args:
        data: The data set: a registered name, or a dict with the name and options.
        l2: The coefficient of the regulariser. If it is 0 and the features are linearly dependent,
            distances refer to the minimiser with the least norm.
        partition: How the training samples are divided among the nodes.
        batch_size: The number of samples in one stochastic gradient, or "full" for the exact
            gradient on all samples of the node.
        batches: Whether batches are drawn with "replacement", or by epochs ("shuffle").
        intercept: Whether to append a feature that is always 1. Its weight is regularised too.
    """

    loss = SquaredLoss()
    on_request = ("test_loss",)

    def __init__(
        self,
        *,
        data: DATA.field(),  # type: ignore[valid-type]
        l2: NonNegativeFloat = 0.0,
        partition: PARTITIONS.field() = "iid",  # type: ignore[valid-type]
        batch_size: BatchSize = "full",
        batches: Literal["replacement", "shuffle"] = "replacement",
        intercept: bool = False,
    ) -> None:
        if DATA.built_in_name(data) == "table" and data["classes"] is None:
            data = Choice(data | {"classes": False})  # or integers would be renumbered as classes
        super().__init__(
            data=data,
            l2=l2,
            partition=partition,
            batch_size=batch_size,
            batches=batches,
            intercept=intercept,
        )

    def fleet(self, members: Sequence[Member], device: torch.device) -> FleetLinear:
        return FleetLinear(self, members, device)

    def samples(self, part: str) -> Arrays | None:
        return self.features.parts().get(part)
