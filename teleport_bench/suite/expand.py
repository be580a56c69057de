"""Expands a suite into its runs: every method at every grid point, and the tuning runs.

A cell is a group of runs that differ only in their seed and in what tuning chooses, such as the
step size and the number of active nodes k. Tuning makes one choice per cell.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import math
import operator
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, get_args

from teleport_bench.conditions.network import Network
from teleport_bench.conditions.node_order import NodeOrder
from teleport_bench.core.dotted_keys import has_nested, is_part
from teleport_bench.core.earlier_names import keep_earlier_names
from teleport_bench.core.errors import UserError, brief, first_few
from teleport_bench.core.metrics import TO_TARGET, after_ending, of_test_set
from teleport_bench.core.pickles import FillsNewFields
from teleport_bench.core.registry import ALGORITHMS, Choice
from teleport_bench.core.spaces import Space, is_range_table
from teleport_bench.core.strict_model import Loc
from teleport_bench.costs.budgets import Unit
from teleport_bench.costs.routes import routes_of
from teleport_bench.costs.timetable import machines_of
from teleport_bench.legacy.rules import TODAY, Lengths, Rules
from teleport_bench.spec.asynchronous import is_asynchronous
from teleport_bench.spec.components import build_algorithm, build_problem, graphs_of
from teleport_bench.spec.lengths import (
    UNIT_OF_EQUAL,
    Converted,
    Equal,
    LengthError,
    SmallBudgetError,
    gradients_per_epoch,
    has_units,
    read_length,
    shortened,
)
from teleport_bench.spec.on_links import graph_for, on_links
from teleport_bench.spec.run import RunSpec, canonical, flatten, id_of
from teleport_bench.spec.settings import MAX_SEED
from teleport_bench.suite.keys import (
    RISE_CHECKS,
    Method,
    MethodTune,
    Search,
    SuiteSpec,
    Tune,
    TunedValues,
    changes_of,
    merge,
    set_nested,
)
from teleport_bench.suite.labels import Namesake, distinguishing_keys, extended_label
from teleport_bench.suite.mistakes import Mistakes, ReportedError
from teleport_bench.suite.networks import as_settings, with_files, without_copies
from teleport_bench.suite.points import (
    MAX_RUNS,
    METHOD_KEYS,
    TABLES,
    MethodGrid,
    PointError,
    applied,
    find_in_values,
    find_key,
)
from teleport_bench.suite.settings import RECORDED, Scalar, fill_label
from teleport_bench.suite.toml import SourceMap
from teleport_bench.suite.tuning import Candidate, Positions, TuningGrid, is_setting

MAX_CHECKED_POINTS = 100
"""If a method has a mistake, at most this many of its grid points are searched for others."""

STAND_INS: dict[Loc, Any] = {
    ("algorithm",): "dsgd",
    ("nodes",): 16,
    ("active",): 1,
    ("lr",): 0.1,
    ("rounds",): 100,
    ("problem",): "quadratic",
    ("problem", "model"): "mlp",
    ("problem", "data"): "digits",
}
"""Valid placeholders for required settings that are invalid, so that the other settings can still
be checked.
"""


@dataclass(frozen=True)
class Origin(FillsNewFields):
    """A method of a valid suite at a point of its grid, for runs that are planned later."""

    suite: SuiteSpec
    """The keys of the suite."""
    index: int
    """The position of the method in it."""
    point: Mapping[str, Any]
    """The values of the grid, by dotted key."""
    lengths: Plan
    """A plan without runs, which shares its lengths with the suite's."""

    _planned: dict[tuple[Any, ...], list[PlannedRun]] = field(default_factory=dict)
    """The tuning runs that have been planned, by the arguments of `plan_trials`."""
    refusals: dict[Positions, str] = field(default_factory=dict)
    """For each trial of a later stage that is not a valid run, the reason."""

    @functools.cached_property
    def tune(self) -> MethodTune:
        """The method's own `tune`."""
        return MethodTune.model_validate(self.suite.method[self.index].get("tune", {}))

    @property
    def of_grid(self) -> dict[str, Any]:
        """The settings that the point gives, as nested dicts."""
        return applied({}, self.point)

    @property
    def settings(self) -> dict[str, Any]:
        """All settings that the suite writes for this point, as nested dicts."""
        return MethodGrid.of(vars(self.suite), self.suite.method[self.index]).settings_at(
            self.point
        )

    def plan(self, tuned: Mapping[str, Any]) -> RunSpec:
        """Return the run with tuned values, given by dotted key."""
        with self._method() as method:
            spec, _ = method.spec_at({**self.point, **tuned})
        return spec

    def plan_trials(
        self,
        run: PlannedRun,
        trials: tuple[Positions, ...],
        seeds: tuple[int, ...],
        *,
        whole: bool = False,
    ) -> list[PlannedRun]:
        """Return the runs of the valid ones of further trials, given a run of the same cell."""
        if (trials, seeds, whole) not in self._planned:
            try:
                with self._method() as method:
                    point = {**self.point}
                    runs = [*method.trials(run, point, trials, seeds, whole=whole)]
            except UserError as error:
                if len(trials) > 1:
                    alone = (self.plan_trials(run, (t,), seeds, whole=whole) for t in trials)
                    runs = [*itertools.chain(*alone)]
                else:
                    reason = str(error).removeprefix(f"{self.suite.title}: ")
                    self.refusals[trials[0]] = reason.partition("\n")[0]
                    runs = []
            self._planned[trials, seeds, whole] = runs
        return self._planned[trials, seeds, whole]

    @contextlib.contextmanager
    def _method(self) -> Iterator[_MethodRuns]:
        """Expand the method again. Raises UserError if a run of this block is invalid."""
        mistakes = Mistakes(SourceMap(self.suite.title, "", stored=True))
        method = _MethodRuns(self.suite, self.index, mistakes, self.lengths)
        with mistakes.collecting():
            yield method
        mistakes.raise_if_any()


