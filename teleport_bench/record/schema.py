"""The record of one run."""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_args

from pydantic import ConfigDict, Field, PrivateAttr, field_validator, model_validator, with_config
from typing_extensions import TypedDict  # pydantic needs this one before Python 3.12

from teleport_bench.core import html
from teleport_bench.core.errors import UserError, nearest
from teleport_bench.core.metrics import AXES, METRICS, OBJECTIVE, Metric
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.core.strict import StrictModel
from teleport_bench.spec.run import canonical, flat
from teleport_bench.suite.settings import value_of

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.axes import Axes

SCHEMA: Literal[1] = 1  # version of the record's layout; records of other versions are not read
MAX_ON_AXIS = 2.0**100  # limit on the rounds, gradients and bytes of a run

Round = Annotated[int, Field(ge=0, le=2**31 - 1)]

Value = Annotated[float, Field(allow_inf_nan=True)]
"""A point of a curve. It is NaN, in files null, where a metric has no finite value."""

ALWAYS_FINITE = {*AXES, OBJECTIVE, "objective_gap"}  # a run without an objective has diverged

Status = Literal["finished", "diverged", "failed", "interrupted"]

Keep = Literal["mean", "rows"]
"""The trained models that a run keeps: only the mean model, or the models of all rows, too."""


def check_keep(keep: object) -> None:
    """Raise UserError unless this is a `Keep` or None."""
    if keep not in (None, *get_args(Keep)):
        raise UserError(f"keep must be 'mean', 'rows' or None, got {keep!r:.80}")


def with_nan(curves: Any) -> Any:
    """Convert curves as JSON has them.

    Args:
        curves: Lists of values by name; anything else is left to validation.

    Returns:
        The curves with NaN in place of None.
    """
    if not isinstance(curves, dict):
        return curves
    return curves | {
        name: [math.nan if value is None else value for value in values]
        for name, values in curves.items()
        if isinstance(values, list) and None in values
    }


class Models(tuple[dict[str, Any], ...]):
    """The state dicts of the mean model and then of the rows. Two objects are equal if they are the
    same."""

    __slots__ = ()
    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        return self is other or not (self or other)  # a tuple's own would compare tensors


@with_config(ConfigDict(extra="allow"))
class Code(TypedDict, total=False):
    """The code that made a record.

    sources: a hash of the package's files, C++ included. plugins: the version of each plugin that
    the run used. corrections: the number of the last correction of results that the code had; see
    `record.corrections`. weights: a digest of the weights that a registered model loaded.
    libraries: the version of each package, except torch, that layers of the model come from.
    """

    version: str | None
    commit: str | None
    dirty: bool | None
    sources: str
    plugins: dict[str, str]
    corrections: int
    weights: str
    libraries: dict[str, str]


@with_config(ConfigDict(extra="allow"))
class Environment(TypedDict):
    """The machine and its software; `provenance.environment` lists the other keys."""

    id: str
    device: str
    processor: str


@with_config(ConfigDict(extra="allow"))
class ProblemFacts(TypedDict, total=False):
    """Facts about the problem and its data, as `Problem.describe` returns them."""

    data: dict[str, Any]
    parameters: int
    label_histogram: list[list[int]]


class RealNetwork(StrictModel):
    """Use of the real network by a run on real nodes."""

    processes: int
    form: Literal["simple", "fused"]  # how tokens moved; see `conditions.network.Network`
    seconds: float  # time of the rounds without evaluations, in the slowest process
    bytes_sent: int  # bytes that rounds send to other processes; nodes of one process share memory


class Made(StrictModel):
    """When, where, how fast and by which code the run was made.

    Two runs of one command differ only here.
    """

    date: str
    seconds: float  # wall time of the run's fleet
    fleet: dict[str, int]  # numbers of runs and of rows that advanced together
    engine: Literal["compiled", "graph", "torch", "distributed"] | None = None
    """The engine of the rounds: C++, CUDA graphs, torch, or processes that exchange messages."""
    network: RealNetwork | None = Field(default=None, exclude_if=lambda network: network is None)
    phases: dict[str, float]
    """Seconds in data, gradient, mix and metric: the fleet's time, divided among its runs by
    rows."""
    environment: Environment
    code: Code


