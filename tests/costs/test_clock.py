"""The messages of a round, counted by hand, and the costs of runs against simulated events."""

import heapq
import itertools

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import teleport_bench as tb
from teleport_bench.analysis.simulate import simulate
from teleport_bench.conditions.active_nodes import draw_holders
from teleport_bench.conditions.faults import draw_absence
from teleport_bench.conditions.network import Network, Stragglers
from teleport_bench.core.seeds import BLOCK, generator

NAMES = ["ring", "star", "torus", "exponential", "one_peer_exponential", "complete"]
MODES, FORMS = ("synchronous", "barrier_free"), ("simple", "fused")
TAUS = st.sampled_from([1, 1.5, 2, 3, 5])  # with eighths all sums are exact
COMPUTES = st.sampled_from([0, 0.125, 1, 4])


def a_run(algorithm="teleportation", **settings):
    shared = {"problem": {"name": "quadratic", "dim": 3}, "lr": 0.1, "rounds": 6, "eval_every": 1}
    return tb.RunSpec(algorithm=algorithm, **(shared | settings))


@st.composite
def runs(draw):
    n = draw(st.integers(1, 9))
    k = draw(st.integers(1, n))
    shared = {"nodes": n, "topology": draw(st.sampled_from(NAMES)), "rounds": 6}
    shared |= {"seed": draw(st.integers(0, 10**6)), "momentum": draw(st.sampled_from([0, 0.9]))}
    shared["loss"] = draw(st.sampled_from([0, 0, 0.4]))
    shared["away"] = draw(st.sampled_from([None, None, {"share": 0.4, "spell": 2}]))
    who = draw(st.sampled_from(["all", "fixed", "uniform", "uniform"]))
    if who != "uniform" and shared["momentum"]:
        shared["away"] = None  # momentum at a node that is away is not modelled
    match who:
        case "all":
            return a_run("dsgd", **shared)
        case holders:
            return a_run({"name": "teleportation", "holders": holders}, active=k, **shared)


networks = st.builds(
    Network,
    preferred=st.sampled_from(NAMES),
    tau=TAUS,
    compute=COMPUTES,
    stragglers=st.sampled_from(
        [None, None, {"share": 0.3, "factor": 3}, {"share": 1, "factor": 2}]
    ),
    mode=st.sampled_from(MODES),
    form=st.sampled_from(FORMS),
)


class Events:
    """A run as a sequence of events, such as the arrival of a message or the end of a gradient."""

    def __init__(self, spec, network):
        self.network, self.n, self.k = network, spec.nodes, spec.n_active
        graph = tb.topology(network.preferred, self.n)
        W = sum(graph.matrix(t) for t in range(graph.period))
        self.near = {(i, j) for i, j in itertools.product(range(self.n), repeat=2) if W[i, j] > 0}
        self.near |= {(j, i) for i, j in self.near}
        activation, everyone = spec.resolve().algorithm.activation, range(self.k)
        away = draw_absence(spec.away, spec.seed, self.n) if spec.away else None
        drawn = draw_holders(activation, spec.seed, self.n, self.k, 0, absence=away)
        self.holder = drawn[: spec.rounds].tolist()
        here = np.ones((spec.rounds, self.k), dtype=bool)
        if away is not None and activation == "all":
            here = away[: spec.rounds, : self.k] == 0
        graph = tb.topology(spec.topology, self.k)  # messages that get lost are sent as well
        self.needs = [
            [
                [b for b in everyone if a == b or (W[a, b] != 0 and here[t][a] and here[t][b])]
                for a in everyone
            ]
            for t, W in enumerate(graph.matrix(t) for t in range(spec.rounds))
        ]
        names = {"nodes": self.n, "active": self.k, "block": 0}
        luck = generator(spec.seed, "stragglers", **names).random((BLOCK, self.k))
        slow = network.stragglers or Stragglers(share=0, factor=1)
        self.compute = [
            [
                network.compute * here[t][a] * (slow.factor if luck[t][a] < slow.share else 1)
                for a in everyone
            ]
            for t in range(spec.rounds)
        ]
        self.fused = network.form == "fused" and activation == "uniform"
        self.sent = [0] * self.n
        attempts = spec.resolve().attempts(0)
        self.attempts = np.ones((BLOCK, self.k), dtype=int) if attempts is None else attempts
        self.more = int(spec.momentum > 0)  # what a token takes along beside its parameters

    def cost(self, u, v, vectors=1):
        self.sent[u] += vectors * (u != v)
        return vectors * (0 if u == v else 1 if (u, v) in self.near else self.network.tau)

    def fetched(self, t, a):
        """Return the tokens whose last holders in round t send to the next holder of token a, and
        the number of vectors."""
        vectors = dict.fromkeys(self.needs[t][a], 1)
        if self.more:
            vectors[a] = vectors.get(a, 0) + self.more
        vectors[a] *= int(self.attempts[t + 1][a])  # its own last holder sends until it arrives
        return vectors

    def phases(self, rounds):
        """Return (from, to, vectors) of every message before and after the gradients of each
        round."""
        fetch, everyone = [], range(self.k)
        for t in range(rounds):
            if t and self.fused:
                fetch = [
                    (self.holder[t - 1][b], self.holder[t][a], vectors)
                    for a in everyone
                    for b, vectors in self.fetched(t - 1, a).items()
                ]
            elif t:
                links = zip(self.holder[t - 1], self.holder[t], self.attempts[t], strict=False)
                fetch = [(u, v, (1 + self.more) * int(attempts)) for u, v, attempts in links]
            gossip = []
            if not self.fused or t == rounds - 1:
                h = self.holder[t]
                gossip = [(h[b], h[a]) for a in everyone for b in self.needs[t][a]]
            yield fetch, gossip

    def synchronous(self, rounds):
        time = 0.0
        for (fetch, gossip), compute in zip(self.phases(rounds), self.compute, strict=False):
            time += max((self.cost(*link) for link in fetch), default=0) + max(compute)
            time += max((self.cost(*link) for link in gossip), default=0)
        return time

    def barrier_free(self, rounds):
        if rounds == 0:
            return 0.0
        queue = [(0.0, "start", 0, a) for a in range(self.k)]
        arrived, ends = {}, []
        while queue:
            now, what, t, a = heapq.heappop(queue)
            here = self.holder[t][a]
            if what == "start":
                heapq.heappush(queue, (now + self.compute[t][a], "step done", t, a))
            elif what == "step done":
                away = self.fused and t < rounds - 1
                for b in range(self.k):
                    wanted = self.fetched(t, b) if away else dict.fromkeys(self.needs[t][b], 1)
                    if a in wanted:
                        travel = self.cost(here, self.holder[t + away][b], wanted[a])
                        heapq.heappush(queue, (now + travel, "arrives", t, b))
            else:
                arrived[t, a] = arrived.get((t, a), 0) + 1
                away = self.fused and t < rounds - 1
                if arrived[t, a] < len(self.fetched(t, a) if away else self.needs[t][a]):
                    continue
                if t == rounds - 1:
                    ends.append(now)
                    continue
                there = self.holder[t + 1][a]
                vectors = (1 + self.more) * int(self.attempts[t + 1][a])
                travel = 0 if self.fused else self.cost(here, there, vectors)
                heapq.heappush(queue, (now + travel, "start", t + 1, a))
        return max(ends)


