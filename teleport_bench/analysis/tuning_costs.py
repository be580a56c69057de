"""Adds up what tuning has cost."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from teleport_bench.analysis.scores import account_of
from teleport_bench.analysis.tune import tuning_runs
from teleport_bench.costs.budgets import Spending
from teleport_bench.record import Record
from teleport_bench.spec.run import canonical
from teleport_bench.suite.plan import PlannedRun
from teleport_bench.suite.suite import Suite


def costs(suite: Suite, records: Mapping[str, Record]) -> dict[str, Counter[str]]:
    """Add up what the tuning of each method cost.

    When several values of k are tried at once on disjoint nodes, their common rounds count once. A
    run that ended early, at its target or by divergence, counts with the rounds that it ran.

    Args:
        suite: The suite.
        records: Its records, by run id. Runs without one, and failed runs, do not count.

    Returns:
        The numbers of "trials", "rounds" and "gradients", by the label of the method.
    """
    runs = tuning_runs(suite, records)
    totals = {run.label: Counter(trials=0, rounds=0, gradients=0) for run in runs}
    shared_rounds: Counter[str] = Counter()
    for run in runs:
        record = records.get(run.id)
        if record is None or record.status == "failed":
            continue
        rounds = record.diverged_at
        if rounds is None:
            rounds = int(record.curves["rounds"][-1])
        gradients = _count_gradients(run, record, rounds)
        if record.spec.get("share"):
            # These runs take place at the same time, so together they cost the rounds of the
            # longest.
            search = run.cell + canonical(record.spec | {"active": None, "share": None})
            already_counted = shared_rounds[search]
            shared_rounds[search] = max(rounds, already_counted)
            rounds = max(0, rounds - already_counted)
        totals[run.label].update(trials=1, rounds=rounds, gradients=gradients)
    return totals


def _count_gradients(run: PlannedRun, record: Record, rounds: int) -> int:
    """Return the gradients of a run's rounds. The curves of a diverged run end before these."""
    if record.diverged_at is None:
        return int(record.curves["gradients"][-1])
    return int(Spending(account_of(run.spec, record), "gradients").after(rounds))
