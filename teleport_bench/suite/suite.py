"""`Suite`, a suite file that was read, validated and expanded into runs, and its stored form."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import warnings
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, get_args

from teleport_bench.conditions.network_files import FileFacts
from teleport_bench.core import html, plugins, references
from teleport_bench.core.errors import (
    MAX_SHOWN,
    TeleportRuntimeWarning,
    UserError,
    brief,
    counted,
    first_few,
    suggest_name,
)
from teleport_bench.core.metrics import METRICS, ROUNDS_TO_TARGET
from teleport_bench.core.pickles import FillsNewFields
from teleport_bench.core.registry import replaced, used_versions
from teleport_bench.core.strict_model import Loc, python_values, walk_nested
from teleport_bench.core.version import package_version
from teleport_bench.spec.run import RunSpec
from teleport_bench.spec.settings import MAX_SEED
from teleport_bench.suite.catalog import EARLIER_NAMES, suite_files
from teleport_bench.suite.catalog import built_in as built_in
from teleport_bench.suite.checks import (
    check_report,
    notes_on,
    tuned_by_test_metric,
    with_free_names,
)
from teleport_bench.suite.expand import NO_LENGTHS, Plan, PlannedRun, expand
from teleport_bench.suite.inputs import with_facts, written_out
from teleport_bench.suite.items import Item, TableSpec
from teleport_bench.suite.keys import (
    ITEMS,
    OF_RUNS,
    Candidates,
    Scale,
    SuiteSpec,
    at_small_scale,
    depends_on_network,
    override,
)
from teleport_bench.suite.mistakes import Mistakes, ReportedError, SuiteError
from teleport_bench.suite.networks import with_latency_rule
from teleport_bench.suite.settings import check_name
from teleport_bench.suite.spaces import with_search_spaces
from teleport_bench.suite.styles import Styles, StyleSpec, checked_style
from teleport_bench.suite.toml import SourceMap, check_plain, read
from teleport_bench.suite.tuning import EARLIER_RULES, RULES
from teleport_bench.suite.tuning_notes import warnings_on_tuning

UNNAMED = "suite"
"""The name of a suite that is given as a dict without one."""


def is_built_in(name: str) -> bool:
    """Whether this is the present or an earlier name of a built-in suite."""
    return name in built_in() or name in EARLIER_NAMES


def find(name: str) -> Path:
    """Return the file of a built-in suite, or else the given path."""
    suites = built_in()
    if name in suites:
        return suites[name]
    if name in EARLIER_NAMES:
        return suite_files()[EARLIER_NAMES[name]]
    path = Path(name)
    with contextlib.suppress(OSError, ValueError):  # raised for names that no file can have
        if path.suffix == ".toml" or path.exists():
            return path
    raise UserError(
        f"unknown suite {brief(name)}{suggest_name(name[:MAX_SHOWN], suites)}; to run your own "
        "suite, give the path of its .toml file"
    )


def scales(name: str) -> tuple[Scale, ...]:
    """Return the scales at which a suite can be run."""
    return ("full", "small") if "small" in read(find(name))[0] else ("full",)


def of_group(name: str) -> list[str]:
    """Expand the name of a folder of built-in suites, such as "paper"; keep any other name."""
    if is_built_in(name):
        return [name]
    folder = name.rstrip("/")
    for names in (built_in(), EARLIER_NAMES):
        members = [suite for suite in names if suite.startswith(f"{folder}/")]
        if members:
            return members
    return [name]


def suite_name(name: str, scale: Scale = "full") -> str:
    """Return the name of the folder for a suite's results.

    Args:
        name: The name of a built-in suite, or the path of a suite file.
        scale: "full" or "small".

    Returns:
        The built-in name or the file's stem, followed by "-small" at small scale.

    Raises:
        UserError: If the stem is not a valid folder name on every system.
    """
    stem = name
    if not is_built_in(name):
        try:
            stem = check_name(Path(name).stem)
        except UserError as error:
            raise UserError(
                f"the name of a suite is also that of its results, got {brief(name)}: {error}"
            ) from None
    return stem if scale == "full" else f"{stem}-{scale}"


@dataclass
class Suite(FillsNewFields):
    """A validated suite: the runs of a comparison, and the tables and figures of its report.

    Create one with `Suite.load` or `Suite.from_source`, and execute it with `tb.run_suite`.

    Example:
        >>> run = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 10}
        >>> methods = [{"algorithm": "dsgd"}, {"algorithm": "teleportation", "active": 2}]
        >>> source = {"title": "Two methods", "run": run, "method": methods}
        >>> suite = tb.Suite.from_source("two", source | {"grid": {"seed": [0, 1]}})
        >>> suite
        <Suite two: 4 runs>
        >>> [(planned.label, planned.spec.seed) for planned in suite.planned()[:2]]
        [('D-SGD', 0), ('D-SGD', 1)]
    """

    name: str
    """The name of the suite, which is also that of its results folder."""
    spec: SuiteSpec
    """The validated keys of the suite file."""
    source: dict[str, Any]
    """The parsed file with the overrides applied, as `from_source` accepts it."""
    plan: Plan
    """The reported runs and the tuning runs."""
    overrides: Sequence[str] = ()
    """The KEY=VALUE strings that `load` was given; `report` applies them to the file again."""
    styles: Styles = ({}, {})
    """Style keys from outside the suite: the user's defaults, and the `--style` options."""
    file: str | None = None
    """The path of the user's suite file, relative to the results folder; None for a built-in suite.
    """
    refused: Sequence[str] = ()
    """Always empty; it remains for programs that were written for earlier releases."""
    candidates: Candidates = "paper"
    """The values of k that tuning tries. Results of earlier releases may have others."""
    warning: str | None = None
    """A warning about the records, which is shown below every table and figure."""
    _notes: list[str] = field(default_factory=list)
    """Notes on settings and overrides without effect."""
    search_warnings: Sequence[str] = ()
    """A warning for each setting of the file that a search with `trials` overrides or drops."""

    def __repr__(self) -> str:
        tuning = f", {len(self.tuning)} that tune" if self.tuning else ""
        return f"<Suite {self.name}: {counted(len(self.planned()), 'run')}{tuning}>"

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_release": package_version()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Unpickle a suite. Runs that another release has planned are planned again."""
        release = state.pop("_release", None)
        super().__setstate__(state)
        if release == package_version():
            return
        with contextlib.suppress(UserError):  # as without its plugins: the earlier plan must do
            current = Suite.from_source(
                self.name,
                self.source,
                SourceMap(self.name, "", stored=True),
                candidates=state.get("candidates", "powers_of_two"),
                epoch_lengths=self.plan.epoch_lengths,
                lengths=self.plan.lengths or None,  # as in suite.json, which omits empty ones
                tuning_rules=self.plan.tuning_rules,
            )
            self.spec = current.spec
            self.plan = current.plan
            self.candidates = current.candidates

    def _repr_html_(self) -> str:
        """Show the suite in a notebook: its title, and its methods with their numbers of runs."""
        runs = Counter(run.label for run in self.planned())
        trials = Counter(run.label for run in self.tuning)
        rows = [[label, str(count), str(trials[label])] for label, count in runs.items()]
        head = ["method", "runs", "runs that tune"]
        return html.titled(self.spec.title, self.scale_note or "", html.table(head, rows))

    @classmethod
    def load(
        cls,
        name: str,
        overrides: Sequence[str] = (),
        scale: Scale = "full",
        *,
        lengths: Mapping[str, list[Any]] = NO_LENGTHS,
        check: Callable[[Suite, Mistakes], None] | None = None,
        sort_keys: bool = False,
    ) -> Suite:
        """Load a built-in suite by name, or a suite file by path.

        Args:
            name: A name such as "demo" or "paper/fig2", or the path of a TOML file.
            overrides: Strings of the form KEY=VALUE, as for `--set`.
            scale: "small" applies the suite's `[small]` table.
            lengths: The rounds for each budget that need not be planned, as in `from_source`.
            check: A further check, as in `from_source`.
            sort_keys: Whether to sort the keys of all tables, as those of a stored suite are.

        Returns:
            The validated suite.

        Raises:
            UserError: If the suite is invalid, even if only under `[small]`. The message has a line
                for each mistake, with the file, the line, the key and the expected value.

        Example:
            >>> from pathlib import Path
            >>> _ = Path("mine.toml").write_text('''
            ... title = "My suite"
            ... run = { nodes = 4, problem = "quadratic", lr = 0.1, rounds = 10 }
            ... method = [{ algorithm = "dsgd" }]
            ... ''')
            >>> tb.Suite.load("mine.toml", ["rounds=50"]).planned()[0].spec.rounds
            50
        """
        source, where = read_source(name, overrides, scale)
        if sort_keys:
            source = json.loads(json.dumps(source, sort_keys=True))
        try:
            suite = cls.from_source(
                suite_name(name, scale), source, where, lengths=lengths, check=check
            )
        except SuiteError as error:
            if scale == "full" and isinstance(source.get("small"), dict):
                _add_mistakes_of_small_scale(error, name, source["small"])
            raise
        suite.overrides = list(overrides)
        keys = [text.partition("=")[0].strip() for text in overrides]
        for key in dict.fromkeys(key for key in keys if keys.count(key) > 1):
            suite._notes.append(
                f"--set {key} is given more than once: only the last one has an effect"
            )
        if scale == "full" and suite.spec.small:
            try:  # overrides for this scale may not fit the other one
                cls.load(name, (), "small")
            except UserError:
                cls.load(name, overrides, "small")  # the file may need the overrides
        return suite

    @classmethod
    def from_source(
        cls,
        name: str,
        source: dict[str, Any],
        where: SourceMap | None = None,
        *,
        locator: SourceMap | None = None,
        candidates: Candidates = "paper",
        epoch_lengths: Mapping[str, float] | None = None,
        lengths: Mapping[str, list[Any]] | None = NO_LENGTHS,
        tuning_rules: int = RULES,
        check: Callable[[Suite, Mistakes], None] | None = None,
    ) -> Suite:
        """Create a suite from a dict with the keys of a suite file.

        Args:
            name: The name of the suite and of its results folder.
            source: The content of a suite file, as `tomllib` parses it.
            where: The file and line of each setting, which error messages then name.
            locator: The former name of `where`.
            candidates: The largest number of active nodes that tuning tries: all nodes ("paper"),
                or the largest power of two that does not exceed their number ("powers_of_two").
            epoch_lengths: The number of batches in one epoch of each problem, as an earlier load
                of this suite stored it in `plan.epoch_lengths`. With it, settings such as
                "300 epochs" are converted into rounds without reading the data sets.
            lengths: The rounds for each budget, as an earlier load stored them in `plan.lengths`.
                None converts epochs as earlier releases did, which stored none.
            tuning_rules: The version of the rules of tuning, as in `plan.tuning_rules`.
            check: A further check, such as that of the columns of tables. It is called with what
                is valid of the suite, and adds its mistakes to those found so far.

        Returns:
            The validated suite.

        Raises:
            UserError: If keys or settings are invalid, with a line for each mistake.

        Example:
            >>> run = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 10}
            >>> source = {"title": "One run", "run": run, "method": [{"algorithm": "dsgd"}]}
            >>> tb.Suite.from_source("one", source)
            <Suite one: 1 run>
        """
        where = where or locator or SourceMap(name, "")
        source = python_values(source)
        check_plain(source, where)
        source = with_latency_rule(source, is_stored=where.stored)
        source = with_search_spaces(source, where)
        mistakes = Mistakes(where)
        plan = Plan()
        with mistakes.collecting():
            spec = with_free_names(_validate_keys(source, mistakes), where, mistakes)
            plan = expand(
                spec,
                where,
                candidates,
                epoch_lengths=epoch_lengths,
                lengths=lengths,
                tuning_rules=tuning_rules,
                mistakes=mistakes,
            )
            check_report(spec, plan.reported, where, mistakes)
            suite = cls(
                name, spec, source, plan, _notes=where.notes, search_warnings=where.warnings
            )
            if check:
                check(suite, mistakes)
        mistakes.raise_if_any([run.spec for run in plan.reported])
        if suite.depends_on_candidates:
            suite.candidates = candidates
        return suite

    @property
    def depends_on_candidates(self) -> bool:
        """Whether k is tuned for a number of nodes that is not a power of two."""
        return any(run.search and run.spec.nodes.bit_count() > 1 for run in self.planned())

    def with_candidates(self, candidates: Candidates) -> Suite:
        """Return the suite with a different upper limit for tuning k, the number of active nodes.

        Args:
            candidates: The largest k that tuning tries: the number of nodes n ("paper"), or the
                largest power of two up to n ("powers_of_two").

        Returns:
            A copy with other tuning runs, or this suite if they would be the same.

        Example:
            >>> run = {"nodes": 6, "problem": "quadratic", "rounds": 10}
            >>> tune = {"lr": [0.1], "seeds": [100], "metric": "objective_gap"}
            >>> methods = [{"algorithm": "teleportation", "active": "best"}]
            >>> source = {"title": "Best k", "run": run, "tune": tune, "method": methods}
            >>> suite = tb.Suite.from_source("best", source)
            >>> [trial.spec.active for trial in suite.tuning]
            [1, 2, 4, 6]
            >>> [trial.spec.active for trial in suite.with_candidates("powers_of_two").tuning]
            [1, 2, 4]
        """
        if candidates == self.candidates or not self.depends_on_candidates:
            return self
        return _planned_again(dataclasses.replace(self, candidates=candidates), self.plan)

    def with_lengths_of(self, stored: Suite) -> Suite:
        """Return the suite with the rounds that its budgets had when it was stored.

        Args:
            stored: The suite as it was loaded from its results.

        Returns:
            A copy with these rounds, or this suite if they are the same.

        Example:
            >>> run = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": "10 epochs"}
            >>> source = {"title": "Epochs", "run": run, "method": [{"algorithm": "dsgd"}]}
            >>> suite = tb.Suite.from_source("epochs", source)
            >>> suite.with_lengths_of(suite) is suite
            True
        """
        lengths = self.plan.lengths
        earlier = stored.plan.lengths
        if not lengths or lengths == earlier:
            return self
        if earlier is not None:
            # a search plans its reported runs after tuning, so `lengths` lacks theirs
            is_kept = bool(self.spec.tune and self.spec.tune.trials)
            earlier = lengths | {k: v for k, v in earlier.items() if is_kept or k in lengths}
        return _planned_again(self, dataclasses.replace(self.plan, lengths=earlier))

    def renewed(self) -> Suite:
        """Return the suite with its Python objects hashed again, since they may have changed.

        Example:
            >>> run = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 10}
            >>> source = {"title": "One run", "run": run, "method": [{"algorithm": "dsgd"}]}
            >>> suite = tb.Suite.from_source("one", source)
            >>> suite.renewed() is suite  # it refers to no Python object
            True
        """
        return self._with_hashes(references.renewed(self.source, {}))

    def _with_hashes(self, source: dict[str, Any]) -> Suite:
        """Return the suite with a source that only differs in the hashes of Python objects."""
        if source == self.source:
            return self
        current = Suite.from_source(self.name, source, candidates=self.candidates)
        return dataclasses.replace(self, spec=current.spec, source=source, plan=current.plan)

    @property
    def scale_note(self) -> str | None:
        """The note that marks all results of a run with `--scale small`; None at full scale."""
        return self.spec.scale_note

    @functools.cached_property
    def tuned_on_test_set(self) -> list[str]:
        """The labels of the methods whose settings are tuned on the test set."""
        return list(tuned_by_test_metric(self.spec, self.plan))

    @property
    def test_set_warning(self) -> str | None:
        """The warning on all results of a suite that tunes on the test set; None for others."""
        if not self.tuned_on_test_set:
            return None
        methods = first_few(self.tuned_on_test_set)
        return f"Tuned on the test set ({methods}), so results on that set are optimistic."

    @functools.cached_property
    def tuning_warnings(self) -> list[str]:
        """A warning for each tuned setting that changes the problem or the budget."""
        tune = self.spec.tune
        return warnings_on_tuning(self.plan.reported, tune.metric, self.spec.equal) if tune else []

    @property
    def note(self) -> str | None:
        """The warnings and the note on changed settings, which every table and figure shows."""
        changed = f"Run with --set {' '.join(self.overrides)}, which the texts do not mention."
        notes = [self.scale_note, changed if self.overrides else ""]
        return " ".join(filter(None, [self.warning, self.test_set_warning, *notes])) or None

    def style(self, item: Item | None = None) -> StyleSpec:
        """Combine the user's default style, the suite's, an item's, and the `--style` options.

        Args:
            item: A table, figure or profile of the suite; None for those that the report adds
                itself.

        Returns:
            The style, in which each later source overrides the earlier ones.

        Example:
            >>> run = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 10}
            >>> source = {"title": "One run", "run": run, "method": [{"algorithm": "dsgd"}]}
            >>> tb.Suite.from_source("one", source | {"style": {"font": "serif"}}).style().font
            'serif'
        """
        defaults, options = self.styles
        of_item = getattr(item, "own_style", {})
        of_suite = self.spec.style.model_dump(exclude_unset=True)
        style: dict[str, Any] = {}
        for layer in (defaults, of_suite, of_item, options):
            if "column" in layer:  # `column` replaces the width of an earlier layer
                style.pop("width", None)
            style |= layer
        return StyleSpec.model_validate(style)

    def table_width(self, item: Item | None) -> float:
        """Return the largest width of an item's table in LaTeX, in points.

        Args:
            item: The table's entry in the suite, or None if the report adds the table itself.

        Returns:
            The `width` in a table's own `style`, unless `--style` overrides it, or else that of
            the `column`. Any other `width` is for figures.
        """
        look = self.style(item)
        has_own_width = isinstance(item, TableSpec) and "width" in item.own_style
        return round(72.27 * look.width) if has_own_width and look.width else look.points

    @property
    def tuning(self) -> list[PlannedRun]:
        """The tuning runs; empty without [tune]."""
        return self.plan.tuning

    def planned(self) -> list[PlannedRun]:
        """Return the reported runs; settings that are tuned still have placeholder values.

        Example:
            >>> run = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 10}
            >>> source = {"title": "One run", "run": run, "method": [{"algorithm": "dsgd"}]}
            >>> [planned.label for planned in tb.Suite.from_source("one", source).planned()]
            ['D-SGD']
        """
        return self.plan.reported

    def all_runs(self) -> list[PlannedRun]:
        """Return the tuning runs, followed by the runs of `planned`.

        Example:
            >>> run = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 10}
            >>> source = {"title": "One run", "run": run, "method": [{"algorithm": "dsgd"}]}
            >>> suite = tb.Suite.from_source("one", source)
            >>> [planned.label for planned in suite.all_runs()]
            ['D-SGD']
        """
        return [*self.plan.tuning, *self.plan.reported]

    def reported(self, chosen: Mapping[str, Mapping[str, Any]] | None = None) -> list[PlannedRun]:
        """Return the runs that tables and figures show, with the settings that tuning chose.

        Args:
            chosen: For a suite that tunes, the chosen values by dotted key, such as `{"lr": 0.1}`,
                under the key of each group of runs that `cells` lists.

        Returns:
            The runs. Those that are tuned, but have no choice, are left out.

        Example:
            >>> run = {"nodes": 4, "problem": "quadratic", "rounds": 10}
            >>> tune = {"lr": [0.1, 0.2], "seeds": [100], "metric": "objective_gap"}
            >>> methods = [{"algorithm": "dsgd"}]
            >>> source = {"title": "Tuned", "run": run, "tune": tune, "method": methods}
            >>> suite = tb.Suite.from_source("tuned", source)
            >>> len(suite.all_runs())  # two tuning runs, and one that is reported
            3
            >>> chosen = {cell: {"lr": 0.2} for cell, _, _ in suite.cells()}
            >>> [planned.spec.lr for planned in suite.reported(chosen)]
            [0.2]
        """
        if not self.spec.tune:
            return self.plan.reported
        chosen = chosen or {}
        return [
            run.with_choice(chosen[run.cell]) if run.tuned else run
            for run in self.plan.reported
            if run.cell in chosen or not run.tuned
        ]

    def cells(self) -> list[tuple[str, str, RunSpec]]:
        """List the configurations: groups of runs that differ only in the seed and tuned settings.

        Returns:
            For each configuration its key, the label of its method, and the spec of one of its
            runs.

        Example:
            >>> run = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 10}
            >>> source = {"title": "One run", "run": run, "method": [{"algorithm": "dsgd"}]}
            >>> suite = tb.Suite.from_source("one", source | {"grid": {"seed": [0, 1]}})
            >>> [(label, spec.nodes) for _, label, spec in suite.cells()]
            [('D-SGD', 4)]
        """
        return list({r.cell: (r.cell, r.label, r.spec) for r in self.plan.reported}.values())

    def notes(self) -> list[str]:
        """Return notes on settings that have no effect, or probably not the intended one.

        Example:
            >>> run = {"nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 10}
            >>> source = {"title": "One run", "run": run, "method": [{"algorithm": "dsgd"}]}
            >>> tb.Suite.from_source("one", source | {"set": {"eval_every": 50}}).notes()
            ['eval_every = 50 is more than the 10 rounds, ...']
        """
        on_settings = notes_on(self.spec, self.plan, self.source)
        on_tuning = [*self.search_warnings, *self.tuning_warnings]
        return list(dict.fromkeys([*self._notes, *on_settings, *on_tuning]))

    @functools.cached_property
    def exhaustive(self) -> Suite | None:
        """Return a variant that runs each k on its own; None if the suite has no search."""
        if not any(run.search == "search" for run in self.tuning):
            return None
        searching = [raw for raw in self.spec.method if raw.get("active") == "search"]
        source = self.source | {"method": [raw | {"active": "best"} for raw in searching]}
        source |= {kind: [] for kind in ITEMS}
        return Suite.from_source(self.name, source, candidates=self.candidates)


