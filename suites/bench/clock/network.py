"""Compare simulated time, `teleport_bench.Network`, with rounds on real nodes.

    python suites/bench/clock/network.py                    # delayed messages: 4 minutes, no root
    sudo python suites/bench/clock/network.py --namespaces  # TCP between namespaces: four minutes
    sudo python suites/bench/clock/network.py --unequal     # TCP over unequal links: three minutes
    sudo python suites/bench/clock/network.py --overlap     # TCP, methods that overlap: six minutes
    sudo python suites/bench/clock/network.py --idle        # TCP with and without slow start
    python suites/bench/clock/network.py --report           # stored times, with today's clock

Every node is a thread or a process, and makes the rounds of `teleport-bench launch`. In place of a
gradient it pauses for the time of the model. A message is delayed until a link of the model would
have delivered it. With --namespaces, messages are TCP packets, delayed by a program that connects a
TUN device of each node, since not every kernel has netem. With --unequal, no program of ours is in
their way: the nodes hang on a bridge, and the kernel limits each direction of their links with a
token bucket. --overlap uses the first for its latencies, and the second for its bandwidths. Nothing
leaves the machine.

In its namespaces TCP uses reno, and net.ipv4.tcp_slow_start_after_idle is 0. --idle also measures
with Linux's default of 1. The settings of the machine itself are not changed.

Writes OUT/held.json, namespaces.json, unequal.json, overlap.json or idle.json, and tables and
figures of all.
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
import statistics
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

import teleport_bench as tb
from teleport_bench.analysis.simulate import simulate
from teleport_bench.costs.machines import Machines
from teleport_bench.distributed.connections import Wire
from teleport_bench.distributed.rendezvous import Rendezvous
from teleport_bench.distributed.runs import set_up_run
from teleport_bench.distributed.threads import Mailboxes

sys.path.append(str(Path(__file__).parents[3] / "tests" / "helpers"))
import events

NODES, ROUNDS = 8, 10
PARAMETERS = 2000
"""Size of a vector, which then fits into a packet."""

UPLOAD = [1e6, 2e6, 0.5e6, 1e6, 4e6, 1e6, 2e6, 0.5e6]
DOWNLOAD = [2e6, 1e6, 2e6, 4e6, 1e6, 0.5e6, 4e6, 1e6]
"""The bytes per second of each node's link in the unequal cases. Node 0 is the hub of the star."""

BUFFER = 0.1
"""The seconds of traffic that wait at such a link before it drops packets."""

COMPUTE, LATENCY, RATE = 0.05, 0.1, 1e6
"""In the cases of overlap: the seconds of a gradient and of a link, or its bytes per second."""

REPEATS = 3
"""These cases report the median of so many runs."""


@dataclass(frozen=True)
class Case:
    """A run on a network, and the group of the table that it belongs to."""

    group: str
    run: dict[str, Any]
    network: dict[str, Any] = field(default_factory=dict)
    parameters: int = PARAMETERS
    label: str = ""
    slow_start: bool = False
    """Whether TCP starts slowly after each pause, as it does by default."""

    @property
    def name(self) -> str:
        if self.label:
            return self.label
        active = self.run.get("active")
        what = f"TELEPORTATION, k = {active}" if active else f"D-SGD, {self.spec.topology['name']}"
        return what + (", momentum travels" if self.run.get("momentum") else "")

    @property
    def spec(self) -> tb.RunSpec:
        shared = {"nodes": NODES, "rounds": ROUNDS, "eval_every": ROUNDS, "lr": 0.1}
        problem = {"name": "quadratic", "family": "curvature", "dim": self.parameters}
        return tb.RunSpec(**({"problem": problem} | shared | self.run))

    def on(self, **network: Any) -> tb.Network:
        default = {} if self.network.keys() & {"upload", "latency"} else {"transmission": 0.0}
        # the forms that the real nodes of a case take, unless it names others
        forms = {"form": "simple", "all_reduce": "ring"}
        return tb.Network(**(default | forms | self.network | network))


DSGD: dict[str, Any] = {"algorithm": "dsgd"}


def teleportation(active: int, **more: Any) -> dict[str, Any]:
    return {"algorithm": "teleportation", "active": active, **more}


