"""Finds how much memory and how many cores this process may use.

Containers, Slurm jobs and resource limits can allow less than the machine has.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

import psutil


def free_memory() -> int:
    """Return the bytes that this process can still allocate, or 2**63 if no limit is known."""
    return max(0, min(_memory_limits(), default=2**63))


def cores() -> int:
    """Return the number of cores that this process may use under the tightest of its limits."""
    return max(1, min(_core_limits()))


def _memory_limits() -> Iterator[int]:
    """Yield the free bytes under each limit: the machine's, cgroups', rlimit's and Slurm's."""
    with contextlib.suppress(OSError):
        yield psutil.virtual_memory().available
    for group in _cgroup_folders("memory"):
        for limit, used, prefix in (
            ("memory.max", "memory.current", ""),
            ("memory.high", "memory.current", ""),  # above it, a process is slowed down
            ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
        ):
            with contextlib.suppress(OSError, KeyError, ValueError):  # "max" means no limit
                unused = int((group / limit).read_text()) - int((group / used).read_text())
                cached = _read_counters(group / "memory.stat")  # cached files can be dropped
                yield unused + cached[f"{prefix}active_file"] + cached[f"{prefix}inactive_file"]
    with contextlib.suppress(OSError, ImportError, psutil.Error):
        import resource  # POSIX only: elsewhere a process has no such limit

        used_memory = psutil.Process().memory_info()
        address_space = resource.getrlimit(resource.RLIMIT_AS)[0]
        if address_space != resource.RLIM_INFINITY:
            yield address_space - used_memory.vms
        # Slurm counts in MiB; a job that requests 0 has all memory of its node
        slurm = _slurm("MEM_PER_NODE") or _slurm("MEM_PER_CPU") * _slurm("CPUS_ON_NODE")
        if slurm:
            yield slurm * 2**20 - used_memory.rss


def _core_limits() -> Iterator[int]:
    """Yield the number of cores that each known limit allows."""
    yield os.process_cpu_count() or 1
    yield from _cpu_quotas()
    processors = _slurm("CPUS_PER_TASK") or _slurm("CPUS_ON_NODE")
    if processors:
        yield processors


@functools.cache
def _cpu_quotas() -> list[int]:
    """Return the CPU quota of each of the process's cgroups, rounded up to whole cores."""
    quotas = []
    for group in _cgroup_folders("cpu"):
        for files in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):
            with contextlib.suppress(OSError, ValueError):  # "max" and -1 mean no limit
                numbers = " ".join((group / file).read_text() for file in files)
                quota, period = map(int, numbers.split())
                if quota > 0:
                    quotas.append(math.ceil(quota / period))
    return quotas


@functools.cache
def _cgroup_folders(controller: str) -> list[Path]:
    """Return the folders of this process's cgroup and its ancestors, in cgroups v1 and v2.

    `controller` is "memory" or "cpu".
    """
    folders = []
    with contextlib.suppress(OSError, ValueError):
        # The process's cgroup for each controller; cgroups v2 has one for all, under the name "".
        paths = dict[str, str]()
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, names, path = line.split(":", 2)
            paths |= dict.fromkeys(names.split(","), path)
        # Find where that hierarchy is mounted. In a container, the mount may show only a part of
        # it.
        for line in Path("/proc/self/mountinfo").read_text().splitlines():
            mount_fields, _, filesystem_fields = line.partition(" - ")
            kind, _, options = filesystem_fields.split()[:3]
            name = {"cgroup": controller, "cgroup2": ""}.get(kind)
            if name not in paths or (name and name not in options.split(",")):
                continue
            root, mount = mount_fields.split()[3:5]
            group = PurePosixPath(paths[name])
            relative = group.relative_to(root) if group.is_relative_to(root) else PurePosixPath()
            folders += [Path(mount) / part for part in (relative, *relative.parents)]
    return folders


def _slurm(name: str) -> int:
    """Return a number that Slurm sets for this job, or 0."""
    value = os.environ.get(f"SLURM_{name}", "")
    return int(value) if value.isdecimal() else 0


def _read_counters(path: Path) -> dict[str, int]:
    """Read a file whose lines each have a name and an integer."""
    lines = (line.replace(":", " ").split() for line in path.read_text().splitlines())
    return {line[0]: int(line[1]) for line in lines}