def _planned_again(suite: Suite, like: Plan) -> Suite:
    """Return a suite with its runs planned by the lengths and the rules of tuning of a plan."""
    plan = expand(
        suite.spec,
        SourceMap(suite.name, "", stored=True),
        suite.candidates,
        epoch_lengths=like.epoch_lengths,
        lengths=like.lengths,
        tuning_rules=like.tuning_rules,
    )
    return dataclasses.replace(suite, plan=plan)


def depends_on_tuning_rules(suite: Suite) -> bool:
    """Tell whether the `EARLIER_RULES` may give a suite other trials or choices than today's."""
    if suite.spec.tune is None:
        return False
    runs = {run.cell: run for run in suite.planned()}.values()
    rounds_vary = any(run.budget_unit(suite.spec.equal) or "rounds" in run.tuned for run in runs)
    if suite.spec.tune.metric == ROUNDS_TO_TARGET and rounds_vary:
        return True
    grids = {run.label: run.tuning_grid for run in runs}.values()
    return any(grid.has_narrow_range for grid in grids)


def with_tuning_rules(suite: Suite, rules: int) -> Suite:
    """Return a suite under a version of the rules of tuning; itself if that changes nothing."""
    if rules == suite.plan.tuning_rules or not depends_on_tuning_rules(suite):
        return suite
    return _planned_again(suite, dataclasses.replace(suite.plan, tuning_rules=rules))


