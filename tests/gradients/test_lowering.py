"""Modules as people write them run in C++, with the results of torch; others say why not."""

from __future__ import annotations

import dataclasses
import random
import warnings

import numpy as np
import pytest
import torch
from sessions import threads
from torch import nn
from torch.nn import functional as F
from ways import Wiggle, wiggle

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.engine.fleet import Fleet
from teleport_bench.native import module_graph, torch_functions

pytestmark = pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")

GENERATOR = torch.Generator().manual_seed(0)
POINTS = torch.randn(90, 6, generator=GENERATOR)
IMAGES = torch.randint(256, (90, 1, 12, 12), generator=GENERATOR, dtype=torch.uint8)
CLASSES = (POINTS[:, 0] > 0).long() + (POINTS[:, 1] > 0).long()


def problem_of(make, inputs=POINTS, targets=CLASSES, **options):
    train, test = (inputs[:70], targets[:70]), (inputs[70:], targets[70:])
    return tb.from_module(make, train, test, validation=test, **{"batch_size": 5} | options)


def spec_of(problem, **settings):
    defaults = {"algorithm": "dsgd", "nodes": 4, "lr": 0.1, "rounds": 6, "eval_every": 3}
    return tb.RunSpec(problem=problem, **defaults | settings)


class Perceptron(nn.Module):
    """Two layers around a function, which also gets the module."""

    def __init__(self, between=lambda _, x: F.relu(x), outputs=3):
        super().__init__()
        self.between = between
        self.hidden = nn.Linear(6, 6)
        self.scores = nn.Linear(6, outputs)

    def forward(self, x):
        return self.scores(self.between(self, self.hidden(x)))


class Tutorial(nn.Module):
    """The layers of the CNN in PyTorch's example for MNIST, at a smaller size."""

    def __init__(self):
        super().__init__()
        self.conv1 = nn.Conv2d(1, 3, 3, 1)
        self.conv2 = nn.Conv2d(3, 4, 3, 1)
        self.dropout1 = nn.Dropout(0.25)
        self.dropout2 = nn.Dropout(0.5)
        self.fc1 = nn.Linear(64, 8)
        self.fc2 = nn.Linear(8, 3)

    def forward(self, x):
        x = F.relu(self.conv2(F.relu(self.conv1(x))))
        x = torch.flatten(self.dropout1(F.max_pool2d(x, 2)), 1)
        x = self.dropout2(F.relu(self.fc1(x)))
        return F.log_softmax(self.fc2(x), dim=1)


class Autoencoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(6, 2), nn.LeakyReLU(inplace=True))
        self.decoder = nn.Linear(2, 6, bias=False)

    def forward(self, x):
        if x.dim() > 2:
            x = x.view(x.size(0), -1)
        return self.decoder(self.encoder(x)).view(-1, 2, 3)


def auxiliary_in_training(module, x):
    return F.dropout(x, 0.3) + torch.tanh(x) if module.training else x


@tb.metric(better="lower")
def median_error(outputs, targets):
    return (outputs - targets).abs().median()


class WithFeatures(Perceptron):
    def __init__(self, pack):
        super().__init__()
        self.pack = pack
        self.register_buffer("centre", torch.linspace(-1, 1, 6))

    def forward(self, x):
        features = self.hidden(x - self.centre).relu()
        return self.pack(features, self.scores(features))


@tb.metric(better="lower")
def largest_feature(outputs, _):
    return outputs[0].max()


@dataclasses.dataclass(frozen=True, order=True)
class Config:
    scale: float = 0.5


def configured():
    module = Perceptron(lambda module, x: x * module.config.scale)
    module.config = Config()
    return module


def with_batch_norm():
    images = nn.Conv2d(1, 4, (1, 5), (2, 1), (0, 1), bias=False), nn.BatchNorm2d(4), nn.Tanh()
    vectors = nn.Linear(120, 6), nn.BatchNorm1d(6, momentum=None), nn.Dropout(0.2), nn.Linear(6, 3)
    return nn.Sequential(*images, nn.MaxPool2d((1, 2)), nn.Flatten(), *vectors)


