"""Models with the layers, sizes and batches of the field's repositories, for test_rounds.py.

They were written for this project, in the style of decentralizepy, PFLlib, epfml/relaysgd and
nanoGPT. Their data are random, since only the time of a round is measured.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

import teleport_bench as tb


class Classifier(nn.Module):
    """Convolutions, followed by linear layers with ReLU between them."""

    def __init__(self, features: list[nn.Module], *widths: int) -> None:
        super().__init__()
        self.features = nn.Sequential(*features)
        self.head = nn.ModuleList(itertools.starmap(nn.Linear, itertools.pairwise(widths)))

    def forward(self, x: Tensor) -> Tensor:
        x = torch.flatten(self.features(x), 1)
        for layer in self.head[:-1]:
            x = F.relu(layer(x))
        return self.head[-1](x)


def stages(*channels: int, kernel: Any, padding: int = 0, pool: Any = 2) -> list[nn.Module]:
    """Return a convolution, ReLU and max pooling for each step from one width to the next."""
    return [
        layer
        for a, b in itertools.pairwise(channels)
        for layer in (nn.Conv2d(a, b, kernel, padding=padding), nn.ReLU(), nn.MaxPool2d(pool))
    ]


def lenet_with_group_norm() -> nn.Module:
    features: list[nn.Module] = []
    for a, b in itertools.pairwise((3, 32, 32, 64)):
        features += [nn.Conv2d(a, b, 5, padding=2), nn.GroupNorm(2, b), nn.ReLU()]
        features.append(nn.MaxPool2d(3, 2))
    return Classifier(features, 576, 10)


def lenet_of_our_comparison() -> nn.Module:
    """Return the built-in model `lenet`, which the suite versus/trained trains."""
    features = [*stages(3, 6, kernel=5), nn.GroupNorm(2, 6)]
    features += [*stages(6, 16, kernel=5), nn.GroupNorm(4, 16)]
    return Classifier(features, 400, 120, 84, 10)


def vgg11() -> nn.Module:
    features: list[nn.Module] = []
    for stage in ((3, 64), (64, 128), (128, 256, 256), (256, 512, 512), (512, 512, 512)):
        for a, b in itertools.pairwise(stage):
            features += [nn.Conv2d(a, b, 3, padding=1), nn.BatchNorm2d(b), nn.ReLU(inplace=True)]
        features.append(nn.MaxPool2d(2))
    return Classifier(features, 512, 10)


def normalised(a: int, b: int, kernel: int, stride: int = 1, groups: int = 1) -> nn.Module:
    convolution = nn.Conv2d(a, b, kernel, stride, kernel // 2, groups=groups, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(b))


class BasicBlock(nn.Module):
    def __init__(self, a: int, b: int) -> None:
        super().__init__()
        self.first = normalised(a, b, 3, stride=b // a)
        self.second = normalised(b, b, 3)
        self.shortcut = nn.Identity() if a == b else normalised(a, b, 1, stride=2)

    def forward(self, x: Tensor) -> Tensor:
        y = self.second(F.relu(self.first(x)))
        y += self.shortcut(x)
        return F.relu(y)


def resnet(*widths: int) -> nn.Module:
    blocks = itertools.starmap(BasicBlock, itertools.pairwise(widths))
    stem = normalised(3, widths[0], 3), nn.ReLU()
    return Classifier([*stem, *blocks, nn.AdaptiveAvgPool2d(1)], widths[-1], 10)


def mobilenet() -> nn.Module:
    features = [normalised(3, 32, 3), nn.ReLU6()]
    for a, b in itertools.pairwise((32, 64, 64, 128, 128, 256)):
        features += [normalised(a, a, 3, stride=b // a, groups=a), nn.ReLU6()]
        features += [normalised(a, b, 1), nn.ReLU6()]
    return Classifier([*features, nn.AdaptiveAvgPool2d(1)], 256, 10)


def mlp_with_batch_norm(*widths: int) -> nn.Module:
    features: list[nn.Module] = []
    for a, b in itertools.pairwise(widths[:-1]):
        features += [nn.Linear(a, b), nn.BatchNorm1d(b), nn.ReLU()]
    return Classifier(features, *widths[-2:])


class Factorisation(nn.Module):
    """Predicts the rating of a pair (user, film)."""

    def __init__(self) -> None:
        super().__init__()
        self.users = nn.Embedding(610, 20)
        self.films = nn.Embedding(9724, 20)

    def forward(self, pairs: Tensor) -> Tensor:
        return (self.users(pairs[:, 0]) * self.films(pairs[:, 1])).sum(1)


class NextCharacter(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(80, 8)
        self.lstm = nn.LSTM(8, 256, num_layers=2, batch_first=True)
        self.scores = nn.Linear(256, 80)

    def forward(self, text: Tensor) -> Tensor:
        return self.scores(self.lstm(self.embedding(text))[0][:, -1])


class BagOfWords(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(32_000, 32, padding_idx=0)
        self.head = Classifier([], 32, 32, 4)

    def forward(self, text: Tensor) -> Tensor:
        return self.head(self.embedding(text).mean(1))


class TextCNN(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(8000, 32)
        self.filters = nn.ModuleList(nn.Conv1d(32, 100, width) for width in (3, 4, 5))
        self.dropout = nn.Dropout(0.5)
        self.scores = nn.Linear(300, 4)

    def forward(self, text: Tensor) -> Tensor:
        x = self.embedding(text).transpose(1, 2)
        pooled = [F.relu(layer(x)).amax(2) for layer in self.filters]
        return self.scores(self.dropout(torch.cat(pooled, 1)))


class TextEncoder(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(8000, 32)
        layer = nn.TransformerEncoderLayer(32, 4, 64, dropout=0.1, batch_first=True)
        self.encoder = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.scores = nn.Linear(32, 4)

    def forward(self, text: Tensor) -> Tensor:
        return self.scores(self.encoder(self.embedding(text))[:, 0])


@dataclass
class GPTConfig:
    context: int = 64
    vocabulary: int = 65
    layers: int = 4
    heads: int = 4
    width: int = 128


class DecoderBlock(nn.Module):
    def __init__(self, config: GPTConfig) -> None:
        super().__init__()
        width = config.width
        self.config = config
        self.projection = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.merge = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: Tensor) -> Tensor:
        heads = self.projection(x).unflatten(2, (3, self.config.heads, -1)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(*heads.unbind(), is_causal=True)
        x = x + self.merge(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class CharacterGPT(nn.Module):
    def __init__(self, config: GPTConfig) -> None:
        super().__init__()
        self.tokens = nn.Embedding(config.vocabulary, config.width)
        self.positions = nn.Parameter(torch.zeros(config.context, config.width))
        self.blocks = nn.Sequential(*(DecoderBlock(config) for _ in range(config.layers)))
        self.norm = nn.LayerNorm(config.width)
        self.scores = nn.Linear(config.width, config.vocabulary, bias=False)
        self.tokens.weight = self.scores.weight

    def forward(self, text: Tensor) -> Tensor:
        return self.scores(self.norm(self.blocks(self.tokens(text) + self.positions)))


class FieldCase(NamedTuple):
    """A model with the shape of its data."""

    make: Callable[[], nn.Module]
    shape: tuple[int, ...]
    """The shape of a sample."""
    classes: int
    batch_size: int
    tokens: int = 0
    """The inputs are integers below this number; floats if it is 0."""
    loss: str = "cross_entropy"
    nodes: int = 8

    def spec(self) -> tb.RunSpec:
        """Return D-SGD on a ring."""
        train = self.samples(max(2 * self.nodes * self.batch_size, self.classes))
        test = tuple(tensor[:4] for tensor in train)
        options = {"validation": 0, "loss": self.loss, "batch_size": self.batch_size}
        problem = tb.from_module(self.make, train, test, **options, eval_samples=4)
        return tb.RunSpec(algorithm="dsgd", nodes=self.nodes, problem=problem, lr=1e-3, rounds=1)

    def samples(self, count: int) -> tuple[Tensor, Tensor]:
        """Return random inputs and targets."""
        generator = torch.Generator().manual_seed(0)
        shape = (count, *self.shape)
        if self.tokens:
            inputs = torch.randint(self.tokens, shape, generator=generator)
        else:
            inputs = torch.randn(shape, generator=generator)
        if self.loss == "next_token":
            return inputs, inputs.roll(-1, 1)
        targets = torch.arange(count) % self.classes
        return inputs, targets.float() if self.loss == "mse" else targets


CIFAR = (3, 32, 32)
FEMNIST = (1, 28, 28)

FIELD = {
    "LeNet of our comparison": FieldCase(lenet_of_our_comparison, CIFAR, 10, 16, nodes=16),
    # in the style of decentralizepy
    "logistic regression, FEMNIST": FieldCase(lambda: Classifier([], 784, 62), FEMNIST, 62, 16),
    "CNN, FEMNIST": FieldCase(
        lambda: Classifier(stages(1, 32, 64, kernel=5, padding=2), 3136, 512, 62),
        FEMNIST,
        62,
        16,
    ),
    "CNN, CelebA": FieldCase(
        lambda: Classifier(stages(3, 32, 32, 32, 32, kernel=3, padding=1), 800, 2),
        (3, 84, 84),
        2,
        8,
    ),
    "LeNet, CIFAR-10": FieldCase(
        lambda: Classifier(stages(3, 6, 16, kernel=5), 400, 120, 84, 10),
        CIFAR,
        10,
        8,
    ),
    "LeNet with GroupNorm": FieldCase(lenet_with_group_norm, CIFAR, 10, 8),
    "matrix factorisation": FieldCase(Factorisation, (2,), 5, 20, 610, "mse"),
    "LSTM, Shakespeare": FieldCase(NextCharacter, (80,), 80, 8, 80, nodes=4),
    # in the style of PFLlib
    "MLP 784-100-10": FieldCase(lambda: Classifier([], 784, 100, 10), FEMNIST, 10, 10),
    "CNN of FedAvg": FieldCase(
        lambda: Classifier(stages(3, 32, 64, kernel=5), 1600, 512, 10), CIFAR, 10, 10
    ),
    "CNN for sensor data": FieldCase(
        lambda: Classifier(stages(9, 32, 64, kernel=(1, 9), pool=(1, 2)), 1664, 1024, 512, 6),
        (9, 1, 128),
        6,
        10,
    ),
    "wide MLP with BatchNorm": FieldCase(
        lambda: mlp_with_batch_norm(5000, 1000, 500, 100, 2), (5000,), 2, 10
    ),
    "fastText": FieldCase(BagOfWords, (200,), 4, 10, 32_000),
    "TextCNN": FieldCase(TextCNN, (200,), 4, 10, 8000),
    "transformer encoder": FieldCase(TextEncoder, (64,), 4, 10, 8000),
    "MobileNet": FieldCase(mobilenet, CIFAR, 10, 10),
    "ResNet-8": FieldCase(lambda: resnet(64, 64, 128, 256), CIFAR, 10, 10, nodes=4),
    # in the style of relaysgd
    "ResNet-20": FieldCase(
        lambda: resnet(16, 16, 16, 16, 32, 32, 32, 64, 64, 64), CIFAR, 10, 32, nodes=4
    ),
    "VGG-11": FieldCase(vgg11, CIFAR, 10, 32, nodes=3),
    # in the style of nanoGPT
    "GPT of characters": FieldCase(
        lambda: CharacterGPT(GPTConfig()), (64,), 65, 12, 65, "next_token", nodes=4
    ),
}
