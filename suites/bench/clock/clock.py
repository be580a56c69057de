"""Compare the clock with an event simulation, or a named network with its successor.

    python suites/bench/clock/clock.py           # without barriers, on three kinds of machines
    python suites/bench/clock/clock.py overlap   # overlap, overhead and links, in both modes
    python suites/bench/clock/clock.py rounds    # each method on the versions of wide_area

The first two take some minutes. They print the clock's time over the event simulation's: the lowest
and the highest of some seeds. Below 1, the clock flatters a method.
"""

from __future__ import annotations

import argparse
import functools
import itertools
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from tabulate import tabulate

import teleport_bench as tb

sys.path.append(str(Path(__file__).parents[3] / "tests" / "helpers"))
import event_methods
import events

NODES = 32
PARAMETERS = 250
VECTOR = 4 * PARAMETERS
"""The bytes of a message. A typical node sends it in one second."""

LATENCY = 0.02

NAMES = ("wide_area-v1", "wide_area-v2", "regions-v2")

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
    network = tb.Network(mode="barrier_free", form=form, all_reduce="ring", **nodes)
    steps = events.steps_of(spec, VECTOR, fused=form == "fused")
    reference = events.duration(events.World(NODES, **nodes), steps, barriers=False)
    return float(tb.simulate(spec, network, [rounds], PARAMETERS).time[0] / reference)


def spread(ratios: list[float], digits: int = 2) -> str:
    """Write the lowest and the highest of some ratios."""
    return " to ".join(dict.fromkeys(f"{end:.{digits}f}" for end in (min(ratios), max(ratios))))


def without_barriers(options: argparse.Namespace) -> Iterator[list[str]]:
    """Yield a heading, and a row for each method and kind of machines."""
    yield ["method", "machines", *(f"compute / sending = {c:g}" for c in COMPUTE)]
    seeds, rounds = range(options.seeds), options.rounds or 40
    for case in itertools.product(METHODS, MACHINES):
        yield [*case, *(spread([ratio(*case, c, s, rounds) for s in seeds]) for c in COMPUTE)]


def with_overlap(options: argparse.Namespace) -> Iterator[list[str]]:
    """Yield a heading, and a row for each method, over all settings that have overlap."""
    tb.ALGORITHMS.register("sparse_mean")(event_methods.SparseMean)
    columns: dict[str, dict[str, Any]] = {
        "with barriers": {},
        "both ports at one rate": {"buffers": False},
        "without barriers": {"mode": "barrier_free"},
    }
    yield ["method", *columns]
    networks = [each for each in event_methods.SETTINGS.values() if "overlap" in each]
    cases = [*itertools.product(range(options.seeds), networks)]
    for method in event_methods.METHODS:
        compare = functools.partial(
            event_methods.clock_over_events, method, rounds=options.rounds or 6
        )
        cells = ([compare(s, **network, **c) for s, network in cases] for c in columns.values())
        yield [method, *(spread(ratios, 3) for ratios in cells)]


def round_times(options: argparse.Namespace) -> Iterator[list[str]]:
    """Yield a heading, and the mean milliseconds of a round of each method with its defaults."""
    networks = [tb.Network(name=name, compute="50 ms") for name in NAMES]
    yield ["64 nodes (8 if sampled), 1 MB, gradients of 50 ms", *NAMES]
    rounds = options.rounds or 128
    shared = {"nodes": 64, "rounds": rounds, "problem": "quadratic", "lr": 0.1}
    for name in tb.ALGORITHMS.names():
        method = tb.ALGORITHMS.build(tb.ALGORITHMS.resolve(name))
        run = shared | {"algorithm": name, "active": 8 if method.partial_participation else None}
        row = [name]
        for network in networks:
            spec = tb.RunSpec(**run, network=network if method.asynchronous else None)
            seconds = tb.simulate(spec, network, [rounds], n_params=250_000).time[0]
            row.append(f"{1000 * seconds / rounds:.1f}")
        yield row


def main() -> None:
    """Print one of the tables."""
    tables = {"machines": without_barriers, "overlap": with_overlap, "rounds": round_times}
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n\n")[0])
    parser.add_argument("table", nargs="?", choices=tables, default="machines")
    parser.add_argument("--rounds", type=int, help="rounds of each run")
    parser.add_argument("--seeds", type=int, default=3, help="runs for each cell")
    options = parser.parse_args()
    headers, *rows = tables[options.table](options)
    print(tabulate(rows, headers, tablefmt="github", disable_numparse=True))


if __name__ == "__main__":
    main()
