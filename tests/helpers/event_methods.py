"""What waits for what in some methods, written from their equations for the event simulation."""

import functools

import events
import networkx as nx
import numpy as np
from event_rules import Protocol

import teleport_bench as tb

PARAMETERS = 240
VECTOR = 4 * PARAMETERS


def dsgd(p):
    """x <- W (x - eta g(x))"""
    x = None
    for _ in p.rounds():
        x = p.gossip(VECTOR, p.gradient(x))


def extra(p):
    """x <- W x - eta g(x) + c, where c sums earlier gossips"""
    x = []
    for _ in p.rounds():
        x = [p.gradient(*x), p.gossip(VECTOR, *x)]


def gradient_tracking(p):
    """y <- W y + g(x) - g_old, x <- W (x - eta y)"""
    x = mixed_y = None
    for _ in p.rounds():
        y = p.gradient(x), mixed_y
        x, mixed_y = p.gossip(VECTOR, *y), p.gossip(VECTOR, *y)


def teleportation(p):
    """x <- fetch(x), m <- beta fetch(m) + g(x), x <- W (x - eta m)"""
    x, m = None, []
    for _ in p.rounds():
        x = p.teleport(VECTOR, x)
        fetched = p.teleport(VECTOR, *m, n_overheads=0) if p.spec.momentum else None
        m = [fetched, p.gradient(x)]
        x = p.gossip(VECTOR, *m)
    if p.spec.ending == "average":
        p.final_average(VECTOR)


def fused(p):
    """y <- x - eta g(x), where the new holders compute x = W y"""
    y = None
    for _ in p.rounds():
        y = p.gradient(p.teleport(VECTOR, y, fused=True))
    p.gossip(VECTOR, y)


def ahead(p):
    """x <- W (fetch(x) - eta g(fetch(z))), where z is the x that the round before had to fetch"""
    x = z = None
    for _ in p.rounds():
        gradient = p.gradient(p.teleport(VECTOR, z, n_overheads=0))
        x, z = p.gossip(VECTOR, p.teleport(VECTOR, x), gradient), x


def all_reduce(p, size=VECTOR):
    """x <- x - eta mean(C(g(x)))"""
    x = None
    for _ in p.rounds():
        x = p.mean(size, p.gradient(x), whole=VECTOR)


def moshpit(p):
    """x <- the mean of x - eta g(x) in a group"""
    x = None
    for t in p.rounds():
        groups = nx.connected_components(nx.Graph(events.links_of(p.spec, t)))
        x = p.mean(VECTOR, p.gradient(x), groups=[*map(sorted, groups)])


def fedavg(p):
    """New clients get the server's mean, take two steps, and send the result."""
    mean = None
    for t in p.rounds():
        x = p.download(VECTOR, mean) if t else None
        mean = p.upload(VECTOR, p.gradient(p.gradient(x)))


def streaming_diloco(p):
    """After every (H / F)-th step a fragment is averaged, and tau steps later it enters x."""
    n_steps, n_fragments, delay = map(p.spec.algorithm.get, ("local_steps", "fragments", "delay"))
    x, mean_after = [], {}
    for t in p.rounds():
        for step in range(t * n_steps, (t + 1) * n_steps):
            gradient = p.gradient(*x)
            if (step + 1) % (n_steps // n_fragments) == 0:
                # Phases know no slices, and all fragments are parts of one tensor z.
                z = () if p.network.get("overlap") else mean_after.values()
                mean_after[step] = p.mean(VECTOR / n_fragments, gradient, *z)
            x = [gradient, mean_after.get(step - delay)]


class SparseMean(tb.Algorithm):
    """Steps along the mean of compressed gradients. Register it as "sparse_mean"."""

    label = "Sparse mean"

    def __init__(self, *, share: float = 0.1):
        self.compressor = tb.COMPRESSORS.build(
            tb.COMPRESSORS.resolve({"name": "top_k", "share": share})
        )

    def step(self, state, r):
        mean = r.mean(r.compress(r.gradient(state["x"])))
        return {"x": r.combine((1, state["x"]), (-r.lr, mean))}


def _streaming(fragments, delay):
    options = {"local_steps": 4, "fragments": fragments, "delay": delay}
    return streaming_diloco, {"algorithm": {"name": "streaming_diloco", **options}}


def _sparse(share):
    size = 8 * round(share * PARAMETERS)  # values and their indices
    run = {"algorithm": {"name": "sparse_mean", "share": share}}
    return functools.partial(all_reduce, size=size), run


TOKENS = {"algorithm": "teleportation", "active": 4}
METHODS = {
    "D-SGD": (dsgd, {"algorithm": "dsgd"}),
    "EXTRA": (extra, {"algorithm": "extra"}),
    "gradient tracking": (gradient_tracking, {"algorithm": "gradient_tracking"}),
    "TELEPORTATION": (teleportation, TOKENS),
    "fused": (fused, TOKENS),
    "momentum that travels": (teleportation, TOKENS | {"momentum": 0.9}),
    "ahead": (ahead, TOKENS | {"algorithm": "teleportation_ahead"}),
    "final average": (teleportation, TOKENS | {"ending": "average"}),
    "all-reduce": (all_reduce, {"algorithm": "allreduce"}),
    "mean of the top 5 %": _sparse(0.05),
    "mean of the top 25 %": _sparse(0.25),
    "Moshpit": (moshpit, {"algorithm": "moshpit"}),
    "FedAvg": (fedavg, {"algorithm": {"name": "fedavg", "local_steps": 2}, "active": 5}),
    "Streaming DiLoCo": _streaming(fragments=2, delay=1),
    "several fragments under way": _streaming(fragments=4, delay=3),
}
"""By name: the function that lists a method's tasks, and the settings of its run."""

SETTINGS = {
    "direct": {"all_reduce": "direct"},
    "fastest": {"all_reduce": "fastest"},
    "overhead": {"all_reduce": "ring", "overhead": 0.1},
    "links": {"links": "torus"},
    "overlap": {"overlap": True},
    "all but links": {"all_reduce": "fastest", "overhead": 0.1, "overlap": True},
    "all": {"overhead": 0.1, "overlap": True, "links": "torus"},
}

CASES = [
    (method, name)
    for method in METHODS
    for name, settings in SETTINGS.items()
    if method != "ahead" or "overlap" in settings  # without it, that method has a rule of its own
]


def draw_machines(seed, n=12, vector=VECTOR):
    """Draw nodes whose gradients and vectors take about a second, or a few times more or less."""
    random = np.random.default_rng(seed)
    compute, upload, download = random.lognormal(sigma=0.7, size=(3, n))
    return {
        "compute": compute.tolist(),
        "upload": (vector * upload).tolist(),
        "download": (vector * download).tolist(),
        "latency": random.uniform(0, 0.2),
    }


def clock_over_events(method, seed, rounds=6, *, buffers=True, **settings):
    """Return the clock's time over the event simulation's, on 12 random machines."""
    describe, run = METHODS[method]
    spec = tb.RunSpec(nodes=12, rounds=rounds, seed=seed, problem="quadratic", lr=0.1, **run)
    network = draw_machines(seed) | {"form": "fused" if describe is fused else "simple"} | settings
    protocol = Protocol(spec, network, buffers=buffers)
    describe(protocol)
    time = tb.simulate(spec, tb.Network(**network), [rounds], PARAMETERS).time[0]
    return float(time / protocol.duration())
