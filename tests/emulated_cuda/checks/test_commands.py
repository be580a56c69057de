"""The command line uses the device by default, also with plugins and in several processes."""

from __future__ import annotations

import contextlib
import re
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from emulated_cuda.process import ROOT
from teleport_bench import Suite
from teleport_bench.execution.executors import dask_cluster
from teleport_bench.execution.progress import Meter
from teleport_bench.execution.work_units import Setup, units
from teleport_bench.record import Record, Store

pytestmark = pytest.mark.gpu

PAGE = (ROOT / "docs/reference/extending.md").read_text()
RUNS = re.findall(r"^teleport-bench (run .*)$", PAGE, re.MULTILINE)


def finished_on_the_device(folder: Path) -> dict[str, Record]:
    records = Store(folder).read()
    outcomes = {(record.status, record.made.environment["device"]) for record in records.values()}
    assert outcomes == {("finished", torch.cuda.get_device_name())}
    return records


@pytest.mark.usefixtures("undrawn")
@pytest.mark.parametrize("command", RUNS)
def test_the_plugins_of_the_docs(
    command: str, bench: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copy(ROOT / "examples" / "my_problem.py", tmp_path)
    for block, name in re.findall(r"```\w+\n(# (\w+\.(?:py|toml))\n.*?)```", PAGE, re.DOTALL):
        (tmp_path / name).write_text(block)
    done = bench(*shlex.split(command), "--set", "rounds=4")
    assert done.code == 0, done.err
    finished_on_the_device(tmp_path / "results" / Path(command.split()[1]).stem)


def test_a_process_for_each_device_gives_the_records_of_one_process(
    bench: Callable[..., Any], write: Callable[..., Path], texts: dict[str, str], tmp_path: Path
) -> None:
    suite, curves = write(texts["tiny"]), []
    for executor in ("local", "processes"):
        done = bench("run", suite, "--out", tmp_path / executor, "--executor", executor)
        assert done.code == 0, done.err
        records = finished_on_the_device(tmp_path / executor / "tiny")
        curves.append({run: record.curves for run, record in records.items()})
    assert "2 processes" in done.out + done.err
    assert curves[0] == curves[1]


@pytest.mark.slow
def test_each_local_worker_of_dask_has_its_own_device(monkeypatch, write, texts, tmp_path):
    def report_devices():
        from distributed import get_worker

        from teleport_bench.execution.executors import dask_cluster

        def perform(unit, folder, perform=dask_cluster.perform_here):
            (folder / f"{get_worker().name} on {unit.setup.device}").touch()
            return perform(unit, folder)

        dask_cluster.perform_here = perform

    monkeypatch.setattr(dask_cluster, "cores", lambda: 3)
    suite = Suite.load(str(write(texts["tiny"])), ["grid.eval_every=[1, 2, 3]"])
    fleets = units(suite, "reported", Setup(device="cuda"))
    with contextlib.closing(dask_cluster.DaskExecutor(Meter(show=False))) as executor:
        executor._client.run(report_devices)
        executor.map(fleets, tmp_path, lambda *_: None)
    assert {path.name for path in tmp_path.glob("* on *")} == {"0 on cuda:0", "1 on cuda:1"}
    finished_on_the_device(tmp_path)