def _validate_keys(source: dict[str, Any], mistakes: Mistakes) -> SuiteSpec:
    """Validate the top-level keys; raise ReportedError if the runs cannot be planned."""
    if isinstance(source, dict):  # anything else is refused in the next line
        source = _without_plurals(source, mistakes)
    spec = mistakes.validated(SuiteSpec, source, stand_in=functools.partial(_stand_in, source))
    # An unknown key can only be a typo for one of the keys below if its value is a table too.
    has_unknown_table = any(
        isinstance(value, dict | list) and key not in SuiteSpec.model_fields
        for key, value in source.items()
    )
    for key in ("run", "grid", "method", "set", "tune"):
        if (key,) in mistakes.removed and (key in source or has_unknown_table):
            raise ReportedError
    # The other top-level keys do not change the runs, so no later complaint follows from them.
    mistakes.removed = {path for path in mistakes.removed if path[1:] or path[0] == "network"}
    return spec


def _without_plurals(source: dict[str, Any], mistakes: Mistakes) -> dict[str, Any]:
    """Report keys such as `[[methods]]`, and correct them so that their content is checked too."""
    source = dict(source)
    for key in SuiteSpec.model_fields:
        plural = f"{key}s"
        if plural in source and key not in source:
            message = f"{plural}: unknown key '{plural}'; did you mean '{key}'?"
            mistakes.add(mistakes.where.at((plural,), message))
            mistakes.where.misspelt[key] = plural
            source[key] = source.pop(plural)
    return source


