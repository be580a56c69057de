"""Modules of torch as problems: any data, loss and metric, in every algorithm and fleet."""

from __future__ import annotations

import copy
import functools
import json
import math
import pickle
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from watched import Gradient, WatchedFleet
from ways import planned

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.core import references, registry
from teleport_bench.core.metrics import METRICS
from teleport_bench.core.registry import ALGORITHMS, MODELS
from teleport_bench.core.seeds import generator
from teleport_bench.data import Samples
from teleport_bench.engine.fleet import Fleet
from teleport_bench.gradients.as_layers import recognised
from teleport_bench.gradients.loop import Loop
from teleport_bench.gradients.module import ModuleRows
from teleport_bench.models import Chain
from teleport_bench.models.seeding import seeded
from teleport_bench.problems.losses import check_shapes
from teleport_bench.problems.module_backend import ModuleBackend
from teleport_bench.record import Record
from teleport_bench.spec.run import build_problem

RNG = np.random.default_rng(18)
POINTS = RNG.standard_normal((60, 6)).astype(np.float32)
CLASSES = (POINTS[:, 0] + POINTS[:, 1] > 0).astype(np.int64)
TRAIN, TEST = (POINTS[:40], CLASSES[:40]), (POINTS[40:], CLASSES[40:])
SHARES = (POINTS, np.eye(2, dtype=np.int64)[CLASSES])
TOKENS = RNG.integers(7, size=(40, 5))


def net() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 2))


def forgetful() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 5), nn.Dropout(0.5), nn.Linear(5, 2))


class Recurrent(nn.Module):
    """Scores of the class of a short sequence, by an LSTM with dropout."""

    def __init__(self) -> None:
        super().__init__()
        self.lstm = nn.LSTM(2, 3, num_layers=2, dropout=0.5, batch_first=True)
        self.head = nn.Linear(3, 2)

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self.head(self.lstm(x.unflatten(1, (3, 2)))[0][:, -1])
        return scores


def posed(make: Any = net, train: Any = TRAIN, test: Any = TEST, **options: Any) -> Any:
    return tb.from_module(make, train, test, validation=test, **{"batch_size": 4} | options)


def spec(problem: Any, algorithm: Any = "dsgd", **settings: Any) -> tb.RunSpec:
    shared = {"nodes": 4, "lr": 0.1, "rounds": 4, "eval_every": 2, "problem": problem}
    return tb.RunSpec(algorithm=algorithm, **shared | settings)


