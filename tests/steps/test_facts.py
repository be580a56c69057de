"""The facts of a step are what its real rounds do."""

import dataclasses
import json

import numpy as np
import pytest
import scipy.sparse
import torch

import teleport_bench as tb
import teleport_kernels as tk
from teleport_bench.engine.fleet import Fleet
from teleport_bench.engine.round import TorchRound
from teleport_bench.record import checkpoint
from teleport_bench.record.corrections import faults_of
from teleport_bench.steps.calls import CallsByRound
from teleport_bench.steps.flow import Job, Part
from teleport_bench.steps.operations import OPERATIONS, Result
from teleport_bench.steps.rehearsal import Rehearsal

DIM = 50
RING = 8 * 4 * DIM
"""The bytes of a gossip on a ring of 4 nodes."""

DIGITS = {"name": "classification", "model": "logistic", "data": "digits"}
UNEVEN = DIGITS | {"partition": {"name": "by_size", "shares": [1, 4]}}


def register(step, **members):
    members |= {"label": "Mine", "step": lambda _, state, r: step(state, r)}
    tb.ALGORITHMS.register("mine")(type("Mine", (tb.Algorithm,), members))


def a_run(**settings):
    usual = {"algorithm": "mine", "nodes": 4, "lr": 0.05, "rounds": 10}
    return tb.RunSpec(**usual | {"problem": {"name": "quadratic", "dim": DIM}} | settings)


def facts_of(**settings):
    return a_run(**settings).resolve().step_facts


def descend(state, r):
    return r.sgd_mix(state["x"], r.gradient(state["x"]), None)


def gossips_again(when):
    def step(state, r):
        y = descend(state, r)
        return {"x": r.mix(y) if when(r, y) else y}

    return step


def test_the_table_has_exactly_the_members_of_a_round():
    members = {name: each for name, each in vars(tb.Round).items() if not name.startswith("_")}
    assert members.keys() == OPERATIONS.keys()
    for name, member in members.items():
        assert isinstance(member, property) == (OPERATIONS[name].result is Result.PROPERTY)
        assert hasattr(TorchRound, name)


def test_an_operation_that_is_not_in_the_table_is_not_free(monkeypatch):
    monkeypatch.delitem(OPERATIONS, "mean")
    register(lambda state, r: {"x": r.mean(state["x"])})
    assert "the cost of r.mean is unknown" in tb.run(a_run()).error


def test_a_flow_tells_what_each_call_waits_for():
    x, z = Part("x"), Part("z")
    local = facts_of(algorithm={"name": "local_sgd", "local_steps": 30}).calls.of(0).flow
    assert local.jobs == (Job("gradient", 30, (x,)), Job("gossip", 0, (0,)))
    assert local.state == ((x, (1,)),)
    ahead = facts_of(algorithm="teleportation_ahead", active=2).calls.of(5).flow
    assert ahead.jobs == (Job("gradient", 1, (z,)), Job("gossip", 0, (0, x)))
    assert ahead.state == ((x, (1,)), (z, (x,)))


def test_the_columns_of_a_tensor_wait_separately():
    def step(state, r):
        x = state["x"].clone()
        x[:, :10] = r.mix(x[:, :10])
        x[:, 10:20] += r.mix(x[:, 20:30])
        r.mix(x[:, 15:40].abs())
        r.mix(x[:, ::2])
        return {"x": x}

    register(step)
    jobs = facts_of().calls.of(0).flow.jobs
    assert [{need for need in job.needs if isinstance(need, int)} for job in jobs] == [
        *(set(), set(), {1}, {0, 1})
    ]
    assert jobs[1].needs == (Part("x", 20, 30),)


SYNCHRONOUS = [entry for entry in tb.ALGORITHMS if not entry.component.asynchronous]