class Record(StrictModel):
    """The record of one run: its settings, its status and its curves.

    curves: by name of an axis or metric, one value per evaluation. A failed run has none. A
    diverged or interrupted run has curves up to its last finite evaluation, and no final value.
    Only `run_fleet` returns interrupted runs; results folders have checkpoints instead.

    In a file, each record has a digest (`to_line`), which reveals changes. Records of earlier
    versions have none.
    """

    schema_version: Literal[1] = SCHEMA
    id: str
    status: Status
    spec: dict[str, Any]
    problem: ProblemFacts = {}
    curves: dict[str, list[Value]] = {}
    diverged_at: Round | None = None
    reached_at: Round | None = None
    """The round in which the run reached its target (`spec.stop`), soon after which it ended."""
    error: str | None = None
    made: Made
    _models: Sequence[dict[str, Any]] = PrivateAttr(default=())  # not stored in files

    @model_validator(mode="before")
    @classmethod
    def _without_digest(cls, data: Any) -> Any:
        if isinstance(data, dict) and isinstance(data.get("digest"), str):
            return {key: value for key, value in data.items() if key != "digest"}
        return data

    @field_validator("curves", mode="before")
    @classmethod
    def _null_is_nan(cls, curves: Any) -> Any:
        return with_nan(curves)

    @model_validator(mode="after")
    def _consistent(self) -> Record:
        lengths = {len(values) for values in self.curves.values()}
        if len(lengths) > 1:
            raise ValueError(f"curves must have one length, got {sorted(lengths)}")
        for name, values in self.curves.items():
            if not all(map(math.isfinite, values)) and (
                name in ALWAYS_FINITE or any(map(math.isinf, values))
            ):
                raise ValueError(f"the curve {name} must have finite numbers")
        if self.status == "finished":
            if missing := [axis for axis in AXES if not self.curves.get(axis)]:
                raise ValueError(
                    f"a finished run needs curves, but {', '.join(missing)} is missing"
                )
            if not all(0 <= self.curves[axis][-1] <= MAX_ON_AXIS for axis in AXES):
                raise ValueError(f"rounds, gradients and bytes must be 0 to {MAX_ON_AXIS:.3g}")
        if self.status == "failed" and self.curves:
            raise ValueError("a failed run has no curves")
        if (self.status == "diverged") != (self.diverged_at is not None):
            raise ValueError("diverged_at belongs to the status 'diverged' only")
        if (self.status == "failed") != (self.error is not None):
            raise ValueError("error belongs to the status 'failed' only")
        return self

    def to_line(self) -> bytes:
        """Return the record as a line of JSON that ends with its digest."""
        text = self.model_dump_json(indent=None)
        return f'{text[:-1]},"digest":"{digest_of(json.loads(text))}"}}\n'.encode()

    def final(self, metric: str) -> float:
        """Return the metric's last value; KeyError unless the run finished."""
        if self.status != "finished":
            raise KeyError(f"run {self.id} has no final {metric}, since it is {self.status}")
        if metric not in self.curves:
            raise KeyError(f"no curve '{metric}'{nearest(metric, self.curves)}")
        return self.curves[metric][-1]

    def to_frame(self) -> pd.DataFrame:
        """Return the curves as a table: a row for each evaluation, a column for each axis and
        metric, and then for each setting. `teleport_bench.to_frame` takes several records."""
        import pandas as pd

        return pd.DataFrame(self.curves).assign(**self._settings)

    @property
    def models(self) -> Sequence[dict[str, Any]]:
        """The state dicts of the models that the run kept: the mean model, then the models of the
        rows."""
        return self._models

    def state_dict(self, row: int | None = None) -> dict[str, Any]:
        """Return the trained parameters, as in `module.load_state_dict(record.state_dict())`.

        row: the row of a node's own model; None for the mean model. The parameters are from the
        last evaluation. Raises UserError unless the run finished and had the option `keep`.
        """
        if self.status != "finished":
            raise UserError(f"run {self.id} has no trained model, since it is {self.status}")
        if not self._models:
            raise UserError(
                f"run {self.id} did not keep its model: repeat it with keep='mean', as in "
                "tb.run(spec, keep='mean')"
            )
        rows = len(self._models) - 1
        if row is None:
            return self._models[0]
        if not rows:
            raise UserError(f"run {self.id} only kept the mean model: repeat it with keep='rows'")
        if row not in range(rows):
            raise UserError(f"run {self.id} has the rows 0 to {rows - 1}, got {row!r:.80}")
        return self._models[1 + row]

    def plot(self, metric: str | None = None, x: str = "rounds", ax: Axes | None = None) -> Axes:
        """Draw a metric over an axis, and return matplotlib's axes.

        metric: by default the metric that progress shows. ax: axes to draw on, for example together
        with other runs. Raises UserError for a name that the curves do not have.
        """
        metric = metric or self._headline
        for name in (metric, x):
            if not self.curves:
                raise UserError(f"run {self.id} has no curves, since it is {self.status}")
            if name not in self.curves:
                raise UserError(f"no curve {name!r:.80}{nearest(str(name), self.curves)}")
        log = _metric(metric).log and not any(value <= 0 for value in self.curves[metric])
        drawn: Axes = self.to_frame().plot(x=x, y=metric, label=self._name, logy=log, ax=ax)
        drawn.set(xlabel=AXES.get(x, x), ylabel=_metric(metric).label)
        return drawn

    @property
    def _headline(self) -> str:
        """The metric that progress shows: the problem's second metric, after its objective."""
        metrics = [name for name in self.curves if name not in AXES]
        return metrics[min(1, len(metrics) - 1)] if metrics else "rounds"

    @property
    def _settings(self) -> dict[str, Any]:
        """The run's id, method, status and settings, as `LoadedResults.curves` names them."""
        settings = {k: str(v) if isinstance(v, list) else v for k, v in flat(self.spec).items()}
        usual = {key: value_of(settings, key) for key in ("algorithm", "topology")}
        named = {"id": self.id, "method": self._method, **usual, "status": self.status}
        others = {k: v for k, v in settings.items() if k.removesuffix(".name") not in usual}
        return {k: v for k, v in (named | others).items() if v is not None and k not in self.curves}

    @property
    def _method(self) -> str:
        """The method's label in tables: `TELEPORTATION, k=8`."""
        name = self.spec["algorithm"]["name"]
        if name not in ALGORITHMS:  # it belongs to a plugin that is not loaded
            return str(name)
        method = ALGORITHMS[name].component
        k = f", k={self.spec['active']}" if getattr(method, "partial", False) else ""
        return f"{getattr(method, 'label', name)}{k}"

    @property
    def _name(self) -> str:
        """Name the run by its method and size: `teleportation, n = 25, k = 8`."""
        nodes, active = (self.spec.get(key) for key in ("nodes", "active"))
        part = "" if active == nodes else f", k = {active}"
        return f"{self.spec['algorithm']['name']}, n = {nodes}{part}"

    @property
    def _state(self) -> str:
        """Return the end of the run in words."""
        if self.error:
            return f"{self.status}: {self.error}"
        if not self.curves:
            return self.status
        at = self.curves["rounds"][-1] if self.diverged_at is None else self.diverged_at
        return f"{self.status} after {at:g} rounds"

    def __repr__(self) -> str:
        last, name = "", self._headline
        if self.curves:
            last = f", {name} {_metric(name).format.format(self.curves[name][-1])}"
        return f"<Record {self.id}: {self._name}, {self._state:.200}{last}>"

    __str__ = __repr__

    def _repr_html_(self) -> str:
        """Show the run in a notebook: how it ended, and each metric with a small curve."""
        rounds = self.curves.get("rounds", [])
        rows = [
            [m.label, m.format.format(y[0]), m.format.format(y[-1]), html.curve(rounds, y)]
            for m, y in ((_metric(name), y) for name, y in self.curves.items() if name not in AXES)
        ]
        shown = html.table(["", "start", "end", ""], rows) if rows else ""
        return html.titled(self._name, self._state, shown)

    def result(self) -> dict[str, Any]:
        """Return everything that the run's settings determine: the record without `made`."""
        return self.model_dump(exclude={"made"})


def to_frame(records: Record | Iterable[Record]) -> pd.DataFrame:
    """Return the curves of records as one table: a row for each evaluation, a column for each axis,
    metric and setting.

    This is the form that seaborn and plotly take: `hue="method"`. records: for example the result
    of `run_fleet`. A run without curves, such as a failed one, has no row.
    """
    import pandas as pd

    frames = [one.to_frame() for one in ([records] if isinstance(records, Record) else records)]
    return pd.concat(frames, ignore_index=True) if frames else pd.DataFrame()


def _metric(name: str) -> Metric:
    """Return the metric with this name; a plugin's metric may be unknown here."""
    return METRICS.get(name, Metric(name, "lower", "{:.3g}"))


def digest_of(content: dict[str, Any]) -> str:
    """Return 32 hex digits of the SHA-256 of a record's content, as JSON without its digest."""
    content = {key: value for key, value in content.items() if key != "digest"}
    return hashlib.sha256(canonical(content).encode()).hexdigest()[:32]
