"""Gives the plan in a suite that an earlier release pickled the attributes of today's."""

from __future__ import annotations

from typing import Any

from teleport_bench.legacy.rules import EARLIER_RULES, Rules


def upgrade_plan(suite_state: dict[str, Any]) -> bool:
    """Change the plan in the state of an unpickled suite in place; tell whether that was needed."""
    plan = vars(suite_state["plan"])
    if "rules" in plan:
        return False
    plan["rules"] = Rules(
        candidates=suite_state.get("candidates", "powers_of_two"),
        tuning_version=plan.pop("tuning_rules", EARLIER_RULES),
        counts_idle_nodes=not plan["lengths"],  # as in suite.json, which omits empty ones
        adds_named_latency=True,
        guesses_spaces=True,
    )
    return True
