"""The commands `kernels` and `rounds`, which run the benchmarks of suites/bench and report them."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

import teleport_kernels
from teleport_bench.cli import INTERRUPTED, OK, SOME_FAILED, warn
from teleport_bench.cli.kernel_cases import CHOICES, chosen_cases
from teleport_bench.cli.report import show, update_overview, write
from teleport_bench.core.errors import UserError, counted
from teleport_bench.execution.device import pick_device
from teleport_bench.record.schema import digest_of
from teleport_bench.report import benchmarks, ownership
from teleport_bench.report.benchmarks import kernels as kernel_report
from teleport_bench.report.benchmarks import rounds as round_report
from teleport_bench.report.file_names import FAILURES, OF_EVERY_BENCHMARK, PAGE, parts_in
from teleport_bench.report.stored_reports import Report
from teleport_bench.suite.catalog import suites_folder

PARTIAL = "-partial"
"""Ends the folder's name if only some cases were timed, so that they replace no whole report."""
LEDGER = "ledger.jsonl"
"""The temporary file with the machine and the outcome of each case, which survives a crash."""


def kernels(options: argparse.Namespace) -> int:
    """Time the mixing kernels, and a copy and plain torch for comparison."""
    flags = [f"--{name}" for name in (*CHOICES, "rivals") if getattr(options, name)]
    if options.json and flags:
        raise UserError(f"--json measures nothing, so {flags[0]} has no effect: remove one of them")
    if options.json:
        return _report(kernel_report, options.json, options.out)
    cases = chosen_cases(options, pick_device(options.device))
    with tempfile.TemporaryDirectory() as folder:
        selection = []
        if cases:
            torch.save(cases, file := Path(folder, "cases.pt"))
            selection = [f"--cases={file}"]
        stages = {"Timing the kernels and eager torch": [*selection, "-m", "not compiles"]}
        if options.rivals == "all" or not (options.rivals or cases):
            # our kernels are timed again, since only times of the same turns can be compared
            title = "Timing them against torch.compile too, which takes longer"
            stages[title] = [*selection, "-m", "compiles or not rival"]
        return _measure(kernel_report, stages, options, is_partial=bool(cases))


def rounds(options: argparse.Namespace) -> int:
    """Time whole rounds, and plain loops over modules for comparison."""
    if options.json:
        return _report(round_report, options.json, options.out)
    pick_device(options.device)  # raises an error that describes the mistake
    return _measure(round_report, {"Timing whole rounds": []}, options)


def _measure(
    benchmark: ModuleType,
    stages: Mapping[str, Sequence[str]],
    options: argparse.Namespace,
    *,
    is_partial: bool = False,
) -> int:
    """Run pytest with the arguments of each stage, and report what has finished."""
    file = suites_folder() / "bench" / benchmark.SOURCE
    if not file.is_file():
        raise UserError(
            "this benchmark is only in a checkout of the project: run this command there, or "
            "pass a file that it wrote with --json"
        )
    _refuse_foreign(benchmark, options, is_partial=is_partial)
    code = OK
    content: dict[str, Any] = {"benchmarks": []}
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "benchmark.json")
        for title, selection in stages.items():
            print(f"{title}. Ctrl-C keeps what has finished.", flush=True)
            arguments = [*selection, "--device", options.device, "--scale", options.scale]
            arguments.append(f"--step={title}")
            code = _run_pytest(file, arguments, path) or code
            with contextlib.suppress(OSError, ValueError):  # if no case has finished
                content = _with_later_races(content, json.loads(path.read_bytes()))
            if code == INTERRUPTED or not content["benchmarks"]:
                break
        is_partial |= code == INTERRUPTED or not content["benchmarks"]
        failures = _failures(path.with_name(LEDGER), is_interrupted=code == INTERRUPTED)
        if failures or content["benchmarks"]:
            name = benchmarks.machine_name(content.get("machine_info") or failures[0]["machine"])
            _keep_failures(_place(benchmark, options.out, name + PARTIAL * is_partial), failures)
        if content["benchmarks"]:
            # pytest-benchmark's indentation would be half of what is committed
            path.write_bytes(json.dumps(content, indent=0).encode())
            _report(benchmark, [path], options.out, is_partial=is_partial)
    if code == INTERRUPTED:
        kept = (
            "these are the cases that had finished"
            if content["benchmarks"]
            else "no case had finished"
        )
        warn(f"stopped: {kept}. The same command starts from the beginning")
    return code


