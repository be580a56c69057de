"""Schedules. Each returns a function from the round t to a factor on the learning rate."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Annotated

from pydantic import Field, NonNegativeInt, PositiveInt

from teleport_bench.core.registry import SCHEDULES
from teleport_bench.core.strict_model import ROUNDS

Factor = Callable[[int], float]
Fraction = Annotated[float, Field(ge=0, le=1)]
Warmup = Annotated[NonNegativeInt, ROUNDS]
Milestone = Annotated[PositiveInt, ROUNDS]


def constant_factor(t: int) -> float:  # noqa: ARG001
    """Return 1 in every round. Callers that recognise this function need not call it."""
    return 1.0


def _with_warmup(factor: Factor, warmup: int) -> Factor:
    """Add a linear warm-up: round t < warmup has the factor (t + 1) / (warmup + 1)."""
    return lambda t: (t + 1) / (warmup + 1) if t < warmup else factor(t)


@SCHEDULES.register("constant")
def constant(rounds: int, *, warmup: Warmup = 0) -> Factor:  # noqa: ARG001
    """A constant learning rate, after an optional linear warm-up.

    Args:
        rounds: The number of rounds of the run.
        warmup: The number of warm-up rounds.

    Returns:
        The factor on the learning rate, as a function of the round.
    """
    return _with_warmup(constant_factor, warmup) if warmup else constant_factor


@SCHEDULES.register("cosine")
def cosine(rounds: int, *, warmup: Warmup = 0, final: Fraction = 0.0) -> Factor:
    """Cosine annealing from the full learning rate, after an optional linear warm-up.

    Args:
        rounds: The number of rounds of the run.
        warmup: The number of warm-up rounds.
        final: The fraction of the learning rate that is left at the end of the run.

    Returns:
        The factor on the learning rate, as a function of the round.
    """
    span = max(1, rounds - warmup)

    def factor(t: int) -> float:
        return final + (1 - final) * 0.5 * (1 + math.cos(math.pi * (t - warmup) / span))

    return _with_warmup(factor, warmup)


@SCHEDULES.register("inverse_time")
def inverse_time(
    rounds: int,  # noqa: ARG001
    *,
    offset: Annotated[float, Field(gt=0), ROUNDS] = 100.0,
    warmup: Warmup = 0,
) -> Factor:
    """The learning rate a / (t + b) of strongly convex theory: set lr = a / b and offset = b.

    The factor on `lr` in round t = 0, 1, .. is offset / (t + offset). After a linear warm-up, t
    counts from its end.

    Args:
        rounds: The number of rounds of the run.
        offset: The number of rounds after which the learning rate has fallen to half.
        warmup: The number of warm-up rounds.

    Returns:
        The factor on the learning rate, as a function of the round.
    """
    return _with_warmup(lambda t: offset / (t - warmup + offset), warmup)


@SCHEDULES.register("step")
def step(
    rounds: int,  # noqa: ARG001
    *,
    milestones: tuple[Milestone, ...],
    factor: Fraction = 0.1,
    warmup: Warmup = 0,
) -> Factor:
    """Step decay at given rounds, after an optional linear warm-up.

    Args:
        rounds: The number of rounds of the run.
        milestones: The rounds at which the learning rate decays.
        factor: What the learning rate is multiplied by at each milestone.
        warmup: The number of warm-up rounds.

    Returns:
        The factor on the learning rate, as a function of the round.
    """
    return _with_warmup(lambda t: factor ** sum(t >= m for m in milestones), warmup)


@SCHEDULES.register("trapezoid")
def trapezoid(rounds: int, *, decay: Fraction = 0.2, warmup: Warmup = 0) -> Factor:
    """A constant learning rate that falls linearly to zero at the end, after an optional warm-up.

    It is also known as warmup-stable-decay. With decay = 1 it is a linear schedule, and with
    decay = 0 a constant one.

    Args:
        rounds: The number of rounds of the run.
        decay: The share of the rounds after the warm-up in which the learning rate falls.
        warmup: The number of warm-up rounds.

    Returns:
        The factor on the learning rate, as a function of the round.
    """
    if decay == 0:
        return _with_warmup(constant_factor, warmup)
    span = max(1, rounds - warmup)
    return _with_warmup(lambda t: min(1.0, max(0, warmup + span - t) / (decay * span)), warmup)