@pytest.fixture(autouse=True)
def _as_before(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(references, "_KEPT", {})
    build_problem.cache_clear()  # a problem says once how its module is computed


# Three walls


def test_a_registered_model_may_be_a_module_of_torch() -> None:
    @MODELS.register("plain")
    def plain(input_shape: tuple[int, ...], n_classes: int) -> nn.Module:
        pixels = math.prod(input_shape)
        return nn.Sequential(nn.Flatten(), nn.Linear(pixels, 8), nn.GELU(), nn.Linear(8, n_classes))

    digits = {"name": "classification", "model": "plain", "data": "digits", "batch_size": 8}
    record = tb.run(spec(digits, rounds=2))
    assert record.status == "finished", record.error
    assert record.problem["parameters"] == 64 * 8 + 8 + 8 * 10 + 10


# Every algorithm, the same in any company, and as a loop


@pytest.mark.parametrize("name", ALGORITHMS.names())
def test_every_algorithm_trains_a_module(name: str) -> None:
    active = {"active": 2} if ALGORITHMS[name].component.partial_participation else {}
    record = tb.run(spec(posed(), name, rounds=2, **active))
    assert record.status == "finished", record.error


@pytest.mark.parametrize("make", [forgetful, Recurrent])
def test_a_run_has_the_same_results_in_any_fleet(make: Any) -> None:
    problem = posed(make)
    runs = [spec(problem, "teleportation", active=k, lr=lr) for k in (2, 3) for lr in (0.1, 0.2)]
    runs.append(spec(problem, "teleportation", active=2, seed=1))
    for run, together in zip(runs, Fleet(runs).advance(), strict=True):
        (alone,) = Fleet([run]).advance()
        for name, curve in alone.curves.items():
            assert curve == pytest.approx(together.curves[name], rel=1e-5), name


@pytest.mark.filterwarnings("ignore")  # of torch's compiler
def test_compiled_gradients_train_the_same_models() -> None:
    plain, compiled = (tb.run(spec(posed(compile=on), rounds=20)) for on in (False, True))
    assert compiled.status == "finished", compiled.error
    for name, curve in plain.curves.items():
        assert compiled.curves[name] == pytest.approx(curve, rel=1e-4), name


def test_compile_is_refused_if_it_has_no_effect() -> None:
    built_in = nn.Sequential(nn.Linear(6, 2))
    for make, reason in (
        (built_in, "are built in"),
        (forgetful, "draws random numbers"),
        (Recurrent, "recurrent layers"),
    ):
        with pytest.raises(tb.UserError, match=f"compile = true has no effect.*{reason}: remove"):
            tb.run(spec(posed(make, compile=True)))


@pytest.mark.parametrize("make", [net, forgetful])
def test_dsgd_equals_a_loop_over_modules(make: Any) -> None:
    run, seen = spec(posed(make), rounds=3), list[Gradient]()
    fleet = WatchedFleet([run], lambda _, __, gradients: seen.extend(gradients))
    fleet.advance()
    assert fleet.final is not None
    rng = generator(0, "init", model='{"name": "given"}')
    start = seeded(make, int(rng.integers(2**63)))
    nodes = [copy.deepcopy(start) for _ in range(4)]
    inputs, labels = map(torch.from_numpy, TRAIN)
    W = tb.topology("ring", 4).matrix(0).float()
    for gradient in seen:
        for node, drawn in zip(nodes, gradient.data, strict=True):
            ids = drawn[:4].long()
            with torch.random.fork_rng():
                if make is forgetful:
                    torch.manual_seed(int(drawn[-2]) << 31 | int(drawn[-1]))
                F.cross_entropy(node(inputs[ids]), labels[ids]).backward()
        with torch.no_grad():
            for parts in zip(*(node.parameters() for node in nodes), strict=True):
                stepped = torch.stack([p - 0.1 * p.grad for p in parts])
                for i, p in enumerate(parts):
                    p.copy_(torch.tensordot(W[i], stepped, 1))
                    p.grad = None
    expected = torch.stack([nn.utils.parameters_to_vector(node.parameters()) for node in nodes])
    torch.testing.assert_close(fleet.final, expected.detach(), rtol=1e-5, atol=1e-6)


# Losses, metrics and data of other kinds


def test_regression_works_with_your_own_metric() -> None:
    @tb.metric(better="lower", unit="m")
    def bias(outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs[:, 0] - targets

    pairs = [(x, x[:, 0]) for x in (TRAIN[0], TEST[0])]
    problem = posed(nn.Linear(6, 1), *pairs, loss="mse", metrics=["rmse", bias])
    record = tb.run(spec(problem, rounds=60))
    assert record.final("test_rmse") < 0.1 * record.curves["test_rmse"][0]
    assert abs(record.final("test_bias_rows")) <= record.final("test_rmse")
    assert METRICS["validation_bias"].label == "validation bias [m], mean model"
    with pytest.raises(tb.UserError, match="needs a direction"):
        posed(metrics=lambda outputs, _: outputs)


def test_the_next_token_is_predicted() -> None:
    class Bigram(nn.Module):
        """Scores that only depend on the previous token, with tied weights."""

        def __init__(self) -> None:
            super().__init__()
            self.embedding = nn.Embedding(7, 7)
            self.step, self.head = nn.Linear(7, 7), nn.Linear(7, 7, bias=False)
            self.head.weight = self.embedding.weight

        def forward(self, tokens: Tensor) -> Tensor:
            assert tokens.dtype == torch.int64
            scores: Tensor = self.head(self.step(self.embedding(tokens)))
            return scores

    follows = np.cumsum(np.ones((40, 5), np.int64), axis=1) % 7
    samples = Samples((TOKENS[:, :1] + follows) % 7)
    record = tb.run(spec(posed(Bigram, samples, samples, loss="next_token"), lr=0.3, rounds=80))
    assert record.status == "finished", record.error
    assert record.problem["parameters"] == 49 + 56
    assert record.final("test_accuracy") > 0.9
    assert record.final("train_loss") < 0.5 * record.curves["train_loss"][0]


def test_inputs_may_have_names_and_a_loss_may_be_any_function() -> None:
    class Two(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.left, self.right = nn.Linear(2, 1), nn.Embedding(7, 1)

        def forward(self, numbers: Tensor, tokens: Tensor) -> dict[str, Tensor]:
            return {"sum": self.left(numbers) + self.right(tokens).sum(1)}

    data = {"numbers": POINTS[:40, :2], "tokens": TOKENS}, {"sum": POINTS[:40, :1]}
    problem = posed(Two, data, data, loss=lambda out, true: (out["sum"] - true["sum"]).abs())
    record = tb.run(spec(problem, rounds=30))
    assert record.status == "finished", record.error
    assert record.final("test_loss") < record.curves["test_loss"][0]


# Layers with a memory, frozen and shared parameters


class Moving(nn.Sequential):
    """Calls a method of a layer that `vmap` does not allow, although the layer itself works."""

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self[0].to(x.device)(x)
        return scores


class Signed(nn.Module):
    """A layer whose code depends on its input."""

    def forward(self, x: Tensor) -> Tensor:
        return x if x.sum().item() > 0 else -x


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: Moving(nn.Linear(6, 2)), "the module or its loss for all nodes .*; use only"),
        (
            lambda: nn.Sequential(nn.Linear(6, 2), nn.RReLU()),
            r"layer 1 \(RReLU\) for all nodes at once; replace it",
        ),
        (
            lambda: nn.Sequential(nn.Linear(6, 2), Signed()),
            r"layer 1 \(Signed\) .*\.item\(\).*; use",
        ),
    ],
)
def test_a_warning_names_the_layer_that_needs_separate_calls(make: Any, reason: str) -> None:
    with pytest.warns(RuntimeWarning, match=f"one after the other, which is slower: .*{reason}"):
        record = tb.run(spec(posed(make, partition_by="iid"), rounds=2))
    assert record.status == "finished", record.error


