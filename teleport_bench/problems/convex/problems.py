"""The problems `logistic_regression` and `least_squares`."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Annotated, Literal

import numpy as np
import torch
from pydantic import Field, NonNegativeFloat

from teleport_bench.core.absent import Absent
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import DATA, PARTITIONS, PROBLEMS, Choice
from teleport_bench.data.array_files import Arrays
from teleport_bench.data.labels import Label, classes_named, describe_labels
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
        l2: The coefficient of the regulariser. With 0 there is no minimum if a hyperplane separates
            the classes in some samples, as in a1a, w8a and mushrooms, and the run is refused before
            it starts.
        partition: How the training samples are divided among the nodes.
        batch_size: The number of samples in one stochastic gradient, or "full" for the exact
            gradient on all samples of the node.
        batches: Whether batches are drawn with "replacement", or by epochs ("shuffle").
        intercept: Whether to append a feature that is always 1. Its weight is regularised too.
        positive: The labels that count as +1, as the files write them, such as [0, 1, 2, 3, 4] for
            digits or ["setosa"]. If no label is a number, integers count the classes from 0 in
            sorted order. By default the data must have two labels, and the larger one is +1.
        rotate: Whether to turn the features by a fixed random rotation. That changes neither the
            minimum nor the losses of gradient descent. It takes away what Adam and sparse messages
            gain from features of very different sizes, such as pixels that are nearly always 0.
    """

    loss = LogisticLoss()
    on_request = ("test_loss", "test_accuracy", "objective_gap_rows")

    def __init__(
        self,
        *,
        data: DATA.field(),  # type: ignore[valid-type]
        l2: NonNegativeFloat = 0.0,
        partition: PARTITIONS.field() = "iid",  # type: ignore[valid-type]
        batch_size: BatchSize = "full",
        batches: Literal["replacement", "shuffle"] = "replacement",
        intercept: bool = False,
        positive: Annotated[tuple[Label, ...], Field(min_length=1)] | None = None,
        rotate: Annotated[bool, Absent(False)] = False,
    ) -> None:
        super().__init__(
            data=data,
            l2=l2,
            partition=partition,
            batch_size=batch_size,
            batches=batches,
            intercept=intercept,
            rotate=rotate,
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
        """The targets that count as +1. Raises UserError unless both classes have labels."""
        parts = self.features.parts().values()
        targets = np.unique(np.concatenate([arrays.targets for arrays in parts]))
        written = self.features.labels
        labels = [written[int(target)] for target in targets] if written else targets.tolist()
        subject = f"{self.features.name} has {describe_labels(labels)}"
        if self.positive is None:
            if len(labels) != 2:
                raise UserError(
                    f"{subject}, expected two: list those that count as +1 in the option "
                    "'positive', or use the problem 'classification' or 'least_squares'"
                )
            return targets[1:]
        is_table = DATA.built_in_name(self.data) == "table"
        if is_table and self.data["standardise"] and not written:
            self._check_classes_of_table(targets)
        chosen = [targets[classes_named(name, labels)].tolist() for name in self.positive]
        positive = sorted(set().union(*chosen))
        if not all(chosen) or len(positive) == len(targets):
            raise UserError(
                f"{subject}, but positive = {list(self.positive)}: list some of them, and not all"
            )
        return np.array(positive)

    def _check_classes_of_table(self, targets: Floats) -> None:
        """Raise UserError if a table took its labels for quantities, and so has scaled them."""
        if targets[0] < 0:  # they have the mean 0, while classes are numbered from 0
            raise UserError(
                f"the column '{self.data['target']}' was read as a quantity, so 'positive' cannot "
                "refer to its labels: set classes = true in the data"
            )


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
    on_request = ("test_loss", "objective_gap_rows")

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
        arrays = self.features.parts().get(part)
        labels = self.features.labels
        if arrays is not None and DATA.built_in_name(self.data) == "npz" and len(labels) > 2:
            raise UserError(
                f"{self.features.name} has {len(labels)} classes as targets, such as "
                f"{labels[0]!r}, expected numbers: use the problem 'classification'"
            )
        return arrays
