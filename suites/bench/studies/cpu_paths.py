"""Time the path that the C++ chooses for each case against the later ones that support the case.

    python suites/bench/studies/cpu_paths.py --threads 1    # about a minute

A gain is the time of another path divided by that of the chosen one. A path earns its place in
csrc/paths.hpp if it gains at least 10 % over the fastest later one in some cases.
"""

from __future__ import annotations

import argparse
import functools
import statistics
import sys
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import torch
from tabulate import tabulate

from teleport_kernels.backends import cpu

sys.path.append(str(Path(__file__).parents[1]))
import kernel_cases
from kernel_cases import Case
from test_kernels import CallTimer
from timing import Ratio, Turns, in_turns

LARGE_GRAPHS = [
    Case(op, graph, shape, dtype)
    for shape in ((512, 20_000), (2048, 5000))
    for dtype in (torch.float32, torch.bfloat16)
    for op in ("gossip_mix", "sgd_mix")
    for graph in ("ring", "exponential")
] + [Case("sgd_mix", "ring", shape) for shape in ((100_000, 50), (400_000, 100))]
"""Many rows with a large result, which the benchmark's cases for a CPU lack."""
SECONDS = 0.3
"""A case gets no further turns after this time, since an unsuitable path can take seconds."""


class Gains(NamedTuple):
    """What the chosen path gains in a case."""

    over_next: float
    over_fastest: float
    """Over the fastest of the later paths."""


def compare(case: Case, turns: int) -> tuple[str, dict[str, float]]:
    """Return the chosen path, and its gain over each later one that supports the case."""
    device = torch.device("cpu")
    call = kernel_cases.prepared(case, kernel_cases.inputs(case, device))
    chosen, *later = cpu.paths()[cpu.paths().index(cpu.mix_by(call) or "") :]
    paths = [chosen, *(path for path in later if cpu.mix_by(call, path))]
    if len(paths) == 1:
        return chosen, {}
    calls = {path: functools.partial(cpu.mix_by, call, path) for path in paths}
    timers = {path: CallTimer(calls[path], device, brief=False) for path in paths}
    times = in_turns(timers, Turns(1, turns, SECONDS))
    return chosen, {path: Ratio.of(times[path], times[chosen]).median for path in paths[1:]}


def summarise(values: list[float]) -> str:
    """Return the median of some gains, with their range."""
    return f"{Ratio(statistics.median(values), min(values), max(values)):.2f}"


def main() -> None:
    """Print a line for each case, and then a table of the paths."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--sizes", choices=["cpu", "small"], default="cpu")
    options = parser.parse_args()
    torch.set_num_threads(options.threads)
    cases = [*kernel_cases.raced(options.sizes), *kernel_cases.unraced(options.sizes)]
    cases += LARGE_GRAPHS if options.sizes == "cpu" else []
    repeats = kernel_cases.NEW, kernel_cases.ROUND  # of other cases, with other memory
    cases = [c for c in cases if kernel_cases.has_strategies(c) and c.variant not in repeats]
    gains_by_path = defaultdict(list)
    # cases of one shape and dtype share their tensors
    for case in sorted(cases, key=lambda case: (case.shape, str(case.dtype))):
        chosen, gains = compare(case, options.turns)
        print(case.name(), chosen, *(f"{path}: {gain:.2f}" for path, gain in gains.items()))
        if gains:
            gains_by_path[chosen].append(Gains(next(iter(gains.values())), min(gains.values())))
    rows = [
        [path, len(gains), *(summarise(list(column)) for column in zip(*gains, strict=True))]
        for path in cpu.paths()
        if (gains := gains_by_path[path])
    ]
    print(tabulate(rows, ["path", "cases", "gain over the next", "over the fastest later one"]))


if __name__ == "__main__":
    main()
