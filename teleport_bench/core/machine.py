"""Limits on the memory and processor cores of this process: containers, Slurm jobs and process
limits allow less than the machine has."""

from __future__ import annotations

import contextlib
import functools
import math
import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

import psutil


def free_memory() -> int:
    """Return the bytes that this process can still allocate under the tightest of its limits, or
    2**63 if none is known."""
    return max(0, min(_memory_limits(), default=2**63))


def cores() -> int:
    """Return the number of cores that this process may use under the tightest of its limits."""
    return max(1, min(_core_limits()))


def _memory_limits() -> Iterator[int]:
    """Yield the bytes that each known limit leaves."""
    with contextlib.suppress(OSError):
        yield psutil.virtual_memory().available
    for group in _groups("memory"):
        for limit, used, prefix in (
            ("memory.max", "memory.current", ""),
            ("memory.high", "memory.current", ""),  # above it, a process is slowed down
            ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
        ):
            with contextlib.suppress(OSError, KeyError, ValueError):  # "max" means no limit
                left = int((group / limit).read_text()) - int((group / used).read_text())
                cached = _table(group / "memory.stat")  # cached files can be dropped
                yield left + cached[f"{prefix}active_file"] + cached[f"{prefix}inactive_file"]
    with contextlib.suppress(OSError, ImportError, psutil.Error):
        import resource  # POSIX only: elsewhere a process has no such limit

        used_memory = psutil.Process().memory_info()
        most = resource.getrlimit(resource.RLIMIT_AS)[0]
        if most != resource.RLIM_INFINITY:
            yield most - used_memory.vms
        # Slurm counts in MiB; a job that requests 0 has all memory of its node
        slurm = _slurm("MEM_PER_NODE") or _slurm("MEM_PER_CPU") * _slurm("CPUS_ON_NODE")
        if slurm:
            yield slurm * 2**20 - used_memory.rss


def _core_limits() -> Iterator[int]:
    """Yield the number of cores that each known limit allows."""
    affinity = getattr(os, "sched_getaffinity", None)
    yield len(affinity(0)) if affinity else os.cpu_count() or 1
    yield from _quotas()
    processors = _slurm("CPUS_PER_TASK") or _slurm("CPUS_ON_NODE")
    if processors:
        yield processors


@functools.cache
def _quotas() -> list[int]:
    """Return the cores of the process's control groups; shares of a core are rounded up."""
    found = []
    for group in _groups("cpu"):
        for files in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):
            with contextlib.suppress(OSError, ValueError):  # "max" and -1 mean no limit
                numbers = " ".join((group / file).read_text() for file in files)
                quota, period = map(int, numbers.split())
                found += [math.ceil(quota / period)] if quota > 0 else []
    return found


@functools.cache
def _groups(controller: str) -> list[Path]:
    """Return the folders of this process's control group and of all groups around it, for version 1
    of control groups, version 2, or both. controller: "memory" or "cpu"."""
    found = []
    with contextlib.suppress(OSError, ValueError):
        paths = dict[str, str]()
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, names, path = line.split(":", 2)
            paths |= dict.fromkeys(names.split(","), path)
        for line in Path("/proc/self/mountinfo").read_text().splitlines():
            place, _, system = line.partition(" - ")
            kind, _, options = system.split()[:3]
            name = {"cgroup": controller, "cgroup2": ""}.get(kind)
            if name not in paths or (name and name not in options.split(",")):
                continue
            root, mount = place.split()[3:5]
            group = PurePosixPath(paths[name])
            inside = group.relative_to(root) if group.is_relative_to(root) else PurePosixPath()
            found += [Path(mount) / part for part in (inside, *inside.parents)]
    return found


def _slurm(name: str) -> int:
    """Return a number that Slurm sets for this job, or 0."""
    value = os.environ.get(f"SLURM_{name}", "")
    return int(value) if value.isdecimal() else 0


def _table(path: Path) -> dict[str, int]:
    """Read lines of a name and a number."""
    lines = (line.replace(":", " ").split() for line in path.read_text().splitlines())
    return {line[0]: int(line[1]) for line in lines}
