"""Measure the overhead of a suite of 100,000 runs: `python scale.py [RUNS [FOLDER]]`.

An engine without computations writes the records. The output is the seconds of one core, and the
largest memory of the process so far. FOLDER stores the records, so that the later steps can be
timed again.
"""

from __future__ import annotations

import functools
import os
import resource
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from teleport_bench.cli import main
from teleport_bench.execution import work_units
from teleport_bench.execution.executors import local
from teleport_bench.execution.progress import Meter
from teleport_bench.execution.shards import assign
from teleport_bench.execution.suites import run_suite
from teleport_bench.record import Record, Store
from teleport_bench.record.provenance import code, environment
from teleport_bench.spec.run import RunSpec
from teleport_bench.suite.suite import Suite

SUITE = """\
title = "Many runs"
[run]
lr = 0.1
rounds = 100
problem = {{ name = "quadratic", dim = 10 }}
[grid]
nodes = [8, 16, 32, 64]
topology = ["ring", "complete"]
seed = [{seeds}]
[[method]]
label = "D-SGD, {{topology[name]}}"
algorithm = "dsgd"
[[method]]
label = "TELEPORTATION, {{topology[name]}}"
algorithm = "teleportation"
active = 4
[[table]]
name = "gap"
values = ["objective_gap"]
pivot = "nodes"
"""


def made_up(specs: Sequence[RunSpec], device: Any, *_: object) -> list[Record]:
    """Make records with 11 evaluations, like those of real runs."""
    rounds = [10.0 * i for i in range(11)]
    names = ("epochs", "gradients", "bytes_total", "bytes_per_node", "objective_gap", "consensus")
    made = {
        "date": "2026-01-01T00:00:00+00:00",
        "seconds": 1.0,
        "fleet": {"runs": len(specs), "rows": len(specs)},
        "phases": {},
        "environment": environment(device),
        "code": code(),
    }
    curves = {"rounds": rounds} | {name: [spec / 7 for spec in rounds] for name in names}
    return [
        Record.model_validate(
            {
                "id": spec.id,
                "status": "finished",
                "spec": spec.model_dump(mode="json"),
                "problem": {"parameters": 10},
                "curves": curves,
                "made": made,
            }
        )
        for spec in specs
    ]


def timed[T](name: str, what: Callable[[], T]) -> T:
    """Print the time of a call on one core."""
    began = time.process_time()
    found = what()
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    print(f"{name:34}{time.process_time() - began:8.1f} s{memory:8.0f} MiB", flush=True)
    return found


def measure(runs: int, folder: Path) -> None:
    """Plan, make, resume and report this number of runs."""
    path = folder / "many.toml"
    path.write_text(SUITE.format(seeds=", ".join(map(str, range(runs // 16)))))
    suite = timed("read the suite", lambda: Suite.load(str(path)))
    setup = work_units.Setup()
    planned = timed("cut it into units", lambda: work_units.units(suite, "reported", setup))
    timed("share them out to 100 shards", lambda: assign(planned, 100))
    print(f"{len(suite.planned()):,} runs in {len(planned):,} units")

    def run(suite: Suite) -> int:
        meter = Meter(show=False)
        with Store(folder / "out" / "many") as store:
            executor = local.LocalExecutor(meter, execute=made_up)
            run_suite(suite, store, executor, meter, setup, compile="off")
        return meter.executed

    os.fsync = lambda _: None  # type: ignore[assignment]  # a disk's time for each file, which real runs hide
    timed("write the records", functools.partial(run, suite))
    assert timed("resume, and find all done", functools.partial(run, suite)) == 0
    out = folder / "out" / "many"
    timed("status", lambda: main(["status", str(out)]))
    timed("report", lambda: main(["report", str(path), "--out", str(folder / "out")]))
    timed("compare", lambda: main(["compare", str(out), str(out)]))


if __name__ == "__main__":
    runs, *kept = sys.argv[1:] or ["100000"]
    with tempfile.TemporaryDirectory() as temporary:
        measure(int(runs), Path(*kept or [temporary]))
