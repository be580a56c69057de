"""`objective` is the function that a run minimises; plain torch and NumPy give expected values."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

import teleport_bench as tb
from teleport_bench.core.metrics import METRICS
from teleport_bench.core.registry import PROBLEMS
from teleport_bench.core.seeds import generator
from teleport_bench.gradients.loop import Loop
from teleport_bench.problems.quadratic import FleetQuadratic, Quadratic
from teleport_bench.problems.scorer import Scorer

RANDOM = torch.Generator().manual_seed(0)
INPUTS = torch.randn(603, 4, generator=RANDOM)
LABELS = (INPUTS[:, :3] + torch.randn(603, 3, generator=RANDOM)).argmax(1)
TOKENS = torch.randint(1, 5, (603, 6), generator=RANDOM)
PADDING = torch.arange(6) >= torch.randint(1, 7, (603, 1), generator=RANDOM)


def lowered():
    return nn.Sequential(nn.Linear(4, 3))


def general():
    return nn.Sequential(nn.Linear(4, 3), nn.Tanh())


def bigram():
    return nn.Embedding(5, 5)


def of_tokens(outputs, targets, padding=-100):
    return F.cross_entropy(outputs.flatten(0, 1), targets.flatten(), ignore_index=padding)


def without_zeros(outputs, targets):
    return of_tokens(outputs, targets, padding=0)


WEIGHTED = nn.CrossEntropyLoss(torch.tensor([1.0, 5.0, 0.2]))
CLASSES = (INPUTS, LABELS)
PADDED = (TOKENS, TOKENS.flip(1).masked_fill(PADDING, -100))
ZEROS = (TOKENS, TOKENS.flip(1).masked_fill(PADDING, 0))

MODELS = {  # the module, the data, the loss of the run, and the same in plain torch
    "chain": (lowered, CLASSES, "cross_entropy", F.cross_entropy),
    "module": (general, CLASSES, "cross_entropy", F.cross_entropy),
    "own mean": (general, CLASSES, nn.CrossEntropyLoss(), F.cross_entropy),
    "class weights": (general, CLASSES, WEIGHTED, WEIGHTED),
    "padding": (bigram, PADDED, "next_token", of_tokens),
    "own padding": (bigram, ZEROS, without_zeros, without_zeros),
}
PARTITIONS = {
    "left over": "iid",
    "by samples": {"name": "by_size", "shares": [1, 9]},
    "by nodes": {"name": "by_size", "shares": [1, 9], "weights": "nodes"},
    "overlapping": {"name": "overlapping", "samples": 200},
}


def spec_of(make, data, run=None, **options):
    problem = tb.from_module(make, data, data, validation=data, **options)
    settings = {"algorithm": "dsgd", "nodes": 4, "lr": 0.3, "rounds": 2} | (run or {})
    return tb.RunSpec(problem=problem, **settings)


def trained(make, record):
    module = make().eval()
    module.load_state_dict(record.state_dict())
    return module


def shards_of(spec):
    shards = spec.resolve().problem.shards(spec.seed, spec.nodes)
    return [torch.from_numpy(shard[shard >= 0]).long() for shard in shards]


@pytest.mark.parametrize("partition", PARTITIONS)
@pytest.mark.parametrize("model", MODELS)
def test_objective_and_gradient_norm_are_those_of_the_nodes_functions(model, partition):
    make, (x, y), loss, plain = MODELS[model]
    run = {"weight_decay": 0.1, "metrics": ["gradient_norm2"], "nodes": 2, "rounds": 1}
    spec = spec_of(make, (x, y), run, loss=loss, partition_by=PARTITIONS[partition])
    specs = [spec, spec.varied(seed=1), spec.varied(lr=1.0)]
    for each, record in zip(specs, tb.run_fleet(specs, "cpu", keep="mean"), strict=True):
        module, shards = trained(make, record), shards_of(each)
        weights = [len(ids) / len(x) if partition == "by samples" else 0.5 for ids in shards]
        f = sum(w * plain(module(x[ids]), y[ids]) for w, ids in zip(weights, shards, strict=True))
        f = f + 0.05 * sum(p.square().sum() for p in module.parameters())
        norm2 = sum(g.square().sum() for g in torch.autograd.grad(f, [*module.parameters()]))
        assert record.final("objective") == pytest.approx(f.item(), rel=2e-6)
        assert record.final("gradient_norm2") == pytest.approx(norm2.item(), rel=1e-4)
        assert record.final("train_loss") == pytest.approx(plain(module(x), y).item(), rel=2e-6)


@pytest.mark.parametrize(("nodes", "left_over"), [(3, []), (4, [3])])
@pytest.mark.parametrize("model", ["chain", "module", "own mean"])
def test_only_samples_that_are_left_over_are_scored_again(model, nodes, left_over, monkeypatch):
    scored, values = [], Scorer.values

    def watched(self, x, statistics, name, measures, ids=None):
        if name == "train":
            scored.append(603 if ids is None else len(ids))
        return values(self, x, statistics, name, measures, ids)

    monkeypatch.setattr(Scorer, "values", watched)
    make, data, loss, _ = MODELS[model]
    record = tb.run(spec_of(make, data, {"nodes": nodes, "rounds": 1}, loss=loss), "cpu")
    assert scored == 2 * [603, *left_over]
    assert (record.curves["objective"] == record.curves["train_loss"]) == (not left_over)
    assert [*record.curves][-2:] == ["objective", "consensus"]


def test_a_large_loss_of_a_sample_that_no_node_has_costs_no_precision():
    x, y = torch.ones(5, 1), torch.zeros(5, 1)
    held = torch.cat(shards_of(spec_of(lambda: nn.Linear(1, 1), (x, y), loss="mse")))
    y = torch.full_like(y, 1e4).index_fill(0, held, 0.0)
    record = tb.run(spec_of(lambda: nn.Linear(1, 1), (x, y), loss="mse"), "cpu", keep="mean")
    expected = trained(lambda: nn.Linear(1, 1), record)(x[0]).square().item()
    assert record.final("objective") == pytest.approx(expected, rel=1e-5)


def test_a_loss_that_is_a_sum_counts_as_in_a_training_batch():
    loss = nn.CrossEntropyLoss(reduction="sum")
    with pytest.warns(RuntimeWarning, match="is a sum"):
        record = tb.run(spec := spec_of(general, CLASSES, loss=loss, batch_size=7), keep="mean")
    ids = torch.cat(shards_of(spec))
    expected = 7 * F.cross_entropy(trained(general, record)(INPUTS[ids]), LABELS[ids])
    assert record.final("objective") == pytest.approx(expected.item(), rel=1e-5)


def test_statistics_of_batch_norm_are_computed_once_for_the_mean_model(monkeypatch):
    def make():
        return nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3))

    spec = spec_of(make, CLASSES, {"rounds": 1})
    rows = []
    statistics = Loop.statistics

    def watched(self, x, batches):
        rows.append(len(x))
        return statistics(self, x, batches)

    monkeypatch.setattr(Loop, "statistics", watched)
    record = tb.run(spec, "cpu", keep="mean")
    assert rows.count(1) == 2
    ids = torch.cat(shards_of(spec))
    expected = F.cross_entropy(trained(make, record)(INPUTS[ids]), LABELS[ids])
    assert record.final("objective") == pytest.approx(expected.item(), rel=1e-5)


def test_eval_samples_limits_the_samples_of_the_objective():
    spec = spec_of(lowered, CLASSES, {"nodes": 100}, eval_samples=302)
    record = tb.run(spec, "cpu", keep="mean")
    ids = torch.cat(shards_of(spec))
    ids = ids[ids % 2 == 0]
    expected = F.cross_entropy(trained(lowered, record)(INPUTS[ids]), LABELS[ids])
    assert record.final("objective") == pytest.approx(expected.item(), rel=1e-5)


def test_the_objective_can_be_a_target():
    stop = {"metric": "objective", "value": 0.9, "window": 1, "every": 1}
    run = {"rounds": 40, "eval_every": 1, "weight_decay": 0.1}
    curve = tb.run(spec_of(lowered, CLASSES, run)).curves["objective"]
    record = tb.run(spec_of(lowered, CLASSES, run | {"stop": stop}))
    assert record.reached_at == next(t for t, value in enumerate(curve) if value <= 0.9)
    assert record.curves["objective"] == curve[: record.reached_at + 1]


def test_a_decoupled_weight_decay_is_no_part_of_the_objective():
    run = {"nodes": 3, "optimizer": "adamw", "weight_decay": 0.1}
    record = tb.run(spec_of(lowered, CLASSES, run))
    assert record.curves["objective"] == record.curves["train_loss"]


def quadratic(problem, decay):
    settings = {"algorithm": "dsgd", "nodes": 4, "lr": 0.1, "rounds": 5, "weight_decay": decay}
    return tb.run(tb.RunSpec(problem=problem, **settings), "cpu", keep="rows")


@pytest.mark.parametrize("decay", [0.0, 0.5])
@pytest.mark.parametrize("family", ["paper", "curvature"])
def test_metrics_of_quadratics_are_those_of_ridge_regression(family, decay):
    record = quadratic(
        {"name": "quadratic", "family": family, "dim": 3, "zeta2": 9.0, "draw_optimum": False},
        decay,
    )
    i = np.arange(1, 5)[:, None]
    a = i / 2
    b = generator(0, "quadratic", family=family, nodes=4, dim=3).standard_normal((4, 3)) * 3 / i
    b = a * b if family == "paper" else b

    def f(x):
        return 0.5 * ((a * x - b) ** 2).sum(1).mean() + decay / 2 * x @ x

    best = np.linalg.lstsq(np.vstack([a / 2, [decay**0.5]]), np.vstack([b / 2, np.zeros(3)]))[0][0]
    x, *rows = (state["x"].double().numpy() for state in record.models)
    expected = {
        "objective": f(x),
        "objective_gap": f(x) - f(best),
        "gradient_norm2": (((a * (a * x - b)).mean(0) + decay * x) ** 2).sum(),
        "distance": ((x - best) ** 2).sum(),
        "distance_rows": ((np.array(rows) - best) ** 2).sum(1).mean(),
    }
    assert {name: record.final(name) for name in expected} == pytest.approx(expected, rel=1e-5)


class Shifted(Quadratic):
    def world(self, seed, n_nodes):
        world = super().world(seed, n_nodes)
        return type(world)(world.hessian, world.v, world.optimum + 2)


def test_exact_gradients_reach_the_minimum_of_a_subclass_with_weight_decay():
    PROBLEMS.register("shifted")(Shifted)
    problem = {"name": "shifted", "dim": 3, "sigma2": 0.0, "draw_optimum": False}
    settings = {"algorithm": "allreduce", "nodes": 4, "lr": 0.5, "rounds": 80, "weight_decay": 0.5}
    record = tb.run(tb.RunSpec(problem=problem, **settings), keep="mean")
    for name in ("objective_gap", "gradient_norm2", "distance", "distance_rows"):
        assert record.final(name) < 1e-10
    x = record.state_dict()["x"].double().numpy()
    hessian = Shifted(dim=3, draw_optimum=False).world(0, 4).hessian.mean(0)
    expected = 0.5 * (x - 2) @ hessian @ (x - 2) + 0.25 * x @ x
    assert record.final("objective") == pytest.approx(expected, rel=1e-6)


def test_a_plugin_keeps_its_own_metric_of_that_name():
    class OwnFleet(FleetQuadratic):
        def evaluate(self, x, mean, run, world):
            return super().evaluate(x, mean, run, world) | {"objective": torch.full((1,), 7.0)}

    @PROBLEMS.register("own_objective")
    class Own(Quadratic):
        metrics = ("objective_gap", "objective", "gradient_norm2")

        def fleet(self, members, device):
            return OwnFleet(self, members, device)

    assert "objective" in METRICS._replaceable
    assert set(quadratic("own_objective", 0.5).curves["objective"]) == {7.0}
