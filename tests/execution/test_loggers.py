"""Curves arrive in the files and programs that other tools read."""

from __future__ import annotations

import math
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import psutil
import pytest

import teleport_bench as tb
from teleport_bench import RunSpec
from teleport_bench.execution import loggers


@pytest.fixture
def specs() -> list[RunSpec]:
    common = {"algorithm": "dsgd", "nodes": 4, "problem": "quadratic", "rounds": 6}
    return [RunSpec(lr=lr, **common) for lr in (0.1, 0.2)]


def events(path: Path) -> Iterator[Any]:
    """Return the events of a file; each has its length, a checksum, the event and another
    checksum."""
    from tensorboardX.proto.event_pb2 import Event
    from tensorboardX.record_writer import masked_crc32c

    content = path.read_bytes()
    while content:
        (size,) = struct.unpack("<Q", content[:8])
        for part, at in ((content[:8], 8), (content[12 : 12 + size], 12 + size)):
            assert struct.unpack_from("<I", content, at) == (masked_crc32c(part),)
        yield Event.FromString(content[12 : 12 + size])
        content = content[16 + size :]


def test_tensorboard_has_a_folder_for_each_run(tmp_path: Path, specs: list[RunSpec]) -> None:
    pytest.importorskip("tensorboardX", reason="the extra tensorboard is not installed")
    records = tb.run_fleet(specs, callbacks=[tb.TensorBoard(tmp_path)])
    assert len(list(tmp_path.iterdir())) == 2
    for record in records:
        (file,) = tmp_path.glob(f"dsgd-ring-n4-*-{record.id}/events.out.tfevents.*")
        found: dict[str, list[tuple[int, float]]] = {}
        for event in events(file):
            for value in event.summary.value:
                found.setdefault(value.tag, []).append((event.step, value.simple_value))
        assert set(found) == set(record.curves) - {"rounds"}
        for name, points in found.items():
            assert [step for step, _ in points] == record.curves["rounds"]
            assert [y for _, y in points] == pytest.approx(record.curves[name])


def test_tensorboard_keeps_no_file_open(tmp_path: Path, specs: list[RunSpec]) -> None:
    pytest.importorskip("tensorboardX", reason="the extra tensorboard is not installed")
    logger = tb.TensorBoard(tmp_path)
    for spec in specs:
        logger.on_point(spec, {"rounds": 0, "recall@5": 1.0, "recall_5": 2.0})
    assert not [file for file in psutil.Process().open_files() if "tfevents" in file.path]
    *_, event = events(next(tmp_path.glob("*/events*")))  # which can be read during the run
    values = {value.tag: value.simple_value for value in event.summary.value}
    assert values == {"recall_5_2": 1.0, "recall_5": 2.0}


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> mock.Mock:
    """A stand-in for MLflow's client, since the package is large."""
    client = mock.Mock()
    entities = SimpleNamespace(Metric=lambda *fields: fields, Param=lambda *fields: fields)
    monkeypatch.setitem(sys.modules, "mlflow", SimpleNamespace(MlflowClient=lambda _: client))
    monkeypatch.setitem(sys.modules, "mlflow.entities", entities)
    return client


def test_mlflow_gets_few_requests_and_plain_settings(
    client: mock.Mock, monkeypatch: pytest.MonkeyPatch, specs: list[RunSpec]
) -> None:
    monkeypatch.setattr(loggers, "FLUSH_SECONDS", math.inf)
    record = tb.run(specs[0].varied(rounds=200, eval_every=1), "cpu", callbacks=[tb.MLflow()])
    settings, first, *rest = client.log_batch.call_args_list
    assert dict(settings.kwargs["params"]).items() >= {
        ("algorithm", "dsgd"),
        ("problem", "quadratic"),
        ("problem.dim", str(record.spec["problem"]["dim"])),
    }
    n_curves = len(record.curves) - 1
    sizes = [len(call.args[1]) for call in (first, *rest)]
    assert sizes == [n_curves, 1000, 200 * n_curves - 1000]


