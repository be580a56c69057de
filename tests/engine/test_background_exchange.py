"""AD-PSGD with active and passive nodes, against a loop whose messages carry copies of models."""

import numpy as np
import pytest
import torch
from event_loop import Loop, World
from scipy.sparse.csgraph import connected_components

import teleport_bench as tb
from teleport_bench.costs.background import choose_active
from teleport_bench.engine.fleet import Fleet

BACKGROUND = {"name": "ad_psgd_async", "exchange": "background"}
QUADRATIC = {"name": "quadratic", "dim": 6, "zeta2": 2.0, "sigma2": 0.0, "mu": 0.3}


def spec(**settings):
    defaults = {"algorithm": BACKGROUND, "nodes": 8, "problem": QUADRATIC, "lr": 0.05, "rounds": 70}
    return tb.RunSpec(**defaults | settings)


def links_and_roles(W):
    linked = (W + W.T > 0) & ~np.eye(len(W), dtype=bool)
    return linked, np.array(choose_active([np.flatnonzero(row).tolist() for row in linked]))


class BackgroundLoop(Loop):
    """An active node is locked from its request to the answer. The step size must be constant."""

    def background(self, i):
        if self.locked[i] or not self.left:
            self.waiting.append(i)
            return
        linked, is_active = links_and_roles(self.world.W)
        luck, missed = next(self.luck), self.changes[i] - self.changes_when_read[i]
        stepped = self.x[i] - self.direction(i, self.z[i])
        self.begin(i)
        self.z[i] = stepped
        if not is_active[i]:
            self.x[i] = stepped
            self.note(self.now, 0, missed)
            return
        passive = np.flatnonzero(linked[i] & ~is_active)
        j = passive[int(luck * len(passive))]
        self.locked[i] = True
        self.at(self.arrival(i, j), self.request, i, j, stepped, missed)

    def arrival(self, i, j):
        w = self.world
        self.upload_free[i] = max(self.now, self.upload_free[i]) + self.size / w.upload[i]
        self.download_free[j] = max(self.now, self.download_free[j]) + self.size / w.download[j]
        return max(self.upload_free[i], self.download_free[j]) + w.latencies[i][j]

    def request(self, i, j, model, missed):
        if self.left:
            end = self.arrival(j, i)
            self.at(end, self.answer, i, self.x[j])
            self.x[j] = (self.x[j] + model) / 2
            self.changes[j] += 1
            self.note(end, 2, missed)

    def answer(self, i, model):
        self.x[i], self.locked[i] = (self.z[i] + model) / 2, False
        self.changes[i] += 1
        if i in self.waiting:
            self.waiting.remove(i)
            self.background(i)


@pytest.mark.parametrize(
    ("graph", "sending", "seed"),
    [("ring", 0.05, 0), ("star", 0.5, 1), ("complete", 3.0, 2), ("exponential", 1.0, 3)],
)
def test_iterates_and_costs_equal_those_of_the_loop(graph, sending, seed, compiled):
    n = 9
    world = World.random(tb.topology(graph, n).matrix().numpy(), seed, 8 * 6, sending)
    settings = {"nodes": n, "topology": graph, "seed": seed, "network": world.network()}
    run = spec(momentum=0.5, precision="float64", **settings)
    functions = run.resolve().problem.world(seed, n)
    H, v, optimum = map(torch.from_numpy, (functions.hessian, functions.v, functions.optimum))

    def gradient(x, node, *_):
        return H[node] @ (x - optimum) + v[node]

    x0 = Fleet([run]).start()["x"][0]
    trace = BackgroundLoop("background", world, x0, gradient, lambda _: run.lr, 0.5).run(run.rounds)
    fleet = Fleet([run.varied(seed=7), run], compiled=compiled)
    _, outcome = fleet.advance()
    torch.testing.assert_close(fleet.final[n:], torch.stack(trace.x), rtol=0, atol=1e-12)

    costs = tb.simulate(run, tb.Network(**world.network()))
    time = trace.times[-1]
    computing = sum(min(end, time) - start for start, end in trace.computing)
    assert costs.time[-1] == pytest.approx(time, rel=1e-12)
    assert costs.total_bytes[-1] == outcome.curves["bytes_total"][-1] == 48 * sum(trace.sent)
    assert costs.staleness[-1] == pytest.approx(np.mean(trace.staleness))
    assert costs.idle_share[-1] == pytest.approx(1 - computing / (n * time))


@pytest.mark.parametrize("bipartite", [False, True])
def test_the_links_between_the_roles_connect_any_graph(bipartite):
    rng = np.random.default_rng(0)
    for n in range(2, 40):
        side = rng.random(n) < 0.5 if bipartite else np.arange(n)
        linked, is_active = links_and_roles((rng.random((n, n)) < 2 / n) & (side[:, None] != side))
        used = linked & (is_active[:, None] != is_active)
        assert connected_components(used)[0] == connected_components(linked)[0]
        assert used.sum() >= linked.sum() * (1 if bipartite else 0.5)


@pytest.mark.parametrize(
    ("machines", "round_trip"),
    [({"latency": 0.1}, 0.2), ({"latency": 2}, 4), ({"latency": 2, "overhead": 0.5}, 5)],
)
def test_passive_nodes_never_wait_and_active_ones_for_a_round_trip(machines, round_trip):
    network = tb.Network(compute=1, **machines)
    time = tb.simulate(spec(nodes=2, rounds=500, network=network), network).time[-1]
    assert 2 * 500 / time == pytest.approx(1 + 1 / max(1, round_trip), rel=0.01)


def test_an_exchange_pays_for_each_link():
    """On a ring of 8, nodes of the other role are 1 or 3 links away."""
    networks = [tb.Network(compute=1, latency=0.01, links=links) for links in (None, "ring")]
    direct, routed = (
        tb.simulate(spec(topology="complete", network=network), network).total_bytes[-1]
        for network in networks
    )
    assert routed / direct == pytest.approx(2, rel=0.1)


def test_the_default_is_in_the_background_and_ids_leave_out_the_locked_exchange():
    assert spec(algorithm="ad_psgd_async").id == spec().id
    locked = BACKGROUND | {"exchange": "locked"}
    as_in_0_7_0 = spec(algorithm=locked, problem=QUADRATIC | {"draw_optimum": False})
    assert as_in_0_7_0.id == "75ee355e848e"
