"""Results do not depend on how a module, a loss or a metric is spelled."""

from __future__ import annotations

import dataclasses

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import teleport_bench as tb
from teleport_bench import native

pytestmark = [
    pytest.mark.filterwarnings("ignore:teleport_bench. computing the models"),
]

POINTS = torch.randn(400, 6, generator=torch.Generator().manual_seed(0))
CLASSES = POINTS[:, :5].argmax(1)


class Net(nn.Module):
    """Two layers, with a function before the first and one between them."""

    def __init__(self, before=lambda x: x, between=torch.tanh):
        super().__init__()
        self.before = before
        self.between = between
        self.hidden = nn.Linear(6, 6)
        self.scores = nn.Linear(6, 5)

    def forward(self, x):
        return self.scores(self.between(self.hidden(self.before(x))))


def run(make, targets=CLASSES, *, engine="auto", n_test=40, settings=None, **options):
    train, test = (POINTS[:100], targets[:100]), (POINTS[-n_test:], targets[-n_test:])
    problem = tb.from_module(make, train, test, validation=0, **{"batch_size": 4} | options)
    usual = {"nodes": 4, "lr": 0.2, "rounds": 6, "eval_every": 3, "metrics": ["gradient_norm2"]}
    spec = tb.RunSpec(algorithm="dsgd", problem=problem, **usual | (settings or {}))
    record = tb.run(spec, "cpu", compile=engine)
    assert record.status == "finished", record.error
    return record


def assert_same_curves(actual, expected):
    for name, curve in expected.curves.items():
        assert actual.curves[name] == pytest.approx(curve, rel=1e-4, abs=1e-9), name


def by_value(x):
    """A tanh that `vmap` cannot compute."""
    return x.tanh() if x.isfinite().all() else x


WAYS = {
    "C++": (lambda: torch.tanh, {}),
    "traced vmap": (nn.ELU, {"settings": {"rounds": 18}}),
    "vmap, not traced": (nn.ELU, {}),
    "one node at a time": (lambda: by_value, {}),
    "vmap, not traced: the run": (lambda: nn.Sequential(nn.BatchNorm1d(6), nn.ELU()), {}),
}
"""For the description of a way to compute gradients: a layer, and options, that lead to it."""


@pytest.mark.parametrize("way", WAYS)
def test_a_module_may_change_its_inputs(way):
    if way == "C++" and not native.available():
        pytest.skip("no C++ compiler on this machine")
    layer, options = WAYS[way]
    in_place = run(lambda: Net(lambda x: x.div_(2).add_(1), layer()), **options)
    assert in_place.made.gradients.startswith(way)
    assert_same_curves(in_place, run(lambda: Net(lambda x: x / 2 + 1, layer()), **options))


@pytest.mark.parametrize("way", WAYS)
def test_a_loss_may_change_outputs_and_targets(way):
    def in_place(outputs, targets):
        outputs /= 2
        targets -= 1
        return F.cross_entropy(outputs, targets)

    layer, options = WAYS[way]
    actual, expected = (
        run(lambda: Net(between=layer()), CLASSES + 1, loss=loss, **options)
        for loss in (in_place, lambda y, t: F.cross_entropy(y / 2, t - 1))
    )
    assert_same_curves(actual, expected)


def destructive(outputs, targets):
    scores = getattr(outputs, "logits", outputs)
    value = (scores.argmax(1) == targets).float().mean()
    scores.numpy()[:] = 0
    targets.zero_()
    return value


@dataclasses.dataclass
class Outputs:
    logits: torch.Tensor


class WithObject(Net):
    def forward(self, x):
        return Outputs(super().forward(x))


@pytest.mark.parametrize("make", [Net, lambda: Net(between=F.elu), WithObject])
def test_a_metric_does_not_affect_other_metrics_or_models(make):
    record = run(make, metrics=[tb.metric(better="higher")(destructive), "accuracy", "loss"])
    assert_same_curves(record, run(make, metrics=["accuracy", "loss"]))
    assert record.curves["test_destructive_rows"] == record.curves["test_accuracy_rows"]


