"""The operations of a round beyond gradients and gossips of whole vectors, in the simulator."""

import numpy as np
import pytest
import torch
from torch import nn

import teleport_bench as tb
from teleport_bench.core.errors import UserError
from teleport_bench.engine.cuda_graphs import GraphEngine
from teleport_bench.engine.fleet import Fleet
from teleport_bench.problems.learning import Learning

pytestmark = pytest.mark.usefixtures("restored")

N, P, T = 6, 10, 5
RING = (np.eye(N) + np.roll(np.eye(N), 1, 1) + np.roll(np.eye(N), -1, 1)) / 3
MLP = {"name": "classification", "model": "mlp", "data": "digits"}


def a_run(step, members=None, **settings):
    declared = {"supports_message_faults": True, "needs_static_graph": False}
    declared |= {"needs_doubly_stochastic": False, "supports_outages": False}
    members = {"step": lambda _, state, r: step(state, r)} | declared | (members or {})
    tb.ALGORITHMS.register("mine")(type("Mine", (tb.Algorithm,), members))
    shared = {"nodes": N, "problem": {"name": "quadratic", "dim": P}, "lr": 0.05, "rounds": T}
    return tb.RunSpec(algorithm="mine", **(shared | settings))


def finished(run):
    record = tb.run(run)
    assert record.status == "finished", record.error
    return record


def final_models(runs, engine="torch"):
    fleet = Fleet(runs, compiled=engine == "compiled")
    if engine == "graph":
        fleet.round_engine = GraphEngine(fleet.context)
    fleet.advance()
    return fleet.final.split([run.n_active for run in runs])


def first_round(run):
    fleet = Fleet([run])
    with fleet.context.draws.drawing():
        fleet.context.draws.take()
    return fleet.round_engine.round(0, 0)


def seconds(run, **network):
    return tb.simulate(run, tb.Network(**({"latency": 1, "compute": 0} | network)), [1]).time[0]


def descend(state, r):
    return r.sgd_step(state["x"], r.gradient(state["x"]), None)


def narrow(state, r):
    y = descend(state, r)
    size = r.mix(y.abs().amax(1, keepdim=True))
    part = r.combine((1, y[:, ::3]), (0.5, r.differences(y[:, ::3])), (-r.lr, y[:, ::3] / size))
    y[:, ::3] = part
    return {"x": y}


def with_means(state, r):
    y = descend(state, r)
    return {"x": r.combine((0.5, y), (0.5, r.mean(y)))}


def with_noise(state, r):
    noise = r.normal() + r.uniform(1, shared=True)
    return {"x": r.mix(descend(state, r) + r.step_sizes() * noise)}


def compressed_twice(state, r):
    y = descend(state, r)
    pulls = [(0.2, r.differences(r.compress(y))) for _ in range(2)]
    return {"x": r.combine((1, y), *pulls)}


def random_k():
    return {"compressor": tb.COMPRESSORS["random_k"].component(share=0.5)}


@pytest.mark.parametrize("step", [narrow, with_means, with_noise, compressed_twice])
def test_results_are_the_same_in_every_engine_and_fleet(step):
    run = a_run(step, random_k(), rounds=70)
    runs = [run, run.varied(lr=0.01), run.varied(seed=1, nodes=3, active=3)]
    alone = [final_models([each])[0] for each in runs]
    assert not torch.equal(alone[0], alone[1])
    for engine in ("torch", "graph"):
        assert all(map(torch.equal, final_models(runs, engine), alone))
    torch.testing.assert_close(final_models(runs, "compiled"), tuple(alone))


def test_a_gossip_and_a_mean_of_any_width():
    r = first_round(a_run(narrow))
    for width in (0, 1, P, 3 * P):
        x = torch.randn(N, width, generator=torch.manual_seed(0))
        np.testing.assert_allclose(r.mix(x), RING @ x.numpy(), atol=1e-6)
        np.testing.assert_allclose(r.differences(x), RING @ x.numpy() - x.numpy(), atol=1e-6)
        torch.testing.assert_close(r.mean(x), x.mean(0).expand(N, -1))
    with pytest.raises(UserError, match="keepdim=True"):
        r.mix(torch.ones(N))
    with pytest.raises(UserError, match=r"shape \(6, 2\)"):
        r.combine((1, torch.ones(N, 2)), (1, torch.ones(N, 3)))


@pytest.mark.parametrize("dim", [200, 5000])  # the larger one is rehearsed on a shorter vector
@pytest.mark.parametrize(("precision", "size"), [("ieee", 4), ("float64", 8)])
def test_a_part_is_counted_at_its_width(dim, precision, size):
    def step(state, r):
        y = descend(state, r)
        y[:, :100] = r.mix(y[:, :100])
        return {"x": y}

    run = a_run(step, problem={"name": "quadratic", "dim": dim}, precision=precision)
    assert finished(run).final("bytes_total") == T * 2 * N * 100 * size
    assert tb.simulate(run, tb.Network(), [T]).total_bytes[0] == T * 2 * N * 100 * size


def test_a_mean_is_counted_as_an_all_reduce():
    def step(state, r):
        y = descend(state, r)
        return {"x": r.mix(y) + 0 * r.mean(y[:, :3]).sum(1, keepdim=True)}

    run = a_run(step)
    sent = T * (2 * N * 4 * P + 2 * (N - 1) * 12)
    assert finished(run).final("bytes_total") == sent
    assert tb.simulate(run, tb.Network(), [T]).total_bytes[0] == sent
    assert seconds(run) == 1 + 2 * (N - 1)


