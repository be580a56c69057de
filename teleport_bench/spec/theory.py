"""The settings of the tables of convergence rates."""

from __future__ import annotations

from typing import Annotated, TypeVar

from pydantic import (
    AfterValidator,
    Field,
)

from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import (
    TOPOLOGIES,
    BuiltIn,
)
from teleport_bench.core.strict_model import StrictModel

T = TypeVar("T")


# Sizes are limited more tightly, since a graph of each size is built; rounds only enter formulas.
Listed = Annotated[
    list[T], Field(min_length=1, max_length=100), AfterValidator(lambda values: sorted(set(values)))
]
Sizes = Listed[Annotated[int, Field(gt=0, le=2**20)]]
Rounds = Listed[Annotated[int, Field(gt=0, le=10**18)]]


def _check_magnitude(value: float) -> float:
    if value > 1e50:  # so that a product of several constants does not overflow
        raise UserError(f"expected at most 1e50, got {value}")
    return value


Positive = Annotated[float, Field(gt=0), AfterValidator(_check_magnitude)]
NonNegative = Annotated[float, Field(ge=0), AfterValidator(_check_magnitude)]


class Constants(StrictModel):
    """The constants of a problem that appear in the convergence bounds."""

    L: Positive = 1.0
    """The smoothness constant of each node's objective."""
    r0: Positive = 1.0
    """The initial suboptimality, f(x0) - min f."""
    sigma2: NonNegative = 1.0
    """The variance of a stochastic gradient."""
    zeta2: NonNegative = 1.0
    """The heterogeneity: the mean squared distance of the nodes' gradients from their mean."""


ONES = Constants()


class TheorySpec(Constants):
    """The settings for the tables and the figure of convergence bounds."""

    nodes: Sizes = [8, 32, 128]
    """The numbers of nodes n for which the bounds are evaluated."""
    rounds: Rounds = [100, 10_000, 1_000_000]
    """The numbers of rounds T for which the bounds are evaluated."""
    topologies: Annotated[list[TOPOLOGIES.field()], Field(min_length=1, max_length=100)] = [  # type: ignore[valid-type]
        BuiltIn(name) for name in ("ring", "torus", "exponential", "complete")
    ]
    """The graphs for which the bounds are evaluated."""
