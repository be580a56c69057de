"""Compare the time model of simulated networks, `teleport_bench.conditions.network`, with rounds on
real nodes.

    python suites/bench/network.py                    # delayed messages: four minutes, no root
    sudo python suites/bench/network.py --namespaces  # TCP between network namespaces: four minutes

Every node is a thread or a process, and makes the rounds of `teleport-bench launch`. In place of a
gradient it pauses for the time of the model. A message is delayed until a link of the model would
have delivered it. With --namespaces, messages are TCP packets, delayed by a program that connects a
TUN device of each node, since not every kernel has netem. Nothing leaves the machine.

Writes OUT/held.json or OUT/namespaces.json, and a table and a figure of both.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import fcntl
import heapq
import itertools
import json
import multiprocessing
import os
import select
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

import teleport_bench as tb
from teleport_bench.analysis.simulate import simulate
from teleport_bench.costs.machines import Machines
from teleport_bench.distributed.connections import Wire
from teleport_bench.distributed.executor import set_up_run
from teleport_bench.distributed.rendezvous import Rendezvous
from teleport_bench.distributed.threads import Mailboxes

NODES, ROUNDS = 8, 10
PARAMETERS = 2000
"""Size of a vector, which then fits into a packet."""


@dataclass(frozen=True)
class Case:
    """A run on a network, and the group of the table that it belongs to."""

    group: str
    run: dict[str, Any]
    network: dict[str, Any] = field(default_factory=dict)

    @property
    def name(self) -> str:
        active = self.run.get("active")
        what = f"TELEPORTATION, k = {active}" if active else f"D-SGD, {self.spec.topology['name']}"
        return what + (", momentum travels" if self.run.get("momentum") else "")

    @property
    def spec(self) -> tb.RunSpec:
        shared = {"nodes": NODES, "rounds": ROUNDS, "eval_every": ROUNDS, "lr": 0.1}
        problem = {"name": "quadratic", "family": "curvature", "dim": PARAMETERS}
        return tb.RunSpec(**({"problem": problem} | shared | self.run))

    def on(self, **network: Any) -> tb.Network:
        return tb.Network(**({"transmission": 0.0} | self.network | network))


DSGD: dict[str, Any] = {"algorithm": "dsgd"}


def teleportation(active: int, **more: Any) -> dict[str, Any]:
    return {"algorithm": "teleportation", "active": active, **more}


def cases() -> list[Case]:
    """Return all cases. The first ones have one vector per message, and only latency counts."""
    found = []
    for tau, mode in itertools.product((1, 5), ("synchronous", "barrier_free")):
        network = {"tau": tau, "mode": mode}
        found.append(Case("latency", DSGD, network))
        for k, form in itertools.product((2, 4), ("simple", "fused")):
            found.append(Case("latency", teleportation(k), network | {"form": form}))
    for form in ("simple", "fused"):
        run = teleportation(4, momentum=0.9)
        found.append(Case("two vectors in a message", run, {"tau": 5, "form": form}))
    slow = {"stragglers": {"share": 0.2, "factor": 5}}
    for mode, run in itertools.product(("synchronous", "barrier_free"), (DSGD, teleportation(4))):
        found.append(Case("gradients that vary", run, slow | {"mode": mode}))
    for run in (DSGD, DSGD | {"topology": "complete"}, teleportation(4, momentum=0.9)):
        found.append(Case("bandwidth", run, {"transmission": 0.5}))
    return found


Barrier = Callable[[], object]


def seconds_of(wire: Wire, case: Case, unit: float, barrier: Barrier) -> tuple[float, float]:
    """Make the rounds of one node, and return the times at which the rounds began and ended.

    unit: seconds of a message over a preferred link. barrier: waits for all nodes in no time.
    """
    spec, network, t = case.spec, case.on(), 0
    machines = Machines(network, spec.resolve().member, 4 * PARAMETERS)

    def step(x: Tensor, gradient: Tensor) -> Tensor:
        (token,) = nodes.tokens(t)
        time.sleep(unit * machines.gradient_times(t, nodes.holders(t))[token])
        return x - 0.1 * gradient

    options = {"barrier": barrier} if network.mode == "synchronous" else {}
    _, nodes = set_up_run(spec, wire, form=network.form, own_step=step, **options)
    making = nodes.rounds()
    next(making)
    barrier()
    began = time.monotonic()
    for t, *_ in making:  # noqa: B007 - `step` reads it
        pass
    return began, time.monotonic()


class Lines:
    """Computes when a message arrives on the network of a case.

    Each node sends one message after the other. The latency of the link follows: 1 between
    neighbours on a ring, and tau between other nodes.
    """

    def __init__(self, case: Case, unit: float) -> None:
        network = case.on()
        assert network.preferred["name"] == "ring"
        self._near, self._far = unit, unit * network.tau
        self._byte = unit * (network.transmission or 0.0) / (4 * PARAMETERS)
        self._free = [0.0] * NODES

    def __call__(self, source: int, to: int, size: int, now: float) -> float:
        self._free[source] = max(self._free[source], now) + self._byte * size
        near = (source - to) % NODES in (1, NODES - 1)
        return self._free[source] + (self._near if near else self._far)


def held(case: Case, unit: float) -> float:
    """Measure a case with a thread for each node, and delayed messages."""
    post, barrier = Mailboxes(NODES, Lines(case, unit)), threading.Barrier(NODES, timeout=60)
    case.spec.resolve()  # imports the modules that threads need
    spans = post.together(lambda wire: seconds_of(wire, case, unit, barrier.wait))
    return max(end for _, end in spans) - min(begin for begin, _ in spans)


# Each node has a network namespace. Its only exit is a TUN device, which `relay` reads.

CLONE_NEWNET, TUNSETIFF, IFF_TUN_NO_PI = 0x40000000, 0x400454CA, 0x1001
HOST = "10.77.0."


def enter(namespace: str) -> None:
    """Move this thread and its later children to a network namespace."""
    with open(namespace) as file:  # noqa: PTH123 - /proc has no other way
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")


def device(node: int) -> int:
    """Make a node's namespace with its TUN device, and return the file of the device."""
    name, home = f"tb{node}", f"/proc/{os.getpid()}/ns/net"
    subprocess.run(["ip", "netns", "add", name], check=True)
    with open(home) as back:  # noqa: PTH123
        enter(f"/run/netns/{name}")
        tun = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22s", name.encode(), IFF_TUN_NO_PI, b""))
        for command in (
            f"ip addr add {HOST}{node + 1}/24 dev {name}",
            f"ip link set {name} mtu 9000 up",
            "ip link set lo up",
        ):
            subprocess.run(command.split(), check=True)
        settings = Path("/proc/sys/net/ipv4")
        (settings / "tcp_congestion_control").write_text("reno")  # bbr measures, and paces
        (settings / "tcp_slow_start_after_idle").write_text("0")
        ctypes.CDLL(None).setns(back.fileno(), CLONE_NEWNET)
    return tun


