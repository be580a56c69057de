"""A message leaves when its content exists, and a node only waits for it when it needs it.

No test reads a clock. They hold back messages or gradients until something else has happened, so
nodes that wait too early fail after `PATIENCE`.
"""

from __future__ import annotations

import copy
import gc
import itertools
import threading

import pytest
import torch
from torch import nn

import teleport_bench as tb
from teleport_bench.distributed.in_flight import MAX_ROUNDS, InFlight, Later
from teleport_bench.distributed.pending import pending
from teleport_bench.distributed.plan import OTHER_TAGS
from teleport_bench.distributed.runs import execute, set_up_run
from teleport_bench.distributed.threads import Mailboxes
from teleport_bench.engine.fleet import Fleet

N, PATIENCE = 3, 60
STREAMING = {"name": "streaming_diloco", "local_steps": 2, "fragments": 2, "delay": 1}
AHEAD = {"algorithm": "teleportation_ahead", "active": 2}


class HeldWire:
    """A wire on which the messages of rounds only arrive while `is_open()`."""

    def __init__(self, wire, is_open):
        self.rank, self.size, self.send_now, self.wire = wire.rank, wire.size, wire.send, wire
        self.is_open = is_open
        self.n_sent = self.n_gradients = 0
        self.changed = threading.Condition()

    def until(self, condition):
        with self.changed:
            self.changed.notify_all()
            assert self.changed.wait_for(condition, PATIENCE), "a node has waited too early"

    def send(self, to, tag, message):
        self.send_now(to, tag, message)
        with self.changed:
            self.n_sent += tag >= OTHER_TAGS
            self.changed.notify_all()

    def receive(self, source, tag, out):
        wait = self.wire.receive(source, tag, out)
        return lambda: (self.until(lambda: tag < OTHER_TAGS or self.is_open(self)), wait())


def train(wire, rounds, before_gradient=lambda _: None, between=lambda _: None, **settings):
    """Train a small module, and return the mean of all nodes as a list."""
    module = nn.Linear(11, 1)
    nn.init.constant_(module.weight, 0.3)
    nn.init.zeros_(module.bias)
    node = tb.Node(module, lr=0.1, wire=wire, **settings)

    def loss():
        before_gradient(node)
        return (module(torch.linspace(0, 1, 11) / 3) - wire.rank**2).square().sum()

    while node.round < rounds:
        node.step(loss)
        between(node)
    node.average()
    node.close()
    return node.flat().tolist()


def register(step, **attributes):
    declared = {"label": "Own", "__doc__": "Own.", "supports_outages": False, "step": step}
    tb.ALGORITHMS.register("own")(type("Own", (tb.Algorithm,), declared | attributes))


def two_gossips(_, state, r):
    x = state["x"]
    first, second = r.mix(x), r.mix(-0.1 * r.gradient(x))
    return {"x": first + second}


def gossips_in_a_row(_, state, r):
    twice = r.mix(r.combine((1, r.mix(state["x"]))))
    return {"x": twice - 0.1 * r.gradient(state["x"])}


def stale_mean(_, state, r):
    x = state["x"]
    g = r.gradient(x)
    return {"x": x - 0.1 * state.get("mean", g), "mean": r.mean(g)}


@pytest.mark.parametrize(
    ("algorithm", "n_messages"),
    [("gradient_tracking", 4), ("motef", 4), ("scaffold", 2), (two_gossips, 4)],
)
def test_independent_gossips_leave_before_any_has_arrived(together, algorithm, n_messages):
    if callable(algorithm):
        register(algorithm)
        algorithm = "own"

    def held(wire):
        is_server = algorithm == "scaffold" and wire.rank == 0
        wire = HeldWire(wire, lambda held: is_server or held.n_sent >= n_messages)
        return train(wire, 2, algorithm=algorithm)

    assert together(held, N) == together(lambda wire: train(wire, 2, algorithm=algorithm), N)


