"""The momentum of methods that have no rule for it. test_algorithms.py has their plain loops."""

import pytest
import torch
from plain import ACCELERATED

import teleport_bench as tb
from teleport_bench.algorithms.node_momentum import is_buffered
from teleport_bench.benchmark.rules import _uses_gradients_of_idle_nodes
from teleport_bench.engine.fleet import Fleet

BUFFERED = {entry.name: entry.component for entry in tb.ALGORITHMS if is_buffered(entry.component)}
EXACT = {"name": "quadratic", "dim": 6, "zeta2": 2.0, "sigma2": 0.0, "mu": 0.3}
SAMPLED = {"name": "scaffold", "sampled": 2}


def spec(algorithm, **given):
    usual = {"nodes": 5, "active": 5, "problem": EXACT, "lr": 0.02, "rounds": 8}
    return tb.RunSpec(algorithm=algorithm, **usual | given)


def final(*runs, compiled=False):
    fleet = Fleet(runs, compiled=compiled)
    fleet.advance()
    return fleet.final


def test_every_built_in_method_takes_momentum_unless_it_is_accelerated_itself():
    without = {entry.name for entry in tb.ALGORITHMS if entry.component.momentum is not True}
    assert without == {*ACCELERATED}


@pytest.mark.parametrize("algorithm", [SAMPLED, *(n for n in BUFFERED if BUFFERED[n].exact)])
def test_exact_methods_still_reach_the_minimum(algorithm):
    settings = {"momentum": 0.8, "weight_decay": 0.1, "precision": "float64"}
    curves = tb.run(spec(algorithm, lr=0.004, rounds=8000, **settings)).curves
    assert curves["objective_gap"][-1] < 1e-20
    assert curves["consensus"][-1] < 1e-20


@pytest.mark.parametrize("algorithm", ["ad_psgd", "client_sampling", SAMPLED], ids=str)
def test_idle_nodes_add_no_gradient_to_their_buffers(algorithm):
    assert not _uses_gradients_of_idle_nodes(spec(algorithm, momentum=0.9, nesterov=True))


@pytest.mark.parametrize("name", sorted(BUFFERED.keys() - {"teleportation_ahead"}))
def test_the_buffer_is_never_sent(name):
    plain, moving = (tb.simulate(spec(name, momentum=beta), tb.Network()) for beta in (0, 0.9))
    assert moving.total_bytes.tolist() == plain.total_bytes.tolist()


@pytest.mark.parametrize("precision", ["ieee", "float64"])
def test_clients_find_their_buffers_in_a_fleet(precision, compiled):
    same = {"momentum": 0.9, "rounds": 140, "precision": precision}
    runs = [
        spec("fedavg", nodes=n, active=k, lr=lr, **same)
        for n, k, lr in ((7, 2, 0.01), (4, 3, 0.01), (7, 2, 0.002))
    ]
    torch.testing.assert_close(final(*runs, compiled=compiled), torch.cat([*map(final, runs)]))


@pytest.mark.parametrize("name", BUFFERED)
@pytest.mark.parametrize(
    "members",
    [
        {"step": lambda _, state, r: {"x": r.mix(state["x"], r.gradient(state["x"]))}},
        {"start": lambda _, x, **__: {"x": x}},
        {"momentum": False},
    ],
    ids=["step", "start", "declared"],
)
def test_a_subclass_that_would_ignore_momentum_refuses_it(name, members):
    tb.ALGORITHMS.register("mine")(type("Mine", (BUFFERED[name],), members))
    assert spec("mine").resolve().algorithm.momentum_buffer == "travels"
    with pytest.raises(ValueError, match="mine has no momentum"):
        spec("mine", momentum=0.9)


@pytest.mark.parametrize("name", BUFFERED)
def test_a_subclass_with_a_momentum_of_its_own_gets_no_second_one(name):
    @tb.ALGORITHMS.register("mine")
    class Mine(BUFFERED[name]):
        momentum = True

        def step(self, state, r):
            r.log("beta", r.beta)
            return state | super().step(state, r)

    assert torch.equal(final(spec("mine", momentum=0.9)), final(spec(name)))