def relay(devices: list[int], told: Any, unit: float) -> None:
    """Carry packets from device to device, each when it is due. told: a pipe that sends the number
    of each case, and None at the end."""
    lines: Lines | None = None
    waiting: list[tuple[float, int, int, bytes]] = []
    number = itertools.count()
    while True:
        wait = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        for ready in select.select([*devices, told], [], [], wait)[0]:
            if ready is told:
                if (case := told.recv()) is None:
                    return
                lines = Lines(cases()[case], unit)
                told.send(None)
                continue
            packet, now = os.read(ready, 65536), time.monotonic()
            to = packet[19] - 1
            if packet[0] >> 4 == 4 and 0 <= to < NODES:
                source = devices.index(ready)
                due = lines(source, to, len(packet), now) if lines else now
                heapq.heappush(waiting, (due, next(number), to, packet))
        while waiting and waiting[0][0] <= time.monotonic():
            _, _, to, packet = heapq.heappop(waiting)
            os.write(devices[to], packet)


def live(
    rank: int, chosen: list[int], unit: float, nodes: Any, everybody: Any, results: Any
) -> None:
    """Make the rounds of one node in its namespace, for one case after the other."""
    enter(f"/run/netns/tb{rank}")
    os.environ["GLOO_SOCKET_IFNAME"] = f"tb{rank}"
    torch.set_num_threads(1)
    world, store = Rendezvous(rank, NODES, f"{HOST}1", 29500).open()
    wire = world.join(store, "")
    for number in chosen:
        everybody.wait()  # wait until the relay has the case's number
        results.put(seconds_of(wire, cases()[number], unit, nodes.wait))
        wire.drain()


def in_namespaces(chosen: list[int], unit: float) -> Iterator[float]:
    """Measure cases with TCP between namespaces."""
    context: Any = multiprocessing.get_context("fork")
    devices, children = [], []
    try:
        for node in range(NODES):
            devices.append(device(node))
        told, theirs = context.Pipe()
        children.append(context.Process(target=relay, args=(devices, theirs, unit)))
        nodes, everybody = context.Barrier(NODES), context.Barrier(NODES + 1)
        results = context.SimpleQueue()
        for rank in range(NODES):
            arguments = rank, chosen, unit, nodes, everybody, results
            children.append(context.Process(target=live, args=arguments))
        for child in children:
            child.start()
        for number in chosen:
            told.send(number)
            told.recv()
            everybody.wait(120)
            spans = [results.get() for _ in range(NODES)]
            yield max(end for _, end in spans) - min(begin for begin, _ in spans)
        told.send(None)
    finally:
        for child in children:
            child.join(5)
            child.kill()
        for node, tun in enumerate(devices):
            os.close(tun)
            subprocess.run(["ip", "netns", "del", f"tb{node}"], check=False)


def predicted(case: Case, **network: Any) -> float:
    """Return the model's time of all rounds, in units."""
    return float(simulate(case.spec, case.on(**network), [ROUNDS]).time[0])


