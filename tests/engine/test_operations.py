"""The operations of a round beyond gradients and gossips of whole vectors, in the simulator."""

import numpy as np
import pytest
import torch
from torch import nn

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.core.errors import UserError
from teleport_bench.engine.cuda_graphs import GraphEngine
from teleport_bench.engine.fleet import Fleet
from teleport_bench.problems.learning import Learning
from teleport_bench.problems.quadratic import FleetQuadratic, Quadratic
from teleport_bench.record.checkpoint import Checkpoint
from teleport_bench.record.corrections import faults_of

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
    usual = {"latency": 1, "compute": 0, "all_reduce": "ring"}
    return tb.simulate(run, tb.Network(**(usual | network)), [1]).time[0]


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
        assert all(map(torch.equal, final_models(runs, engine), alone, strict=True))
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

    run = a_run(
        step, problem={"name": "quadratic", "family": "paper", "dim": dim}, precision=precision
    )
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


def test_earlier_records_with_repeated_choices_are_outdated():
    for step, n_faults in ((compressed_twice, 1), (compressed_once, 0)):
        record = finished(a_run(step, random_k()))
        code = record.made.code | {"corrections": 2, "plugins": {"mine.py": step.__name__}}
        earlier = record.model_copy(update={"made": record.made.model_copy(update={"code": code})})
        assert sum("same random" in fault for fault in faults_of(earlier, record.id)) == n_faults


@pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")
@pytest.mark.parametrize("step", [with_means, compressed_twice])
def test_means_and_repeated_top_k_are_replayed_in_cpp(step):
    top_k = {"compressor": tb.COMPRESSORS["top_k"].component()}
    fleet = Fleet([a_run(step, top_k, rounds=70)], compiled=True)
    fleet.advance()
    assert fleet.round_engine.tapes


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


SENDERS = torch.tensor([True, False, False, True, True, False])


def test_the_weight_of_a_silent_node_stays_with_the_receiver():
    r = first_round(a_run(narrow))
    W = RING * SENDERS.numpy()
    W += np.diag(1 - W.sum(1))
    x = torch.randn(N, 3, generator=torch.manual_seed(0))
    np.testing.assert_allclose(r.mix(x, senders=SENDERS), W @ x.numpy(), atol=1e-6)
    moved = r.differences(x, senders=SENDERS[:, None])
    np.testing.assert_allclose(moved, (W - np.eye(N)) @ x.numpy(), atol=1e-6)
    assert torch.equal(r.mix(x, senders=torch.ones(N, dtype=torch.bool)), r.mix(x))
    with pytest.raises(UserError, match="senders must be booleans"):
        r.mix(x, senders=SENDERS.float())


def hub_in_even_rounds(state, r):
    senders = (torch.arange(len(state["x"])) == 0) & (r.t % 2 == 0)
    return {"x": r.mix(descend(state, r), senders=senders)}


def test_only_senders_cost_bytes_and_time():
    run = a_run(hub_in_even_rounds, topology="star")
    with pytest.warns(tb.TeleportWarning, match="one by one"):
        records = tb.run_fleet([run, run.varied(lr=0.01)])
    sent = 3 * (N - 1) * 4 * P
    assert [record.final("bytes_total") for record in records] == [sent, sent]
    for mode in ("synchronous", "barrier_free"):
        network = tb.Network(latency=1, compute=0, upload=4 * P, mode=mode)
        costs = tb.simulate(records[0], network, [1, 2, T])
        assert costs.time[:2].tolist() == [N, N]
        assert costs.total_bytes[-1] == costs.busiest_bytes[-1] == sent
    with pytest.raises(UserError, match="unknown without training"):
        tb.simulate(run, tb.Network())


def test_silence_makes_a_budget_last_longer():
    def step(state, r):
        r.log("round", r.t)
        return hub_in_even_rounds(state, r)

    record = finished(tb.with_budget(a_run(step), None, "60 B"))  # 4.5 times 80 B in all
    assert (record.final("rounds"), record.final("bytes_total")) == (8, 320)
    assert record.final("log.round") == 7


