"""Converts epochs as the releases that stored no lengths did: by options, not by the account."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from teleport_bench.costs.budgets import Unit
from teleport_bench.spec.lengths import Converted, Converter, EpochLength, Equal, declared_batches
from teleport_bench.spec.planning import Planned, Planner


class EarlierConverter(Converter):
    """Counts `active` times `local_steps` batches in every round, also those of idle nodes."""

    def __init__(
        self, validate: Callable[[dict[str, Any]], Any], epoch_length: EpochLength, **planning: Any
    ) -> None:
        super().__init__(validate, epoch_length)
        self._planner = _WithoutBatches(validate, **planning)
        self._today = Converter(validate, epoch_length, **planning)

    def in_rounds(
        self, settings: Mapping[str, Any], equal: Equal = "rounds", topology: Any = "ring"
    ) -> Converted:
        """Convert the lengths, and note whether today's rule gives other rounds."""
        today = self._today.in_rounds(settings, equal, topology)
        earlier = super().in_rounds(settings, equal, topology)
        earlier.is_outdated = earlier.settings != today.settings
        return earlier

    def _batches_in_round(self, settings: Mapping[str, Any], unit: Unit) -> int | None:
        return declared_batches(settings, from_options=unit == "batches")


class _WithoutBatches(Planner):
    """Has no plan for batches, so that the converter falls back on the declared ones."""

    def plan(self, settings: Any, unit: Unit, *others: Any) -> Planned | None:
        return None if unit == "batches" else super().plan(settings, unit, *others)

    def plan_as_dsgd(self, settings: Any, unit: Unit, *others: Any) -> Planned | None:
        return None if unit == "batches" else super().plan_as_dsgd(settings, unit, *others)