def cases() -> list[Case]:
    """Return the cases on equal links. In the first ones, only latency counts."""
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


def unequal_cases() -> list[Case]:
    """Return the cases on links of unequal bandwidth, in seconds. A vector has 100 kB."""
    machines = {"compute": 0.1, "upload": UPLOAD, "download": DOWNLOAD}
    runs = [
        (DSGD, "simple"),
        (DSGD | {"topology": "star"}, "simple"),
        (teleportation(4), "simple"),
        (teleportation(4), "fused"),
        (teleportation(NODES), "simple"),
    ]
    return [
        Case("unequal", run | {"rounds": 15}, machines | {"mode": mode, "form": form}, 25_000)
        for (run, form), mode in itertools.product(runs, ("synchronous", "barrier_free"))
    ]


def overlap_cases() -> list[Case]:
    """Return the cases of overlap, in seconds: where latency decides, and where bandwidth does."""
    ahead = {"algorithm": "teleportation_ahead", "active": 4}
    streaming = {"name": "streaming_diloco", "local_steps": 8, "fragments": 2, "delay": 3}
    runs = [
        ("D-SGD", DSGD, "simple"),
        ("TELEPORTATION", teleportation(4), "simple"),
        ("TELEPORTATION", teleportation(4), "fused"),
        ("Gradient tracking", {"algorithm": "gradient_tracking"}, "simple"),
        ("TELEPORTATION, ahead", ahead, "simple"),
        ("TELEPORTATION, ahead", ahead, "fused"),
        ("All-reduce SGD", {"algorithm": "allreduce"}, "simple"),
        ("Streaming DiLoCo", {"algorithm": streaming}, "simple"),
    ]
    clock = {"compute": COMPUTE, "overlap": True, "all_reduce": "fastest"}
    links = [
        ("latency", {"latency": LATENCY}, PARAMETERS),
        ("bandwidth", {"upload": RATE, "download": RATE}, 25_000),
    ]
    return [
        Case(group, run | {"rounds": 12}, clock | link | {"form": form}, parameters, label)
        for (group, link, parameters), (label, run, form) in itertools.product(links, runs)
    ]


def idle_cases() -> list[Case]:
    """Return cases with and without slow start. A vector of 100 kB exceeds TCP's first window."""
    runs = [
        ("D-SGD", DSGD, "simple"),
        ("TELEPORTATION", teleportation(4), "simple"),
        ("TELEPORTATION", teleportation(4), "fused"),
    ]
    clock = {"compute": COMPUTE, "overlap": True, "latency": LATENCY}
    return [
        Case(str(setting), run | {"rounds": 12}, clock | {"form": form}, 25_000, label, setting > 0)
        for setting, (label, run, form) in itertools.product((0, 1), runs)
    ]


Barrier = Callable[[], object]


def seconds_of(wire: Wire, case: Case, unit: float, barrier: Barrier) -> tuple[float, float]:
    """Make the rounds of one node, and return the times at which the rounds began and ended.

    unit: seconds of a message over a preferred link. barrier: waits for all nodes in no time.
    """
    spec, network, t = case.spec, case.on(), 0
    machines = Machines(network, spec.resolve().member, 4 * case.parameters)

    def step(x: Tensor, gradient: Tensor) -> Tensor:
        (token,) = nodes.tokens(t)
        time.sleep(unit * machines.gradient_times(t, nodes.holders(t))[token])
        return x - 0.1 * gradient

    def gradient(*arguments: Tensor) -> Tensor:
        time.sleep(unit * COMPUTE)
        return quick_gradient(*arguments)

    if network.overlap:  # as under `launch`: no barriers, and the algorithm's own steps
        fleet, nodes = set_up_run(spec, wire, form=network.form)
        quick_gradient, fleet.context.problem.gradient = fleet.context.problem.gradient, gradient
    else:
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
        if "latency" in case.network:
            self._near = self._far = unit * case.network["latency"]
        else:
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


# Each node has a network namespace. Its only exit is a TUN device, which `relay` reads, or a link
# to a bridge in a further namespace.

