"""Follow runs: a bar on a terminal, lines in a log, and callbacks, as for TensorBoard or MLflow."""

from __future__ import annotations

import importlib
import re
import sys
import time
import warnings
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from threading import Timer
from typing import Any, Protocol

from tqdm import tqdm

from teleport_bench.core.errors import UserError
from teleport_bench.core.metrics import METRICS
from teleport_bench.core.shell import install_extra
from teleport_bench.engine.fleet import Tick
from teleport_bench.record import Record
from teleport_bench.spec.run import RunSpec

LOG_SECONDS = 10.0  # between two lines of a log; later a twentieth of the time so far

SURE_SECONDS, SURE_SHARE = 3.0, 0.02
"""Least time and share of the work after which the remaining time is shown."""

BAR = "{desc} {percentage:3.0f}%|{bar}| {elapsed}{postfix}"
"""The bar fills the rest of the line, up to 80 columns."""

METHODS = ("on_point", "on_record")  # the methods of a callback


class Callback(Protocol):
    """Base class of callbacks, which `run`, `run_fleet` and `run_suite` call in their own
    process."""

    def on_point(self, spec: RunSpec, point: Mapping[str, float]) -> None:
        """Take an evaluation of a run: the value of each axis, such as "rounds", and metric.

        The points of a run come in order. All points are repeated if a run starts over for lack of
        memory, or continues in another process.
        """

    def on_record(self, record: Record) -> None:
        """Take the record of a run that has ended, or was interrupted."""