def _stand_in(source: dict[str, Any], path: Loc) -> Any:
    """Return a valid placeholder for an invalid part of a suite, so the rest can be checked."""
    metric = "consensus"  # every run has it
    if len(path) == 3 and (path[0], path[2]) == ("table", "values"):
        written = source["table"][path[1]].get("values")
        names = written if isinstance(written, list) else [written]
        valid = [name for name in names if isinstance(name, str) and name in METRICS]
        return list(dict.fromkeys(valid)) or [metric]
    if len(path) == 3 and path[0] in ITEMS and path[2] in ("y", "metric"):
        return metric
    if len(path) == 3 and path[0] == "claim" and path[2] in ("text", "source"):
        return "paper"
    if len(path) == 2 and path[0] in ITEMS:
        claim = {"text": "", "source": "assumed", "metric": metric, "better": "", "than": ""}
        keys: dict[str | int, dict[str, Any]] = {
            "table": {"values": [metric]},
            "figure": {"y": metric},
            "profile": {"metric": metric},
            "timeline": {},
            "map": {"metric": metric, "columns": ["nodes"]},
            "claim": claim,
        }
        return keys[path[0]] | {"name": f"invalid-item-{path[1]}"}
    if len(path) == 3 and path[0] in ITEMS and path[2] == "name":
        return f"unnamed-item-{path[1]}"
    required: dict[Loc, Any] = {
        ("title",): "",
        ("tune", "seeds"): [MAX_SEED],
        ("tune", "metric"): metric,
    }
    return required.get(path)