def undisturbed() -> None:
    """Raise the priority of this process if possible, since a busy core delays messages."""
    with contextlib.suppress(AttributeError, PermissionError):
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(5))


def measure(chosen: list[int], unit: float, namespaces: bool) -> list[dict[str, Any]]:
    """Measure cases by their number, one after the other."""
    undisturbed()
    every, rows = cases(), []
    again = [0, *chosen]  # the first case of a process takes longer
    times = in_namespaces(again, unit) if namespaces else (held(every[i], unit) for i in again)
    next(times)
    for number, seconds in zip(chosen, times, strict=True):
        case, network = every[number], every[number].on()
        rows.append(
            {
                "group": case.group,
                "run": case.name,
                "tau": network.tau,
                "mode": network.mode,
                "form": network.form if case.run.get("active") else "",
                "predicted": predicted(case),
                "without transmission": predicted(case, transmission=None),
                "measured": seconds / unit,
            }
        )
        print(" ".join(f"{v:.2f}" if isinstance(v, float) else str(v) for v in rows[-1].values()))
    return rows


KINDS = {"held": "held messages", "namespaces": "TCP"}
"""Ways to measure, with their names in the table and the figure."""


def report(out: Path) -> None:
    """Write README.md and the figure from the measurements."""
    import pandas as pd

    parts = []
    for kind, label in KINDS.items():
        if (path := out / f"{kind}.json").exists():
            made = json.loads(path.read_text())
            parts.append(pd.DataFrame(made["rows"]).assign(by=label))
    rows = pd.concat(parts)
    rows["ratio"] = rows["measured"] / rows["predicted"]
    draw(rows, out)
    unit = made["unit"]
    keys = ["group", "run", "tau", "mode", "form", "predicted", "without transmission"]
    table = rows.pivot(index=keys, columns="by", values=["measured", "ratio"])
    table = table.reindex(rows.drop_duplicates(keys).set_index(keys).index)
    table.columns = [label if name == "measured" else f"{label} / model" for name, label in table]
    table = table.reset_index().rename(columns={"predicted": "model", "group": "subject"})
    table["tau"] = table["tau"].map("{:g}".format)
    lines = table.round(2).to_markdown(index=False)
    low, high = rows["ratio"].min(), rows["ratio"].max()
    (out / "README.md").write_text(
        f"""# Simulated time, measured

{ROUNDS} rounds of {NODES} nodes, in units of a message over a preferred link. "model" is what
`conditions.network.Network` computes with `transmission` (0, and 0.5 in the last rows). By default,
without it, a message takes its time once for each vector in it, even if its node sends others.

The measured time is {low:.2f} to {high:.2f} times the time of the model. The excess is the work of
the processes, which the model omits: a few milliseconds per round, while a fast message takes
{unit * 1000:g} ms. `suites/bench/network.py` makes this page, and describes the method.

![Measured over simulated time](ratios.svg)

{lines}
"""
    )


def draw(rows: Any, out: Path) -> None:
    """Draw measured over simulated time for every case."""
    import matplotlib.pyplot as plt
    import seaborn as sns

    plt.rcParams["svg.hashsalt"] = "network"
    figure, axes = plt.subplots(figsize=(7, 3.5), layout="constrained")
    rows = rows.rename(columns={"group": "about", "by": "measured by"})
    sns.scatterplot(rows, x="predicted", y="ratio", hue="about", style="measured by", s=50, ax=axes)
    axes.axhline(1, color="0.6", linewidth=0.8, zorder=0)
    axes.set(xlabel="simulated time, in fast messages", ylabel="measured / simulated")
    axes.set(xlim=(0, None), ylim=(0.95, max(1.3, rows["ratio"].max() + 0.02)))
    sns.move_legend(axes, "center left", bbox_to_anchor=(1, 0.5), frameon=False)
    figure.savefig(out / "ratios.svg", metadata={"Date": None})
    plt.close(figure)


def main() -> None:
    """Measure, and write the table and the figure."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n\n")[0])
    parser.add_argument("--namespaces", action="store_true", help="TCP instead of held messages")
    parser.add_argument("--unit", type=float, default=0.1, help="seconds of a fast message")
    parser.add_argument("--cases", type=int, nargs="*", help="only print some cases, by number")
    parser.add_argument("--out", type=Path, default=Path("results/network"))
    options = parser.parse_args()
    if options.namespaces and os.geteuid():
        sys.exit("--namespaces needs root to make network namespaces: use sudo")
    rows = measure(options.cases or list(range(len(cases()))), options.unit, options.namespaces)
    if not options.cases:
        kind = "namespaces" if options.namespaces else "held"
        options.out.mkdir(parents=True, exist_ok=True)
        made = {"unit": options.unit, "nodes": NODES, "rounds": ROUNDS, "rows": rows}
        (options.out / f"{kind}.json").write_text(json.dumps(made, indent=1) + "\n")
        report(options.out)


if __name__ == "__main__":
    main()
