"""Shows the progress of runs, and passes their curves to callbacks such as TensorBoard."""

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

LOG_SECONDS = 10.0
"""Least time between two lines of a log. It grows to a twentieth of the elapsed time."""

SURE_SECONDS = 3.0
"""Time before which the remaining time is too uncertain to be shown."""

SURE_SHARE = 0.02
"""Share of the work before which the remaining time is too uncertain to be shown."""

BAR = "{desc} {percentage:3.0f}%|{bar}| {elapsed}{postfix}"
"""The bar fills the rest of the line, up to 80 columns."""

METHODS = ("on_point", "on_record")
"""The methods that a callback must have."""


class Callback(Protocol):
    """Base class of the objects that follow runs, for instance to log their curves.

    Pass them as `callbacks` to `run`, `run_fleet` or `run_suite`, which call them in the caller's
    process. A callback that raises is removed with a warning, and the runs continue.

    Example:
        >>> class PrintStatus(tb.Callback):
        ...     def on_record(self, record):
        ...         print(record.status)
        >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
        >>> record = tb.run(spec, "cpu", callbacks=[PrintStatus()])
        finished
    """

    def on_point(self, spec: RunSpec, point: Mapping[str, float]) -> None:
        """Receive one evaluation of a run.

        The points of a run come in order. They are all repeated if the run starts over for lack of
        memory, or continues in another process.

        Args:
            spec: The settings of the run.
            point: The value of each axis, such as "rounds", and of each metric.

        Example:
            >>> class PrintRounds(tb.Callback):
            ...     def on_point(self, spec, point):
            ...         print(int(point["rounds"]))
            >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=4)
            >>> record = tb.run(spec.varied(eval_every=2), "cpu", callbacks=[PrintRounds()])
            0
            2
            4
        """

    def on_record(self, record: Record) -> None:
        """Receive the record of a run that has ended or was interrupted.

        Args:
            record: The record, whatever its status.

        Example:
            >>> class PrintStepSize(tb.Callback):
            ...     def on_record(self, record):
            ...         print(record.spec["lr"])
            >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
            >>> record = tb.run(spec, "cpu", callbacks=[PrintStepSize()])
            0.1
        """


