"""All executors, also combined and after kills, make the records of a single process bit for bit,
and its tables byte for byte."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import pytest
import torch
from local_ray import home_for_ray, needs_ray
from systems import KILLED, needs_posix
from test_faults import Sweep, before_fleet, die

from teleport_bench import UserError
from teleport_bench.execution.executors import processes
from teleport_bench.execution.executors.choice import ExecutorChoice
from teleport_bench.execution.executors.processes import ProcessesExecutor
from teleport_bench.execution.progress import Meter
from teleport_bench.execution.shards import Shard, assign
from teleport_bench.execution.work_units import Setup, units
from teleport_bench.record import Store
from teleport_bench.suite.suite import Suite

ALONE = "alone = true\n"
"""One unit per run, so that there are several units to divide."""


@pytest.fixture(scope="module")
def suite(tmp_path_factory: pytest.TempPathFactory, texts: dict[str, str]) -> Path:
    path = tmp_path_factory.mktemp("suite") / "shared.toml"
    few = (
        texts["tuned"].replace("[4, 6]", "[4]").replace("[1, 2]", "[1]").replace("0.1, 1e6", "1e6")
    )
    path.write_text(ALONE + few)
    return path


def results(folder: Path) -> dict[str, Any]:
    """Return the results that settings decide, of every run and every table."""
    found: dict[str, Any] = {record.id: record.result() for record in Store(folder).every()}
    label = f"tab:{folder.name}:".encode()  # of a LaTeX float, which names its suite
    tables = (folder / "tables").iterdir()
    return found | {path.name: path.read_bytes().replace(label, b"") for path in tables}


@pytest.fixture(scope="module")
def serial(tmp_path_factory: pytest.TempPathFactory, suite: Path, bench: Any) -> dict[str, Any]:
    """The results of one process."""
    out = tmp_path_factory.mktemp("serial")
    done = bench("run", suite, "--out", out, "--device", "cpu", "--compile", "off")
    assert done.code == 0, done.err
    return results(out / "shared")


@pytest.fixture
def go(suite: Path, tmp_path: Path, bench: Any) -> Callable[..., Any]:
    """Run a command with its results in tmp_path/out: `go("run", "--shard", "1/2")`."""

    def go(command: str, *options: object) -> Any:
        given = (suite, "--out", tmp_path / "out", "--device", "cpu", "--compile", "off")
        return bench(command, *given, *options)

    return go


def test_the_longest_units_are_assigned_first(suite: Path) -> None:
    found = units(Suite.load(str(suite)), "tuning", Setup())
    shards = assign(found, 3)
    assert assign(found[::-1], 3) == shards
    loads = [sum(unit.cost for unit in found if shards[unit.id] == i) for i in (1, 2, 3)]
    assert max(loads) <= 4 / 3 * sum(loads) / 3


@pytest.mark.parametrize("text", ["3", "0/2", "3/2", "1/0", "a/b", "-1/2"])
def test_a_shard_is_one_of_several_parts(text: str) -> None:
    with pytest.raises(UserError, match="such as 1/3"):
        Shard.parse(text)


def test_shards_make_the_results_of_one_process(go, bench, tmp_path, serial) -> None:
    folder = tmp_path / "out" / "shared"
    first = go("run", "--shard", "1/2")
    assert first.code == 3
    assert "since shard 2/2 (4 fleets) has not finished" in first.err
    assert bench("status", folder).out.startswith(
        "tuning   4 runs done, 0 running, 0 failed, 4 left\n"
        "reported 0 runs done, 0 running, 0 failed, 4 left (once tuning has finished)"
    )
    assert go("run", "--shard", "2/2").code == 0
    assert bench("merge", folder).code == 3  # the first one's reported runs
    assert go("run", "--shard", "1/2").code == 0
    assert "made 0 runs" in go("run", "--shard", "1/2").err
    assert bench("merge", folder).code == bench("status", folder).code == 0
    assert results(folder) == serial
    assert not (folder / "checkpoints").exists()


def test_other_shards_make_the_remaining_runs_of_a_killed_one(go, suite, tmp_path, serial) -> None:
    killed = Sweep(tmp_path, suite, "--compile", "off", "--shard", "2/3")
    assert killed.run(before_fleet, 2, die) == KILLED
    assert len([*killed.folder.glob("runs/*.jsonl")]) == 1
    assert [go("run", "--shard", f"{i}/3").code for i in (1, 3, 2)] == [3, 3, 0]
    assert go("run").code == 0  # what is left of the others
    assert results(killed.folder) == serial


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--slurm-option", "partition=long"], "--slurm-option has no effect without Slurm"),
        (["--executor", "slurm", "--shard", "1/2"], "remove --shard"),
        (["--shard", "1/2", "--watch"], "teleport-bench status"),
    ],
)
def test_options_without_an_effect_are_refused(go, options, message) -> None:
    done = go("run", *options)
    assert done.code == 2
    assert message in done.err


def test_an_address_without_a_scheduler_is_refused(go, silent_port) -> None:
    pytest.importorskip("distributed")
    address = f"dask:tcp://127.0.0.1:{silent_port}"
    with pytest.importorskip("dask").config.set({"distributed.comm.timeouts.connect": "0.2s"}):
        done = go("run", "--executor", address)
    assert done.code == 2
    assert f"--executor {address} finds no scheduler" in done.err


def test_folders_of_several_machines_are_merged(go, bench, tmp_path, serial) -> None:
    """Without a shared folder, each machine makes its tuning runs, receives the others', and
    continues."""
    out = tmp_path / "out"
    for index in (1, 2):
        assert go("tune", "--shard", f"{index}/2").code == 0
        (out / "shared").rename(out / f"machine{index}")
    assert bench("merge", out / "shared", out / "machine1", out / "machine2").code == 3
    for index in (1, 2):
        assert go("run", "--shard", f"{index}/2").code == 0
    assert bench("merge", out / "shared", out / "machine1").code == 0
    assert results(out / "shared") == serial
    with Store(out / "machine1") as store:
        store.prepare()
        records = store.pack()
        record = next(iter(records.values()))
        curves = record.curves | {"objective_gap": [0.5] * len(record.curves["rounds"])}
        records[record.id] = record.model_copy(update={"curves": curves})
        store.write(records)
    refused = bench("merge", out / "shared", out / "machine1")
    assert refused.code == 2
    assert f"different results of 1 runs ({record.id})" in refused.err


@needs_posix
def test_a_process_that_is_killed_is_replaced(go, tmp_path, serial, monkeypatch) -> None:
    hear, heard = ProcessesExecutor._receive, []

    def kill_first(self: ProcessesExecutor, worker: Any, *others: Any) -> None:
        hear(self, worker, *others)
        heard.append(worker)
        if len(heard) in (3, 8):
            worker.process.kill()

    monkeypatch.setattr(ProcessesExecutor, "_receive", kill_first)
    done = go("run", "--executor", "processes:2")
    assert done.code == 0, done.err
    assert done.err.count("ended by SIGKILL; another one continues with its runs") == 2
    assert results(tmp_path / "out" / "shared") == serial


def test_each_process_has_its_own_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 3)
    monkeypatch.delenv(processes.VISIBLE, raising=False)
    assert processes._assign_gpus("cuda", None) == ["0", "1", "2"]
    monkeypatch.setenv(processes.VISIBLE, "4,GPU-7f")  # as Slurm says which are the job's
    assert processes._assign_gpus("cuda", None) == ["4", "GPU-7f"]
    assert processes._assign_gpus("cuda:1", None) == ["GPU-7f"]
    with pytest.raises(UserError, match="3 processes need a GPU each, but there are 2"):
        processes._assign_gpus("cuda", 3)


def test_dask_makes_the_results_of_one_process(go, tmp_path, serial) -> None:
    distributed = pytest.importorskip("distributed")
    here = {"protocol": "tcp", "host": "127.0.0.1", "dashboard_address": "127.0.0.1:0"}
    with distributed.LocalCluster(n_workers=1, processes=False, **here) as cluster:
        done = go("run", "--executor", f"dask:{cluster.scheduler_address}")
    assert "computing on the CPU (GPUs need --device cuda)" in done.err
    assert done.code == 0, done.err
    assert results(tmp_path / "out" / "shared") == serial


def test_the_loss_of_a_dask_scheduler_is_explained(suite, tmp_path) -> None:
    dask = pytest.importorskip("dask")
    pytest.importorskip("distributed")
    file = tmp_path / "scheduler.json"
    command = "distributed.cli.dask_scheduler --host 127.0.0.1 --port 0 --no-dashboard"
    with subprocess.Popen(
        [sys.executable, "-m", *command.split(), "--scheduler-file", file],
        stderr=subprocess.DEVNULL,
    ) as scheduler:
        while not file.is_file():
            assert scheduler.poll() is None
            time.sleep(0.1)
        time.sleep(0.5)
        address = json.loads(file.read_text())["address"]
        unit = units(Suite.load(str(suite)), "tuning", Setup())[0]
        with (
            dask.config.set({"distributed.comm.timeouts.connect": "2s"}),
            contextlib.closing(
                ExecutorChoice("dask", address).build(Meter(show=False))
            ) as executor,
        ):
            threading.Timer(1.0, scheduler.kill).start()
            with pytest.raises(
                UserError, match=f"scheduler of Dask at {address} has stopped"
            ) as told:
                executor.map([unit], tmp_path, lambda *_: None)  # for which there is no worker
    assert len(str(told.value).splitlines()) == 1


PAGE = (Path(__file__).parents[2] / "docs/reference/execution.md").read_text("utf-8")
CODES = {
    "Machines that share a folder": [3, 0, 0, 0],
    "Machines that share nothing": [0, 0, 3, 0],
}
"""The exit codes of the commands on the page, by section; Dask and Ray have their own tests."""


@pytest.mark.parametrize("section", CODES)
@needs_posix
def test_the_commands_of_the_page_on_clusters_work(
    section, bench, suite, tmp_path, serial, monkeypatch
) -> None:
    (tmp_path / "demo.toml").write_bytes(suite.read_bytes())
    monkeypatch.chdir(tmp_path)
    text = PAGE.partition(f"\n### {section}\n")[2].partition("\n##")[0]
    codes = []
    for line in re.findall(r"^teleport-bench (.*)$", text, re.MULTILINE):
        words = ["demo.toml" if word == "demo" else word for word in shlex.split(line, True)]
        options = [] if words[0] == "merge" else ["--device", "cpu", "--compile", "off"]
        codes.append(bench(*words, *options).code)
    assert codes == CODES[section]
    assert bench("status", "results/demo").code == 0
    assert results(tmp_path / "results" / "demo") == serial


def test_a_local_cluster_of_dask_admits_no_other_client() -> None:
    distributed = pytest.importorskip("distributed")
    with contextlib.closing(ExecutorChoice("dask").build(Meter(show=False))) as executor:
        address = executor._client.scheduler.address
        assert address.startswith("tls://127.0.0.1:")
        with pytest.raises(OSError, match="certificate does not match"):
            distributed.Client(address, security=distributed.Security.temporary(), timeout=1)
        with pytest.raises(OSError, match=r"Timed out|closed"):
            distributed.Client(address.replace("tls", "tcp"), timeout=1)


@pytest.fixture
def own_ray(tmp_path):
    with mock.patch.dict(os.environ, HOME=home_for_ray(tmp_path)):
        yield


@needs_ray
@pytest.mark.usefixtures("own_ray")
def test_a_local_cluster_of_ray_is_private() -> None:
    with contextlib.closing(ExecutorChoice("ray").build(Meter(show=False))) as executor:
        address = executor._ray.get_runtime_context().gcs_address
        sockets = [s for p in psutil.Process().children(True) for s in p.net_connections()]
        hosts = {s.laddr.ip for s in sockets if s.status == psutil.CONN_LISTEN}
        assert {host.removeprefix("::ffff:") for host in hosts} == {"127.0.0.1"}
        client = [sys.executable, "-c", f"import ray; ray.init({address!r})"]
        wrong = os.environ | {"RAY_AUTH_TOKEN": "another"}
        done = subprocess.run(client, env=wrong, capture_output=True, text=True, check=False)
        assert "AuthenticationError" in done.stderr


@needs_ray
@pytest.mark.usefixtures("own_ray")
def test_ray_makes_the_results_of_one_process(go, tmp_path, serial) -> None:
    done = go("run", "--executor", "ray")
    assert done.code == 0, done.err
    assert results(tmp_path / "out" / "shared") == serial


@mock.patch.dict(os.environ)
def test_ray_says_that_it_has_no_gpu(suite, tmp_path, monkeypatch, capsys) -> None:
    ray = mock.Mock(**{"cluster_resources.return_value": {"CPU": 2.0}})
    ray.wait.side_effect = TimeoutError
    monkeypatch.setitem(sys.modules, "ray", ray)
    fleets = units(Suite.load(str(suite)), "tuning", Setup(device="cuda"))
    with pytest.raises(UserError, match="no GPU on this machine"):
        ExecutorChoice("ray").build(Meter(show=True)).map(fleets, tmp_path, print)
    with pytest.raises(TimeoutError):
        ExecutorChoice("ray", "auto").build(Meter(show=True)).map(fleets, tmp_path, print)
    assert "waiting for a node with a GPU" in capsys.readouterr().err


@needs_ray
@pytest.mark.usefixtures("own_ray")
def test_mistakes_found_by_a_worker_of_ray_are_explained(suite, tmp_path) -> None:
    unit = units(Suite.load(str(suite)), "tuning", Setup(plugins=("nowhere.py",)))[0]
    with (
        contextlib.closing(ExecutorChoice("ray").build(Meter(show=False))) as executor,
        pytest.raises(UserError) as told,
    ):
        executor.map([unit], tmp_path, lambda *_: None)
    assert len(str(told.value).splitlines()) == 1


SBATCH = """#!/bin/sh
for script; do :; done
echo "$@" >> submitted
n=$(sed -n 's/^#SBATCH --array=1-//p' "$script")
for i in $(seq "${n:-1}"); do SLURM_ARRAY_TASK_ID=$i sh "$script"; done
wc -l < submitted
"""
"""Executes a script at once, once for each task of its array."""


@needs_posix
def test_slurm_gets_a_chain_of_shards(go, bench, tmp_path, serial, monkeypatch) -> None:
    for name, text in (("sbatch", SBATCH), ("python", '#!/bin/sh\necho "$@" >> made\n')):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    monkeypatch.chdir(tmp_path)
    with monkeypatch.context() as patch:
        patch.setenv("PATH", "")
        assert "sbatch is missing" in go("run", "--executor", "slurm:2").err
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    done = go("run", "--executor", "slurm:2", "--slurm-option", "partition=long")
    assert done.code == 0, done.err
    folder = tmp_path / "out" / "shared"
    assert f"teleport-bench status {folder}" in done.out
    assert "\n#SBATCH --partition=long\n" in (folder / "slurm" / "tuning.sh").read_text()
    assert [line.split()[1:-1] for line in Path("submitted").read_text().splitlines()] == [
        [],
        ["--dependency=afterany:1"],
        ["--dependency=afterany:2"],
    ]
    commands = [line.split()[2:] for line in Path("made").read_text().splitlines()]
    assert [words[0] for words in commands] == ["tune", "tune", "run", "run", "merge"]
    for words in commands:
        here = [] if words[0] == "merge" else ["--executor", "local"]  # not in further processes
        assert bench(*words, *here).code == 0
    assert results(folder) == serial