BRANCHES = {
    "one sample in training": (lambda x: x.tanh() if len(x) > 1 else x, {"batch_size": 1}),
    "a factor for one sample": (lambda x: x * min(len(x), 2), {"batch_size": 1}),
    "large batches": (lambda x: x.tanh() if len(x) > 200 else x, {"n_test": 300}),
    "a factor for large batches": (lambda x: x * (1 + (len(x) > 50)), {}),
    "the last batch": (lambda x: x.tanh() if len(x) == 44 else x, {"n_test": 300}),
    "one sample in a test": (lambda x: x.tanh() if len(x) > 1 else x, {"n_test": 257}),
}


@pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")
@pytest.mark.parametrize("name", BRANCHES)
def test_a_branch_on_the_batch_size_is_taken_as_in_torch(name):
    between, options = BRANCHES[name]
    record = run(lambda: Net(between=between), **options)
    assert "not in C++" in record.made.gradients
    assert_same_curves(record, run(lambda: Net(between=between), engine="off", **options))


@pytest.mark.parametrize(
    ("layer", "batch_size"),
    [(lambda x: F.dropout(x, 0.5), 16), (by_value, 16), (by_value, 4)],
    ids=["dropout", "no vmap in training", "no vmap in evaluations"],
)
def test_a_branch_that_a_small_trial_does_not_reach(layer, batch_size):
    def for_large_batches(x):
        return layer(x) if len(x) > 10 else x.tanh()

    actual, expected = (
        run(lambda f=between: Net(between=f), batch_size=batch_size, engine="off")
        for between in (for_large_batches, layer)
    )
    assert_same_curves(actual, expected)


def test_the_start_depends_on_the_seed_but_not_on_the_spelling():
    class Renamed(Net):
        pass

    def with_variables():
        activation = torch.tanh
        return Net(between=activation)

    def sequential():
        return nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 5))

    first, *others = (run(make) for make in (Net, Renamed, with_variables, sequential))
    for other in others:
        assert other.id != first.id
        assert_same_curves(other, first)
    assert run(Net, settings={"seed": 1}).curves["train_loss"][0] != first.curves["train_loss"][0]


def transposed_top_2(outputs, targets):
    """As in PyTorch's example for ImageNet."""
    predicted = outputs.topk(2, 1, True, True)[1].t()
    correct = predicted.eq(targets.view(1, -1).expand_as(predicted))
    return correct[:2].reshape(-1).float().sum(0) / targets.size(0)


def top_2_of_sklearn(outputs, targets):
    """It refuses a batch that lacks a class."""
    return pytest.importorskip("sklearn.metrics").top_k_accuracy_score(targets, outputs, k=2)


TOP_2 = {
    "column": lambda y, t: (y.topk(2).indices == t[:, None]).any(1).float().mean(),
    "per_sample": lambda y, t: t.unsqueeze(1).eq(y.argsort(1)[:, -2:]).any(1),
    "rows": lambda y, t: y.topk(2).indices.T.eq(t).any(0).float(),
    "transposed": transposed_top_2,
    "sklearn": top_2_of_sklearn,
}


@pytest.mark.parametrize("batch_size", [1, 4])
@pytest.mark.parametrize("name", TOP_2)
def test_the_usual_forms_of_top_k_accuracy(name, batch_size):
    metric = tb.metric(better="higher", name=f"top_2_{name}")(TOP_2[name])
    module = nn.Linear(6, 5)
    record = run(module, metrics=[metric], batch_size=batch_size)
    scores = module(POINTS[-40:])
    n_higher = (scores > scores.gather(1, CLASSES[-40:, None])).sum(1)
    assert record.curves[f"test_top_2_{name}"][0] == pytest.approx(float((n_higher < 2).sum() / 40))


@pytest.mark.parametrize("batch_size", [1, 4])
def test_classes_of_all_samples_against_all_targets_are_still_refused(batch_size):
    @tb.metric(better="higher")
    def all_pairs(outputs, targets):
        return (outputs.argmax(1, keepdim=True) == targets).float().mean()

    with pytest.raises((tb.UserError, AssertionError), match="cannot be compared"):
        run(Net, metrics=[all_pairs], batch_size=batch_size)


@pytest.mark.filterwarnings("ignore")  # of torch's compiler
def test_a_compiled_module_may_change_its_inputs():
    in_place = run(lambda: Net(lambda x: x.div_(2), nn.ELU()), compile=True)
    assert in_place.made.gradients.startswith("torch.compile")
    assert_same_curves(in_place, run(lambda: Net(lambda x: x / 2, nn.ELU())))