class Meter(AbstractContextManager["Meter"]):
    """Shows the progress of runs, and passes their curves and records on to callbacks.

    It counts row rounds: one row in one round, a unit of work that takes about constant time. A
    callback that raises an error is removed with a warning, and the runs continue.
    """

    def __init__(self, *, show: bool = True, callbacks: Iterable[Callback] = ()) -> None:
        self._show, self.callbacks = show, list(callbacks)
        for callback in self.callbacks:
            if not all(callable(getattr(callback, name, None)) for name in METHODS):
                raise UserError(f"a callback needs {' and '.join(METHODS)}, got {callback!r:.200}")
        self._notebook = type(sys.stderr).__module__.startswith("ipykernel")
        self._terminal = not self._notebook and sys.stderr.isatty()
        self._bar: tqdm[None] | None = None
        self._done = self._total = 0
        self._first: tuple[float, int] | None = None
        """Time and work at the end of the first step, which takes longer than others."""
        self._began = self._last = time.monotonic()
        self._phase, self._fleets, self._fleet = "", 0, 0
        self._runs = self._metric = ""
        self._rounds = 0
        self._later = Timer(0, print)
        self.executed = 0  # number of runs started so far

    def stage(self, text: str) -> None:
        """Show the present task while no runs advance; a log only shows long ones."""
        self._later.cancel()
        if not self._show or self._notebook:
            return
        if self._bar is not None:
            self._bar.set_description_str(text)
        elif self._terminal:
            print(f"\r\033[K{text} ...", end="", file=sys.stderr, flush=True)
        else:
            self._later = Timer(LOG_SECONDS, print, [text], {"file": sys.stderr})
            self._later.daemon = True
            self._later.start()

    def start(self, specs: Sequence[RunSpec]) -> None:
        """Add these runs to the total."""
        self._total = self._done + sum(s.n_active * s.rounds for s in specs)
        if self._bar is not None:
            self._bar.total = self._total
        elif specs and self._show and self._notebook:
            with warnings.catch_warnings(action="ignore"):  # tqdm warns if ipywidgets are missing
                from tqdm.auto import tqdm as notebook_tqdm

                self._bar = notebook_tqdm(total=self._total, bar_format=BAR)
        elif specs and self._show and self._terminal:
            self._bar = tqdm(total=self._total, dynamic_ncols=True, bar_format=BAR)

    def phase(self, name: str, fleets: int) -> None:
        """Show the purpose of the next fleets."""
        self._phase, self._fleets, self._fleet = name, fleets, 0

    def note(self, text: str) -> None:
        """Print a line above the bar, or before there is one."""
        if self._bar is not None:
            self._bar.write(text, file=sys.stderr)
        elif self._show:
            print(text, file=sys.stderr)

    def fleet(self, specs: Sequence[RunSpec]) -> None:
        """Name the runs that advance together from now on."""
        self._rounds, self._metric = specs[0].rounds, ""
        self.executed += len(specs)
        self._fleet += 1
        self._runs = f"{specs[0].algorithm['name']} ×{len(specs)}"
        if self._phase:
            of = f" of {self._fleets}" if self._fleet <= self._fleets else ""
            self._runs = f"{self._phase} {self._fleet}{of}"
        if self._bar is not None:
            self._bar.set_description_str(self._runs, refresh=False)

    def tick(self, tick: Tick) -> None:
        """Count a step of the round loop, and pass its points on to callbacks."""
        if tick.metric is not None and tick.value is not None:
            known = METRICS.get(tick.metric)
            name = known.label.partition(",")[0] if known else tick.metric
            value = known.format.format(tick.value) if known else f"{tick.value:.3g}"
            self._metric = f", {name} {value}"
        # on a terminal there would be no room for the bar
        rounds = "" if self._bar is not None else f", round {tick.round}/{self._rounds}"
        self.moved(tick.updates, f"{rounds}{self._metric}")
        if self.callbacks and tick.evaluation:
            for spec, point in tick.evaluation.points():
                self._call("on_point", spec, point)

    def record(self, record: Record) -> None:
        """Pass the record of a run that has ended on to callbacks."""
        self._call("on_record", record)

    def _call(self, method: str, *arguments: object) -> None:
        for callback in self.callbacks.copy():
            try:
                getattr(callback, method)(*arguments)
            except Exception as error:
                self.callbacks.remove(callback)
                name = type(callback).__name__
                message = f"{name}.{method} raised {type(error).__name__}: {error}"
                warnings.warn(
                    f"{message}; the runs continue without it", RuntimeWarning, stacklevel=2
                )

    def ended(self, specs: Sequence[RunSpec], ran: Container[str], moved: int = 0) -> None:
        """Count runs that advanced together elsewhere, and ended there. ran: the ids of those that
        were executed. moved: number of their row rounds that are already counted."""
        if specs := [spec for spec in specs if spec.id in ran]:
            self.fleet(specs)
            self.tick(Tick(sum(s.n_active * s.rounds for s in specs) - moved, specs[0].rounds))

    def close(self, *_: object) -> None:
        """End the bar, or remove the name of a stage from the terminal."""
        self._later.cancel()
        if self._bar is not None:
            self._bar.close()
        elif self._show and self._terminal:
            print("\r\033[K", end="", file=sys.stderr, flush=True)

    __exit__ = close

    def moved(self, updates: int, text: str = "") -> None:
        """Count row rounds, and show them with a text about the runs that made them."""
        self._later.cancel()
        self._done += updates
        now = time.monotonic()
        if self._first is None:
            self._first = now, self._done
        if self._bar is not None:
            self._bar.set_postfix_str(f"{self._left(now)}{text}".removeprefix(", "), refresh=False)
            self._bar.update(updates)
        elif self._show and now - self._last >= max(LOG_SECONDS, (now - self._began) / 20):
            self._last = now
            share = self._done / max(self._total, self._done, 1)
            print(f"{share:4.0%}{self._left(now)}: {self._runs}{text}", file=sys.stderr)

    def _left(self, now: float) -> str:
        """Return `, 1:32 left`, or an empty text before it is known."""
        began, before = self._first or (now, 0)
        done = self._done - before
        if now - began < SURE_SECONDS or done < SURE_SHARE * self._total:
            return ""
        seconds = (now - began) * max(0, self._total - self._done) / done
        return f", {tqdm.format_interval(seconds)} left"


def name_of(spec: RunSpec) -> str:
    """Return the name of a run for files: `dsgd-ring-n32-k32-lr0.1-s0-<id>`, readable, and unique
    by the id."""
    text = (
        f"{spec.algorithm['name']}-{spec.topology['name']}-n{spec.nodes}-k{spec.n_active}"
        f"-lr{spec.lr:g}-s{spec.seed}"
    )
    return f"{re.sub(r'[^A-Za-z0-9._+-]', '_', text)}-{spec.id}"