@pytest.mark.parametrize("newer_setting", [False, True])
def test_a_module_may_use_the_flags_of_cudnn(newer_setting: bool) -> None:
    class WithoutCudnn(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            with torch.backends.cudnn.flags(enabled=False):
                return super().forward(x)

    cudnn: Any = torch.backends.cudnn
    cudnn.allow_tf32 = True  # the default, whatever earlier tests have left
    try:
        if newer_setting:  # after which torch refuses to read the older flag
            cudnn.conv.fp32_precision = "ieee"
        before = cudnn.conv.fp32_precision, cudnn.rnn.fp32_precision
        record = tb.run(spec(posed(lambda: WithoutCudnn(6, 2))))
        assert (cudnn.conv.fp32_precision, cudnn.rnn.fp32_precision) == before
    finally:
        cudnn.conv.fp32_precision = "tf32"
    assert record.status == "finished", record.error
    assert cudnn.allow_tf32


RANDOM: dict[str, Any] = {
    "dropout": lambda x: F.dropout(x, 0.3),
    "alpha_dropout": lambda x: F.alpha_dropout(x, 0.3, training=True),
    "randint": lambda x: x * torch.randint(2, x.shape),
    "normal": lambda x: x + torch.normal(0.0, 0.1, x.shape),
}


@pytest.mark.parametrize("name", RANDOM)
def test_nodes_draw_the_same_numbers_together_and_separately(name: str) -> None:
    class Random(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            drawn: Tensor = RANDOM[name](super().forward(x))
            return drawn

    inputs, targets = (torch.from_numpy(each).view(5, 8, *each.shape[1:]) for each in TRAIN)
    way = planned(lambda: Random(6, 2), F.cross_entropy, inputs[:2], targets[:2]).way
    assert way.together(5, 8)
    assert way.model.draws
    x = torch.from_numpy(np.stack([way.model.network.init(generator(i, "init")) for i in range(5)]))
    together = way.gradients(x, inputs, targets, range(5), rounds=1)
    alone = Loop(way.model).gradients(x, inputs, targets, range(5), rounds=1)
    torch.testing.assert_close(together, alone)


@pytest.mark.parametrize(("width", "threads"), [(5, 1), (200_000, 2)])
def test_small_modules_use_one_thread(
    width: int, threads: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def make() -> nn.Module:
        return nn.Sequential(nn.Linear(6, width), nn.Dropout(), nn.Linear(width, 2))

    fleet, seen, gradients = Fleet([spec(posed(make), rounds=1)]), [], ModuleBackend.gradients

    def watched(*args: Any, **options: Any) -> Tensor:
        seen.append(torch.get_num_threads())
        return gradients(*args, **options)

    monkeypatch.setattr(ModuleBackend, "gradients", watched)
    before = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        fleet.advance()
        assert (seen, torch.get_num_threads()) == ([threads], 2)
    finally:
        torch.set_num_threads(before)


def test_batch_norm_is_evaluated_with_the_statistics_of_the_training_set() -> None:
    module = nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5), nn.Linear(5, 2))
    record = tb.run(spec(posed(module), rounds=1))
    inputs, labels = map(torch.from_numpy, TRAIN)
    averaged = torch.optim.swa_utils.AveragedModel(module)
    torch.optim.swa_utils.update_bn([inputs], averaged)
    expected = F.cross_entropy(averaged.eval()(inputs), labels).item()
    assert record.curves["train_loss"][0] == pytest.approx(expected, rel=1e-5)
    assert torch.equal(module[1].running_mean, torch.zeros(5))


def test_a_layer_that_is_used_twice_has_one_set_of_parameters() -> None:
    shared = nn.Linear(6, 6)
    module = nn.Sequential(shared, nn.ReLU(), shared, nn.ReLU(), nn.Linear(6, 2))
    record = tb.run(spec(posed(module)))
    assert record.problem["parameters"] == 42 + 14
    with pytest.raises(tb.UserError, match=r"is torch.float64, expected torch.float32"):
        tb.run(spec(posed(nn.Sequential(nn.Linear(6, 2)).double())))


@pytest.mark.parametrize("registered", [False, True])
def test_layers_that_torch_does_not_train_are_refused(registered: bool) -> None:
    class Deep(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            layers = [nn.Linear(6, 6), nn.Linear(6, 2)]
            self.last, self.layers = layers[1], nn.ModuleList(layers) if registered else layers

        def forward(self, x: Tensor) -> Tensor:
            scores: Tensor = self.layers[1](self.layers[0](x))
            return scores

    if registered:
        assert tb.run(spec(posed(Deep))).status == "finished"
    else:
        with pytest.raises(tb.UserError, match=r"shape \(6, 6\) that would not be .*ModuleList"):
            tb.run(spec(posed(Deep)))


def test_frozen_parameters_stay_and_other_buffers_must_not_change() -> None:
    module = net()
    module[0].requires_grad_(requires_grad=False)
    record = tb.run(spec(posed(module)))
    assert record.problem["parameters"] == 12

    class Counting(nn.Linear):
        def __init__(self) -> None:
            super().__init__(6, 2)
            self.register_buffer("calls", torch.zeros(()))

        def forward(self, x: Tensor) -> Tensor:
            self.calls += self.training
            return super().forward(x)

    with pytest.raises(tb.UserError, match="buffer calls of the module changes in training"):
        tb.run(spec(posed(Counting)))
    with pytest.raises(tb.UserError, match=r"fails on samples .*float32 \(4, 6\)"):
        tb.run(spec(posed(nn.Linear(5, 2))))


# Trained models


def normalised() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5), nn.Dropout(0.2), nn.Linear(5, 2))


