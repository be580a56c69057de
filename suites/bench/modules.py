"""Torch modules as people write them, with their data and losses, for test_rounds.py."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

import teleport_bench as tb
from teleport_bench.core.registry import DATA
from teleport_bench.data import Samples

LR = 0.05
BATCH = 16
sys.path.append(str(Path(__file__).parents[2] / "examples"))


# Variants of an MLP 64-64-10


def mlp(*between: Callable[[], nn.Module]) -> Callable[[], nn.Module]:
    """Return a function that makes an `nn.Sequential` with these layers in the middle."""
    return lambda: nn.Sequential(
        nn.Flatten(), nn.Linear(64, 64), *(layer() for layer in between), nn.Linear(64, 10)
    )


class Perceptron(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.hidden = nn.Linear(64, 64)
        self.scores = nn.Linear(64, 10)

    def forward(self, x: Tensor) -> Tensor:
        return self.scores(F.relu(self.hidden(x.flatten(1))))


class Skipping(Perceptron):
    def forward(self, x: Tensor) -> Tensor:
        x = x.flatten(1)
        return self.scores(x + F.silu(self.hidden(x)))


# Models in the style of public tutorials, for images of 28 x 28 pixels


class MnistExample(nn.Module):
    """The architecture of PyTorch's example for MNIST."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Conv2d(1, 32, 3)
        self.second = nn.Conv2d(32, 64, 3)
        self.hidden = nn.Linear(9216, 128)
        self.scores = nn.Linear(128, 10)

    def forward(self, x: Tensor) -> Tensor:
        x = F.max_pool2d(F.relu(self.second(F.relu(self.first(x)))), 2)
        x = torch.flatten(F.dropout(x, 0.25, self.training), 1)
        x = F.dropout(F.relu(self.hidden(x)), 0.5, self.training)
        return F.log_softmax(self.scores(x), dim=1)


class LeNet5(nn.Module):
    """With tanh and average pooling, as in textbooks."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Conv2d(1, 6, 5, padding=2)
        self.second = nn.Conv2d(6, 16, 5)
        self.pool = nn.AvgPool2d(2)
        self.head = nn.ModuleList([nn.Linear(400, 120), nn.Linear(120, 84), nn.Linear(84, 10)])

    def forward(self, x: Tensor) -> Tensor:
        x = self.pool(torch.tanh(self.first(x)))
        x = self.pool(torch.tanh(self.second(x))).view(x.size(0), -1)
        for layer in self.head[:-1]:
            x = torch.tanh(layer(x))
        return self.head[-1](x)


class Quickstart(nn.Module):
    """The architecture of PyTorch's quickstart, 784-512-512-10."""

    def __init__(self) -> None:
        super().__init__()
        self.flatten = nn.Flatten()
        self.stack = nn.Sequential(
            nn.Linear(784, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 10)
        )

    def forward(self, x: Tensor) -> Tensor:
        return self.stack(self.flatten(x))


class Autoencoder(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(784, 64), nn.ReLU(inplace=True), nn.Linear(64, 3))
        self.decoder = nn.Sequential(nn.Linear(3, 64), nn.ReLU(inplace=True), nn.Linear(64, 784))

    def forward(self, x: Tensor) -> Tensor:
        return torch.sigmoid(self.decoder(self.encoder(x.view(-1, 784)))).view_as(x)


