"""A plugin of pytest that writes a JSON line for each test, and runs no test twice.

    pytest -p ledger --ledger FILE --step NAME ..    # with this folder on PYTHONPATH

A test is skipped if the file has a line about it from this step, also if it failed, or only began
since its process crashed. With --again, tests that have not passed run once more.
"""

from __future__ import annotations

import functools
import json
import platform
import sys
import warnings
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest

BEGUN, PASSED = "begun", ("passed", "skipped")


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("ledger")
    group.addoption("--ledger", type=Path, help="file of JSON lines")
    group.addoption("--step", default="", help="name of the step that these tests belong to")
    group.addoption("--part", default="0/1", help="I/N: every N-th test from the I-th on")
    group.addoption("--again", action="store_true", help="repeat tests that have not passed")


def read(path: Path) -> list[dict[str, Any]]:
    """Return the lines of a file, except one that a killed process did not finish."""
    found = []
    for line in path.read_text().splitlines() if path.exists() else []:
        try:
            found.append(json.loads(line))
        except ValueError:
            continue
    return found


def write(path: Path, **line: Any) -> None:
    """Append a line in one write, since several processes may write."""
    with path.open("a") as file:
        file.write(json.dumps(line) + "\n")


def outcomes(path: Path, step: str) -> dict[str, str]:
    """Return the last outcome of each test of a step."""
    mine = [line for line in read(path) if line.get("step") == step and "test" in line]
    return {line["test"]: line["outcome"] for line in mine}


def machine(*, cuda: bool = True) -> dict[str, Any]:
    """Return the versions, the device and its backend. cuda: whether a CUDA device was used."""
    import torch  # imported here, as it takes seconds

    from teleport_kernels import backends

    cuda &= torch.cuda.is_available()
    with warnings.catch_warnings(action="ignore"):  # the facts below have the cause of a fallback
        backend = backends.choose(torch.device("cuda" if cuda else "cpu"))
    return (_triton() if cuda else _cpp()) | {
        "backend": backend,
        "torch": torch.__version__,
        "threads": torch.get_num_threads(),
        "vectors": torch.backends.cpu.get_cpu_capability(),
        "gpu": torch.cuda.get_device_name() if cuda else None,
        "cuda": torch.version.cuda if cuda else None,
        "capability": torch.cuda.get_device_capability() if cuda else None,
    }


def describe_backend(machine: dict[str, Any]) -> list[str]:
    """Return lines that name the device and the backend of a `machine`, after any fallback."""
    lines = [f"teleport_kernels: backend {machine['backend']} on {machine['gpu'] or 'the CPU'}"]
    if fault := machine.get("triton_fault") or machine.get("cpp_fault"):
        lines.insert(0, f"WARNING: plain torch runs in place of our kernels, since {fault}.")
    return lines


@functools.cache
def _triton() -> dict[str, str | None]:
    """Return Triton's version, and why it cannot be used on the current device, if it cannot."""
    import torch

    from teleport_kernels.backends.trial import triton_fault

    fault = triton_fault(torch.device("cuda"))
    return {
        "triton": getattr(sys.modules.get("triton"), "__version__", None),
        "triton_fault": fault,
    }


def _cpp() -> dict[str, str | None]:
    """Return why the kernels' C++ cannot be used, if it cannot."""
    from teleport_kernels import build

    try:
        build.MIX.load()
    except OSError as error:
        return {"cpp_fault": f"the C++ is missing ({' '.join(str(error).split())})"}
    return {}


def copied(size: int) -> float:
    """Measure a copy of so many bytes on the CUDA device, in GB/s read and written."""
    import torch

    from teleport_kernels.roofline import copier, seconds

    device = torch.device("cuda")
    to, source = (torch.ones(size, dtype=torch.uint8, device=device) for _ in range(2))
    return 2 * size / min(seconds(copier(source, to), device, 5) for _ in range(5)) / 1e9


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    part, parts = map(int, config.option.part.split("/"))
    known = outcomes(config.option.ledger, config.option.step)
    if config.option.again:
        known = {test: outcome for test, outcome in known.items() if outcome in PASSED}
    items[:] = [item for item in items[part::parts] if item.nodeid not in known]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    write(item.config.option.ledger, step=item.config.option.step, test=item.nodeid, outcome=BEGUN)
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: Any) -> Iterator[None]:
    report: Any = yield
    if report.when == "call" or (report.when == "setup" and not report.passed):
        line = {"test": item.nodeid, "outcome": report.outcome, "seconds": round(call.duration, 3)}
        if report.failed:
            line["error"] = str(call.excinfo.value)[:500]
        if facts := getattr(item.funcargs.get("benchmark"), "extra_info", None):  # type: ignore[attr-defined]
            line["extra_info"] = facts
        write(item.config.option.ledger, step=item.config.option.step, **line)
        if (
            report.failed and "CUDA error" in line["error"]
        ):  # later tests of this process would fail, too
            pytest.exit("the device is lost to this process", returncode=3)
    return report


if __name__ == "__main__":
    versions = {name: version(name) for name in ("triton", "numpy")}
    versions |= {"machine": platform.machine(), "python_version": platform.python_version()}
    file, scale = sys.argv[1:]
    rate = round(copied(2**30 if scale == "full" else 2**20), 1)
    write(Path(file), machine=versions | machine(), scale=scale, copy_gb_per_s=rate)
