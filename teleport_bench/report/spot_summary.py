"""Puts the comparisons of `run --check` into sentences and tables."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from teleport_bench.analysis.deviations import Comparison, Deviation, last_round
from teleport_bench.analysis.spot_sample import StoredRun, whole_runs
from teleport_bench.core.durations import format_duration
from teleport_bench.core.errors import counted, plural
from teleport_bench.core.metrics import AXES
from teleport_bench.record import Record
from teleport_bench.report.table import Cell, Table

MAX_LISTED = 5  # runs that differ; --verbose lists all

HASHES = ("plugin ", "data", "weights", "build")
"""The beginnings of the names of those `Comparison.changes` whose values tell a reader nothing."""


@dataclass(frozen=True)
class SpotSummary:
    """The outcome of a check."""

    runs: Mapping[str, StoredRun]
    """All reported runs that have a result, by id."""
    comparisons: Mapping[str, Comparison]
    """Those that were trained again, by id."""
    left_out: Mapping[str, int]
    """The number of other runs, by the reason why they were not."""

    @property
    def different(self) -> list[str]:
        """The ids of the runs that differ by more than they may."""
        return [key for key, each in self.comparisons.items() if each.verdict == "different"]

    def coverage(self) -> list[str]:
        """Say how many runs, rounds and final values were compared, and how many were identical."""
        comparisons = self.comparisons.values()
        n_reported = len(comparisons) + sum(self.left_out.values())
        rounds = sum(each.rounds for each in comparisons)
        finals = [each for each in comparisons if each.has_final_value]
        covered = []
        for kind in ("suite", "method", "problem"):
            n_all = len({getattr(run, kind) for run in self.runs.values()})
            n_checked = len({getattr(self.runs[key], kind) for key in self.comparisons})
            if n_all > 1:
                covered.append(f"{n_checked} of {n_all} {plural(kind)}")
        n_identical = sum(each.verdict == "identical" for each in comparisons)
        n_identical_finals = sum(each.verdict == "identical" for each in finals)
        return [
            f"Compared {len(comparisons):,} of {n_reported:,} reported runs, with {rounds:,} "
            f"rounds and {counted(len(finals), 'final value')}."
            + (f" They cover {', '.join(covered)}." if covered else ""),
            f"Identical: {counted(n_identical, 'run')}, with "
            f"{counted(n_identical_finals, 'final value')}.",
        ]

    def omissions(self) -> list[str]:
        """Say how many runs were not checked, for each reason."""
        return [f"Not checked ({counted(n, 'run')}): {why}" for why, n in self.left_out.items()]

    def deviation_table(self) -> Table:
        """Tabulate the largest deviation of each metric, beside the spread between seeds."""
        largest: dict[str, tuple[Deviation, str]] = {}
        for key, comparison in self.comparisons.items():
            for new in comparison.deviations:
                old, _ = largest.setdefault(new.name, (new, key))
                if (new.size, new.round) > (old.size, old.round):
                    largest[new.name] = new, key
        rows: list[dict[str, Cell]] = [
            {
                "metric": name,
                "deviation": _format_size(deviation, deviation.size),
                "spread": _format_size(
                    deviation, self.comparisons[key].spread(deviation) / deviation.scale
                ),
                "round": str(deviation.round),
                "run": key,
            }
            for name, (deviation, key) in largest.items()
            if name not in AXES or deviation.size
        ]
        caption = "The largest deviations, and the standard deviation between seeds at that point:"
        heads = {"deviation": "deviation", "spread": "between seeds", "round": "round"}
        return Table.of("deviations", caption, rows, heads)

    def run_table(self) -> Table:
        """Tabulate each run that was compared."""
        rows: list[dict[str, Cell]] = [
            {
                "run": self._name(key),
                "compared": f"{each.rounds} of {last_round(each.stored)}",
                "result": each.verdict,
            }
            for key, each in self.comparisons.items()
        ]
        return Table.of("runs", "The runs of the sample:", rows, {"compared": "rounds"})

    def changes(self) -> list[str]:
        """Say what differs between the records and this process, such as the code."""
        counts = Counter(
            _describe_change(name, before, now, each)
            for each in self.comparisons.values()
            if each.repeated.status != "failed"  # which has not described its data and engine
            for name, (before, now) in each.changes.items()
        )
        if not counts:
            return ["The code, the build, the processor and its instructions are the same."]
        lines = [f"{text} ({counted(n, 'run')})" for text, n in sorted(counts.items())]
        return ["What differs from the records:", *lines]

    def result(self) -> list[str]:
        """State the verdict, and name the first runs that differ, or what it does not cover."""
        if different := self.different:
            lines = [f"{self._name(key)}: {_why(self.comparisons[key])}" for key in different]
            if len(lines) > MAX_LISTED:
                lines[MAX_LISTED:] = [f"and {len(lines) - MAX_LISTED} more, which --verbose lists"]
            total = counted(len(self.comparisons), "compared run")
            return [f"Different: {len(different)} of {total}.", *lines]
        whole = whole_runs(self.runs.values())
        if whole and not any(each.has_final_value for each in self.comparisons.values()):
            return [
                f"{self._agreement()} But no run was compared to its end: raise --seconds. The "
                f"cheapest whole run took {format_duration(whole[0].seconds)} when it was recorded."
            ]
        return [self._agreement()]

    def _agreement(self) -> str:
        """Say how closely the runs agree with their records, if none differs."""
        rounded = [each for each in self.comparisons.values() if each.verdict == "rounding"]
        if not rounded:
            return "All compared runs are identical to their records."
        text = f"The compared runs agree with their records, {len(rounded)} of them up to rounding."
        if n_nudged := sum(each.nudged is not None for each in rounded):
            text += (
                f" Of these, {n_nudged} amplify rounding, as a tiny change of their learning rate "
                "has shown, so only large errors would be seen in them."
            )
        return text

    def _name(self, key: str) -> str:
        run = self.runs[key]
        has_several = any(other.suite != run.suite for other in self.runs.values())
        return f"{f'{run.suite}, ' if has_several else ''}{run.name}, seed {run.spec.seed} ({key})"


def _format_size(deviation: Deviation, size: float) -> str:
    """Write a size in the unit of a deviation: `0.6 points` or `12 %`."""
    if math.isnan(size):
        return "unknown"
    return f"{float(f'{100 * size:.2g}'):g} {'points' if deviation.is_absolute else '%'}"


def _describe_change(name: str, before: Any, now: Any, comparison: Comparison) -> str:
    """Write one of a comparison's `changes`, as in `torch: 2.10.0 then, 2.13.0 now`."""
    if name == "code":
        before, now = _code_of(comparison.stored), _code_of(comparison.repeated)
    if before is None:
        return f"{name}: not recorded" + ("" if name.startswith(HASHES) else f", {now} now")
    if name.startswith(HASHES) or before == now:
        return f"{name}: {'not used now' if now is None else 'changed'}"
    return f"{name}: {before} then, {now} now"