class Discriminator(nn.Module):
    """That of a small GAN, here for odd against even digits."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            *(nn.Linear(784, 128), nn.LeakyReLU(0.2), nn.Dropout(0.3)),
            *(nn.Linear(128, 64), nn.LeakyReLU(0.2), nn.Dropout(0.3)),
            *(nn.Linear(64, 1), nn.Sigmoid()),
        )

    def forward(self, x: Tensor) -> Tensor:
        return self.layers(x.reshape(len(x), -1)).squeeze(1)


def cnn() -> nn.Module:
    return nn.Sequential(
        *(nn.Conv2d(1, 8, 3, padding=1), nn.GroupNorm(2, 8), nn.SiLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(8, 16, 3, padding=1), nn.GroupNorm(4, 16), nn.SiLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(16 * 7 * 7, 10)),
    )


# Models of sequences


class Recurrent(nn.Module):
    """Reads an image of 28 x 28 pixels line by line."""

    def __init__(self, kind: type[nn.RNNBase] = nn.GRU) -> None:
        super().__init__()
        self.lines = kind(28, 32, batch_first=True)
        self.scores = nn.Linear(32, 10)

    def forward(self, x: Tensor) -> Tensor:
        return self.scores(self.lines(x[:, 0])[0][:, -1])


class Encoder(nn.Module):
    """Reads an image of 8 x 8 pixels as a sequence of lines, with dropout of 0.1."""

    def __init__(self, width: int = 16) -> None:
        super().__init__()
        self.embedding = nn.Linear(8, width)
        self.layer = nn.TransformerEncoderLayer(width, 2, 2 * width, batch_first=True)
        self.scores = nn.Linear(width, 10)

    def forward(self, x: Tensor) -> Tensor:
        return self.scores(self.layer(self.embedding(x[:, 0])).mean(1))


def gpt() -> nn.Module:
    return importlib.import_module("language_model").GPT()


class Case(NamedTuple):
    """A module and its task."""

    make: Callable[[], nn.Module]
    data: str = "digits"
    loss: Any = "cross_entropy"
    samples: Callable[[Samples], Any] = lambda images: images
    """Makes the task's inputs and targets from images with classes."""

    def spec(self, **options: Any) -> tb.RunSpec:
        """Return D-SGD on a ring, with these options of `from_module`."""
        problem = problem_of(self, **options)
        return tb.RunSpec(algorithm="dsgd", nodes=16, lr=LR, rounds=1, problem=problem)


def _brightness(images: Samples) -> Any:
    return (images.inputs / images.inputs.max()).astype(np.float32)


def _with_one_hot_targets(images: Samples) -> Any:
    return _brightness(images), np.eye(10, dtype=np.float32)[images.targets]


def _with_themselves(images: Samples) -> Any:
    return _brightness(images), _brightness(images)


def _with_parity(images: Samples) -> Any:
    return _brightness(images), (images.targets % 2).astype(np.float32)


MODULES = {
    "recognised": Case(mlp(nn.ReLU)),
    "class": Case(Perceptron),
    "mlp": Case(mlp(nn.Tanh)),
    "layer_norm": Case(mlp(lambda: nn.LayerNorm(64), nn.GELU)),
    "skip": Case(Skipping),
    "mse": Case(mlp(nn.ReLU), loss="mse", samples=_with_one_hot_targets),
    "dropout": Case(mlp(nn.ReLU, lambda: nn.Dropout(0.1))),
    "mnist_example": Case(MnistExample, "mnist5k", F.nll_loss),
    "lenet5": Case(LeNet5, "mnist5k"),
    "quickstart": Case(Quickstart, "mnist5k"),
    "autoencoder": Case(Autoencoder, "mnist5k", nn.MSELoss(), _with_themselves),
    "discriminator": Case(Discriminator, "mnist5k", nn.BCELoss(), _with_parity),
    "cnn": Case(cnn, "mnist5k"),
    # C++ lacks an operation of these
    "softplus": Case(mlp(nn.Softplus)),
    "softplus_dropout": Case(mlp(nn.Softplus, lambda: nn.Dropout(0.1))),
    "encoder": Case(Encoder),
    "gru": Case(Recurrent, "mnist5k"),
    "lstm": Case(lambda: Recurrent(nn.LSTM), "mnist5k"),
    "gpt": Case(gpt, "random bytes", "next_token"),
}


def problem_of(case: Case, **options: Any) -> Any:
    """Return a case's problem. The GPT has the batches of its example."""
    options |= {"loss": case.loss, "batch_size": BATCH}
    if case.data == "random bytes":
        tokens = Samples(torch.randint(256, (512, 64), generator=torch.Generator().manual_seed(0)))
        options |= {"batch_size": 8}
        return tb.from_module(case.make, tokens, tokens, validation=tokens, **options)
    data = DATA.build(DATA.resolve(case.data))
    splits = (data.train, data.test, data.validation)
    train, test, validation = map(case.samples, splits)
    return tb.from_module(case.make, train, test, validation=validation, **options)
