"""A metric has the value of the whole set, whatever the passes; scikit-learn and torch decide."""

import math
from types import SimpleNamespace

import pytest
import torch
from sklearn import metrics as sk
from torch import nn
from torch.nn import functional as F

import teleport_bench as tb
from teleport_bench.engine.fleet import Fleet
from teleport_bench.problems import chunks, whole_sets

RANDOM = torch.Generator().manual_seed(0)
LABELS = (torch.arange(700) >= 500).long()  # sorted by class, as a folder of images is
INPUTS = torch.randn(700, 3, generator=RANDOM) + LABELS[:, None]
TOKENS = torch.randint(1, 9, (600, 5), generator=RANDOM)
LENGTHS = torch.cat([torch.full((200,), 5), torch.randint(3, (56,), generator=RANDOM)])
LENGTHS = torch.cat([LENGTHS, torch.zeros(256), torch.ones(88)])  # a pass of only padding
PADDING = torch.arange(5) >= LENGTHS[:, None]


@pytest.fixture(params=["held", "too large"])
def _memory(request, monkeypatch):
    if request.param == "too large":
        monkeypatch.setattr(whole_sets, "HELD", 1)


def spec_of(make, data, **options):
    problem = tb.from_module(make, data, data, validation=data, **options)
    return tb.RunSpec(algorithm="dsgd", nodes=4, problem=problem, lr=0.5, rounds=3, eval_every=3)


def trained(make, data, **options):
    """Return the record, and the outputs of the mean model and of each row."""
    record = tb.run(spec_of(make, data, **options), "cpu", keep="rows")
    assert record.status == "finished", record.error
    module, outputs = make().eval().requires_grad_(False), []
    for state in record.models:
        module.load_state_dict(state)
        outputs.append(module(data[0]))
    return record, outputs


def f1(outputs, targets):
    said = outputs.argmax(1)
    return 2 * (said * targets).sum() / (said.sum() + targets.sum()).clamp(min=1)


def auc(outputs, targets):
    score, pairs = outputs[:, 1] - outputs[:, 0], (targets[:, None] > targets).float()
    return (pairs * (score[:, None] > score)).sum() / pairs.sum()


def of_sklearn(outputs, targets):
    return sk.accuracy_score(targets.numpy(), outputs.argmax(1).detach().numpy())


def recall(outputs, targets):
    return (outputs.argmax(1) == 1)[targets == 1].float()


def median(outputs, targets):
    return F.cross_entropy(outputs, targets, reduction="none").median()


REFERENCES = {
    f1: lambda out: sk.f1_score(LABELS, out.argmax(1)),
    auc: lambda out: sk.roc_auc_score(LABELS, out[:, 1] - out[:, 0]),
    of_sklearn: lambda out: sk.accuracy_score(LABELS, out.argmax(1)),
    recall: lambda out: sk.recall_score(LABELS, out.argmax(1)),
    median: lambda out: float(median(out, LABELS)),
}


@pytest.mark.usefixtures("_memory")
@pytest.mark.parametrize("function", REFERENCES)
def test_a_metric_that_is_no_mean_has_the_value_of_the_whole_set(function):
    tb.metric(better="higher")(function)
    record, (mean, *rows) = trained(lambda: nn.Linear(3, 2), (INPUTS, LABELS), metrics=[function])
    name, reference = function.__name__, REFERENCES[function]
    assert record.final(f"test_{name}") == pytest.approx(reference(mean), rel=1e-5)
    assert record.final(f"validation_{name}") == pytest.approx(reference(mean), rel=1e-5)
    expected = sum(map(reference, rows)) / len(rows)
    assert record.final(f"test_{name}_rows") == pytest.approx(expected, rel=1e-5)


class Wrapping(nn.Linear):
    def __init__(self, wrap):
        super().__init__(3, 2)
        self.wrap = wrap

    def forward(self, x):
        return self.wrap(super().forward(x))


@pytest.mark.usefixtures("_memory")
@pytest.mark.parametrize(
    ("wrap", "unwrap"),
    [
        (lambda y: {"scores": y, "size": y.norm(dim=1)}, lambda out: out["scores"]),
        (lambda y: (y.T, y.mean(), None), lambda out: out[0].T),
        (lambda y: SimpleNamespace(scores=y), lambda out: out.scores),
    ],
)
@pytest.mark.filterwarnings("ignore:teleport_bench")
def test_outputs_may_have_any_form(wrap, unwrap):
    tb.metric(better="higher", name="f1")(lambda out, y: f1(unwrap(out), y))
    record, (mean, *_) = trained(
        lambda: Wrapping(wrap),
        (INPUTS, LABELS),
        loss=lambda out, y: F.cross_entropy(unwrap(out), y),
        metrics="f1",
    )
    assert record.final("test_f1") == pytest.approx(REFERENCES[f1](unwrap(mean)))
    assert record.final("train_loss") == pytest.approx(float(F.cross_entropy(unwrap(mean), LABELS)))


