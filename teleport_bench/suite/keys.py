"""The top-level keys of a suite file, and their overrides by `--set` and `[small]`."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Any, Literal, TypeVar

from pydantic import AfterValidator, Field, NonNegativeInt, PositiveFloat, model_validator

from teleport_bench.core.earlier_names import keep_earlier_names
from teleport_bench.core.errors import UserError, brief, suggest_name
from teleport_bench.core.metrics import METRICS, TO_TARGET
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.core.seeds import seed_for
from teleport_bench.core.spaces import is_number, is_range_table
from teleport_bench.core.strict_model import Loc, StrictModel, error_at, walk_nested
from teleport_bench.spec.lengths import Equal, read_length
from teleport_bench.spec.run import RunSpec, canonical
from teleport_bench.spec.settings import explain_key
from teleport_bench.spec.theory import TheorySpec
from teleport_bench.suite.items import (
    ClaimSpec,
    FigureSpec,
    MapSpec,
    MetricName,
    ProfileSpec,
    TableSpec,
    TimelineSpec,
    distinct,
)
from teleport_bench.suite.styles import StyleSpec
from teleport_bench.suite.toml import SourceMap, value_of_option
from teleport_bench.suite.tuning import (
    NOT_TUNED,
    by_dotted_key,
    is_tuned_setting,
    mistakes_in_lists,
    stop_tuning,
)

Scale = Literal["full", "small"]

Search = Literal["search", "best"]
"""How tuning chooses the number of active nodes k, written as a method's `active`.

"search" is the paper's procedure: as many powers of two as fit share the network for T rounds, and
then k = n runs for another T. "best" runs n and every power of two below it separately."""


Simplest = Literal["dsgd", "allreduce"]
"""The algorithms whose climbs start from no other method."""

Simpler = Literal[Simplest, "diloco", "exact_diffusion"]
"""The algorithms from whose tuned settings the climbs of other methods can start. Each can only
start from those before it, so that no two wait for each other."""

STAND_INS: dict[str, Simplest] = {"diloco": "allreduce", "exact_diffusion": "dsgd"}
"""The start of a climb that cannot have the tuned settings of one of these algorithms."""

ITEMS = ("table", "figure", "claim", "profile", "timeline", "map")
"""The keys of a suite that describe its report."""
OF_RUNS = ("run", "grid", "method", "set", "tune", "equal", "alone")
"""The keys of a suite that decide which runs it has. With a budget of time or an
asynchronous method, `network` does too."""

MAX_SHOWN = 8  # limit on the values of a list that a note shows in full

MAX_TRIALS = 4096  # upper limit on the trials of a quasi-random search

MAX_STAGES = 16

MAX_STUDIES = 16

RISE_CHECKS = 8  # evaluations of a trial that `max_rise` watches

MAX_ITEMS = 500  # upper limit on the methods of a suite, and on its items of each kind

T = TypeVar("T")
Items = Annotated[list[T], Field(max_length=MAX_ITEMS)]


Values = Annotated[list[Any], Field(min_length=1)]


class TunedValues(StrictModel):
    """Lists of the values that tuning tries, for the step size and for any other setting."""

    lr: Annotated[list[PositiveFloat], AfterValidator(distinct)] = Field(
        default=[], min_length=1, validate_default=False
    )
    """The step sizes to try. Any other setting can have such a list too, under its dotted key, as
    in `momentum = [0.0, 0.9]` or `"algorithm.local_steps" = [1, 4]`. With `trials`, each may be a
    range instead: `{ low = 0.01, high = 1.0, log = true }`, or with `integer = true`."""
    others: dict[str, list[Any] | dict[str, Any]] = {}
    """The lists of the other settings, which a suite writes next to `lr`, and all ranges."""

    @property
    def by_key(self) -> dict[str, Any]:
        """The list or range of each tuned setting, with the step size, by dotted key."""
        return ({"lr": self.lr} if self.lr else {}) | self.others

    @model_validator(mode="before")
    @classmethod
    def _gather_others(cls, data: Any) -> Any:
        """Move the lists of settings other than `lr` into `others`, under dotted keys."""
        if not isinstance(data, dict):
            return data
        if "others" in data:
            raise error_at(("others", f"unknown key 'others'{cls._suggest_key('others', data)}"))
        has_list = not is_range_table(data.get("lr"))
        settings = [key for key in data if is_tuned_setting(key) and not (key == "lr" and has_list)]
        others = by_dotted_key({key: data[key] for key in settings})
        if mistakes := list(mistakes_in_lists(others)):
            raise error_at(*mistakes)
        return {key: data[key] for key in data if key not in settings} | {"others": others}

    @classmethod
    def _suggest_key(cls, key: str, data: Mapping[str, Any]) -> str:  # noqa: ARG003
        if key in Tune.model_fields.keys() - cls.model_fields.keys():
            return ", which is the same for all methods: set it in [tune]"
        keys = {*cls.model_fields, *RunSpec.model_fields} - {"others", *NOT_TUNED}
        explanation = "" if key in NOT_TUNED else explain_key(key)
        return explanation or suggest_name(key, keys)


class MethodTune(TunedValues):
    """What tuning tries for one method, and where a climb starts."""

    simpler: Simpler | None = None
    """The method from whose tuned settings a climb starts. By default it is "diloco" for Streaming
    DiLoCo, "exact_diffusion" for NIDS, "allreduce" for other methods with an all-reduce or a
    server, and else "dsgd"."""
    usual: Annotated[dict[str, Any], AfterValidator(by_dotted_key)] = {}
    """The usual values of searched options, by dotted key, from which a second climber starts. By
    default they are the defaults of the algorithm."""


class Method(StrictModel):
    """One of the compared methods: settings that override `[run]`, and optionally a grid."""

    label: str | None = None
    """The method's name in tables and figures. `{key}` is replaced by a setting, as in "k =
    {active}"."""
    search: Search | None = None
    """How tuning chooses k; it follows from `active = "search"` or `active = "best"`."""
    grid: dict[str, Values] = {}
    """Lists of values by setting, like the suite's `[grid]`. The method runs every combination."""
    tune: MethodTune = MethodTune()
    """The values that tuning tries for this method, as in `tune = { lr = [0.5, 1.0] }`. Each list
    replaces that of the same setting in `[tune]`, or is added to them."""
    run: dict[str, Any] = {}
    """The method's settings that override `[run]`."""