class TensorBoard:
    """Writes event files, a folder for each run: `tensorboard --logdir FOLDER` shows them live.

    Needs the package tensorboardX; see `Callback` for how it is used.
    """

    def __init__(self, folder: str | Path = "tensorboard") -> None:
        with needs("tensorboard"):
            self._package = importlib.import_module("tensorboardX")
        self._folder = Path(folder)
        self._writers: dict[str, Any] = {}

    def on_point(self, spec: RunSpec, point: Mapping[str, float]) -> None:
        if spec.id not in self._writers:
            path = str(self._folder / name_of(spec))
            self._writers[spec.id] = self._package.SummaryWriter(path, flush_secs=5)
        for name, value in _values(point).items():
            self._writers[spec.id].add_scalar(name, value, int(point["rounds"]))

    def on_record(self, record: Record) -> None:
        if writer := self._writers.pop(record.id, None):
            writer.close()


class MLflow:
    """Writes an MLflow run for each run, with its settings as parameters.

    experiment: the name of the experiment. uri: a server, a database or a folder, as in
    `mlflow.set_tracking_uri`; None for MLflow's default. Needs the package mlflow or mlflow-skinny.
    MLflow 3 only accepts a folder if MLFLOW_ALLOW_FILE_STORE=true is set.
    """

    def __init__(self, experiment: str = "teleport-bench", uri: str | None = None) -> None:
        with needs("mlflow"):
            self._client = importlib.import_module("mlflow").MlflowClient(uri)
        found = self._client.get_experiment_by_name(experiment)
        if found and found.lifecycle_stage == "deleted":  # it would accept no runs
            raise UserError(
                f"the MLflow experiment '{experiment}' was deleted: restore it with `mlflow "
                f"experiments restore -x {found.experiment_id}`, or choose another name"
            )
        self._experiment = (
            found.experiment_id if found else self._client.create_experiment(experiment)
        )
        self._runs: dict[str, str] = {}

    def on_point(self, spec: RunSpec, point: Mapping[str, float]) -> None:
        if spec.id not in self._runs:
            run = self._client.create_run(self._experiment, run_name=name_of(spec))
            self._runs[spec.id] = run.info.run_id
            for key, value in spec.settings().items():
                self._client.log_param(run.info.run_id, key, value)
        for name, value in _values(point).items():
            self._client.log_metric(self._runs[spec.id], name, value, step=int(point["rounds"]))

    def on_record(self, record: Record) -> None:
        if run := self._runs.pop(record.id, None):
            ended = {"finished": "FINISHED", "interrupted": "KILLED"}.get(record.status, "FAILED")
            self._client.set_tag(run, "status", record.status)
            self._client.set_terminated(run, ended)


class WandB:
    """Writes a Weights & Biases run for each run, with its settings as its configuration.

    options: arguments of `wandb.init`, such as `mode="offline"`. Needs the package wandb.
    """

    def __init__(self, project: str = "teleport-bench", **options: Any) -> None:
        with needs("wandb"):
            self._package = importlib.import_module("wandb")
        self._options = {"project": project, "reinit": "create_new", **options}
        self._runs: dict[str, Any] = {}

    def on_point(self, spec: RunSpec, point: Mapping[str, float]) -> None:
        if spec.id not in self._runs:
            self._runs[spec.id] = self._package.init(
                name=name_of(spec), config=spec.settings(), **self._options
            )
        self._runs[spec.id].log(_values(point), step=int(point["rounds"]))

    def on_record(self, record: Record) -> None:
        if run := self._runs.pop(record.id, None):
            run.summary["status"] = record.status
            run.finish(exit_code=int(record.status == "failed"))


def _values(point: Mapping[str, float]) -> dict[str, float]:
    """The point without its round, which is the step."""
    return {name: value for name, value in point.items() if name != "rounds"}


@contextmanager
def needs(extra: str) -> Iterator[None]:
    """Turn the error of a missing package into one with the extra that installs it."""
    try:
        yield
    except ImportError as error:
        raise UserError(f"a package is missing ({error}): {install_extra(extra)}") from error
