"""Built-in image classifiers, from logistic regression to VGG-11."""

import math
from itertools import pairwise
from typing import Annotated, Literal

from pydantic import Field, PositiveInt
from torch import nn

from teleport_bench.core.absent import Absent
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import MODELS
from teleport_bench.models.layers import (
    Chain,
    Conv2d,
    Flatten,
    GlobalAvgPool2d,
    GroupNorm,
    Layer,
    Linear,
    MaxPool2d,
    ReLU,
    Residual,
)
from teleport_bench.models.resnet import ResNet20

GROUPS = 8
"""The number of groups of GroupNorm in ResNet-20 and VGG-11."""


@MODELS.register("logistic")
def logistic(input_shape: tuple[int, ...], n_classes: int) -> Chain:
    """Multinomial logistic regression on the flat image: convex."""
    return Chain([Flatten(), Linear(math.prod(input_shape), n_classes)])


@MODELS.register("mlp")
def mlp(
    input_shape: tuple[int, ...], n_classes: int, *, hidden: tuple[PositiveInt, ...] = (64,)
) -> Chain:
    """Fully connected layers of the given widths with ReLU between them.

    Args:
        input_shape: The shape of one sample, which is flattened.
        n_classes: The number of outputs.
        hidden: The width of each hidden layer.

    Returns:
        The model, with PyTorch's default initialization.
    """
    widths = (math.prod(input_shape), *hidden)
    layers: list[Layer] = [Flatten()]
    for inputs, outputs in pairwise(widths):
        layers += [Linear(inputs, outputs), ReLU()]
    return Chain([*layers, Linear(widths[-1], n_classes)])