def _add_mistakes_of_small_scale(error: SuiteError, name: str, small: dict[str, Any]) -> None:
    """Extend the error of a suite by the mistakes in the lines of its `[small]` table."""
    try:
        Suite.load(name, (), "small")
    except SuiteError as of_small:
        where = read(find(name))[1]
        lines = {where.place(("small", *path)) for path, _ in walk_nested(small)}
        prefixes = tuple(f"{where.name} at small scale, {line}: " for line in lines)
        error.add(line for line in str(of_small).split("\n") if line.startswith(prefixes))
    except UserError:
        return  # such as an empty table, which is reported once the other mistakes are corrected


def read_source(
    name: str, overrides: Sequence[str] = (), scale: Scale = "full"
) -> tuple[dict[str, Any], SourceMap]:
    """Read a suite file, and apply `runs_from`, the scale and the overrides.

    Args:
        name: The name of a built-in suite, or the path of a file.
        overrides: Strings of the form KEY=VALUE, as for `--set`.
        scale: "full" or "small".

    Returns:
        The parsed content, not yet validated, and its source map.

    Raises:
        UserError: If the file cannot be read, or the scale or an override is invalid.
    """
    _check_scale(scale)
    path = find(name)
    source, where = read(path)
    source = _completed(source, where, path.parent, overrides, scale)
    return with_search_spaces(source, where, is_built_in=is_built_in(name)), where


