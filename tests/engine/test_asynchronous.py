"""Asynchronous runs against a plain loop that handles one event after the other."""

from __future__ import annotations

import gc
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from event_loop import Loop, Perceptron, World, flat

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.core.errors import UserError
from teleport_bench.costs.events import Events
from teleport_bench.distributed.threads import Mailboxes
from teleport_bench.engine.fleet import Fleet, Tick
from teleport_bench.engine.groups import group
from teleport_bench.problems.quadratic import FleetQuadratic
from teleport_bench.record import checkpoint

BUILT_IN = ("ad_psgd_async", "swift")
METHODS = (*BUILT_IN, "gossip_learning")
QUADRATIC = {"name": "quadratic", "dim": 6, "zeta2": 2.0, "sigma2": 0.0, "mu": 0.3}
NOISY = QUADRATIC | {"sigma2": 0.5}
SLOW = {"latency": 0.3, "compute": 1.0, "stragglers": {"share": 0.2, "factor": 7.0}}
ENGINES = [False, *[True] * native.available()]


class GossipLearning(tb.Algorithm):
    label = "Gossip Learning"
    asynchronous = "push"

    def step(self, state, r):
        x = state["x"]
        return state | {"x": r.sgd_mix(x, r.gradient(x), state.get("momentum"))}


@pytest.fixture(autouse=True)
def _gossip_learning() -> None:
    tb.ALGORITHMS.register("gossip_learning")(GossipLearning)


def mine(step: Any, asynchronous: str = "broadcast", **attributes: Any) -> str:
    attributes |= {"label": "Mine", "asynchronous": asynchronous, "step": step}
    tb.ALGORITHMS.register("mine")(type("Mine", (tb.Algorithm,), attributes))
    return "mine"


def spec(algorithm: Any, **given: Any) -> tb.RunSpec:
    if algorithm == "ad_psgd_async":  # test_background_exchange.py has the other exchange
        algorithm = {"name": algorithm, "exchange": "locked"}
    usual = {"nodes": 7, "problem": NOISY, "lr": 0.05, "rounds": 70, "network": SLOW}
    return tb.RunSpec.model_validate({"algorithm": algorithm} | usual | given)


def trained(*specs: tb.RunSpec, compiled: bool = True, **options: Any) -> torch.Tensor:
    fleet = Fleet(specs, compiled=compiled, **options)
    fleet.advance()
    return fleet.final


# Against the loop


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize(
    ("graph", "sending", "seed"),
    [("ring", 0.05, 0), ("star", 0.5, 1), ("complete", 3.0, 2), ("torus", 1.0, 3)],
)
def test_iterates_and_costs_equal_those_of_the_loop(method, graph, sending, seed):
    n, rounds = 9, 70
    world = World.random(tb.topology(graph, n).matrix().numpy(), seed, 8 * 6, sending)
    settings = {"nodes": n, "topology": graph, "seed": seed, "network": world.network()}
    steps = {"momentum": 0.5, "schedule": "cosine", "precision": "float64", "eval_every": 10}
    run = spec(method, problem=QUADRATIC, rounds=rounds, **settings, **steps)
    functions = run.resolve().problem.world(seed, n)
    H, v, optimum = map(torch.from_numpy, (functions.hessian, functions.v, functions.optimum))

    def gradient(x, node, *_):
        return H[node] @ (x - optimum) + v[node]

    def lr(t):
        return run.lr * (1 + np.cos(np.pi * t / rounds)) / 2

    x0 = Fleet([run]).start()["x"][0]
    trace = Loop(method, world, x0, gradient, lr, momentum=0.5).run(rounds)
    for compiled in ENGINES:
        record = tb.run(run, "cpu", compile="on" if compiled else "off", keep="rows")
        x = torch.stack([record.state_dict(row)["x"] for row in range(n)])
        torch.testing.assert_close(x, torch.stack(trace.x), rtol=0, atol=1e-12)

    last = n * np.arange(10, rounds + 1, 10) - 1  # the update before each evaluation
    times = np.array(trace.times)[last]
    costs = tb.simulate(record, tb.Network(**world.network()))
    assert costs.time[1:] == pytest.approx(times, rel=1e-12)
    assert record.curves["bytes_total"][1:] == (48 * np.cumsum(trace.sent)[last]).tolist()
    assert record.curves["bytes_total"] == costs.total_bytes.tolist()
    assert record.curves["gradients"][1:] == (last + 1).tolist()
    assert costs.staleness[1:] == pytest.approx(np.cumsum(trace.staleness)[last] / (last + 1))
    for update, time, idle_share in zip(last, times, costs.idle_share[1:], strict=True):
        begun = trace.computing[: n + update + 1]
        computing = sum(min(end, time) - start for start, end in begun)
        assert idle_share == pytest.approx(1 - computing / (n * time), abs=1e-9)