def tied() -> nn.Module:
    module = nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6), nn.Linear(6, 2))
    module[2].weight = module[0].weight
    module[0].bias.requires_grad_(requires_grad=False)
    return module


def simple() -> nn.Module:
    """A module that C++ computes with its weights in another layout."""
    return nn.Sequential(nn.Sequential(nn.Identity(), nn.Linear(6, 5)), nn.ReLU(), nn.Linear(5, 2))


@pytest.mark.parametrize("make", [net, normalised, tied, simple, Recurrent])
def test_a_module_loads_the_models_of_a_run(make: Any) -> None:
    (record,) = tb.run_fleet([spec(posed(make), lr=0.3)], keep="rows")
    module = seeded(make, 7).eval()
    inputs, labels = map(torch.from_numpy, TEST)

    def accuracy(row: int | None = None) -> float:
        module.load_state_dict(record.state_dict(row))
        return float((module(inputs).argmax(1) == labels).float().mean())

    module.load_state_dict(record.state_dict())
    train = [torch.from_numpy(each) for each in TRAIN]
    loss = F.cross_entropy(module(train[0]), train[1]).item()
    assert loss == pytest.approx(record.final("train_loss"), rel=1e-5)
    assert accuracy() == pytest.approx(record.final("test_accuracy"))
    own = sum(map(accuracy, range(4))) / 4
    assert own == pytest.approx(record.final("test_accuracy_rows"))


@pytest.mark.parametrize("metric", ["accuracy", "loss"])  # which C++ has, and which it lacks
def test_built_in_models_have_the_parameters_of_a_sequence_of_layers(metric: str) -> None:
    settings = {"model": {"name": "mlp", "hidden": [8]}, "data": "digits", "metrics": [metric]}
    record = tb.run(spec({"name": "supervised", **settings}), keep="mean")
    module = nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.ReLU(), nn.Linear(8, 10))
    module.load_state_dict(record.state_dict())


def test_a_run_that_reached_its_target_has_the_model_of_that_round() -> None:
    stop = {"metric": "objective_gap", "value": 0.1}
    runs = [
        spec({"name": "quadratic", "dim": 3}, lr=lr, rounds=90, stop=stop) for lr in (0.05, 0.2)
    ]
    together, alone = tb.run_fleet(runs, keep="mean"), [tb.run(r, keep="mean") for r in runs]
    assert len({record.reached_at for record in together}) == 2
    for one, other in zip(together, alone, strict=True):
        assert torch.equal(one.state_dict()["x"], other.state_dict()["x"])