@dataclass(frozen=True)
class PlannedRun(FillsNewFields):
    """A run of a suite, with its place in the comparison."""

    label: str
    """The label of its method."""
    cell: str
    """A key that is equal for runs that differ only in step size, seed and tuned settings."""
    spec: RunSpec
    """The settings of the run."""
    search: Search | None = None
    """How k is tuned; None if it is fixed."""
    tuning_grid: TuningGrid = field(default_factory=TuningGrid, compare=False)
    """The values that tuning tries for its method."""
    positions: Positions = ()
    """For each tuned setting other than the step size and k, the index of this run's value in the
    list that is tried.
    """
    variants: dict[Positions, RunSpec] = field(default_factory=dict, compare=False, repr=False)
    """The run's settings for each combination of the tuned values other than the step size and k.
    Of quasi-random trials only the first is here at the start, since planning each takes a while.
    """
    origin: Origin | None = field(default=None, compare=False, repr=False)
    """For quasi-random trials: what is needed to plan later ones, and the run with the best."""
    budgets: Mapping[str, Scalar] = field(default_factory=dict, compare=False)
    """The lengths as the suite gives them, by dotted key, if their rounds differ between seeds."""
    given_lengths: Mapping[str, Scalar] = field(default_factory=dict, compare=False)
    """All converted lengths as the suite gives them, also those that are equal for all seeds."""
    has_outdated_length: bool = field(default=False, compare=False)
    """Whether an earlier release converted its epochs into other rounds than today's would."""
    network: Mapping[str, Any] = field(default_factory=dict, compare=False)
    """The settings of the network that the suite's grid gives it, besides those of `[network]`."""

    @functools.cached_property
    def id(self) -> str:
        """The id of the run."""
        return self.spec.id

    @functools.cached_property
    def settings(self) -> Mapping[str, Scalar]:
        """All settings by dotted key, with budgets in place of the rounds that they pay for."""
        settings = without_copies(self.spec, self.network)
        return {**settings, **self.budgets, **as_settings(self.network)}

    @property
    def tuned(self) -> tuple[str, ...]:
        """The dotted keys of the settings that tuning chooses for this run."""
        return (*self.tuning_grid.keys, "active") if self.search else self.tuning_grid.keys

    @property
    def candidate(self) -> Candidate:
        """The run's tuned values: k, the step size, and the list index of each further setting."""
        return (self.spec.n_active, self.spec.lr, *self.positions)

    def budget_unit(self, equal: Equal) -> Unit | None:
        """Return the cost that limits the run, given its suite's `equal`; None if rounds do."""
        length = read_length(self.given_lengths.get("rounds"))
        return length.unit if length else UNIT_OF_EQUAL.get(equal)

    def with_choice(self, chosen: Mapping[str, Any]) -> PlannedRun:
        """Return the run with the values that tuning chose, which are given by dotted key."""
        spec = self.spec
        positions = self.tuning_grid.positions_of(chosen)
        if self.origin and positions not in self.variants:
            self.variants[positions] = self.origin.plan(self.tuning_grid.values_at(positions))
        if positions:
            spec = self.variants[positions].varied(seed=spec.seed, lr=chosen.get("lr", spec.lr))
        plain = {key: chosen[key] for key in chosen if key not in self.tuning_grid.others}
        return dataclasses.replace(self, spec=spec.varied(**plain), positions=positions)


@dataclass
class Plan(FillsNewFields):
    """All runs of a suite."""

    reported: list[PlannedRun] = field(default_factory=list)
    """The runs that tables and figures show. Settings that are tuned still have placeholder values.
    """
    tuning: list[PlannedRun] = field(default_factory=list)
    """The runs that choose the tuned settings; empty without `[tune]`."""
    epoch_lengths: dict[str, float] = field(default_factory=dict)
    """If lengths are given in epochs: the batches of an epoch, by a hash of problem and nodes.
    They are stored with the results, so that these can be opened without the data set."""
    lengths: dict[str, list[Any]] | None = field(default_factory=dict)
    """The rounds that each budget pays for. They are stored with the results, so that these keep
    their runs if an account is corrected. None if the rules store none."""
    rules: Rules = TODAY
    """The rules by which the runs were planned."""
    choices: Mapping[str, Any] = field(default_factory=dict)
    """The runs and choices of the finished search, as `analysis.stored_choices` writes them."""

    @classmethod
    def empty(
        cls, rules: Rules, epoch_lengths: Mapping[str, float] | None, lengths: Lengths | None
    ) -> Plan:
        """Begin a plan with the lengths that an earlier one has found, if any."""
        return cls(
            epoch_lengths=dict(epoch_lengths or {}), lengths=rules.remembered(lengths), rules=rules
        )

    @property
    def tuning_rules(self) -> int:
        """The version of the rules of tuning, as `Suite.from_source` takes it."""
        return self.rules.tuning_version


def expand(suite: SuiteSpec, plan: Plan, collected: Mistakes) -> None:
    """Add the reported runs and the tuning runs of a suite to a plan.

    Args:
        suite: The validated keys of the suite.
        plan: A plan without runs, which has the rules and the lengths that are known already.
        collected: Receives the mistakes. The plan then has what is valid of the runs.

    Raises:
        UserError: If there are too many runs.
    """
    where = collected.where
    _check_size(suite, where)
    methods = []
    for index in range(len(suite.method)):
        with collected.collecting():
            method = _MethodRuns(suite, index, collected, plan)
            method.plan_all()
            methods.append(method)
    if len(methods) < len(suite.method):
        collected.has_all_labels = False
    _extend_equal_labels(methods)
    for method in methods:
        plan.reported += method.runs
        with collected.collecting(method.removed):
            for trial in method.all_trials():
                plan.tuning.append(trial)
                if len(plan.tuning) + len(plan.reported) > MAX_RUNS:
                    break
        if len(plan.tuning) + len(plan.reported) > MAX_RUNS:
            raise UserError(f"{where.name}: more than {MAX_RUNS} runs: make the grid smaller")
    for message in _find_repetitions([m for m in methods if not m.has_own_mistakes], where):
        collected.add(message)
    _check_short_trials(methods, plan, collected)
    _check_tuning(suite, plan, collected)