def test_with_a_server_a_mean_costs_what_fedavg_does():
    run = a_run(with_means, {"communication": "server", "graph": "complete"})
    fedavg = tb.RunSpec(
        algorithm="fedavg", nodes=N, active=N, problem=run.problem, lr=0.05, rounds=T
    )
    assert finished(run).final("bytes_total") == finished(fedavg).final("bytes_total")
    assert seconds(run) == seconds(fedavg)


def test_random_numbers_differ_between_models_calls_and_rounds_unless_shared():
    drawn = []

    def step(state, r):
        drawn[:] = [*drawn[-4:], r.normal(4000), r.normal(4000), r.uniform(4000, shared=True), r.t]
        return state

    final_models([a_run(step)])
    before, _, _, _, first, second, shared, t = drawn
    assert t == T - 1
    rows = torch.cat([before, first, second, shared[:1]])
    assert (torch.corrcoef(rows) - torch.eye(len(rows))).abs().max() < 0.06
    assert abs(first.mean()) < 0.02
    assert abs(first.std() - 1) < 0.02
    assert (shared == shared[0]).all()
    assert 0 <= shared.min() < 0.01 < 0.99 < shared.max() < 1


def test_each_compression_of_a_round_makes_its_own_choices():
    run = a_run(compressed_twice, random_k())
    r = first_round(run)
    x = torch.ones(N, P)
    first, second, third = (r.compress(x) for _ in range(3))
    key = r._context.draws.key[0][:, None]
    assert torch.equal(first, random_k()["compressor"].compress(x, key))
    assert len({str(mask.tolist()) for mask in (first, second, third)}) == 3
    assert finished(run).final("bytes_total") == T * 2 * N * 2 * 4 * 5


def test_a_compressed_part_is_counted_at_its_compressed_size():
    def step(state, r):
        r.mix(r.compress(state["x"][:, :4]))
        return state

    assert finished(a_run(step, random_k())).final("bytes_total") == T * 2 * N * 4 * 2


def of_module(make, **options):
    rng = np.random.default_rng(0)
    data = rng.normal(size=(60, 5)).astype("f4"), rng.integers(2, size=60)
    return tb.from_module(make, train=data, test=data, **options)


def partly_frozen():
    module = nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 2))
    module[0].bias.requires_grad_(False)
    return module


@pytest.mark.parametrize(
    "problem",
    [
        lambda: {"name": "quadratic", "dim": P},
        lambda: MLP,
        lambda: of_module(lambda: nn.Sequential(nn.Sequential(nn.Linear(5, 4)), nn.Linear(4, 2))),
        lambda: of_module(partly_frozen),
    ],
)
def test_layers_have_the_names_shapes_and_values_of_the_state_dict(problem):
    fleet = Fleet([a_run(narrow, problem=problem())])
    layers = fleet.round_engine.round(0, 0).layers
    x = torch.randn(2, layers.n_params, generator=torch.manual_seed(0))
    saved = fleet.problem.state_dicts(x)[1]
    parts = layers.split(x)
    for name, shape, part, place in zip(
        layers.names, layers.shapes, parts, layers.places, strict=True
    ):
        assert saved[name].shape == shape
        assert torch.equal(saved[name], part[1])
        assert torch.equal(part.flatten().sort().values, x[:, place].flatten().sort().values)
    assert torch.equal(layers.join([part.contiguous() for part in parts]), x)
    parts[0].zero_()
    assert not x[:, layers.places[0]].any()


def last_layer(state, r):
    y = descend(state, r)
    y[:, r.layers.places[-1]] = r.mix(y[:, r.layers.places[-1]])
    return {"x": y}


class Biases(tb.Compressor):
    def size(self, n_params):
        return 4 * self.layers.sizes[-1]

    def compress(self, x, key):
        *others, bias = self.layers.split(x)
        return self.layers.join([*map(torch.zeros_like, others), bias])


def compressed_once(state, r):
    return {"x": descend(state, r) + r.differences(r.compress(state["x"]))}


@pytest.mark.parametrize("step", [last_layer, compressed_once])
def test_costs_that_depend_on_the_layers_are_known_from_the_record_alone(step, monkeypatch):
    members = {"compressor": Biases()} if step is compressed_once else {}
    run = a_run(step, members, problem=MLP)
    record = finished(run)
    sent = T * 2 * N * 4 * 10
    assert record.final("bytes_total") == sent
    assert tb.simulate(run, tb.Network(), [T]).total_bytes[0] == sent
    assert tb.with_budget(run, None, f"{7 * N} gradients").rounds == 7
    monkeypatch.delattr(Learning, "untried_network")
    monkeypatch.setattr(Learning, "parameter_layers", None)
    assert tb.simulate(record, tb.Network()).total_bytes[-1] == sent


def test_an_optimizer_has_the_layers():
    @tb.OPTIMIZERS.register("biases")
    class OnlyBiases(tb.Optimizer):
        vectors = 0

        def direction(self, grad, kept, step):
            parts = self.layers.split(grad)
            return self.layers.join([part * (part.ndim == 2) for part in parts])

    run = tb.RunSpec(algorithm="dsgd", nodes=2, problem=MLP, lr=1, rounds=2, optimizer="biases")
    before, after = (tb.run(run.varied(lr=lr), keep="mean").state_dict() for lr in (0.0, 1.0))
    assert all(torch.equal(before[name], after[name]) == ("weight" in name) for name in before)
