"""Callbacks that send curves to TensorBoard, MLflow and Weights & Biases."""

from __future__ import annotations

import importlib
import json
import os
import posixpath
import re
import struct
import time
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from teleport_bench.core.errors import UserError
from teleport_bench.execution.progress import importing_extra
from teleport_bench.record import Record
from teleport_bench.spec.run import RunSpec, flatten

FLUSH_SECONDS = 5.0
"""How long the metrics of a run are collected before they are sent to MLflow in one request."""

# the limits of MLflow
MAX_METRICS = 1000  # in one request
MAX_PARAMETERS = 100  # in one request
MAX_NAME = 240  # characters of a name, with room for a number after it
MAX_VALUE = 6000  # characters of a parameter's value


def name_of(spec: RunSpec) -> str:
    """Name a run for files and dashboards, as in `dsgd-ring-n32-k32-lr0.1-s0-<id>`."""
    text = (
        f"{spec.algorithm['name']}-{spec.topology['name']}-n{spec.nodes}-k{spec.n_active}"
        f"-lr{spec.lr:g}-s{spec.seed}"
    )
    return f"{re.sub(r'[^A-Za-z0-9._+-]', '_', text)}-{spec.id}"


class TensorBoard:
    """A callback that writes the curves as TensorBoard event files, one folder for each run.

    `tensorboard --logdir FOLDER` shows them while the runs advance. A file is only open while an
    evaluation is written, so that a fleet may have any number of runs.

    Args:
        folder: The folder in which the folders of the runs are created.

    Raises:
        UserError: If the package tensorboardX is missing.

    Example:
        >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
        >>> record = tb.run(spec, callbacks=[tb.TensorBoard("logs")])  # doctest: +SKIP
    """

    def __init__(self, folder: str | Path = "tensorboard") -> None:
        with importing_extra("tensorboard"):
            self._protocol = importlib.import_module("tensorboardX.proto.event_pb2")
            self._checksum = importlib.import_module("tensorboardX.record_writer").masked_crc32c
        self._folder = Path(folder)
        self._files: dict[str, Path] = {}

    def on_point(self, spec: RunSpec, point: Mapping[str, float]) -> None:
        """Write one evaluation to the run's event file, with the round as its step.

        Args:
            spec: The settings of the run.
            point: The value of each axis, such as "rounds", and of each metric.

        Example:
            >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
            >>> logger = tb.TensorBoard("logs")  # doctest: +SKIP
            >>> logger.on_point(spec, {"rounds": 0, "consensus": 0.0})  # doctest: +SKIP
        """
        now = time.time()
        if spec.id not in self._files:
            name = f"events.out.tfevents.{int(now)}.{uuid.uuid4().hex[:8]}"
            path = self._files[spec.id] = self._folder / name_of(spec) / name
            path.parent.mkdir(parents=True, exist_ok=True)
            self._append(path, self._protocol.Event(wall_time=now, file_version="brain.Event:2"))
        event = self._protocol.Event(wall_time=now, step=int(point["rounds"]))
        for tag, value in _with_valid_names(_values(point), _tensorboard_tag).items():
            event.summary.value.add(tag=tag, simple_value=value)
        self._append(self._files[spec.id], event)

    def _append(self, path: Path, event: Any) -> None:
        """Append an event as a TFRecord. The writers of tensorboardX would keep the file open."""
        content = event.SerializeToString()
        parts = struct.pack("<Q", len(content)), content
        with path.open("ab") as file:
            file.write(b"".join(part + struct.pack("<I", self._checksum(part)) for part in parts))

    def on_record(self, record: Record) -> None:
        """Finish the event file of a run that has ended.

        Args:
            record: The record of the run. It is ignored if the run has logged no evaluation.

        Example:
            >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
            >>> logger = tb.TensorBoard("logs")  # doctest: +SKIP
            >>> logger.on_point(spec, {"rounds": 0, "consensus": 0.0})  # doctest: +SKIP
            >>> logger.on_record(tb.run(spec))  # doctest: +SKIP
        """
        self._files.pop(record.id, None)


@dataclass
class _MLflowRun:
    """A run that is being logged to MLflow."""

    id: str
    """Its id in MLflow."""
    unsent: list[Any] = field(default_factory=list)
    """The metrics that wait for the next request."""
    next_request: float = 0.0
    """When that is due, by `time.monotonic`."""