def _code_of(record: Record) -> str:
    """Name the commit that has made a record, or outside a checkout the version."""
    code = record.made.code
    if commit := code.get("commit"):
        return f"commit {commit[:8]}{' with changes' if code.get('dirty') else ''}"
    return f"version {code.get('version')}"


def _why(comparison: Comparison) -> str:
    """Say how a run differs from its record, and why that is too much."""
    stored, repeated = comparison.stored, comparison.repeated
    if repeated.status == "failed":
        return f"it now fails with {repeated.error}"
    if comparison.ends_otherwise:
        text = f"it {_end_of(stored)}, and now {_end_of(repeated)}"
    else:
        worst = max(comparison.deviations, key=comparison.excess_of)
        digits = 4 if worst.size > 1e-3 else 17
        text = (
            f"{worst.name} after {counted(worst.round, 'round')} was {worst.stored:.{digits}g} "
            f"and is {worst.repeated:.{digits}g}"
        )
    if comparison.must_be_identical:
        return f"{text}, although the code, the build and the instructions are the same"
    return f"{text}, which rounding does not explain"


def _end_of(record: Record) -> str:
    """Describe how a run has ended, as in `diverged in round 64`."""
    if record.reached_at is not None:
        return f"reached its target in round {record.reached_at}"
    verb = "went on" if record.status == "interrupted" else record.status
    return f"{verb} in round {last_round(record)}"