def test_runs_leave_their_fleet_if_senders_only_appear_late():
    def step(state, r):
        y = descend(state, r)
        return {"x": r.mix(y, senders=y[:, 0] > 0 if r.t == 150 else None)}

    run = a_run(step, rounds=151)
    runs = [run, run.varied(seed=1)]
    with pytest.warns(tb.TeleportWarning, match="uses senders= or r.neighbours"):
        records = tb.run_fleet(runs)
    assert [record.curves for record in records] == [finished(each).curves for each in runs]


def test_senders_are_refused_where_nodes_only_receive_sums():
    run = a_run(hub_in_even_rounds, {"communication": "all_reduce", "graph": "complete"})
    assert 'needs communication = "gossip"' in tb.run(run).error


def test_neighbours_are_listed_in_order_and_padded_with_the_own_vector():
    r = first_round(a_run(narrow, topology="star"))
    x = torch.arange(float(N))[:, None]
    values, weights, arrived = r.neighbours(x, senders=SENDERS)
    assert values[:, 0, 0].tolist() == [0, 0, 0, 3, 4, 0]
    assert arrived[:, 0, 0].tolist() == SENDERS.tolist()
    assert values[:, 2, 0].tolist() == [2, 0, 2, 2, 2, 2]
    assert arrived[:, 2, 0].tolist() == [True, True, False, False, False, False]
    torch.testing.assert_close((weights * values).sum(0), r.mix(x, senders=SENDERS))


@pytest.mark.parametrize(
    "settings",
    [
        {"topology": "one_peer_exponential", "nodes": 8},
        {"topology": "random_regular", "message_loss": 0.3},
        {"noise": 0.1, "byzantine": {"share": 0.2, "attack": "sign_flip"}},
    ],
)
def test_the_weighted_sum_of_the_neighbours_is_the_gossip(settings):
    def step(state, r):
        values, weights, _ = r.neighbours(descend(state, r))
        return {"x": (weights * values).sum(0)}

    run = a_run(step, **settings)
    ours, dsgd = finished(run), finished(run.varied(algorithm="dsgd"))
    assert ours.curves["bytes_total"] == dsgd.curves["bytes_total"]
    np.testing.assert_allclose(ours.curves["consensus"], dsgd.curves["consensus"], 1e-4, 1e-9)
    assert seconds(ours) == seconds(run) == 1


def with_dropout():
    return nn.Sequential(nn.Linear(5, 4), nn.BatchNorm1d(4), nn.Dropout(0.3), nn.Linear(4, 2))


UNEVEN = {"name": "by_size", "alpha": 2.0}


@pytest.mark.parametrize(
    "problem",
    [
        lambda: {"name": "quadratic", "dim": P},
        lambda: {"name": "relaysum_quadratic", "sigma2": 1.0},
        lambda: {"name": "consensus"},
        lambda: {"name": "least_squares", "data": "digits", "l2": 0.1},
        lambda: {"name": "least_squares", "data": "digits", "batch_size": 4, "partition": UNEVEN},
        lambda: MLP | {"partition": UNEVEN},
        lambda: of_module(with_dropout, batch_size=8),
    ],
)
def test_the_gradient_is_the_derivative_of_the_loss(problem):
    r = first_round(a_run(narrow, {"local_steps": 2}, problem=problem(), precision="float64"))
    x, direction = 0.1 * r.normal(), r.normal()
    slope = (r.loss(x + 1e-8 * direction, 1) - r.loss(x - 1e-8 * direction, 1)) / 2e-8
    expected = (r.gradient(x, 1) * direction).sum(1, keepdim=True)
    torch.testing.assert_close(slope, expected, rtol=1e-4, atol=1e-5)


def test_the_mean_loss_of_a_quadratic_is_its_objective():
    def step(state, r):
        r.log("loss", r.loss(state["x"]))
        return state

    # with a drawn optimum, the loss hides the constant that would reveal it
    problem = {"name": "quadratic", "sigma2": 0.0, "draw_optimum": False}
    record = finished(a_run(step, problem=problem))
    assert record.final("log.loss") == pytest.approx(record.final("objective"), rel=1e-5)