@settings(deadline=None, max_examples=25)
@given(runs(), networks)
def test_costs_equal_a_simulation_by_events(spec, network):
    costs = simulate(spec, network)
    # In these events a node serves any number of tokens at once.
    may_compete = network.mode == "barrier_free" and spec.resolve().algorithm.activation != "all"
    for i, rounds in enumerate(costs.rounds.tolist()):
        events = Events(spec, network)
        time = getattr(events, network.mode)(rounds)
        assert costs.time[i] >= time if may_compete and network.compute else costs.time[i] == time
        assert costs.total_bytes[i] == 3 * 4 * sum(events.sent)
        assert costs.busiest_bytes[i] == 3 * 4 * max(events.sent)


@settings(deadline=None, max_examples=10)
@given(runs(), networks, st.lists(st.integers(0, 200), max_size=5))
def test_costs_after_a_round_do_not_depend_on_the_other_requested_rounds(spec, network, at):
    """Also for rounds in later blocks of random choices and later periods."""
    together = simulate(spec, network, at)
    for i, rounds in enumerate(at):
        alone = simulate(spec, network, [rounds])
        assert together.time[i] == pytest.approx(alone.time[0], rel=1e-12)
        assert together.total_bytes[i] == alone.total_bytes[0]
        assert together.busiest_bytes[i] == alone.busiest_bytes[0]
        assert alone.busiest_bytes[0] * spec.nodes >= alone.total_bytes[0]


@pytest.mark.parametrize("mode", MODES)
def test_all_reduce_waits_for_the_slowest_node(mode):
    spec = a_run("allreduce", nodes=5, seed=3)
    network = Network(
        all_reduce="ring", compute=2, mode=mode, stragglers={"share": 0.2, "factor": 4}
    )
    luck = [
        generator(3, "stragglers", nodes=5, active=5, block=b).random((BLOCK, 5)) for b in range(2)
    ]
    slow = (np.concatenate(luck) < 0.2).any(1)
    assert 0 < slow[:100].sum() < 100
    costs = simulate(spec, network, range(101))
    compute = np.cumsum([0, *np.where(slow, 8, 2)[:100]])
    assert costs.time == pytest.approx(compute + np.arange(101) * 8 / 5)


