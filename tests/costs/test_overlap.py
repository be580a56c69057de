"""Overlap, direct all-reduces, overheads and links: closed forms, and what must hold for all."""

import tracemalloc

import networkx as nx
import numpy as np
import pytest

import teleport_bench as tb
from teleport_bench.analysis import simulate
from teleport_bench.costs.clock import Clock
from teleport_bench.costs.machines import Machines
from teleport_bench.costs.messages import AllToAll
from teleport_bench.costs.overlap import OverlapClock
from teleport_bench.costs.queues import IDLE_TIMES, Calendars
from teleport_bench.costs.routes import Routes
from teleport_bench.costs.spans import SpanLog

N = 9
VECTOR = 4 * 90


def a_run(algorithm, **settings):
    usual = {"nodes": N, "problem": {"name": "quadratic", "dim": 90}, "lr": 0.1, "rounds": 12}
    return tb.RunSpec(algorithm=algorithm, **usual | settings)


def own(step, **members):
    tb.ALGORITHMS.register("mine")(type("Mine", (tb.Algorithm,), {"step": step, **members}))
    return a_run("mine")


def round_time(spec, **network):
    early, late = tb.simulate(spec, tb.Network(**network), at=[20, 60]).time
    return pytest.approx((late - early) / 40)


def gossip_first(_, state, r):
    return {"x": r.mix(state["x"]) - r.gradient(state["x"])}


def gradient_first(_, state, r):
    return {"x": -r.gradient(state["x"]) + r.mix(state["x"])}


def used_a_round_later(_, state, r):
    g = r.gradient(state["x"])
    return {"x": state["x"] - g - state.get("mixed", g), "mixed": r.mix(g)}


@pytest.mark.parametrize("mode", ["synchronous", "barrier_free"])
@pytest.mark.parametrize("step", [gossip_first, gradient_first, used_a_round_later])
def test_a_round_takes_the_longer_of_computing_and_sending(step, mode):
    spec = own(step)
    assert round_time(spec, mode=mode, compute=3, upload=VECTOR) == 5
    assert round_time(spec, mode=mode, compute=3, upload=VECTOR, overlap=True) == 3
    assert round_time(spec, mode=mode, compute=1, upload=VECTOR, overlap=True) == 2


def test_a_result_that_is_kept_on_self_hides_no_dependence():
    def step(self, state, r):
        self.kept = r.mix(r.gradient(getattr(self, "kept", state["x"])))
        return state

    assert round_time(own(step), compute=3, latency=2, overlap=True) == 5


@pytest.mark.parametrize("mode", ["synchronous", "barrier_free"])
def test_time_in_messages_gives_a_link_to_one_message_at_a_time(mode):
    spec = own(lambda _, s, r: {"x": r.mix(s["x"]) + r.mix(-s["x"]) - r.gradient(s["x"])})
    assert round_time(spec, mode=mode, overlap=True) == 2


@pytest.mark.parametrize("delay", [3, 9, 15])
def test_a_delay_that_covers_the_all_reduce_hides_it(delay):
    spec = a_run({"name": "streaming_diloco", "local_steps": 16, "delay": delay})
    network = {"compute": 1, "overlap": True, "all_reduce": "direct"}
    assert round_time(spec, latency=delay / 2, **network) == 16
    assert round_time(spec, latency=delay / 2 + 0.5, **network) != 16


@pytest.mark.parametrize("overlap", [False, True])
def test_a_model_is_only_sent_ahead_once_it_exists(overlap):
    spec = a_run("teleportation_ahead", nodes=10**5, active=4)
    assert round_time(spec, compute=1, latency=1, form="fused", overlap=overlap) == 1.5


def test_small_messages_pay_their_overhead():
    network = {"compute": 0, "latency": 1, "overhead": "10 ms"}
    assert round_time(a_run("dsgd", topology="complete", nodes=256), **network) == 3.55
    assert round_time(a_run("gradient_tracking"), **network) == 1.04
    spec = a_run("allreduce", nodes=256)
    assert round_time(spec, all_reduce="direct", **network) == 7.1
    assert round_time(spec, all_reduce="fastest", **network) == 7.1
    assert round_time(spec, all_reduce="fastest", **network | {"overhead": 0.1}) == 16 * 1.1


@pytest.mark.parametrize("form", ["ring", "halving", "direct"])
@pytest.mark.parametrize("share", [0.02, 0.3, 1.0])
def test_a_compressed_mean_costs_the_cheapest_way_to_deliver_it(share, form):
    compressor = tb.COMPRESSORS["top_k"].component(share=share)
    spec = own(lambda _, s, r: {"x": r.mean(r.compress(s["x"]))}, compressor=compressor)
    size = compressor.size(90)
    sent = 12 * (N - 1) * min(N * size, size + VECTOR, 2 * VECTOR)
    assert tb.run(spec).final("bytes_total") == sent
    assert tb.simulate(spec, tb.Network(all_reduce=form)).total_bytes[-1] == sent


@pytest.mark.parametrize(("name", "n"), [("ring", 5), ("torus", 256), ("hypercube", 64)])
def test_the_ring_of_an_all_reduce_has_real_links(name, n):
    graph = tb.topology(name, n)
    tour = np.argsort(Routes(graph).place_on_tour).tolist()
    assert nx.is_path(nx.Graph(np.asarray(graph.matrix())), [*tour, tour[0]])