@MODELS.register("small_cnn")
def small_cnn(input_shape: tuple[int, ...], n_classes: int) -> Chain:
    """A CNN for shrunken images: 2,970 parameters for 3x8x8 and 10 classes.

    Conv(16,3)-ReLU-Pool2-GroupNorm(2)-FC16-ReLU-FC. It is cheap enough for a thousand nodes.
    """
    channels, height, width = input_shape
    if height < 4 or width < 4:
        raise UserError(
            f"small_cnn needs images of at least 4x4, got {height}x{width}: use logistic or mlp"
        )
    flat = 16 * ((height - 2) // 2) * ((width - 2) // 2)
    layers: list[Layer] = [Conv2d(channels, 16, 3), ReLU(), MaxPool2d(2), GroupNorm(2, 16)]
    return Chain([*layers, Flatten(), Linear(flat, 16), ReLU(), Linear(16, n_classes)])


@MODELS.register("lenet")
def lenet(input_shape: tuple[int, ...], n_classes: int) -> Chain:
    """LeNet-5 with ReLU, max pooling and GroupNorm: 44,470 parameters for 1x28x28 and 10 classes.

    Conv(6,5)-ReLU-Pool2-GroupNorm(2)-Conv(16,5)-ReLU-Pool2-GroupNorm(4)-FC120-ReLU-FC84-ReLU-FC.
    """
    channels, height, width = input_shape
    if height < 16 or width < 16:
        raise UserError(
            f"lenet needs images of at least 16x16, got {height}x{width}: use logistic or mlp"
        )
    # Each of the two stages loses 4 pixels to the 5x5 convolution, and is then halved by pooling.
    flat = 16 * (((height - 4) // 2 - 4) // 2) * (((width - 4) // 2 - 4) // 2)
    layers: list[Layer] = [Conv2d(channels, 6, 5), ReLU(), MaxPool2d(2), GroupNorm(2, 6)]
    layers += [Conv2d(6, 16, 5), ReLU(), MaxPool2d(2), GroupNorm(4, 16)]
    layers += [Flatten(), Linear(flat, 120), ReLU(), Linear(120, 84), ReLU()]
    return Chain([*layers, Linear(84, n_classes)])


@MODELS.register("gn_lenet")
def gn_lenet(input_shape: tuple[int, ...], n_classes: int) -> nn.Module:
    """A LeNet of three convolutions with GroupNorm: 85,354 parameters for 3x32x32 and 10 classes.

    Three 5x5 convolutions of 32, 32 and 64 filters, each with GroupNorm in 2 groups, overlapping
    max pooling (3x3, stride 2) and ReLU, and then one linear layer. Only the first stage pools
    before its norm. This is the GN-LeNet of Hsieh et al. (2020, "The non-IID data quagmire of
    decentralized machine learning").
    """
    channels, height, width = input_shape
    if height < 15 or width < 15:
        raise UserError(
            f"gn_lenet needs images of at least 15x15, got {height}x{width}: use logistic or mlp"
        )
    layers: list[nn.Module] = [nn.Conv2d(channels, 32, 5, padding=2), nn.MaxPool2d(3, 2)]
    layers += [nn.GroupNorm(2, 32), nn.ReLU()]
    for filters in (32, 64):
        layers += [nn.Conv2d(32, filters, 5, padding=2), nn.GroupNorm(2, filters)]
        layers += [nn.MaxPool2d(3, 2), nn.ReLU()]
    # Each pooling turns s pixels into (s - 1) // 2.
    flat = 64 * ((height - 7) // 8) * ((width - 7) // 8)
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(flat, n_classes))


@MODELS.register("resnet20")
def resnet20(
    input_shape: tuple[int, ...],
    n_classes: int,
    *,
    norm: Annotated[Literal["group", "batch", "evonorm"], Absent("group")] = "group",
) -> Chain | nn.Module:
    """ResNet-20 with GroupNorm, BatchNorm or EvoNorm: about 270,000 parameters for CIFAR-10.

    The CIFAR variant of He et al. (2016, section 4.2): a 3x3 convolution, three stages of 16, 32
    and 64 filters with three basic blocks each, stride 2 between stages, the mean of each channel,
    and one linear layer.

    With "group" it has GroupNorm in 8 groups, shortcuts without parameters, and PyTorch's default
    initialization: 270,410 parameters. Convolutions have biases: unlike BatchNorm, a norm over
    several channels does not undo them.

    With "batch" and "evonorm" it is the network in the code of Lin et al. (2021, "Quasi-Global
    Momentum"), with 1x1 convolutions in two shortcuts, no biases in convolutions, and He's
    initialization: 272,474 parameters. As in that code, "evonorm" puts EvoNorm-S0 in place of each
    BatchNorm that a ReLU follows directly, and keeps the others. BatchNorm is evaluated with
    statistics of the training set, whereas their EvoNorm network uses those of each test batch.

    Args:
        input_shape: The (channels, height, width) of an image.
        n_classes: The number of outputs.
        norm: The normalisation. C++ does not have "evonorm".

    Returns:
        The untrained model.
    """
    if norm != "group":
        channels, _, _ = input_shape
        return ResNet20(channels, n_classes, norm)
    layers: list[Layer] = [Conv2d(input_shape[0], 16, 3, padding=1), GroupNorm(GROUPS, 16), ReLU()]
    for channels, filters in pairwise((16, 16, 16, 16, 32, 32, 32, 64, 64, 64)):
        layers += [_block(channels, filters), ReLU()]
    return Chain([*layers, GlobalAvgPool2d(), Linear(64, n_classes)])


def _block(channels: int, filters: int) -> Residual:
    """Build a basic block, which halves the image if it changes the number of channels."""
    stride = 1 if filters == channels else 2
    body = [
        Conv2d(channels, filters, 3, padding=1, stride=stride),
        GroupNorm(GROUPS, filters),
        ReLU(),
        Conv2d(filters, filters, 3, padding=1),
        GroupNorm(GROUPS, filters),
    ]
    return Residual(body, stride)


@MODELS.register("vgg11")
def vgg11(
    input_shape: tuple[int, ...],
    n_classes: int,
    *,
    width: Annotated[int, Field(ge=GROUPS, multiple_of=GROUPS)] = 64,
) -> Chain:
    """VGG-11 with 8-group GroupNorm: 9,231,114 parameters for 3x32x32 and 10 classes.

    Five stages of 1, 1, 2, 2 and 2 convolutions (3x3), each followed by GroupNorm and ReLU. The
    stages have 1, 2, 4, 8 and 8 times `width` filters, and each ends with 2x2 max pooling. This is
    configuration A of Simonyan and Zisserman (2015), with one linear layer at the end instead of
    three, as is usual for CIFAR.

    Args:
        input_shape: The (channels, height, width) of an image.
        n_classes: The number of outputs.
        width: The number of filters in the first layer; a multiple of 8.

    Returns:
        The model, with PyTorch's default initialization.

    Raises:
        UserError: If images are smaller than 32x32.
    """
    channels, height, width_of_image = input_shape
    if height < 32 or width_of_image < 32:
        raise UserError(
            "vgg11 halves images five times, and needs at least 32x32, got "
            f"{height}x{width_of_image}: use resnet20 or mlp, or lenet from 16x16 on"
        )
    layers: list[Layer] = []
    for stage in ((1,), (2,), (4, 4), (8, 8), (8, 8)):
        for multiple in stage:
            filters = multiple * width
            layers += [Conv2d(channels, filters, 3, padding=1), GroupNorm(GROUPS, filters), ReLU()]
            channels = filters
        layers.append(MaxPool2d(2))
    flat = channels * (height // 32) * (width_of_image // 32)
    return Chain([*layers, Flatten(), Linear(flat, n_classes)])