CLONE_NEWNET, TUNSETIFF, IFF_TUN_NO_PI = 0x40000000, 0x400454CA, 0x1001
HOST = "10.77.0."
SWITCH = "tbswitch"


def call(*commands: str) -> None:
    """Run some programs, one after the other."""
    for command in commands:
        subprocess.run(command.split(), check=True)


def enter(namespace: str) -> None:
    """Move this thread and its later children to a network namespace."""
    with open(namespace) as file:  # noqa: PTH123 - /proc has no other way
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")


@contextlib.contextmanager
def inside(name: str) -> Iterator[None]:
    """Move this thread to a named network namespace for a while."""
    with open(f"/proc/{os.getpid()}/ns/net") as home:  # noqa: PTH123
        enter(f"/run/netns/{name}")
        try:
            yield
        finally:
            ctypes.CDLL(None).setns(home.fileno(), CLONE_NEWNET)


def add_namespace(name: str, cleanup: contextlib.ExitStack) -> None:
    """Make a network namespace, which `cleanup` deletes."""
    call(f"ip netns add {name}")
    cleanup.callback(call, f"ip netns del {name}")


def configure(node: int, mtu: int, *, slow_start: bool) -> None:
    """Give a node's device its address, and set up TCP. The thread must be in its namespace."""
    name = f"tb{node}"
    call(f"ip addr add {HOST}{node + 1}/24 dev {name}", f"ip link set {name} mtu {mtu} up")
    call("ip link set lo up")
    settings = Path("/proc/sys/net/ipv4")
    (settings / "tcp_congestion_control").write_text("reno")  # bbr measures, and paces
    (settings / "tcp_slow_start_after_idle").write_text(str(int(slow_start)))


def device(node: int, cleanup: contextlib.ExitStack, *, slow_start: bool) -> int:
    """Give a node's namespace a TUN device, and return the file of the device."""
    name = f"tb{node}"
    with inside(name):
        tun = os.open("/dev/net/tun", os.O_RDWR)
        cleanup.callback(os.close, tun)
        fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22s", name.encode(), IFF_TUN_NO_PI, b""))
        configure(node, mtu=9000, slow_start=slow_start)
    return tun


def connect_to_bridge(cleanup: contextlib.ExitStack, case: Case) -> None:
    """Connect the namespaces of all nodes to a bridge, by links with the bandwidths of a case."""
    upload, download = (np.broadcast_to(case.network[way], NODES) for way in ("upload", "download"))

    def limit(name: str, rate: float) -> None:
        bucket = f"rate {8 * rate:.0f}bit burst 4000 limit {BUFFER * rate:.0f}"
        call(f"tc qdisc add dev {name} root tbf {bucket}")

    add_namespace(SWITCH, cleanup)
    with inside(SWITCH):
        call("ip link add name switch up type bridge")
    for node in range(NODES):
        name, port = f"tb{node}", f"port{node}"
        with inside(SWITCH):
            call(f"ip link add name {port} type veth peer name {name} netns {name}")
            call(f"ip link set {port} master switch up")
            limit(port, download[node])
        with inside(name):
            configure(node, mtu=1500, slow_start=case.slow_start)
            limit(name, upload[node])


def relay(devices: list[int], told: Any, unit: float) -> None:
    """Carry packets from device to device, each when it is due. told: a pipe that sends each
    case, or a function like `Lines`, and None at the end."""
    lines: Lines | None = None
    waiting: list[tuple[float, int, int, bytes]] = []
    number = itertools.count()
    while True:
        wait = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        for ready in select.select([*devices, told], [], [], wait)[0]:
            if ready is told:
                if (case := told.recv()) is None:
                    return
                lines = case if callable(case) else Lines(case, unit)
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
    rank: int, chosen: list[Case], unit: float, nodes: Any, everybody: Any, results: Any
) -> None:
    """Make the rounds of one node in its namespace, for one case after the other."""
    enter(f"/run/netns/tb{rank}")
    os.environ["GLOO_SOCKET_IFNAME"] = f"tb{rank}"
    torch.set_num_threads(1)
    world, store = Rendezvous(rank, NODES, f"{HOST}1", 29500).open()
    wire, _ = world.join(store, "")
    for case in chosen:
        everybody.wait()  # wait until the network is ready for the case
        results.put(seconds_of(wire, case, unit, nodes.wait))
        wire.drain()