@pytest.mark.parametrize("algorithm", [*METHODS, {"name": "swift", "local_steps": 3}], ids=str)
def test_a_network_on_batches_follows_the_loop(algorithm):
    n, rounds = 6, 66
    model = Perceptron(inputs=5, hidden=4, classes=3, samples=120, batch=4)
    data = model.inputs, model.labels
    problem = tb.from_module(model.module, data, data, validation=0, batch_size=model.batch)
    world = World.random(tb.topology("ring", n).matrix().numpy(), 4, 4 * sum(model.sizes), 0.3)
    run = spec(algorithm, nodes=n, problem=problem, rounds=rounds, seed=4, network=world.network())
    fleet = Fleet([run])
    x0 = flat(fleet.problem.state_dicts(fleet.start()["x"])[0])
    gradient = model.gradient_on(run.resolve().problem.shards(4, n), 4)
    steps = run.algorithm.get("local_steps", 1)
    loop = Loop(run.algorithm["name"], world, x0, gradient, lambda _: run.lr, local_steps=steps)
    expected = torch.stack(loop.run(rounds).x)
    for compiled in ENGINES:
        x = fleet.problem.state_dicts(trained(run, compiled=compiled))
        torch.testing.assert_close(torch.stack([*map(flat, x)]), expected, rtol=0, atol=1e-5)


def test_on_equal_machines_swift_is_the_synchronous_method_of_lian_et_al():
    def step(_, state, r):
        return {"x": r.combine((1, r.mix(state["x"])), (-r.lr, r.gradient(state["x"])))}

    equal = spec("swift", network={"latency": 0.1, "compute": 1}, precision="float64")
    in_rounds = spec(mine(step, None), network=None, precision="float64")
    torch.testing.assert_close(trained(equal), trained(in_rounds), rtol=0, atol=1e-12)


@pytest.mark.parametrize("method", BUILT_IN)
def test_no_node_waits_for_stragglers(method):
    """A tenth of the gradients take 10 s and the others 1 s, which is 1.9 s on average."""
    network = tb.Network(latency=0.001, compute=1, stragglers={"share": 0.1, "factor": 10})
    run = spec(method, nodes=64, rounds=256, network=network)
    assert tb.simulate(run, network).time[-1] / 256 == pytest.approx(1.9, rel=0.04)


# The engine


@pytest.mark.parametrize("method", METHODS)
def test_only_finishing_nodes_compute_and_many_do_so_together(method, monkeypatch):
    sizes = []
    gradient = FleetQuadratic.gradient

    def counted(self, x, node, data):
        sizes.append(len(x))
        return gradient(self, x, node, data)

    monkeypatch.setattr(FleetQuadratic, "gradient", counted)
    trained(spec(method, nodes=64, rounds=20), compiled=False)
    assert sum(sizes) == 64 * 20
    assert np.mean(sizes) > 8


@pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize(
    "settings", [{"momentum": 0.5, "weight_decay": 0.1}, {"clip": 0.5}], ids=str
)
def test_fleets_and_replays_change_no_bit(method, settings):
    variants = ({}, {"lr": 0.02}, {"lr": 1e30}, {"seed": 1, "nodes": 5}, {"schedule": "cosine"})
    specs = [spec(method, **settings, **variant) for variant in variants]
    assert len(group([*specs, spec(method, **settings, topology="star")])) == 2
    together = trained(*specs).split([run.nodes for run in specs])
    for run, x in zip(specs, together, strict=True):
        if run.lr < 1:
            assert torch.equal(x, trained(run, replay=False))


@pytest.mark.parametrize("method", BUILT_IN)
def test_adamw_and_shards_of_several_sizes_are_the_same_in_both_engines(method):
    partition = {"name": "by_size", "shares": [1, 1, 4]}
    problem = {"name": "classification", "model": "logistic", "data": "digits"}
    run = spec(method, problem=problem | {"partition": partition}, optimizer="adamw", lr=0.001)
    torch.testing.assert_close(trained(run), trained(run, compiled=False), rtol=0, atol=1e-4)


@pytest.mark.parametrize("method", METHODS)
def test_a_resumed_run_has_the_messages_that_were_under_way(method, tmp_path: Path, monkeypatch):
    monkeypatch.setattr(checkpoint, "EVERY", 0)
    problem = {"name": "classification", "model": "logistic", "data": "digits"}
    specs = [spec(method, problem=problem | {"batches": "shuffle"}, rounds=200, eval_every=50)]
    whole = Fleet(specs, compiled=True)
    expected = whole.advance()[0].curves
    rounds = []

    def stop_once(tick: Tick) -> None:
        rounds.append(tick.round)
        if tick.round == 192 and rounds.count(192) == 1:
            raise KeyboardInterrupt

    def advance() -> Fleet:
        fleet = Fleet(specs, compiled=True)
        saved = checkpoint.Checkpoint(tmp_path, specs, {}, print)
        assert fleet.advance(stop_once, saved)[0].curves == expected
        return fleet

    with pytest.raises(KeyboardInterrupt):
        advance()
    n_ticks = len(rounds)
    assert torch.equal(advance().final, whole.final)
    assert rounds[n_ticks] >= 150


@pytest.mark.parametrize("method", METHODS)
def test_memory_does_not_grow_and_events_are_simulated_once(method, monkeypatch):
    """Even if nodes compute far faster than they send, and one is very slow."""
    network = {"compute": [1.0] * 3 + [40.0], "upload": 3.0, "download": 2.0, "latency": 5.0}
    fleet = Fleet(
        [spec(method, nodes=4, rounds=1280, eval_every=1280, network=network)], compiled=True
    )
    monkeypatch.setattr("teleport_bench.costs.timetable.SMALL_BYTES", 0)
    used, slots, played = {}, {}, [0]
    next_round = Events.next_round

    def counted(self):
        played[0] += 1
        return next_round(self)

    def measure(tick: Tick) -> None:
        if tick.round in (384, 1216):
            gc.collect()
            used[tick.round] = tracemalloc.get_traced_memory()[0]
            slots[tick.round] = sum(map(len, fleet.round_engine.state.values()))

    monkeypatch.setattr(Events, "next_round", counted)
    tracemalloc.start()
    try:
        fleet.advance(measure)
    finally:
        tracemalloc.stop()
    assert used[1216] < used[384] + 30_000  # keeping the rounds between would take 1 MB
    assert slots[1216] == slots[384] < 40
    assert played == [1280]


# A user's step


