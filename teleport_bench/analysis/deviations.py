"""Compares the record of a run with that of its repetition, and tells if rounding explains it."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from teleport_bench.core.metrics import AXES
from teleport_bench.record import Record

# These bounds were measured with `run SUITE --check` on an Intel Xeon with AVX-512, against records
# of earlier commits, many from an AMD EPYC. Runs that amplify rounding needed a factor of at most
# 3.2 of AMPLIFIED, and on the last three suites none moved by more than 1.7 standard deviations.
# The last column is the largest deviation of the local models' accuracy, in points.
#
#   suites                            runs  identical  within ROUNDING  amplify  deviation
#   versus/trained                      14          9                2        3        1.6
#   paper/fig3_fashion_mnist             7          0                7        0       0.03
#   demo, directed, 5 of when, beyond  135         97               38        0          0
#   conditions                          53         36               16        1        0.8
#   compression                         50          0               13       37        8.4
#   byzantine                           50          0               41        9         25
ROUNDING = 0.01
"""The deviation that rounding may cause in any run: a point of accuracy, or 1 % of other values."""

OF_END = 0.1
"""The same for the round in which a run ends, since a target is only checked from time to time."""

NUDGES = (1e-4, -1e-4)
"""The relative changes of the learning rate that show how much a run amplifies rounding. They are
a thousand errors of float32, so that they also tip what rounding only tips by chance. The second
is only tried if the first has moved the run too little."""

AMPLIFIED = 10.0
"""Rounding may move a run so many times as far as a nudge does."""

OF_SPREAD = 5.0
"""But it may not move a run further than so many standard deviations between seeds. The nudge is
trained by the code under test, so a bug that makes a run unstable would otherwise excuse itself."""

OF_FINAL_SPREAD = 1000.0
"""Nor may it move a final value further than so many of that value's own standard deviations. These
can be far below the largest of the curve, as when a schedule lets the models settle."""

LEAST_SEEDS = 5
"""With fewer seeds, the standard deviation is too uncertain for that."""

SAME_ROUNDS = 50
"""A run that is identical for so many rounds has shown that it rounds as its record did."""

OF_SUMS = 1e-12
"""The deviation that remains with equal code: metrics are summed in float64, in an order that
depends on the other runs of the fleet."""

SMALLEST = 1e-6
"""Smaller values deviate relative to this one, since a zero may come out as 1e-11."""

OF_CONSENSUS = 0.01
"""The same for the consensus distance, as a share of its largest value in the run. It subtracts
nearly equal models, so its rounding error grows with them."""

Verdict = Literal["identical", "rounding", "different"]


@dataclass(frozen=True)
class Deviation:
    """A stored value, and the one that training it again has given."""

    name: str
    """The metric or axis."""
    round: int
    """The round of the evaluation."""
    stored: float
    """The value in the record."""
    repeated: float
    """The new value."""
    smallest: float
    """Smaller values deviate relative to this one."""

    @property
    def is_absolute(self) -> bool:
        """Whether its size is a difference, as for an accuracy, and not a relative one."""
        return "accuracy" in self.name

    @property
    def scale(self) -> float:
        """The value to which its size is relative."""
        return 1.0 if self.is_absolute else max(abs(self.stored), abs(self.repeated), self.smallest)

    @property
    def size(self) -> float:
        """The difference divided by `scale`; 1 if only one of the values is NaN."""
        if math.isnan(self.stored) or math.isnan(self.repeated):
            return float(math.isnan(self.stored) != math.isnan(self.repeated))
        return abs(self.stored - self.repeated) / self.scale


@dataclass(frozen=True)
class Comparison:
    """The stored record of a run, and the records of training it again."""

    stored: Record
    """The record in the results folder."""
    repeated: Record
    """The new record; "interrupted" if the run was stopped early."""
    nudged: Record | None = None
    """That of the same rounds after one of the `NUDGES`, if it was needed."""
    seeds: Sequence[Record] = ()
    """The stored records of all seeds of the run's configuration."""

    @functools.cached_property
    def deviations(self) -> list[Deviation]:
        """Each stored value of the evaluations that both records have, also if it is equal."""
        return list(_deviations(self.stored, self.repeated))

    @property
    def rounds(self) -> int:
        """The number of rounds that were compared."""
        return min(last_round(self.stored), last_round(self.repeated))

    @property
    def has_final_value(self) -> bool:
        """Whether both runs have finished, so that the values in tables were compared."""
        return self.stored.status == self.repeated.status == "finished"

    @property
    def ends_otherwise(self) -> bool:
        """Whether one run has failed, diverged or reached its target, and the other has not."""
        stored, repeated = self.stored, self.repeated
        if repeated.status == "interrupted":
            return last_round(repeated) > last_round(stored)
        before, now = ((r.status, last_round(r), r.reached_at) for r in (stored, repeated))
        return before != now

    @functools.cached_property
    def changes(self) -> dict[str, tuple[Any, Any]]:
        """What differs in how the two runs were made: the stored and the new value, by name."""
        before, now = _circumstances(self.stored), _circumstances(self.repeated)
        pairs = {name: (before.get(name), now.get(name)) for name in before | now}
        return {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}

    @property
    def must_be_identical(self) -> bool:
        """Whether both ran in C++, with the same code, data, build and instructions."""
        return self.stored.made.engine == "compiled" and self.changes.keys() <= {"processor"}

    @functools.cached_property
    def excess(self) -> float:
        """The largest deviation as a multiple of its bound; infinite if it cannot be rounding."""
        if self.repeated.status == "failed":
            return math.inf
        excesses = [self.excess_of(deviation) for deviation in self.deviations]
        if self.ends_otherwise:
            ends = last_round(self.stored), last_round(self.repeated)
            excesses.append(abs(ends[0] - ends[1]) / max(*ends, 1) / OF_END)
            if (self.stored.status == "diverged") != (self.repeated.status == "diverged"):
                excesses.append(AMPLIFIED)  # passes only if the nudge exceeds the bound too
        return max(excesses, default=0.0)

    def excess_of(self, deviation: Deviation) -> float:
        """Return one deviation as a multiple of its bound."""
        # Costs are counted, unless values decide the calls, or only one run has had its ending.
        if deviation.name in AXES and self.stored.calls is None and not self.ends_otherwise:
            return math.inf if deviation.size > OF_SUMS else 0.0
        if deviation.round == 0 and deviation.size > ROUNDING:  # nothing was amplified yet
            return math.inf
        return deviation.size / ROUNDING

    def spread(self, deviation: Deviation, least: int = 2) -> float:
        """Return a value's standard deviation between seeds; NaN if fewer than `least` have it."""
        is_final = deviation.round == last_round(self.stored)
        values = []
        for seed, position in zip(self.seeds, self._positions_in_seeds, strict=True):
            curve = seed.curves.get(deviation.name)
            if curve and is_final and seed.status == "finished":  # budgets differ between seeds
                values.append(curve[-1])
            elif curve and deviation.round in position:
                values.append(curve[position[deviation.round]])
        values = [value for value in values if math.isfinite(value)]
        if len(values) < least:
            return math.nan
        # Subtracting one value leaves equal ones without any spread, however their mean rounds.
        shifted = [value - values[0] for value in values]
        mean = sum(shifted) / len(values)
        return math.hypot(*(value - mean for value in shifted)) / math.sqrt(len(values) - 1)

    @functools.cached_property
    def _positions_in_seeds(self) -> list[dict[float, int]]:
        return [*map(_positions, self.seeds)]

    @functools.cached_property
    def in_spreads(self) -> float:
        """The largest deviation beyond its bound, in standard deviations between seeds.

        Each metric has its largest one among the compared evaluations, since a single one may be
        small by chance. The result is 0 if the seeds are too few or do not differ.
        """
        beyond = [d for d in self.deviations if d.name not in AXES and d.size > ROUNDING]
        spreads = dict.fromkeys((deviation.name for deviation in beyond), 0.0)
        for each in self.deviations:
            if each.name in spreads:  # max keeps its first argument if the second is NaN
                spreads[each.name] = max(spreads[each.name], self.spread(each, LEAST_SEEDS))
        ratios = (abs(d.stored - d.repeated) / spreads[d.name] for d in beyond if spreads[d.name])
        return max(filter(math.isfinite, ratios), default=0.0)

    @functools.cached_property
    def ends_far_from_seeds(self) -> bool:
        """Whether a final value has moved beyond its bound, and beyond `OF_FINAL_SPREAD`."""
        last = last_round(self.stored)
        return self.has_final_value and any(
            abs(d.stored - d.repeated) > OF_FINAL_SPREAD * self.spread(d, LEAST_SEEDS) > 0
            for d in self.deviations
            if d.round == last and d.name not in AXES and d.size > ROUNDING
        )

    @functools.cached_property
    def begins_identically(self) -> bool:
        """Whether it is identical for `SAME_ROUNDS`, in a precision whose rounding would show."""
        differing = min((d.round for d in self.deviations if d.size > OF_SUMS), default=math.inf)
        is_same = any(SAME_ROUNDS <= d.round < differing for d in self.deviations)
        return is_same and self.stored.spec.get("precision") != "float64"

    @property
    def cannot_be_rounding(self) -> bool:
        """Whether no sensitivity of the run would excuse its deviations, if it has any."""
        if self.must_be_identical or math.isinf(self.excess):
            return True
        if self.begins_identically and self.excess > 1:  # it had no rounding errors to amplify
            return True
        return self.in_spreads > OF_SPREAD or self.ends_far_from_seeds

    @property
    def needs_nudge(self) -> bool:
        """Whether it differs, unless a nudge shows that the run amplifies rounding that much."""
        return not self.cannot_be_rounding and self.verdict == "different"

    @functools.cached_property
    def verdict(self) -> Verdict:
        """Whether the runs are identical, differ as rounding can explain, or differ by more."""
        largest = max((deviation.size for deviation in self.deviations), default=0.0)
        if not self.ends_otherwise and largest <= OF_SUMS:
            return "identical"
        if self.cannot_be_rounding:
            return "different"
        sensitivity = 0.0
        if self.nudged and self.nudged.status != "failed":
            sensitivity = Comparison(self.repeated, self.nudged).excess
        return "rounding" if self.excess <= max(1.0, AMPLIFIED * sensitivity) else "different"


