"""Budgets: how many rounds a run can make for some seconds, bytes, gradients or batches."""

from __future__ import annotations

import bisect
import math
from typing import Annotated, Any, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import PositiveFloat

from teleport_bench.conditions.network import Network, from_ids
from teleport_bench.core.absent import Absent
from teleport_bench.core.errors import UserError
from teleport_bench.core.seeds import BLOCK
from teleport_bench.core.strict_model import StrictModel
from teleport_bench.costs.account import COUNTED, Account
from teleport_bench.costs.choice import clock_of

Unit = Literal["time", "bytes", "gradients", "batches", "rounds"]
"""What a budget limits: simulated time, the bytes that the average node sends, or the gradients or
distinct batches of all nodes together. Rounds can be one of several limits.
"""

TOLERANCE = 1e-9
"""A round may exceed a budget by this fraction, so that rounding errors do not cost it."""

MAX_PLAYED = 10**7
"""The most rounds that are played one by one to plan a budget, which then takes minutes."""

SAMPLED = 2**12
"""From so many rounds on, their costs are taken as a sign of how long a budget will last."""


class Budget(StrictModel):
    """A limit on what a run may spend, for a step whose costs depend on its values.

    Such a run stops when the budget is spent, at the latest after its `rounds`. Its schedule and
    evaluations follow the share of the budget that it has spent. Set it by `rounds = "900 s"` in a
    suite, or by `tb.with_budget`.
    """

    amount: PositiveFloat
    """The limit, in the unit."""
    unit: Unit
    """What is limited: "time", "bytes" of the average node, or "gradients" or "batches" of all."""
    network: dict[str, Any] | None = None
    """For a limit on time, or on bytes along `links` or in two hops: the network's settings."""
    others: Annotated[dict[Unit, PositiveFloat] | None, Absent(None)] = None
    """Further limits, by unit. The first one that is reached ends the run."""


class Spending:
    """What a run has spent of one kind of cost if it ends after some rounds, with its `ending`.

    Args:
        account: What the rounds cost.
        unit: The kind of cost.
        network: The machines; only needed for time, and for bytes on a network with `links` or
            with another `form` than the default.
    """

    def __init__(self, account: Account, unit: Unit, network: Network | None = None) -> None:
        self._account = account
        self._unit = unit
        self._clock = None
        self._ending = account.ending_bytes / account.run.member.nodes if unit == "bytes" else 0.0
        if unit == "time" or (unit == "bytes" and network and network.links):
            assert network is not None
            self._clock = clock_of(account, network)
            duration, sent = self._clock.ending()
            self._ending = duration if unit == "time" else self._per_node(sent)
        self._fused = network is None or network.form == "fused"
        self._spent = [self._ending]
        """What is spent after 0, 1, .. rounds, as far as they have been played."""
        self._total = 0
        self._repeats: tuple[int, int] | None = None
        """A round from which `_spent` grows periodically, and the period; once both are in it."""

    def after(self, rounds: int) -> float:
        """Return what is spent after so many rounds."""
        if self._unit == "rounds":
            return rounds
        while len(self._spent) <= rounds and not self._repeats:
            self._play(rounds)
        if rounds < len(self._spent):
            return self._spent[rounds]
        assert self._repeats is not None
        first, period = self._repeats
        n_periods, rest = divmod(rounds - first, period)
        return self._spent[first + rest] + n_periods * self._per_period

    def rounds_for(self, amount: float, most: float = math.inf) -> float:
        """Find the number of rounds in which an amount is spent.

        Args:
            amount: The amount, in the unit.
            most: No more rounds than these are played or returned.

        Returns:
            The whole rounds that the amount pays for, plus the fraction that it pays of the next
            one. It is infinite if the run spends nothing.

        Raises:
            UserError: If the amount lasts for too many rounds to play them.
        """
        limit = amount * (1 + TOLERANCE)
        if limit < self._ending:
            return 0.0
        while self._spent[-1] <= limit and not self._repeats:
            played = len(self._spent) - 1
            in_rounds = self._spent[-1] - self._ending
            if played >= most:
                return most
            is_too_long = played >= SAMPLED and in_rounds * MAX_PLAYED < amount * played
            if is_too_long and most > MAX_PLAYED:
                if not in_rounds:
                    return math.inf
                raise UserError(
                    f"it lasts for about {amount * played / in_rounds:.1e} rounds, but at "
                    f"most {MAX_PLAYED:,} can be planned: set a smaller one, or a number of rounds"
                )
            self._play(played + (1 if self._clock else max(BLOCK, min(played, SAMPLED))))
        if self._spent[-1] > limit:
            rounds = bisect.bisect_right(self._spent, limit) - 1
        elif not self._per_period:
            return math.inf
        else:
            assert self._repeats is not None
            first, period = self._repeats
            n_periods = int((limit - self._spent[first]) / self._per_period)
            rest = limit - n_periods * self._per_period
            rounds = n_periods * period + bisect.bisect_right(self._spent, rest, first) - 1
        spent = self.after(rounds)
        next_cost = self.after(rounds + 1) - spent
        fraction = min(max(0.0, amount - spent) / next_cost, 1 - TOLERANCE) if next_cost else 0.0
        return min(rounds + fraction, most)

    @property
    def _per_period(self) -> float:
        assert self._repeats is not None
        first, period = self._repeats
        return self._spent[first + period] - self._spent[first]

    def _per_node(self, sent: NDArray[np.float64]) -> float:
        """Return the bytes of the average node, given those of each node and the server."""
        return float(sent.sum()) / self._account.run.member.nodes

    def _play(self, rounds: int) -> None:
        """Add at least one round to `_spent`, and no more than up to this number."""
        account = self._account
        played = len(self._spent) - 1
        repetition = account.repetition
        if self._clock:
            self._clock.advance_to(played + 1)
            is_time = self._unit == "time"
            spent = self._clock.time if is_time else self._per_node(self._clock.bytes_by_node)
            self._spent.append(max(self._spent[-1], self._ending + spent))
            if repetition and self._clock.time_per_round is not None:
                self._repeats = played + 1 - repetition[1], repetition[1]
            return
        is_bytes = self._unit == "bytes"
        n_rounds = min(rounds - played, SAMPLED)
        totals = account.totals(played, n_rounds, with_bytes=is_bytes, fused=self._fused)
        sums = self._total + np.cumsum(totals[:, COUNTED.index(self._unit)])
        self._total = int(sums[-1])
        self._spent += (
            self._ending + sums / (account.run.member.nodes if is_bytes else 1)
        ).tolist()
        if repetition and len(self._spent) > sum(repetition):
            self._repeats = repetition


class Limits:
    """How much of each limit of its `Budget` a run has spent."""

    def __init__(self, budget: Budget, account: Account) -> None:
        machines = dict(budget.network or {})
        if "links" in machines:  # a name has filled it in, and the user is not to be warned of it
            machines.pop("all_reduce", None)
        network = Network.model_validate(from_ids(machines)) if budget.network is not None else None
        self._amounts = {**(budget.others or {}), budget.unit: budget.amount}
        self._spending = {unit: Spending(account, unit, network) for unit in self._amounts}

    def nearest(self, rounds: int) -> tuple[float, Unit]:
        """Return the largest share of a limit that so many rounds spend, and that limit."""
        return max(
            (self._spending[unit].after(rounds) / amount, unit)
            for unit, amount in self._amounts.items()
        )
