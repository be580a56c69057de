"""Time rounds of the built-in models in torch, with and without grouped convolutions, and in C++.

    python suites/bench/studies/grouped_convolutions.py    # two minutes

The first ratio decides which models `models/layers.py` groups on the CPU. The second says how much
slower training is without a compiler. Rounds are those of D-SGD on a ring, on one thread.
"""

from __future__ import annotations

import argparse
import functools
import math
import sys
from pathlib import Path
from unittest.mock import patch

import torch
from tabulate import tabulate

import teleport_bench as tb
from teleport_bench.models import layers

sys.path.append(str(Path(__file__).parents[1]))
from round_programs import Ours, RoundTimer, noise
from timing import Ratio, Turns, in_turns

CASES = {
    "logistic": ((1, 28, 28), 64),
    "mlp": ((1, 28, 28), 64),
    "small_cnn": ((3, 8, 8), 64),
    "lenet": ((3, 32, 32), 16),
    "resnet20": ((3, 32, 32), 4),
    "vgg11": ((3, 32, 32), 3),
}
"""The shape of an image and the number of nodes, for each model."""


def compare(model: str, turns: int) -> list[object]:
    """Return a row of the table."""
    shape, nodes = CASES[model]
    problem = {"name": "classification", "model": model, "batch_size": 16, "eval_samples": 4}
    problem["data"] = noise(shape, 2048)
    spec = tb.RunSpec(algorithm="dsgd", nodes=nodes, problem=problem, lr=1e-3, rounds=1)
    cpu = torch.device("cpu")
    in_torch = RoundTimer(Ours(spec, cpu, compiled=False))

    def grouping_up_to(filters: float) -> float:
        with patch.object(layers, "FEW_FILTERS", filters):
            return in_torch()

    timers = {
        "apart": functools.partial(grouping_up_to, 0),
        "grouped": functools.partial(grouping_up_to, math.inf),
        "C++": RoundTimer(Ours(spec, cpu)),
    }
    in_turns(timers, Turns(1))  # oneDNN prepares each shape once
    times = in_turns(timers, Turns(turns))
    is_grouped = spec.resolve().problem.network.groups_on_cpu(nodes, cpu, torch.float32)
    gain = Ratio.of(times["apart"], times["grouped"])
    over_cpp = Ratio.of(times["grouped" if is_grouped else "apart"], times["C++"])
    return [model, nodes, f"{gain:.2f}", "yes" if is_grouped else "no", f"{over_cpp:.1f}"]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("models", nargs="*", default=[*CASES], help=f"of {', '.join(CASES)}")
    parser.add_argument("--turns", type=int, default=5)
    options = parser.parse_args()
    torch.set_num_threads(1)
    rows = [compare(model, options.turns) for model in options.models]
    print(tabulate(rows, ["model", "nodes", "gain by grouping", "is grouped", "torch / C++"]))


if __name__ == "__main__":
    main()
