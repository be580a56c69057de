"""`accumulate` averages each gradient over several batches, and pays for all of them."""

import copy

import numpy as np
import pytest
import torch

import teleport_bench as tb
from teleport_bench.distributed.threads import Mailboxes
from teleport_bench.engine.cuda_graphs import GraphEngine
from teleport_bench.engine.fleet import Fleet

NOISY = {"name": "quadratic", "dim": 6, "sigma2": 4.0}
DIGITS = {"name": "classification", "model": "mlp", "data": "digits", "batch_size": 4}
STRAGGLERS = {"compute": 1, "stragglers": {"share": 0.3, "factor": 4}}


def spec(algorithm="dsgd", **given):
    usual = {"nodes": 4, "problem": NOISY, "lr": 0.05, "rounds": 70}
    return tb.RunSpec(algorithm=algorithm, **usual | given)


def final(run, compiled=False):
    fleet = Fleet([run], compiled=compiled)
    fleet.advance()
    return fleet.final


def register_by_hand(base, n_steps, clip=None):
    """Register a method that takes the mean over three batches in its own step."""

    @tb.ALGORITHMS.register("by_hand")
    class ByHand(tb.ALGORITHMS[base].component):
        def __init__(self):
            self.local_steps = 3 * n_steps

        def step(self, state, r):
            x = state["x"]
            for h in range(n_steps):
                g = sum(r.gradient(x, 3 * h + i) for i in range(3)) / 3
                g = g.renorm(2, 0, clip) if clip else g
                x = r.sgd_step(r.mix(x) if base == "swift" else x, g, state.get("momentum"))
            return state | {"x": x if base == "swift" else r.mix(x)}


@pytest.mark.parametrize("problem", [NOISY, DIGITS])
@pytest.mark.parametrize("clip", [0.0, 0.5])
def test_a_gradient_is_the_clipped_mean_over_its_own_batches(problem, clip, compiled):
    register_by_hand("local_sgd", 2, clip)
    same = {"problem": problem, "momentum": 0.5}
    run = spec({"name": "local_sgd", "local_steps": 2}, accumulate=3, clip=clip, **same)
    torch.testing.assert_close(final(run, compiled), final(spec("by_hand", **same)))


def test_asynchronous_nodes_take_the_time_of_all_batches(compiled):
    register_by_hand("swift", 1)
    run = spec("swift", accumulate=3, network=STRAGGLERS)
    torch.testing.assert_close(final(run, compiled), final(spec("by_hand", network=STRAGGLERS)))


@pytest.mark.parametrize("overlap", [False, True])
def test_the_clock_charges_what_local_steps_take(overlap):
    network = tb.Network(**STRAGGLERS, overlap=overlap)
    runs = spec(accumulate=3), spec({"name": "local_sgd", "local_steps": 3})
    np.testing.assert_allclose(*(tb.simulate(run, network).time for run in runs))


@pytest.mark.parametrize("name", tb.ALGORITHMS.names())
def test_every_method_pays_for_each_batch_and_keeps_exact_gradients(name):
    active = 2 if tb.ALGORITHMS[name].component.partial_participation else 4
    run = spec(name, active=active, problem=NOISY | {"sigma2": 0.0}, rounds=8)
    one, two = (tb.run(run.varied(accumulate=count)).curves for count in (1, 2))
    for axis in ("gradients", "epochs"):
        assert two[axis] == pytest.approx([2 * value for value in one[axis]])
    if not run.resolve().algorithm.asynchronous:
        assert two["bytes_total"] == one["bytes_total"]
        assert two["objective_gap"] == one["objective_gap"]


def test_the_noise_falls_with_the_number_of_batches():
    def variance(count):
        run = spec("allreduce", nodes=1, lr=1.0, rounds=1, accumulate=count)
        problems = (run.problem | {"dim": 400, "sigma2": sigma2} for sigma2 in (4.0, 0.0))
        noisy, exact = (final(spec(**run.model_dump() | {"problem": p})) for p in problems)
        return float((noisy - exact).square().sum())

    assert variance(8) == pytest.approx(4.0 / 8, rel=0.25)


def test_rounds_are_replayed_and_captured(compiled):
    run = spec(accumulate=3)
    fleet = Fleet([run, run.varied(lr=0.01)], compiled=compiled)
    if not compiled:
        fleet.round_engine = GraphEngine(fleet.context)
    fleet.advance()
    assert not compiled or fleet.round_engine.tapes
    assert torch.equal(fleet.final[:4], final(run, compiled))


def test_the_loss_is_the_function_of_the_accumulated_gradient():
    @tb.ALGORITHMS.register("probing")
    class Probing(tb.ALGORITHMS["dsgd"].component):
        def step(self, state, r):
            x = state["x"]
            slope = (r.loss(x + 1) - r.loss(x - 1)) / 2
            r.log("error", (slope - r.gradient(x).sum(1, keepdim=True)).abs())
            return state

    run = spec("probing", accumulate=3, rounds=2, precision="float64")
    assert tb.run(run).curves["log.error"][-1] < 1e-12
    calls = run.resolve().step_facts.calls.of(0)
    assert (calls.gradients, calls.losses, calls.batches) == ((3,), (6,), 3)


def test_budgets_pay_for_each_batch():
    assert spec(accumulate=4, rounds="160 gradients").rounds == 10
    one, four = (spec(accumulate=n, rounds="8 epochs", problem=DIGITS).rounds for n in (1, 4))
    assert four == pytest.approx(one / 4, abs=0.7)


@pytest.mark.parametrize(("equal", "rounds"), [("epochs", 10), ("time", 16), ("bytes", 40)])
def test_equal_compares_with_a_dsgd_that_does_not_accumulate(equal, rounds):
    source = {
        "title": "Equal",
        "equal": equal,
        "network": {"compute": 1, "tau": 1},
        "run": {"nodes": 4, "rounds": 40, "problem": DIGITS, "lr": 0.1},
        "grid": {"accumulate": [1, 4]},
        "method": [{"algorithm": "dsgd"}],
    }
    runs = tb.Suite.from_source("equal", source).all_runs()
    assert [run.spec.rounds for run in runs] == [40, rounds]


@pytest.mark.parametrize("has_optimizer", [False, True])
def test_a_node_steps_as_on_one_large_batch(has_optimizer):
    inputs = torch.randn(3, 2, 4, generator=torch.Generator().manual_seed(0))
    module = torch.nn.Linear(4, 1)
    plain = copy.deepcopy(module)
    loss = plain(inputs).square().mean()
    loss.backward()
    torch.optim.SGD(plain.parameters(), 0.1).step()

    own = {"optimizer": torch.optim.SGD(module.parameters(), 0.1)} if has_optimizer else {"lr": 0.1}
    node = tb.Node(module, accumulate=3, wire=Mailboxes(1).wire(0), **own)
    batches = iter(inputs)
    node.step(lambda: module(next(batches)).square().mean())
    node.close()
    torch.testing.assert_close(module.state_dict(), plain.state_dict())
    assert node.loss == pytest.approx(loss.item(), rel=1e-5)


def test_one_batch_is_no_part_of_the_id():
    assert "accumulate" not in spec(accumulate=1).model_dump()
    assert spec(accumulate=2).id != spec().id


@pytest.mark.parametrize("wrong", [0, -1, 1.5, "4", True, 2501])
def test_wrong_numbers_are_refused(wrong):
    with pytest.raises(ValueError, match="accumulate"):
        spec("local_sgd", accumulate=wrong, rounds="1000 gradients")
