"""The DiLoCo methods with compression and outages, against a plain loop over their workers."""

import copy
import itertools

import numpy as np
import pytest
import torch
from killed import KilledError, advance
from watched import WatchedFleet

import teleport_bench as tb
from teleport_bench.conditions.recovery import recovery_of
from teleport_bench.distributed.runs import set_up_run
from teleport_bench.distributed.threads import Mailboxes
from teleport_bench.engine.fleet import Fleet
from teleport_bench.record import checkpoint

DIM = 8
VECTOR = 4 * DIM
AWAY = {"share": 0.4, "spell": 3}
TOP = {"compressor": {"name": "top_k", "share": 0.25}, "error_decay": 0.9}
DILOCO = {"name": "diloco", "outer_momentum": 0.5}
STREAMING = DILOCO | {"name": "streaming_diloco", "fragments": 2, "delay": 1, "local_share": 0.5}
EAGER = {"name": "eager_diloco"}


def spec(algorithm, **settings):
    problem = {"name": "quadratic", "dim": DIM, "zeta2": 2.0, "sigma2": 0.0, "mu": 0.3}
    defaults = {"nodes": 4, "problem": problem, "lr": 0.02, "rounds": 20}
    return tb.RunSpec(algorithm=algorithm, **defaults | settings)


def iterates(run, compiled=False):
    seen = []
    WatchedFleet([run], lambda _, s, __: seen.append(s["x"].clone()), compiled=compiled).advance()
    return torch.stack(seen)


class Worker:
    """All that a returning worker fetches, with torch's optimisers."""

    def __init__(self, run, x):
        options = run.algorithm
        self.x = x.clone()
        self.z = [part.clone() for part in x.chunk(options.get("fragments", 1))]
        self.inner = torch.optim.SGD([self.x], run.lr, run.momentum)
        if run.optimizer["name"] == "adamw":
            self.inner = torch.optim.AdamW([self.x], run.lr, weight_decay=0)
        mu = options["outer_momentum"]
        self.outer = torch.optim.SGD(self.z, options["outer_lr"], mu, nesterov=mu > 0)