def suite_of_dict(
    keys: Mapping[str, Any], scale: Scale, check: Callable[[Suite, Mistakes], None]
) -> Suite:
    """Load a dict as if it were a suite file in the working directory, named by its "name"."""
    _check_scale(scale)
    name = keys.get("name", UNNAMED)
    if not isinstance(name, str) or {"/", "\\"} & set(name):
        raise UserError(
            f"the name of a suite is that of its folder of results, got {brief(name)}: choose a "
            "string without slashes"
        )
    where = SourceMap(check_name(name), "")
    source = python_values({key: keys[key] for key in keys if key != "name"})
    check_plain(source, where)
    source = _completed(source, where, Path(), (), scale)
    folder_name = name if scale == "full" else f"{name}-{scale}"
    return Suite.from_source(folder_name, source, where, check=check)


def _check_scale(scale: Scale) -> None:
    if scale not in get_args(Scale):
        raise UserError(f"unknown scale '{scale}'{suggest_name(str(scale), get_args(Scale))}")


def _completed(
    source: dict[str, Any], where: SourceMap, folder: Path, overrides: Sequence[str], scale: Scale
) -> dict[str, Any]:
    """Read the files that a parsed suite names, and apply the scale and the overrides."""
    files: list[FileFacts] = []
    source = written_out(source, folder, where, files)
    other = source.get("runs_from")
    if isinstance(other, str):
        source = _with_runs_of(other, source, folder, where, files)
    if scale == "small":
        source = at_small_scale(source, where)
    for text in overrides:
        was_tuned = "tune" in source
        where.overridden[override(source, text)] = f"--set {text}"
        if was_tuned and "tune" not in source:
            key = text.partition("=")[0].strip()
            where.notes.append(f"--set {key} leaves [tune] nothing to choose")
    return with_latency_rule(with_facts(source, files), is_stored=False)