def _extend_equal_labels(methods: Sequence[_MethodRuns]) -> None:
    """Make equal default labels of methods distinct, by appending the settings that differ."""
    labels = [{run.label for run in method.runs} for method in methods]
    namesakes = functools.cache(lambda index: methods[index].as_namesake())
    for index, method in enumerate(methods):
        sharing = [other for other in range(len(methods)) if labels[index] & labels[other]]
        if method.method.label is None and len(sharing) > 1:
            method.extend_labels(namesakes(index), [namesakes(other) for other in sharing])


def _find_repetitions(methods: Sequence[_MethodRuns], where: SourceMap) -> Iterator[str]:
    """Yield a message for each method that repeats a run, or the label of another method."""
    owner_of_label: dict[str, _MethodRuns] = {}
    distinct_runs: set[tuple[str, Search | None, str, str]] = set()
    for method in methods:
        tuned_values = canonical([method.tuning_grid.lr, method.tuning_grid.others])
        for run in method.runs:
            # A budget may pay for the very rounds of another grid point. Both then share one run.
            # So do two methods if one of several networks has the graph that one of them names.
            owner = method.place if "links" in run.network else None
            point = canonical([run.budgets.get("rounds"), run.network, owner])
            identity = (run.spec.id, run.search, tuned_values, point)
            if identity in distinct_runs:
                yield (
                    f"{where.name}: two methods or grid points are the same run ({run.label}, "
                    f"nodes {run.spec.nodes}, seed {run.spec.seed}): remove one of them"
                )
                break
            distinct_runs.add(identity)
            if owner_of_label.setdefault(run.label, method) is not method:
                message = f"two methods have the label {run.label!r}: rename one of them"
                yield where.at((*method.place, "label"), message)
                break


def _check_short_trials(methods: Sequence[_MethodRuns], plan: Plan, mistakes: Mistakes) -> None:
    """Warn of methods whose short trials pay for no round, or refuse them if no other is tuned."""
    labels = [method.runs[0].label for method in methods if method.lacks_short_trials]
    if not labels:
        return
    place = ("tune", "short_trials")
    message = (
        f"short_trials leaves too little of the budget for one round of {first_few(labels)}: "
        "raise short_trials or the budget, or remove short_trials"
    )
    if plan.tuning:
        mistakes.where.warn(place, message)
    else:
        mistakes.add(mistakes.where.at(place, message))


def _check_tuning(suite: SuiteSpec, plan: Plan, mistakes: Mistakes) -> None:
    """Refuse a [tune] that has nothing to choose, or that uses a reported seed."""
    if suite.tune is None:
        return
    if plan.reported and not plan.tuning and not mistakes.lines:
        message = "[tune] has no values to try: list some, as in lr = [0.05, 0.1, 0.2]"
        mistakes.add(mistakes.where.at(("tune",), message))
    if common_seeds := {run.spec.seed for run in plan.reported}.intersection(suite.tune.seeds):
        message = f"seed {min(common_seeds)} is both for tuning and reported: use different seeds"
        mistakes.add(mistakes.where.at(("tune", "seeds"), message))