def test_the_other_operations_of_r_agree_with_mix():
    def with_neighbours(_, state, r):
        x = state["x"]
        y = x - r.step_sizes() * r.gradient(x)
        values, weights, arrived = r.neighbours(y)
        r.log("arrived", arrived.sum(0))
        halves = torch.cat([r.mix(y[:, :2]), y[:, 2:] + r.differences(y[:, 2:])], dim=1)
        return {"x": (halves + (weights * values).sum(0)) / 2}

    network = {"latency": 0.3, "compute": [0.7, 1, 1.1, 1.3, 1.9, 2.3, 3.1]}
    record = tb.run(spec(mine(with_neighbours, "push"), network=network), "cpu")
    plain = tb.run(spec("gossip_learning", network=network), "cpu")
    assert record.curves["distance_rows"] == pytest.approx(plain.curves["distance_rows"], rel=1e-4)
    assert record.final("bytes_total") == 2 * plain.final("bytes_total")
    assert 1 < record.final("log.arrived") < 3


def test_each_update_has_its_own_random_numbers_in_any_fleet():
    def step(_, state, r):
        x = state["x"]
        return {"x": r.mix(r.compress(x + r.normal() * 0.01), r.gradient(x))}

    compressor = tb.COMPRESSORS.build(tb.COMPRESSORS.resolve({"name": "qsgd"}))
    name = mine(step, compressor=compressor)
    specs = [spec(name, rounds=10, seed=seed) for seed in (0, 1)]
    assert torch.equal(trained(*specs), torch.cat([trained(run) for run in specs]))


def _late_second_gradient(_, state, r):
    x = state["x"]
    g = r.gradient(x) + (r.gradient(x) if r.t > 130 else 0)
    return {"x": r.mix(x, g)}


def _keeps_the_average(_, state, r):
    x = r.sgd_mix(state["x"], r.gradient(state["z"]), None)
    return {"x": x, "z": x.clone()}


@pytest.mark.parametrize(
    ("step", "kind", "message"),
    [
        (GossipLearning.step, "pairs", "next gradient begins before that average"),
        (_keeps_the_average, "pairs", "next gradient begins before that average"),
        (lambda _, s, r: {"x": r.mix(r.mix(s["x"], r.gradient(s["z"])))}, "pairs", "exactly once"),
        (lambda _, s, r: {"x": r.gradient(r.mix(s["x"]))}, "push", "first computes and then"),
        (lambda _, s, r: {"x": r.mean(r.gradient(s["x"]))}, "push", "rounds that all nodes share"),
        (lambda _, s, r: {"x": r.mix(s["x"])}, "push", "computes no gradient"),
        (lambda _, s, r: {"x": r.gradient(s["x"])}, "push", "sends nothing"),
        (lambda _, s, r: s | {"x": r.mix(s["x"] - r.gradient(s["x"]).mean(0))}, "push", "combines"),
        (lambda _, s, r: {"x": r.mix(s["x"], r.gradient(s["x"]))}, "push", "the same keys"),
        (lambda _, s, r: s | _late_second_gradient(_, s, r), "push", "the same calls"),
    ],
)
def test_steps_that_would_get_something_for_free_are_refused(step, kind, message):
    name = mine(step, kind, start=lambda _, x, **__: {"x": x, "z": x})
    with pytest.raises(UserError, match=message):
        trained(spec(name, nodes=3, rounds=140))


# Settings


def test_the_machines_are_part_of_the_id_of_asynchronous_runs_only():
    ids = [
        spec("swift", network=network).id
        for network in (
            tb.Network(latency=0.5, compute=2),
            {"latency": 0.5, "compute": "2 s", "mode": "barrier_free"},
            {"latency": 0.5, "compute": 3},
            None,
        )
    ]
    assert ids[0] == ids[1]
    assert len(set(ids)) == 3
    assert "network" not in spec("dsgd", network=None).model_dump(mode="json")
    named = spec("swift", network={"name": "phones", "compute": 1})
    assert tb.RunSpec.model_validate(named.model_dump(mode="json")).id == named.id
    with pytest.raises(UserError, match=r"cannot be given another network afterwards.*latency"):
        tb.simulate(spec("swift"), tb.Network(**SLOW | {"latency": 0.2}))


