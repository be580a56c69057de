"""Items of a suite's report: tables, figures, claims and profiles."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Any, ClassVar, Literal, TypeVar

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    PositiveFloat,
    PositiveInt,
    model_validator,
)

from teleport_bench.core.errors import UserError, brief, nearest
from teleport_bench.core.metrics import (
    AXES,
    AXIS_LABELS,
    COST_AXES,
    COSTS,
    METRICS,
    NOT_EVALUATED,
    TO_TARGET,
    Metric,
)
from teleport_bench.core.registry import PROBLEMS
from teleport_bench.core.strict import StrictModel, error_at
from teleport_bench.suite.settings import Scalar, matches, value_of, varying
from teleport_bench.suite.styles import Limits, StyleSpec

T = TypeVar("T")
Runs = Sequence[Mapping[str, Scalar]]  # the settings of each
Referent = Literal["label", "metric", "setting"]

MIN_SEEDS = 5
"""The usual least number of common seeds, and of tuning seeds, for a comparison."""


def _known_metric(name: str) -> str:
    if name not in METRICS:
        PROBLEMS.names()  # imports all problems, which may register metrics
    if name not in METRICS:
        raise UserError(f"unknown metric '{name}'{nearest(name, METRICS)}")
    return name


def distinct(values: list[T]) -> list[T]:
    """Refuse a list that has a value twice."""
    if len(set(values)) < len(values):
        raise UserError(f"expected each value once, got {values}")
    return values


def _scalars(value: Any) -> Any:
    for one in value if isinstance(value, list) else [value]:
        if not isinstance(one, Scalar):
            raise UserError(
                f"expected a text, a number, true or false, or a list of them, got {brief(one)}"
            )
    return value


def _patterns(value: Any) -> Any:
    patterns = value if isinstance(value, list) else [value]
    if not patterns or not all(isinstance(pattern, str) for pattern in patterns):
        raise UserError(f"expected a pattern of labels or a list of them, got {brief(value)}")
    return value


MetricName = Annotated[str, AfterValidator(_known_metric)]
Patterns = Annotated[str | list[str], BeforeValidator(_patterns)]
Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9_-]+$", max_length=64)]


class Item(StrictModel):
    """Keys that tables, figures, claims and profiles have in common.

    name: the name of its files in the report. where: conditions on settings by dotted key, each
    with a value or a list of values; only runs that meet all of them are shown. network: settings
    that override the suite's [network]. paper, derived, assumed: the parts of the item that the
    paper states, that follow from it, and that were chosen here.
    """

    name: Name
    where: dict[str, Annotated[Scalar | list[Scalar], BeforeValidator(_scalars)]] = {}
    network: dict[str, Any] = {}
    paper: str | None = None
    derived: str | None = None
    assumed: str | None = None

    refers: ClassVar[Mapping[Referent, Sequence[str]]] = {}
    """The keys that name patterns of labels, metrics, and settings of the runs."""

    @property
    def tags(self) -> list[tuple[str, str]]:
        """("paper" | "derived" | "assumed", text) for each of the three that is given."""
        tags = (("paper", self.paper), ("derived", self.derived), ("assumed", self.assumed))
        return [(tag, text) for tag, text in tags if text]

    @property
    def names(self) -> list[str]:
        """The names of the item's files."""
        return [self.name]

    def named(self, what: Referent) -> list[tuple[str, str]]:
        """Return all metrics, settings or patterns of labels in the item, each after its key."""
        values = {key: getattr(self, key) or [] for key in self.refers.get(what, ())}
        lists = {key: [v] if isinstance(v, str) else v for key, v in values.items()}
        return [(key, name) for key, names in lists.items() for name in names]

    @property
    def costs(self) -> list[str]:
        """The names of all metrics and axes; some may be costs, such as "time"."""
        return [name for _, name in self.named("metric")]

    @property
    def on_networks(self) -> list[dict[str, Any]]:
        """Settings that override the suite's [network], one table for each network."""
        return [self.network]

    @property
    def simulated(self) -> bool:
        """True if it shows a cost that depends on the network."""
        return any(TO_TARGET.get(name, name) in COSTS for name in self.costs)

    def groups(self, labels: Sequence[str], settings: Runs) -> list[str] | None:
        """Return the settings that distinguish runs of one label, given the labels and settings of
        all runs shown; means are over runs with equal values of these settings. None if only seeds
        are averaged."""
        return None

    def shows(self, label: str, settings: Mapping[str, Scalar]) -> bool:
        """Whether the item shows a run with that label and those settings (`settings_of`)."""
        patterns = self.named("label")
        return (not patterns or any(matches(label, pattern) for _, pattern in patterns)) and all(
            value_of(settings, key) in (want if isinstance(want, list) else [want])
            for key, want in self.where.items()
        )