@pytest.mark.parametrize("name", ["ring", "one_peer_exponential"])
@pytest.mark.parametrize("algorithm", ["dsgd", "teleportation"])
def test_bytes_of_the_default_form_equal_those_of_a_run(name, algorithm):
    active = {"active": 3} if algorithm == "teleportation" else {}
    settings = {"rounds": 150, "eval_every": 7, "loss": 0.3} | active
    spec = a_run(algorithm, nodes=5, topology=name, **settings)
    curves = tb.run(spec, device="cpu", compile="off").curves
    costs = simulate(spec, Network(tau=5))
    assert curves["rounds"] == costs.rounds.tolist()
    assert curves["bytes_total"] == costs.total_bytes.tolist()
    assert (costs.busiest_bytes >= np.array(curves["bytes_per_node"])).all()


def test_each_message_has_one_latency_and_a_node_sends_vectors_in_turn():
    """Numbers by hand: 4 nodes, tau = 5; a gradient takes 1, and a vector 0.25."""
    network = Network(tau=5, transmission=0.25)
    assert simulate(a_run("dsgd", nodes=4), network, [3]).time[0] == 3 * (1 + 1 + 2 * 0.25)
    complete = a_run("dsgd", nodes=4, topology="complete")
    for transmission, last in {0: 5, 0.25: 5.75, 4: 17}.items():  # 1 sends to 3 last
        given = network.model_copy(update={"transmission": transmission})
        assert simulate(complete, given, [1]).time[0] == 1 + last
    assert simulate(complete, Network(tau=5), [1]).time[0] == 1 + 5

    moving = a_run(nodes=50, active=1, momentum=0.9)  # which takes a second vector along
    for transmission, fetch in {None: 10, 0: 5, 0.25: 5.5}.items():
        given = network.model_copy(update={"transmission": transmission})
        assert np.diff(simulate(moving, given, [3, 4]).time).tolist() == [1 + fetch]


def test_each_step_of_an_all_reduce_has_a_latency():
    spec, network = a_run("allreduce", nodes=5), Network(all_reduce="ring", transmission=0.5)
    assert simulate(spec, network, [1]).time[0] == pytest.approx(1 + 8 * (1 + 0.5 / 5))
    served = a_run("fedavg", nodes=5, active=2)
    assert simulate(served, network, [2]).time[0] == 2 * (4 + 1 + 2 * 0.5) + 1 + 2 * 0.5


def test_a_million_nodes_are_counted_by_their_messages():
    spec = a_run(nodes=1_000_000, active=16, rounds=300, eval_every=None)
    costs = simulate(spec, Network(tau=1, mode="barrier_free"), n_params=1)
    assert len(costs.time) == 21
    assert costs.total_bytes[-1] == 4 * (300 * 32 + 299 * 16)
    whole = simulate(a_run("dsgd", nodes=1_000_000), Network(), [10**9], n_params=1)
    assert whole.time[0] == 2e9
    assert whole.busiest_bytes[0] == 8 * 10**9


def test_rounds_are_counted_from_zero():
    with pytest.raises(ValueError, match="at least 0, got -1"):
        simulate(a_run("dsgd", nodes=3), Network(), [2, -1])


@pytest.mark.parametrize("form", ["simple", "fused"])
@pytest.mark.parametrize("mode", ["synchronous", "barrier_free"])
@pytest.mark.parametrize("algorithm", ["dsgd", "teleportation", "allreduce", "fedavg", "local_sgd"])
def test_the_gradients_of_each_round_are_counted_once(algorithm, mode, form):
    k = {"active": 3} if algorithm in ("teleportation", "fedavg") else {}
    spec = tb.RunSpec(
        algorithm=algorithm,
        nodes=8,
        topology="exponential",
        problem="quadratic",
        lr=0.1,
        rounds=40,
        **k,
    )
    steps = spec.resolve().algorithm.local_steps
    idle = simulate(spec, Network(tau=5, mode=mode, form=form, compute=0))
    for compute in (0.3, 10):
        costs = simulate(spec, Network(tau=5, mode=mode, form=form, compute=compute))
        alone = idle.time + compute * steps * costs.rounds
        if (algorithm, mode) == ("teleportation", "barrier_free"):  # tokens may meet at a node
            assert (costs.time >= alone * (1 - 1e-12)).all()
        else:
            assert costs.time == pytest.approx(alone, rel=1e-12)


@pytest.mark.parametrize("algorithm", ["dsgd", "gossip_pga", "relaysgd", "gradient_tracking"])
def test_both_forms_cost_the_same_if_tokens_stay(algorithm):
    spec = tb.RunSpec(algorithm=algorithm, nodes=6, problem="quadratic", lr=0.1, rounds=40)
    for more in ({}, {"stragglers": {"share": 0.3, "factor": 3}}):
        simple, fused = (simulate(spec, Network(tau=3, form=f, **more)) for f in FORMS)
        for one, other in zip(vars(simple).values(), vars(fused).values(), strict=True):
            np.testing.assert_array_equal(one, other)