def test_a_problem_with_another_gradient_does_not_inherit_a_loss():
    class Doubled(FleetQuadratic):
        def gradient(self, x, node, data):
            return 2 * super().gradient(x, node, data)

    @tb.PROBLEMS.register("doubled")
    class Steeper(Quadratic):
        def fleet(self, members, device):
            return Doubled(self, members, device)

    run = a_run(lambda state, r: {"x": r.loss(state["x"]) * state["x"]}, problem="doubled")
    assert "implement its method batch_loss" in tb.run(run).error


def best_neighbour(state, r):
    values = r.neighbours(descend(state, r)).values
    losses = torch.stack([r.loss(value, 1) for value in values])
    return {"x": (losses.neg().softmax(0) * values).sum(0)}


def test_a_loss_costs_a_forward_pass_and_its_batch_but_no_gradient():
    run = a_run(best_neighbour, {"local_steps": 2})
    record = finished(run)
    assert (record.final("gradients"), record.final("epochs")) == (T * N, 2 * T)
    assert seconds(record, compute=10) == 10 + 1 + 3 * 10
    assert seconds(record, compute=10, forward=0.25) == 10 + 1 + 3 * 2.5
    with pytest.raises(UserError, match="unknown without training"):  # the graph decides
        seconds(run)


def logging(state, r):
    y = descend(state, r) + 0.01 * r.normal()
    if r.t % 3 == 1:
        r.log("first", y[:, 0])
        r.log("round", r.t)
    x = r.mix(y)
    r.log("spread", x, spread=True)
    return {"x": x}


def test_evaluations_record_the_latest_logged_mean_of_each_run():
    run = a_run(logging, eval_every=1)
    runs = [run, run.varied(seed=1, nodes=3, active=3)]
    for each, record in zip(runs, tb.run_fleet(runs, keep="mean"), strict=True):
        np.testing.assert_equal(record.curves, finished(each).curves)
        np.testing.assert_equal(record.curves["log.round"], [np.nan, np.nan, 1, 1, 1, 4])
        spread = record.curves["log.spread"][1:]
        assert spread == pytest.approx(record.curves["consensus"][1:], rel=1e-4, abs=1e-9)
        assert record.final("log.first") == pytest.approx(
            record.state_dict()["x"][0].item(), rel=1e-5
        )
    with pytest.raises(UserError, match="reduce with dim=1"):
        first_round(run).log("all", torch.ones(()))
    with pytest.raises(UserError, match="letters"):
        first_round(run).log("a b", 1.0)


@pytest.mark.parametrize("step", [logging, hub_in_even_rounds])
def test_a_resumed_run_has_the_same_numbers_logs_and_costs(step, tmp_path, monkeypatch):
    def stop(tick):
        if tick.round == 3:
            raise KeyboardInterrupt

    run = a_run(step, eval_every=1)
    monkeypatch.setattr(Checkpoint, "due", True)
    with pytest.raises(KeyboardInterrupt):
        Fleet([run]).advance(stop, Checkpoint(tmp_path, [run]))
    assert Checkpoint(tmp_path, [run]).load()["round"] == 2
    (resumed,) = Fleet([run]).advance(checkpoint=Checkpoint(tmp_path, [run]))
    (whole,) = Fleet([run]).advance()
    np.testing.assert_equal(resumed.curves, whole.curves)
    assert resumed.calls == whole.calls


def test_a_suite_shows_a_logged_number_beside_methods_that_lack_it(tmp_path, capsys):
    a_run(logging)
    source = {
        "title": "Logs",
        "run": {"nodes": 4, "rounds": 20, "lr": 0.1, "problem": "quadratic"},
        "method": [{"algorithm": "dsgd"}, {"algorithm": "mine", "label": "Mine"}],
        "table": [{"name": "final", "values": ["log.round", "distance"]}],
        "figure": [{"name": "logged", "y": "log.round"}, {"name": "typo", "y": "log.rounds"}],
    }
    results = tb.run_suite(tb.Suite.from_source("logs", source), tmp_path)
    assert "no method logs 'log.rounds'" in "".join(capsys.readouterr())
    table = results.table("final").to_frame()
    (column,) = (name for name in table if name.startswith("log.round") and "mean" in name)
    assert table[column].isna().tolist() == [True, False]
    assert table[column][1] == 19
    (drawn,) = tmp_path.rglob("logged.csv")
    assert drawn.read_text().splitlines()[-1].startswith("Mine,20")
