"""Says who is ahead, where and by how much, given the comparisons of a table."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from teleport_bench.core.metrics import METRICS
from teleport_bench.report.ranks import is_ahead
from teleport_bench.report.results import grouped
from teleport_bench.report.statistics import NO_STEP_SIZE, Comparison, compare_on_common_seeds
from teleport_bench.report.table import Stat, in_prose, listed
from teleport_bench.suite.effects import condition_of

AHEAD, BEHIND, UNCLEAR = "ahead", "behind", "no clear difference"

FAILURES = {"diverged": "diverged", "failed": "failed", NO_STEP_SIZE: "had no working step size"}
"""What a method has done whose runs have these states."""

MAX_GROUPS = 6  # a setting with more values does not get a line for each, unless it is the graph
MAX_BASELINES = 2  # if a suite names no pair, more baselines get only one line each
GRAPH = "topology"


@dataclass(frozen=True)
class Match:
    """One configuration of a method against one of a baseline."""

    method: str
    baseline: str
    own: Stat
    """The method's result."""
    other: Stat
    """The baseline's result."""
    settings: Mapping[str, str]
    """Where they are compared, such as "ring" and "n = 8", by the settings' keys."""

    def reversed(self) -> Match:
        """Return the same comparison from the baseline's side."""
        return Match(self.baseline, self.method, self.other, self.own, self.settings)

    @cached_property
    def comparison(self) -> Comparison:
        """The method's advantage on the common seeds."""
        metric = METRICS[self.own.metric]
        sides = self.own.by_seed, self.other.by_seed
        return compare_on_common_seeds(*sides, metric.better, metric.log)

    @cached_property
    def outcome(self) -> str:
        """`AHEAD`, `BEHIND` or `UNCLEAR` by the paired interval, or why there is none."""
        if self.own.summary.states or self.other.summary.states:
            return self._failure()
        if not self.comparison.n:
            return "no common seeds"
        looks_equal = self.comparison.n == 1 and str(self.own) == str(self.other)
        leads = None if looks_equal else is_ahead(self.comparison)
        if leads is not None:
            return AHEAD if leads else BEHIND
        missed = self._who(self.own.summary.censored > 0, self.other.summary.censored > 0)
        return f"{missed} missed the target" if missed else UNCLEAR

    def _failure(self) -> str:
        own, other = (dict(stat.summary.states) for stat in (self.own, self.other))
        for state, verb in FAILURES.items():
            if who := self._who(state in own, state in other):
                return f"{who} {verb}"
        return "runs are missing"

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
        if self.own.summary.states or self.other.summary.states:
            return bool(self.other.summary.states) - bool(self.own.summary.states)
        return (self.outcome == AHEAD) - (self.outcome == BEHIND)


def verdict(matches: Sequence[Match], *, names_pairs: bool, metric: str = "") -> str:
    """Account for all comparisons of a table, in a few lines.

    Args:
        matches: The comparisons. Their settings are in the order in which they may make groups.
        names_pairs: Whether the suite says who is compared with whom. If not, the method that is
            ahead most often is compared with each of the others.
        metric: The label of the metric, if the lines must name it.

    Returns:
        For each pair of methods, a heading such as `A against B:`, and an indented line for each
        value of one setting. If a pair meets at only one of the graphs or conditions that other
        pairs vary, its heading names it. Empty if there are no comparisons.
    """
    has_one_seed = all(len(stat.by_seed) == 1 for m in matches for stat in (m.own, m.other))
    suffix = (f", in {metric}" if metric else "") + (", with one seed" if has_one_seed else "")
    lines = []
    for contest in [matches] if names_pairs else _around_leaders(matches):
        by_pair = grouped(contest, lambda match: (in_prose(match.method), in_prose(match.baseline)))
        if not names_pairs and len(by_pair) > MAX_BASELINES:
            heading = f"{in_prose(contest[0].method)} against the other methods{suffix}"
            lines += _paragraph(heading, {name: of for (_, name), of in by_pair.items()})
            continue
        varied = {key for of_pair in by_pair.values() for key in _varied_conditions(of_pair)}
        for (method, baseline), of_pair in by_pair.items():
            heading = f"{method} against {baseline}{_scope(of_pair, varied)}{suffix}"
            lines += _paragraph(heading, _by_one_setting(of_pair))
    return "\n".join(lines)


def _around_leaders(matches: Sequence[Match]) -> Iterator[list[Match]]:
    """Yield the comparisons of the best method, and then those of methods that it does not meet."""
    while matches:
        scores: dict[str, list[int]] = {}
        for match in matches:
            scores.setdefault(match.method, []).append(match.score)
            scores.setdefault(match.baseline, []).append(-match.score)
        # Of equally good methods, the last is taken, since suites list their baselines first.
        leader = max(reversed(scores), key=lambda name: sum(scores[name]) / len(scores[name]))
        involved = (match for match in matches if leader in (match.method, match.baseline))
        contest = [match if match.method == leader else match.reversed() for match in involved]
        yield contest
        met = {leader, *(match.baseline for match in contest)}
        matches = [match for match in matches if not {match.method, match.baseline} <= met]


def _varied_conditions(matches: Sequence[Match]) -> set[str]:
    """Return the keys of the conditions, and of the graph, if these comparisons vary them."""
    keys = (key for key in matches[0].settings if key == GRAPH or condition_of(key))
    return {key for key in keys if len({match.settings[key] for match in matches}) > 1}


def _scope(matches: Sequence[Match], varied: set[str]) -> str:
    """Write `, for ring only` if a pair has one value of a condition that other pairs vary."""
    fixed = varied - _varied_conditions(matches)
    values = [value for key, value in matches[0].settings.items() if key in fixed]
    return f", for {listed(values, len(values))} only" if values else ""


def _by_one_setting(matches: Sequence[Match]) -> dict[str, list[Match]]:
    """Group comparisons by the graph, or else by the first setting that has a few values."""
    for key in sorted(matches[0].settings, key=lambda key: key != GRAPH):
        groups = grouped(matches, lambda match: match.settings[key])  # noqa: B023
        if len(groups) > 1 and (key == GRAPH or len(groups) <= MAX_GROUPS):
            return groups
    return {"": [*matches]}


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
            return f"{outcome} {size}".rstrip()
        of_all = "" if parts else f" of {len(matches)} cases"
        parts.append(f"{outcome} in {count}{of_all}" + (f", {size}" if size else ""))
    return "; ".join(parts)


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