def plain_loop(run, x0):
    options, n = run.algorithm, run.nodes
    steps, n_parts = options["local_steps"], options.get("fragments", 1)
    world = run.resolve().problem.world(run.seed, n)
    workers = [Worker(run, x) for x in x0]
    errors = torch.zeros(n, n_parts, DIM // n_parts, dtype=x0.dtype)
    earlier = dict.fromkeys(range(n), 0)

    def message(i, f):
        d = workers[i].z[f] - workers[i].x.chunk(n_parts)[f]
        if "compressor" not in options:
            return d
        d += options["error_decay"] * errors[i, f]
        sent = d * (d.abs() >= d.abs().topk(len(d) // 4).values[-1])
        errors[i, f] = d - sent
        return sent

    for t in range(run.rounds):
        absent, *pairs = recovery_of(run.resolve().placement, t) if run.away else ([], [], [])
        for node, source in zip(*pairs, strict=True):
            workers[node] = copy.deepcopy(workers[source])
        present = {i: workers[i] for i in range(n) if i not in absent}
        for step in range(t * steps + 1, (t + 1) * steps + 1):
            for i, w in present.items():
                gradient = world.hessian[i] @ (w.x.numpy() - world.optimum) + world.v[i]
                w.x.grad = torch.tensor(gradient)
                w.inner.step()
            count, rest = divmod(step, steps // n_parts)
            if not rest:
                f = (count - 1) % n_parts
                sent = {i: message(i, f) for i in present}
                for i, w in present.items():
                    used = earlier | {i: sent[i]} if options["name"] == "eager_diloco" else sent
                    w.z[f].grad = sum(used.values()) / len(used)
                    w.outer.step()
                    w.outer.zero_grad()
                earlier = sent
            count, rest = divmod(step - options.get("delay", 0), steps // n_parts)
            for w in present.values() if count > 0 and not rest else ():
                f = (count - 1) % n_parts
                w.x.chunk(n_parts)[f].lerp_(w.z[f], 1 - options.get("local_share", 0))
        yield torch.stack([w.x for w in workers])


CASES = [
    (DILOCO | TOP, {"optimizer": "adamw"}),
    (DILOCO, {"away": AWAY, "optimizer": "adamw"}),
    (DILOCO | TOP | {"outer_momentum": 0.0}, {"away": AWAY}),
    (DILOCO, {"away": {"share": 0.7, "spell": 5}, "momentum": 0.5, "rounds": 70}),
    (STREAMING | TOP | {"error_decay": 0.0}, {}),
    (STREAMING | TOP, {"away": AWAY, "optimizer": "adamw"}),
    (EAGER, {"momentum": 0.5}),
    (EAGER | TOP, {"optimizer": "adamw"}),
]


@pytest.mark.parametrize(("algorithm", "settings"), CASES)
def test_the_iterates_are_those_of_a_plain_loop(algorithm, settings, compiled):
    run = spec(algorithm, precision="float64", **settings)
    found = iterates(run, compiled)
    np.testing.assert_allclose(found[1:], torch.stack([*plain_loop(run, found[0])]), atol=1e-9)


@pytest.mark.parametrize(("algorithm", "settings"), CASES)
def test_a_run_is_the_same_in_a_fleet_that_replays_rounds(algorithm, settings, compiled):
    run = spec(algorithm, **settings)
    (alone,) = Fleet([run], compiled=compiled, replay=False).advance()
    _, shared = Fleet([run.varied(seed=1), run], compiled=compiled).advance()
    assert shared.curves["consensus"] == alone.curves["consensus"]
    assert shared.curves["objective_gap"] == pytest.approx(alone.curves["objective_gap"])


@pytest.mark.parametrize("n_processes", [2, 4])
@pytest.mark.parametrize(("algorithm", "settings"), CASES)
def test_real_nodes_make_the_same_rounds(algorithm, settings, n_processes):
    run = spec(algorithm, **settings)
    expected = iterates(run)

    def rounds(wire):
        _, nodes = set_up_run(run, wire, compiled=False, form="simple")
        for t, tokens, state in nodes.rounds():
            assert torch.equal(state["x"], expected[t, tokens])
        return nodes.sent

    sent = sum(Mailboxes(n_processes).together(rounds))
    if n_processes == run.nodes and "compressor" not in algorithm:
        assert sent == tb.run(run).final("bytes_total")


def test_a_run_resumes_during_outages(compiled, tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint, "EVERY", 0)
    runs = [spec(STREAMING | TOP, away=AWAY, optimizer="adamw", rounds=70, nodes=n) for n in (3, 5)]
    with pytest.raises(KilledError):
        advance(runs, compiled, tmp_path, 66)
    _, resumed, reached = advance(runs, compiled, tmp_path)
    assert reached[0] >= 64
    assert torch.equal(resumed, advance(runs, compiled)[1])


def test_a_node_with_a_torch_optimiser_refuses_outages():
    def train(wire):
        module = torch.nn.Linear(2, 1)
        optimizer = torch.optim.AdamW(module.parameters())
        tb.Node(module, optimizer, wire=wire, algorithm="diloco", away=AWAY)

    with pytest.raises(tb.UserError, match="fetches the optimiser's state"):
        Mailboxes(1).together(train)


@pytest.mark.parametrize("away", [AWAY, {"share": 0.9, "spell": 80}])
def test_exactly_the_nodes_that_are_behind_fetch_and_from_one_that_is_not(away):
    placement = spec(DILOCO, away=away).resolve().placement
    n_steps = np.zeros(4, dtype=int)
    for t, is_absent in enumerate(np.concatenate([placement.absent(b) for b in range(20)])):
        _, returning, sources = recovery_of(placement, t)
        is_current = n_steps == n_steps.max()
        assert returning.tolist() == np.flatnonzero(~is_absent & ~is_current).tolist()
        assert is_current[sources].all()
        assert not is_absent[sources].any() or is_absent[is_current].all()
        n_steps[~is_absent] = n_steps.max() + 1


@pytest.mark.parametrize("overlap", [False, True])
def test_a_fetch_takes_its_bytes_and_time(overlap):
    """It has x and u. With overlap, u arrives during the local steps."""
    run = spec(DILOCO, away={"share": 0.25, "spell": 2}, nodes=8)
    time = size = 0
    for t in range(run.rounds):
        absent, returning, sources = recovery_of(run.resolve().placement, t)
        k = run.nodes - len(absent)
        size += VECTOR * (2 * (k - 1) + 2 * len(returning))
        time += 4 * 10 + 2 * (k - 1) * (0.5 + 1 / k)
        if len(returning):
            time += 0.5 + (1 if overlap else 2) * np.bincount(sources).max()
    costs = tb.simulate(
        run, tb.Network(all_reduce="ring", compute=10, latency=0.5, upload=VECTOR, overlap=overlap)
    )
    assert costs.total_bytes[-1] == tb.run(run).final("bytes_total") == size
    assert costs.time[-1] == pytest.approx(time)


@pytest.mark.parametrize("mode", ["synchronous", "barrier_free"])
@pytest.mark.parametrize("overlap", [False, True])
def test_a_fetch_pays_for_each_link(mode, overlap):
    """Momentum adds one vector to each fetch, and nothing else."""
    run = spec(STREAMING, away={"share": 0.7, "spell": 4}, nodes=8)
    network = tb.Network(compute=1, latency=1, upload=9, links="ring", mode=mode, overlap=overlap)
    recoveries = [recovery_of(run.resolve().placement, t) for t in range(run.rounds)]
    apart = np.concatenate([abs(each.returning - each.sources) for each in recoveries])
    without, more = (tb.simulate(run.varied(momentum=m), network).total_bytes for m in (0, 0.5))
    assert more[-1] - without[-1] == VECTOR * np.minimum(apart, 8 - apart).sum()


def test_error_feedback_makes_up_for_the_compression():
    def gap(decay):
        options = TOP | {"error_decay": decay, "outer_momentum": 0.0}
        return tb.run(spec(DILOCO | options, rounds=400, lr=0.01)).final("objective_gap")

    assert gap(1) < gap(0) / 5


@pytest.mark.parametrize("algorithm", [DILOCO, STREAMING, EAGER])
def test_two_workers_swap_four_bits_for_each_value(algorithm):
    problem = {"name": "quadratic", "family": "curvature", "dim": 1024}
    run = spec(algorithm | {"compressor": "qsgd"}, nodes=2, problem=problem, rounds=3)
    assert tb.run(run).final("bytes_per_node") == 3 * (1024 // 2 + 2 * 4)  # and two scales


@pytest.mark.parametrize(
    ("algorithm", "computing", "sending"),
    [
        ("dadam", 10, 1),
        ("overlap_sgp", 10, 1),
        (EAGER, 40, 6),
        (EAGER | {"mean_by": "server"}, 40, 2),
        (EAGER | TOP, 40, 4),
        (STREAMING | TOP, 40, 8),
    ],
)
def test_overlap_hides_the_messages(algorithm, computing, sending):
    for overlap, mode in itertools.product([False, True], ["synchronous", "barrier_free"]):
        network = tb.Network(all_reduce="ring", compute=10, latency=1, overlap=overlap, mode=mode)
        before, after = tb.simulate(spec(algorithm), network, [10, 20]).time
        assert (after - before) / 10 == computing + (0 if overlap else sending)


def test_no_compressor_is_the_earlier_run():
    assert spec(DILOCO | {"compressor": "none"}) == spec(DILOCO)
    assert spec(DILOCO).algorithm.keys().isdisjoint(TOP)


@pytest.mark.parametrize(
    ("algorithm", "settings", "message"),
    [
        (DILOCO | {"error_decay": 0.5}, {}, "no effect without compression"),
        (DILOCO | {"compressor": "topk"}, {}, "unknown compressor 'topk'.*top_k"),
        (DILOCO | {"mean_by": "server"}, {"away": AWAY}, "remove mean_by"),
        (DILOCO | TOP, {"problem": "consensus"}, "needs a common start"),
        (EAGER, {"away": AWAY}, "remove away"),
    ],
)
def test_settings_that_cannot_work_are_refused(algorithm, settings, message):
    with pytest.raises(tb.UserError, match=message):
        spec(algorithm, **settings)


def on_unequal_shards(algorithm, **settings):
    """Client i has SIZES[i] samples of the value i, and one step takes it to that value."""
    owners = np.repeat(range(4), SIZES)
    data = (torch.ones(len(owners), 1), torch.tensor(owners[:, None]).float())
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.constant_(model.weight, -1.0)
    shards = {"columns": {"i": owners}, "partition_by": {"name": "by_column", "column": "i"}}
    problem = tb.from_module(model, data, data, validation=0, loss="mse", batch_size=1, **shards)
    algorithm = {"outer_lr": 1, "outer_momentum": 0} | algorithm
    return spec(algorithm, problem=problem, lr=0.5, away={"share": 0.6, "spell": 2}, **settings)


SIZES = np.array([1, 2, 3, 20])


@pytest.mark.parametrize(
    "algorithm",
    [
        {"name": "diloco", "local_steps": 1},
        {"name": "diloco", "local_steps": 3},
        {"name": "diloco", "compressor": {"name": "top_k", "share": 1.0}},
        {"name": "streaming_diloco", "fragments": 1, "delay": 0, "local_share": 0},
    ],
)
def test_the_present_nodes_take_their_weighted_mean(algorithm, compiled):
    run = on_unequal_shards(algorithm)
    is_present = ~run.resolve().placement.absent(0)[: run.rounds]
    assert {0, 1, 2} <= {*is_present.sum(1).tolist()}
    sizes = (run.resolve().problem.shards(run.seed, run.nodes) >= 0).sum(1)
    for x, present in zip(iterates(run, compiled)[1:], is_present, strict=True):
        assert x.isfinite().all()
        if present.any():
            mean = np.average(np.searchsorted(SIZES, sizes[present]), weights=sizes[present])
            np.testing.assert_allclose(x[present], mean, atol=1e-5)
