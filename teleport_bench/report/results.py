"""The results of a suite: its planned runs, each with the values of its record."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

import numpy as np
import pandas as pd

from teleport_bench.analysis.outdated import Outdated, of_suite
from teleport_bench.analysis.simulate import simulate
from teleport_bench.analysis.tune import Tuned, choose, runners_up, step_sizes
from teleport_bench.conditions.network import Network, is_in_seconds
from teleport_bench.core.errors import first_few
from teleport_bench.core.metrics import (
    AXIS_LABELS,
    COSTS,
    MEASURED_TIME,
    METRICS,
    ROUND_TIME,
    TO_TARGET,
)
from teleport_bench.record import Record
from teleport_bench.report.csv_files import frame_to_csv
from teleport_bench.report.statistics import NO_STEP_SIZE, Result
from teleport_bench.report.table import equation
from teleport_bench.spec.run import RunSpec, canonical
from teleport_bench.suite.expand import PlannedRun
from teleport_bench.suite.items import Item
from teleport_bench.suite.settings import Scalar, settings_of, value_of, varying
from teleport_bench.suite.suite import Suite

T = TypeVar("T")
K = TypeVar("K")

NOT_SENT = {"problem", "lr", "schedule", "weight_decay", "eval_every", "eval_at", "stop"}
"""Settings that do not change which messages a run sends, given its rounds and parameters."""


ORIGINS = (
    "commits",
    "code with and without uncommitted changes",
    "versions of plugins",
    "versions of the data",
    "versions of the package",
)
"""What the seeds of a cell should have in common."""


@dataclass(frozen=True, eq=False)
class Outcome:
    """A planned run at the settings that tuning chose, with its record.

    status: the status of the record, "missing" without a record, or "no step size" if tuning found
    none. untuned: the settings that tuning has not chosen. record: without its large parts. curves:
    every metric and axis at each evaluation.
    """

    label: str
    cell: str
    spec: RunSpec
    settings: Mapping[str, Scalar]
    status: str
    untuned: Sequence[str] = ()
    record: Record | None = None
    curves: Mapping[str, Sequence[float]] = field(default_factory=dict)

    def value(self, key: str) -> Any:
        """Return the value of a setting, NaN if tuning has not chosen it."""
        return math.nan if key in self.untuned else value_of(self.settings, key)

    @functools.cached_property
    def final(self) -> dict[str, Any]:
        """The final value of every metric and axis; empty unless the run finished. Runs with a
        target have the costs of reaching it, or of their end if `censored` is True. Between
        evaluations, costs are interpolated."""
        if self.record is None or self.status != "finished":
            return {}
        found: dict[str, Any] = {name: values[-1] for name, values in self.curves.items()}
        rounds = self.curves["rounds"]
        phases, reached = self.record.made.phases, self.record.reached_at
        if rounds[-1]:  # 0 if the target was reached at the start
            spent = sum(phases.get(phase, 0.0) for phase in ("data", "gradient", "mix"))
            found[ROUND_TIME] = 1e6 * spent / rounds[-1]
        if self.spec.stop:
            found["censored"] = reached is None
            end = rounds[-1] if reached is None else reached
            for name, axis in TO_TARGET.items():
                if axis in self.curves:
                    found[name] = float(np.interp(end, rounds, self.curves[axis]))
        return found

    def result(self, metric: str) -> Result:
        """Return the final value; for a run that did not finish, the worst value, censored."""
        if self.status != "finished":
            return Result(-METRICS[metric].sign * math.inf, censored=True)
        censored = metric in TO_TARGET and self.final["censored"]
        return Result(self.final.get(metric, math.nan), censored)

    @functools.cached_property
    def messages(self) -> str:
        """A text that is equal for runs with the same messages."""
        sent = self.spec.model_dump(mode="json", exclude=NOT_SENT)
        sent["momentum"] = self.spec.momentum > 0
        return canonical([sent, self.curves["rounds"], self.parameters or self.spec.id])

    @property
    def parameters(self) -> int | None:
        """The number of parameters of the run's model, if the record has it."""
        return self.record.problem.get("parameters") if self.record else None

    @functools.cached_property
    def origin(self) -> tuple[str | None, ...]:
        """The values of `ORIGINS`; none without a record."""
        if self.record is None:
            return ()
        code, data = self.record.made.code, self.record.problem.get("data", {})
        facts = [code.get(key) for key in ("commit", "dirty", "plugins")]
        facts += [data.get("sha256"), code.get("version")]
        texts = (fact if fact is None or type(fact) is str else canonical(fact) for fact in facts)
        return tuple(texts)