class _Captioned(Item):
    """caption: the text below the item. methods: patterns of the labels that are shown, as in
    "D-SGD*"; empty: all labels.

    style: keys that override the suite's [style] here.
    """

    caption: str = ""
    methods: list[str] = []
    style: StyleSpec = StyleSpec()
    refers: ClassVar[Mapping[Referent, Sequence[str]]] = {"label": ("methods",)}

    @property
    def own_style(self) -> dict[str, Any]:
        """The item's own keys of [style]; a figure can have some of these keys directly."""
        beside = self.model_dump(include={"xlim", "xscale"}, exclude_unset=True)
        return self.style.model_dump(exclude_unset=True) | beside


def _shows_a_number(form: str) -> str:
    try:
        shown = form.format(0.5) != form
    except (LookupError, ValueError, AttributeError):
        shown = False
    if not shown:
        raise UserError(f"expected a number format such as '{{:.3f}}', got {brief(form)}")
    return form


NumberFormat = Annotated[str, Field(max_length=20), AfterValidator(_shows_a_number)]


def of_metric(choice: Any, metric: str, default: Any) -> Any:
    """Return the value for a metric: either a common value, or the metric's entry in a table."""
    return choice.get(metric, default) if isinstance(choice, dict) else choice


class TableSpec(_Captioned):
    """A table. With `pivot`, it has a row for each method and a column for each value of a setting.

    values: metrics, with a column each. pivot: any setting of the runs by its dotted key, as in
    "problem.partition.alpha". rows: with `pivot`, a second setting; each method has a row for each
    of its values. chosen: with `pivot` and in place of `values`, the setting that tuning chose:
    "active" or "lr".

    best: "bold" marks the best value of each column, among rows of equal settings. scale, format:
    factor and number format of the values, for all or by metric: scale = 100 shows percentages.
    columns: the columns to show, in order, by their names in the CSV file, without "_mean". rename:
    new headings for columns, by the same names, and new labels for methods.
    """

    values: Annotated[list[MetricName], AfterValidator(distinct)] = []
    pivot: str | None = None
    rows: str | None = None
    chosen: Literal["active", "lr"] | None = None
    best: Literal["bold"] | None = None
    scale: PositiveFloat | dict[MetricName, PositiveFloat] = 1.0
    format: NumberFormat | dict[MetricName, NumberFormat] | None = None
    columns: Annotated[list[str], AfterValidator(distinct)] = []
    rename: dict[str, str] = {}
    refers = {"label": ("methods",), "metric": ("values",), "setting": ("pivot", "rows")}

    @model_validator(mode="after")
    def _has_content(self) -> TableSpec:
        if not self.values and not self.chosen:
            raise error_at(("values", 'is missing: list metrics, as in values = ["train_loss"]'))
        if self.values and self.chosen:
            raise error_at(("chosen", "a table has either values or chosen: remove one of them"))
        for key in ("rows", "chosen"):
            if getattr(self, key) and not self.pivot:
                raise error_at((key, f"{key} needs the setting of the columns: set pivot"))
        if self.rows and self.rows == self.pivot:
            raise error_at(("rows", "rows and pivot must differ: remove rows"))
        return self

    def groups(self, labels: Sequence[str], settings: Runs) -> list[str] | None:
        return [name for _, name in self.named("setting")] or None


class FigureSpec(_Captioned):
    """A figure of a metric: a curve if x is an axis, final values if x is a setting.

    y: the metric. x: "rounds", "epochs", .. (an axis of curves), or a setting by its dotted key.
    columns, rows: settings with one panel for each value. xlim, ylim: the limits of the axes.
    xscale: by default, costs are on a logarithmic axis if the curves end far apart. ended: a curve
    of runs that end at a target stops with its first seed ("stop"), or goes on to its last seed
    while the others keep their last value ("hold").
    """

    y: MetricName
    x: str = "rounds"
    columns: str | None = None
    rows: str | None = None
    xlim: Limits | None = None
    ylim: Limits | None = None
    xscale: Literal["linear", "log"] | None = None
    ended: Literal["stop", "hold"] = "stop"
    refers = {"label": ("methods",), "metric": ("y",), "setting": ("columns", "rows", "x")}

    @model_validator(mode="after")
    def _can_be_drawn(self) -> FigureSpec:
        if self.curve and self.y in NOT_EVALUATED:
            message = (
                f"'{self.y}' has one value for each run, and no curve: set x to a setting, such "
                "as nodes, active, lr or seed"
            )
            raise error_at(("y", message))
        if len(set(self.keys)) < len(self.keys):
            keys = ", ".join(self.keys)
            raise UserError(f"x, columns and rows must differ, got {keys}: remove one of them")
        if self.ylim and METRICS[self.y].log and 0 <= self.ylim[0] < 1e-100:
            message = (
                f"{self.y} has a logarithmic axis, so ylim must be at least 1e-100, got "
                f"{list(self.ylim)}"
            )
            raise error_at(("ylim", message))
        return self

    @property
    def curve(self) -> bool:
        """True if x is an axis of curves."""
        return self.x in AXIS_LABELS

    @property
    def keys(self) -> list[str]:
        """The settings on the figure's axes."""
        return [name for _, name in self.named("setting")]

    def named(self, what: Referent) -> list[tuple[str, str]]:
        return [(key, name) for key, name in super().named(what) if key != "x" or not self.curve]

    @property
    def costs(self) -> list[str]:
        return [self.y, self.x]

    def groups(self, labels: Sequence[str], settings: Runs) -> list[str] | None:
        return self.keys


