"""Says that a result rests on few tuning seeds, by one rule for verdicts, captions and claims."""

from __future__ import annotations

from collections.abc import Iterable

from teleport_bench.report.results import ReportedRun
from teleport_bench.search.keys import ENOUGH_SEEDS


def too_few_tuning_seeds(runs: Iterable[ReportedRun], least: int = ENOUGH_SEEDS) -> int:
    """Return the number of seeds that tuned some of these runs if it is below `least`, or 0."""
    strategy = next((run.planned.strategy for run in runs if run.tuned), None)
    return strategy.tune.too_few_seeds(least) if strategy else 0


def describe_seeds(n_seeds: int) -> str:
    """Write `only one tuning seed` for a result of `too_few_tuning_seeds`; "" for 0."""
    seeds = "one tuning seed" if n_seeds == 1 else f"{n_seeds} tuning seeds"
    return f"only {seeds}" if n_seeds else ""
