"""The comparisons of a table, from which its differences, bold type, notes and verdict are made."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence

from teleport_bench.core.dotted_keys import is_part
from teleport_bench.core.metrics import METRICS, PRICES, setting
from teleport_bench.report.few_seeds import too_few_tuning_seeds
from teleport_bench.report.items.best_baselines import against_the_best, name_of, of_the_best
from teleport_bench.report.items.cells import Configuration
from teleport_bench.report.layout import Titles, unnamed_axes
from teleport_bench.report.results import ReportedRun, Results, grouped, name_units
from teleport_bench.report.statistics import Result
from teleport_bench.report.table import Stat, in_prose
from teleport_bench.report.verdict import Match, Side, verdict
from teleport_bench.search.choice import Tuned
from teleport_bench.search.races import Trial
from teleport_bench.spec.run import canonical
from teleport_bench.suite.comparisons import Comparison, Pair, comparisons, explain_unmet, variants
from teleport_bench.suite.effects import Condition, condition_of
from teleport_bench.suite.items import Item, TableSpec
from teleport_bench.suite.plan import PlannedRun
from teleport_bench.suite.roles import GRAPH, Role, overlaps
from teleport_bench.suite.settings import RECORDED, Scalar, labels_like, show, value_of


def places_of[Place: Hashable](shown: Mapping[Place, Configuration]) -> dict[Hashable, list[Place]]:
    """Return where a table shows each cell: in one place, unless it gives seeds their own."""
    places: dict[Hashable, list[Place]] = {}
    for place, configuration in shown.items():
        for cell in dict.fromkeys(run.planned.configuration for run in configuration.runs):
            places.setdefault(cell, []).append(place)
    return places


class Meetings:
    """Puts cells and comparisons into the words of a verdict, whatever the table's layout."""

    def __init__(
        self,
        runs: Sequence[ReportedRun],
        stats: Mapping[Hashable, Sequence[Stat]],
        choices: Mapping[str, Tuned],
        *,
        names: Mapping[str, str] = {},
        titles_of_values: Mapping[str, str] = {},
        lesser_variants: Collection[str] = (),
        runners_up: Sequence[ReportedRun] = (),
    ) -> None:
        """Take each cell's result and then its costs, by its `configuration`."""
        self._keys = unnamed_axes(runs)
        self._titles = Titles(runs)
        self._titles_of_values = titles_of_values
        self._sides: dict[Hashable, Side] = {}
        by_plan = grouped(runners_up, _place_in_plan)
        for key, of_cell in grouped(runs, lambda run: run.planned.configuration).items():
            cell = of_cell[0].planned
            swept = filter(cell.varies, self._keys)
            settings = {axis: self._phrase(axis, value_of(cell.settings, axis)) for axis in swept}
            result, *costs = stats[key]
            name = names.get(cell.label, cell.label)
            tuned = (choices[run.search_key] for run in of_cell if run.search_key in choices)
            others = [other for run in of_cell for other in by_plan.get(_place_in_plan(run), ())]
            self._sides[key] = Side(
                name,
                result,
                settings,
                costs,
                limit=name_units(cell.budget_units("rounds")) or "rounds",
                may_lead=cell.label not in lesser_variants,
                still_rises=any(choice.still_rises for choice in tuned),
                too_few_seeds=too_few_tuning_seeds(of_cell),
                choice=choices.get(of_cell[0].search_key),
                runners_up=_by_trial(others, result.metric),
            )

    @property
    def sides(self) -> list[Side]:
        """All cells."""
        return [*self._sides.values()]

    def match(self, comparison: Comparison, names: tuple[str, str] = ("", "")) -> Match:
        """Return a comparison with its results, and with the settings at which it stands."""

        def has_place(key: str) -> bool:
            role = comparison.holder_of(key).role_of(key)
            is_shared = overlaps(key, [GRAPH]) or condition_of(RECORDED.get(key, key))
            if role is Role.FIXED:
                return bool(is_shared) and comparison.agrees_in([key])
            return role > Role.FIXED

        keys = filter(has_place, self._keys)
        settings = {key: self._phrase(key, comparison.where(key)) for key in keys}
        own, other = (
            self._sides[c.configuration] for c in (comparison.method, comparison.baseline)
        )
        return Match((own, other), settings, names, self._unequal_faults(comparison))

    def _unequal_faults(self, comparison: Comparison) -> dict[str, tuple[str, str]]:
        """Return the values of both sides for each fault in which they differ, by its name."""
        faults = {}
        for key in comparison.differs:
            values = [
                value_of(cell.written, key) for cell in (comparison.method, comparison.baseline)
            ]
            # The made-up slow nodes of one algorithm are no fault that the other one is spared.
            is_own_option = is_part(key, "algorithm") and None in values
            if condition_of(key) is Condition.FAULTS and not is_own_option:
                own, other = ("none" if v is None else self._titles.of(key, v) for v in values)
                faults[setting(key).short] = own, other
        return faults

    def _phrase(self, key: str, value: Scalar | None) -> str:
        return self._titles_of_values.get(show(value), self._titles.phrase(key, value))