@pytest.mark.parametrize(
    ("algorithm", "given", "message"),
    [
        ("dsgd", {}, "does not depend on machines"),
        ("swift", {"network": {"latency": 0.1}}, "compute: is missing"),
        ("swift", {"network": {"compute": 0}}, "set compute above 0"),
        ("swift", {"network": {"compute": [1, 2]}}, "are of 2 nodes, but a run has 7"),
        ("swift", {"network": "phones"}, "network"),
        ("swift", {"byzantine": {"share": 0.2, "attack": "label_flip"}}, "remove byzantine"),
        ("ad_psgd_async", {"nodes": 1}, "needs a neighbour"),
        ("gossip_learning", {"topology": "random_pairs"}, "use a static graph"),
        ("gossip_learning", {"message_loss": 0.1}, "do not simulate loss"),
    ],
)
def test_settings_that_do_not_suit_are_refused(algorithm, given, message):
    with pytest.raises(UserError, match=message):
        spec(algorithm, **given)


def test_real_nodes_refuse_asynchronous_methods():
    with pytest.raises(UserError, match="is asynchronous, but real nodes"):
        tb.Node(torch.nn.Linear(2, 1), algorithm="swift", lr=0.1, wire=Mailboxes(1).wire(0))


@pytest.mark.parametrize("method", BUILT_IN)
def test_a_budget_and_evaluations_in_seconds(method):
    network = tb.Network(**SLOW)
    run = tb.with_budget(spec(method, network=None), network, "100 s", eval_at=["20 s", "50 s"])
    assert run.network == spec(method).network
    for rounds, seconds in zip((*run.eval_at, run.rounds), (20, 50, 100), strict=True):
        before, after = tb.simulate(run, network, at=[rounds, rounds + 1]).time
        assert before <= seconds * (1 + 1e-9) < after


def test_the_earlier_ad_psgd_is_refused_where_it_would_wait():
    run = spec("ad_psgd", network=None)
    for slow in (SLOW, {"compute": [1, 2] * 4}):
        with pytest.raises(UserError, match="use ad_psgd_async"):
            tb.simulate(run, tb.Network(**slow))
    tb.simulate(run, tb.Network(compute=2))


SUITE = {
    "title": "Slow machines",
    "network": SLOW,
    "run": {"nodes": 6, "rounds": "60 s", "problem": NOISY, "schedule": "cosine"},
    "grid": {"seed": [0, 1]},
    "tune": {"lr": [0.02, 0.1], "seeds": [7], "extend": 0, "metric": "objective_gap"},
    "method": [{"algorithm": name} for name in ("dsgd", *BUILT_IN)],
    "table": [{"name": "end", "values": ["objective_gap", "time", "gradients"]}],
}


def test_a_suite_tunes_and_runs_them_on_its_network(tmp_path: Path):
    results = tb.run_suite(tb.Suite.from_source("slow", SUITE), tmp_path, progress=False)
    rows = pd.read_csv(tmp_path / "slow" / "tables" / "end.csv", index_col="method")
    assert rows["time_mean"].between(52, 60).all()
    assert (rows["gradients_mean"].iloc[1:] > 1.8 * rows["gradients_mean"].iloc[0]).all()
    assert list(tb.load_results(tmp_path / "slow").runs.index) == list(results.runs.index)


def test_a_suite_knows_that_these_runs_depend_on_its_network():
    in_rounds = SUITE | {"run": SUITE["run"] | {"rounds": 10}, "table": []}
    other = in_rounds | {"network": SLOW | {"compute": 2}}
    suites = [tb.Suite.from_source("slow", source) for source in (in_rounds, other)]
    ids = [{run.spec.id for run in suite.planned()} for suite in suites]
    assert len(ids[0] & ids[1]) == 2  # those of D-SGD
    assert not any("no effect" in note for note in suites[0].notes())
    with pytest.raises(UserError, match="use ad_psgd_async"):
        tb.Suite.from_source("slow", SUITE | {"method": [{"algorithm": "ad_psgd"}]})