def last_round(record: Record) -> int:
    """Return the round in which a run has ended or was stopped; 0 if it has failed."""
    if record.diverged_at is not None:
        return record.diverged_at
    return round(record.curves["rounds"][-1]) if record.curves else 0


def _positions(record: Record) -> dict[float, int]:
    """Return the index of each evaluation in a record's curves, by its round."""
    return {t: i for i, t in enumerate(record.curves.get("rounds", ()))}


def _deviations(stored: Record, repeated: Record) -> Iterator[Deviation]:
    """Pair the values of common evaluations. Metrics that a later release has added are skipped."""
    position = _positions(repeated)
    consensus = filter(math.isfinite, stored.curves.get("consensus", ()))
    smallest = {"consensus": max(SMALLEST, OF_CONSENSUS * max(consensus, default=0.0))}
    for i, t in enumerate(stored.curves.get("rounds", ())):
        if t not in position:
            continue
        for name, values in stored.curves.items():
            value = repeated.curves[name][position[t]] if name in repeated.curves else math.nan
            yield Deviation(name, round(t), values[i], value, smallest.get(name, SMALLEST))


def _circumstances(record: Record) -> dict[str, Any]:
    """Return what can change the result of a run besides its settings, by name."""
    code = record.made.code
    environment: dict[str, Any] = {**record.made.environment}
    packages = environment.get("packages", {})
    return {
        "code": code.get("sources"),
        **{f"plugin {name}": version for name, version in code.get("plugins", {}).items()},
        "data": record.problem.get("data", {}).get("sha256"),
        "weights": code.get("weights"),
        "engine": record.made.engine,
        "build": code.get("build"),
        **{name: packages.get(name) for name in ("torch", "numpy")},
        **code.get("libraries", {}),
        **{name: environment.get(name) for name in ("device", "processor", "instructions")},
    }
