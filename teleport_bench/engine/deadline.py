"""Ends a run when its budget is spent, for steps whose costs are only known as they run."""

from __future__ import annotations

import bisect
import contextlib
from collections.abc import Iterator

from torch import Tensor

from teleport_bench.core.seeds import BLOCK
from teleport_bench.costs.budgets import TOLERANCE, Limits
from teleport_bench.engine.context import Context
from teleport_bench.engine.tally import Tally
from teleport_bench.spec.components import schedule_of


class Deadline:
    """Follows how much of its `budget` a run has spent.

    The run's `rounds` are only a limit, so its schedule and evaluations follow its progress: the
    share of the budget that is spent, times `rounds`. Of several limits, the largest share counts.

    Args:
        context: The components and buffers of a fleet with only this run.
        tally: Its costs, which are counted from the calls of its steps.

    Attributes:
        has_passed: Whether the last round has exceeded the budget.
        is_due: Whether an evaluation is due after the last round.
        x_before: The parameters before the last round, (models, parameters).
    """

    x_before: Tensor

    def __init__(self, context: Context, tally: Tally) -> None:
        spec = context.run.spec
        assert spec.budget is not None
        assert tally.counted is not None
        (account,) = tally.accounts
        self._limits = Limits(spec.budget, account)
        self._rounds = spec.rounds
        self._draws = context.draws
        self._schedule = schedule_of(spec)
        self._evaluations = context.run.evaluations()[:-1]  # the end is evaluated when it comes
        self._logged = context.logged
        self.has_passed = False
        self.is_due = False
        self._progress = 0
        self._spend(len(tally.counted))

    @contextlib.contextmanager
    def spending(self, t: int, x: Tensor) -> Iterator[None]:
        """Schedule and charge round t, which the `with` block computes from the parameters x.

        If the round exceeds the budget, what it has logged is undone.
        """
        self.x_before = x.clone()
        logged_before = {name: values.clone() for name, values in self._logged.items()}
        lr = self._draws.lr[t % BLOCK]
        unscaled = lr.clone()
        lr *= float(self._schedule(min(self._progress, self._rounds - 1)))
        yield
        lr.copy_(unscaled)  # later blocks may use the same tensor
        self._spend(t + 1)
        if self.has_passed:
            self._logged.clear()
            self._logged.update(logged_before)

    def _spend(self, rounds: int) -> None:
        """Take note that so many rounds are made."""
        share, _ = self._limits.nearest(rounds)
        self.has_passed = share > 1 + TOLERANCE
        n_passed = bisect.bisect_right(self._evaluations, self._progress)
        self._progress = max(rounds, int(share * self._rounds))
        has_reached_next = bisect.bisect_right(self._evaluations, self._progress) > n_passed
        self.is_due = has_reached_next or rounds == self._rounds