def test_errors_of_a_record_explain_which_models_it_has() -> None:
    run = spec({"name": "quadratic", "dim": 3})
    none, mean, rows = (tb.run(run, keep=keep) for keep in (None, "mean", "rows"))
    assert none.result() == mean.result() == rows.result()
    assert pickle.loads(pickle.dumps(mean)).state_dict()["x"].shape == (3,)
    for record, row, message in (
        (none, None, "did not keep its model: repeat it with keep='mean'"),
        (mean, 0, "only kept the mean model: repeat it with keep='rows'"),
        (rows, 4, "has the rows 0 to 3, got 4"),
        (
            rows.model_copy(update={"status": "diverged"}),
            None,
            "has no trained model, since it is diverged",
        ),
    ):
        with pytest.raises(tb.UserError, match=message):
            record.state_dict(row)
    with pytest.raises(tb.UserError, match="keep must be 'mean', 'rows' or None, got 'all'"):
        tb.run(run, keep="all")  # type: ignore[arg-type]


# Full speed for layers that C++ has


def lenet() -> nn.Sequential:
    return nn.Sequential(
        *(nn.Conv2d(1, 4, 3), nn.ReLU(), nn.MaxPool2d(2), nn.GroupNorm(2, 4)),
        nn.Sequential(nn.Flatten(), nn.Linear(36, 8), nn.ReLU()),
        nn.Linear(8, 10),
    )


def test_a_plain_network_on_images_has_the_results_of_the_built_in_one() -> None:
    built_in = {"name": "classification", "model": "mlp", "data": "digits", "batch_size": 8}
    chain = spec(built_in).resolve().problem.network
    rng = generator(0, "init", model=json.dumps(spec(built_in).problem["model"], sort_keys=True))
    module = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    values = chain.views(torch.from_numpy(chain.init(rng))[None])
    with torch.no_grad():
        for p, view in zip(module.parameters(), values, strict=True):
            p.copy_(view[0].T if p.ndim == 2 else view[0])
    digits = registry.DATA.build(registry.DATA.resolve("digits"))
    plain = posed(module, digits.train, digits.test, batch_size=8)
    wanted, found = tb.run(spec(built_in)), tb.run(spec(plain))
    assert found.made.engine == wanted.made.engine
    assert found.curves["train_loss"] == wanted.curves["train_loss"]


@pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")
@pytest.mark.parametrize("shape", [(6,), (1, 2, 3)])
def test_vectors_and_images_of_floats_have_the_same_results_in_cpp(shape: tuple[int, ...]) -> None:
    def made() -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Linear(6, 5), nn.ReLU(), nn.Linear(5, 2))

    train, test = ((inputs.reshape(-1, *shape), labels) for inputs, labels in (TRAIN, TEST))
    run = spec(posed(made, train, test), rounds=9)
    fleets = [Fleet([run], compiled=compiled) for compiled in (True, False)]
    (cpp,), (torch_,) = (fleet.advance() for fleet in fleets)
    assert [fleet.engine for fleet in fleets] == ["compiled", "torch"]
    for name, curve in torch_.curves.items():
        assert cpp.curves[name] == pytest.approx(curve, rel=1e-5), name


@pytest.mark.parametrize(
    ("layer", "at"),
    [
        (nn.Conv2d(1, 4, 3, bias=False), 0),
        (nn.Conv2d(1, 4, 3, dilation=2), 0),
        (nn.Conv2d(1, 4, 3, padding="same"), 0),
        (nn.Conv2d(1, 4, 3, padding=1, padding_mode="circular"), 0),
        (nn.Conv2d(1, 4, (3, 1)), 0),
        (nn.MaxPool2d(2, stride=1), 2),
        (nn.MaxPool2d(2, return_indices=True), 2),
        (nn.GroupNorm(2, 4, eps=1e-6), 3),
        (nn.GroupNorm(2, 4, affine=False), 3),
        (nn.Linear(8, 10, bias=False), 5),
        (nn.Dropout(0.1), 1),
    ],
    ids=str,
)
def test_layers_with_unsupported_settings_run_in_torch(layer: nn.Module, at: int) -> None:
    assert isinstance(recognised(lenet(), (1, 8, 8)), Chain)

    def other() -> nn.Module:
        module = lenet()
        module[at] = layer
        nn.init.zeros_(module[-1].weight)  # a common start, at which all outputs are equal
        return module

    assert recognised(other(), (1, 8, 8)) is None