@pytest.mark.parametrize(
    ("algorithm", "gradient", "n_messages"),
    [
        ("overlap_sgp", 1, 2),
        (STREAMING, 2, 4),
        (STREAMING | {"fragments": 1}, 3, 4),  # it is used in the next round
        ({"name": "eager_diloco", "local_steps": 1}, 2, 4),
        (gossips_in_a_row, 1, 4),
        (stale_mean, 2, 4),
    ],
)
def test_all_phases_of_an_exchange_pass_during_a_gradient(
    together, algorithm, gradient, n_messages
):
    if callable(algorithm):
        register(algorithm)
        algorithm = "own"

    def held(wire):
        wire = HeldWire(wire, lambda held: held.n_gradients >= gradient)

        def compute(_):
            wire.n_gradients += 1
            wire.until(lambda: wire.n_gradients != gradient or wire.n_sent >= n_messages)

        return train(wire, 3, compute, algorithm=algorithm)

    assert together(held, N) == together(lambda wire: train(wire, 3, algorithm=algorithm), N)


def own_ahead(_, state, r):
    state = r.fetch(state)
    return {"x": r.mix(state["x"], r.gradient(state.get("z", state["x"]))), "z": state["x"]}


@pytest.mark.parametrize(
    ("algorithm", "form"),
    [("teleportation_ahead", "simple"), ("teleportation_ahead", "fused"), ("own", "simple")],
)
def test_the_next_holder_computes_while_the_present_one_does(together, algorithm, form):
    register(own_ahead, activation="uniform", partial_participation=True)
    settings = {"algorithm": algorithm, "active": 1}
    spec = tb.RunSpec(nodes=N, problem="quadratic", lr=0.1, rounds=9, **settings)
    holders = spec.resolve().holders(0)[:, 0]
    t = next(t for t in range(2, 20) if holders[t] != holders[t + 1])
    both = threading.Barrier(2, timeout=PATIENCE)

    def compute(node):
        if node.round in (t, t + 1):
            both.wait()

    overlapped = together(lambda wire: train(wire, t + 3, compute, form=form, **settings), N)
    assert overlapped == together(lambda wire: train(wire, t + 3, form="simple", **settings), N)


@pytest.mark.parametrize("settings", [{"algorithm": "teleportation", "momentum": 0.5}, AHEAD])
def test_a_fused_node_has_the_averages_of_a_simple_one(together, settings, tmp_path):
    settings = settings | {"active": 4, "topology": "ring", "form": "simple"}

    def change(node):
        if node.round == 3:
            node.average()
            node.average()
        if node.round == 5:  # new receives are posted, although messages have been sent ahead
            node.module.extra = nn.Parameter(torch.ones(2))

    def run(rounds, **options):
        return together(lambda wire: train(wire, rounds, **settings | options), 5)

    assert run(7, form="fused", between=change) == run(7, between=change)
    run(3, form="fused", checkpoints=tmp_path, every=2)
    assert run(4, form="fused", checkpoints=tmp_path, every=2) == run(4)
    with pytest.raises(tb.UserError, match="other settings"):
        run(4, checkpoints=tmp_path)
    with pytest.raises(tb.UserError, match='form must be "simple" or "fused"'):
        run(4, form="fast")


@pytest.mark.parametrize("algorithm", ["teleportation", "fedavg"])
def test_a_node_ends_with_the_average_if_it_knows_its_rounds(together, algorithm):
    settings = {"algorithm": algorithm, "active": 2}

    def with_ending(wire):
        module = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(module.weight)
        node = tb.Node(module, lr=0.1, wire=wire, rounds=3, ending="average", **settings)
        for _ in range(3):
            node.step(lambda: (module.weight - 1 - wire.rank).square().sum())
        ended = module.weight.item()
        node.average()
        return ended, module.weight.item()

    ((ended, averaged),) = set(together(with_ending, N))
    assert ended == averaged > 0
    with pytest.raises(tb.UserError, match="pass rounds too"):
        together(lambda wire: train(wire, 3, ending="average", **settings), N)