def test_a_table_cannot_give_them_another_network():
    table = SUITE["table"][0] | {"network": {"latency": 2}}
    with pytest.raises(UserError, match="cannot be given another network afterwards"):
        tb.Suite.from_source("slow", SUITE | {"table": [table]})
    for allowed in ({"methods": ["D-SGD"]}, {"network": {"mode": "barrier_free"}}):
        tb.Suite.from_source("slow", SUITE | {"table": [table | allowed]})
    with pytest.raises(UserError, match=r"set them in \[network\]"):
        tb.Suite.from_source("slow", SUITE | {"method": [{"algorithm": "swift", "network": SLOW}]})


def test_a_search_skips_graphs_that_change_and_pays_for_the_ending(tmp_path: Path):
    graphs = [{"name": "base", "degree": 1}, "hypercube", "ring"]
    space = {"lr": {"low": 0.01, "high": 0.1}, "topology": graphs, "algorithm.local_steps": [1, 2]}
    tune = {
        "strategy": "box",
        "trials": 4,
        "stages": 2,
        "seeds": [7],
        "metric": "objective_gap",
    } | space
    run = SUITE["run"] | {"nodes": 8, "ending": "average"}
    source = SUITE | {"run": run, "tune": tune, "grid": {}, "method": SUITE["method"][1:]}
    network = source["network"] = SLOW | {"all_reduce": "ring"}
    results = tb.run_suite(tb.Suite.from_source("slow", source), tmp_path, progress=False)
    assert {record.status for record in results.records.values()} == {"finished"}
    for name in results.runs.index:
        record = results.records[name]
        ended = tb.simulate(record, tb.Network(**network))
        without = tb.RunSpec.model_validate(record.spec | {"ending": "none"})
        before = tb.simulate(without, tb.Network(**network))
        assert 57 < ended.time[-1] <= 60
        assert ended.time[-1] - before.time[-1] == pytest.approx(14 * 0.3)
        assert record.final("bytes_total") == before.total_bytes[-1] + 14 * 24


@pytest.mark.parametrize("method", BUILT_IN)
def test_a_convex_problem_with_a_target_on_two_nodes(method):
    problem = {"name": "logistic_regression", "data": "digits", "positive": [0, 1], "l2": 0.1}
    run = spec(method, nodes=2, problem=problem, stop={"metric": "objective_gap", "value": 0.1})
    in_cpp, in_torch = (tb.run(run, "cpu", compile=mode) for mode in ("auto", "off"))
    assert 0 < in_cpp.reached_at == in_torch.reached_at < 70
    assert in_cpp.final("objective_gap") == pytest.approx(in_torch.final("objective_gap"), rel=1e-3)


def test_swift_on_one_node_is_sgd():
    alone = {"nodes": 1, "problem": NOISY | {"zeta2": 0.0}}
    assert torch.equal(
        trained(spec("swift", **alone)), trained(spec("dsgd", **alone, network=None))
    )


def test_the_method_with_rounds_is_refused_on_slow_machines():
    run = {"algorithm": "ad_psgd", "nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 4}
    slow = {"compute": "1 s", "latency": "1 s", "stragglers": {"share": 0.5, "factor": 4}}
    table = {"name": "t", "values": ["time"]}
    suite = {"title": "T", "run": run, "method": [{}], "table": [table], "network": slow}
    for attempt in (
        lambda: tb.simulate(tb.RunSpec(**run), tb.Network(**slow)),
        lambda: tb.with_budget(tb.RunSpec(**run), tb.Network(**slow), "100 s"),
        lambda: tb.Suite.from_source("t", suite),
    ):
        with pytest.raises(tb.UserError, match="use ad_psgd_async"):
            attempt()
    assert tb.simulate(tb.RunSpec(**run), tb.Network(compute=1)).time[-1] > 0
