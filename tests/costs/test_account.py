"""What the calls of a step cost, counted by hand."""

import itertools
import random

import numpy as np
import pytest
import torch
from killed import KilledError, advance

import teleport_bench as tb
from teleport_bench.costs.messages import AllReduce, Phase
from teleport_bench.engine.fleet import Fleet
from teleport_bench.record.checkpoint import Checkpoint
from teleport_bench.record.corrections import faults_of
from teleport_bench.report.results import ReportedRun

VECTOR = 4 * 50
RING = 16 * VECTOR
"""The bytes of a gossip on a ring of 8 nodes."""


def a_run(algorithm, **settings):
    problem = {"name": "quadratic", "dim": 50, "draw_optimum": False}
    shared = {"nodes": 8, "problem": problem, "lr": 0.05, "rounds": 10}
    return tb.RunSpec(algorithm=algorithm, **(shared | settings))


def register(step, **members):
    tb.ALGORITHMS.register("mine")(type("Mine", (tb.Algorithm,), {"step": step, **members}))
    return a_run("mine")


def seconds(run, rounds=1, **network):
    return tb.simulate(run, tb.Network(**({"latency": 1, "compute": 0} | network)), [rounds]).time[
        0
    ]


def every_method():
    for entry in tb.ALGORITHMS:
        active = {"active": 3} if entry.component.partial_participation else {}
        # in the background, an update's messages depend on its node's role, and are not listed
        options = {"exchange": "locked"} if entry.name == "ad_psgd_async" else {}
        yield pytest.param({"algorithm": {"name": entry.name} | options} | active, id=entry.name)
    yield {"algorithm": {"name": "scaffold", "sampled": 3}}
    yield {"algorithm": "moshpit", "away": {"share": 0.3, "spell": 2}}
    yield {"algorithm": "dsgd", "away": {"share": 0.3, "spell": 2}, "topology": "random_regular"}
    yield {"algorithm": "teleportation", "active": 4, "momentum": 0.5, "message_loss": 0.3}


@pytest.mark.parametrize("settings", [*every_method()])
def test_totals_are_the_sums_of_the_listed_gradients_and_messages(settings):
    account = a_run(**settings).resolve().account()
    listed = []
    for t in range(70):
        costs = account.round(t)
        stages = [costs.teleport, *costs.stages]
        n_working = len(costs.holders) if costs.working is None else costs.working.sum()
        phases = [stage for stage in stages if isinstance(stage, Phase)]
        if account.routes:
            phases = [hop for phase in phases for hop in account.routes.hops(phase)]
        sent = sum(phase.sizes.sum() for phase in phases)
        reduced = [part for s in stages if isinstance(s, AllReduce) for part in s.parts]
        sent += sum(2 * (len(stage.nodes) - 1) * stage.size for stage in reduced)
        for stage in reduced:  # all send their messages to all, or each sums a part of them
            k = len(stage.nodes)
            sent += sum((k - 1) * min(k * size, size + whole) for size, whole in stage.compressed)
        listed.append([n_working * sum(s for s in stages if isinstance(s, int)), sent])
    assert account.totals(0, 70, fused=False)[:, [0, 2]].tolist() == listed
    assert account.totals(37, 33, fused=False)[:, [0, 2]].tolist() == listed[37:]


def every_teleport():
    for entry in tb.ALGORITHMS:
        if entry.component.partial_participation:
            yield pytest.param({"algorithm": entry.name, "active": 3}, id=entry.name)
    graphs = ("complete", "base-2", "exponential", "dynamic_regular", "random_pairs", "star")
    for graph in graphs:
        yield {"algorithm": "teleportation", "active": 6, "topology": graph, "momentum": 0.5}
    yield {"algorithm": "teleportation", "active": 8, "momentum": 0.5, "message_loss": 0.3}
    yield {"algorithm": "teleportation", "active": 1}
    yield {"algorithm": {"name": "teleportation", "local_steps": 2}, "active": 4, "nodes": 40}
    with_momentum = {"name": "teleportation", "gossip_momentum": True}
    yield {"algorithm": with_momentum, "active": 4, "momentum": 0.5}