def runners_up_of(others: Sequence[Results], item: Item, metric: str) -> list[ReportedRun]:
    """List an item's runs at the settings that narrowly lost the tuning."""
    return [run for each in others for run in each.view(item, [metric]).reported if run.tuned]


def _place_in_plan(run: ReportedRun) -> Hashable:
    """Return a key that a run shares with its runners-up, whatever a table calls it."""
    return run.search_key, run.planned.id, canonical(run.network)


def _by_trial(runs: Sequence[ReportedRun], metric: str) -> dict[Trial, dict[int, Result]]:
    """Return the results of a cell's runners-up by seed. A missing one allows no verdict."""
    by_trial: dict[Trial, dict[int, Result]] = {}
    for run in runs:
        result = Result(math.nan) if run.status == "missing" else run.result(metric)
        by_trial.setdefault(run.trial, {})[run.spec.seed] = result
    return by_trial


class TableComparisons:
    """The comparisons of a table, in each of its metrics.

    Attributes:
        listed: All comparisons between its methods, by metric.
        asked: Those of each pair in `difference`, by metric. A pattern has only its best match.
        variants: The groups of cells of one method that compete with each other, by metric.
    """

    def __init__(self, view: Results, spec: TableSpec) -> None:
        self._spec = spec
        self._choices = view.choices
        self._runners_up = view.runners_up
        self._labels = {run.method: None for run in view.runs}
        self._runs = view.runs if len(self._labels) > 1 else _split_only_method(view.runs, spec)
        by_cell = grouped(self._runs, lambda run: run.planned.configuration)
        self._cells = {key: Configuration.of(runs, spec) for key, runs in by_cell.items()}
        cells = [runs[0].planned for runs in by_cell.values()]
        self.listed = {name: comparisons(cells, spec.pairs, metric=name) for name in spec.values}
        self.variants = {name: variants(cells, metric=name) for name in spec.values}
        self.asked: dict[str, dict[Pair, list[Comparison]]] = {}
        for name, listed in self.listed.items():
            by_pair = grouped(listed, lambda comparison: comparison.pair)
            self.asked[name] = {pair: by_pair.get(pair, []) for pair in spec.pairs}
            for pair, of_pair in self.asked[name].items():
                for label, choose in zip(pair, (of_the_best, against_the_best), strict=True):
                    if label not in self._labels:
                        of_pair = choose(of_pair, view)
                self.asked[name][pair] = of_pair

    @property
    def named_labels(self) -> set[str]:
        """The labels that `difference` names or matches."""
        names = (name for pair in self._spec.pairs for name in pair)
        return {label for name in names for label in labels_like(name, self._labels)}

    @property
    def best_matches(self) -> list[PlannedRun]:
        """The cells that a pattern in `difference` has chosen."""
        asked = (item for by_pair in self.asked.values() for item in by_pair.items())
        cells = (
            cell
            for pair, of_pair in asked
            for each in of_pair
            for name, cell in zip(pair, (each.method, each.baseline), strict=True)
            if name not in self._labels
        )
        return [cell for cell in cells if not self._cells[cell.configuration].runs[0].untuned]

    @property
    def unpaired(self) -> list[Pair]:
        """The pairs of `difference` that meet in none of the metrics."""
        by_metric = self.asked.values()
        return [pair for pair in self._spec.pairs if not any(asked[pair] for asked in by_metric)]

    @property
    def differences(self) -> list[Comparison]:
        """The comparisons of all pairs in `difference`, in all metrics."""
        return [c for asked in self.asked.values() for of_pair in asked.values() for c in of_pair]

    @property
    def shown(self) -> list[Comparison]:
        """The comparisons between two methods that a difference, bold type or the verdict shows."""
        shown = self.differences
        if len(self._labels) > 1 and (self._spec.best or not self._spec.difference):
            shown += [each for name in self.listed for each in self._unasked(name)]
        return [*{(c.method.configuration, c.baseline.configuration): c for c in shown}.values()]

    @staticmethod
    def parts_that_meet[Place: Hashable](
        comparison: Comparison,
        shown: Mapping[Place, Configuration],
        places: Mapping[Hashable, Sequence[Place]],
    ) -> Iterator[tuple[Place, Place]]:
        """Yield the places of two compared cells; if seeds have their own, seed by seed."""
        own, others = (places[c.configuration] for c in (comparison.method, comparison.baseline))
        if len(own) == len(others) == 1:
            yield own[0], others[0]
            return
        of_seed = {run.spec.seed: place for place in others for run in shown[place].runs}
        for place in own:
            seeds = (run.spec.seed for run in shown[place].runs)
            yield from (
                (place, b) for b in dict.fromkeys(of_seed[s] for s in seeds if s in of_seed)
            )

    def verdict(self) -> str:
        """Say who is ahead in the first metric, and at what cost."""
        spec = self._spec
        if not spec.values:
            return ""
        metric, *others = spec.values
        shown = [metric, *(name for name in others if name in PRICES)]
        stats: dict[Hashable, list[Stat]] = {
            key: [cell.stats[name] for name in shown] for key, cell in self._cells.items()
        }
        lesser = {each.method.label for each in self._with_best_variants(metric)}
        meetings = Meetings(
            self._runs,
            stats,
            self._choices,
            names=spec.rename,
            lesser_variants=lesser,
            runners_up=runners_up_of(self._runners_up, spec, metric),
        )
        matches = []
        unmet = []
        for pair, of_pair in self.asked[metric].items():
            method, baseline = (name_of(name, spec, self._labels) for name in pair)
            method = method if pair[0] in (*self._labels, *spec.rename) else f"The {method}"
            baseline = baseline if pair[1] in (*self._labels, *spec.rename) else f"the {baseline}"
            # A method that is named by its label keeps the label of each of its variants.
            names = "" if pair[0] in self._labels else method, baseline
            matches += [meetings.match(each, names) for each in of_pair]
            if not of_pair:
                heading = f"{in_prose(method)} against {in_prose(baseline)}"
                reason = explain_unmet([run.planned for run in self._runs], [pair], metric=metric)
                unmet.append(f"{heading}: not compared, since {reason}")
        if not spec.pairs:
            unasked = map(meetings.match, self._unasked(metric))
            matches = [match for match in unasked if match.method != match.baseline]
        is_obvious = not others or (metric not in PRICES and len(shown) == len(spec.values))
        label = "" if is_obvious else METRICS[metric].label
        lines = verdict(matches, meetings.sides, names_pairs=bool(spec.pairs), metric=label)
        return "\n".join(filter(None, [lines, *unmet]))

    def _unasked(self, metric: str) -> list[Comparison]:
        """Return the comparisons of a table that names no pair."""
        return [*self.listed[metric], *self._with_best_variants(metric)]

    def _with_best_variants(self, metric: str) -> Iterator[Comparison]:
        """Compare the variants of each method with the best of them."""
        for groups in grouped(self.variants[metric], lambda group: group[0].roles.method).values():
            best = self._best_variant(groups, metric)
            for group in groups:
                for leader in (cell for cell in group if cell.label == best):
                    yield from (Comparison(cell, leader) for cell in group if cell.label != best)

    def _best_variant(self, groups: Sequence[Sequence[PlannedRun]], metric: str) -> str:
        """Return the label that has the best mean rank in these groups; the last of equal ones."""

        def loss(cell: PlannedRun) -> float:
            mean = self._cells[cell.configuration].stats[metric].summary.mean
            return math.inf if mean is None else -METRICS[metric].sign * mean

        ranks: dict[str, list[float]] = {cell.label: [] for group in groups for cell in group}
        for group in groups:
            last_first = group[::-1]
            for rank, cell in enumerate(sorted(last_first, key=loss)):
                ranks[cell.label].append(rank / (len(group) - 1))
        return min(reversed(ranks), key=lambda label: sum(ranks[label]) / len(ranks[label]))


def _split_only_method(runs: Sequence[ReportedRun], spec: TableSpec) -> Sequence[ReportedRun]:
    """Make variants of a table's only method: one for each graph, or value of another setting."""
    own = [key for key in unnamed_axes(runs) if not condition_of(RECORDED.get(key, key))]
    if not own:
        return runs
    key = GRAPH if GRAPH in own else own[0]
    titles = Titles(runs)
    name = spec.rename.get(runs[0].method, runs[0].method)

    def as_variant(run: ReportedRun) -> ReportedRun:
        cell = run.planned
        label = f"{name}, {titles.phrase(key, value_of(cell.settings, key))}"
        planned = dataclasses.replace(cell, label=label, roles=cell.roles.showing([key]))
        return dataclasses.replace(run, label=label, planned=planned)

    return [*map(as_variant, runs)]
