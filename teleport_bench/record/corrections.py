"""Corrections of this package that change results, and the stored records that each affects.

A record has the number of the last correction that its code contained (`made.code.corrections`).
To add a correction, append it to `CORRECTIONS` with the next number.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import NamedTuple

from teleport_bench.record.records import has_one_scale
from teleport_bench.record.schema import Record


class Correction(NamedTuple):
    """A correction of results.

    number: Code with this number of `LATEST`, or a higher one, has the correction.
    fault: What earlier code did wrong, as the end of "earlier rules, by which ..".
    affects: Whether the fault may have changed a record of earlier code by more than rounding.
    """

    number: int
    fault: str
    affects: Callable[[Record], bool]


def _is_before_numbers(record: Record) -> bool:
    """Whether a record is older than the corrections of December 21, 2026, which had no number."""
    version = re.match(
        r"(\d+)\.(\d+)\.?(\d*)\.?(?:dev(\d+))?", record.made.code.get("version") or ""
    )
    numbers = tuple(int(part or 0) for part in version.groups()) if version else ()
    return numbers < (0, 2, 1, 965) or record.made.date < "2026-12-21T05:50"


def _has_unequal_weights(record: Record) -> bool:
    """Whether the gradients of the nodes have different factors."""
    partition = record.spec["problem"].get("partition", {})
    return partition.get("weights") == "samples" and "shard_sizes" in record.problem


def _counts_byzantine_models(record: Record) -> bool:
    return bool(record.spec.get("byzantine")) and _is_before_numbers(record)


def _weights_adamw_wrongly(record: Record) -> bool:
    adamw = record.spec.get("optimizer", {}).get("name") == "adamw"
    return adamw and _has_unequal_weights(record) and _is_before_numbers(record)


def _reaches_target_early(record: Record) -> bool:
    return record.reached_at is not None and record.spec["stop"]["window"] > 1


CORRECTIONS = (
    Correction(1, "the metrics included the models of Byzantine nodes", _counts_byzantine_models),
    Correction(1, "AdamW treated nodes of unequal weights differently", _weights_adamw_wrongly),
    Correction(1, "a target could count as reached before it was met", _reaches_target_early),
)

LATEST = max(correction.number for correction in CORRECTIONS)
"""The number that new records get."""


def faults_of(record: Record, run_id: str) -> list[str]:
    """Find the corrections that a stored record lacks.

    Args:
        record: The record.
        run_id: The id of its run today. Some corrections changed the ids of the runs they affect.

    Returns:
        The `fault` of each correction that affects the record; empty if it is up to date.
    """
    contained = record.made.code.get("corrections", 0)
    if record.status == "failed":
        return []
    faults = [c.fault for c in CORRECTIONS if c.number > contained and c.affects(record)]
    if record.id != run_id and has_one_scale(record.spec):
        faults.append("QSGD had one scale for a whole message")
    elif record.id != run_id:
        faults.append("lost messages and random graphs were drawn once for all rounds")
    return faults
