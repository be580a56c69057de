"""The option `gossip_momentum` and the one-peer ring, against a few lines of plain torch."""

import pytest
import torch
from watched import WatchedFleet

import teleport_bench as tb
from teleport_bench.analysis.simulate import simulate
from teleport_bench.conditions.network import Network
from teleport_bench.engine.cuda_graphs import GraphEngine
from teleport_bench.engine.fleet import Fleet

METHODS = ["dsgd", "teleportation"]
K, DIM, ROUNDS = 6, 5, 9


def a_run(name, gossip_momentum=True, options=None, **given):
    algorithm = {"name": name, "gossip_momentum": gossip_momentum} | (options or {})
    nodes = {"nodes": 9, "active": K} if name == "teleportation" else {"nodes": K}
    problem = {"name": "quadratic", "dim": DIM, "zeta2": 2.0}
    defaults = {"problem": problem, "lr": 0.1, "momentum": 0.7, "rounds": ROUNDS}
    return tb.RunSpec(algorithm=algorithm, **nodes | defaults | given)


def average_in_turns(x, t):
    """Node i averages with i + 1 if i + t is even, and else with i - 1."""
    looks_right = (torch.arange(K)[:, None] + t) % 2 == 0
    return (x + torch.where(looks_right, x.roll(-1, 0), x.roll(1, 0))) / 2


@pytest.mark.parametrize("settings", [{}, {"nesterov": True, "weight_decay": 0.2}], ids=str)
@pytest.mark.parametrize("name", METHODS)
def test_the_models_are_those_of_torch_s_sgd_with_averaged_buffers(name, settings, compiled):
    spec = a_run(name, topology="one_peer_ring", **settings)
    models, gradients = [], []

    def keep(_, state, of_round):
        models.append(state["x"].clone())
        gradients.extend(gradient[-1].clone() for gradient in of_round)

    WatchedFleet([spec], keep, compiled=compiled).advance()
    x = models[0].clone()
    optimizer = torch.optim.SGD([x], lr=0.1, momentum=0.7, **settings)
    assert len(gradients) == ROUNDS
    for t, x.grad in enumerate(gradients):
        optimizer.step()
        for tensor in (x, optimizer.state[x]["momentum_buffer"]):
            tensor.copy_(average_in_turns(tensor, t))
        torch.testing.assert_close(models[t + 1], x)


@pytest.mark.parametrize("name", METHODS)
def test_replayed_and_captured_rounds_have_the_bits_of_plain_ones(name, compiled):
    specs = [a_run(name, rounds=70), a_run(name, rounds=70, momentum=0.3)]
    alone = [Fleet([each], compiled=compiled, replay=False).advance()[0].curves for each in specs]
    fleet = Fleet(specs, compiled=compiled)
    if not compiled:
        fleet.round_engine = GraphEngine(fleet.context)
    assert [outcome.curves for outcome in fleet.advance()] == alone


@pytest.mark.parametrize("name", METHODS)
def test_the_momentum_is_a_second_vector_on_each_link_and_no_second_phase(name):
    latency_only = Network(form="simple", compute=0.0, latency=1.0, transmission=0.0)
    gossiped, usual = a_run(name), a_run(name, gossip_momentum=False)
    more, less = (simulate(spec, latency_only, [ROUNDS]) for spec in (gossiped, usual))
    assert more.total_bytes[0] - less.total_bytes[0] == ROUNDS * 2 * K * 4 * DIM
    assert more.time[0] == less.time[0]


def test_local_steps_keep_the_nodes_weights_in_the_gossiped_momentum():
    """With small steps, the minimum is that of the weighted objective."""
    partition = {"name": "by_size", "shares": [1, 9]}
    problem = {"name": "logistic_regression", "data": "digits", "l2": 1.0, "positive": [0, 1, 2]}
    problem["partition"] = partition
    options = {"holders": "fixed", "local_steps": 2}
    settings = {"nodes": 2, "active": 2, "topology": "complete", "lr": 0.002, "rounds": 1500}
    spec = a_run("teleportation", options=options, problem=problem, **settings)
    assert tb.run(spec).final("objective_gap") < 1e-6


@pytest.mark.parametrize("name", METHODS)
def test_runs_without_the_option_do_not_have_it_in_their_id(name):
    assert "gossip_momentum" not in str(a_run(name, gossip_momentum=False).model_dump())


@pytest.mark.parametrize(
    ("name", "settings", "message"),
    [
        ("dsgd", {"momentum": 0.0}, "gossip_momentum needs momentum > 0"),
        ("dsgd", {"momentum": 0.0, "optimizer": "adamw"}, "gossip_momentum only works with SGD"),
        ("dsgd", {"away": {"share": 0.2, "spell": 2}}, "momentum of an absent node"),
        ("teleportation", {"momentum": 0.0}, "gossip_momentum needs momentum > 0"),
        ("teleportation", {"options": {"momentum_buffer": "stays"}}, "momentum that travels"),
        ("teleportation", {"options": {"momentum_buffer": "reset"}}, "momentum that travels"),
    ],
)
def test_what_it_does_not_support_is_refused(name, settings, message):
    with pytest.raises(ValueError, match=message):
        a_run(name, **settings)