def test_an_all_reduce_on_links_takes_the_tree_or_the_ring():
    spec = a_run("allreduce", nodes=16)
    assert round_time(spec, links="torus", compute=0, latency=1) == 2 * 4
    assert round_time(spec, links="torus", compute=0, upload=VECTOR) == 2 * 15 / 16


def test_a_budget_of_bytes_pays_for_each_hop():
    hops = 2 * (1 + 2 + 3 + 4)
    spec = a_run("dsgd", topology="complete")
    assert tb.with_budget(spec, tb.Network(links="ring"), f"{70 * hops * VECTOR} B").rounds == 70
    with pytest.raises(tb.UserError, match="tau"):
        tb.Network(links="ring", tau=2)


def random_network(random):
    def of_nodes(scale):
        return (scale * random.lognormal(0, 0.7, N)).tolist()

    return {
        "compute": of_nodes(random.choice([0.1, 1, 10])),
        "upload": of_nodes(2 * VECTOR),
        "download": of_nodes(2 * VECTOR),
        "latency": random.choice([0, 0.3, 3]),
        "overhead": random.choice([0, 0.05]),
        "form": str(random.choice(["simple", "fused"])),
        "all_reduce": "fastest",
    }


def every_method():
    for entry in tb.ALGORITHMS:
        # the rounds of ad_psgd are refused on slow machines
        if not entry.component.asynchronous and entry.name != "ad_psgd":
            settings = {"active": 4} if entry.component.partial_participation else {}
            settings |= {"algorithm": entry.name, "momentum": 0.5 * entry.component.momentum}
            yield pytest.param(settings, id=entry.name)


@pytest.mark.parametrize("settings", [*every_method()])
def test_overlap_and_faster_links_cost_no_time_and_no_bytes(settings):
    random = np.random.default_rng(0)
    spec = a_run(**settings)
    # without overlap, what is sent ahead never meets another message at a port
    allowed = 1.05 if spec.resolve().algorithm.sends_ahead else 1
    for mode in ("synchronous", "barrier_free") * 3:
        network = random_network(random) | {"mode": mode}
        faster = {"upload": (network["upload"] * random.choice([1, 2], N)).tolist()}
        plain, overlapped, fastest = (
            tb.simulate(spec, tb.Network(**network | changes), at=[1, 12])
            for changes in ({}, {"overlap": True}, {"overlap": True} | faster)
        )
        assert (overlapped.time <= allowed * plain.time + 1e-9).all()
        assert (fastest.time <= overlapped.time + 1e-9).all()
        assert overlapped.total_bytes.tolist() == plain.total_bytes.tolist()


@pytest.mark.parametrize("settings", [*every_method()])
@pytest.mark.filterwarnings("ignore:.*all_reduce has no effect with links")
def test_shortcuts_have_the_times_of_a_clock_that_plays_every_round(settings, monkeypatch):
    def plain_clock(account, network):
        return (OverlapClock if network.overlap else Clock)(account, network, SpanLog([]))

    random = np.random.default_rng(1)
    spec = a_run(**settings, rounds=70, eval_every=23)
    slow = {"stragglers": {"share": 0.2, "factor": 3}}
    for changes in (
        slow,
        {"overlap": True, "form": "fused"},
        {"overlap": True, "links": "torus"},
        {"overlap": True, "mode": "barrier_free"},
    ):
        network = tb.Network(**random_network(random) | changes)
        fast = tb.simulate(spec, network)
        with monkeypatch.context() as patch:
            patch.setattr(simulate, "clock_of", plain_clock)
            patch.setattr(Machines, "prepare", lambda *_: None)
            plain = tb.simulate(spec, network)
        for name, values in vars(plain).items():
            np.testing.assert_allclose(getattr(fast, name), values, 1e-9, 1e-12, err_msg=name)


@pytest.mark.parametrize("changes", [{}, {"delay": 0.4}])
def test_messages_between_all_nodes_need_no_list(changes, monkeypatch):
    monkeypatch.setattr("teleport_bench.costs.machines.MAX_LISTED", 10)
    network = tb.Network(**random_network(np.random.default_rng(2)) | changes | {"overhead": 0.1})
    machines = Machines(network, a_run("dsgd").resolve().member, VECTOR)
    between_all = AllToAll(np.array([7, 0, 3, 4, 8]), 100, counts=2)
    assert machines.duration(between_all) == pytest.approx(machines.duration(between_all.phase))


def test_planning_demo_takes_no_memory_for_each_pair_of_nodes():
    spec = a_run("demo", nodes=3200)
    tracemalloc.start()
    try:
        tb.with_budget(spec, tb.Network(name="wide_area", compute=0.1), "100 s")
        assert tracemalloc.get_traced_memory()[1] < 3200**2
    finally:
        tracemalloc.stop()


def test_a_calendar_fills_its_idle_times_as_a_list_of_free_seconds_does():
    random = np.random.default_rng(3)
    n = 200
    calendars = Calendars(n)
    is_free = np.ones((n, 100), dtype=bool)
    for _ in range(IDLE_TIMES):
        ready, work = random.integers(40, size=n), random.integers(6, size=n)
        ends = calendars.serve(np.arange(n), 1.0 * ready, 1.0 * work) + work
        for i in range(n):
            seconds = ready[i] + np.flatnonzero(is_free[i, ready[i] :])[: work[i]]
            is_free[i, seconds] = False
            assert ends[i] == max(seconds + 1, default=ready[i])
