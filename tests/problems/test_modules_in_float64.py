"""Models in runs with `precision = "float64"`, next to plain torch with `module.double()`."""

from __future__ import annotations

import copy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from killed import KilledError, advance
from plain_loop import as_double, train_on_ring, watched_run
from torch import Tensor, nn
from torch.nn import functional as F

import teleport_bench as tb
from teleport_bench.core.errors import UserError
from teleport_bench.distributed.runs import execute
from teleport_bench.distributed.threads import Mailboxes
from teleport_bench.engine.fleet import Fleet
from teleport_bench.execution.memory import needed_bytes
from teleport_bench.models.gpt import gpt
from teleport_bench.problems.adapted import adapted
from teleport_bench.record import checkpoint

NODES = 4
BATCH = 4
LR = 0.1

_generator = torch.Generator().manual_seed(0)
VECTORS = torch.randn(48, 8, generator=_generator)
IMAGES = torch.randn(48, 2, 6, 6, generator=_generator)
TOKENS = torch.randint(12, (48, 7), generator=_generator)
LABELS = torch.arange(48) % 3
TARGETS = VECTORS[:, :1].sin()
WEIGHTS = torch.tensor([0.3, 1.1, 2.7])

Loss = Callable[[Tensor, Tensor], Tensor]


def spec_of(module: Any, data: Any, run: Any = None, **options: Any) -> tb.RunSpec:
    problem = tb.from_module(module, data, data, validation=data, batch_size=BATCH, **options)
    settings = {"algorithm": "dsgd", "nodes": NODES, "lr": LR, "rounds": 10, "precision": "float64"}
    return tb.RunSpec(problem=problem, **settings | (run or {}))


def finished(spec: tb.RunSpec, **options: Any) -> tb.Record:
    record = tb.run(spec, "cpu", **options)
    assert record.status == "finished", record.error
    return record


def built(make: Callable[[], nn.Module]) -> nn.Module:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return make()


def choices_of(spec: tb.RunSpec) -> list[Tensor]:
    return watched_run(spec)[1]


def plain_loop(
    module: nn.Module, data: Any, loss: Loss, choices: list[Tensor], weights: Any = None
) -> list[nn.Module]:
    """Train copies of `module.double()` by D-SGD on a ring."""

    def loss_of(model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        return loss(model(inputs), targets)

    models = [copy.deepcopy(module).double() for _ in range(NODES)]
    doubled = (as_double(data[0]), as_double(data[1]))
    train_on_ring(models, doubled, loss_of, choices, lr=LR, batch=BATCH, weights=weights)
    return models


def largest_difference(record: tb.Record, models: list[nn.Module]) -> float:
    differences = []
    for node, model in enumerate(models):
        state = record.state_dict(node)
        for name, parameter in model.named_parameters():
            assert state[name].dtype == torch.float64
            differences.append((state[name] - parameter).abs().max().item())
    return max(differences)


def mlp(*middle: nn.Module, outputs: int = 1) -> nn.Module:
    return nn.Sequential(nn.Linear(8, 8), *middle, nn.Linear(8, outputs))


def cnn(norm: nn.Module) -> nn.Module:
    pooling = nn.MaxPool2d(2)
    return nn.Sequential(
        nn.Conv2d(2, 4, 3), norm, nn.ReLU(), pooling, nn.Flatten(), nn.Linear(16, 3)
    )


def with_frozen_base(dtype: torch.dtype) -> nn.Module:
    module = mlp(nn.Tanh())
    module[0].requires_grad_(False).to(dtype)
    return module


class WithConstants(nn.Linear):
    """Multiplies by a buffer, by a plain tensor, and by a mask of float32."""

    def __init__(self) -> None:
        super().__init__(8, 8)
        self.register_buffer("projection", torch.randn(8, 8) / 3)
        self.head = torch.randn(8, 1) / 3

    def forward(self, x: Tensor) -> Tensor:
        hidden = super().forward(x) @ self.projection
        return (hidden * (hidden > 0).float()) @ self.head


class Recurrent(nn.Module):
    def __init__(self, kind: type[nn.RNNBase]) -> None:
        super().__init__()
        self.embedding = nn.Embedding(12, 8)
        self.rnn = kind(8, 8, batch_first=True)
        self.head = nn.Linear(8, 3)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.rnn(self.embedding(tokens))[0][:, -1])


