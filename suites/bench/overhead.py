"""Measure what a small message costs our real nodes, which is the `overhead` of a network.

    python suites/bench/overhead.py    # on Linux; best on an idle machine

Processes make the rounds of D-SGD over TCP on the loopback device, with two neighbours each and
with four. The difference in their CPU time is that of the further messages, half of which is
charged to the sender and half to the receiver.
"""

from __future__ import annotations

import argparse
import functools
import multiprocessing
import os
import socket
import statistics
from typing import Any

import torch
from timing import Turns, in_turns, timed

import teleport_bench as tb
from teleport_bench.distributed.rendezvous import Rendezvous
from teleport_bench.distributed.runs import set_up_run

NODES = 6
FEW, MANY = 2, 4
"""The neighbours of a node."""
HOST = "127.0.0.1"


def cpu_seconds(wire: Any, degree: int, rounds: int) -> float:
    """Return the CPU time of a round in all threads of this node, with messages of 64 bytes."""
    spec = tb.RunSpec(
        algorithm="dsgd",
        nodes=NODES,
        topology={"name": "random_regular", "degree": degree},
        problem={"name": "quadratic", "dim": 16},
        lr=0.01,
        rounds=rounds,
        eval_every=rounds,
    )
    making = set_up_run(spec, wire)[1].rounds()
    next(making)

    def finish() -> None:
        for _ in making:
            pass
        wire.drain()

    return timed(finish)[0] / rounds


def live(rank: int, port: int, rounds: int, repeats: int) -> list[float]:
    """Be one node, and return its seconds for one end of a message in each repetition."""
    torch.set_num_threads(1)
    world, store = Rendezvous(rank, NODES, HOST, port).open()
    wire, _ = world.join(store, "")
    cpu_seconds(wire, MANY, 20)  # the first rounds of a process take longer
    timers = {each: functools.partial(cpu_seconds, wire, each, rounds) for each in (MANY, FEW)}
    pairs = zip(*in_turns(timers, Turns(repeats)).values(), strict=True)
    return [(many - few) / (2 * (MANY - FEW)) for many, few in pairs]


def main() -> None:
    """Print the median and the range of some repetitions."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n\n")[0])
    parser.add_argument("--rounds", type=int, default=300, help="rounds of each run")
    parser.add_argument("--repeats", type=int, default=5, help="pairs of runs")
    options = parser.parse_args()
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    with socket.create_server((HOST, 0)) as free:
        port = free.getsockname()[1]
    arguments = [(rank, port, options.rounds, options.repeats) for rank in range(NODES)]
    with multiprocessing.get_context("fork").Pool(NODES) as pool:
        by_node = pool.starmap(live, arguments, chunksize=1)
    means = [1e6 * statistics.fmean(times) for times in zip(*by_node, strict=True)]
    spread = f"{min(means):.0f} to {max(means):.0f}"
    print(f"{statistics.median(means):.0f} us at each end of a message ({spread})")


if __name__ == "__main__":
    main()