@pytest.mark.parametrize("entry", SYNCHRONOUS, ids=lambda entry: entry.name)
def test_real_rounds_of_built_in_methods_cost_what_their_facts_say(entry):
    active = {"active": 2} if entry.component.partial_participation else {}
    run = a_run(algorithm=entry.name, problem=UNEVEN, rounds=4, weight_decay=0.01, **active)
    fleet = Fleet([run])
    counted = fleet.round_engine.counted = fleet.recorder.tally.count_calls()
    fleet.advance()
    facts = run.resolve().step_facts
    assert facts.reason_to_count is None
    assert [counted.of(t).costs for t in range(4)] == [facts.calls.of(t).costs for t in range(4)]
    stored = json.loads(json.dumps(facts.calls.to_json()))
    assert stored == facts.calls.to_json()
    assert CallsByRound.from_json(stored).kinds == facts.calls.kinds


OPTIONS = {"twice": False}


def test_runs_of_other_lengths_only_share_facts_if_the_step_never_asks_for_the_length():
    register(lambda state, r: state | {"x": r.mix(state["x"])})
    assert facts_of(rounds=10) is facts_of(rounds=500)

    def step(state, r):
        x = r.mix(state["x"])
        return state | {"x": r.mix(x) if r.n_rounds > 100 else x}

    register(step)
    counts = [len(facts_of(rounds=rounds).calls.of(0).gossips) for rounds in (10, 500, 10)]
    assert counts == [1, 2, 1]


def test_facts_are_shared_until_a_variable_of_the_step_changes(monkeypatch):
    register(gossips_again(lambda *_: OPTIONS["twice"]))
    facts = facts_of()
    assert facts_of(seed=1, lr=1.0) is facts
    with pytest.raises(dataclasses.FrozenInstanceError):
        facts.calls = None
    monkeypatch.setitem(OPTIONS, "twice", True)
    assert [len(each.calls.of(0).gossips) for each in (facts, facts_of())] == [1, 2]


def test_later_rounds_change_no_earlier_answer():
    register(gossips_again(lambda r, y: r.t == 20 and y.sum() > 0))
    calls = facts_of().calls
    assert calls.seen(21).doubt
    assert not calls.seen(20).doubt


