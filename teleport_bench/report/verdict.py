"""Says who is ahead, where and by how much, given the comparisons of a table."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from teleport_bench.core.errors import counted
from teleport_bench.core.metrics import METRICS, PRICES
from teleport_bench.report.few_seeds import describe_seeds
from teleport_bench.report.luck_of_tuning import resampled_shares, weigh_choices
from teleport_bench.report.ranks import is_ahead
from teleport_bench.report.results import grouped
from teleport_bench.report.statistics import (
    NO_STEP_SIZE,
    UNKNOWN,
    Comparison,
    Result,
    compare_choices,
    compare_on_common_seeds,
)
from teleport_bench.report.table import Stat, in_prose, listed
from teleport_bench.search.choice import Tuned
from teleport_bench.search.races import Trial
from teleport_bench.suite.roles import GRAPH

AHEAD, BEHIND, UNCLEAR = "ahead", "behind", "no clear difference"
OUTDATED = "no verdict on outdated runs"
DEPENDS_ON_TUNING = "inconclusive (it depends on the tuning seeds)"

FAILURES = {
    "diverged": "diverged",
    "failed": "failed",
    NO_STEP_SIZE: "had no working learning rate",
}
"""What a method has done whose runs have these states."""

MAX_GROUPS = 6  # a setting with more values does not get a line for each, unless it is the graph
MAX_LINES = 16  # more graphs or baselines than this are summed up in one line
MAX_BASELINES = 2  # if a suite names no pair, more baselines get only one line each
MAX_LEADERS = 4  # of groups of methods that do not meet, only so many get a verdict
MAX_SCOPE = 3  # the values of a setting that a heading lists


@dataclass(frozen=True, eq=False)
class Side:
    """A cell of a table, as its verdict sees it."""

    name: str
    """The name of its method."""
    result: Stat
    settings: Mapping[str, str]
    """Its values of what its method sweeps, such as "ring" and "n = 8", by the settings' keys."""
    costs: Sequence[Stat] = ()
    """What it has paid, if the table shows that."""
    limit: str = "rounds"
    """What its budget is given in, such as "time"."""
    may_lead: bool = True
    """False for a variant of a method, such as one k, that only meets the best of its siblings."""
    still_rises: bool = False
    """Whether its tuning score rises towards an end of the learning rates that it has tried."""
    too_few_seeds: int = 0
    """The number of its tuning seeds, if chance may have decided its settings."""
    choice: Tuned | None = None
    """The outcome of its tuning, if all of its seeds share one."""
    runners_up: Mapping[Trial, Mapping[int, Result]] = field(default_factory=dict)
    """Its results by seed at the settings that narrowly lost the tuning, if these have been run."""

    @property
    def by_trial(self) -> dict[Trial, Mapping[int, Result]]:
        """Its results at the chosen settings, and then at the runners-up."""
        chosen = (self.choice and self.choice.best) or Trial()
        return {chosen: self.result.by_seed, **self.runners_up}