def in_namespaces(chosen: list[Case], unit: float) -> Generator[float]:
    """Measure cases with TCP between namespaces: with the first one's bandwidths, or the relay."""
    is_bridged = "upload" in chosen[0].network
    context: Any = multiprocessing.get_context("fork")
    with contextlib.ExitStack() as cleanup:

        def start(target: Callable[..., None], *arguments: Any) -> None:
            child = context.Process(target=target, args=arguments)
            child.start()
            cleanup.callback(child.kill)
            cleanup.callback(child.join, 1)

        for node in range(NODES):
            add_namespace(f"tb{node}", cleanup)
        told, theirs = context.Pipe()
        if is_bridged:
            connect_to_bridge(cleanup, chosen[0])
        else:
            slow_start = chosen[0].slow_start
            devices = [device(node, cleanup, slow_start=slow_start) for node in range(NODES)]
            start(relay, devices, theirs, unit)
        nodes, everybody = context.Barrier(NODES), context.Barrier(NODES + 1)
        results = context.Queue()
        for rank in range(NODES):
            start(live, rank, chosen, unit, nodes, everybody, results)
        for case in chosen:
            if not is_bridged:
                told.send(case)
                told.recv()
            everybody.wait(120)
            spans = [results.get(timeout=120) for _ in range(NODES)]
            yield max(end for _, end in spans) - min(begin for begin, _ in spans)
        told.send(None)


def predicted(case: Case, **network: Any) -> float:
    """Return the clock's time of all rounds, in units."""
    return float(simulate(case.spec, case.on(**network), [case.spec.rounds]).time[0])


def by_events(case: Case) -> float:
    """Return the seconds of an unequal case in the event simulation, which shares links fairly."""
    network = case.on()
    world = events.World(NODES, compute=network.compute, upload=UPLOAD, download=DOWNLOAD)
    steps = events.steps_of(case.spec, 4 * case.parameters, fused=network.form == "fused")
    return events.duration(world, steps, barriers=network.mode == "synchronous")


def describe(case: Case) -> dict[str, Any]:
    """Return the row of a case without its measurement: its settings and its simulated times."""
    network = case.on()
    row = {
        "group": case.group,
        "run": case.name,
        "tau": network.tau,
        "mode": network.mode,
        "form": network.form if case.run.get("active") else "",
        "predicted": predicted(case),
    }
    if network.overlap:
        return row | {"without overlap": predicted(case, overlap=False)}
    if network.has_bandwidths:
        return row | {"events": by_events(case)}
    return row | {"without transmission": predicted(case, transmission=None)}


def undisturbed() -> None:
    """Raise the priority of this process if possible, since a busy core delays messages."""
    with contextlib.suppress(AttributeError, PermissionError):
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(5))


IN_SECONDS = {"unequal": unequal_cases, "overlap": overlap_cases, "idle": idle_cases}
"""The kinds of measurements that have cases of their own, whose times are seconds."""


def cases_of(kind: str) -> list[Case]:
    """Return the cases that are measured as "held", "namespaces", or one of `IN_SECONDS`."""
    return IN_SECONDS.get(kind, cases)()


def measure(chosen: list[Case], unit: float, kind: str) -> list[dict[str, Any]]:
    """Measure cases one after the other, and return a row for each."""
    undisturbed()
    repeats = REPEATS if kind in ("overlap", "idle") else 1
    rows = []
    for _, group in itertools.groupby(chosen, lambda c: ("upload" in c.network, c.slow_start)):
        on_same_links = list(group)
        # the first case of a process takes longer
        again = [on_same_links[0], *(case for case in on_same_links for _ in range(repeats))]
        times = (held(c, unit) for c in again) if kind == "held" else in_namespaces(again, unit)
        with contextlib.closing(times):
            next(times)
            for case in on_same_links:
                seconds = statistics.median(itertools.islice(times, repeats))
                rows.append(describe(case) | {"measured": seconds / unit})
                print(*(f"{v:.2f}" if isinstance(v, float) else v for v in rows[-1].values()))
            next(times, None)  # lets the processes end
    return rows