LOWERED = {
    "BatchNorm, and windows that are not square": lambda: problem_of(
        with_batch_norm, IMAGES, batch_size=11, metrics=["accuracy", "loss", largest_feature]
    ),
    "a tuple and a buffer": lambda: problem_of(
        lambda: WithFeatures(lambda features, scores: (features, scores, None)),
        loss=lambda outputs, targets: F.cross_entropy(outputs[1], targets),
        metrics=["loss", largest_feature],
    ),
    "a dict with logits": lambda: problem_of(
        lambda: WithFeatures(lambda features, scores: {"hidden": features, "logits": scores})
    ),
    "class weights and smoothing": lambda: problem_of(
        Perceptron,
        loss=nn.CrossEntropyLoss(torch.tensor([1.0, 0.2, 3.0]), label_smoothing=0.1),
        metrics=["loss", "accuracy"],
    ),
    "a dataclass of settings": lambda: problem_of(configured),
    "class": lambda: problem_of(Perceptron),
    "tutorial": lambda: problem_of(
        Tutorial, IMAGES, loss=F.nll_loss, metrics=["accuracy", "loss"], augment="crop_flip"
    ),
    "modes": lambda: problem_of(lambda: Perceptron(auxiliary_in_training), batch_size=37),
    "softmax in the loss": lambda: problem_of(
        Perceptron, loss=lambda y, t: F.nll_loss((-y).log_softmax(1), t), metrics="accuracy"
    ),
    "autoencoder": lambda: problem_of(
        Autoencoder, *2 * [POINTS.view(-1, 2, 3)], loss="mse", metrics=["rmse", median_error]
    ),
    "binary": lambda: problem_of(
        lambda: Perceptron(outputs=1),
        targets=CLASSES % 2,
        loss=lambda y, t: F.binary_cross_entropy_with_logits(y.squeeze(1), t.float()),
        batch_size=1,
    ),
    "columns of a table": lambda: problem_of(
        Perceptron,
        np.asfortranarray(POINTS.numpy()),
        CLASSES[:, None].int(),
        loss=lambda y, t: F.cross_entropy(y, t.view(-1)),
    ),
    "built-in model with another loss": lambda: {
        **problem_of(Perceptron, targets=POINTS[:, :2], loss="mse"),
        "model": "mlp",
    },
}


@pytest.mark.filterwarnings("ignore:teleport_bench. computing the models")  # weights with smoothing
@pytest.mark.parametrize("name", LOWERED)
def test_a_module_has_the_same_curves_and_models_in_cpp_and_in_torch(name):
    spec = spec_of(LOWERED[name](), metrics=["gradient_norm2"])
    in_cpp, in_torch = (tb.run(spec, "cpu", compile=mode, keep="rows") for mode in ("on", "off"))
    assert (in_cpp.made.engine, in_cpp.made.gradients) == ("compiled", "C++")
    assert in_torch.made.engine == "torch"
    assert in_cpp.curves.keys() == in_torch.curves.keys()
    for metric, curve in in_torch.curves.items():
        assert in_cpp.curves[metric] == pytest.approx(curve, rel=1e-4, abs=1e-9), metric
    torch.testing.assert_close(in_cpp.state_dict(2), in_torch.state_dict(2))


def test_a_module_with_batch_norm_stays_in_cpp_although_torch_evaluates_it():
    fleet = Fleet([spec_of(problem_of(with_batch_norm, IMAGES), eval_every=1)], compiled=True)
    fleet.advance()
    assert fleet.engine == "compiled"
    assert not fleet.problem.drop_outdated_call()


class Spare(Perceptron):
    """Has a layer norm, dropout and an unused layer, all of which a fused SGD step must handle."""

    def __init__(self):
        super().__init__(lambda module, x: module.drop(module.norm(x)))
        self.norm = nn.LayerNorm(6)
        self.unused = nn.Linear(2, 2)
        self.drop = nn.Dropout(0.2)