class _MethodRuns:
    """Expands one `[[method]]` of a suite into its runs.

    Attributes:
        method_settings: The settings that the method itself gives.
        base: Those settings merged into the suite's `[run]`.
        grid: The lists of values that its runs combine.
        tuning_grid: The values that tuning tries for each of its runs.
        runs: Its reported runs, once `plan_all` has been called.
        removed: The paths of its invalid settings, which its runs lack.
        lacks_short_trials: Whether, at some point of the grid, none of them pays for a round.
    """

    def __init__(self, suite: SuiteSpec, index: int, mistakes: Mistakes, plan: Plan) -> None:
        self.suite = suite
        self.mistakes = mistakes
        self.where = mistakes.where
        self.place: Loc = ("method", index)
        self.runs: list[PlannedRun] = []
        self.removed: set[Loc] = set()
        self.lacks_short_trials = False
        self._epoch_lengths = plan.epoch_lengths
        self._lengths = dataclasses.replace(plan, reported=[], tuning=[])
        self._networks: dict[str, Network | None] = {}  # by the settings that the grid varies
        self._orders: dict[str, NodeOrder] = {}
        self._points: list[dict[str, Any]] = []  # the grid point of each run
        self._placeholder = 0  # the index of the trial that stands for a search in `runs`
        self._first: dict[str, PlannedRun] = {}  # the first run of each cell
        self.method = self._validated(suite.method[index])
        # a setting whose list of values was invalid is now missing, which is no further mistake
        lists = (path for path in mistakes.removed if path[0] in ("grid", "tune") and path[1:])
        keys = (str(path[1]) for path in lists if path[0] == "grid" or is_setting(str(path[1])))
        self._without_list: set[Loc] = {tuple(key.split(".")) for key in keys}
        self.method_settings = self.method.run
        self.base = merge(suite.run, self.method_settings)
        self.grid = MethodGrid.of(vars(suite), self.method_settings | {"grid": self.method.grid})
        self.tuning_grid = self._find_tuning_grid()
        self._note_replaced()
        self._check_algorithm()
        self._check_tuned_settings()

    @property
    def has_own_mistakes(self) -> bool:
        """Whether one of the method's own settings was invalid and has been removed.

        Its runs may then equal those of another method, which must not be reported as a mistake.
        """
        keys = (*self.method_settings, *self.grid.lists, "grid", "tune", "label")
        written = {"algorithm", "active", *(key.partition(".")[0] for key in keys)}
        return any(path[0] in written or TABLES in written for path in self.removed)

    def plan_all(self) -> None:
        """Plan the run at every point of the grid, and collect their mistakes."""
        for index, point in enumerate(self.grid.points()):
            with self.mistakes.collecting(self.removed):
                self.runs.append(self.plan(point))
                self._points.append(point)
            # After a mistake, only so many further points of a large grid are checked for more.
            if index >= MAX_CHECKED_POINTS and (self.removed or len(self.runs) <= index):
                break
        label_has_settings = "{" in (self.method.label or "{")
        if len(self.runs) < self.grid.n_points or (self.has_own_mistakes and label_has_settings):
            self.mistakes.has_all_labels = False
        elif self._placeholder and len({run.positions for run in self.runs}) > 1:
            # tables would take differing placeholders for settings of the grid
            self.runs, self._points, self._first = [], [], {}
            self.plan_all()

    def plan(self, cell: dict[str, Any]) -> PlannedRun:
        """Return the run at a grid point, before any of its settings are tuned."""
        seed = cell.get("seed")
        lr = cell.get("lr")
        label = self.method.label or ""
        valid = {
            "seed": type(seed) is int and 0 <= seed <= MAX_SEED,
            "lr": type(lr) is float and 0 < lr < math.inf and not self._is_tuned_at_fixed_lr,
        }
        # Validation is slow. So a run that differs from an earlier one only in a plainly valid seed
        # or step size is copied from it, unless the label shows that setting.
        varied = {key: cell[key] for key in valid if valid[key] and f"{{{key}" not in label}
        others = repr([pair for pair in cell.items() if pair[0] not in varied])
        first = self._first.get(others)
        if first and first.budgets:  # each seed has its own rounds
            others = repr([others, seed])
            first = self._first.get(others)
        if first:
            return dataclasses.replace(first, spec=first.spec.varied(**varied))
        run = self._plan(cell)
        self._first[others] = self._first[repr([others, seed])] = run
        return run

    @property
    def _is_tuned_at_fixed_lr(self) -> bool:
        """Whether the method tunes other settings, but not the step size.

        Each step size of its grid is then tuned separately.
        """
        grid = self.tuning_grid
        return bool(self.method.search or grid.others) and "lr" not in grid.keys

    def _plan(self, cell: dict[str, Any]) -> PlannedRun:
        """Validate and label a run, with placeholders for the settings that tuning chooses."""
        search = self.method.search
        grid = self.tuning_grid.on_nodes(self._nodes_at(cell))
        placeholders: dict[str, Any] = {"lr": grid.lr[0]} if grid.lr else {}
        if search:
            placeholders["active"] = 1
        planned = {
            positions: self.spec_at(cell | grid.values_at(positions), **placeholders)
            for positions in self._combinations_to_plan(grid, cell, placeholders)
        }
        variants = {positions: spec for positions, (spec, _) in planned.items()}
        first_positions, (spec, converted) = next(iter(planned.items()))
        if search and spec.share:
            message = (
                "share has no effect in a search for k, whose candidates share their draw: "
                "remove it"
            )
            raise UserError(self.where.best(self._places(("share",)), message))
        tuned_keys = placeholders.keys() | ({"share"} if search else set())
        budgets = converted.written if converted.depends_on_seed else {}
        label = self._label(spec, tuned_keys, budgets)
        within_cell = {"seed", "eval_every", "eval_at", "budget"} | tuned_keys
        if not self._is_tuned_at_fixed_lr:
            within_cell.add("lr")
        common = spec.model_dump(mode="json", exclude=within_cell)
        for name, budget in budgets.items():
            set_nested(common, name.split("."), budget)
        if network := self._varied_network(cell):
            common["network"] = network
        key = f"{label} | {canonical(common)}"
        is_outdated = any(lengths.is_outdated for _, lengths in planned.values())
        return PlannedRun(
            *(label, key, spec, search, grid, first_positions, variants),
            origin=Origin(self.suite, int(self.place[1]), cell, self._lengths)
            if grid.keys or search
            else None,
            budgets=budgets,
            given_lengths=converted.written,
            has_outdated_length=is_outdated,
            network=with_files(network, self.suite),
        )

    def _nodes_at(self, cell: Mapping[str, Any]) -> Any:
        """Return the number of nodes at a grid point, as it is written."""
        tables = (self.suite.set, cell, cell.get(TABLES), self.base)
        return next((t["nodes"] for t in tables if isinstance(t, Mapping) and "nodes" in t), None)

    def _combinations_to_plan(
        self, grid: TuningGrid, cell: dict[str, Any], placeholders: Mapping[str, Any]
    ) -> Iterable[Positions]:
        """Return all combinations of a grid, or one trial of a search that its budget pays for."""
        if not grid.trials:
            return grid.combinations()
        if grid.climbs and self.suite.tune:
            for index in range(self._placeholder, len(grid.trials)):
                with contextlib.suppress(SmallBudgetError):
                    point = cell | grid.values_at(grid.trials[index])
                    self.spec_at(point, **placeholders, seed=self.suite.tune.seeds[0])
                    self._placeholder = index
                    break
        return [grid.trials[self._placeholder]]

    def _label(self, spec: RunSpec, tuned_keys: set[str], budgets: Mapping[str, Any]) -> str:
        """Fill in the method's label, which cannot show settings that tuning has yet to choose."""
        search = "best" if "active" in self.tuning_grid.others else self.method.search
        label = self.method.label or default_label(spec, search)
        settings = spec.settings(exclude=tuned_keys)
        settings |= {new: settings[old] for new, old in RECORDED.items()}
        for name, budget in budgets.items():
            set_nested(settings, name.split("."), budget)
        for key in self.tuning_grid.others:
            *parents, last = key.split(".")
            if has_nested(settings, [*parents, last]):
                del functools.reduce(operator.getitem, parents, settings)[last]
        try:
            return fill_label(label, settings)
        except (LookupError, ValueError, AttributeError, TypeError) as error:
            if not self.method.label:  # the braces in an algorithm's label may be a formula's
                with contextlib.suppress(ValueError):
                    return fill_label(label.replace("{", "{{").replace("}", "}}"), {})
            message = (
                f"the label {brief(label)} cannot be filled in ({error}): use keys such as "
                "{active} or {nodes}"
            )
            raise UserError(self.where.at((*self.place, "label"), message)) from None

    def as_namesake(self) -> Namesake:
        """Describe the method for a comparison with others that have the same label."""
        written = {*flatten(self.method_settings), *self.method.grid, *self.method.tune.by_key}
        for table in self.method.grid.get(TABLES, ()):
            written.update(flatten(table) if isinstance(table, dict) else ())
        return Namesake([run.settings for run in self.runs], written, self.tuning_grid.keys)

    def extend_labels(self, this: Namesake, namesakes: Sequence[Namesake]) -> None:
        """Append to each run's label what tells this method from the others with that label."""
        keys = distinguishing_keys(this, namesakes)
        for index, run in enumerate(self.runs):
            label = extended_label(run.label, run.settings, keys, this)
            cell = label + run.cell.removeprefix(run.label)
            self.runs[index] = dataclasses.replace(run, label=label, cell=cell)

    def all_trials(self) -> Iterator[PlannedRun]:
        """Yield the method's tuning runs. Runs that differ only in the seed are tuned together."""
        tuned_cells: set[str] = set()
        for run, point in zip(self.runs, self._points, strict=True):
            if run.tuned and run.cell not in tuned_cells and self.suite.tune:
                tuned_cells.add(run.cell)
                yield from self._first_trials(run, point, self.suite.tune)

    def _first_trials(
        self, run: PlannedRun, cell: dict[str, Any], tune: Tune
    ) -> Iterator[PlannedRun]:
        """Yield the runs of the first stage. A climb skips trials that its budget cannot pay."""
        combinations = [*run.tuning_grid.combinations()]
        if not tune.climbs:
            yield from self.trials(run, cell, combinations, tune.seeds)
            return
        paid: list[PlannedRun] = []
        for positions in combinations:
            with contextlib.suppress(SmallBudgetError):
                paid += self.trials(run, cell, [positions], tune.seeds[:1])
        if not paid and tune.short_trials:
            self.lacks_short_trials = True
        yield from paid

    def trials(
        self,
        run: PlannedRun,
        cell: dict[str, Any],
        combinations: Sequence[Positions],
        seeds: Sequence[int],
        *,
        whole: bool = False,
    ) -> Iterator[PlannedRun]:
        """Yield the tuning runs for one reported run.

        Args:
            run: The reported run.
            cell: Its grid point.
            combinations: The combinations of the other settings in the run's `tuning_grid`.
            seeds: The tuning seeds.
            whole: Whether the runs have their whole length in spite of `short_trials`.

        Yields:
            A run for each combination of the tuned settings, with each of these seeds.
        """
        largest = self._lengths.rules.largest_k(run.spec.nodes)
        if self.method.search and not self._has_graph_on_all_nodes(run.spec):
            largest = 2 ** (run.spec.nodes.bit_length() - 1)
        for k_settings in candidate_settings(run.spec.nodes, self.method.search, largest):
            for positions in combinations:
                tuned = run.tuning_grid.values_at(positions)
                point = cell | tuned
                step_sizes = self.tuning_grid.lr or [tuned.get("lr", run.spec.lr)]
                # A budget pays for other rounds with each seed; otherwise one run stands for all.
                templates = {
                    seed: self._trial(point, whole, lr=step_sizes[0], seed=seed, **k_settings)
                    for seed in (seeds if run.budgets else seeds[:1])
                }
                for lr, seed in itertools.product(step_sizes, seeds):
                    template = templates.get(seed, templates[seeds[0]])
                    spec = template.varied(lr=lr, seed=seed)
                    yield dataclasses.replace(run, spec=spec, positions=positions)

    def _trial(self, point: dict[str, Any], whole: bool, **trial: Any) -> RunSpec:
        """Return the settings of a tuning run, which by default is only evaluated at its end."""
        assert self.suite.tune
        length = None if whole else self.suite.tune.short_trials
        spec, _ = self.spec_at(point, length, eval_every=None, eval_at=(), **trial)
        n_evaluations = RISE_CHECKS if self.suite.tune.max_rise else 1
        spec = spec.varied(eval_every=-(-spec.rounds // n_evaluations))
        metric = after_ending(self.suite.tune.metric, spec.ending)
        is_requested = metric in (*spec.metrics, spec.stop and spec.stop.metric)
        if not is_requested and metric in build_problem(spec.problem).on_request:
            spec = spec.varied(metrics=(*spec.metrics, metric))
        if spec.stop and of_test_set(spec.stop.metric) and self.suite.tune.metric not in TO_TARGET:
            # a target on the test set would leak into tuning, unasked by the suite
            spec = spec.varied(stop=None)
        return spec

    def _has_graph_on_all_nodes(self, spec: RunSpec) -> bool:
        """Whether the topology exists on all n nodes, so that tuning can try k = n."""
        try:
            graphs_of(spec.varied(active=spec.nodes), build_algorithm(spec.algorithm))
        except UserError as error:
            message = f"k = {spec.nodes} is not tried, and the largest power of two is: {error}"
            self.where.note((*self.place, "active"), message)
            return False
        return True

    def _validated(self, raw: dict[str, Any]) -> Method:
        """Validate a `[[method]]`, whose keys are run settings, apart from three."""
        options = {key: value for key, value in raw.items() if key in METHOD_KEYS}
        run_settings = {key: value for key, value in raw.items() if key not in options}
        self._check_active(run_settings.get("active"), raw.get("grid"))
        if run_settings.get("active") in get_args(Search) and "active" not in self.suite.set:
            search = run_settings.pop("active")
            options["search"] = search
            message = f'active = "{search}" needs tuning: add [tune], or set a number'
            if self.suite.tune:
                message = (
                    "a search for k compares equal rounds: remove equal, or list the values of k, "
                    "as in tune = { active = [2, 4, 8] }"
                )
            if self.suite.tune and self.suite.tune.climbs:
                message = "a climb chooses k itself: list its values in [tune], as active = [2, 4]"
            if not self.suite.tune or self.suite.equal != "rounds" or self.suite.tune.climbs:
                raise UserError(self.where.at((*self.place, "active"), message))
        settings = options | {"run": run_settings}
        method = self.mistakes.validated(
            Method, settings, lambda loc: [(*self.place, *loc)], removed=self.removed
        )
        if ("label",) in self.removed:
            self.mistakes.has_all_labels = False
        if self.removed & {("grid",), ("tune",)}:  # all of its runs would lack some settings
            raise ReportedError
        return method

    def _find_tuning_grid(self) -> TuningGrid:
        """Combine the lists of `[tune]` with the method's, which take precedence."""
        of_method = self.method.tune
        of_suite = self.suite.tune or TunedValues()
        if not self.suite.tune and (of_method.lr or of_method.others):
            message = "tune needs the seeds and the metric that decide: add them in [tune]"
            self.mistakes.add(self.where.at((*self.place, "tune"), message))
        written = of_suite.by_key | of_method.by_key
        read_range = self._lengths.rules.read_range
        ranges = {key: read_range(table) for key, table in written.items() if is_range_table(table)}
        lists = {key: list(values) for key, values in written.items() if key not in ranges}
        if (tune := self.suite.tune) and tune.trials:
            space: Space = {**lists, **ranges}
            n_first = len(tune.points_of_stage(0))
            if tune.climbs:
                return TuningGrid.for_climbs(space, n_first, tune.study_seeds)
            return TuningGrid.drawn(space, n_first)
        for key in ranges:
            message = f"a range of {key} needs a number of trials: add trials = 32 to [tune]"
            places: list[Loc] = [(*self.place, "tune", key), ("tune", key), ("tune",)]
            raise UserError(self.where.best(places, message))
        step_sizes = lists.pop("lr", [])
        # sorted, since a suite that is loaded from its results has its keys sorted
        return TuningGrid(step_sizes, dict(sorted(lists.items())))

    def _check_tuned_settings(self) -> None:
        """Refuse a value for a setting that is tuned. A method's lists override the suite's."""
        of_method = self.method.tune.by_key
        raw = self.suite.method[int(self.place[1])]
        for key in self.tuning_grid.keys:
            # The parts of the suite file that must not also set this key, by their path.
            tables: dict[Loc, dict[str, Any]] = {("set",): self.suite.set, self.place: raw}
            tables[*self.place, "grid"] = self.method.grid
            if key in of_method:
                self.grid = self.grid.without(key)
            else:
                tables |= {("run",): self.suite.run, ("grid",): self.suite.grid}
            for place, table in tables.items():
                path = find_key(table, key)
                if (
                    path is None
                    and place[-1] == "grid"
                    and self._lengths.rules.refuses_tuned_tables
                ):
                    path = find_in_values(table, key)
                if path is None:
                    continue
                message = f"[tune] chooses {key}: remove {key} here"
                if place == self.place and key not in of_method:
                    message += f', or give this method its own values: tune = {{ "{key}" = [..] }}'
                self.mistakes.add(self.where.at((*place, *path), message))
                self.removed.add(tuple(key.split(".")))

    def spec_at(
        self, cell: dict[str, Any], length: float | None = None, **trial: Any
    ) -> tuple[RunSpec, Converted]:
        """Return the run at a point of the grid, and its lengths.

        It is cut to the share `length` if that is given, and `trial` overrides settings.
        """
        merged = self.base
        key = "network"
        try:
            tuned = {key: cell[key] for key in cell if key in self.tuning_grid.others}
            point = {key: cell[key] for key in cell if key not in tuned}
            merged = applied(self.base, *self._lengths.rules.in_order(point, self.suite.set, tuned))
            self._add_machines(merged, cell)
            network = self._network_with_links(cell, merged.get("nodes"))
            key = "topology"
            settings = on_links(merged | trial, network, self._node_order(cell))
            key = "rounds"
            converted = self._in_rounds(shortened(settings, length) if length else settings, cell)
        except UserError as error:
            if isinstance(error, SmallBudgetError) and self.tuning_grid.climbs and "seed" in trial:
                raise  # the trial is skipped
            self.mistakes.add_faulty_run(merged, (), None)
            if isinstance(error, ReportedError):
                raise
            key = error.key if isinstance(error, PointError) else key
            loc = tuple(error.key.split(".")) if isinstance(error, LengthError) else (key,)
            raise UserError(self.where.best(self._places(loc), str(error))) from None
        merged = converted.settings
        removed = set(self._without_list)
        spec = None
        try:
            spec = self.mistakes.validated(
                RunSpec, merged, self._places, stand_in=STAND_INS.get, removed=removed
            )
        finally:
            self.removed |= removed
            if removed or spec is None:
                self.mistakes.add_faulty_run(merged, removed, spec)
        return spec, converted

    def _in_rounds(self, settings: dict[str, Any], cell: dict[str, Any]) -> Converted:
        """Convert the lengths of the run at a grid point that have units, and apply `equal`."""
        if not has_units(settings) and self.suite.equal == "rounds":
            return Converted(settings)
        if self.method.search:
            raise UserError(
                "a search for k compares equal rounds: set lengths in rounds, without a unit, or "
                "list the values of k, as in tune = { active = [2, 4, 8] }"
            )
        stored = self._lengths.lengths
        converter = self._lengths.rules.converter(
            RunSpec.model_validate,
            self._epoch_length,
            network=functools.partial(self._network, cell),
            stored={} if stored is None else stored,
        )
        nodes = settings.get("nodes")
        graph = self._topology_of_suite(cell)
        if self.suite.equal in ("time", "bytes") and (order := self._node_order(cell)):
            graph = order.with_graphs(graph)
        graph = graph_for(graph, self._network_with_links(cell, nodes), nodes)
        return converter.in_rounds(settings, self.suite.equal, graph)

    def _topology_of_suite(self, cell: dict[str, Any]) -> Any:
        """Return the graph at a grid point, as the suite sets it for methods without their own."""
        of_method = (*self.method.grid, *self.tuning_grid.others)
        of_suite = {key: value for key, value in cell.items() if key not in of_method}
        settings = {"topology": self.suite.run.get("topology", "ring")}
        layers = (_part_of(layer, "topology") for layer in (of_suite, self.suite.set))
        return applied(settings, *layers)["topology"]

    def _varied_network(self, cell: Mapping[str, Any]) -> dict[str, Any]:
        """Return the settings of the network at a point of the suite's grid."""
        of_suite = {
            key: cell[key] for key in cell if key in self.suite.grid and key not in self.method.grid
        }
        network = applied({}, _part_of(of_suite, "network")).get("network", {})
        if not isinstance(network, dict):
            raise UserError('list the values of a key of the network, as in "network.name" = [..]')
        return dict(sorted(network.items()))

    def _network(self, cell: Mapping[str, Any]) -> Network | None:
        """Return the network at a grid point, for a budget of time or an asynchronous run."""
        varied = self._varied_network(cell)
        settings = self.suite.network | varied
        if not settings and self.suite.equal != "time":
            return None

        def places(loc: Loc) -> list[Loc]:
            if loc and loc[0] in varied:
                return [("grid", f"network.{loc[0]}"), ("grid", TABLES), ("grid",)]
            return [("network", *loc)]

        if (key := canonical(varied)) not in self._networks:
            removed: set[Loc] = set()
            network = self.mistakes.validated(Network, settings, places, removed=removed)
            if removed:  # what is left of it would plan other runs
                raise ReportedError
            self._networks[key] = network
        return self._networks[key]

    def _node_order(self, cell: Mapping[str, Any]) -> NodeOrder | None:
        """Return the order of the nodes in the network at a grid point, if the suite has one."""
        varied = self._varied_network(cell)
        if not (varied or self.suite.network):
            return None
        if (key := canonical(varied)) not in self._orders:
            self._orders[key] = NodeOrder(self.suite.network | varied)
        return self._orders[key]

    def _network_with_links(self, cell: Mapping[str, Any], n_nodes: Any) -> Network | None:
        """Return the network at a grid point if it has `links`, which must suit so many nodes."""
        if "links" not in self.suite.network | self._varied_network(cell):
            return None
        network = self._network(cell)
        try:
            if network and type(n_nodes) is int and n_nodes > 0:
                network.check(n_nodes)
                if graph := network.graph(n_nodes):
                    routes_of(graph)
        except UserError as error:
            places: list[Loc] = [("network", "links"), ("grid", "network.links"), ("grid", TABLES)]
            self.mistakes.add(self.where.best(places, str(error)))
            raise ReportedError from None
        return network

    def _add_machines(self, settings: dict[str, Any], cell: Mapping[str, Any]) -> None:
        """Remove the grid's network from the settings; give an asynchronous run its machines."""
        varied = self._varied_network(cell)
        if "network" in self.base or settings.pop("network", varied) != varied:
            raise UserError(
                "all methods of a suite have the same machines: set them in [network], or vary "
                "them in [grid]"
            )
        if both := sorted(varied.keys() & self.suite.network.keys()):
            raise UserError(f"[grid] varies network.{both[0]}: remove it there or in [network]")
        if varied or (self.suite.network and is_asynchronous(settings)):
            network = self._network(cell)
            if network and is_asynchronous(settings):
                settings["network"] = machines_of(network)

    def _epoch_length(self, problem: Choice, n_nodes: int) -> float:
        """Return how many batches make one epoch. Data are read once per problem."""
        key = id_of({"problem": problem, "nodes": n_nodes})
        if key not in self._epoch_lengths:
            try:
                self._epoch_lengths[key] = gradients_per_epoch(problem, n_nodes)
            except UserError as error:
                message = f"lengths in epochs need the size of the training set, but {error}"
                self.mistakes.add(self.where.best(self._places(("problem", "data")), message))
                self.mistakes.removed.add(("problem", "data"))
                self._epoch_lengths[key] = n_nodes  # lets the other settings be checked
        return self._epoch_lengths[key]

    def _places(self, loc: Loc) -> list[Loc]:
        """Return the paths in the suite file that may have set a value, the strongest first."""
        keys = [".".join(map(str, loc[:depth])) for depth in range(len(loc), 1, -1)]
        tables: list[Loc] = [("set",), (*self.place, "grid"), self.place, ("grid",)]
        if self.tuning_grid.others:
            tables += [(*self.place, "tune"), ("tune",)]
        # a list in a grid has one line for all of its elements and their options
        in_tables = [(*t, *rest) for t in tables for rest in (loc, *((key,) for key in keys))]
        return [*in_tables, ("run", *loc), ("tune", *loc)]

    def _check_active(self, active: Any, grid: Any) -> None:
        """Refuse a string as `active`, except "search" or "best" outside of a grid."""
        listed = grid.get("active") if isinstance(grid, dict) else None
        words = []
        if isinstance(listed, list):
            words = [value for value in listed if isinstance(value, str)]
        if isinstance(active, str) and active not in get_args(Search):
            words.append(active)
        if words:
            message = (
                f"active must be a number of nodes, got {brief(words[0])}; to let [tune] choose "
                'it, set active = "search" or active = "best" in the method, not in a grid'
            )
            places: list[Loc] = [(*self.place, "active"), (*self.place, "grid", "active")]
            raise UserError(self.where.best(places, message))

    def _check_algorithm(self) -> None:
        """Refuse to tune k if all nodes are active, and add a note on a topology without effect."""
        try:
            choice = ALGORITHMS.resolve(self.base.get("algorithm", ""))
            name = choice["name"]
            algorithm = build_algorithm(choice)
        except ValueError:  # the runs are refused later, with the reason
            return
        if self.method.search and not algorithm.partial_participation:
            message = f"all nodes are active in {name}, so there is no k to choose: remove active"
            raise UserError(self.where.at((*self.place, "active"), message))
        changed = {key.partition(".")[0] for key in (*self.method_settings, *self.method.grid)}
        varies = "algorithm" in {*self.grid.lists, *self.suite.set}  # between runs
        if algorithm.graph and "topology" in changed and not varies:
            message = f"topology has no effect, since {name} has its own graphs: remove it"
            place = self.place if "topology" in self.method_settings else (*self.place, "grid")
            self.where.note((*place, "topology"), message)

    def _note_replaced(self) -> None:
        """Add a note on settings that a grid overrides."""
        for key in self.method.grid:
            if (
                key != TABLES
                and key not in self.suite.set
                and has_nested(self.method_settings, key.split("."))
            ):
                message = (
                    f"{key} has no effect, since the method's grid overrides it: remove it here"
                )
                self.where.note((*self.place, *key.split(".")), message)
        tables = [table for table in self.grid.lists.get(TABLES, ()) if isinstance(table, dict)]
        paths = [path for table in tables for path, *_ in changes_of(table, table)]
        for path in dict.fromkeys(paths):
            name = ".".join(path)
            if has_nested(self.method_settings, path):
                message = (
                    f'{name} has no effect, since the tables "*" of the grid override it: remove '
                    "it here"
                )
                self.where.note((*self.place, *path), message)
            if any(".".join(path[:depth]) in self.grid.lists for depth in range(1, len(path) + 1)):
                message = (
                    f'{name} has no effect in the tables "*", since another list of the grid '
                    "overrides it: remove it there"
                )
                self.where.note(("grid", TABLES), message)


def candidate_settings(
    n_nodes: int, search: Search | None, largest: int | None = None
) -> list[dict[str, Any]]:
    """List the values of k that tuning tries, as settings of a run.

    The paper's search (Section 3.3, Lemma 1) takes the longest series 1, 2, 4, .. whose sum is at
    most n. These candidates run in the same T rounds, on disjoint nodes. The lemma does not cover
    k = n, which runs in T more rounds.

    Args:
        n_nodes: The number of nodes, n.
        search: How k is tuned, or None if it is fixed.
        largest: The largest k; by default n.

    Returns:
        One dict of settings for each candidate, by ascending k; a single empty dict if k is fixed.
    """
    if search is None:
        return [{}]
    powers = [2**j for j in range(n_nodes.bit_length())]
    largest = largest or n_nodes
    smaller = [k for k in powers if k < largest]
    if search == "best":
        return [{"active": k} for k in (*smaller, largest)]
    # 1 + 2 + .. + k = 2 k - 1 nodes are active together
    together = [k for k in smaller if 2 * k - 1 <= n_nodes]
    shared = [{"active": k, "share": {"first": k - 1, "among": sum(together)}} for k in together]
    return [*shared, {"active": largest}]


def default_label(spec: RunSpec, search: Search | None = None) -> str:
    """Return the algorithm's label, followed by k if the algorithm samples active nodes."""
    algorithm = build_algorithm(spec.algorithm)
    k = {"search": "k searched", "best": "best k", None: f"k={spec.n_active}"}[search]
    label: str = getattr(algorithm, "label", spec.algorithm["name"])  # may be missing in a plugin
    return label + (f", {k}" if algorithm.partial_participation else "")


def _check_size(suite: SuiteSpec, where: SourceMap) -> None:
    """Refuse too many runs before any is expanded."""
    runs = 0
    tune = suite.tune
    for index, raw in enumerate(suite.method):
        sizes = {key: len(values) for key, values in MethodGrid.of(vars(suite), raw).lists.items()}
        runs += math.prod(sizes.values())
        if tune:
            # Runs that differ only in these settings are tuned together.
            shared = ("seed", "eval_every", "eval_at", TABLES)
            cells = math.prod(size for key, size in sizes.items() if key not in shared)
            lists = {"lr": tune.lr} | tune.others
            if isinstance(raw.get("tune"), dict):
                lists |= flatten(raw["tune"])
            counts = [
                len(values) for values in lists.values() if isinstance(values, list) and values
            ]
            # a climb repeats few of its trials with other seeds
            repeats = 2 * tune.studies if tune.climbs else len(tune.seeds)
            runs += cells * (tune.trials or math.prod(counts)) * repeats
        if runs > MAX_RUNS:
            too_many = f"more than {MAX_RUNS} runs: make the grid smaller"
            places: list[Loc] = [("method", index, "grid"), ("grid",), ("tune",)]
            raise UserError(where.best(places, too_many))


def _part_of(point: Mapping[str, Any], setting: str) -> dict[str, Any]:
    """Return the values of a point that may change one setting."""
    return {key: point[key] for key in point if key == TABLES or is_part(key, setting)}


keep_earlier_names(__name__)