def test_a_recognised_network_equals_the_module() -> None:
    images = torch.rand(1, 5, 1, 8, 8)
    for make in (
        lenet,
        lambda: nn.Sequential(
            *(nn.Conv2d(1, 4, 3, stride=2, padding=1), nn.ReLU(inplace=True), nn.Identity()),
            *(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(4, 3)),
        ),
    ):
        chain = recognised(make(), (1, 8, 8))
        assert chain is not None
        row = torch.from_numpy(ModuleRows(make, chain=chain).init(np.random.default_rng(0)))[None]
        seed = int(np.random.default_rng(0).integers(2**63))
        expected = seeded(make, seed)(images[0])
        torch.testing.assert_close(chain.logits(chain.views(row), images)[0], expected)


# Identity


def test_the_id_of_a_run_depends_on_module_and_data() -> None:
    wide = posed(lambda: nn.Linear(6, 2))
    first = nn.Linear(6, 2)
    problems = [
        posed(),
        wide,
        posed(first),
        posed(train=TEST),
        posed(loss=lambda outputs, _: outputs.sum()),
    ]
    assert len({spec(problem).id for problem in problems}) == len(problems)

    def scaled(by: float) -> Any:
        return lambda outputs, _: by * outputs.sum()

    losses = [scaled(1), scaled(2), *(functools.partial(F.cross_entropy, weight=w) for w in "ab")]
    assert len({spec(posed(loss=loss)).id for loss in losses}) == len(losses)
    assert spec(posed()).id == spec(posed()).id
    assert spec(posed(first)).id == spec(posed(copy.deepcopy(first))).id