@dataclass(frozen=True)
class Match:
    """One configuration of a method against one of a baseline."""

    sides: tuple[Side, Side]
    settings: Mapping[str, str]
    """Where they are compared, in the form of `Side.settings`."""
    names: tuple[str, str] = ("", "")
    """What each side is called, if not by its own name: "the best D-SGD", for example."""
    faults: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    """The faults that the two sides do not share: both values, by the name of the setting."""

    @property
    def method(self) -> str:
        """The name of the method."""
        return self.names[0] or self.sides[0].name

    @property
    def baseline(self) -> str:
        """The name of the baseline."""
        return self.names[1] or self.sides[1].name

    @property
    def own(self) -> Stat:
        """The method's result."""
        return self.sides[0].result

    @property
    def other(self) -> Stat:
        """The baseline's result."""
        return self.sides[1].result

    def reversed(self) -> Match:
        """Return the same comparison from the baseline's side."""
        return Match((self.sides[1], self.sides[0]), self.settings)

    @cached_property
    def comparison(self) -> Comparison:
        """The method's advantage on the common seeds."""
        metric = METRICS[self.own.metric]
        sides = self.own.by_seed, self.other.by_seed
        return compare_on_common_seeds(*sides, metric.better, metric.log)

    @property
    def is_outdated(self) -> bool:
        """Whether the user's code or data of either side have changed since."""
        return self.own.is_outdated or self.other.is_outdated

    @cached_property
    def outcome(self) -> str:
        """`AHEAD`, `BEHIND` or `UNCLEAR` by the paired interval, or why there is none."""
        if self.is_outdated:
            return OUTDATED
        if self.own.summary.states or self.other.summary.states:
            return self._failure()
        if not self.comparison.n:
            return "no common seeds"
        looks_equal = self.comparison.n == 1 and str(self.own) == str(self.other)
        leads = None if looks_equal else is_ahead(self.comparison)
        if leads is not None and self.sides[leads].still_rises:  # the side that trails
            return f"inconclusive ({self._who(not leads, leads)} needs more learning rates)"
        if leads is not None:
            is_certain = is_ahead(self._over_choices()) == leads
            return (AHEAD if leads else BEHIND) if is_certain else DEPENDS_ON_TUNING
        missed = self._who(self.own.summary.censored > 0, self.other.summary.censored > 0)
        return f"{missed} missed the target" if missed else UNCLEAR

    def _over_choices(self) -> Comparison:
        """Compare over all settings that other tuning seeds might have chosen, as a claim does."""
        if not any(side.runners_up for side in self.sides):
            return self.comparison
        own, other = (side.by_trial for side in self.sides)
        shares = resampled_shares(self.sides[0].choice, self.sides[1].choice)
        seeds = sorted(self.own.by_seed.keys() & self.other.by_seed.keys())
        choices = [
            (weight, [own[a][seed] for seed in seeds], [other[b][seed] for seed in seeds])
            for (a, b), weight in weigh_choices(shares, own, other).items()
        ]
        metric = METRICS[self.own.metric]
        return compare_choices(choices, metric.better, metric.log)

    def _failure(self) -> str:
        own, other = (dict(stat.summary.states) for stat in (self.own, self.other))
        for state, verb in FAILURES.items():
            if who := self._who(state in own, state in other):
                return f"{who} {verb}"
        return "runs are missing" if "missing" in own | other else "a value is unknown"

    def _who(self, is_method: bool, is_baseline: bool) -> str:
        if is_method and is_baseline:
            return "both"
        return in_prose(self.method if is_method else self.baseline) * (is_method or is_baseline)

    @property
    def lead(self) -> float | None:
        """The distance or the factor between the methods; None if there is not even a bound."""
        effect = self.comparison.effect
        if self.comparison.n == 1:
            (seed,) = self.own.by_seed.keys() & self.other.by_seed.keys()
            own, other = self.own.by_seed[seed].value, self.other.by_seed[seed].value
            effect = own / other if self.comparison.ratio else own - other
        if not effect or not math.isfinite(effect):
            return None
        return max(effect, 1 / effect) if self.comparison.ratio else abs(effect)

    @property
    def score(self) -> int:
        """1 if the method is ahead or only the baseline has no result; -1 for the opposite."""
        if UNKNOWN in dict(self.own.summary.states + self.other.summary.states):
            return 0
        if not self.is_outdated and (self.own.summary.states or self.other.summary.states):
            return bool(self.other.summary.states) - bool(self.own.summary.states)
        return (self.outcome == AHEAD) - (self.outcome == BEHIND)


def verdict(
    matches: Sequence[Match], cells: Sequence[Side], *, names_pairs: bool, metric: str = ""
) -> str:
    """Account for all comparisons of a table, in a few lines.

    Args:
        matches: The comparisons. Their settings are in the order in which they may make groups.
        cells: All cells of the table, also those that are in no comparison.
        names_pairs: Whether the suite says who is compared with whom. If not, the method that is
            ahead most often is compared with each of the others.
        metric: The label of the metric, if the lines must name it.

    Returns:
        For each pair of methods and kind of budget, a heading such as `A against B:`, and an
        indented line for each value of one setting. If these cover only a part of the table, the
        heading says which. A last line says if tuning had too few seeds. Empty without comparisons.
    """
    has_one_seed = all(len(stat.by_seed) == 1 for m in matches for stat in (m.own, m.other))
    suffix = (f", in {metric}" if metric else "") + (", with one seed" if has_one_seed else "")
    coverage = _Coverage(cells)
    lines = []
    for index, contest in enumerate([matches] if names_pairs else _around_leaders(matches)):
        if index == MAX_LEADERS:
            lines.append("Further methods do not meet these: name them in a difference.")
            break
        by_pair = grouped(contest, lambda match: (in_prose(match.method), in_prose(match.baseline)))
        if not names_pairs and len(by_pair) > MAX_BASELINES:
            leader = in_prose(contest[0].method)
            if len(by_pair) > MAX_LINES:
                heading = f"{leader} against {len(by_pair)} other methods{coverage.of(contest)}"
                lines += _paragraph(heading + suffix, {"": contest})
                continue
            groups = {
                name + coverage.of(of_pair): of_pair for (_, name), of_pair in by_pair.items()
            }
            lines += _paragraph(f"{leader} against the other methods{suffix}", groups)
            continue
        for (method, baseline), of_pair in by_pair.items():
            # Equal rounds and equal time are different questions, so their cases are not added up.
            by_limit = grouped(of_pair, lambda match: match.sides[0].limit)
            for limit, cases in by_limit.items():
                key, groups = _by_one_setting(cases)
                own, other = (_faults_of(cases, side) for side in (0, 1))
                heading = f"{method}{own} against {baseline}{other}"
                heading += f", with a budget of {limit}" if len(by_limit) > 1 else ""
                lines += _paragraph(heading + coverage.of(cases, key) + suffix, groups)
    too_few = max((side.too_few_seeds for match in matches for side in match.sides), default=0)
    if too_few:
        lines.append(f"This rests on {describe_seeds(too_few)}: others may give another verdict.")
    return "\n".join(lines)