KINDS = {"held": "held messages", "namespaces": "TCP"}
"""Ways to measure the cases on equal links, with their names in the table and the figure."""


def save(out: Path, kind: str, made: dict[str, Any]) -> None:
    """Write the measurements of one kind."""
    out.mkdir(parents=True, exist_ok=True)
    (out / f"{kind}.json").write_text(json.dumps(made, indent=1) + "\n")


def report(out: Path) -> None:
    """Simulate the stored cases with today's clock, and write the tables and the figure."""
    stored = {}
    for kind in (*KINDS, *IN_SECONDS):
        if (path := out / f"{kind}.json").exists():
            made = stored[kind] = json.loads(path.read_text())
            pairs = zip(made["rows"], cases_of(kind), strict=True)
            made["rows"] = [describe(case) | {"measured": row["measured"]} for row, case in pairs]
            save(out, kind, made)
    unequal, overlap, idle = (stored.pop(kind, None) for kind in IN_SECONDS)
    tables = {
        "overlap": overlap and table_of_overlap(overlap),
        "slow-start": idle and table_of_slow_start(idle),
        "equal-links": stored and table_of_equal_links(stored, out),
        "unequal-links": unequal and table_of_unequal_links(unequal),
    }
    (out / "tables").mkdir(parents=True, exist_ok=True)
    for name, text in tables.items():
        if text:
            (out / "tables" / f"{name}.md").write_text(text)


def table_of_overlap(made: dict[str, Any]) -> str:
    """Return the table of the cases of overlap as Markdown."""
    import pandas as pd

    names = {"group": "what decides", "predicted": "model", "measured": "TCP"}
    table = pd.DataFrame(made["rows"]).rename(columns=names)
    table = table[["what decides", "run", "form", "without overlap", "model", "TCP"]]
    ratios = table["TCP / model"] = table["TCP"] / table["model"]
    of_dsgd = ratios.groupby(table["what decides"]).transform("first")
    relative = table["relative to D-SGD"] = ratios / of_dsgd
    return f"""**Methods that overlap**

The seconds of {made["rounds"]} rounds of {NODES} nodes, as the median of {REPEATS} runs.
A gradient takes {COMPUTE * 1000:g} ms. Either a link has a latency of {LATENCY * 1000:g} ms,
or each node sends and receives {RATE / 1e6:g} MB/s and a vector has 100 kB.
Graphs are rings, and TELEPORTATION has k = 4. Streaming DiLoCo takes 8 steps in a round,
and uses each of its 2 fragments 3 steps after it was sent.

"model" is what `tb.simulate` computes with `overlap = true` and `all_reduce = "fastest"`. TCP and
the processes add time to every method, so the last column divides by the ratio of D-SGD. It is at
most {relative.max():.2f}.

{table.round(2).to_markdown(index=False)}
"""


def table_of_slow_start(made: dict[str, Any]) -> str:
    """Return the table of the cases with and without slow start as Markdown."""
    import pandas as pd

    setting = "tcp_slow_start_after_idle"
    names = {"group": setting, "predicted": "model", "measured": "TCP"}
    table = pd.DataFrame(made["rows"]).rename(columns=names)
    table = table[[setting, "run", "form", "model", "TCP"]]
    table["TCP / model"] = table["TCP"] / table["model"]
    return f"""**Slow start after a pause**

The seconds of {made["rounds"]} rounds of {NODES} nodes, as the median of {REPEATS} runs, with and
without Linux's default `{setting} = 1`. A gradient takes {COMPUTE * 1000:g} ms, a
link has a latency of {LATENCY * 1000:g} ms and packets of 9 kB, and a vector has 100 kB.
Graphs are rings, and TELEPORTATION has k = 4.

{table.round(2).to_markdown(index=False)}
"""


