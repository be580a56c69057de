"""Budgets and simulated costs on many networks."""

import teleport_bench as tb
from pinned.runs import (
    BACKGROUND,
    BASE,
    GOSSIPED,
    ONE_PEER,
    SAMPLED,
    SLOW,
    STRAGGLING,
    STREAMING,
    TELE,
    UNEQUAL,
    with_options,
)

NETWORKS = {
    "table": {"latencies": "ping.csv", "latencies_unit": "ms", "compute": 0.001},
    "delays": {
        "latency": 2e-4,
        "delay": 5e-6,
        "distance": "paper",
        "transmission": 1e-4,
        "compute": 0.001,
    },
    "free": {
        "latencies": "ping.csv",
        "latencies_unit": "us",
        "compute": 1e-5,
        "mode": "barrier_free",
    },
}
MACHINE_NETWORKS = {
    name: {"name": name, "compute": SLOW} for name in ("datacenter", "wide_area")
} | {
    "home": {"name": "home", "compute": "machines.csv", "upload": "machines.csv", "form": "fused"},
    "phones": {"name": "phones", "compute": [0.1, 0.2, 0.1, 0.4], "server_bandwidth": "50 kbit/s"},
    "free": STRAGGLING | {"mode": "barrier_free", "all_reduce": "halving", "forward": 0.3},
}
ON_MACHINES = ("dsgd", "teleportation", "allreduce", "fedavg", "motef", "swift", "own_peers")
NAMED = ["datacenter", "wide_area", "regions", "home", "phones"]
CLOCKS = {f"{name}-v2": {"name": f"{name}-v2", "compute": SLOW} for name in NAMED} | {
    "overlap": UNEQUAL | {"overlap": True},
    "overhead": UNEQUAL | {"overhead": "1.3 ms", "latency": "3 ms"},
    "direct": UNEQUAL | {"all_reduce": "direct", "regions": [[0.001, 0.017], [0.019, 0.002]]},
    "free": STRAGGLING
    | {"overlap": True, "all_reduce": "fastest", "mode": "barrier_free", "form": "fused"},
    "ring of links": UNEQUAL | {"links": "ring"},
    "file of links": {
        "name": "home-v2",
        "compute": "machines.csv",
        "links": "edges.csv",
        "form": "fused",
    },
}
ON_CLOCKS = {name: {"algorithm": name} for name in ("dsgd", "allreduce", "gradient_tracking")} | {
    "overlap_sgp": {"algorithm": "overlap_sgp", "accumulate": 2},
    "teleportation": {
        "algorithm": "teleportation",
        "active": 2,
        "momentum": 0.5,
        "ending": "average",
    },
    "ahead": {"algorithm": "teleportation_ahead", "active": 2},
    "server": with_options("allreduce", mean_by="server"),
    "streaming": STREAMING,
    "background": BACKGROUND,
    "own_sparse": {"algorithm": "own_sparse"},
}
ON_LINKS = {
    "walk": {"algorithm": "teleportation_walk", "active": 2},
    "two trees": with_options("relaysgd", trees=2),
}
LIMITED_NETWORKS = {
    "phones": {"name": "phones-v2", "compute": SLOW, "form": "fused"},
    "fastest path": {
        "compute": 0.011,
        "links": "ring",
        "latencies": "ping.csv",
        "latencies_unit": "ms",
    },
}
LIMITED = {name: {"algorithm": name, "active": 3} for name in (*SAMPLED, "teleportation", "fedavg")}
LIMITED |= {name: {"algorithm": name} for name in ("lbfgs", "opapc", "swift", "own_silent")}


def network_of(**keys):
    """A network of 0.7.0, after the changelog's upgrade steps for its three defaults."""
    name = keys.get("name")
    if name and not name.endswith("-v2"):
        keys["name"] = f"{name}-v1"
    all_reduce = {} if name or "links" in keys else {"all_reduce": "ring"}
    return tb.Network(**{"form": "simple"} | all_reduce | keys)


def networks():
    found = {}
    for name, keys in NETWORKS.items():
        for own in ({}, TELE):
            costs = tb.simulate(tb.RunSpec(**BASE | own | {"nodes": 4}), network_of(**keys))
            found[f"{name} {own}"] = [float(costs.time[-1]), int(costs.busiest_bytes[-1])]
    return {name: dict(enumerate(costs)) for name, costs in found.items()}


def machines():
    """The rounds that three seconds pay for, and their costs."""
    found = {}
    for name, keys in MACHINE_NETWORKS.items():
        network = network_of(**keys)
        for method in ON_MACHINES:
            own = {"active": 2} if method in ("teleportation", "fedavg") else {}
            spec = tb.RunSpec(**BASE | own | {"nodes": 4, "algorithm": method})
            spec = tb.with_budget(spec, network, "3 s")
            costs = tb.simulate(tb.run(spec, "cpu") if spec.budget else spec, network)
            parts = ["rounds", "time", "total_bytes", "busiest_bytes", "idle_share", "staleness"]
            found[f"{name}, {method}"] = {k: float(getattr(costs, k)[-1]) for k in parts}
            found[f"{name}, {method}"]["id"] = spec.id
    return found


def clocks():
    """The rounds that two seconds pay for with `overlap`, `overhead`, `all_reduce` and `links`."""
    found = {}
    for name, keys in CLOCKS.items():
        network = network_of(**keys)
        graph = {"topology": "network"} if "links" in keys else {}
        for method, own in (ON_CLOCKS | (ON_LINKS if graph else {})).items():
            spec = tb.RunSpec(**BASE | own | {"nodes": 4})
            spec = tb.with_budget(spec, network, "2 s", **graph)
            costs = tb.simulate(spec, network)
            parts = ["rounds", "time", "total_bytes"]
            values = {k: float(f"{getattr(costs, k)[-1]:.8g}") for k in parts} | {"id": spec.id}
            if graph:
                values["gap"] = tb.run(spec, "cpu").final("objective_gap")
            found[f"{name}, {method}"] = values
    return found


def two_limits():
    """The rounds and costs of budgets that the time ends, and of those that the gradients end."""
    found = {}
    for name, keys in LIMITED_NETWORKS.items():
        network = network_of(**keys)
        for method, own in LIMITED.items():
            for budget in ("3 s or 4000 gradients", "30 s or 40 gradients"):
                spec = tb.with_budget(tb.RunSpec(**BASE | own | {"nodes": 4}), network, budget)
                costs = tb.simulate(tb.run(spec, "cpu") if spec.budget else spec, network)
                parts = ["rounds", "time", "total_bytes"]
                values = {k: float(f"{getattr(costs, k)[-1]:.8g}") for k in parts}
                found[f"{name}, {method}, {budget}"] = values | {"id": spec.id}
    return found


def new_costs():
    """A gossiped momentum doubles a message and takes two hops; names may end a row of
    latencies."""
    network = network_of(name="home-v2", compute=SLOW, form="fused")
    cases = {name: (own, network) for name, own in (GOSSIPED | ONE_PEER).items()}
    cases["names last"] = {"nodes": 4}, network_of(**NETWORKS["table"] | {"latencies": "last.csv"})
    costs = {name: tb.simulate(tb.RunSpec(**BASE | own), on) for name, (own, on) in cases.items()}
    return {
        k: {"time": float(c.time[-1]), "bytes": int(c.total_bytes[-1])} for k, c in costs.items()
    }