def _faults_of(matches: Sequence[Match], side: int) -> str:
    """Write ` with message loss = 0.1 or 0.5` for the faults of one side that the other lacks."""
    values: dict[str, dict[str, None]] = {}
    for match in matches:
        for name, of_sides in match.faults.items():
            values.setdefault(name, {})[of_sides[side]] = None
    equations = [f"{name} = {' or '.join(values[name])}" for name in values]
    return f" with {listed(equations, len(equations))}" if equations else ""


def _around_leaders(matches: Sequence[Match]) -> Iterator[list[Match]]:
    """Yield the comparisons of the best method, and then those of methods that it does not meet."""
    may_lead = {side.name for match in matches for side in match.sides if side.may_lead}
    while matches:
        scores: dict[str, list[int]] = {}
        for match in matches:
            scores.setdefault(match.method, []).append(match.score)
            scores.setdefault(match.baseline, []).append(-match.score)
        # Of equally good methods, the last is taken, since suites list their baselines first.
        candidates = [name for name in reversed(scores) if name in may_lead] or [*reversed(scores)]
        leader = max(candidates, key=lambda name: sum(scores[name]) / len(scores[name]))
        involved = (match for match in matches if leader in (match.method, match.baseline))
        contest = [match if match.method == leader else match.reversed() for match in involved]
        yield contest
        met = {leader, *(match.baseline for match in contest)}
        may_lead -= met
        matches = [match for match in matches if not {match.method, match.baseline} <= met]


class _Coverage:
    """Says which part of a table some comparisons cover."""

    def __init__(self, cells: Sequence[Side]) -> None:
        self._by_name = grouped(cells, lambda cell: cell.name)
        self._values: dict[str, set[str]] = {}
        for cell in cells:
            for key, value in cell.settings.items():
                self._values.setdefault(key, set()).add(value)

    def of(self, matches: Sequence[Match], key_of_lines: str = "") -> str:
        """Write `, for ring only`, and count other cells that are left out; "" for the whole."""
        named: dict[str, dict[str, None]] = {}  # the values that the heading or the lines name
        scope = []
        for key in _keys_of(matches):
            met = dict.fromkeys(match.settings.get(key, "") for match in matches)
            is_partial = "" not in met and bool(self._values.get(key, set()) - met.keys())
            if key == key_of_lines:
                named[key] = met
            elif is_partial and len(met) <= MAX_SCOPE:
                named[key] = met
                scope.append(" or ".join(met))

        compared = {side for match in matches for side in match.sides}
        names = {name for match in matches for name in (match.method, match.baseline)}
        others = (c for name in names for c in self._by_name.get(name, ()) if c not in compared)
        n_left_out = sum(
            all(value in named[key] for key, value in cell.settings.items() if key in named)
            for cell in others
        )
        text = f", for {listed(scope, len(scope))} only" if scope else ""
        if n_left_out:
            text += f", leaving out {counted(n_left_out, 'cell')} without a counterpart"
        return text


def _keys_of(matches: Sequence[Match]) -> list[str]:
    """Return the settings at which comparisons stand, beginning with the graph."""
    return sorted(matches[0].settings, key=lambda key: key != GRAPH)


def _by_one_setting(matches: Sequence[Match]) -> tuple[str, dict[str, list[Match]]]:
    """Group comparisons by the graph, or else by the first setting that has a few values."""
    for key in _keys_of(matches):
        groups = grouped(matches, lambda match: match.settings.get(key, ""))  # noqa: B023
        if "" not in groups and 1 < len(groups) <= (MAX_LINES if key == GRAPH else MAX_GROUPS):
            return key, groups
    return "", {"": [*matches]}


