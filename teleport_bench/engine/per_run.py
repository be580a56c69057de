"""Numbers in which the runs of a fleet differ, such as the momentum, for the steps of this package.

A step computes with them as with floats, and passes the results to `Round.combine`. Each run's
number goes through the same arithmetic as when the run is alone, and so has the same bits.
"""

from __future__ import annotations

import copy
import operator
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn, cast

from teleport_bench.algorithms import Algorithm
from teleport_bench.core.errors import UserError


class SharedFleetError(UserError):
    """In a late round, a step has turned out to need a fleet for each run."""


def _for_each_run(function: Callable[[float, float], float]) -> Callable[[PerRun, Any], PerRun]:
    """Return the operator of `PerRun` that applies a function to each run's operands."""

    def apply(self: PerRun, other: Any) -> PerRun:
        if isinstance(other, PerRun):
            return PerRun(tuple(map(function, self.values, other.values)))
        if isinstance(other, int | float):
            return PerRun(tuple(function(value, other) for value in self.values))
        return cast(PerRun, NotImplemented)  # a `Rate` then takes this object as its factor

    return apply


@dataclass(frozen=True, eq=False)
class PerRun:
    """A number for each run of a fleet. Any use but arithmetic raises SharedFleetError."""

    values: tuple[float, ...]

    __add__ = __radd__ = _for_each_run(operator.add)
    __mul__ = __rmul__ = _for_each_run(operator.mul)
    __sub__ = _for_each_run(operator.sub)
    __rsub__ = _for_each_run(lambda value, other: other - value)
    __truediv__ = _for_each_run(operator.truediv)
    __rtruediv__ = _for_each_run(lambda value, other: other / value)

    def __neg__(self) -> PerRun:
        return self * -1.0

    def _refuse(self, *_: object) -> NoReturn:
        raise SharedFleetError("a step needs one value of a number in which the runs differ")

    __bool__ = __float__ = __eq__ = __lt__ = __le__ = __gt__ = __ge__ = _refuse
    __hash__ = object.__hash__


def per_run(numbers: Iterable[float]) -> float | PerRun:
    """Return the numbers of the runs; a plain float if they are equal."""
    values = tuple(numbers)
    return values[0] if len(set(values)) == 1 else PerRun(values)


def joined(algorithms: Sequence[Algorithm]) -> Algorithm:
    """Return a copy of the first algorithm with a `PerRun` for each float in which they differ."""
    algorithm = copy.copy(algorithms[0])
    for name, value in vars(algorithms[0]).items():
        if isinstance(value, float):
            vars(algorithm)[name] = per_run(vars(each)[name] for each in algorithms)
    return algorithm