def test_the_id_depends_on_everything_that_a_module_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Such as functions and values of the script, attributes, and base classes."""

    class Scaled(nn.Module):
        def __init__(self, by: float = 1) -> None:
            super().__init__()
            self.linear, self.by = nn.Linear(6, 2), by

        def forward(self, x: Tensor) -> Tensor:
            scores: Tensor = curved(self.linear(x)) * self.by
            return scores

    class Heir(Scaled):
        pass

    torch.manual_seed(0)
    one, two = Scaled(), Scaled(by=2)
    two.load_state_dict(one.state_dict())
    assert posed(one)["model"] != posed(two)["model"]

    before = [posed(Scaled), posed(lambda: Heir()), posed(loss=curved_loss)]
    assert [posed(Scaled), posed(loss=curved_loss)] == before[::2]
    monkeypatch.setitem(globals(), "STEEPNESS", torch.tensor([1.0, 2.0]))
    assert posed(Scaled) != before[0]
    assert posed(loss=curved_loss) != before[2]
    monkeypatch.setitem(globals(), "curved", torch.tanh)
    after = [posed(Scaled), posed(lambda: Heir()), posed(loss=curved_loss)]
    assert all(new != old for new, old in zip(after, before, strict=True))


STEEPNESS = 1.0


def curved(x: Tensor) -> Tensor:
    return (x * STEEPNESS).tanh()


def curved_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(curved(outputs), targets)


def test_a_class_with_arguments_is_refused_as_a_function_that_makes_a_module() -> None:
    with pytest.raises(tb.UserError, match=r"Linear cannot be called without .* lambda: Linear"):
        posed(nn.Linear)


@pytest.mark.parametrize(
    ("make", "options", "message"),
    [
        (
            lambda: nn.Linear(6, 2),
            {"test": (POINTS, CLASSES + 1)},
            "has 2 outputs, but targets of given are 0..2",
        ),
        (lambda: nn.Sequential(nn.Linear(6, 1)), {}, "has 1 outputs, but targets of given are"),
        (
            lambda: nn.Linear(6, 2),
            {"train": (POINTS, CLASSES[:, None]), "test": (POINTS, CLASSES[:, None])},
            "targets (4, 1), so they cannot be compared one by one: use classes of shape (N,)",
        ),
        (net, {"train": SHARES, "test": SHARES}, "use floats as targets"),
        (net, {"loss": nn.CrossEntropyLoss}, "is a class: use CrossEntropyLoss()"),
        (
            net,
            {"train": (POINTS, POINTS[:, 0]), "test": (POINTS, POINTS[:, 0])},
            "cross_entropy needs classes, but targets are quantities: ",
        ),
        (lambda: nn.LazyLinear(2), {}, "LazyLinear: set all sizes"),
        (
            lambda: nn.Linear(6, 1),
            {"train": (POINTS, POINTS[:, 0]), "test": (POINTS, POINTS[:, 0]), "loss": "mse"},
            "accuracy needs classes, but targets are quantities",
        ),
    ],
)
@pytest.mark.filterwarnings("ignore:teleport_bench. no training sample:RuntimeWarning")
def test_arguments_that_do_not_fit_are_refused_before_anything_runs(
    make: Any, options: dict[str, Any], message: str
) -> None:
    with pytest.raises(tb.UserError, match=re.escape(message)):
        tb.run(spec(posed(make, metrics="accuracy", **options)))


LOSSES_OF_QUANTITIES = {
    "difference": lambda outputs, targets: (outputs - targets).square().mean(),
    "share explained": lambda outputs, targets: (
        (targets - outputs).square().sum() / (targets - targets.mean()).square().sum()
    ),
    **{type(loss).__name__: loss for loss in (nn.MSELoss(), nn.L1Loss(), nn.HuberLoss())},
    "logits": nn.BCEWithLogitsLoss(),
}


@pytest.mark.parametrize("name", LOSSES_OF_QUANTITIES)
@pytest.mark.parametrize("outputs", [(), (1,), (3,)])
@pytest.mark.parametrize("targets", [(), (1,), (3,)])
def test_outputs_and_targets_are_compared_one_by_one_or_refused(
    name: str, outputs: tuple[int, ...], targets: tuple[int, ...]
) -> None:
    function = LOSSES_OF_QUANTITIES[name]
    x, y = torch.ones(8, *outputs), torch.arange(8.0).view(8, *[1] * len(targets)) % 2
    arguments = x, y.expand(8, *targets)
    if outputs == targets:
        return check_shapes("it", function, *arguments)
    shapes = rf"it.* outputs (are )?{re.escape(str((8, *outputs)))} and targets "
    with pytest.raises(tb.UserError, match=shapes):
        check_shapes("it", function, *arguments)
    return None


@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss, nn.MSELoss, nn.L1Loss])
def test_a_loss_that_depends_on_the_size_of_a_batch_is_reported(loss: Any) -> None:
    outputs = torch.randn(8, 3)
    targets = torch.arange(8) % 3 if loss is nn.CrossEntropyLoss else torch.randn(8, 3)
    for reduction in ("mean", "none"):
        check_shapes("it", loss(reduction=reduction), outputs, targets)
    with pytest.warns(RuntimeWarning, match="it is a sum over the samples of a batch"):
        check_shapes("it", loss(reduction="sum"), outputs, targets)


def test_functions_may_reshape_outputs_to_fit_the_targets() -> None:
    scores, classes, points = torch.randn(8, 8), torch.arange(8) % 8, torch.randn(8, 1)
    for function in (F.cross_entropy, lambda s, c: s.gather(1, c[:, None])):
        check_shapes("it", function, scores, classes)
    for function in (lambda x, y: x[:, 0] - y, lambda x, y: x - y.view_as(x)):
        check_shapes("it", function, points, points[:, 0])
    weighted = {"y": points.expand(8, 3), "weight": points}
    check_shapes("it", lambda x, t: (x - t["y"]) * t["weight"], scores[:, :3], weighted)


@pytest.mark.parametrize("loss", ["cross_entropy", nn.CrossEntropyLoss(), nn.BCEWithLogitsLoss()])
def test_one_output_cannot_distinguish_classes(loss: Any) -> None:
    pairs = [(x, y[:, None].astype(np.float32)) for x, y in (TRAIN, TEST)]
    problem = posed(lambda: nn.Linear(6, 1), *pairs, loss=loss, metrics="accuracy")
    with pytest.raises(tb.UserError, match="one for two classes or more: use an output"):
        tb.run(spec(problem))


def test_targets_may_be_probabilities_of_classes() -> None:
    shares = [(x, np.eye(2)[y]) for x, y in (TRAIN, TEST)]
    problem = posed(train=shares[0], test=shares[1], metrics="accuracy")
    plain = tb.run(spec(posed(metrics="accuracy")))
    accuracy = tb.run(spec(problem)).final("test_accuracy")
    assert accuracy == pytest.approx(plain.final("test_accuracy"))


def test_records_are_read_without_the_module(monkeypatch: pytest.MonkeyPatch) -> None:
    run = spec(posed())
    record, sent = tb.run(run), pickle.dumps(run)
    monkeypatch.setattr(references, "_KEPT", {})
    again = Record.model_validate_json(record.model_dump_json())
    read = tb.RunSpec.model_validate(again.spec)
    assert read.id == run.id
    build_problem.cache_clear()
    with pytest.raises(tb.UserError, match="a Python object that does not exist in this process"):
        tb.run(read)
    build_problem.cache_clear()
    assert tb.run(pickle.loads(sent)).curves == record.curves


# Which object trains


class Scaled(nn.Linear):
    """A module with a factor that torch does not show."""

    def __init__(self, factor: float) -> None:
        super().__init__(6, 2)
        nn.init.constant_(self.weight, 0.1)
        nn.init.zeros_(self.bias)
        self.factor = factor

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x * self.factor)


def test_each_run_trains_its_object_in_the_state_at_the_start_of_the_run() -> None:
    modules = Scaled(1.0), Scaled(3.0)
    runs = [spec(posed(module)) for module in modules]
    together = tb.run_fleet(runs)
    assert [record.id for record in together] == [run.id for run in runs]
    assert [tb.run(run).curves for run in runs] == [record.curves for record in together]
    assert together[0].curves != together[1].curves

    modules[0].factor = 3.0
    with torch.no_grad():
        modules[1].weight.mul_(2)
    (first, second), anew = tb.run_fleet(runs), tb.run_fleet([spec(posed(m)) for m in modules])
    assert first.curves == together[1].curves
    assert second.curves != together[1].curves
    assert [record.result() for record in (first, second)] == [record.result() for record in anew]
    assert len({record.id for record in (*together, first, second)}) == 3


def test_equal_objects_are_one_run_and_are_used_themselves() -> None:
    def counting() -> tuple[Any, list[int]]:
        calls = [0]

        def loss(outputs: Tensor, targets: Tensor) -> Tensor:
            calls[0] += 1
            return F.cross_entropy(outputs, targets)

        return loss, calls

    (first, calls), (second, others) = counting(), counting()
    module = Scaled(1.0)
    runs = [spec(posed(module, loss=loss)) for loss in (first, second)]
    assert runs[0] == runs[1]
    assert runs[0].id == runs[1].id
    tb.run(runs[0])
    before = calls[0]
    assert before > others[0] == 0
    tb.run(runs[1])
    assert calls[0] == before
    assert others[0] > 0


TRAVEL: dict[str, Any] = {
    "copied": copy.copy,
    "copied deeply": copy.deepcopy,
    "pickled": lambda run: pickle.loads(pickle.dumps(run)),
    "varied": lambda run: run.varied(seed=0),
    "dumped": lambda run: tb.RunSpec(**run.model_dump()),
    "dumped as text": lambda run: tb.RunSpec.model_validate_json(run.model_dump_json()),
    "posed again": lambda run: run.model_copy(update={"problem": dict(run.problem)}),
}


@pytest.mark.parametrize("travel", TRAVEL.values(), ids=TRAVEL)
def test_objects_are_pickled_with_the_settings_that_refer_to_them(travel: Any) -> None:
    run = spec(posed(lambda: Scaled(2.0), loss=lambda out, true: F.cross_entropy(out, true)))
    arrived = travel(run)
    assert arrived == run
    assert repr(arrived) == repr(run)
    assert tb.run(arrived).result() == tb.run(run).result()


def test_a_run_is_not_repeated_with_a_changed_object() -> None:
    module = Scaled(1.0)
    record = tb.run(spec(posed(module)))
    assert tb.run(tb.RunSpec(**record.spec)).result() == record.result()
    module.factor = 2.0
    with pytest.raises(
        tb.UserError, match=r"does not exist in this process: call tb\.from_module again"
    ):
        tb.run(tb.RunSpec(**record.spec))


def test_a_suite_trains_objects_in_their_state_at_its_start(tmp_path: Path) -> None:
    module = Scaled(1.0)
    settings = {"nodes": 4, "rounds": 4, "lr": 0.1, "problem": posed(module)}
    source = {"title": "Own", "run": settings, "method": [{"algorithm": "dsgd"}]}
    suite = tb.Suite.from_source("own", source)
    found = []
    for factor in (1.0, 3.0):
        module.factor = factor
        results = tb.run_suite(suite, tmp_path, progress=False)
        alone = tb.run(spec(posed(module)))
        found.append(results.runs["train_loss"].item())
        assert found[-1] == pytest.approx(alone.final("train_loss"), rel=1e-6)
    assert found[0] != found[1]


def test_a_metric_registered_again_does_not_change_earlier_problems() -> None:
    runs = []
    for factor in (1.0, 2.0):

        @tb.metric(better="higher")
        def right(outputs: Tensor, targets: Tensor, factor: float = factor) -> Tensor:
            return factor * (outputs.argmax(1) == targets).float()

        runs.append(spec(posed(Scaled(1.0), metrics=[right])))
    first, second = (record.final("test_right") for record in tb.run_fleet(runs))
    assert second == 2 * first > 0