class Meter(AbstractContextManager["Meter"]):
    """Shows the progress of runs, and passes their curves and records on to callbacks.

    A terminal or a notebook gets a bar, and a log gets a line from time to time. Work is counted in
    *row rounds*, one active node in one round, each of which takes about the same time. A callback
    that raises is removed with a warning, and the runs continue.

    Args:
        show: Whether to show the progress on stderr.
        callbacks: The objects that receive the evaluations and the records.

    Raises:
        UserError: If a callback lacks one of the methods of `Callback`.
    """

    def __init__(self, *, show: bool = True, callbacks: Iterable[Callback] = ()) -> None:
        self._show = show
        self.callbacks = list(callbacks)
        for callback in self.callbacks:
            if not all(callable(getattr(callback, name, None)) for name in METHODS):
                raise UserError(f"a callback needs {' and '.join(METHODS)}, got {callback!r:.200}")
        self._notebook = type(sys.stderr).__module__.startswith("ipykernel")
        self._terminal = not self._notebook and sys.stderr.isatty()
        self._bar: tqdm[None] | None = None
        self._work_done = 0
        self._work_total = 0
        self._first_step: tuple[float, int] | None = None
        """Time and work at the end of the first step, which takes longer than others."""
        self._began = time.monotonic()
        self._last_line = self._began
        self._phase = ""
        self._n_fleets = 0
        self._fleet_number = 0
        self._fleet_label = ""
        self._metric_text = ""
        self._rounds = 0
        self._stage_timer = Timer(0, print)
        """Prints the name of a stage into a log, unless the stage ends soon. This first one is
        never started."""
        self.executed = 0
        """Number of runs started so far."""

    def stage(self, text: str) -> None:
        """Show a task during which no runs advance, such as "reading data".

        A log only shows it if it takes longer than `LOG_SECONDS`.
        """
        self._stage_timer.cancel()
        if not self._show or self._notebook:
            return
        if self._bar is not None:
            self._bar.set_description_str(text)
        elif self._terminal:
            print(f"\r\033[K{text} ...", end="", file=sys.stderr, flush=True)
        else:
            self._stage_timer = Timer(LOG_SECONDS, print, [text], {"file": sys.stderr})
            self._stage_timer.daemon = True
            self._stage_timer.start()

    def start(self, specs: Sequence[RunSpec]) -> None:
        """Set the total work to the work so far plus that of these runs, and open the bar."""
        self._work_total = self._work_done + sum(s.n_active * s.rounds for s in specs)
        if self._bar is not None:
            self._bar.total = self._work_total
        elif specs and self._show and self._notebook:
            with warnings.catch_warnings(action="ignore"):  # tqdm warns if ipywidgets are missing
                from tqdm.auto import tqdm as notebook_tqdm

                self._bar = notebook_tqdm(total=self._work_total, bar_format=BAR)
        elif specs and self._show and self._terminal:
            self._bar = tqdm(total=self._work_total, dynamic_ncols=True, bar_format=BAR)

    def phase(self, name: str, fleets: int) -> None:
        """Begin a phase of a suite, in which fleets are labelled as in "tuning 2 of 5".

        Args:
            name: The name of the phase.
            fleets: The number of its fleets.
        """
        self._phase = name
        self._n_fleets = fleets
        self._fleet_number = 0

    def note(self, text: str) -> None:
        """Print a line above the bar, or before there is one."""
        if self._bar is not None:
            self._bar.write(text, file=sys.stderr)
        elif self._show:
            print(text, file=sys.stderr)

    def fleet(self, specs: Sequence[RunSpec]) -> None:
        """Label the progress from now on with the fleet of these runs."""
        self._rounds = specs[0].rounds
        self._metric_text = ""
        self.executed += len(specs)
        self._fleet_number += 1
        self._fleet_label = f"{specs[0].algorithm['name']} ×{len(specs)}"
        if self._phase:
            out_of = f" of {self._n_fleets}" if self._fleet_number <= self._n_fleets else ""
            self._fleet_label = f"{self._phase} {self._fleet_number}{out_of}"
        if self._bar is not None:
            self._bar.set_description_str(self._fleet_label, refresh=False)

    def tick(self, tick: Tick) -> None:
        """Count a step of the round loop, and pass its points on to callbacks."""
        if tick.metric is not None and tick.value is not None:
            metric = METRICS.get(tick.metric)
            name = metric.label.partition(",")[0] if metric else tick.metric
            value = metric.format.format(tick.value) if metric else f"{tick.value:.3g}"
            self._metric_text = f", {name} {value}"
        # on a terminal there would be no room for the bar
        rounds = "" if self._bar is not None else f", round {tick.round}/{self._rounds}"
        self.moved(tick.updates, f"{rounds}{self._metric_text}")
        if self.callbacks and tick.evaluation:
            for spec, point in tick.evaluation.points():
                self._call("on_point", spec, point)

    def record(self, record: Record) -> None:
        """Pass the record of a run that has ended on to callbacks."""
        self._call("on_record", record)

    def _call(self, method: str, *arguments: object) -> None:
        """Call a method of every callback, and remove those that raise."""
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
        """Count a fleet that another process has finished.

        Args:
            specs: The runs of the fleet.
            ran: The ids of those that were executed; the others already had records.
            moved: The row rounds of the fleet that have been counted already.
        """
        executed = [spec for spec in specs if spec.id in ran]
        if executed:
            self.fleet(executed)
            work = sum(spec.n_active * spec.rounds for spec in executed)
            self.tick(Tick(work - moved, executed[0].rounds))

    def close(self, *_: object) -> None:
        """End the bar, or remove the name of a stage from the terminal."""
        self._stage_timer.cancel()
        if self._bar is not None:
            self._bar.close()
        elif self._show and self._terminal:
            print("\r\033[K", end="", file=sys.stderr, flush=True)

    __exit__ = close

    def moved(self, updates: int, text: str = "") -> None:
        """Count work, and update the bar or the log.

        Args:
            updates: The row rounds since the last call; negative for work that was lost.
            text: What to show after the remaining time, such as ", loss 0.3".
        """
        self._stage_timer.cancel()
        self._work_done += updates
        now = time.monotonic()
        if self._first_step is None:
            self._first_step = now, self._work_done
        if self._bar is not None:
            self._bar.set_postfix_str(
                f"{self._time_left(now)}{text}".removeprefix(", "), refresh=False
            )
            self._bar.update(updates)
        elif self._show and now - self._last_line >= max(LOG_SECONDS, (now - self._began) / 20):
            self._last_line = now
            share = self._work_done / max(self._work_total, self._work_done, 1)
            print(f"{share:4.0%}{self._time_left(now)}: {self._fleet_label}{text}", file=sys.stderr)

    def _time_left(self, now: float) -> str:
        """Return a string such as ", 1:32 left", or "" while the estimate is too uncertain."""
        began, earlier_work = self._first_step or (now, 0)
        measured_work = self._work_done - earlier_work
        if now - began < SURE_SECONDS or measured_work < SURE_SHARE * self._work_total:
            return ""
        seconds = (now - began) * max(0, self._work_total - self._work_done) / measured_work
        return f", {tqdm.format_interval(seconds)} left"