def weighted(outputs: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(outputs, targets, WEIGHTS.double())


def binary(outputs: Tensor, targets: Tensor) -> Tensor:
    """Would return float32, the type of its targets."""
    return F.binary_cross_entropy_with_logits(outputs[:, 0], (targets > 0).float())


def next_token(outputs: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(outputs.transpose(1, 2), targets)


REGRESSION = ((VECTORS, TARGETS), "mse", F.mse_loss)
OF_IMAGES = ((IMAGES, LABELS), "cross_entropy", F.cross_entropy)
OF_TOKENS = ((TOKENS, LABELS), "cross_entropy", F.cross_entropy)
CASES: dict[str, tuple[Callable[[], nn.Module], Any, Any, Loss]] = {
    "built-in layers": (lambda: cnn(nn.GroupNorm(2, 4)), *OF_IMAGES),
    "batch norm": (lambda: cnn(nn.BatchNorm2d(4)), *OF_IMAGES),
    "instance norm": (lambda: cnn(nn.InstanceNorm2d(4)), *OF_IMAGES),
    "dropout": (lambda: mlp(nn.GELU(), nn.Dropout(0.3)), *REGRESSION),
    "frozen": (lambda: with_frozen_base(torch.float32), *REGRESSION),
    "frozen in bfloat16": (lambda: with_frozen_base(torch.bfloat16), *REGRESSION),
    "constants": (WithConstants, *REGRESSION),
    "built in float64": (
        lambda: nn.Linear(8, 1, dtype=torch.float64),
        *REGRESSION,
    ),
    "gru": (lambda: Recurrent(nn.GRU), *OF_TOKENS),
    "lstm": (lambda: Recurrent(nn.LSTM), *OF_TOKENS),
    "gpt": (
        lambda: gpt((7,), 12, width=16),
        (TOKENS[:, :-1], TOKENS[:, 1:]),
        "next_token",
        next_token,
    ),
    "class weights": (
        lambda: nn.Linear(8, 3),
        (VECTORS, LABELS),
        nn.CrossEntropyLoss(WEIGHTS),
        weighted,
    ),
    "class weights in a function": (
        lambda: nn.Linear(8, 3),
        (VECTORS, LABELS),
        lambda outputs, targets: F.cross_entropy(outputs, targets, weight=WEIGHTS),
        weighted,
    ),
    "targets that the loss casts": (
        mlp,
        (VECTORS, LABELS),
        binary,
        lambda y, t: F.binary_cross_entropy_with_logits(y[:, 0], (t > 0).double()),
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_a_module_follows_a_plain_loop_with_the_batches_of_float32(name: str) -> None:
    make, data, loss, plain_loss = CASES[name]
    module = built(make)
    before = copy.deepcopy(module.state_dict())
    record = finished(spec_of(module, data, loss=loss), keep="rows")
    for key, tensor in module.state_dict().items():
        assert tensor.dtype == before[key].dtype
        assert torch.equal(tensor, before[key])
    assert WEIGHTS.dtype == torch.float32

    precision = "float64" if name == "built in float64" else "ieee"
    choices = choices_of(spec_of(module, data, {"precision": precision}, loss=loss))
    if isinstance(module, WithConstants):
        assert module.head.dtype == torch.float32
        module.head = module.head.double()
    difference = largest_difference(record, plain_loop(module, data, plain_loss, choices))
    print(name, difference, record.made.gradients)
    assert difference < 1e-13
    assert largest_difference(record, [module] * NODES) > 1e-3


@pytest.mark.parametrize("name", ["dropout", "class weights", "targets that the loss casts"])
def test_a_trace_keeps_all_digits(name: str) -> None:
    make, data, loss, plain_loss = CASES[name]
    module = built(make)
    spec = spec_of(module, data, {"rounds": 40}, loss=loss)
    record = finished(spec, keep="rows")
    assert record.made.engine == "torch"
    assert (
        record.made.gradients
        == "traced vmap; not in C++, since C++ only computes models in float32"
    )
    assert (
        largest_difference(record, plain_loop(module, data, plain_loss, choices_of(spec))) < 1e-13
    )


@pytest.mark.filterwarnings("ignore:teleport_bench. computing the models")
def test_a_module_that_is_computed_node_by_node_keeps_all_digits() -> None:
    module = built(lambda: mlp(nn.Tanh()))
    module[1].register_full_backward_hook(lambda _, slopes, __: (slopes[0] / 3,))
    spec = spec_of(module, (VECTORS, TARGETS), loss="mse")
    record = finished(spec, keep="rows")
    assert record.made.gradients.startswith("one node at a time")
    expected = plain_loop(module, (VECTORS, TARGETS), F.mse_loss, choices_of(spec))
    assert largest_difference(record, expected) < 1e-13


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # torch's own
def test_torch_compile_keeps_all_digits() -> None:
    make, data, loss, plain_loss = CASES["class weights"]
    module = built(make)
    spec = spec_of(module, data, loss=loss, compile=True)
    record = finished(spec, keep="rows")
    assert record.made.gradients.startswith("torch.compile")
    assert (
        largest_difference(record, plain_loop(module, data, plain_loss, choices_of(spec))) < 1e-13
    )


def test_the_weights_of_uneven_shards_are_not_rounded() -> None:
    module = built(mlp)
    partition = {"name": "by_size", "shares": [1, 2, 4, 5]}
    spec = spec_of(module, (VECTORS, TARGETS), loss="mse", partition_by=partition)
    sizes = (spec.resolve().problem.shards(0, NODES) >= 0).sum(1)
    choices = choices_of(spec)
    expected = plain_loop(module, (VECTORS, TARGETS), F.mse_loss, choices, sizes / sizes.mean())
    assert largest_difference(finished(spec, keep="rows"), expected) < 1e-13


@pytest.mark.parametrize("name", ["built-in layers", "batch norm", "class weights"])
def test_metrics_are_those_of_the_kept_model(name: str) -> None:
    make, data, loss, plain_loss = CASES[name]
    spec = spec_of(
        built(make), data, {"metrics": ["gradient_norm2"]}, loss=loss, metrics="accuracy"
    )
    record = finished(spec, keep="mean")
    model = built(make).double()
    model.load_state_dict(record.state_dict())
    inputs = data[0].double()
    torch.optim.swa_utils.update_bn([inputs], model)
    for key, tensor in model.named_buffers():
        torch.testing.assert_close(record.state_dict()[key], tensor, rtol=0, atol=1e-13)
    outputs = model.eval()(inputs)
    value = plain_loss(outputs, LABELS)
    assert record.final("train_loss") == pytest.approx(value.item(), abs=1e-13)
    accuracy = (outputs.argmax(1) == LABELS).double().mean().item()
    assert record.final("test_accuracy") == pytest.approx(accuracy, abs=1e-15)
    shards = torch.from_numpy(spec.resolve().problem.shards(0, NODES)).long()
    objective = sum(plain_loss(outputs[ids], LABELS[ids]) for ids in shards) / NODES
    assert record.final("objective") == pytest.approx(objective.item(), abs=1e-13)
    norm2 = sum(g.square().sum() for g in torch.autograd.grad(objective, model.parameters()))
    assert record.final("gradient_norm2") == pytest.approx(norm2.item(), abs=1e-13)


@pytest.mark.parametrize(
    ("options", "rounds"),
    [
        ({"model": "mlp", "augment": "crop"}, 2),
        ({"name": "supervised", "model": "mlp", "metrics": ["accuracy", "loss"]}, 2),
        # Rounding flips some of its many ReLUs, and a second round can multiply that by ten.
        ({"model": {"name": "resnet20", "norm": "batch"}, "eval_samples": 64}, 1),
    ],
    ids=["layers", "layers as a module", "resnet"],
)
def test_a_built_in_model_starts_and_continues_like_its_run_in_float32(options, rounds) -> None:
    problem = {"name": "classification", "data": "digits"} | options
    settings = {"algorithm": "dsgd", "nodes": 3, "problem": problem, "lr": 0.01, "rounds": rounds}
    double = Fleet([tb.RunSpec(**settings, precision="float64")], compiled=True)
    single = Fleet([tb.RunSpec(**settings)])
    start = double.start()["x"]
    assert start.dtype == torch.float64
    assert torch.equal(start, single.start()["x"].double())
    double.advance()
    single.advance()
    assert double.engine == "torch"
    error = (double.final - single.final).norm() / (double.final - start).norm()
    assert 0 < error < 0.01


def test_runs_in_float32_are_not_affected_by_one_in_float64() -> None:
    backbone = built(lambda: nn.Linear(8, 8).requires_grad_(False))

    def make() -> nn.Module:
        return nn.Sequential(backbone, nn.BatchNorm1d(8), nn.Linear(8, 1))

    double = spec_of(make, (VECTORS, TARGETS), loss="mse")
    single = tb.RunSpec(algorithm="dsgd", nodes=NODES, lr=LR, rounds=10, problem=double.problem)
    before = finished(single).curves
    assert finished(double).curves != before
    assert backbone.weight.dtype == torch.float32
    assert finished(single).curves == before


def test_checkpoints_and_saved_models_keep_all_digits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = built(lambda: mlp(nn.BatchNorm1d(8), nn.Dropout(0.2)))
    module[0].requires_grad_(False)
    spec = spec_of(module, (VECTORS, TARGETS), {"momentum": 0.5, "rounds": 80}, loss="mse")
    _, expected, _ = advance([spec], False)
    monkeypatch.setattr(checkpoint, "EVERY", 0)
    with pytest.raises(KilledError):
        advance([spec], False, tmp_path, 66)
    _, resumed, rounds = advance([spec], False, tmp_path)
    assert rounds[0] > 0
    assert torch.equal(resumed, expected)
    record = finished(spec, keep="mean")
    saved = tb.load_state_dict(tb.save_models(record, tmp_path / "models")[0])
    assert saved["0.weight"].dtype == saved["1.running_mean"].dtype == torch.float64
    torch.testing.assert_close(saved, record.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("name", ["built-in layers", "batch norm"])
def test_real_nodes_have_the_simulator_s_models(name: str) -> None:
    make, data, loss, _ = CASES[name]
    spec = spec_of(built(make), data, loss=loss)
    record = finished(spec, keep="rows")
    (result,) = Mailboxes(1).together(lambda wire: execute(spec, wire, compiled=True, keep="rows"))
    torch.testing.assert_close(result.models[0], list(record.models), rtol=0, atol=1e-13)


@pytest.mark.parametrize("name", ["built-in layers", "batch norm"])
def test_the_estimate_of_memory_doubles(name: str) -> None:
    make, data, loss, _ = CASES[name]
    specs = [spec_of(make, data, {"precision": p}, loss=loss) for p in ("float64", "ieee")]
    double, single = (needed_bytes([spec]) for spec in specs)
    assert double == pytest.approx(2 * single, rel=0.02)
    finished(specs[0])
    assert needed_bytes(specs[:1]) == pytest.approx(double, rel=0.02)


class Calling(nn.Module):
    """Applies a function between two layers."""

    def __init__(self, function: Callable[[Tensor], Tensor]) -> None:
        super().__init__()
        self.function = function

    def forward(self, x: Tensor) -> Tensor:
        return self.function(x)


def through_a_new_tensor(x: Tensor) -> Tensor:
    result = torch.zeros(x.shape)
    result[:] = x
    return result.to(x.dtype)


@pytest.mark.parametrize(
    ("function", "loss", "words"),
    [
        (lambda x: x.float(), "mse", r"cannot compute in float64 \(RuntimeError: .*Float"),
        (lambda x: x @ torch.eye(8), "mse", r"cannot compute in float64 \(RuntimeError"),
        (lambda x: x.float().tanh().to(x.dtype), "mse", r"layer 1 \(Calling\) rounds to float32"),
        (through_a_new_tensor, "mse", r"layer 1 \(Calling\) rounds to float32"),
        (torch.tanh, lambda y, t: F.mse_loss(y.float(), t), "the loss rounds to float32"),
    ],
    ids=["cast", "constant", "cast and back", "assignment", "loss"],
)
def test_a_module_that_needs_float32_is_refused(function: Any, loss: Any, words: str) -> None:
    with pytest.raises(UserError, match=words + '.*or remove precision = "float64"'):
        spec_of(mlp(Calling(function)), (VECTORS, TARGETS), loss=loss).check()


def test_a_rounded_value_that_the_loss_does_not_use_is_allowed() -> None:
    module = mlp(Calling(lambda x: (x.float().mean(), x)[1]))
    assert np.isfinite(finished(spec_of(module, (VECTORS, TARGETS), loss="mse")).final("test_loss"))


def test_a_metric_may_write_into_its_own_tensor_of_float32() -> None:
    def count(outputs: Tensor, _: Tensor) -> Tensor:
        totals = torch.zeros(3)
        totals[0] = outputs.sum()
        totals.add_(outputs.sum())
        totals += outputs.sum()
        return totals

    ones = torch.ones(2, dtype=torch.float64)
    assert adapted(count, torch.float64)(ones, ones).tolist() == [6, 4, 4]


def test_a_module_of_float64_needs_that_precision() -> None:
    with pytest.raises(UserError, match=r'use module.float\(\) or precision = "float64"'):
        spec_of(mlp().double(), (VECTORS, TARGETS), {"precision": "ieee"}, loss="mse").check()
