"""Users' modules and losses work on the device, wherever they were built."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import teleport_bench as tb
from emulated_cuda.checks.comparison import assert_like_the_cpu
from teleport_bench.models.gpt import gpt

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.filterwarnings("ignore:PyTorch was compiled without cuDNN"),
]

_generator = torch.Generator().manual_seed(0)
VECTORS = torch.randn(48, 8, generator=_generator)
IMAGES = torch.randn(48, 2, 6, 6, generator=_generator)
TOKENS = torch.randint(12, (48, 9), generator=_generator)
LABELS = torch.arange(48) % 3
TARGETS = VECTORS[:, :1].sin()


def run_of(module: Any, *data: Tensor, run: Any = None, **options: Any) -> tb.RunSpec:
    train, test = ([tensor[part] for tensor in data] for part in (slice(40), slice(40, None)))
    sets = [tuple(tensors) if len(data) > 1 else tensors[0] for tensors in (train, test)]
    problem = tb.from_module(module, *sets, batch_size=4, **options)
    settings = {"nodes": 4, "lr": 0.05, "rounds": 2, "eval_every": 2} | (run or {})
    return tb.RunSpec(algorithm="dsgd", problem=problem, **settings)


def regression(module: Any) -> tb.RunSpec:
    return run_of(module, VECTORS, TARGETS, loss="mse")


def language(module: Any, **run: Any) -> tb.RunSpec:
    return run_of(module, TOKENS, loss="next_token", run=run)


def weighted(device: str) -> tb.RunSpec:
    loss = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0], device=device))
    return run_of(lambda: nn.Linear(8, 3), VECTORS, LABELS, loss=loss)


def mlp(dropout: float = 0.0) -> nn.Module:
    return nn.Sequential(nn.Linear(8, 8), nn.GELU(), nn.Dropout(dropout), nn.Linear(8, 1))


def cnn(layer: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Conv2d(2, 4, 3), layer, nn.Tanh(), nn.Flatten(), nn.Linear(64, 3))


def transformer(dropout: float) -> nn.Module:
    layer = nn.TransformerEncoderLayer(16, 2, 16, dropout, batch_first=True)
    return nn.Sequential(nn.Embedding(12, 16), layer, nn.Linear(16, 12))


class Recurrent(nn.Module):
    """A recurrent network that, like cuDNN's, has no backward pass in eval mode on CUDA."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(12, 8)
        self.rnn = nn.RNN(8, 8, batch_first=True)
        self.head = nn.Linear(8, 12)

    def forward(self, tokens: Tensor) -> Tensor:
        hidden = self.rnn(self.embedding(tokens))[0]
        uses_cudnn = hidden.is_cuda and torch.backends.cudnn.enabled
        if uses_cudnn and hidden.requires_grad and not self.rnn.training:
            hidden.register_hook(_refuse_backward)
        return self.head(hidden)


def _refuse_backward(_: Tensor) -> None:
    raise RuntimeError("cudnn RNN backward can only be called in training mode")


class Scaled(nn.Linear):
    """Has a tensor that is neither a parameter nor a buffer."""

    def __init__(self) -> None:
        super().__init__(8, 1)
        self.scale = torch.tensor([2.0])

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) * self.scale


def weighted_by_a_function() -> tb.RunSpec:
    weights = torch.tensor([1.0, 2.0, 3.0])
    return run_of(
        lambda: nn.Linear(8, 3),
        VECTORS,
        LABELS,
        loss=lambda outputs, targets: nn.functional.cross_entropy(outputs, targets, weights),
    )


CASES: dict[str, Callable[[], tb.RunSpec]] = {
    "dropout": lambda: regression(lambda: mlp(0.1)),
    "gpt": lambda: language(lambda: gpt((9,), 12, width=16)),
    "module on the GPU": lambda: regression(mlp().cuda()),
    "class weights": lambda: weighted("cpu"),
    "class weights on the GPU": lambda: weighted("cuda"),
    "function that returns a module on the GPU": lambda: regression(lambda: mlp().cuda()),
    "classifier on the GPU": lambda: run_of(nn.Linear(8, 3).cuda(), VECTORS, LABELS),
    "layers that are created on the GPU": lambda: regression(
        lambda: nn.Linear(8, 1, device="cuda")
    ),
    "class weights in a function": weighted_by_a_function,
    "tensor as an attribute": lambda: regression(Scaled),
    "data on the GPU": lambda: run_of(mlp, VECTORS.cuda(), TARGETS.cuda(), loss="mse"),
    "gpt in bf16": lambda: language(lambda: gpt((9,), 12, width=16), precision="bf16"),
    "transformer layer": lambda: language(lambda: transformer(0.0)),
    "batch norm": lambda: run_of(lambda: cnn(nn.BatchNorm2d(4)), IMAGES, LABELS),
    "group norm": lambda: run_of(lambda: cnn(nn.GroupNorm(2, 4)), IMAGES, LABELS),
    "dropout of channels": lambda: run_of(lambda: cnn(nn.Dropout2d()), IMAGES, LABELS),
    "gradient norm of a recurrent network": lambda: language(Recurrent, metrics=["gradient_norm2"]),
}


@pytest.mark.parametrize(
    "name",
    CASES,
)
def test_module(name: str) -> None:
    """The emulated generators draw the CPU's numbers, so even dropout gives the same curves.
    Warnings are errors, so no module may fall back to one row after the other."""
    assert_like_the_cpu(CASES[name](), engine=None, keep="rows")


def test_a_trace_has_the_bits_of_the_calls_that_it_replaces(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    spec = run_of(lambda: mlp(0.1), VECTORS, TARGETS, loss="mse", run={"rounds": 5})
    untraced = tb.run(spec, "cuda")
    monkeypatch.setattr("teleport_bench.gradients.vmapped.TRACED_ROUNDS", 5)
    traced = tb.run(spec, "cuda")
    assert traced.made.gradients == "traced vmap"
    assert traced.curves == untraced.curves


def test_a_module_that_only_works_on_the_gpu() -> None:
    class OnlyOnTheGpu(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            return super().forward(x.cuda())

    record = tb.run(regression(lambda: OnlyOnTheGpu(8, 1)))
    assert record.status == "finished", record.error


def test_a_transformer_layer_with_dropout() -> None:
    assert_like_the_cpu(language(lambda: transformer(0.1)), engine=None)


def test_a_metric_may_call_scikit_learn() -> None:
    sklearn = pytest.importorskip("sklearn.metrics")

    @tb.metric(better="higher")
    def auc(outputs: Tensor, targets: Tensor) -> float:
        return sklearn.roc_auc_score(targets, outputs.softmax(1), multi_class="ovr")

    spec = run_of(lambda: nn.Linear(8, 3), VECTORS, LABELS, metrics=[auc], validation=0)
    assert_like_the_cpu(spec, engine="torch")


def test_a_loss_that_is_repeated_on_another_device_changes_its_arguments_once() -> None:
    weights = torch.tensor([1.0, 2.0, 3.0])

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        outputs /= 2
        targets -= 1
        return nn.functional.cross_entropy(outputs, targets, weights)

    spec = run_of(lambda: nn.Linear(8, 3), VECTORS, LABELS + 1, loss=loss)
    assert_like_the_cpu(spec, engine="torch")
