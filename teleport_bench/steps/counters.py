"""Tells a count that a step only keeps, as for debugging, from a shared variable that it uses.

Both outlive a run, but only the latter lets a run depend on those before it. So each number that
the step changes is replaced by one that cannot be read, and the step is rehearsed again.
"""

from __future__ import annotations

import itertools
import types
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple, NoReturn, Self

from teleport_bench.algorithms import State
from teleport_bench.models.seeding import GLOBAL_GENERATORS
from teleport_bench.native.step_variables import StepVariables
from teleport_bench.steps.calls import STEADY_ROUND
from teleport_bench.steps.dry_run import DryRound, Step, components_of, dry_run
from teleport_bench.steps.rehearsal import Doubt, Rehearsal
from teleport_bench.steps.watch import WatchedRound

NUMBERS = (int, float)


class _Unreadable:
    """A number to which others can be added. Any other use of it raises TypeError."""

    def __add__(self, other: object) -> Self:
        return self

    def _refuse(self, *_: object) -> NoReturn:
        raise TypeError("the count is used")

    __sub__ = __add__
    __bool__ = __eq__ = __hash__ = _refuse  # which any other object would answer


class _Slot(NamedTuple):
    """A place that holds a number: an entry of a dict or list, or an attribute."""

    holder: Any
    key: Any

    def read(self) -> object:
        """Return the present value."""
        if isinstance(self.holder, dict | list):
            return self.holder[self.key]
        return getattr(self.holder, self.key)

    def write(self, value: object) -> None:
        """Replace the value."""
        if isinstance(self.holder, dict | list):
            self.holder[self.key] = value
        else:
            setattr(self.holder, self.key, value)


def only_counts(step: Step, shape: tuple[int, int], n_rounds: int) -> bool:
    """Tell whether a step only adds to the shared variables that it changes, in so many rounds."""
    with GLOBAL_GENERATORS:  # as in any rehearsal, which would see the replaced numbers
        shared = StepVariables(*components_of(step.build()))
        try:
            for slot in _changing_numbers(step, shape):
                slot.write(_Unreadable())
            seen = Rehearsal(step).seen(n_rounds)
        except Exception:  # a user's code may raise anything
            return False
        finally:
            shared.restore()
    # After an error that the step catches, or a decision by values, it may use the count unseen.
    is_certain = seen.doubt in (None, Doubt.PICKS) and not shared.may_hide_errors
    return is_certain and not seen.shared_variable


def _changing_numbers(step: Step, shape: tuple[int, int]) -> list[_Slot]:
    """Find the numbers that a steady round changes, and that other instances of a step reach."""
    algorithm = step.build()
    unused = components_of(step.build())
    r = DryRound(step, shape)
    changing: list[_Slot] = []

    def take_step(state: State) -> State:
        before = [(slot, slot.read()) for slot in _numbers_in(StepVariables(*unused).holders)]
        state = WatchedRound(r, step).step(algorithm, state)
        changing[:] = [slot for slot, value in before if slot.read() != value]
        return state

    next(itertools.islice(dry_run(algorithm, r, take_step), STEADY_ROUND + 1, None))
    return changing


def _numbers_in(holders: Iterable[Any]) -> Iterator[_Slot]:
    """Yield the places of the numbers in dicts, lists, classes, closures and objects."""
    for holder in holders:
        slots: list[_Slot]
        if isinstance(holder, dict):
            slots = [_Slot(holder, key) for key in holder]
        elif isinstance(holder, list):
            slots = [_Slot(holder, index) for index in range(len(holder))]
        elif isinstance(holder, types.FunctionType):
            slots = [_Slot(cell, "cell_contents") for cell in holder.__closure__ or ()]
        else:
            attributes = getattr(holder, "__dict__", {})
            slots = [_Slot(holder, key) for key in attributes if type(attributes[key]) in NUMBERS]
        yield from (slot for slot in slots if type(slot.read()) in NUMBERS)
