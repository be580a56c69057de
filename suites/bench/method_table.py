"""Times rounds of the methods that are run most against those of D-SGD, and prints a table.

    python suites/bench/method_table.py [--threads N] [--batch N] [NAME ..]

The model is an MLP 784-32-10, with 25,450 parameters, on a ring of 32 nodes. Times are CPU seconds.
Rounds of a method alternate with rounds of D-SGD, and the table has the median of their ratios.
Its last line bounds gradient tracking, which must read and write four tensors more than D-SGD.
"""

from __future__ import annotations

import argparse
import statistics
import time
from typing import Any

import torch
from traffic import noise

import teleport_bench as tb
from teleport_bench.engine.fleet import Fleet

NODES = 32
ROUNDS = 128
PAIRS = 15
BOUND = "D-SGD, plus one pass over four tensors"

METHODS: dict[str, dict[str, Any]] = {
    "D-SGD with `clip`": {"clip": 1.0},
    "D-SGD with momentum": {"momentum": 0.9},
    "D-SGD with momentum and `clip`": {"momentum": 0.9, "clip": 1.0},
    "TELEPORTATION with `clip`, k = 32": {
        "algorithm": "teleportation",
        "nodes": 2 * NODES,
        "active": NODES,
        "clip": 1.0,
    },
    "Exact diffusion": {"algorithm": "exact_diffusion"},
    "Gradient tracking": {"algorithm": "gradient_tracking"},
    "Momentum Tracking": {"algorithm": "momentum_tracking", "momentum": 0.9},
    "CHOCO-SGD with top-k": {"algorithm": {"name": "choco_sgd", "compressor": "top_k"}},
    "DeepSqueeze with top-k": {"algorithm": {"name": "deep_squeeze", "compressor": "top_k"}},
}


def seconds_per_round(fleet: Fleet) -> float:
    """Run a fleet from its start, and time what lies between its two evaluations."""
    ticks: list[float] = []
    fleet.advance(lambda _: ticks.append(time.process_time()))
    assert fleet.made == ROUNDS, "the run has diverged"
    return (ticks[-2] - ticks[0]) / ROUNDS


def seconds_per_pass(tensors: torch.Tensor) -> float:
    """Time reading and writing tensors once, in place."""
    start = time.process_time()
    for _ in range(ROUNDS):
        tensors.neg_()
    return (time.process_time() - start) / ROUNDS


def print_row(name: str, pairs: list[tuple[float, float]]) -> None:
    """Print the medians of pairs of times: a method's round, and D-SGD's."""
    seconds = statistics.median(own for own, _ in pairs)
    ratio = statistics.median(own / other for own, other in pairs)
    print(f"| {name} | {1000 * seconds:.1f} | {ratio:.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", help="parts of the names of methods; by default all")
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--batch", type=int, default=32)
    arguments = parser.parse_args()
    torch.set_num_threads(arguments.threads)
    problem = {
        "name": "classification",
        "model": {"name": "mlp", "hidden": [32]},
        "data": noise((1, 28, 28), 2048),
        "batch_size": arguments.batch,
        "eval_samples": 16,
    }
    shared = {"algorithm": "dsgd", "nodes": NODES, "problem": problem, "lr": 0.01, "rounds": ROUNDS}

    def warm_fleet(settings: dict[str, Any]) -> Fleet:
        """Return a fleet that has recorded its calls, as a long run has after a few rounds."""
        fleet = Fleet([tb.RunSpec(**shared | settings, eval_every=ROUNDS)], compiled=True)
        fleet.advance()
        return fleet

    def is_asked(name: str) -> bool:
        return not arguments.names or any(part in name for part in arguments.names)

    dsgd = warm_fleet({})
    print("| method | ms per round | times D-SGD |\n| --- | --- | --- |")
    for name, settings in METHODS.items():
        if is_asked(name):
            fleet = warm_fleet(settings)
            pairs = [(seconds_per_round(fleet), seconds_per_round(dsgd)) for _ in range(PAIRS)]
            print_row(name, pairs)
    if is_asked(BOUND):
        assert dsgd.final is not None
        more = torch.ones(4, *dsgd.final.shape)
        pairs = [(seconds_per_pass(more), seconds_per_round(dsgd)) for _ in range(PAIRS)]
        print_row(BOUND, [(a + b, b) for a, b in pairs])


if __name__ == "__main__":
    main()
