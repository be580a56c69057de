"""The warning for runs that spend most of their time on evaluations."""

from __future__ import annotations

import warnings
from bisect import bisect_right
from collections.abc import Mapping, Sequence

from teleport_bench.core.errors import TeleportRuntimeWarning
from teleport_bench.problems.learning import Learning
from teleport_bench.spec.run import Run

NOTICEABLE = 10.0
"""No warning about slow evaluations is given if they take fewer seconds than this in total."""


class EvaluationWatch:
    """Warns once if evaluations will take longer than the rounds, at the pace of both so far.

    Args:
        run: One of the runs that are executed together.
        evaluated: The rounds after which it is evaluated or checks its target, ascending.
    """

    def __init__(self, run: Run, evaluated: Sequence[int]) -> None:
        self._run = run
        self._evaluated = evaluated
        self._warned = False

    def check(self, t: int, seconds: Mapping[str, float]) -> None:
        """Compare the times, and warn if evaluations take more.

        Args:
            t: The number of rounds so far, at least 1.
            seconds: The time so far in data, gradients, mixing and metrics.
        """
        if self._warned or seconds["metric"] < NOTICEABLE:
            return
        # extrapolate both times to the whole run
        evaluating = seconds["metric"] * len(self._evaluated) / bisect_right(self._evaluated, t)
        training = (sum(seconds.values()) - seconds["metric"]) * self._run.spec.rounds / t
        if evaluating <= training:
            return
        self._warned = True
        remedies = ["evaluate less often (eval_every)"]
        if self._run.spec.stop:
            remedies.append("check the target less often (stop.every)")
        if isinstance(self._run.problem, Learning):
            remedies.append("evaluate fewer samples (the problem's option eval_samples)")
        warnings.warn(
            f"teleport_bench: evaluations take more time than training: {', or '.join(remedies)}",
            TeleportRuntimeWarning,
            stacklevel=1,  # one place, so that Python shows the text once
        )