def table_of_equal_links(stored: dict[str, Any], out: Path) -> str:
    """Draw the figure of the cases on equal links, and return their table as Markdown."""
    import pandas as pd

    rows = pd.concat(
        [pd.DataFrame(made["rows"]).assign(by=KINDS[kind]) for kind, made in stored.items()]
    )
    rows["ratio"] = rows["measured"] / rows["predicted"]
    draw(rows, out)
    unit = [*stored.values()][-1]["unit"]
    keys = ["group", "run", "tau", "mode", "form", "predicted", "without transmission"]
    table = rows.pivot(index=keys, columns="by", values=["measured", "ratio"])
    table = table.reindex(rows.drop_duplicates(keys).set_index(keys).index)
    table.columns = [label if name == "measured" else f"{label} / model" for name, label in table]
    table = table.reset_index().rename(columns={"predicted": "model", "group": "subject"})
    table["tau"] = table["tau"].map("{:g}".format)
    low, high = rows["ratio"].min(), rows["ratio"].max()
    return f"""**Equal links**

{ROUNDS} rounds of {NODES} nodes, in units of a message over a preferred link. "model" is what
`tb.simulate` computes with `transmission` (0, and 0.5 in the last rows). By default, without it, a
message takes its time once for each vector in it, even if its node sends others.

The measured time is {low:.2f} to {high:.2f} times the time of the model. The excess is the work of
the processes, which the model omits: a few milliseconds per round, while a fast message takes
{unit * 1000:g} ms.

{table.round(2).to_markdown(index=False)}
"""


def table_of_unequal_links(made: dict[str, Any]) -> str:
    """Return the table of the cases on unequal links as Markdown."""
    import pandas as pd

    table = pd.DataFrame(made["rows"]).rename(columns={"predicted": "model", "measured": "TCP"})
    table = table[["run", "mode", "form", "model", "events", "TCP"]]
    ratios = table["TCP / model"] = table["TCP"] / table["model"]
    table["TCP / events"] = table["TCP"] / table["events"]
    upload, download = (", ".join(f"{r / 1e6:g}" for r in rates) for rates in (UPLOAD, DOWNLOAD))
    return f"""**Links of unequal bandwidth**

The seconds of {made["rounds"]} rounds of {NODES} nodes, with vectors of 100 kB and gradients of
0.1 s. The nodes send {upload} MB/s and receive {download} MB/s.
The first is the hub of the star. "model" is what `tb.simulate` computes, and "events" is the time
in an [event simulation](../../../docs/results/simulated-time.md) with fair sharing.

The measured time is {ratios.min():.2f} to {ratios.max():.2f} times the time of the model, and more
than 20 % above it in {(ratios > 1.2).sum()} of {len(table)} cases. Neither simulation has the
headers of packets, which add 4.6 %, or TCP's acknowledgements and lost packets. A link drops
packets when {BUFFER * 1000:g} ms of traffic are waiting.

{table.round(2).to_markdown(index=False)}
"""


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
    kinds = parser.add_mutually_exclusive_group()
    for kind, text in (
        ("namespaces", "TCP instead of held messages"),
        ("unequal", "only the cases on links of unequal bandwidth, with TCP"),
        ("overlap", "only the methods that overlap, with TCP"),
        ("idle", "only D-SGD and TELEPORTATION, with and without TCP's slow start after pauses"),
        ("report", "measure nothing; write the tables from the stored measurements"),
    ):
        kinds.add_argument(f"--{kind}", dest="kind", action="store_const", const=kind, help=text)
    parser.add_argument("--unit", type=float, default=0.1, help="seconds of a fast message")
    parser.add_argument("--cases", type=int, nargs="*", help="only print some cases, by number")
    parser.add_argument("--out", type=Path, default=Path("results/network"))
    options = parser.parse_args()
    kind = options.kind or "held"
    if kind not in ("held", "report") and os.geteuid():
        sys.exit(f"--{kind} needs root to make network namespaces: use sudo")
    if kind != "report":
        every = cases_of(kind)
        unit = 1.0 if kind in IN_SECONDS else options.unit
        rows = measure([every[i] for i in options.cases or range(len(every))], unit, kind)
        if options.cases:
            return
        made = {"unit": unit, "nodes": NODES, "rounds": every[0].spec.rounds, "rows": rows}
        save(options.out, kind, made)
    report(options.out)


if __name__ == "__main__":
    main()
