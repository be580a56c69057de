"""Memory and cores are bounded by the tightest limit of a process: group, job or affinity."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from systems import needs_posix

from teleport_bench.core import machine

Files = dict[str, str]

V2 = "31 23 0:27 {root} /sys/fs/cgroup rw shared:9 - cgroup2 cgroup2 rw,nsdelegate\n"
V1 = "".join(
    f"3{i} 23 0:2{i} {{root}} /sys/fs/cgroup/{name} rw - cgroup cgroup rw,{name}\n"
    for i, name in enumerate(("memory", "cpu,cpuacct"))
)
STAT = "anon 1\nactive_file 10000\ninactive_file 5000\n"


def set_available(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=size))


@pytest.fixture
def files(monkeypatch: pytest.MonkeyPatch) -> Files:
    """The only files that exist, on a machine of 16 cores without other limits."""
    files: Files = {}
    set_available(monkeypatch, 700 * 1024)

    def read(path: Path) -> str:
        try:
            return files[path.as_posix()]
        except KeyError:
            raise FileNotFoundError(path) from None

    monkeypatch.setattr(Path, "read_text", read)
    for name in ("_cgroup_folders", "_cpu_quotas"):  # forget the real ones
        monkeypatch.setattr(machine, name, getattr(machine, name).__wrapped__)
    monkeypatch.setattr(os, "process_cpu_count", lambda: 16)
    for name in [name for name in os.environ if name.startswith("SLURM_")]:
        monkeypatch.delenv(name)
    return files


def version_2(files: Files, folder: str, memory: str, cpu: str) -> None:
    place = f"/sys/fs/cgroup{folder}"
    files[f"{place}/memory.max"], files[f"{place}/cpu.max"] = f"{memory}\n", f"{cpu} 100000\n"
    files[f"{place}/memory.current"], files[f"{place}/memory.stat"] = "100000\n", STAT


def version_1(files: Files, folder: str, memory: str, cpu: str) -> None:
    memory = memory.replace("max", str(2**63 - 4096))
    place = f"/sys/fs/cgroup/memory{folder}/memory"
    files[f"{place}.limit_in_bytes"], files[f"{place}.usage_in_bytes"] = memory, "100000\n"
    files[f"{place}.stat"] = "active_file 7\ntotal_active_file 10000\ntotal_inactive_file 5000\n"
    place = f"/sys/fs/cgroup/cpu,cpuacct{folder}/cpu"
    files[f"{place}.cfs_quota_us"] = cpu.replace("max", "-1")
    files[f"{place}.cfs_period_us"] = "100000\n"


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("tight", ["", "/slurm", "/slurm/job_1", "/slurm/job_1/step"])
def test_the_tightest_limit_of_all_control_groups_counts(
    files: Files, version: int, tight: str
) -> None:
    path = "/slurm/job_1/step"
    files["/proc/self/cgroup"] = f"0::{path}\n" if version == 2 else f"4:memory:{path}\n"
    files["/proc/self/cgroup"] += "" if version == 2 else f"3:cpu,cpuacct:{path}\n0::/other\n"
    files["/proc/self/mountinfo"] = (V2 if version == 2 else V1).format(root="/")
    write = version_2 if version == 2 else version_1
    for group in ("", "/slurm", "/slurm/job_1", "/slurm/job_1/step", "/other"):
        limits = ("500000", "250000") if group == tight else ("max", "max")
        write(files, group, *(("9", "1") if group == "/other" else limits))
    assert machine.free_memory() == 500_000 - 100_000 + 15_000
    assert machine.cores() == 3


@pytest.mark.parametrize(
    ("root", "path"), [("/docker/1", "/docker/1"), ("/../..", "/"), ("/", "/")]
)
@pytest.mark.parametrize("version", [1, 2])
def test_a_container_sees_its_own_group_as_the_outermost(
    files: Files, version: int, root: str, path: str
) -> None:
    files["/proc/self/cgroup"] = f"0::{path}\n9:cpuacct,cpu:{path}\n8:memory:{path}\n"
    files["/proc/self/mountinfo"] = (V2 if version == 2 else V1).format(root=root)
    (version_2 if version == 2 else version_1)(files, "", "400000", "50000")
    assert machine.free_memory() == 315_000
    assert machine.cores() == 1


@needs_posix
@pytest.mark.usefixtures("files")
def test_a_slurm_job_has_the_requested_memory_and_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    set_available(monkeypatch, 99_000_000 * 1024)
    resident = 4 * 2**20
    used = SimpleNamespace(vms=3 * resident, rss=resident)
    monkeypatch.setattr(psutil.Process, "memory_info", lambda _: used)
    assert machine.free_memory() == 99_000_000 * 1024
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", "6")
    assert machine.cores() == 6
    monkeypatch.setenv("SLURM_MEM_PER_CPU", "100")
    assert machine.free_memory() == 600 * 2**20 - resident
    monkeypatch.setenv("SLURM_MEM_PER_NODE", "1024")
    monkeypatch.setenv("SLURM_CPUS_PER_TASK", "2")
    assert machine.free_memory() == 2**30 - resident
    assert machine.cores() == 2


@pytest.mark.usefixtures("files")
def test_without_proc_the_memory_of_the_machine_is_the_limit() -> None:
    """As on macOS and Windows."""
    assert machine.free_memory() == 700 * 1024
    assert machine.cores() == 16


def test_no_more_is_free_than_the_machine_has() -> None:
    assert 0 < machine.free_memory() < psutil.virtual_memory().total