def _paragraph(heading: str, groups: Mapping[str, Sequence[Match]]) -> list[str]:
    """Write a heading with an aligned line for each group, or one line for a single group."""
    if len(groups) == 1:
        return [f"{heading}: {_sum_up(*groups.values())}"]
    width = max(map(len, groups)) + 3
    return [f"{heading}:", *(f"  {name + ':':<{width}}{_sum_up(groups[name])}" for name in groups)]


def _sum_up(matches: Sequence[Match]) -> str:
    """Count outcomes: `ahead in 5 of 6 cases, by 2.4 to 11.7 points; no clear difference in 1`."""
    counts = Counter(dict.fromkeys((AHEAD, BEHIND, UNCLEAR), 0))  # these come first
    counts.update(match.outcome for match in matches)
    parts: list[str] = []
    for outcome, count in (+counts).items():
        decided = [m for m in matches if m.outcome == outcome and outcome in (AHEAD, BEHIND)]
        size = _size_of_leads(decided)
        if len(matches) == 1:
            return ", ".join(filter(None, [f"{outcome} {size}".rstrip(), _costs(matches)]))
        of_all = "" if parts else f" of {len(matches)} cases"
        parts.append(f"{outcome} in {count}{of_all}" + (f", {size}" if size else ""))
    return "; ".join(filter(None, [*parts, _costs(matches)]))


def _costs(matches: Sequence[Match]) -> str:
    """Write `with 6.2 % of the gradients and 1.5 times the bytes`; "" if no cost is known."""
    ratios: dict[str, list[float]] = {}
    for method, baseline in (match.sides for match in matches if not match.is_outdated):
        for own, other in zip(method.costs, baseline.costs, strict=True):
            if (ratio := _ratio_of_costs(own, other)) is not None:
                ratios.setdefault(PRICES[own.metric], []).append(ratio)
    shares = [_share_of(cost, min(of_cost), max(of_cost)) for cost, of_cost in ratios.items()]
    return f"with {listed(shares, len(shares))}" if shares else ""


def _ratio_of_costs(own: Stat, other: Stat) -> float | None:
    """Return the ratio that a row of differences shows, or without one that of the means."""
    if own.summary.mean is None or not other.summary.mean:
        return None
    paired = compare_on_common_seeds(own.by_seed, other.by_seed, "higher", log=True)
    if paired.ratio and paired.effect:
        return paired.effect
    return own.summary.mean / other.summary.mean


def _share_of(cost: str, least: float, most: float) -> str:
    """Write `equal bytes`, `2.3 to 19 % of the bytes` or `1.5 times the bytes`."""
    if all(math.isclose(ratio, 1, rel_tol=5e-4) for ratio in (least, most)):
        return f"equal {cost}"
    factor, words = (100, "% of") if most <= 1 else (1, "times")

    def number(ratio: float) -> str:
        digits = 2 if abs(ratio - 1) >= 0.05 else 4  # 99.7 % is not 100 %
        return f"{float(f'{factor * ratio:.{digits}g}'):,.10g}"

    return f"{' to '.join(dict.fromkeys(map(number, (least, most))))} {words} the {cost}"


def _size_of_leads(matches: Sequence[Match]) -> str:
    """Write `by 2.4 to 11.7 points` or `by a factor of 1.5 and 3.2`; "" if no size is known."""
    texts = []
    known = [match for match in matches if match.lead is not None]
    for is_ratio, of_kind in grouped(known, lambda match: match.comparison.ratio).items():
        stat = of_kind[0].own
        leads = sorted(match.lead or 0.0 for match in of_kind)
        ends = (leads[0], leads[-1])
        sizes = [_format_factor(end) if is_ratio else _format_distance(end, stat) for end in ends]
        text = (" and " if len(leads) == 2 else " to ").join(dict.fromkeys(sizes))
        if any(m.own.summary.censored or m.other.summary.censored for m in of_kind):
            text = f"at least {sizes[0]}"  # a run that missed its target would have cost more
        unit = " points" if stat.scale == 100 and not METRICS[stat.metric].log else ""
        texts.append(f"by a factor of {text}" if is_ratio else f"by {text}{unit}")
    return " or ".join(texts)


def _format_distance(distance: float, stat: Stat) -> str:
    """Write a distance like the values of its table, unless it would then be 0."""
    text = stat.format(distance)
    return f"{stat.scale * distance:.1g}" if text == stat.format(0) else text


def _format_factor(factor: float) -> str:
    """Write a factor above 1 with two digits, or as many as tell it from 1."""
    if factor >= 10:
        return f"{float(f'{factor:.2g}'):,.0f}" if factor < 1e6 else f"{factor:.1e}"
    texts = [f"{factor:.{decimals}f}" for decimals in range(1 if factor >= 2 else 2, 7)]
    return next((text for text in texts if float(text) > 1), texts[0])