@pytest.mark.parametrize(
    "make",
    [
        Spare,
        lambda: Perceptron(lambda module, x: module.hidden(x)),
        lambda: nn.Sequential(nn.Linear(6, 9), nn.BatchNorm1d(9), nn.ReLU(), nn.Linear(9, 3)),
    ],
)
def test_a_run_has_the_same_bits_alone_in_a_fleet_replayed_and_on_any_threads(make):
    spec = spec_of(problem_of(make, batch_size=40), rounds=70, eval_every=70)

    def final(specs, **options):
        fleet = Fleet(specs, compiled=True, **options)
        fleet.advance()
        assert fleet.engine == "compiled"
        return fleet.final[-spec.nodes :]

    with threads(1):
        expected = final([spec], replay=False)
        assert torch.equal(final([spec]), expected)
    with threads(2):
        others = [spec.varied(seed=1), spec.varied(lr=0.01)]
        assert torch.equal(final([*others, spec]), expected)


class Reversed(torch.autograd.Function):
    generate_vmap_rule = True

    @staticmethod
    def forward(x):
        return x.view_as(x)

    @staticmethod
    def setup_context(ctx, inputs, output):
        pass

    @staticmethod
    def backward(_, gradient):
        return gradient.clamp(-1000, 1000)  # which no comparison would reach


def with_late_change(module, x):
    module.calls = getattr(module, "calls", 0) + 1
    return x if module.calls < 10**6 else -x


def with_fallback(_, x):
    try:
        return wiggle(x)
    except Exception:
        return x


class AlwaysEvaluating(nn.BatchNorm1d):
    def train(self, mode=True):
        return super().train(False)


def hooked():
    module = Perceptron()
    module.hidden.register_forward_hook(lambda *_: None)
    return module


def frozen():
    module = Perceptron()
    module.hidden.requires_grad_(False)
    return module


def around(function):
    return lambda: problem_of(lambda: Perceptron(function))


REFUSED = {
    "C++ has no wiggle, which layer 1 (Wiggle) uses": lambda: problem_of(
        lambda: nn.Sequential(nn.Linear(6, 3), Wiggle())
    ),
    "C++ has no conv2d with dilation, which layer 0 (Conv2d) uses": lambda: problem_of(
        lambda: nn.Sequential(nn.Conv2d(1, 3, 2, dilation=11), nn.Flatten()), IMAGES
    ),
    "no batch_norm with running statistics, which layer 1": lambda: problem_of(
        lambda: nn.Sequential(nn.Linear(6, 3), AlwaysEvaluating(3))
    ),
    "no pow with another exponent": around(lambda _, x: x**4),
    "no wiggle": around(with_fallback),
    "no indexing": around(lambda _, x: x[:, [0, 1, 2, 3, 5, 4]]),
    "no Tensor.T": around(lambda _, x: x.T.T),
    "no softmax over another dimension": around(lambda _, x: x.softmax(0)),
    "no mean across the samples": around(lambda _, x: x + x.mean(0)),
    "no view that joins or splits": around(lambda _, x: x.view(-1, 2).view(-1, 6)),
    "no add with broadcasting": around(lambda module, x: x + module.hidden.bias),
    "no to to torch.float16": around(lambda _, x: x.to(torch.float16).float()),
    "under no_grad or in an autograd.Function": around(lambda _, x: Reversed.apply(x)),
    "depend on the batch size": around(lambda _, x: x / len(x)),
    "dropout in evaluation mode": around(lambda _, x: F.dropout(x)),
    "random numbers from NumPy or Python": around(lambda _, x: x * (random.random() < 2)),
    "changes in each call": around(with_late_change),
    "layer hidden has a hook": lambda: problem_of(hooked),
    "parameter hidden.weight is frozen": lambda: problem_of(frozen),
    "no cross_entropy with ignore_index, which the loss uses": lambda: problem_of(
        Perceptron, loss=nn.CrossEntropyLoss(ignore_index=0)
    ),
    "differs between the samples": around(lambda _, x: x + torch.arange(len(x))[:, None]),
    "that changes a constant": around(lambda _, x: torch.zeros(2)[:1].add_(1) * x),
    "that draws random numbers": around(lambda _, x: x * torch.ones(6).bernoulli()),
    "such as the ignored -100": lambda: problem_of(
        Perceptron,
        targets=CLASSES.index_fill(0, torch.tensor(69), -100)[:, None],
        loss=lambda y, t: F.cross_entropy(y, t.squeeze(1)),
    ),
    "torch is faster": lambda: problem_of(
        lambda: nn.Sequential(
            *(nn.Conv2d(1, 64, 1), nn.Conv2d(64, 64, 7, 1, 3), nn.MaxPool2d(12), nn.Flatten())
        ),
        IMAGES,
        batch_size=1,
    ),
    "its inputs are torch.int64": lambda: problem_of(lambda: nn.Embedding(3, 3), CLASSES),
}


