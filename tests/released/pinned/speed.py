"""The cases of the benchmarks of speed, and their stored measurements."""

import functools
import json
import lzma
import os
import re
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pandas as pd

from pinned.common import ROOT, command, files_in

OWN_CASES = [
    "--shape",
    "64x250",
    "--topology",
    "ring",
    "base-2",
    "--op",
    "sgd_mix",
    "fused_teleport",
    "consensus",
]
OWN_CASES += [
    "--dtype",
    "float32",
    "float64",
    "--rivals",
    "eager",
    "--scale",
    "small",
    "--device",
    "cpu",
]
FEW_CASES = [
    "--shape",
    "64x250",
    "--topology",
    "ring",
    "complete",
    "--op",
    "sgd_mix",
    "--dtype",
    "float32",
]
FEW_CASES += ["--rivals", "eager", "--scale", "small", "--device", "cpu"]


def benchmark_json(kept):
    """`kernels --json` reads stored measurements, and writes their CSV file, tables and figures."""
    Path("benchmark.json").write_bytes(lzma.decompress((kept / "kernels.json.xz").read_bytes()))
    command("kernels", "--json", "benchmark.json", "--out", "out")
    (path,) = Path("out/kernels").glob("*/benchmark.csv")
    frame = pd.read_csv(path).fillna("")
    rows = frame.set_index(["op", "who", "graph", "params", "variant"]).iterrows()
    found = {
        str(name): row[["seconds", "times_copy", "times_ours"]].to_dict() for name, row in rows
    }
    files = (each.relative_to(path.parent).as_posix() for each in path.parent.glob("*/*"))
    return found | {"columns and files": dict.fromkeys([*frame, *sorted(files)], True)}


def pytest_in_checkout(*words):
    options = ["-q", "-p", "no:cacheprovider", f"--benchmark-storage={Path('storage').resolve()}"]
    words = [sys.executable, "-B", "-m", "pytest", *options, "--device=cpu", *map(str, words)]
    # pytest-benchmark switches itself off in a worker of xdist
    env = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_XDIST")}
    done = subprocess.run(words, cwd=ROOT, env=env, check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr
    return done.stdout


def benchmark_ids():
    """`--benchmark-compare` finds saved times by these names."""
    found = {}
    sets = {"all": ["suites/bench"], "standard, ours": ["--benchmark-only", "-m", "not rival"]}
    for name, words in sets.items():
        for test, case in re.findall(
            r"(?m)^(suites/\S+::\w+)(.*)", pytest_in_checkout("--co", *words)
        ):
            found.setdefault(f"{name}, {test}", {})[case] = True
    return found


def kernel_report(out, *times):
    """The work of each case in a folder of `kernels`, and the names of its columns and files."""
    (path,) = Path(out, "kernels").glob("*/benchmark.csv")
    frame = pd.read_csv(path).fillna("")
    rows = frame.set_index(["op", "variant", "graph", "dtype", "who"]).iterrows()
    found = {
        str(k): row[["rows", "params", "bytes", "operations", *times]].to_dict() for k, row in rows
    }
    return found | {
        "files": files_in(path.parent),
        "is partial": path.parent.name.endswith("-partial"),
    }


def own_kernel_cases():
    """Cases of one's own keep their names in pytest-benchmark's file, and their work."""
    with mock.patch.object(
        subprocess, "Popen", functools.partial(subprocess.Popen, stdout=subprocess.DEVNULL)
    ):
        command("kernels", *OWN_CASES, "--out", "out")
    (path,) = Path("out/kernels").glob("*/benchmark.json")
    entries = json.loads(path.read_bytes())["benchmarks"]
    return kernel_report("out") | {
        "groups": {entry["fullname"]: entry["group"] for entry in entries}
    }


def kernels_folder(kept):
    """`kernels --json` reads a stored folder's samples and its ledger, and `rounds --json` its
    file."""
    found = {}
    for name in ("benchmark.json", "ledger.jsonl"):
        command("kernels", "--json", kept / "kernels" / name, "--out", name)
        found[name] = kernel_report(name, "seconds", "times_copy", "times_ours")
    command("rounds", "--json", kept / "rounds.json", "--out", "out")
    (path,) = Path("out/rounds").glob("*/benchmark.csv")
    rates = pd.read_csv(path).set_index(["graph", "method"])["updates_per_second"]
    return found | {"rounds": {str(k): rate for k, rate in rates.items()} | files_in(path.parent)}


def named_kernels(out):
    (path,) = Path(out, "kernels").glob("*/benchmark.csv")
    return pd.read_csv(path).fillna("").set_index(["graph", "who"])


def strategies_json(kept):
    """`kernels --json` keeps the backend and the strategy of each case, and a new file has both."""
    command("kernels", "--json", kept / "benchmark.json", "--out", "stored")
    rows = named_kernels("stored")[["backend", "strategy", "not_supported", "seconds"]].iterrows()
    found = {str(name): row.to_dict() for name, row in rows} | kernel_report("stored")["files"]
    with mock.patch.object(
        subprocess, "Popen", functools.partial(subprocess.Popen, stdout=subprocess.DEVNULL)
    ):
        command("kernels", *FEW_CASES, "--out", "anew")
    ours = named_kernels("anew").xs("teleport_kernels", level="who")
    return found | {
        "anew": {"backend": [*ours["backend"]], "has strategies": all(ours["strategy"])}
    }
