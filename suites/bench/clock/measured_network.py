"""Run `teleport-bench measure` on a known network, and compare what it finds with what was set.

    sudo python suites/bench/clock/measured_network.py    # Linux, with ip and tc; three minutes

Eight nodes have a network namespace each, as in network.py, and start as under torchrun. The kernel
limits what each one sends with a token bucket. The relay of network.py limits what it receives, and
delays the packets of each pair of nodes. Queues are long enough to drop no packet. In place of a
gradient a node pauses, so that all fit on few cores. Nothing leaves the machine.

In the namespaces net.ipv4.tcp_slow_start_after_idle is 0, or with --slow-start Linux's default.
Further arguments go to `measure`, as in `--set network.mode=synchronous`.
"""

from __future__ import annotations

import argparse
import contextlib
import multiprocessing
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from network import (
    DOWNLOAD,
    HOST,
    NODES,
    UPLOAD,
    add_namespace,
    call,
    device,
    enter,
    inside,
    relay,
    undisturbed,
)
from tabulate import tabulate
from torch import Tensor

import teleport_bench as tb
from teleport_bench import cli
from teleport_bench.conditions.node_values import of_nodes

COMPUTE = [0.04, 0.05, 0.04, 0.08, 0.04, 0.06, 0.04, 0.05]
"""The seconds of each node's gradient."""

PLACES = np.array([0, 2, 5, 14, 16, 30, 33, 40])
LATENCIES = (10 + abs(PLACES[:, None] - PLACES)) / 1000
"""The one-way seconds between two nodes: 10 ms, and their distance on a line."""

SIZES = {"latency": 100, "bandwidth": 25_000}
"""The parameters of the model, by what decides the time of its messages."""

SUITE = """\
title = "A known network"
run = {{ nodes = {nodes}, rounds = "60 s", lr = 0.1, problem = {{ name = "pause", dim = {dim} }} }}
network = {{ form = "simple" }}
method = [
  {{ algorithm = "dsgd" }},
  {{ algorithm = "gradient_tracking" }},
  {{ algorithm = "allreduce" }},
  {{ algorithm = "teleportation", active = 4 }},
  {{ algorithm = "teleportation_ahead", active = 4 }},
  {{ algorithm = "streaming_diloco" }},
]
"""


@tb.PROBLEMS.register("pause")
class Pause(tb.Problem):
    """f_i(x) = |x|^2 / 2, whose gradient takes `COMPUTE[i]` seconds."""

    metrics = ("train_loss", "gradient_norm2")

    def __init__(self, *, dim: int) -> None:
        self.dim = dim

    @property
    def n_params(self) -> int:
        return self.dim

    def check(self, n_nodes: int) -> None:
        """Accept any number of nodes."""

    def operations(self) -> int:
        return self.dim

    def describe(self, seed: int, n_nodes: int) -> dict[str, Any]:
        return {"parameters": self.dim}

    def epochs(self, n_nodes: int, gradients: Any) -> Any:
        return gradients / n_nodes

    def fleet(self, members: Any, device: torch.device) -> tb.FleetProblem:
        return FleetPause(self.dim)


class FleetPause(tb.FleetProblem):
    """The gradients of `Pause`, for one node at a time."""

    def __init__(self, dim: int) -> None:
        self.dim = dim

    def initial(self, seed: int) -> Tensor:
        return torch.ones(self.dim)

    def draw(self, member: int, block: int, holders: Any) -> Any:
        return np.zeros((*holders.shape, 1), np.float32)

    def gradient(self, x: Tensor, node: Tensor, data: Tensor) -> Tensor:
        time.sleep(COMPUTE[int(node[0])])
        return x.clone()

    def evaluate(self, x: Tensor, mean: Tensor, run: Tensor, world: Tensor) -> dict[str, Tensor]:
        squares = mean.square().sum(1)
        return {"train_loss": squares / 2, "gradient_norm2": squares}