def test_an_interrupted_rehearsal_goes_on(monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    register(gossips_again(lambda r, _: r.t == 20))
    calls = Rehearsal(facts_of().step)
    calls.extend_to(3)
    with monkeypatch.context() as patch:
        patch.setattr("teleport_bench.steps.rehearsal.layout_of", interrupt)
        with pytest.raises(KeyboardInterrupt):
            calls.extend_to(4)
    assert len(calls.of(20).gossips) == 2


@pytest.mark.parametrize(
    ("when", "settings"),
    [
        (lambda r, _: r.uneven, {"problem": UNEVEN}),
        (lambda r, _: not r.uneven, {"problem": DIGITS}),
        (lambda _, y: y.dtype == torch.float64, {"precision": "float64"}),
        (lambda _, y: y.shape[1] > 100, {"problem": {"name": "quadratic", "dim": 2000}}),
        (lambda _, y: len(y) > 8, {"nodes": 100}),
    ],
)
def test_a_gossip_that_the_run_decides_is_planned_and_counted(when, settings):
    register(gossips_again(when), local_steps=2)
    usual = a_run(algorithm="dsgd", **settings)
    sent = tb.simulate(usual, tb.Network()).total_bytes[-1]
    record = tb.run(a_run(rounds=f"{sent // usual.nodes} B", **settings))
    assert (record.final("rounds"), record.final("bytes_total")) == (5, sent)
    assert tb.simulate(record, tb.Network()).total_bytes[-1] == sent


def is_real(r):
    return isinstance(r._inner, TorchRound)


@pytest.mark.parametrize("mode", ["off", "auto"])
def test_a_run_that_differs_from_its_facts_fails(mode):
    def step(state, r):
        y = descend(state, r)
        return {"x": r.mix(y) if "later" in state and is_real(r) else y, "later": y}

    register(step, captured=True)
    specs = [a_run(rounds=70, seed=seed, eval_every=1) for seed in (0, 1)]
    with pytest.warns(tb.TeleportWarning, match="one by one"):
        records = tb.run_fleet(specs, compile=mode)
    for record in records:
        assert record.status == "failed"
        assert "other calls in real rounds" in record.error


@pytest.mark.parametrize("killed_at", [3, 8])
def test_the_comparison_survives_a_resume(killed_at, tmp_path, monkeypatch):
    def interrupt(tick):
        if tick.round == killed_at:
            raise KeyboardInterrupt

    monkeypatch.setattr(checkpoint, "EVERY", 0.0)
    register(gossips_again(lambda *_: False), captured=True)
    runs = [a_run(eval_every=1)]
    with pytest.raises(KeyboardInterrupt):
        Fleet(runs, compiled=True).advance(interrupt, checkpoint.Checkpoint(tmp_path, runs))
    (outcome,) = Fleet(runs, compiled=True).advance(
        checkpoint=checkpoint.Checkpoint(tmp_path, runs)
    )
    assert outcome.curves["bytes_total"] == [RING * t for t in range(11)]


def test_a_step_that_agrees_with_its_facts_is_still_replayed():
    register(lambda state, r: {"x": r.combine((1 - 1 / r.n_nodes, descend(state, r)))})
    fleet = Fleet([a_run(rounds=200)], compiled=True)
    fleet.advance()
    assert fleet.round_engine.counted is None
    assert fleet.engine == "torch" or fleet.round_engine.tapes


def test_a_step_that_needs_positive_definite_values_is_planned_exactly():
    def step(state, r):
        g = r.gradient(state["x"])
        local = g[:, :2, None] * g[:, None, :2] + torch.eye(2)
        torch.linalg.cholesky(r.mix(local.flatten(1)).view(-1, 2, 2))
        return {"x": r.mix(state["x"], g)}

    register(step)
    assert a_run(rounds="10 kB").rounds == 10_000 // (2 * 4 * (DIM + 4))


def test_a_step_that_always_fails_on_made_up_values_keeps_to_its_budget():
    def step(state, r):
        y = descend(state, r)
        assert is_real(r)
        return {"x": r.mix(r.mix(y))}

    register(step)
    assert tb.run(a_run(rounds="10 kB")).final("rounds") == 10_000 // (3 * 2 * 4 * DIM)


def test_a_step_that_catches_an_error_of_its_values_keeps_to_its_budget():
    def is_regular(_, y):
        try:
            torch.linalg.inv(y[:, :4].view(-1, 2, 2))
        except RuntimeError:
            return False
        return True

    register(gossips_again(is_regular))
    assert tb.run(a_run(rounds="10 kB")).final("rounds") == 10_000 // (2 * 2 * 4 * DIM)


CHANGES = {
    "sum": lambda q, y, _: q.add_(y),
    "view": lambda q, y, _: q[:, 1:].add_(y[:, 1:]),
    "assignment": lambda q, y, _: q.__setitem__(..., y),
    "out": lambda q, y, _: torch.add(q, y, out=q),
    "data": lambda q, y, _: q.data.add_(y),
    "new data": lambda q, y, _: setattr(q, "data", y + 1),
    "foreach": lambda q, y, _: torch._foreach_add_([q], [y]),
    "numpy": lambda q, *_: q.numpy().fill(1),
    "momentum": lambda q, y, r: r.sgd_step(y, y + 1, q),
}
READS = {"norm": lambda q, *_: float(q.norm()), "source": lambda q, y, _: y.sub_(q[:, :])}


@pytest.mark.parametrize("name", [*CHANGES, *READS])
def test_a_compressed_tensor_that_is_changed_has_the_full_size(name):
    change = (CHANGES | READS)[name]

    def step(state, r):
        y = r.sgd_step(state["x"], r.gradient(state["x"]), None)
        q = r.compress(y)
        change(q, y, r)
        return {"x": r.mix(q)}

    compressor = tb.COMPRESSORS["top_k"].component(share=0.1)
    register(step, compressor=compressor)
    record = tb.run(a_run(rounds=2))
    assert record.final("bytes_total") == 2 * (
        RING if name in CHANGES else 8 * compressor.size(DIM)
    )


@pytest.mark.parametrize("ending", ["none", "average"])
@pytest.mark.parametrize("when", [lambda *_: True, lambda r, y: r.mean(y).max() > 0])
def test_only_records_with_other_costs_are_outdated(when, ending):
    register(gossips_again(when))
    record = tb.run(a_run(ending=ending))
    record.made.code["corrections"] = 3
    assert faults_of(record, record.id) == []
    record.curves["bytes_total"][-1] -= 1
    assert "miscounted" in faults_of(record, record.id)[0]


def log_sizes(state, r):
    r.log("sizes", 10_000 * r.n_nodes + 100 * r.n_active + r.n_rounds)
    return {"x": descend(r.fetch(state), r)}


def test_a_step_that_asks_for_sizes_shares_a_fleet_with_runs_of_these():
    register(log_sizes, partial_participation=True, activation="uniform")
    sizes = [(4, 2), (4, 3), (5, 3)]
    records = tb.run_fleet([a_run(nodes=n, active=k, seed=s) for n, k in sizes for s in (0, 1)])
    assert [record.final("log.sizes") for record in records[::2]] == [40210, 40310, 50310]
    assert {record.made.fleet["runs"] for record in records} == {2}


def test_a_fleet_of_several_sizes_starts_over_if_a_late_round_asks():
    register(lambda state, r: log_sizes(state, r) if r.t == 129 else state)
    with pytest.warns(tb.TeleportWarning, match="in a late round"):
        records = tb.run_fleet([a_run(nodes=n, rounds=130) for n in (4, 5)])
    assert [record.final("log.sizes") for record in records] == [40530, 50630]


def test_a_step_gets_the_rounds_that_its_budget_pays_for():
    register(log_sizes)
    assert tb.run(a_run(rounds="10 kB")).final("log.sizes") == 40425


@pytest.mark.parametrize(
    "when",
    [
        lambda r, _: r.t == r.n_rounds - 1,
        lambda r, _: r.t < r.n_rounds / 2,
        lambda r, y: r.mean(y).abs().sum() > r.n_rounds,
    ],
)
def test_a_budget_is_refused_if_the_costs_depend_on_the_rounds(when):
    register(gossips_again(when))
    with pytest.raises(tb.UserError, match=r"reads r\.n_rounds"):
        a_run(rounds="10 kB")


def test_without_a_budget_such_a_step_is_counted():
    register(gossips_again(lambda r, _: r.t == r.n_rounds - 1))
    assert tb.run(a_run()).final("bytes_total") == 11 * RING
    assert tb.simulate(a_run(rounds=3), tb.Network()).total_bytes[-1] == 4 * RING


SHIFT = np.roll(np.eye(4), 1, 1)


def register_relay(matrix):
    register(lambda s, r: {"x": r.mix(s["x"], along="next")}, relays=lambda *_: {"next": matrix})


@pytest.mark.parametrize(
    "form",
    [np.array, np.ndarray.tolist, scipy.sparse.csr_array, lambda a: torch.tensor(a).to_sparse()],
)
def test_a_relay_is_any_matrix(form):
    register_relay(form(SHIFT))
    relay = a_run().resolve().relays["next"]
    assert tk.gossip_mix(torch.eye(4), relay).tolist() == SHIFT.tolist()
    assert tb.run(a_run()).final("bytes_total") == 10 * RING / 2


@pytest.mark.parametrize("matrix", ["ring", SHIFT[:2], np.eye(3)])
def test_another_relay_is_refused_by_its_name(matrix):
    register_relay(matrix)
    with pytest.raises(tb.UserError, match="relay 'next'"):
        tb.run(a_run())
