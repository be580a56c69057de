"""Measure how the time and memory of methods with an exact mean grow with the nodes.

    python suites/bench/studies/many_nodes.py

Each cell is a run of 64 rounds on a quadratic with 8 parameters, in a new process with one thread.
Its time includes the setup and the evaluations. Its memory is the peak of the whole process.
"""

from __future__ import annotations

import argparse
import multiprocessing
import resource
import sys
from pathlib import Path
from typing import Any

from tabulate import tabulate

sys.path.append(str(Path(__file__).parents[1]))
from timing import timed

NODES = (1_000, 10_000, 100_000)
METHODS: dict[str, dict[str, Any]] = {
    "all-reduce SGD": {"algorithm": "allreduce"},
    "DiLoCo": {"algorithm": "diloco"},
    "DiLoCo, half of the nodes away": {"algorithm": "diloco", "away": {"share": 0.5, "spell": 20}},
}


def measure(settings: dict[str, Any], nodes: int) -> str:
    """Make one run, and return its CPU time and the peak memory of this process."""
    import torch

    import teleport_bench as tb

    torch.set_num_threads(1)
    shared = settings | {"problem": {"name": "quadratic", "dim": 8}, "lr": 0.01, "rounds": 64}
    tb.run(tb.RunSpec(**shared, nodes=8), "cpu")  # imports what runs need
    seconds, record = timed(lambda: tb.run(tb.RunSpec(**shared, nodes=nodes), "cpu"))
    assert record.status == "finished", record.error
    kibibytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss  # the unit of Linux
    return f"{float(f'{seconds:.2g}'):g} s, {kibibytes / 2**20:.2g} GiB"


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", type=int, nargs="+", default=NODES)
    sizes = parser.parse_args().nodes
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        rows = [
            [name, *(pool.apply(measure, (settings, nodes)) for nodes in sizes)]
            for name, settings in METHODS.items()
        ]
    print(tabulate(rows, ["method", *(f"{nodes:,} nodes" for nodes in sizes)], "github"))


if __name__ == "__main__":
    main()
