"""Says which settings of a run are its conditions, and which belong to its method.

Reports compare runs under equal conditions, and tuning a condition lets the easiest one win.
"""

from __future__ import annotations

import functools
from enum import Enum, auto

from teleport_bench.core.dotted_keys import is_part


class Condition(Enum):
    """What a setting changes about the task that a run is given."""

    PROBLEM = auto()
    NODES = auto()
    BUDGET = auto()
    TARGET = auto()
    FAULTS = auto()
    OBJECTIVE = auto()


EFFECTS: dict[str, Condition | None] = {
    **dict.fromkeys(("weight_decay", "problem.l2", "problem.augment"), Condition.OBJECTIVE),
    **dict.fromkeys(("problem.batch_size", "problem.batches", "problem.compile")),
    "problem.metrics": None,
    "problem": Condition.PROBLEM,
    "nodes": Condition.NODES,
    **dict.fromkeys(("rounds", "budget"), Condition.BUDGET),
    "stop.every": None,
    "stop": Condition.TARGET,
    **dict.fromkeys(("loss", "losses", "bursts", "away", "noise", "byzantine"), Condition.FAULTS),
    **dict.fromkeys(("algorithm.slow", "algorithm.slow_by"), Condition.FAULTS),
    # how a method communicates
    **dict.fromkeys(("algorithm", "active", "share", "topology", "mixing", "ending", "network")),
    # how it takes a step
    **dict.fromkeys(("lr", "schedule", "optimizer", "momentum", "nesterov", "accumulate", "clip")),
    # how a run is computed and observed
    **dict.fromkeys(("seed", "precision", "storage", "eval_every", "eval_at", "metrics")),
}
"""The condition that a setting and all under it change; None if it is no condition.

Every setting of a run is here, by its name in records. The first matching key decides.
"""


@functools.cache
def condition_of(key: str) -> Condition | None:
    """Return the condition that a dotted key changes, if any."""
    return next((effect for whole, effect in EFFECTS.items() if is_part(key, whole)), None)


OF_OBJECTIVE = (
    *("objective", "objective_gap", "objective_gap_rows", "gradient_norm2"),
    *("distance", "distance_rows", "relative_error"),
)
"""The metrics that refer to the function which a run minimises, or to its minimum."""


def objective_of(metric: str) -> list[str]:
    """Return the settings of the objective that change what a metric measures."""
    if metric in OF_OBJECTIVE:
        return [key for key in EFFECTS if EFFECTS[key] is Condition.OBJECTIVE]
    return ["problem.l2"] if metric == "train_loss" else []  # that loss includes the regulariser


def changes_problem(key: str) -> bool:
    """Tell whether a setting changes what is minimised, unlike the batch size, for example."""
    return is_part(key, "problem") and condition_of(key) is not None
