"""Validated types that the keys of several tables of a suite share."""

from __future__ import annotations

from typing import Annotated

from pydantic import AfterValidator

from teleport_bench.core.errors import UserError, suggest_name
from teleport_bench.core.metrics import METRICS
from teleport_bench.core.registry import PROBLEMS


def distinct[T](values: list[T]) -> list[T]:
    """Return a list unchanged, or raise `UserError` if it has duplicates."""
    if len(set(values)) < len(values):
        raise UserError(f"expected each value once, got {values}")
    return values


def _check_metric(name: str) -> str:
    if name not in METRICS:
        PROBLEMS.names()  # imports all problems, which may register metrics
    if name not in METRICS:
        raise UserError(f"unknown metric '{name}'{suggest_name(name, METRICS)}")
    return name


MetricName = Annotated[str, AfterValidator(_check_metric)]
