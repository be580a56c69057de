"""Numbers in which the runs of a fleet differ, such as the momentum or an algorithm's options.

A step computes with them as with floats, and passes the results to `Round.combine` or applies them
to the rows of a tensor. Each run's number goes through the same arithmetic as when the run is
alone, and so has the same bits.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn, cast

import torch
from torch import Tensor

from teleport_bench.algorithms import Algorithm
from teleport_bench.core.errors import UserError

NEEDS_ONE_VALUE = "a step needs one value of a number in which the runs differ"

WITH_COLUMNS = frozenset(
    spelling.format(name)
    for name in ("add", "sub", "mul")
    for spelling in ("{}", "{}_", "__{}__", "__r{}__", "__i{}__")
)
"""The functions of torch that give the same bits with a column of numbers as with each alone.

Division does not: on CUDA, torch multiplies by the reciprocal of a single number.
"""

ColumnOf = Callable[["PerRun", torch.dtype], Tensor]
"""Returns the number of each model's run, (models, 1)."""


class SharedFleetError(UserError):
    """In a late round, a step has turned out to need a fleet for each run."""


def _for_each_run(function: Callable[[float, float], float]) -> Callable[[PerRun, Any], PerRun]:
    """Return the operator of `PerRun` that applies a function to each run's operands."""

    def apply(self: PerRun, other: Any) -> PerRun:
        if not isinstance(other, PerRun | int | float):
            return cast(PerRun, NotImplemented)  # a `Rate` or a tensor then takes this object
        others = other.values if isinstance(other, PerRun) else (other,) * len(self.values)
        try:
            return PerRun(tuple(map(function, self.values, others, strict=True)), self.column_of)
        except ArithmeticError:  # only the run that divides by zero should fail
            raise SharedFleetError(NEEDS_ONE_VALUE) from None

    return apply


@dataclass(frozen=True, eq=False)
class PerRun:
    """A number for each run of a fleet. Any use but arithmetic raises SharedFleetError."""

    values: tuple[float, ...]
    column_of: ColumnOf | None = None
    """Needed for arithmetic with tensors."""

    __add__ = __radd__ = _for_each_run(operator.add)
    __mul__ = __rmul__ = _for_each_run(operator.mul)
    __sub__ = _for_each_run(operator.sub)
    __rsub__ = _for_each_run(lambda value, other: other - value)
    __truediv__ = _for_each_run(operator.truediv)
    __rtruediv__ = _for_each_run(lambda value, other: other / value)
    __pow__ = _for_each_run(operator.pow)

    def __neg__(self) -> PerRun:
        return self * -1.0

    def _refuse(self, *_: object) -> NoReturn:
        raise SharedFleetError(NEEDS_ONE_VALUE)

    __bool__ = __float__ = __hash__ = __str__ = _refuse
    __eq__ = __lt__ = __le__ = __gt__ = __ge__ = _refuse

    @classmethod
    def __torch_function__(
        cls,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        """Apply each run's number to its rows of a tensor, (models, width)."""
        if func.__name__ in WITH_COLUMNS and len(args) == 2 and not kwargs:
            x, number = args
            is_matrix = isinstance(x, Tensor) and x.ndim == 2
            if is_matrix and x.dtype in (torch.float32, torch.float64) and number.column_of:
                column = number.column_of(number, x.dtype)
                if len(column) == len(x):
                    return func(x, column)
        raise SharedFleetError(NEEDS_ONE_VALUE)


def per_run(numbers: Iterable[float], column_of: ColumnOf | None = None) -> float | PerRun:
    """Return the numbers of the runs; a plain float if they are equal."""
    values = tuple(numbers)
    return values[0] if len(set(values)) == 1 else PerRun(values, column_of)


def with_numbers(algorithm: Algorithm, numbers: Mapping[str, object]) -> Algorithm:
    """Return a copy of an algorithm in which some attributes have other values."""
    # `copy.copy` would add a cache to the class, which changes the version of a script's algorithm
    changed = object.__new__(type(algorithm))
    vars(changed).update(vars(algorithm) | dict(numbers))
    return changed


def joined(algorithms: Sequence[Algorithm], column_of: ColumnOf) -> Algorithm:
    """Return a copy of the first algorithm with a `PerRun` for each float in which they differ."""
    names = (name for name, value in vars(algorithms[0]).items() if isinstance(value, float))
    numbers = {
        name: per_run((vars(each)[name] for each in algorithms), column_of) for name in names
    }
    return with_numbers(algorithms[0], numbers)