def _refuse_foreign(
    benchmark: ModuleType, options: argparse.Namespace, *, is_partial: bool
) -> None:
    """Raise UserError, before anything is timed, if the report would replace a user's file."""
    if not os.path.isdir(_place(benchmark, options.out, "")):  # noqa: PTH112 - for a long name
        return  # saves the second that naming the processor takes
    from pytest_benchmark.plugin import get_cpu_info

    device = pick_device(options.device)
    machine = {
        "cpu": get_cpu_info(),  # type: ignore[no-untyped-call]
        "threads": 1 if options.scale == "small" else torch.get_num_threads(),
        "gpu": torch.cuda.get_device_name(device) if device.type == "cuda" else None,
        "scale": options.scale,
    }
    place = _place(benchmark, options.out, benchmarks.machine_name(machine) + PARTIAL * is_partial)
    # Which tables and figures there are depends on the cases that finish.
    ownership.refuse_foreign(place, Report.BENCHMARK, [*OF_EVERY_BENCHMARK, *parts_in(place)])


def _failures(ledger: Path, *, is_interrupted: bool) -> list[dict[str, Any]]:
    """Return the ledger's lines of failed or crashed cases after that of the machine, or none."""
    if not ledger.exists():
        return []
    machine, *lines = map(json.loads, ledger.read_bytes().splitlines())
    last = {(line["step"], line["test"]): line for line in lines}
    bad = ("failed",) if is_interrupted else ("failed", "begun")
    failed = [line for line in last.values() if line["outcome"] in bad]
    return [machine, *failed] if failed else []


def _keep_failures(place: Path, lines: Sequence[Mapping[str, Any]]) -> None:
    """Write the failures of a measurement into its folder, in place of those of an earlier one."""
    ownership.discard(place, Report.BENCHMARK, FAILURES)
    if lines:
        content = "".join(f"{json.dumps(line)}\n" for line in lines).encode()
        ownership.write(place, Report.BENCHMARK, {FAILURES: content})
        warn(f"{counted(len(lines) - 1, 'benchmark')} failed: see {place / FAILURES}")


def _with_later_races(earlier: dict[str, Any], later: dict[str, Any]) -> dict[str, Any]:
    """Join two files of pytest-benchmark. A later race replaces one that has no more entrants."""
    races: dict[str, list[Any]] = {}
    for content in (earlier, later):
        groups: dict[str, list[Any]] = {}
        for entry in content["benchmarks"]:
            groups.setdefault(entry["group"], []).append(entry)
        races |= {name: new for name, new in groups.items() if len(new) >= len(races.get(name, ()))}
    joined = later | {"benchmarks": [entry for race in races.values() for entry in race]}
    return joined | {"digest": digest_of(joined)}


def _run_pytest(file: Path, arguments: Sequence[str], path: Path) -> int:
    """Run benchmarks in a new process that saves them to a path, and return our exit code."""
    settings = path.with_name("pytest.ini")  # or pytest takes those of a project around the package
    settings.touch()
    # with this root, benchmarks have the names that pytest gives them in a checkout
    options = ["-c", str(settings), f"--rootdir={file.parents[2]}", f"--confcutdir={file.parent}"]
    options += ["-q", "-p", "no:cacheprovider", f"--benchmark-json={path}", "--benchmark-quiet"]
    options += ["-p", "benchmark", "-p", "ledger", f"--ledger={path.with_name(LEDGER)}"]
    # -P: a file of the current folder, such as ledger.py, must not be imported in place of ours
    command = [sys.executable, "-P", "-m", "pytest", str(file), *options, *arguments]
    # a test run that started this process has set variables for its own pytest
    environment = {k: v for k, v in os.environ.items() if not k.startswith("PYTEST_")}
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # a user's plugin may have our options
    # after `pip install --target`, no .pth file leads to the kernels
    paths = (
        str(Path(teleport_kernels.__file__).parents[1]),
        str(file.parent),
        environment.get("PYTHONPATH"),
    )
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    is_interrupted = False
    with subprocess.Popen(command, env=environment) as process:
        while process.returncode is None:
            try:
                process.wait()
            except KeyboardInterrupt:  # pytest must live to save its samples
                is_interrupted = True
                if os.name != "nt":  # in case the signal did not come from a terminal
                    process.send_signal(signal.SIGINT)
    if is_interrupted:
        return INTERRUPTED
    if process.returncode:
        warn(f"the benchmarks ended with exit code {process.returncode}")
    return SOME_FAILED if process.returncode else OK


def _report(
    benchmark: ModuleType, paths: Sequence[Path], out: Path, *, is_partial: bool = False
) -> int:
    """Write and print the tables and figures of some measurements."""
    tables, files, machine = benchmarks.report(benchmark, paths)
    place = _place(benchmark, out, machine + PARTIAL * is_partial)
    write(place, Report.BENCHMARK, files)
    for other in sorted(place.glob("[!.]*.json")):
        if other.name not in files:
            warn(f"{other} does not belong to these tables")
    show(tables)
    update_overview(out, is_wanted=False)
    print(f"\nThe report and all samples: {place}")
    print(f"The page: {place / PAGE}")
    return OK


def _place(benchmark: ModuleType, out: Path, machine: str) -> Path:
    """Return the folder of a benchmark's report on a machine."""
    return out / benchmark.__name__.rpartition(".")[2] / machine