@pytest.mark.parametrize("settings", [*every_teleport()])
def test_totals_are_the_bytes_that_the_clock_sends_in_one_hop(settings):
    spec = a_run(rounds=70, **settings)
    account = spec.resolve().account()
    sent = np.diff(tb.simulate(spec, tb.Network(), range(71)).total_bytes).tolist()
    for start, n_rounds in ((0, 70), (0, 1), (1, 1), (37, 33)):
        assert account.totals(start, n_rounds)[:, 2].tolist() == sent[start : start + n_rounds]


def through_combine(r, y):
    return r.combine((0.5, y))


def through_torch(_, y):
    return torch.cat([y[:, :3] * 2, y[:, 3:]], dim=1)


def in_place(_, y):
    copy = torch.zeros_like(y)
    copy[:, :1].add_(y[:, :1])
    return copy


def by_assignment(_, y):
    copy = torch.zeros_like(y)
    copy[:] = y
    return copy


def through_numpy(_, y):
    return torch.from_numpy(y.numpy().copy())


@pytest.mark.parametrize(
    "passed", [through_combine, through_torch, in_place, by_assignment, through_numpy]
)
def test_a_gossip_of_the_result_of_another_waits_for_it(passed):
    def step(_, state, r):
        y = r.sgd_step(state["x"], r.gradient(state["x"]), None)
        for _ in range(10):
            y = passed(r, r.mix(y))
        return {"x": y}

    assert seconds(register(step)) == 10


def test_gossips_that_do_not_depend_on_each_other_share_a_latency():
    def step(_, state, r):
        x = state["x"]
        return {"x": r.mix((r.mix(x) + r.mix(2 * x)) / 3 - 0.1 * r.mix(r.gradient(x)))}

    spec = register(step)
    assert seconds(spec) == 2
    assert tb.run(spec).final("bytes_total") == 10 * 4 * RING
    assert seconds(a_run("gradient_tracking")) == 1


def test_the_two_vectors_of_scaffold_take_one_round_trip():
    assert seconds(a_run("scaffold"), 100) == 200


def test_a_second_gradient_of_a_batch_adds_a_gradient_but_no_epoch():
    def step(_, state, r):
        x = state["x"]
        return {"x": r.mix(x, r.gradient(r.combine((1, x), (0.01, r.gradient(x)))))}

    spec = register(step)
    record = tb.run(spec)
    assert (record.final("gradients"), record.final("epochs")) == (160, 10)
    assert seconds(spec, 10, compute=10) == 210
    assert tb.with_budget(spec, None, "160 gradients").rounds == 10
    assert tb.with_budget(spec, None, "160 epochs").rounds == 160


@pytest.mark.parametrize(
    ("communication", "expected"),
    [
        ("all_reduce", lambda size: 10 * 56 * size),
        ("server", lambda size: 80 * size + 72 * 8 * size),
    ],
)
def test_all_nodes_get_all_messages_of_a_mean_that_is_strongly_compressed(communication, expected):
    def step(_, state, r):
        x = state["x"]
        return {"x": r.combine((1, x), (-r.lr, r.mix(r.compress(r.gradient(x)))))}

    compressor = tb.COMPRESSORS["random_k"].component(share=0.04)
    spec = register(step, graph="complete", communication=communication, compressor=compressor)
    assert tb.run(spec).final("bytes_total") == expected(compressor.size(50))


def test_what_an_algorithm_declares_counts():
    def step(_, state, r):
        return {"x": r.mix(r.mix(state["x"], r.gradient(state["x"])))}

    spec = register(step, message=lambda _, n_params: n_params + 1)
    assert tb.run(spec).final("bytes_total") == 10 * 16 * 51
    assert tb.simulate(spec, tb.Network(), [10]).total_bytes[0] == 10 * 16 * 51


def test_a_step_that_cannot_be_rehearsed_has_unknown_costs_until_it_runs():
    def step(_, state, r):
        assert not type(r._inner).__name__.startswith("Dry")
        return {"x": r.mix(state["x"], r.gradient(state["x"]))}

    spec = register(step, vectors=3)
    with pytest.raises(tb.UserError, match=r"unknown without training.*fails on made-up values"):
        tb.simulate(spec, tb.Network())
    with pytest.raises(tb.UserError, match="fails on made-up values"):
        tb.with_budget(spec, None, "10 kB")
    assert tb.with_budget(spec, None, "7 epochs").rounds == 7
    assert tb.run(spec).final("bytes_total") == 10 * RING


