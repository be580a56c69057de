"""The keys of a suite file, and the settings that override them: --set KEY=VALUE, and [small]."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from typing import Annotated, Any, Literal, TypeVar

from pydantic import AfterValidator, Field, NonNegativeInt, PositiveFloat, model_validator

from teleport_bench.core.errors import UserError, brief, nearest
from teleport_bench.core.strict import Loc, StrictModel, error_at
from teleport_bench.spec.run import RunSpec, canonical
from teleport_bench.spec.settings import TheorySpec
from teleport_bench.suite.items import (
    ClaimSpec,
    FigureSpec,
    MetricName,
    ProfileSpec,
    TableSpec,
    distinct,
)
from teleport_bench.suite.styles import StyleSpec
from teleport_bench.suite.toml import SourceMap, value_of_option

Scale = Literal["full", "small"]

Search = Literal["search", "best"]
"""How [tune] chooses k, as a method's `active`. search: as many powers of two as fit share a
network for T rounds, then k = n uses it for T more. best: n, and every power of two below it, has
its own network."""

Candidates = Literal["paper", "powers_of_two"]
"""The largest k that tuning tries: n, as in the paper, or the largest power of two up to n, as in
the stored results of earlier releases."""

ITEMS = ("table", "figure", "claim", "profile")  # the keys of a suite that describe its report
MAX_SHOWN = 8  # limit on the values of a list that a note shows in full

MAX_ITEMS = 500  # upper limit on the methods of a suite, and on its items of each kind

T = TypeVar("T")
Items = Annotated[list[T], Field(max_length=MAX_ITEMS)]


Values = Annotated[list[Any], Field(min_length=1)]


class Method(StrictModel):
    """A method of the comparison: settings that override [run], and its own grid.

    label: its name in tables and figures; `{key}` stands for a setting, as in "k = {active}".
    grid: lists of values, as in the suite's [grid]; every combination is a method.
    search: set by `active = "search"` or `active = "best"`, for a k that [tune] chooses.
    """

    label: str | None = None
    search: Search | None = None
    grid: dict[str, Values] = {}
    run: dict[str, Any] = {}


class Tune(StrictModel):
    """Tuning of step sizes: every cell of the suite is run with every value, on separate seeds.

    lr: the values. seeds: the seeds of the tuning runs. metric: the metric that decides.

    The best mean of the metric at the end wins; a value with a diverged run is excluded; ties go to
    the smaller value. If a method's k is tuned too, the best pair wins, and ties go to the
    smaller k first.

    runners_up: other seeds might have led to another choice. If true, every value that at least 5 %
    of the resamples of these seeds would choose is run on the reported seeds as well
    (`tune.resamples`), and the interval of a claim includes all these values.
    """

    lr: Annotated[list[PositiveFloat], AfterValidator(distinct)] = Field(min_length=1)
    seeds: Annotated[list[NonNegativeInt], AfterValidator(distinct)] = Field(min_length=1)
    metric: MetricName
    runners_up: bool = False


class MeasuredTheory(TheorySpec):
    """Derived convergence rates in the report of a suite.

    measured: the metric that decides the best k of the suite's runs, which is shown next to the
    derived one.
    """

    measured: MetricName | None = None


class SuiteSpec(StrictModel):
    """The keys of a suite file.

    title: heading of the report. about: text below it. run: settings of all runs (keys of RunSpec).
    grid: lists of values; every combination is run (settings that go together are tables under the
    key "*"). method: the methods compared, each with its own settings and grid, which override
    [run] and [grid]. set: settings that override all of these, like `--set`. tune: tuning of step
    sizes. equal: "rounds" if all runs have the given rounds, or "epochs" if they have the epochs of
    D-SGD, for which k of n active nodes with H local steps take n/(k H) times as many rounds, and
    the same factor applies to all other settings in rounds (evaluations, checks of a target, spells
    of absence, options of components that are marked with `registry.ROUNDS`). alone: each run has
    its own fleet, so that its times can be compared. runs_from: the name or path of another suite,
    whose runs this one reports in other tables and figures. It replaces all keys of this paragraph
    from `run` on, and records that the other suite has in the same `--out` are not made again.

    table, figure, claim, profile: the tables, figures, claims and profiles of the report. style:
    the style of its figures and tables. theory: rates and best k by the bounds, for a suite
    with or without runs. network: the machine model by which simulated time and the bytes of the
    busiest node are computed. duration: how long the suite takes, by machine, as text. small:
    settings that replace these with `--scale small`, in the same tables. scale_note: the label of
    all results at small scale, which that option sets.
    """

    title: str
    about: str = ""
    run: dict[str, Any] = {}
    grid: dict[str, Values] = {}
    method: Items[dict[str, Any]] = []
    set: dict[str, Any] = {}
    runs_from: str | None = None
    small: dict[str, Any] = {}
    scale_note: str | None = None
    tune: Tune | None = None
    alone: bool = False
    equal: Literal["rounds", "epochs"] = "rounds"
    duration: dict[str, str] = {}
    network: dict[str, Any] = {}
    table: Items[TableSpec] = []
    figure: Items[FigureSpec] = []
    claim: Items[ClaimSpec] = []
    profile: Items[ProfileSpec] = []
    style: StyleSpec = StyleSpec()
    theory: MeasuredTheory | None = None

    @model_validator(mode="after")
    def _not_empty(self) -> SuiteSpec:
        if not self.method and not self.theory:
            raise error_at(("method", "is missing: add at least one [[method]]"))
        return self


def override(source: dict[str, Any], text: str) -> Loc:
    """Apply KEY=VALUE to a parsed suite, and return the place that it sets. The key is a key of the
    suite file, or a setting of RunSpec, which then applies to all runs."""
    key, equals, value_text = text.partition("=")
    key = key.strip()
    path = key.split(".")
    if not equals or not all(path):
        raise UserError(f"--set needs KEY=VALUE, as in rounds=50 or problem.dim=7, got {text!r}")
    value = value_of_option(f"--set {key}", value_text.strip())
    if path[0] in SuiteSpec.model_fields:
        put(source, path, value)
        return tuple(path)
    if path[0] not in RunSpec.model_fields and path[0] not in RunSpec.earlier_names:
        known = [*RunSpec.model_fields, *RunSpec.earlier_names, *SuiteSpec.model_fields]
        raise UserError(f"--set {key}: unknown key '{path[0]}'{nearest(path[0], known)}")
    if key == "lr":  # a step size that is given is not tuned
        source.pop("tune", None)
    source.setdefault("set", {})[key] = value
    return ("set", key)


def at_small_scale(source: dict[str, Any], where: SourceMap) -> dict[str, Any]:
    """Merge [small] into a parsed suite, and add a note that lists its changes."""
    small = source.get("small")
    if not small or not isinstance(small, dict):
        raise UserError(f"{where.name} has no [small] table, and so no other scale: remove --scale")
    changes = []
    for path, value, full in changes_of(small, source):
        where.overridden[path] = where.place(("small", *path)) or "[small]"
        if path[0] in ("run", "grid", "tune"):
            was = "" if full is None else f" instead of {_in_words(full)}"
            changes.append(f"{'.'.join(map(str, path[1:]))} = {_in_words(value)}{was}")
    where.name += " at small scale"
    unchanged = {key: value for key, value in source.items() if key != "small"}
    return merge(unchanged, small) | {"scale_note": f"Small scale: {'; '.join(changes)}."}


def changes_of(
    table: dict[str, Any], base: dict[str, Any], path: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], Any, Any]]:
    """Yield the path, the new and the old value of each setting that a table changes in the base. A
    table with a name is another component, and replaces the old one."""
    for key, value in table.items():
        old = base.get(key)
        if isinstance(old, dict) and isinstance(value, dict) and "name" not in value:
            yield from changes_of(value, old, (*path, key))
        else:
            yield (*path, key), value, old


def _in_words(value: Any) -> str:
    """Return a setting for a sentence: a component by its name and options, a list in brackets."""
    if isinstance(value, dict) and "name" in value:
        options = ", ".join(f"{k} {_in_words(v)}" for k, v in value.items() if k != "name")
        return f"{value['name']}" + (f" ({options})" if options else "")
    if isinstance(value, list) and len(value) > MAX_SHOWN:
        return f"[{_in_words(value[0])}, {_in_words(value[1])}, .., {_in_words(value[-1])}]"
    return canonical(value).replace('"', "").replace(",", ", ")


def merge(base: dict[str, Any], over: dict[str, Any]) -> dict[str, Any]:
    """Return the base with the changes that another table makes, as `changes_of` lists them."""
    merged = copy.deepcopy(base)
    for path, value, _ in changes_of(over, base):
        put(merged, path, value)
    return merged


def put(table: dict[str, Any], path: Sequence[str], value: Any) -> None:
    """Set table[a][b].. = value. A component without options becomes a table with its name."""
    for key in path[:-1]:
        inner = table.setdefault(key, {})
        if isinstance(inner, str):
            inner = table[key] = {"name": inner}
        if not isinstance(inner, dict):
            message = f"cannot set {'.'.join(path)}: {key} is {brief(inner)}, not a table"
            raise UserError(message)
        table = inner
    table[path[-1]] = copy.deepcopy(value)


def has(table: Any, path: Sequence[str]) -> bool:
    """Whether nested tables have a value at this path."""
    for key in path:
        if not isinstance(table, dict) or key not in table:
            return False
        table = table[key]
    return True