def a_spec(algorithm, **settings):
    shared = {"nodes": N, "problem": {"name": "quadratic", "dim": 7}, "lr": 0.1, "rounds": 9}
    return tb.RunSpec(algorithm=algorithm, **shared | settings)


def changes_in_place(_, state, r):
    y = r.sgd_step(state["x"], r.gradient(state["x"]), None)
    mixed = r.mix(y)
    again = r.mix(r.combine((0.5, mixed), (0.5, y)))
    y.zero_()
    view = y[:, :3]
    y[:, :3] = mixed.mul_(2)[:, :3]
    return {"x": again + 0.01 * view.sum(1, keepdim=True)}


def long_chains(_, state, r):
    x = r.sgd_mix(state["x"], r.gradient(state["x"]), None)
    for _i in range(40):
        x = r.combine((1, x), (0.1, r.differences(state["x"])), (0.1, r.differences(x)))
    return {"x": x}


@pytest.mark.parametrize("step", [changes_in_place, long_chains, stale_mean])
def test_a_users_step_has_the_results_of_the_simulator(together, step):
    register(step)
    spec = a_spec("own", rounds=2 if step is long_chains else 9)
    ((_, outcome),) = together(lambda wire: execute(spec, wire), N)[0].outcomes
    assert outcome.curves == Fleet([spec]).advance()[0].curves


def assigned(x):
    target = torch.zeros(2, 3)
    target[:] = x
    return target


@pytest.mark.filterwarnings("ignore:To copy construct")
@pytest.mark.parametrize(
    "use",
    [
        *(torch.tensor, torch.as_tensor, copy.deepcopy, assigned),
        lambda x: torch.tensor(x.tolist()),
        lambda x: torch.from_numpy(x.numpy()),
        lambda x: torch.cat(tensors=[x]),
        lambda x: x.detach().data,
        lambda x: torch.vmap(torch.abs)(x),
        lambda x: torch.func.grad(lambda y: y.square().sum() / 2)(x),
    ],
)
def test_every_way_to_read_a_pending_tensor_gets_its_values(use):
    values = torch.arange(6.0).view(2, 3)
    flight = InFlight(Mailboxes(1).wire(0), is_built_in=False)
    x = pending(flight, Later(values.clone), values.shape, values)
    x.tb_plain.fill_(torch.nan)
    assert torch.equal(use(x), values)


def test_results_that_nothing_needs_do_not_pile_up(together):
    def step(_, state, r):
        x = r.sgd_step(state["x"], r.gradient(state["x"]), None)
        return {"x": x, "sum": r.combine((1, state.get("sum", x)), (1, r.mix(x)))}

    register(step)
    rounds = 6 * MAX_ROUNDS

    def run(wire):
        making = set_up_run(a_spec("own", nodes=2, rounds=rounds + 1), wire)[1].rounds()
        *_, last = itertools.islice(making, rounds + 1)
        return making, last

    gc.collect()
    before = sum(type(each) is Later for each in gc.get_objects())
    kept = together(run, 2)
    n_alive = sum(type(each) is Later for each in gc.get_objects()) - before
    assert 0 < n_alive <= len(kept) * 2 * (MAX_ROUNDS + 1)


def test_an_error_in_a_background_thread_ends_all_nodes(together, monkeypatch):
    def fail(*_):
        raise ZeroDivisionError

    monkeypatch.setattr("teleport_bench.distributed.server.ServerMean._mix", fail)
    with pytest.raises((ZeroDivisionError, tb.UserError)) as raised:
        together(lambda wire: execute(a_spec("fedavg", active=1), wire), N, patience=PATIENCE)
    assert "has sent nothing" not in str(raised.value)