def test_a_tensor_that_a_step_adds_to_the_state_moves_with_its_model():
    def step(_, state, r):
        x = r.fetch(state)["x"]
        return {"x": r.sgd_step(x, r.gradient(x), None), "last": x}

    spec = register(step, activation="uniform", partial_participation=False)
    holders = spec.resolve().holders(0)[:10]
    assert tb.run(spec).final("bytes_total") == 2 * VECTOR * (holders[1:] != holders[:-1]).sum()


def when_moved(_, state, r):
    """Gossip once a model is far from its last result, and count that in the state."""
    y = r.sgd_step(state["x"], r.gradient(state["x"]), None)
    if (y - state["last"]).norm(dim=1).max() <= 0.5:
        return state | {"x": y}
    y = r.mix(y)
    return {"x": y, "last": y.clone(), "gossips": state["gossips"] + 1}


def start_counting(_, x, *, momentum):  # noqa: ARG001
    return {"x": x, "last": x.clone(), "gossips": torch.zeros_like(x)}


def count_gossips(spec):
    """Return the number of gossips after each round, from the algorithm's own counter."""
    fleet = Fleet([spec.varied(budget=None)])
    state = fleet.start()
    counts = [0]
    with fleet.context.draws.drawing():
        for t in range(spec.rounds):
            if t % 64 == 0:
                fleet.context.draws.take()
            state = fleet.round_engine.advance(state, t - t % 64, t, t + 1)
            counts.append(int(state["gossips"][0, 0]))
    return np.array(counts)


@pytest.mark.filterwarnings("ignore:.*executed one by one")
def test_a_step_that_decides_by_its_values_is_counted_while_it_runs():
    spec = register(when_moved, start=start_counting).varied(rounds=150, eval_every=7)
    specs = [spec, spec.varied(lr=0.02)]
    records = tb.run_fleet(specs)
    for spec, record in zip(specs, records, strict=True):
        rounds = np.array(record.curves["rounds"], dtype=int)
        gossips = count_gossips(spec)[rounds]
        assert 0 < gossips[-1] < 150
        assert record.curves["bytes_total"] == (RING * gossips).tolist()
        stored = tb.Record.model_validate_json(record.to_line())
        time = tb.simulate(stored, tb.Network(latency=1, compute=0.25)).time
        assert time.tolist() == (gossips + rounds / 4).tolist()
    with pytest.raises(tb.UserError, match="unknown without training"):
        tb.simulate(spec, tb.Network())


def test_a_step_that_reads_values_but_always_makes_the_same_calls_can_be_simulated():
    def step(_, state, r):
        g = r.gradient(state["x"])
        return {"x": r.mix(state["x"], torch.tensor(g.tolist()))}

    assert seconds(register(step), 1000) == 1000


def test_a_loop_that_never_ends_on_made_up_values_has_unknown_costs(monkeypatch):
    def step(_, state, r):
        x = r.sgd_step(state["x"], r.gradient(state["x"]), None)
        while (x - x.mean(0)).abs().max() > 0.01:
            x = r.mix(x)
        return {"x": x}

    monkeypatch.setattr("teleport_bench.steps.watch.MAX_OPERATIONS", 100)
    with pytest.raises(tb.UserError, match="unknown without training"):
        seconds(register(step))


def test_gossips_that_chance_decides_are_counted_as_they_fall():
    def step(_, state, r):
        y = r.sgd_step(state["x"], r.gradient(state["x"]), None)
        if random.random() < 0.3:
            y = r.mix(y)
            made.append(type(r._inner).__name__)
        return {"x": y}

    made = []
    record = tb.run(register(step).varied(rounds=100))
    assert record.final("bytes_total") == RING * sum(name != "DryRound" for name in made) > 0
    assert record.calls is not None


@pytest.mark.parametrize(("budget", "axis"), [("30 s", "time"), ("8 kB", "bytes_per_node")])
def test_a_step_that_decides_stops_before_the_round_that_exceeds_its_budget(budget, axis):
    network = tb.Network(latency=1, compute=0.25)
    spec = tb.with_budget(register(when_moved, start=start_counting), network, budget)
    record = tb.run(spec)
    gossips = count_gossips(spec.varied(rounds=min(spec.rounds, 400)))
    spent = gossips + np.arange(len(gossips)) / 4 if axis == "time" else gossips * 2 * VECTOR
    rounds = np.flatnonzero(spent <= spec.budget.amount)[-1]
    assert record.final("rounds") == rounds < spec.rounds
    assert len(record.curves["rounds"]) > 10
    plain = tb.run(spec.varied(budget=None, rounds=int(rounds)))
    assert record.final("objective_gap") == plain.final("objective_gap")