class Downlinks:
    """Computes when a packet that has left its sender arrives."""

    def __init__(self) -> None:
        self._free = [0.0] * NODES

    def __call__(self, source: int, to: int, size: int, now: float) -> float:
        self._free[to] = max(self._free[to], now) + size / DOWNLOAD[to]
        return self._free[to] + float(LATENCIES[source, to])


def live(rank: int, arguments: list[str]) -> None:
    """Be one process of `measure`, in its namespace."""
    enter(f"/run/netns/tb{rank}")
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(NODES))
    os.environ.update(MASTER_ADDR=f"{HOST}1", MASTER_PORT="29500")
    torch.set_num_threads(1)
    sys.exit(cli.main(["measure", *arguments]))


def measure(arguments: list[str], *, slow_start: bool) -> float:
    """Build the network, run the command on it, and return its seconds."""
    context: Any = multiprocessing.get_context("fork")
    with contextlib.ExitStack() as cleanup:
        devices = []
        for node, rate in enumerate(UPLOAD):
            add_namespace(f"tb{node}", cleanup)
            devices.append(device(node, cleanup, slow_start=slow_start))
            with inside(f"tb{node}"):
                bucket = f"rate {8 * rate:.0f}bit burst 9500 limit {10**7}"
                call(f"tc qdisc add dev tb{node} root tbf {bucket}")
        told, theirs = context.Pipe()
        told.send(Downlinks())
        nodes = [context.Process(target=live, args=(rank, arguments)) for rank in range(NODES)]
        began = time.monotonic()
        for child in (context.Process(target=relay, args=(devices, theirs, 1.0)), *nodes):
            child.start()
            cleanup.callback(child.kill)
        for child in nodes:
            child.join()
            if child.exitcode:
                sys.exit(child.exitcode)
        return time.monotonic() - began


def compare(path: Path) -> str:
    """Return tables of what was set and what a written suite has, as Markdown."""
    network = tb.Network.model_validate(tb.Suite.load(str(path)).spec.network)
    columns: dict[str, Any] = {"node": range(NODES)}
    for heading, known, found, unit in (
        ("gradient (ms)", COMPUTE, network.compute, 1e-3),
        ("upload (MB/s)", UPLOAD, network.upload, 1e6),
        ("download (MB/s)", DOWNLOAD, network.download, 1e6),
    ):
        assert found is not None
        pairs = zip(known, of_nodes(found, NODES, 0), strict=True)
        columns[heading] = [f"{b / unit:.3g} ({a / unit:g})" for a, b in pairs]
    latencies = np.array(network.latencies)
    pairs = zip(1000 * LATENCIES[0, 1:], latencies[0, 1:], strict=True)
    columns["latency to node 0 (ms)"] = ["", *(f"{b:.3g} ({a:g})" for a, b in pairs)]
    errors = (latencies - 1000 * LATENCIES)[np.triu_indices(NODES, 1)]
    return (
        f"Found, and in brackets what was set:\n\n{tabulate(columns, 'keys', 'github')}\n\n"
        f"The {len(errors)} latencies are off by {errors.min():+.2f} to {errors.max():+.2f} ms."
    )


def main() -> None:
    """Measure with a small and a large model, and print the comparisons."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n\n")[0])
    parser.add_argument("--only", choices=SIZES, help="only the model for which this decides")
    parser.add_argument("--slow-start", action="store_true", help="keep Linux's default for TCP")
    options, further = parser.parse_known_args()
    if os.geteuid():
        sys.exit("network namespaces need root: use sudo")
    undisturbed()
    for name in [options.only] if options.only else SIZES:
        with tempfile.TemporaryDirectory() as folder:
            suite = Path(folder, "known.toml")
            suite.write_text(SUITE.format(nodes=NODES, dim=SIZES[name]))
            print(f"\n## {SIZES[name]:,} parameters, so that {name} decides\n", flush=True)
            seconds = measure([str(suite), *further], slow_start=options.slow_start)
            print(f"\nThe command took {seconds:.0f} s.")
            print(compare(suite.with_stem("known-measured")), flush=True)


if __name__ == "__main__":
    main()