class ClaimSpec(Item):
    """A sentence as a comparison that the records decide.

    text: the sentence. metric: the quantity that is compared. better, than: a pattern of labels,
    or a list of patterns.
    Every pair of these methods at equal settings is a case, and its seeds are paired. by: the
    settings that make cases; by default all that vary within a method. match: settings in which the
    two methods must agree beyond these, as in "topology.name". margin: the claimed advantage: a
    factor for a metric on a log scale (default: 1), and a difference for others (default: 0).
    also: other metrics, each of which is tested as a separate claim. cases: the claim is about
    "all" cases, or about the "best" one, as in "up to ten times faster".

    source: the origin of the sentence. section: the place of the paper that makes the claim, as in
    "Section 5.1"; without it, a claim is never reported as the paper's. decided_by: an assumed
    setting that decides the verdict, in words, which the verdict then names. A case that fails is
    "not reproduced" instead of "contradicted" if this is given, or if a claim of the paper has
    `assumed` settings. min_seeds, min_tuning_seeds: with fewer seeds, nothing is tested.

    kind: "final" compares the metric at the end; "equal" claims that the methods end within
    `margin` of each other; "drop" compares the largest amount by which the metric is ever worse
    than its best earlier value, a measure of instability; "time_to" compares the cost of reaching
    each of `values` of it, counted on `x` (an axis of curves, such as "rounds" or "time"): each
    value is a case. A run reaches a value at the first evaluation that is at least as good, if the
    mean of this and the next evaluations, `window` in all (fewer at the end of the run), is too; so
    noise alone does not count. The exact time between this evaluation and the one before is
    unknown. values, x, window: only for "time_to". networks: lists of settings of the network; each
    combination is a case.
    """

    text: str
    source: Literal["paper", "derived", "assumed"]
    metric: MetricName
    better: Patterns
    than: Patterns
    by: list[str] | None = None
    match: list[str] = []
    margin: float | None = None
    also: Annotated[list[MetricName], AfterValidator(distinct)] = []
    kind: Literal["final", "equal", "drop", "time_to"] = "final"
    cases: Literal["all", "best"] = "all"
    section: Annotated[str, Field(min_length=1)] | None = None
    decided_by: Annotated[str, Field(min_length=1)] | None = None
    min_seeds: int = Field(default=MIN_SEEDS, ge=2)
    min_tuning_seeds: PositiveInt = MIN_SEEDS
    values: Annotated[list[float], AfterValidator(distinct)] = []
    x: str = "rounds"
    window: PositiveInt = 3
    networks: dict[str, Annotated[list[Any], Field(min_length=1)]] = {}
    refers = {"label": ("better", "than"), "metric": ("metric", "also"), "setting": ("by", "match")}

    def _mistakes(self) -> Iterator[tuple[str, str]]:
        """Yield the keys that have mistakes, each with a message."""
        if self.kind == "time_to" and not self.values:
            yield "values", "is missing: list the values to be reached, as in values = [0.7, 0.8]"
        if self.x not in (known := (*AXES, *COSTS)):
            yield "x", f"unknown axis '{self.x}'{nearest(self.x, known)}"
        if self.kind == "equal" and (self.margin or 0) <= (1 if self.measured.log else 0):
            least = "a factor above 1" if self.measured.log else "a difference above 0"
            yield "margin", f'kind = "equal" needs the margin that counts as equal: set {least}'
        if self.section and self.source != "paper":
            yield (
                "section",
                'only has an effect with source = "paper": set that, or remove this key',
            )
        if self.kind != "time_to":
            for key in sorted({"values", "x", "window"} & self.model_fields_set):
                yield key, 'only has an effect with kind = "time_to": set that, or remove this key'
        if self.metric in self.also:
            yield "also", f"{self.metric} is already the claim's own metric: remove it here"
        for key, name in self.named("metric") if self.kind in ("time_to", "drop") else ():
            if name in (*COSTS, *NOT_EVALUATED):
                use = "reach a value" if self.kind == "time_to" else "drop"
                yield key, f"'{name}' has no curve that could {use}: use another metric"
        if self.networks and not self.simulated:
            yield (
                "networks",
                'networks has no effect on this claim: set x = "time" or x = "bytes_busiest", or '
                "remove networks",
            )
        log = [each.metric for each in self.each if each.measured.log]
        if log and self.margin is not None and self.margin <= 0:
            text = f"the margin of {log[0]} is a factor, so it must be positive, got {self.margin}"
            yield "margin", text
        for key, name in self.named("setting"):
            if name == "seed":
                yield key, "seeds are paired within a case, and cannot make cases: remove seed"

    @model_validator(mode="after")
    def _can_be_judged(self) -> ClaimSpec:
        for mistake in self._mistakes():
            raise error_at(mistake)
        return self

    @property
    def names(self) -> list[str]:
        return [each.name for each in self.each]

    @property
    def costs(self) -> list[str]:
        return [self.x] if self.kind == "time_to" else [self.metric, *self.also]

    @property
    def on_networks(self) -> list[dict[str, Any]]:
        keys = sorted(self.networks)  # the order that the suite.json of earlier runs has
        grid = itertools.product(*(self.networks[key] for key in keys))
        return [{**self.network, **dict(zip(keys, at, strict=True))} for at in grid]

    def groups(self, labels: Sequence[str], settings: Runs) -> list[str]:
        """The settings that make cases."""
        by = varying(labels, settings) if self.by is None else self.by
        return list(dict.fromkeys([*by, *self.match]))

    @property
    def measured(self) -> Metric:
        """The quantity that is compared."""
        if self.kind == "drop":
            metric = METRICS[self.metric]
            return Metric(f"largest drop of the {metric.label}", "lower", metric.format)
        if self.kind != "time_to":
            return METRICS[self.metric]
        axis = {**AXES, **COST_AXES}[self.x]
        label = f"{axis}, to a given {METRICS[self.metric].label}"
        return Metric(label, "lower", "{:.4g}", log=True)

    def sides_of(self, label: str) -> tuple[bool, bool]:
        """Return whether a method is among the `better` ones, and whether it is among `than`."""
        keys = {key for key, pattern in self.named("label") if matches(label, pattern)}
        return "better" in keys, "than" in keys

    @property
    def origin(self) -> str:
        """The source as it is reported: a claim is the paper's only if it names its section."""
        return "assumed" if self.source == "paper" and not self.section else self.source

    @property
    def rests_on_assumptions(self) -> bool:
        """Whether a failure may be due to our settings, and so does not contradict the source."""
        return bool(self.decided_by or (self.origin == "paper" and self.assumed))

    @property
    def sentence(self) -> str:
        """The text with its metric, since each metric is a separate claim."""
        return f"{self.text.removesuffix('.')} ({METRICS[self.metric].label})."

    @property
    def each(self) -> list[ClaimSpec]:
        """Return one claim for each metric: this claim, and the claims of `also` with their own
        names."""
        others = [
            self.model_copy(update={"name": f"{self.name}-{name}", "metric": name, "also": []})
            for name in self.also
        ]
        return [self.model_copy(update={"also": []}), *others] if others else [self]


class ProfileSpec(_Captioned):
    """A performance profile: how close each method comes to the best of all, over many cases.

    metric: a cost, of which less is better. by: the settings that make cases. A case is a problem
    with one seed; without `by` all settings that vary within a method make cases. For every factor,
    the figure has the fraction of cases that a method solves within that factor of the best
    method's cost; the table has mean ranks. Source: Dolan and More 2002.
    """

    metric: MetricName
    by: list[str] | None = None
    refers = {"label": ("methods",), "metric": ("metric",), "setting": ("by",)}

    @model_validator(mode="after")
    def _of_a_cost(self) -> ProfileSpec:
        if METRICS[self.metric].better != "lower":
            message = f"a profile needs a metric of which less is better, got {self.metric}"
            raise error_at(("metric", message))
        return self

    def groups(self, labels: Sequence[str], settings: Runs) -> list[str]:
        """The settings that make cases."""
        return list(dict.fromkeys(varying(labels, settings) if self.by is None else self.by))