def name_of(spec: RunSpec) -> str:
    """Name a run for files and dashboards, as in `dsgd-ring-n32-k32-lr0.1-s0-<id>`."""
    text = (
        f"{spec.algorithm['name']}-{spec.topology['name']}-n{spec.nodes}-k{spec.n_active}"
        f"-lr{spec.lr:g}-s{spec.seed}"
    )
    return f"{re.sub(r'[^A-Za-z0-9._+-]', '_', text)}-{spec.id}"


class TensorBoard:
    """A callback that writes the curves as TensorBoard event files, one folder for each run.

    `tensorboard --logdir FOLDER` shows them while the runs advance.

    Args:
        folder: The folder in which the folders of the runs are created.

    Raises:
        UserError: If the package tensorboardX is missing.

    Example:
        >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
        >>> record = tb.run(spec, callbacks=[tb.TensorBoard("logs")])  # doctest: +SKIP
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
    """A callback that logs each run to MLflow, with its settings as parameters.

    Args:
        experiment: The name of the experiment, which is created if it does not exist.
        uri: A server, a database or a folder, as in `mlflow.set_tracking_uri`; None for MLflow's
            default. MLflow 3 only accepts a folder if MLFLOW_ALLOW_FILE_STORE=true is set.

    Raises:
        UserError: If neither mlflow nor mlflow-skinny is installed, or the experiment was deleted.

    Example:
        >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
        >>> logger = tb.MLflow("rings", "sqlite:///mlflow.db")  # doctest: +SKIP
        >>> record = tb.run(spec, callbacks=[logger])  # doctest: +SKIP
    """

    def __init__(self, experiment: str = "teleport-bench", uri: str | None = None) -> None:
        with needs("mlflow"):
            self._client = importlib.import_module("mlflow").MlflowClient(uri)
        existing = self._client.get_experiment_by_name(experiment)
        if existing and existing.lifecycle_stage == "deleted":  # it would accept no runs
            raise UserError(
                f"the MLflow experiment '{experiment}' was deleted: restore it with `mlflow "
                f"experiments restore -x {existing.experiment_id}`, or choose another name"
            )
        self._experiment = (
            existing.experiment_id if existing else self._client.create_experiment(experiment)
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
            status = {"finished": "FINISHED", "interrupted": "KILLED"}.get(record.status, "FAILED")
            self._client.set_tag(run, "status", record.status)
            self._client.set_terminated(run, status)


class WandB:
    """A callback that logs each run to Weights & Biases, with its settings as its configuration.

    Args:
        project: The name of the project.
        **options: Further arguments of `wandb.init`, such as `mode="offline"`.

    Raises:
        UserError: If the package wandb is missing.

    Example:
        >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
        >>> record = tb.run(spec, callbacks=[tb.WandB(mode="offline")])  # doctest: +SKIP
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
    """Return a point without its "rounds", which loggers take as the step."""
    return {name: value for name, value in point.items() if name != "rounds"}


@contextmanager
def needs(extra: str) -> Iterator[None]:
    """Explain how to install an optional package whose import fails in this context.

    Args:
        extra: The extra of teleport-bench that installs the package.

    Yields:
        Nothing.

    Raises:
        UserError: In place of an ImportError.
    """
    try:
        yield
    except ImportError as error:
        raise UserError(f"a package is missing ({error}): {install_extra(extra)}") from error