AnyRun = PlannedRun | Outcome


@dataclass(frozen=True, eq=False)
class Results:
    """The runs of a suite with their records, from which tables, figures and claims are built.

    distinct_settings: the settings besides n in which runs of one method differ. runners_up: the
    same runs at other settings that tuning might have chosen (`tune.runners_up`). outdated: the
    runs that a later correction affects.
    """

    suite: Suite
    records: Mapping[str, Record]
    choices: dict[str, Tuned]
    runs: Sequence[Outcome]
    distinct_settings: list[str]
    runners_up: Sequence[Results] = ()
    outdated: Outdated | None = None
    _simulated: dict[tuple[str, str], tuple[list[float], list[float]]] = field(default_factory=dict)

    @classmethod
    def of(cls, suite: Suite, records: Mapping[str, Record]) -> Results:
        """Join a suite's plan with its records; a run without a record is "missing"."""
        choices = choose(suite, records)
        if outdated := of_suite(suite, records):
            suite = replace(suite, warning=outdated.in_short)

        def outcome(run: PlannedRun, chosen: Mapping[str, Mapping[str, Any]]) -> Outcome:
            if suite.spec.tune and run.cell not in chosen:
                status = NO_STEP_SIZE if run.cell in choices else "missing"
                untuned = ("lr", "active") if run.search else ("lr",)
                return Outcome(run.label, run.cell, run.spec, run.settings, status, untuned)
            spec = run.spec.varied(**chosen[run.cell]) if run.cell in chosen else run.spec
            named = (run.label, run.cell, spec, settings_of(spec))
            if found := records.get(spec.id):
                return Outcome(*named, found.status, (), small(found), found.curves)
            return Outcome(*named, "missing")

        def at(settings: Mapping[str, Mapping[str, Any]]) -> Results:
            """Return the results at the given settings of each cell."""
            runs = [outcome(run, settings) for run in suite.planned()]
            differ = varying([run.label for run in runs], [run.settings for run in runs])
            own = [key for key in differ if key != "nodes"]
            return cls(suite, records, choices, runs, own)

        others = [at(settings) for settings in runners_up(suite, choices)]
        return replace(at(step_sizes(choices)), runners_up=others, outdated=outdated)

    @property
    def reported(self) -> list[Outcome]:
        """The runs whose step size is known; runners-up only from cells with a known step size."""
        return [run for run in self.runs if not run.untuned]

    def view(self, item: Item, names: Iterable[str] = ()) -> Results:
        """Return the results that an item shows. names: the item's metrics and axes, which decide
        whether runs get simulated costs or the measured time."""
        runs = [run for run in self.runs if item.shows(run.label, run.settings)]
        if {TO_TARGET.get(name, name) for name in names} & set(COSTS):
            runs = [self.on_network(run, item.network) for run in runs]
        if MEASURED_TIME in names:
            runs = [_with_time(run) for run in runs]
        return replace(self, runs=runs)

    def network(self, own: Mapping[str, Any]) -> dict[str, Any]:
        """Return the settings of the suite's network, overridden by those of an item."""
        return {**self.suite.spec.network, **own}

    def axis_label(self, name: str, own: Mapping[str, Any]) -> str:
        """Return the label of an axis of curves. own: as in `network`, for the unit of time."""
        if name == "time" and is_in_seconds(self.network(own)):
            return "simulated time, in seconds"
        return AXIS_LABELS[name]

    def on_network(self, run: Outcome, own: Mapping[str, Any]) -> Outcome:
        """Return a run with its simulated costs at each evaluation, if it finished. own: settings
        that override the suite's network. Runs with the same messages share a simulation."""
        if run.status != "finished":
            return run
        network, compute = self.network(own), 0.0
        if "compute" in network and not network.get("stragglers") and not run.spec.away:
            # all nodes compute in every round, so gradients add the same time to each round
            compute = network["compute"] * run.spec.resolve().algorithm.local_steps
            network["compute"] = 0.0
        at, key = [round(t) for t in run.curves["rounds"]], (run.messages, canonical(network))
        if key not in self._simulated:
            costs = simulate(run.spec, Network.model_validate(network), at, run.parameters)
            self._simulated[key] = ([*map(float, costs.time)], [*map(int, costs.busiest_bytes)])
        times, busiest = self._simulated[key]
        later = [time + compute * t for time, t in zip(times, at, strict=True)]
        added = dict(zip(COSTS, (later, busiest), strict=True))
        return replace(run, curves={**run.curves, **added})

    def name(self, label: str, spec: RunSpec) -> str:
        """Name a cell by what distinguishes it: `D-SGD, n = 8, ζ² = 1`."""
        settings = settings_of(spec)
        own = [key for key in self.distinct_settings if settings.get(key) is not None]
        return ", ".join([label, f"n = {spec.nodes}", *(equation(k, settings[k]) for k in own)])