class MLflow:
    """A callback that logs each run to MLflow, with its settings as parameters.

    Parameters have the keys of a suite, such as `algorithm` and `problem.dim`. Metrics are sent
    every few seconds, and at the end of a run. Characters that MLflow refuses in names are
    replaced: `recall@5` becomes `recall_at_5`.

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
        with importing_extra("mlflow"):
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
        self._entities = importlib.import_module("mlflow.entities")
        self._runs: dict[str, _MLflowRun] = {}

    def on_point(self, spec: RunSpec, point: Mapping[str, float]) -> None:
        """Log the metrics of one evaluation. A run's first one creates its MLflow run.

        Args:
            spec: The settings of the run.
            point: The value of each axis, such as "rounds", and of each metric.

        Example:
            >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
            >>> logger = tb.MLflow("rings", "sqlite:///mlflow.db")  # doctest: +SKIP
            >>> logger.on_point(spec, {"rounds": 0, "consensus": 0.0})  # doctest: +SKIP
        """
        if spec.id not in self._runs:
            self._runs[spec.id] = self._create_run(spec)
        run = self._runs[spec.id]
        milliseconds = int(1000 * time.time())
        for name, value in _with_valid_names(_values(point), _mlflow_name).items():
            run.unsent.append(
                self._entities.Metric(name, value, milliseconds, int(point["rounds"]))
            )
        if time.monotonic() >= run.next_request:
            self._send(run)

    def _create_run(self, spec: RunSpec) -> _MLflowRun:
        """Create a run in MLflow, with a parameter for each setting and option."""
        run_id = self._client.create_run(self._experiment, run_name=name_of(spec)).info.run_id
        settings = {
            key.removesuffix(".name"): json.dumps(value) if isinstance(value, list) else str(value)
            for key, value in flatten(spec.settings()).items()
        }
        parameters = [
            self._entities.Param(key, text[:MAX_VALUE])
            for key, text in _with_valid_names(settings, _mlflow_name).items()
        ]
        for first in range(0, len(parameters), MAX_PARAMETERS):
            self._client.log_batch(run_id, params=parameters[first : first + MAX_PARAMETERS])
        return _MLflowRun(run_id)

    def _send(self, run: _MLflowRun) -> None:
        for first in range(0, len(run.unsent), MAX_METRICS):
            self._client.log_batch(run.id, run.unsent[first : first + MAX_METRICS])
        run.unsent.clear()
        run.next_request = time.monotonic() + FLUSH_SECONDS

    def on_record(self, record: Record) -> None:
        """Send the last metrics, and end the MLflow run with the record's status as a tag.

        Args:
            record: The record of the run. It is ignored if the run has logged no evaluation.

        Example:
            >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
            >>> logger = tb.MLflow("rings", "sqlite:///mlflow.db")  # doctest: +SKIP
            >>> logger.on_point(spec, {"rounds": 0, "consensus": 0.0})  # doctest: +SKIP
            >>> logger.on_record(tb.run(spec))  # doctest: +SKIP
        """
        if run := self._runs.pop(record.id, None):
            status = {"finished": "FINISHED", "interrupted": "KILLED"}.get(record.status, "FAILED")
            self._send(run)
            self._client.set_tag(run.id, "status", record.status)
            self._client.set_terminated(run.id, status)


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
        with importing_extra("wandb"):
            self._package = importlib.import_module("wandb")
        self._options = {"project": project, "reinit": "create_new", **options}
        self._runs: dict[str, Any] = {}

    def on_point(self, spec: RunSpec, point: Mapping[str, float]) -> None:
        """Log the metrics of one evaluation. A run's first one creates its run in W&B.

        Args:
            spec: The settings of the run.
            point: The value of each axis, such as "rounds", and of each metric.

        Example:
            >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
            >>> logger = tb.WandB(mode="offline")  # doctest: +SKIP
            >>> logger.on_point(spec, {"rounds": 0, "consensus": 0.0})  # doctest: +SKIP
        """
        if spec.id not in self._runs:
            self._runs[spec.id] = self._package.init(
                name=name_of(spec), config=spec.settings(), **self._options
            )
        self._runs[spec.id].log(_values(point), step=int(point["rounds"]))

    def on_record(self, record: Record) -> None:
        """Finish the run in W&B, and store the record's status in its summary.

        Args:
            record: The record of the run. It is ignored if the run has logged no evaluation.

        Example:
            >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
            >>> logger = tb.WandB(mode="offline")  # doctest: +SKIP
            >>> logger.on_point(spec, {"rounds": 0, "consensus": 0.0})  # doctest: +SKIP
            >>> logger.on_record(tb.run(spec))  # doctest: +SKIP
        """
        if run := self._runs.pop(record.id, None):
            run.summary["status"] = record.status
            run.finish(exit_code=int(record.status == "failed"))


def _tensorboard_tag(name: str) -> str:
    return re.sub(r"[^-/\w.]", "_", name).lstrip("/")


def _mlflow_name(name: str) -> str:
    """Return a name that MLflow accepts, which may also use it as the path of a file."""
    refused = r"[^-/\w. ]" if os.name == "nt" else r"[^-/\w. :]"
    name = re.sub(refused, "_", name.replace("@", "_at_"))[:MAX_NAME]
    is_plain_path = posixpath.normpath(name) == name and not name.startswith(("/", "."))
    return name if is_plain_path else re.sub(r"[/.]", "_", name)


def _with_valid_names[T](values: Mapping[str, T], make_valid: Callable[[str], str]) -> dict[str, T]:
    """Rename the keys that a tool refuses. A new name that is taken gets a number."""
    renamed: dict[str, T] = {}
    for name, value in values.items():
        valid = candidate = make_valid(name)
        number = 1
        while candidate != name and (candidate in values or candidate in renamed):
            number += 1
            candidate = f"{valid}_{number}"
        renamed[candidate] = value
    return renamed


def _values(point: Mapping[str, float]) -> dict[str, float]:
    """Return the metrics of an evaluation without "rounds", which loggers take as the step."""
    return {name: value for name, value in point.items() if name != "rounds"}