def _with_runs_of(
    name: str, source: dict[str, Any], folder: Path, where: SourceMap, files: list[FileFacts]
) -> dict[str, Any]:
    """Copy the keys that define the runs from another suite, whose path is relative to `folder`."""
    try:
        path = find(name if is_built_in(name) else str(folder / name))
        other, its_lines = read(path)
        other = written_out(other, path.parent, its_lines, files)
    except UserError as error:
        raise UserError(where.at(("runs_from",), f"runs_from: {error}")) from None
    if "runs_from" in other:
        message = f"runs_from: {name} has no runs of its own: name the suite that has them"
        raise UserError(where.at(("runs_from",), message))
    of_runs = (*OF_RUNS, "network") if depends_on_network(other) else OF_RUNS
    for key in of_runs:
        if key in source:
            message = f"{key} comes from {name}, which runs_from names: remove it here"
            raise UserError(where.at((key,), message))
    source = source | {key: other[key] for key in of_runs if key in other}
    # The other suite's small scale also defines runs, so it is inherited; our own keys take
    # precedence.
    our_small = source.get("small", {})
    other_small = other.get("small")
    if isinstance(our_small, dict) and isinstance(other_small, dict):
        source["small"] = {
            key: other_small[key] for key in of_runs if key in other_small
        } | our_small
    return source


