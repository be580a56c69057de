"""Time the kernels on one and two threads, and against eager torch, in cases drawn at random.

    python suites/bench/studies/threads.py --cases 100    # about a minute

Shapes that nobody has chosen show where the choice of a path or of the threads goes wrong.
"""

from __future__ import annotations

import argparse
import math
import random
import statistics
import sys
import warnings
from collections.abc import Callable
from pathlib import Path

import torch
from tabulate import tabulate

from teleport_kernels.catalog import OPS

sys.path.append(str(Path(__file__).parents[1]))
import kernel_cases
from kernel_cases import DIFFERENCES, TELEPORT, Case
from test_kernels import CallTimer, best_rival
from timing import Ratio, Timer, Turns, in_turns

CPU = torch.device("cpu")
CALLS = [*((op, "") for op in OPS), ("sgd_mix", TELEPORT), ("gossip_mix", DIFFERENCES)]
GRAPHS = "ring", "exponential", "regular", "base", "irregular"
ROWS, VALUES = (16, 20_000), (10_000, 10_000_000)
"""The ranges from which the rows, and the values in all rows, are drawn."""
NARROWEST = 20
LARGE = 1_000_000
"""The number of values that a call must mix, for its case to count as large."""
LEVEL = 1.05
"""A ratio of times up to this is within the noise."""


def draw(rng: random.Random) -> Case:
    """Draw a case, whose rows and size are uniform in their logarithms."""
    rows, values = (round(math.exp(rng.uniform(*map(math.log, ends)))) for ends in (ROWS, VALUES))
    if values < NARROWEST * rows:
        return draw(rng)
    op, variant = rng.choice(CALLS)
    graph = "-" if op == "consensus" else rng.choice(GRAPHS)
    dtype = rng.choice([torch.float32] * 3 + [torch.bfloat16])
    if op == "teleport_mix" or variant == TELEPORT:  # some graphs need more than a few rows
        graph = rng.choice(GRAPHS[:2])
    return Case(op, graph, (rows, values // rows), dtype, variant)


def on_threads(threads: int, call: Callable[[], object]) -> Timer:
    """Return a timer of a call on so many threads."""
    torch.set_num_threads(threads)
    timer = CallTimer(call, CPU, brief=False)
    return lambda: torch.set_num_threads(threads) or timer()


def measure(case: Case, turns: int) -> dict[str, float]:
    """Return ratios of times, of which each should be at most 1."""
    i = kernel_cases.inputs(case, CPU)
    timers = {("ours", n): on_threads(n, kernel_cases.kernel(case, i)) for n in (1, 2)}
    is_large = i.mixing.n_rows * case.shape[1] >= LARGE
    for n in (1, 2) if is_large and case.variant != DIFFERENCES else ():
        torch.set_num_threads(n)
        if rival := best_rival(case, i, compiles=False, brief=True):
            timers["torch", n] = on_threads(n, rival[0])
    times = in_turns(timers, Turns(turns))
    pairs = {
        "two threads / one": (("ours", 2), ("ours", 1)),
        "large: ours / torch, one thread": (("ours", 1), ("torch", 1)),
        "large: ours / torch, two threads": (("ours", 2), ("torch", 2)),
    }
    return {
        name: Ratio.of(times[a], times[b]).median for name, (a, b) in pairs.items() if b in times
    }


def main() -> None:
    """Print a line for each case, and then a summary of each ratio."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--cases", type=int, default=100)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--turns", type=int, default=7)
    options = parser.parse_args()
    warnings.simplefilter("ignore")  # of sparse tensors
    rng = random.Random(options.seed)
    by_name: dict[str, dict[str, float]] = {}
    for case in (draw(rng) for _ in range(options.cases)):
        ratios = measure(case, options.turns)
        path = kernel_cases.strategy(case, kernel_cases.inputs(case, CPU), "cpu") or "-"
        print(case.name(), path, *(f"{ratio:.2f}" for ratio in ratios.values()), flush=True)
        for name, ratio in ratios.items():
            by_name.setdefault(name, {})[case.name()] = ratio
    rows = [
        [
            name,
            len(ratios),
            statistics.median(ratios.values()),
            sum(ratio > LEVEL for ratio in ratios.values()),
            max(ratios.values()),
            max(ratios, key=ratios.__getitem__),
        ]
        for name, ratios in by_name.items()
    ]
    header = ["time", "cases", "median", f"above {LEVEL}", "worst", "its case"]
    print(tabulate(rows, header, floatfmt=".2f"))


if __name__ == "__main__":
    main()
