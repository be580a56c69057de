"""Migrates a suite.json of an earlier format. Nothing else knows these formats."""

from __future__ import annotations

import functools
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from teleport_bench.core.defaults import Defaults
from teleport_bench.core.errors import UserError
from teleport_bench.legacy.rules import EARLIER_RULES
from teleport_bench.search.races import TIE_TOLERANCE

FORMAT = 2
"""The format of the suite.json that is written today. Up to 0.7.0, the file had no number."""


def migrated(content: dict[str, Any]) -> dict[str, Any]:
    """Return a parsed suite.json in today's format. Raises UserError for a later one."""
    number = content.get("format", 1)
    if number > FORMAT:
        raise UserError(
            f"a later release has stored this suite in format {number}, and this one reads up to "
            f"format {FORMAT}: upgrade teleport-bench"
        )
    if number == 1:
        added = {"format": FORMAT, "rules": _rules_of_format_1(content), "defaults": _of_format_1()}
        return content | added
    return content


def _rules_of_format_1(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of `Rules`. Format 1 named each later rule that its suite needed."""
    has_tuned = "tune" in content.get("suite", {})
    return {
        "candidates": "paper" if "candidates" in content else "powers_of_two",
        "tuning_version": int(content.get("tuning_rules", EARLIER_RULES)),
        "counts_idle_nodes": content.get("lengths") is None,
        "adds_named_latency": True,
        "guesses_spaces": "spaces" not in content,
        "excludes_resolved": True,
        # A suite that was stored without tuning has no choices to keep.
        "tie_tolerance": float(content.get("tie_tolerance", 0.0 if has_tuned else TIE_TOLERANCE)),
    }


@functools.cache
def _of_format_1() -> Defaults:
    """Return all defaults of 0.7.0, which no earlier release had otherwise."""
    return dict(json.loads(Path(__file__).with_name("defaults_0_7_0.json").read_bytes()))