def with_earlier_ids(suite: Suite) -> Suite:
    """Return a suite with the ids that its runs of `tb.from_module` had before 0.3.0."""
    return suite._with_hashes(references.with_earlier_hashes(suite.source))


def to_json(suite: Suite) -> str:
    """Serialise everything about a suite that is needed to rebuild its report."""
    content: dict[str, Any] = {"name": suite.name, "suite": suite.source}
    if suite.overrides:
        content["overrides"] = suite.overrides
    if any(suite.styles):
        content["styles"] = suite.styles
    if suite.depends_on_candidates and suite.candidates == "paper":
        content["candidates"] = suite.candidates
    if suite.plan.tuning_rules != EARLIER_RULES and depends_on_tuning_rules(suite):
        content["tuning_rules"] = suite.plan.tuning_rules
    if suite.plan.epoch_lengths:
        content["epoch_lengths"] = suite.plan.epoch_lengths
    if suite.plan.lengths:
        content["lengths"] = suite.plan.lengths
    if suite.file:
        content["file"] = suite.file
    if used := used_versions(suite.source):
        content["plugins"] = used
    text = json.dumps(content, indent=2, sort_keys=True)
    if choices := suite.plan.choices:
        # One line for each configuration, since indenting thousands of scores triples their size.
        lines = ",\n".join(
            f"    {json.dumps(key)}: {_compact(choices[key])}" for key in sorted(choices)
        )
        text = text.removesuffix("\n}") + f',\n  "choices": {{\n{lines}\n  }}\n}}'
    return f"{text}\n"


def _compact(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"), sort_keys=True)


def is_stored_as(suite: Suite, text: str) -> bool:
    """Tell whether `from_json` would return this suite, whose order of keys a report follows."""
    is_sorted = json.dumps(suite.source) == json.dumps(suite.source, sort_keys=True)
    return is_sorted and to_json(suite) == text


def from_json(text: str, path: str = "suite.json") -> Suite:
    """Load a suite that `to_json` wrote. Raises UserError for another file."""
    remedy = "run the suite again"
    try:
        content = json.loads(text)
        choices = content.pop("choices", {})  # their checksum vouches for them
        check_plain(content, SourceMap(path, ""))
        where = SourceMap(path, "", stored=True)
        candidates: Candidates = "paper" if "candidates" in content else "powers_of_two"
        epochs = {key: float(length) for key, length in content.get("epoch_lengths", {}).items()}
        suite = Suite.from_source(
            content["name"],
            content["suite"],
            where,
            candidates=candidates,
            epoch_lengths=epochs,
            lengths=content.get("lengths"),
            tuning_rules=int(content.get("tuning_rules", EARLIER_RULES)),
        )
        suite.overrides = [str(override) for override in content.get("overrides", [])]
        suite.file = content.get("file")
        suite.plan.choices = choices if isinstance(choices, dict) else {}
        defaults, options = content.get("styles", ({}, {}))
        style_map = SourceMap(path, "")
        suite.styles = (checked_style(defaults, style_map), checked_style(options, style_map))
    except UserError as error:
        needed = content.get("plugins", {}) if isinstance(content, dict) else {}
        if isinstance(needed, dict) and (missing := needed.keys() - plugins.LOADED.keys()):
            names = ", ".join(sorted(missing))
            remedy = (
                f"it was run with {names}: load these here too, with --plugin (in Python "
                "tb.load_plugin) or by running the code that registers them"
            )
        raise UserError(f"{error}\n{remedy}") from None
    except (AttributeError, KeyError, TypeError, ValueError, RecursionError) as error:
        raise UserError(
            f"{path} cannot be read ({type(error).__name__}: {error}): {remedy}"
        ) from None
    _warn_of_namesakes(suite, content.get("plugins"), path)
    return suite


def _warn_of_namesakes(suite: Suite, needed: object, path: str) -> None:
    """Warn if a stored suite's names stand for other components than with its `needed` plugins."""
    used = used_versions(suite.source)
    if needed and isinstance(needed, dict) and not used:
        then = f"with {', '.join(sorted(needed))} in place of built-in components: load these too"
    elif used and not needed and replaced():
        then = f"with built-in components in place of {', '.join(used)}: do not load these"
    else:
        return
    message = f"teleport_bench: {path} was run {then}, or its runs may be missing"
    warnings.warn(message, TeleportRuntimeWarning, stacklevel=3)
