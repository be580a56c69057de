"""Compare the clock without barriers with an event simulation that shares ports fairly.

    python suites/bench/clock.py    # two minutes

Prints the clock's time over the event simulation's: the lowest and the highest of some seeds. Below
1, the clock flatters a method. With barriers and equal messages the two agree, as tests check.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from tabulate import tabulate

import teleport_bench as tb

sys.path.append(str(Path(__file__).parents[2] / "tests" / "helpers"))
import events

NODES = 32
PARAMETERS = 250
VECTOR = 4 * PARAMETERS
"""The bytes of a message. A typical node sends it in one second."""

LATENCY = 0.02

METHODS: dict[str, tuple[dict[str, Any], str]] = {
    "D-SGD, ring": ({"algorithm": "dsgd"}, "simple"),
    "D-SGD, star": ({"algorithm": "dsgd", "topology": "star"}, "simple"),
    "TELEPORTATION, k = n / 4": ({"algorithm": "teleportation", "active": NODES // 4}, "simple"),
    "TELEPORTATION, k = n": ({"algorithm": "teleportation", "active": NODES}, "simple"),
    "fused, k = n / 4": ({"algorithm": "teleportation", "active": NODES // 4}, "fused"),
    "fused, k = n": ({"algorithm": "teleportation", "active": NODES}, "fused"),
}
"""By name: the settings of a run on a ring or a star, and the form of its teleports."""

MACHINES = ("equal", "log-normal", "few slow")
COMPUTE = (0.1, 1.0, 10.0)
"""The time of a gradient over the time to send a vector, on a typical node."""


def draw_slowness(machines: str, seed: int) -> NDArray[np.float64]:
    """Draw how much slower than a typical node each one computes, sends and receives, (3, n).

    With "few slow", an eighth of the nodes computes 8 times as long, and an eighth has such links.
    """
    random = np.random.default_rng(seed)
    if machines == "log-normal":
        return random.lognormal(sigma=0.7, size=(3, NODES))
    slowness = np.ones((3, NODES))
    if machines == "few slow":
        slowness[0, random.choice(NODES, NODES // 8, replace=False)] = 8
        slowness[1:, random.choice(NODES, NODES // 8, replace=False)] = 8
    return slowness


def ratio(method: str, machines: str, compute: float, seed: int, rounds: int) -> float:
    """Return the clock's time over the event simulation's."""
    settings, form = METHODS[method]
    spec = tb.RunSpec(nodes=NODES, rounds=rounds, seed=seed, problem="quadratic", lr=1, **settings)
    computing, sending, receiving = draw_slowness(machines, seed)
    nodes = {
        "compute": (compute * computing).tolist(),
        "upload": (VECTOR / sending).tolist(),
        "download": (VECTOR / receiving).tolist(),
        "latency": LATENCY,
    }
    network = tb.Network(mode="barrier_free", form=form, **nodes)
    steps = events.steps_of(spec, VECTOR, fused=form == "fused")
    reference = events.duration(events.World(NODES, **nodes), steps, barriers=False)
    return float(tb.simulate(spec, network, [rounds], PARAMETERS).time[0] / reference)


def main() -> None:
    """Print a table with a row for each method and kind of machines."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n\n")[0])
    parser.add_argument("--rounds", type=int, default=40, help="rounds of each run")
    parser.add_argument("--seeds", type=int, default=3, help="runs for each cell")
    options = parser.parse_args()

    def cell(*case: Any) -> str:
        ratios = [ratio(*case, seed, options.rounds) for seed in range(options.seeds)]
        return f"{min(ratios):.2f} to {max(ratios):.2f}"

    rows = [
        [method, machines, *(cell(method, machines, compute) for compute in COMPUTE)]
        for method in METHODS
        for machines in MACHINES
    ]
    headers = ["method", "machines", *(f"compute / sending = {c:g}" for c in COMPUTE)]
    print(tabulate(rows, headers, tablefmt="github"))


if __name__ == "__main__":
    main()