def test_mlflow_gets_the_metrics_of_a_long_run_while_it_lasts(
    client: mock.Mock, monkeypatch: pytest.MonkeyPatch, specs: list[RunSpec]
) -> None:
    monkeypatch.setattr(loggers, "FLUSH_SECONDS", 0.0)
    logger = tb.MLflow()
    for step in range(3):
        logger.on_point(specs[0], {"rounds": step, "recall@5": 0.5})
        ((name, value, _, logged_step),) = client.log_batch.call_args.args[1]
        assert (name, value, logged_step) == ("recall_at_5", 0.5, step)


def test_mlflow_takes_any_name_and_value(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    mlflow = pytest.importorskip("mlflow", reason="the extra mlflow is not installed")
    uri = (tmp_path / "mlruns").as_uri()
    ring = {"name": "graph", "edges": [[i, (i + 1) % 900] for i in range(900)]}  # a long value
    spec = RunSpec(algorithm="dsgd", nodes=900, topology=ring, problem="quadratic", lr=1, rounds=1)
    names = ["recall@5", "recall_at_5", "F1 (%)", "F1 [%]", "../up", "a//b/", "x" * 300, "‖x̄‖²"]
    logger = tb.MLflow("mine", uri)
    logger.on_point(spec, {"rounds": 0} | {name: float(i) for i, name in enumerate(names)})
    client = mlflow.MlflowClient(uri)
    experiment = client.get_experiment_by_name("mine").experiment_id
    (run,) = client.search_runs([experiment], "params.topology = 'graph'")
    assert sorted(run.data.metrics.values()) == list(range(len(names)))
    assert run.data.metrics["recall_at_5"] == 1


def test_mlflow_has_runs_with_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, specs: list[RunSpec]
) -> None:
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    mlflow = pytest.importorskip("mlflow", reason="the extra mlflow is not installed")
    uri = (tmp_path / "mlruns").as_uri()
    for _ in range(2):  # the experiment is there the second time
        (record,) = tb.run_fleet(specs[:1], callbacks=[tb.MLflow("mine", uri)])
    client = mlflow.MlflowClient(uri)
    experiment = client.get_experiment_by_name("mine").experiment_id
    runs = client.search_runs([experiment])
    ended = [(run.info.status, run.data.tags["status"]) for run in runs]
    assert ended == [("FINISHED", "finished")] * 2
    assert runs[0].data.params["lr"] == "0.1"
    history = client.get_metric_history(runs[0].info.run_id, "objective_gap")
    assert [point.step for point in history] == record.curves["rounds"]
    assert [point.value for point in history] == record.curves["objective_gap"]


def test_a_deleted_mlflow_experiment_is_refused_before_the_runs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gone = SimpleNamespace(experiment_id="7", lifecycle_stage="deleted")
    client = SimpleNamespace(get_experiment_by_name=lambda _: gone)
    mlflow = SimpleNamespace(MlflowClient=lambda _: client)
    monkeypatch.setitem(__import__("sys").modules, "mlflow", mlflow)
    with pytest.raises(tb.UserError, match=r"'mine' was deleted: restore it with .* -x 7"):
        tb.MLflow("mine")


def test_wandb_has_runs_with_settings(
    monkeypatch: pytest.MonkeyPatch, specs: list[RunSpec]
) -> None:
    """With a stand-in for the package, which is large and needs an account."""
    made = []

    class Run(SimpleNamespace):
        def log(self, values: dict[str, float], step: int) -> None:
            self.logged.append((step, values["objective_gap"]))

        def finish(self, exit_code: int) -> None:
            self.code = exit_code

    def init(**options: Any) -> Run:
        made.append(Run(logged=[], summary={}, **options))
        return made[-1]

    monkeypatch.setitem(__import__("sys").modules, "wandb", SimpleNamespace(init=init))
    records = tb.run_fleet(specs, callbacks=[tb.WandB("mine", mode="offline")])
    assert [(run.project, run.mode, run.config["lr"], run.code) for run in made] == [
        ("mine", "offline", 0.1, 0),
        ("mine", "offline", 0.2, 0),
    ]
    for run, record in zip(made, records, strict=True):
        pairs = zip(record.curves["rounds"], record.curves["objective_gap"], strict=True)
        assert run.logged == list(pairs)


def test_the_error_for_a_missing_package_names_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(__import__("sys").modules, "wandb", None)
    with pytest.raises(tb.UserError, match=r'pip install "\.\[wandb\]" in the checkout'):
        tb.WandB()
