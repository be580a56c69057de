"""The names and reports of the speed benchmarks, as values that JSON can hold."""

from __future__ import annotations

import json
import lzma
import os
import re
import subprocess
import sys
from pathlib import Path

import pandas as pd
from pinned_results import Values, command, files_in

ROOT = Path(__file__).resolve().parents[2]
OWN_CASES = (
    *("--shape", "64x250", "--topology", "ring", "base-2", "--dtype", "float32", "float64"),
    *("--op", "sgd_mix", "fused_teleport", "consensus", "--rivals", "eager"),
    *("--scale", "small", "--device", "cpu"),
)
SELECTIONS = {"all": ["suites/bench"], "standard, ours": ["--benchmark-only", "-m", "not rival"]}
COLLECT = """
import json, sys, pytest

for arguments in json.loads(sys.argv[1]):
    assert pytest.main(arguments) == 0
    print(end="\\f")
"""
"""Runs pytest several times in one process, since most of a collection is the import of torch."""


def benchmark_ids(_: Path) -> Values:
    """Return the cases of each benchmark. `--benchmark-compare` finds saved times by their ids."""
    options = ["--collect-only", "-q", "-p", "no:cacheprovider", "--device=cpu"]
    options.append(f"--benchmark-storage={Path('saved').resolve()}")
    calls = json.dumps([[*options, *selection] for selection in SELECTIONS.values()])
    variables = {k: v for k, v in os.environ.items() if not k.startswith("PYTEST_")}
    program = [sys.executable, "-c", COLLECT, calls]
    done = subprocess.run(program, cwd=ROOT, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    values: Values = {}
    for name, output in zip(SELECTIONS, done.stdout.split("\f")[:-1], strict=True):
        for test, case in re.findall(r"(?m)^(suites/\S+::\w+)(.*)", output):
            values.setdefault(f"{name}, {test}", {})[case] = True
    return values


def report_in(out: str, benchmark: str) -> Path:
    """Return the folder that `kernels` or `rounds` has written, which is named for the machine."""
    (folder,) = Path(out, benchmark).iterdir()
    return folder


def kernel_report(folder: Path, *times: str) -> Values:
    """Return the work of each case of a report, its columns `times`, and the names of its files."""
    frame = pd.read_csv(folder / "benchmark.csv").astype(object).fillna("")
    cases = frame.set_index(["op", "variant", "graph", "dtype", "who"])
    cases = cases[["rows", "params", "bytes", "operations", *times]]
    values = {str(case): row.to_dict() for case, row in cases.iterrows()}
    return values | {"files": files_in(folder), "is partial": folder.name.endswith("-partial")}


def own_kernel_cases(_: Path) -> Values:
    """Time the OWN_CASES; return their work, and their ids and groups in pytest-benchmark."""
    command("kernels", *OWN_CASES, "--out", "out")
    folder = report_in("out", "kernels")
    entries = json.loads((folder / "benchmark.json").read_bytes())["benchmarks"]
    groups = {entry["fullname"]: entry["group"] for entry in entries}
    return kernel_report(folder) | {"groups": groups}


def speed_files(release: Path) -> Values:
    """Report the stored samples and ledger of the OWN_CASES, and stored samples of rounds."""
    for path in (release / "speed").glob("*.xz"):
        Path(path.stem).write_bytes(lzma.decompress(path.read_bytes()))
    values = {}
    for out, name in {"samples": "benchmark.json", "ledger": "ledger.jsonl"}.items():
        command("kernels", "--json", name, "--out", out)
        folder = report_in(out, "kernels")
        values[name] = kernel_report(folder, "seconds", "times_copy", "times_ours")
    command("rounds", "--json", "rounds.json", "--out", "out")
    folder = report_in("out", "rounds")
    frame = pd.read_csv(folder / "benchmark.csv").set_index(["graph", "method"])
    rates = {str(case): rate for case, rate in frame["updates_per_second"].items()}
    return values | {"rounds": rates | files_in(folder)}
