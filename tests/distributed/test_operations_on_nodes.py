"""Parts, means, senders, neighbours, losses, random numbers and logs on real nodes."""

import numpy as np
import pytest
import torch
from torch import nn

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.core.errors import UserError
from teleport_bench.distributed.runs import execute
from teleport_bench.engine.fleet import Fleet

N, T = 5, 7
LOGISTIC = {"name": "classification", "model": "logistic", "data": "digits", "batch_size": 4}
MOVING = {"partial_participation": True, "activation": "uniform"}
SERVER = {"communication": "server", "graph": "complete"}


def register(step, members=None):
    declared = {"supports_message_faults": True, "needs_static_graph": False}
    declared |= {"needs_doubly_stochastic": False, "supports_outages": False}
    members = {"step": lambda _, state, r: step(state, r)} | declared | (members or {})
    tb.ALGORITHMS.register("mine")(type("Mine", (tb.Algorithm,), members))


def a_run(step, members=None, **settings):
    register(step, members)
    usual = {"nodes": N, "problem": {"name": "quadratic", "dim": 8}, "lr": 0.1, "rounds": T}
    return tb.RunSpec(algorithm="mine", **(usual | {"eval_every": 2} | settings))


def descend(state, r):
    x = r.fetch(state["x"])
    return r.sgd_step(x, r.gradient(x), None)


def parts_and_means(state, r):
    y = descend(state, r) + r.step_sizes() * r.normal() / 10
    chosen = r.uniform(shared=True).topk(3).indices
    y = y.scatter(1, chosen, r.mean(y.gather(1, chosen)))
    last = r.layers.places[-1]
    y[:, last] += r.differences(y[:, last]) / 2
    r.log("spread", y[:, :3], spread=True)
    if r.t % 3 == 0:
        r.log("size", r.mean(y.abs().amax(1, keepdim=True)) + y[:, :1])
    return {"x": y}


def compressed(state, r):
    y = descend(state, r)
    whole, part, mean = r.compress(y), r.compress(y[:, :4]), r.mean(r.compress(y))
    y = y + r.differences(whole) / 4 + mean / 100
    y[:, :4] += r.differences(part) / 4
    return {"x": y}


def some_senders(state, r):
    y = r.mix(descend(state, r), senders=r.uniform(1) < 0.5)
    return {"x": y + r.differences(y, senders=y[:, 0] > 0) / 2}


def best_neighbour(state, r):
    y = descend(state, r)
    values, _, arrived = r.neighbours(y, senders=r.uniform(1) < 0.8)
    losses = torch.stack([r.loss(value) for value in values]).masked_fill(~arrived, torch.inf)
    return {"x": values.gather(0, losses.argmin(0).expand_as(y)[None])[0]}


def random_k():
    return {"compressor": tb.COMPRESSORS["random_k"].component(share=0.5)}


def as_simulated(together, spec, size):
    """Compare the models, curves and calls with the simulator's; return the real and its bytes."""
    compiled = native.available()
    fleet = Fleet([spec], compiled=compiled)
    (expected,) = fleet.advance()
    result = together(lambda wire: execute(spec, wire, compiled=compiled, keep="rows"), size)[0]
    ((_, outcome),) = result.outcomes
    np.testing.assert_equal(outcome.curves, expected.curves)
    torch.testing.assert_close(result.models, fleet.models(rows=True), rtol=0, atol=0)
    assert outcome.calls == expected.calls
    (account,) = fleet.recorder.tally.accounts  # these nodes teleport in two hops
    *_, counted = account.totals(0, spec.rounds, fused=False).sum(0)
    return result.network.bytes_sent, counted


def keeping_an_anchor(when):
    def step(state, r):
        y = r.mix(descend(state, r))
        rest = {name: x for name, x in state.items() if name == "momentum"}
        anchor = (state.get("anchor", y[:, :3]) + y[:, :3]) / 2
        y[:, :3] = anchor
        return rest | ({"x": y, "anchor": anchor} if when(r) else {"x": y})

    return step


@pytest.mark.parametrize(
    "when",
    [lambda r: r.t > 4, lambda r: r.t % 4 < 2, lambda r: r.nesterov, lambda r: r.linear],
    ids=["late", "dropped again", "nesterov", "linear"],
)
def test_all_of_the_state_moves_whenever_it_appears(together, when):
    settings = {"active": 2, "rounds": 12, "momentum": 0.5, "nesterov": True}
    sent, counted = as_simulated(together, a_run(keeping_an_anchor(when), MOVING, **settings), N)
    assert sent == counted