@pytest.mark.parametrize(
    ("limits", "first"),
    [
        (("10 s", "8 kB"), "time"),
        (("30 s", "2 kB"), "bytes"),
        (("10 s", "160 gradients"), "time"),
        (("30 s", "8 kB", "40 gradients"), "gradients"),
    ],
)
def test_a_step_that_decides_stops_at_the_first_of_its_limits(limits, first):
    network = {"latency": 1, "compute": 0.25}
    spec = register(when_moved, start=start_counting)
    run = {"nodes": 8, "problem": dict(spec.problem), "lr": spec.lr, "rounds": " or ".join(limits)}
    source = {"title": "Limits", "network": network, "run": run, "method": [{"algorithm": "mine"}]}
    (planned,) = tb.Suite.from_source("limits", source).planned()
    record = tb.run(planned.spec)
    alone = [tb.run(tb.with_budget(spec, tb.Network(**network), limit)) for limit in limits]
    assert record.final("rounds") == min(each.final("rounds") for each in alone)
    assert ReportedRun.of(planned, record).limit == first
    assert tb.RunSpec.model_validate(record.spec).id == planned.id


def test_such_a_run_resumes_with_what_it_has_spent(monkeypatch, tmp_path):
    monkeypatch.setattr(Checkpoint, "due", True)
    spec = register(when_moved, start=start_counting).varied(schedule={"name": "cosine"})
    spec = tb.with_budget(spec, tb.Network(latency=1, compute=0.25), "40 s")
    (whole,), *_ = advance([spec], False)
    with pytest.raises(KilledError):
        advance([spec], False, tmp_path, killed_at=70)
    (resumed,), _, reached = advance([spec], False, tmp_path)
    assert reached[0] == 69 < whole.curves["rounds"][-1]
    assert (resumed.curves, resumed.calls) == (whole.curves, whole.calls)


def test_the_schedule_of_such_a_run_follows_its_budget():
    def step(self, state, r):
        ones = torch.ones_like(state["x"])
        if type(r._inner).__name__ != "DryRound":
            step_sizes.append(float(r.combine((r.lr, ones))[0, 0]))
        return when_moved(self, state, r)

    step_sizes = []
    spec = register(step, start=start_counting).varied(schedule={"name": "cosine"})
    spec = tb.with_budget(spec, tb.Network(latency=1, compute=0.25), "30 s")
    assert tb.run(spec).final("rounds") < 0.8 * spec.rounds
    assert step_sizes[0] == pytest.approx(0.05)
    assert all(later <= earlier for earlier, later in itertools.pairwise(step_sizes))
    assert step_sizes[-1] < 0.001


def test_a_stored_run_with_miscounted_gradients_is_outdated():
    def step(_, state, r):
        x = state["x"]
        return {"x": r.mix(x, r.gradient(x) + r.gradient(x))}

    record = tb.run(register(step))
    code = record.made.code | {"corrections": 2, "plugins": {"mine": "0"}}
    record = record.model_copy(update={"made": record.made.model_copy(update={"code": code})})
    assert faults_of(record, record.id) == []
    halved = record.curves | {"gradients": [n / 2 for n in record.curves["gradients"]]}
    (fault,) = faults_of(record.model_copy(update={"curves": halved}), record.id)
    assert "miscounted" in fault


@pytest.mark.parametrize("nodes", [4, 16])
def test_records_count_one_hop_which_saves_an_nth_of_the_gossip(nodes):
    run = {"nodes": nodes, "active": 4, "problem": "quadratic", "lr": 0.01, "rounds": 2000}
    spec = tb.RunSpec(algorithm="teleportation", **run)
    two, one = (tb.simulate(spec, tb.Network(form=form), [2000]) for form in ("simple", "fused"))
    assert tb.run(spec).final("bytes_total") == one.total_bytes[0]
    saved = two.total_bytes[0] - one.total_bytes[0]
    assert saved == pytest.approx(2000 * 8 * VECTOR / nodes, rel=0.1)  # 3 standard deviations