def _with_time(run: Outcome) -> Outcome:
    """Return a run with its measured time at each evaluation, if it is known."""
    if ROUND_TIME not in run.final:
        return run
    seconds = [1e-6 * run.final[ROUND_TIME] * t for t in run.curves["rounds"]]
    return replace(run, curves={**run.curves, MEASURED_TIME: seconds})


def small(record: Record) -> Record:
    """Return a record without its large parts: curves, and the histogram of labels."""
    problem = {k: v for k, v in record.problem.items() if k != "label_histogram"}
    return record.model_copy(update={"curves": {}, "problem": problem})


def grouped(items: Iterable[T], key: Callable[[T], K]) -> dict[K, list[T]]:
    """Return lists of the items by their key, in the order in which the keys appear."""
    found: dict[K, list[T]] = {}
    for item in items:
        found.setdefault(key(item), []).append(item)
    return found


def mixed_origins(results: Results) -> list[str]:
    """Warn of cells whose seeds differ in one of the `ORIGINS`."""
    found: dict[str, list[str]] = {}
    recorded = [run for run in results.runs if run.origin]
    for first, *others in grouped(recorded, lambda run: run.cell).values():
        for i, what in enumerate(ORIGINS):
            if any(run.origin[i] != first.origin[i] for run in others):
                found.setdefault(what, []).append(results.name(first.label, first.spec))
    return [
        f"Careful: seeds of different {what} in one cell: {first_few(names)}."
        for what, names in found.items()
    ]


OUTDATED = "outdated"
"""The column by which tables of data mark results that a later correction affects."""

TUNED_ON_TEST = "tuned_on_test_set"
"""The column by which they mark results whose settings were chosen on the test set."""

RUNS_FILE = "runs.csv"
"""A line for each reported run, so that a diff shows which of them changed, and by how much."""


def run_table(results: Results) -> pd.DataFrame:
    """Return a row for each reported run, by run id: its method, the settings in which runs differ,
    its status, and the final value of each axis and metric, NaN unless it finished."""
    table = settings_table(results.runs)
    table["lr"] = [run.value("lr") for run in results.runs]
    table["status"] = [run.status for run in results.runs]
    finals = pd.DataFrame([run.final for run in results.runs], table.index)
    # curves of a foreign record must not replace settings
    table = table.join(finals[[name for name in finals if name not in table]])
    if results.outdated:
        faults = results.outdated.faults
        table[OUTDATED] = ["; ".join(faults.get(run.spec.id, ())) for run in results.runs]
    if methods := results.suite.tuned_on_test_set:
        table[TUNED_ON_TEST] = [run.label in methods for run in results.runs]
    return table


def settings_table(runs: Sequence[AnyRun]) -> pd.DataFrame:
    """Return a row for each run: its method, the usual settings, and other settings that differ."""
    others = varying([run.label for run in runs], [run.settings for run in runs])
    usual = ("algorithm", "topology", "nodes", "active", "lr", "seed")
    keys = [key for key in others if key not in usual and key.removesuffix(".name") not in usual]
    rows: list[dict[str, Scalar | None]] = [
        {"method": run.label, **{key: value_of(run.settings, key) for key in (*usual, *keys)}}
        for run in runs
    ]
    columns = None if rows else ["method", *usual]
    return pd.DataFrame(rows, pd.Index([run.spec.id for run in runs], name="id"), columns)


def csv_of(results: Results) -> bytes:
    """Return the content of `RUNS_FILE`, without common settings and times."""
    runs = run_table(results).drop(columns=ROUND_TIME, errors="ignore")
    settings = runs.loc[:, :"status"].columns.drop(["method", "status"])
    equal = [name for name in settings if runs[name].nunique(dropna=False) < 2]
    runs = runs.drop(columns=equal).reset_index()
    return frame_to_csv(runs[[*runs.columns[1:], "id"]], float_format=".6g")