def test_built_in_metrics_leave_padding_out():
    targets = TOKENS.flip(1).masked_fill(PADDING, -100)
    names = ["loss", "perplexity", "accuracy"]
    record, (mean, *_) = trained(
        lambda: nn.Embedding(9, 9), (TOKENS, targets), loss="next_token", metrics=names
    )
    loss = float(F.cross_entropy(mean.transpose(1, 2), targets))
    accuracy = sk.accuracy_score(targets[~PADDING], mean.argmax(2)[~PADDING])
    values = [record.final(f"test_{name}") for name in names]
    assert values == pytest.approx([loss, math.exp(loss), accuracy], rel=1e-5)
    assert record.final("train_loss") == pytest.approx(loss, rel=1e-5)


@pytest.mark.parametrize("padding", [-100, 0, 9])
def test_large_logits_are_not_kept_for_a_mean_over_tokens(padding, monkeypatch):
    monkeypatch.setattr(chunks, "CHUNK", 40 * 5 * 10)
    monkeypatch.setattr(whole_sets, "HELD", 40 * 5 * 10)
    sizes, plain = [], F.cross_entropy

    def watched(outputs, *args, **options):
        sizes.append(len(outputs))
        return plain(outputs, *args, **options)

    def loss(outputs, targets):
        return F.cross_entropy(outputs.transpose(1, 2), targets, ignore_index=padding)

    targets = TOKENS.masked_fill(PADDING, padding)
    monkeypatch.setattr(F, "cross_entropy", watched)
    record, (mean, *_) = trained(lambda: nn.Embedding(10, 10), (TOKENS, targets), loss=loss)
    assert max(sizes) == 40
    for name in ("train_loss", "test_loss"):
        assert record.final(name) == pytest.approx(float(loss(mean, targets)), rel=1e-5)


def masked(outputs, targets, padding):
    losses = F.cross_entropy(outputs.transpose(1, 2), targets.clamp(min=0), reduction="none")
    return (losses * (targets != padding)).sum() / (targets != padding).sum().clamp(min=1)


def ignoring(outputs, targets, padding):
    return F.cross_entropy(outputs.flatten(0, 1), targets.flatten(), ignore_index=padding)


@pytest.mark.parametrize(
    ("function", "padding", "is_padding"),
    [
        (ignoring, 0, PADDING),
        (ignoring, -1, PADDING),
        (ignoring, 4, PADDING.flip(1)),
        (masked, 9, torch.arange(5).expand(600, 5) > 2),
    ],
)
def test_accuracy_and_perplexity_ignore_what_the_loss_ignores(
    function, padding, is_padding, monkeypatch
):
    monkeypatch.setattr(chunks, "CHUNK", 40 * 5 * 10)
    targets = TOKENS.masked_fill(is_padding, padding)
    record, (mean, *rows) = trained(
        lambda: nn.Embedding(10, 10),
        (TOKENS, targets),
        loss=lambda outputs, targets: function(outputs, targets, padding),
        metrics=["accuracy", "perplexity"],
    )
    kept = targets != padding
    accuracies = [sk.accuracy_score(targets[kept], y[kept].argmax(1)) for y in (mean, *rows)]
    assert record.final("test_accuracy") == pytest.approx(accuracies[0])
    assert record.final("test_accuracy_rows") == pytest.approx(sum(accuracies[1:]) / 4)
    perplexity = float(F.cross_entropy(mean[kept], targets[kept]).exp())
    assert record.final("validation_perplexity") == pytest.approx(perplexity, rel=1e-5)


@pytest.mark.parametrize(
    ("loss", "counted"),
    [
        (nn.CrossEntropyLoss(ignore_index=1), LABELS != 1),
        (nn.CrossEntropyLoss(weight=torch.tensor([1.0, 1e-3])), LABELS >= 0),
        (nn.MultiMarginLoss(margin=0.01), LABELS >= 0),
    ],
)
def test_a_class_only_counts_as_padding_if_the_loss_ignores_it(loss, counted):
    options = {"loss": loss, "metrics": ["accuracy"], "batch_size": 64}
    record, (mean, *_) = trained(lambda: nn.Linear(3, 2), (INPUTS, LABELS), **options)
    expected = sk.accuracy_score(LABELS[counted], mean[counted].argmax(1))
    assert record.final("test_accuracy") == pytest.approx(expected)


def test_only_the_objective_decides_whether_a_run_has_diverged():
    @tb.metric(better="higher")
    def precision(outputs, targets):
        said = outputs.argmax(1)
        return (said * targets).sum() / said.sum()

    def undecided():
        return nn.Linear(3, 2, bias=False).apply(lambda layer: nn.init.zeros_(layer.weight))

    spec = spec_of(undecided, (INPUTS, LABELS), metrics=[precision])
    sound, wild = Fleet([spec, spec.varied(lr=1e9)]).advance()
    assert sound.diverged_at is None
    assert math.isnan(sound.curves["test_precision"][0])
    assert sound.curves["test_precision"][1] > 0
    assert wild.diverged_at == 3
