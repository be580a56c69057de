"""Compares the time that `--dry-run` expects with the CPU time of short runs on one thread.

    python suites/bench/studies/estimates.py [--torch] [NAME ..]

It takes each built-in model with D-SGD, and each algorithm with an MLP. Run it after a change of
teleport_bench/execution/duration.py. It needs the data sets of these problems.
"""

from __future__ import annotations

import argparse
import time
import warnings
from typing import Any

import torch

import teleport_bench as tb
from teleport_bench.engine.fleet import Fleet
from teleport_bench.execution.duration import core_seconds

SECONDS = 0.1


def images(data: str, batch_size: int, model: str, **options: Any) -> dict[str, Any]:
    chosen = {"name": model, **options}
    return {"name": "classification", "data": data, "model": chosen, "batch_size": batch_size}


def text(length: int, batch_size: int, **options: Any) -> dict[str, Any]:
    data = {"name": "kjv", "length": length, "validation": 64, "limit": 2048}
    model = {"name": "gpt", **options}
    return {
        "name": "supervised",
        "data": data,
        "model": model,
        "loss": "next_token",
        "batch_size": batch_size,
    }


PROBLEMS = {
    "logistic": images("fashion_mnist", 16, "logistic"),
    "mlp, digits": images("digits", 16, "mlp"),
    "mlp, batch 2": images("fashion_mnist", 2, "mlp", hidden=[16]),
    "mlp": images("fashion_mnist", 32, "mlp"),
    "lenet": images("fashion_mnist", 32, "lenet"),
    "lenet, batch 2": images("fashion_mnist", 2, "lenet"),
    "gn_lenet": images("cifar10", 8, "gn_lenet"),
    "resnet20": images("cifar10", 16, "resnet20"),
    "resnet20, batch norm": images("cifar10", 16, "resnet20", norm="batch"),
    "resnet20, evonorm": images("cifar10", 16, "resnet20", norm="evonorm"),
    "vgg11, width 8": images("cifar10", 32, "vgg11", width=8),
    "vgg11": images("cifar10", 32, "vgg11"),
    "gpt, width 24": text(32, 2, width=24, heads=2),
    "gpt, width 128": text(65, 8, width=128, layers=2),
}

CASES = {
    **{name: {"problem": problem} for name, problem in PROBLEMS.items()},
    **{f"with {entry.name}": {"algorithm": entry.name} for entry in tb.ALGORITHMS},
    **{f"with {name}": {"optimizer": name} for name in ("adamw", "muon")},
    **{
        f"{name} with demo": {"problem": PROBLEMS[name], "algorithm": "demo"}
        for name in ("mlp, digits", "lenet", "vgg11, width 8", "gpt, width 24")
    },
}


def measure(settings: dict[str, Any], *, compiled: bool) -> tuple[float, float]:
    """Return the expected and the real seconds of a round, in the second half of a run."""
    problem = settings.get("problem", PROBLEMS["mlp"]) | {"eval_samples": 8}
    defaults = {"algorithm": "dsgd", "nodes": 8, "lr": 1e-3, "rounds": 1000, "eval_every": 1000}
    if tb.ALGORITHMS[settings.get("algorithm", "dsgd")].component.partial_participation:
        defaults |= {"nodes": 16, "active": 8}
    spec = tb.RunSpec(**defaults | settings | {"problem": problem})
    expected = core_seconds([spec], compiled=compiled) / spec.rounds
    rounds = max(1, round(SECONDS / expected))
    times: dict[int, float] = {}
    fleet = Fleet([spec.varied(rounds=2 * rounds, eval_every=rounds)], compiled=compiled)
    fleet.evaluate = fleet.recorder.outcomes = lambda *_, **__: None  # they would take longer
    fleet.advance(lambda tick: times.setdefault(tick.round, time.process_time()))
    return expected, (times[2 * rounds] - times[rounds]) / rounds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", help="beginnings of the cases' names; by default all")
    parser.add_argument("--torch", action="store_true", help="do not use C++")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    print(f"{'ms for a round':32}{'expected':>10}{'real':>10}{'ratio':>7}")
    for name, settings in CASES.items():
        if not name.startswith(tuple(arguments.names or [""])):
            continue
        try:
            expected, real = measure(settings, compiled=not arguments.torch)
        except tb.UserError as error:  # some algorithms need other problems or settings
            print(f"{name:32}{error}")
            continue
        print(
            f"{name:32}{1e3 * expected:10.3f}{1e3 * real:10.3f}{expected / real:7.2f}", flush=True
        )


if __name__ == "__main__":
    main()