def test_a_state_that_values_decide_is_refused(together):
    step = keeping_an_anchor(lambda r: r.step_sizes().max() > 0.15)
    spec = a_run(step, MOVING, active=2, lr=0.2)
    with pytest.raises(UserError, match=r'state\["anchor"\].*not as when the step was traced'):
        together(lambda wire: execute(spec, wire), 1)


def test_a_step_gets_the_sizes_of_the_run_and_not_of_its_process(together):
    def step(state, r):
        return {"x": r.mix(descend(state, r)) * (1 - r.n_active / r.n_nodes / r.n_rounds)}

    as_simulated(together, a_run(step, MOVING, active=3), N)


@pytest.mark.parametrize("name", ["top_k", "random_k"])
def test_a_tensor_that_was_compressed_a_round_earlier_arrives_as_it_is(together, name):
    def step(state, r):
        y = descend(state, r)
        return {"x": y + r.differences(state.get("q", y)) / 4, "q": r.compress(y)}

    spec = a_run(step, {"compressor": tb.COMPRESSORS[name].component(share=0.25)})
    sent, counted = as_simulated(together, spec, N)
    assert (sent == counted) == (name == "top_k")


@pytest.mark.parametrize("size", [2, N])
@pytest.mark.parametrize("step", [parts_and_means, compressed, some_senders, best_neighbour])
@pytest.mark.parametrize(
    ("members", "settings"),
    [
        ({}, {"topology": "star"}),
        ({}, {"topology": "erdos_renyi", "message_loss": 0.2}),
        (MOVING, {"active": 3, "precision": "float64"}),
    ],
)
def test_results_logs_and_costs_are_the_simulator_s(together, step, members, settings, size):
    as_simulated(together, a_run(step, members | random_k(), **settings), size)


@pytest.mark.parametrize("step", [parts_and_means, some_senders, best_neighbour])
def test_with_noise_and_layers(together, step):
    as_simulated(together, a_run(step, problem=LOGISTIC, noise=0.01), 3)


@pytest.mark.parametrize("members", [SERVER, SERVER | MOVING])
def test_with_a_server(together, members):
    as_simulated(
        together,
        a_run(parts_and_means, members, active=3 if MOVING.keys() <= members.keys() else N),
        N,
    )


def test_the_counted_bytes_are_sent(together):
    sent, counted = as_simulated(together, a_run(parts_and_means), N)
    assert sent == counted


@pytest.mark.parametrize("dim", [8, 5000])
def test_a_narrow_tensor_of_the_state_moves_at_its_size(together, dim):
    def start(_, x, *, momentum):  # noqa: ARG001
        return {"x": x, "count": torch.zeros(len(x), 1), "half": x[:, : x.shape[1] // 2].clone()}

    def step(state, r):
        return state | {"x": r.mix(descend(state, r)), "count": state["count"] + 1}

    problem = {"name": "quadratic", "family": "paper", "dim": dim}
    spec = a_run(step, MOVING | {"start": start}, active=3, problem=problem)
    sent, counted = as_simulated(together, spec, N)
    assert sent == counted


@pytest.mark.parametrize("rounds", [3, 140])
def test_a_node_sends_one_byte_to_say_whether_a_message_follows(together, rounds):
    sent, counted = as_simulated(together, a_run(some_senders, rounds=rounds, eval_every=100), N)
    assert sent == counted + rounds * 2 * 2 * N


def test_a_width_that_depends_on_values_is_refused(together):
    def step(state, r):
        r.mix(state["x"][:, r.mean(r.gradient(state["x"]))[0] > 0])
        return state

    spec = a_run(step)
    with pytest.raises(UserError, match="must know both in advance"):
        together(lambda wire: execute(spec, wire), 1)
    with pytest.raises(UserError, match="reads values into Python"):
        together(lambda wire: execute(spec, wire), 2)


def test_a_node_in_the_user_s_loop_has_layers_losses_and_logs(together):
    def step(state, r):
        weight, bias = r.layers.split(state["x"])
        r.log("loss", r.loss(r.layers.join([0 * weight, 0 * bias + 1])))
        return {
            "x": r.layers.join([weight, r.mean(bias - r.layers.split(r.gradient(state["x"]))[1])])
        }

    register(step)

    def train(wire):
        module = nn.Linear(2, 1)
        node = tb.Node(module, algorithm="mine", lr=0.1, wire=wire)
        node.step(lambda: (module.bias - 4.0 * node.rank).square().sum() / 2)
        node.close()
        return node.logged, module.bias.item()

    expected = [({"log.loss": 0.5}, pytest.approx(2)), ({"log.loss": 4.5}, pytest.approx(2))]
    assert together(train, 2) == expected