class Tune(TunedValues):
    """Tuning: each configuration of the suite tries every combination of values, on separate seeds.

    The combination with the best mean final metric is chosen, unless one of its runs diverges. Ties
    go to the smaller number of active nodes, then to the smaller step size, and then to the value
    that is listed first.
    """

    seeds: Annotated[list[NonNegativeInt], AfterValidator(distinct)] = Field(min_length=1)
    """The seeds of the tuning runs, which must differ from the reported seeds."""
    metric: MetricName
    """The metric whose final value decides."""
    trials: Annotated[int, Field(gt=0, le=MAX_TRIALS)] | None = None
    """The number of combinations that each method tries, in place of all. A method searches the
    settings of `[tune]` that it has, and the `search_space` of its algorithm."""
    strategy: Literal["box", "climb"] = "box"
    """How the `trials` are chosen. "climb" is recommended, since it depends less on luck: it starts
    from good guesses, and changes one or two settings at a time, with a new seed in each stage.
    "box" draws quasi-random trials from a shrinking box, and runs each with all seeds."""
    stages: Annotated[int, Field(gt=0, le=MAX_STAGES)] = 1
    """The number of stages among which the `trials` are divided. The first covers the whole space,
    and later ones search around the best trial so far. A climb needs one seed more than it has
    stages, and by default has as many stages as its seeds allow."""
    studies: Annotated[int, Field(gt=0, le=MAX_STUDIES)] = 1
    """The number of independent climbs, each with all `trials`. The best of their results on all
    seeds is chosen. Three help methods with many settings."""
    free_studies: NonNegativeInt = 0
    """So many of the `studies` do not start from the choice of the simpler method. One of three
    helps a method whose best setting is far from that choice."""
    sweeps: Annotated[int, Field(ge=0, le=MAX_STAGES)] = 0
    """How often a climb finally tries every single change of its best setting, in at most half as
    many further trials each time. Three help if one step in a list changes the score a lot."""
    pair_sweeps: Annotated[int, Field(ge=0, le=MAX_STAGES)] = 0
    """How often a climb then changes one or two settings of its best one, and tunes the step size
    of these changes, in about as many further trials each time. Three help if the best step size
    lies just below the limit of stability, which other settings move."""
    short_trials: Annotated[float, Field(gt=0, lt=1)] | None = None
    """For costly runs: the share of their length that the trials of a climb get, such as 0.1. Only
    the settings in `whole_runs` of its winner are then tuned on whole runs, with the first seed."""
    whole_runs: Annotated[list[str], Field(min_length=1, max_length=MAX_STAGES)] = ["lr"]
    """After `short_trials`: the dotted keys that are tuned again on whole runs, in this order. Each
    is halved or doubled, or moves along its list, while that helps, in at most four further runs.
    Add those whose best value depends on the length, such as "accumulate" or "schedule.decay"."""
    whole_lists: bool = False
    """Whether `whole_runs` tries every value of a list that is not of numbers, such as all graphs,
    at one run for each. Otherwise it moves along the list as it is written, and stops at a worse
    neighbour."""
    start: dict[Simpler, dict[str, Any]] = {}
    """Tuned settings of the `simpler` methods from which climbs start, if the suite does not tune
    these itself, as in `start.dsgd = { lr = 0.1, momentum = 0.9 }`."""
    max_rise: Annotated[float, Field(gt=1)] | None = None
    """If set, trials are also evaluated while they run, and one counts as diverged if its `metric`
    is ever above so many times its first value. On a quadratic, a step size that decays can bring a
    run back from any height. Such a trial may win, and then diverge when it is reported."""
    declared: bool = True
    """Whether a search with `trials` adapts the settings to each algorithm and adds its
    `search_space`. If false, all methods search exactly what the suite lists."""
    runners_up: bool = False
    """Whether to account for the chance that other tuning seeds would have chosen differently. If
    true, every choice that wins in at least 5 % of the resamples of the tuning seeds is also run on
    the reported seeds, and the interval of a claim covers all of them."""

    @model_validator(mode="before")
    @classmethod
    def _give_climb_its_stages(cls, data: Any) -> Any:
        """Give a climb as many stages as its seeds and trials allow, unless the suite sets them."""
        if not (isinstance(data, dict) and data.get("strategy") == "climb"):
            return data
        seeds, trials = data.get("seeds"), data.get("trials")
        if not (isinstance(seeds, list) and type(trials) is int):
            return data
        return {"stages": max(1, min(len(seeds) - 1, trials // 2, MAX_STAGES))} | data

    @model_validator(mode="after")
    def _has_trials_for_stages(self) -> Tune:
        if self.stages > (self.trials or 1):
            message = f"{self.stages} stages need at least as many trials: set more trials"
            raise error_at(("stages", message))
        return self

    @model_validator(mode="after")
    def _has_metric_that_may_rise(self) -> Tune:
        if self.max_rise and (self.metric in TO_TARGET or METRICS[self.metric].sign > 0):
            message = f"max_rise needs a loss or a gap as the metric, got {self.metric}: remove it"
            raise error_at(("max_rise", message))
        return self

    @model_validator(mode="after")
    def _has_settings_for_whole_runs(self) -> Tune:
        if self.whole_runs != ["lr"] and not self.short_trials:
            message = "whole_runs follows short trials: add short_trials = 0.1, or remove it"
            raise error_at(("whole_runs", message))
        if self.whole_lists and self.whole_runs == ["lr"]:
            message = 'whole_lists needs a list to try: add whole_runs = ["topology", "lr"]'
            raise error_at(("whole_lists", message))
        if unknown := [key for key in self.whole_runs if not is_tuned_setting(key)]:
            remedy = suggest_name(unknown[0], RunSpec.model_fields)
            raise error_at(("whole_runs", f"there is no setting {brief(unknown[0])}{remedy}"))
        return self

    @model_validator(mode="after")
    def _suits_strategy(self) -> Tune:
        if not self.climbs:
            is_set = {"studies": self.studies > 1, "sweeps": self.sweeps, "start": self.start}
            is_set |= {"free_studies": self.free_studies, "pair_sweeps": self.pair_sweeps}
            is_set |= {"short_trials": self.short_trials}
            if key := next((key for key in is_set if is_set[key]), None):
                raise error_at((key, f'{key} belongs to a climb: add strategy = "climb"'))
            return self
        if self.short_trials and self.metric in TO_TARGET:
            message = "a short trial would miss the target of a whole run: remove short_trials"
            raise error_at(("short_trials", message))
        if self.free_studies > self.studies:
            message = f"free_studies counts among the studies: set studies = {self.free_studies}"
            raise error_at(("free_studies", f"{message} or more"))
        if self.trials is None:
            raise error_at(("strategy", "a climb needs a number of trials: add trials = 56"))
        if len(self.seeds) < (needed := max(self.stages, 2) + 1):
            message = (
                f"a climb has two seeds in its first stage and a new one in each later stage, so "
                f"it needs at least {needed}, got {len(self.seeds)}: list more seeds"
            )
            raise error_at(("seeds", message))
        for name, settings in self.start.items():
            if unknown := [key for key in settings if not is_tuned_setting(key)]:
                remedy = suggest_name(unknown[0], RunSpec.model_fields)
                raise error_at(("start", f"{name} has no setting {brief(unknown[0])}{remedy}"))
            if "lr" in settings and not (is_number(settings["lr"]) and settings["lr"] > 0):
                message = f"lr of {name} must be a positive number, got {brief(settings['lr'])}"
                raise error_at(("start", message))
        return self

    @property
    def climbs(self) -> bool:
        """Whether the strategy is "climb"."""
        return self.strategy == "climb"

    @property
    def deciding_seeds(self) -> list[int]:
        """The seeds on which the last comparison is made."""
        return self.seeds[:1] if self.short_trials else self.seeds

    @property
    def study_seeds(self) -> list[int]:
        """The seed of each climb's own random choices. Other tuning seeds give other climbs."""
        return [seed_for(self.seeds[0], "study", study=study) for study in range(self.studies)]

    def points_of_stage(self, stage: int) -> range:
        """Return the numbers of the trials in a stage; both count from 0."""
        n_trials = self.trials or 0
        return range(stage * n_trials // self.stages, (stage + 1) * n_trials // self.stages)


class MeasuredTheory(TheorySpec):
    """Adds the convergence rates that follow from the paper's bounds to a suite's report."""

    measured: MetricName | None = None
    """A metric. The k that is best by this metric in the suite's runs is shown next to the k that
    the bounds predict."""


class SuiteSpec(StrictModel):
    """The top-level keys of a suite file."""

    title: str
    """The heading of the report."""
    about: str = ""
    """An introduction, shown below the heading."""
    run: dict[str, Any] = {}
    """The settings that all runs share: the keys of `[run]`."""
    grid: dict[str, Values] = {}
    """Lists of values by setting. Every combination is run. To vary several settings together, list
    them as tables under the key "*". Keys of `[network]` can be varied too, as "network.upload"."""
    method: Items[dict[str, Any]] = []
    """The methods to compare. Their settings and grids override `[run]` and `[grid]`."""
    set: dict[str, Any] = {}
    """Settings that override `[run]`, `[grid]` and every method, as `--set` does."""
    runs_from: str | None = None
    """The name or path of another suite whose runs this suite reports in its own tables and
    figures. It takes the place of `run`, `grid`, `method`, `set`, `tune`, `equal` and `alone`.
    Records that the other suite has in the same `--out` folder are reused."""
    small: dict[str, Any] = {}
    """A cheaper variant for `--scale small`: keys of the suite that replace those of the file."""
    scale_note: str | None = None
    """A note on all results at small scale that lists the changes. `--scale small` sets it."""
    tune: Tune | None = None
    """How to tune the step size and other settings. A run whose `lr` is not tuned needs one."""
    alone: bool = False
    """Whether to execute each run by itself, not together with others, so that measured times can
    be compared."""
    equal: Equal = "rounds"
    """What all runs have in common. With "rounds", each has the given number of rounds. With
    "epochs", "time" or "bytes", each gets as much of that as D-SGD spends in those rounds, on the
    suite's own `topology` and `[network]`. So for equal epochs, a run with k of n nodes active and
    H local steps gets n/(k H) times as many rounds. All other settings that count rounds
    (evaluations, target checks, outages, warm-ups) are scaled by the same factor."""
    duration: dict[str, str] = {}
    """How long the suite takes, as a string for each machine. `teleport-bench list` shows it."""
    network: dict[str, Any] = {}
    """The simulated network, from which budgets of time, simulated time and the traffic of the
    busiest node are computed, and on which asynchronous methods run: the keys of `[network]`."""
    table: Items[TableSpec] = []
    """The tables of the report."""
    figure: Items[FigureSpec] = []
    """The figures of the report."""
    claim: Items[ClaimSpec] = []
    """The claims that the report tests against the results."""
    profile: Items[ProfileSpec] = []
    """The performance profiles of the report."""
    timeline: Items[TimelineSpec] = []
    """The figures of when nodes compute, send and wait."""
    map: Items[MapSpec] = []
    """The maps of the best methods under each condition."""
    style: StyleSpec = StyleSpec()
    """The appearance of the figures and tables."""
    theory: MeasuredTheory | None = None
    """Adds the convergence rates and the best k that the bounds predict. A suite with this key
    needs no methods."""

    @model_validator(mode="after")
    def _not_empty(self) -> SuiteSpec:
        if not self.method and not self.theory:
            raise error_at(("method", "is missing: add at least one [[method]]"))
        return self

    @property
    def drawn(self) -> list[FigureSpec | TimelineSpec | MapSpec]:
        """The figures, timelines and maps."""
        return [*self.figure, *self.timeline, *self.map]

    def with_drawn(self, items: Sequence[FigureSpec | TimelineSpec | MapSpec]) -> SuiteSpec:
        """Return a copy with only these figures, timelines and maps."""
        kinds = {"figure": FigureSpec, "timeline": TimelineSpec, "map": MapSpec}
        kept = {key: [i for i in items if isinstance(i, kind)] for key, kind in kinds.items()}
        return self.model_copy(update=kept)


def depends_on_network(source: Mapping[str, Any]) -> bool:
    """Tell whether the runs of a parsed suite depend on its `[network]`."""
    values = walk_nested({key: source.get(key) for key in OF_RUNS})
    names = {
        value
        for path, value in values
        if isinstance(value, str) and {"algorithm", "algorithm.name"}.intersection(path)
    }
    algorithms = (ALGORITHMS[name].component for name in names if name in ALGORITHMS)
    is_asynchronous = any(getattr(each, "asynchronous", None) for each in algorithms)
    return is_asynchronous or has_budget_of_time(source) or has_links(source)


def has_links(source: Mapping[str, Any]) -> bool:
    """Tell whether a parsed suite runs on a network with a fixed graph."""
    values = walk_nested({key: source.get(key) for key in ("network", "grid")})
    return any(".network.links." in f".{'.'.join(map(str, path))}." for path, _ in values)


def has_budget_of_time(source: Mapping[str, Any]) -> bool:
    """Tell whether a parsed suite gives a length of its runs in seconds, or makes times equal."""
    values = walk_nested({key: source.get(key) for key in OF_RUNS})
    lengths = (read_length(value) for path, value in values if path[-1:] != ("label",))
    return source.get("equal") == "time" or any(each and each.unit == "time" for each in lengths)


def override(source: dict[str, Any], text: str) -> Loc:
    """Apply one `--set KEY=VALUE` to a parsed suite.

    Args:
        source: The parsed suite file, which is modified in place.
        text: "KEY=VALUE". The dotted key starts with a top-level key of the suite, or with a
            setting of `RunSpec`, which then applies to all runs.

    Returns:
        The path within `source` that was set.

    Raises:
        UserError: If the string is malformed or the key is unknown.
    """
    key, equals, value_text = text.partition("=")
    key = key.strip()
    path = key.split(".")
    if not equals or not all(path):
        raise UserError(f"--set needs KEY=VALUE, as in rounds=50 or problem.dim=7, got {text!r}")
    value = value_of_option(f"--set {key}", value_text.strip())
    if path[0] in SuiteSpec.model_fields:
        set_nested(source, path, value)
        return tuple(path)
    if path[0] not in RunSpec.model_fields and path[0] not in RunSpec.earlier_names:
        valid_keys = [*RunSpec.model_fields, *RunSpec.earlier_names, *SuiteSpec.model_fields]
        remedy = explain_key(path[0]) or suggest_name(path[0], valid_keys)
        raise UserError(f"--set {key}: unknown key '{path[0]}'{remedy}")
    stop_tuning(source, key)
    source.setdefault("set", {})[key] = value
    return ("set", key)


def at_small_scale(source: dict[str, Any], where: SourceMap) -> dict[str, Any]:
    """Apply a suite's `[small]` table, for `--scale small`.

    Args:
        source: The parsed suite file.
        where: Its source map, which is updated so that errors point to the lines of `[small]`.

    Returns:
        A copy of the suite with the changes, and with a `scale_note` that lists them.

    Raises:
        UserError: If the suite has no `[small]` table.
    """
    small = source.get("small")
    if not small or not isinstance(small, dict):
        raise UserError(f"{where.name} has no [small] table, and so no other scale: remove --scale")
    changes = []
    for path, value, full_value in changes_of(small, source):
        where.overridden[path] = where.place(("small", *path)) or "[small]"
        if path[0] in ("run", "grid", "tune"):
            instead_of = "" if full_value is None else f" instead of {format_value(full_value)}"
            changes.append(f"{'.'.join(map(str, path[1:]))} = {format_value(value)}{instead_of}")
    where.name += " at small scale"
    unchanged = {key: value for key, value in source.items() if key != "small"}
    return merge(unchanged, small) | {"scale_note": f"Small scale: {'; '.join(changes)}."}


def changes_of(
    table: dict[str, Any], base: dict[str, Any], path: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], Any, Any]]:
    """List the values that one nested dict overrides in another.

    Nested dicts are compared key by key, except that a dict with a "name" selects a component, and
    replaces the old one together with all its options.

    Args:
        table: The overriding values.
        base: The values that they override.
        path: The keys that lead to both dicts, for the recursion.

    Yields:
        The path, the new value and the old value (None if there was none).
    """
    for key, value in table.items():
        old = base.get(key)
        if isinstance(old, dict) and isinstance(value, dict) and "name" not in value:
            yield from changes_of(value, old, (*path, key))
        else:
            yield (*path, key), value, old


def format_value(value: Any) -> str:
    """Format a setting for a sentence, as in `base (degree 2)` or `[1, 2, 4]`."""
    if isinstance(value, dict) and "name" in value:
        options = ", ".join(f"{k} {format_value(v)}" for k, v in value.items() if k != "name")
        return f"{value['name']}" + (f" ({options})" if options else "")
    if isinstance(value, list) and len(value) > MAX_SHOWN:
        first, second, last = (format_value(value[i]) for i in (0, 1, -1))
        return f"[{first}, {second}, .., {last}]"
    return canonical(value).replace('"', "").replace(",", ", ")


def merge(base: dict[str, Any], over: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of `base` in which the values of `over` take precedence.

    Nested dicts are merged key by key, except that a dict with a "name" replaces the old one.
    """
    merged = copy.deepcopy(base)
    for path, value, _ in changes_of(over, base):
        set_nested(merged, path, value)
    return merged


def set_nested(table: dict[str, Any], path: Sequence[str], value: Any) -> None:
    """Set a value in nested dicts, creating the missing ones.

    A component on the path that is only a name, such as "ring", becomes `{"name": "ring"}`.

    Args:
        table: The outermost dict, which is modified in place.
        path: The keys that lead to the value.
        value: The value, which is copied.

    Raises:
        UserError: If the path leads through a value that is neither a dict nor a name.
    """
    for key in path[:-1]:
        inner = table.setdefault(key, {})
        if isinstance(inner, str):
            inner = {"name": inner}
            table[key] = inner
        if not isinstance(inner, dict):
            message = f"cannot set {'.'.join(path)}: {key} is {brief(inner)}, not a table"
            raise UserError(message)
        table = inner
    table[path[-1]] = copy.deepcopy(value)


keep_earlier_names(__name__)