@pytest.mark.parametrize("obstacle", REFUSED)
def test_the_record_names_what_keeps_a_module_from_cpp(obstacle):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # some are computed one node at a time
        record = tb.run(spec_of(REFUSED[obstacle](), rounds=1), "cpu")
    assert (record.status, record.made.engine) == ("finished", "torch")
    assert obstacle in record.made.gradients


class Counting(nn.Linear):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return super().forward(x)


def test_an_obstacle_to_both_cpp_and_a_trace_is_named_once():
    problem = problem_of(lambda: Counting(6, 3))
    obstacle = "Counting.calls changes in each call"
    long, short = (tb.run(spec_of(problem, rounds=n), "cpu").made.gradients for n in (32, 1))
    assert long == f"vmap, not traced: {obstacle}; not in C++, for the same reason"
    assert short.endswith(f"too short to gain from a trace; not in C++, since {obstacle}")


def test_a_wrong_translation_is_noticed_and_torch_is_used(monkeypatch):
    rules = module_graph._rules_by_function(of_tokens=False)
    monkeypatch.setitem(rules, torch.tanh, torch_functions.activation("sigmoid"))
    record = tb.run(spec_of(around(lambda _, x: torch.tanh(x))()), "cpu")
    assert record.made.engine == "torch"
    assert (
        "in C++, the gradient of hidden.weight is not that of plain torch" in record.made.gradients
    )


def test_a_variable_that_changes_during_a_run_takes_effect_as_in_torch():
    def final(compiled):
        settings = {"temperature": 1.0}

        def anneal(tick):
            settings["temperature"] = 1.0 if tick.round < 3 else 0.1

        problem = problem_of(lambda: Perceptron(lambda _, x: x / settings["temperature"]))
        fleet = Fleet([spec_of(problem)], compiled=compiled)
        assert fleet.engine == ("compiled" if compiled else "torch")
        (outcome,) = fleet.advance(anneal)
        return outcome.curves["train_loss"]

    assert final(compiled=True) == pytest.approx(final(compiled=False), rel=1e-4)


def test_class_weights_that_change_during_a_run_take_effect_as_in_torch():
    def final(compiled):
        weights = torch.ones(3)

        def reweigh(tick):
            weights[0] = 1.0 if tick.round < 3 else 9.0

        problem = problem_of(Perceptron, loss=lambda y, t: F.cross_entropy(y, t, weights))
        fleet = Fleet([spec_of(problem)], compiled=compiled)
        assert fleet.engine == ("compiled" if compiled else "torch")
        fleet.advance(reweigh)
        return fleet.final

    torch.testing.assert_close(final(compiled=True), final(compiled=False))


PLUGIN = """
import teleport_bench as tb
from torch import nn
from ways import Wiggle

@tb.MODELS.register("lowering_example")
def example(input_shape, n_classes, *, smooth: bool = False):
    "Two layers."
    between = Wiggle() if smooth else nn.Tanh()
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), between, nn.Linear(8, n_classes))
"""

SUITE = """
title = "Two modules"
[run]
algorithm = "dsgd"
nodes = 4
lr = 0.1
rounds = 2
problem = { name = "classification", data = "digits", model = { name = "lowering_example" } }
[[method]]
label = "tanh"
[[method]]
label = "wiggle"
problem.model.smooth = true
"""


def test_a_dry_run_says_how_each_module_would_be_computed(run, write, tmp_path):
    (tmp_path / "plugin.py").write_text(PLUGIN)
    printed = run(write(SUITE), "--plugin", tmp_path / "plugin.py", "--dry-run").out
    assert "Gradients of tanh: C++.\n" in printed
    assert "C++ has no wiggle, which layer 2 (Wiggle) uses" in printed
