"""Traced modules in C++ against autograd in float64, without the comparison that guards a run."""

from __future__ import annotations

import functools
import math
import random

import pytest
import torch
from in_cpp import InCpp, assert_as_accurate_as_torch, by_autograd
from torch import nn
from torch.nn import functional as F

from teleport_bench import native

pytestmark = pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")

# Random graphs

ACTIVATIONS = (
    *(F.relu, torch.relu, torch.tanh, torch.sigmoid, F.silu, F.gelu),
    functools.partial(F.gelu, approximate="tanh"),
    functools.partial(F.leaky_relu, negative_slope=0.2),
    lambda x: (x * 1).relu_(),
    lambda x: 0.5 - x / 3,
    lambda x: 2 * x + 1,
)

LOSSES = {
    "cross_entropy": F.cross_entropy,
    "nll": lambda outputs, targets: F.nll_loss(outputs.log_softmax(1), targets),
    "mse": F.mse_loss,
    "written out": lambda outputs, targets: ((targets - outputs) ** 2).mean(),
    "l1": nn.L1Loss(),
    "probabilities": lambda outputs, targets: F.binary_cross_entropy(outputs.sigmoid(), targets),
    "logits": nn.BCEWithLogitsLoss(),
}


class RandomNetwork(nn.Module):
    """Random operations on random earlier results. So some results are used several times and
    others never, and some layers are called twice."""

    def __init__(self, rng, shape, n_outputs):
        super().__init__()
        self.layers = nn.ModuleList()
        self.steps = []  # a function, and the numbers of its inputs
        values = [torch.zeros(2, *shape)]
        for _ in range(rng.randint(1, 12)):
            source = len(values) - 1 if rng.random() < 0.85 else rng.randrange(len(values))
            self.steps.append(self._draw_step(rng, values, source))
            values.append(self._apply_step(self.steps[-1], values))
        self.head = nn.Linear(values[-1][0].numel(), n_outputs)

    def _draw_step(self, rng, values, source):
        shape = values[source].shape
        alike = [i for i, value in enumerate(values) if value.shape == shape]
        choice = rng.random()
        if choice < 0.2:
            return rng.choice((torch.add, torch.sub)), (source, rng.choice(alike))
        if choice < 0.45:
            return rng.choice(ACTIVATIONS), (source,)
        earlier = [f for f, inputs in self.steps if isinstance(f, int) and inputs[0] in alike]
        if earlier and choice < 0.6:
            return rng.choice(earlier), (source,)
        is_image = len(shape) == 4 and rng.random() < 0.8
        self.layers.append((layer_for_images if is_image else layer_for_vectors)(rng, shape))
        return len(self.layers) - 1, (source,)

    def _apply_step(self, step, values):
        function, sources = step
        function = self.layers[function] if isinstance(function, int) else function
        return function(*(values[source] for source in sources))

    def forward(self, x):
        values = [x]
        for step in self.steps:
            values.append(self._apply_step(step, values))
        return self.head(values[-1].reshape(len(x), -1))


class Mean(nn.Module):
    def __init__(self, dim):
        super().__init__()
        self.dim = dim

    def forward(self, x):
        return x.mean(self.dim, keepdim=True)


def layer_for_vectors(rng, shape):
    width = shape[-1]
    has_bias = rng.random() < 0.7
    linear = nn.Linear(width, rng.choice((width, width, 1, 5, 16, 19, 40)), bias=has_bias)
    layers = [
        linear,
        linear,
        linear,
        nn.Sequential(linear, nn.ReLU(), nn.Linear(linear.out_features, 7)),
    ]
    layers += [nn.Dropout(rng.choice((0.1, 0.5))), nn.Softmax(-1), nn.LogSoftmax(-1), nn.Flatten()]
    if len(shape) > 2:
        layers.append(Mean(rng.randrange(1, len(shape))))
    if width > 4:  # with fewer numbers, a normalisation magnifies rounding errors without limit
        normalised = shape[rng.randrange(1, len(shape)) :]
        is_affine = rng.random() < 0.8
        layers += 2 * [nn.LayerNorm(normalised, 1e-3, elementwise_affine=is_affine, bias=has_bias)]
    return rng.choice(layers)


def layer_for_images(rng, shape):
    _, channels, height, width = shape
    size = rng.randint(1, min(height, width, 4))
    stride = rng.choice((1, 1, 2, size))
    padding = rng.randint(0, size // 2)
    if rng.random() < 0.3:
        across = rng.randint(1, min(width, 4))
        size, stride = (size, across), (stride, rng.choice((1, 2)))
        padding = padding, rng.randint(0, across // 2)
    filters = rng.choice((channels, 1, 3, 9))
    convolution = nn.Conv2d(channels, filters, size, stride, padding, bias=rng.random() < 0.7)
    layers = [
        *(convolution, convolution, nn.Conv2d(channels, channels, 3, padding="same")),
        nn.Sequential(nn.ReLU(), nn.MaxPool2d(size)),
        nn.MaxPool2d(size, stride, padding, ceil_mode=rng.random() < 0.5),
        nn.AvgPool2d(size, stride, padding),
        nn.AdaptiveAvgPool2d((rng.randint(1, 5), rng.randint(1, 5))),
        nn.Dropout2d(0.3),
    ]
    if height * width > 4:
        layers.append(nn.GroupNorm(rng.choice((1, channels)), channels, eps=1e-3))
        is_affine = rng.random() < 0.8
        layers.append(nn.BatchNorm2d(channels, 1e-3, affine=is_affine, track_running_stats=False))
    return rng.choice(layers)


@pytest.mark.parametrize(
    "seeds", [range(120), pytest.param(range(120, 2000), marks=pytest.mark.slow)], ids=str
)
def test_random_graphs_have_the_gradients_of_autograd(seeds):
    for seed in seeds:
        rng = random.Random(seed)
        torch.manual_seed(seed)
        shape = rng.choice(((3,), (21,), (4, 18), (2, 7, 9), (1, 6, 6), (2, 2, 3, 5)))
        batch = rng.choice((1, 5, 16, 17, 33, 50))
        n_outputs = rng.choice((2, 3, 20))
        module = RandomNetwork(rng, shape, n_outputs)
        for parameter in module.parameters():  # the scale of a normalisation begins as 1
            parameter.data.add_(0.05 * torch.randn_like(parameter))
        name = rng.choice(list(LOSSES))
        targets = torch.rand(batch, n_outputs)
        if name in ("cross_entropy", "nll"):
            targets = targets.argmax(1)
        try:
            assert_as_accurate_as_torch(module, LOSSES[name], torch.randn(batch, *shape), targets)
        except Exception as error:
            error.add_note(f"seed {seed}: {name}, {batch} x {shape}, {module}, {module.steps}")
            raise


@pytest.mark.parametrize("batch", [2, 8, 19, 100])
@pytest.mark.parametrize("shape", [(5,), (5, 3)])
def test_batch_norm_has_the_statistics_of_the_whole_batch_and_of_no_other_lane(batch, shape):
    torch.manual_seed(batch)
    norm = nn.BatchNorm1d(5, eps=0.01, track_running_stats=False)
    nn.init.normal_(norm.weight)
    layers = nn.Linear(shape[-1], shape[-1]), norm, nn.Tanh(), norm, nn.Flatten()
    inputs = 30 + torch.randn(batch, *shape)  # the mean of the squares would lose the variance
    targets = torch.randn(batch, math.prod(shape))
    assert_as_accurate_as_torch(nn.Sequential(*layers), F.mse_loss, inputs, targets)


# Single functions, over their whole range


class Scaled(nn.Module):
    """A function of each input times a weight of 1, whose gradient shows the function's slope."""

    def __init__(self, function):
        super().__init__()
        self.function = function
        self.weight = nn.Parameter(torch.ones(1, 1))

    def forward(self, x):
        return self.function(F.linear(x, self.weight))


@pytest.mark.parametrize("function", ACTIVATIONS[:8])
def test_activations_are_accurate_for_tiny_and_huge_inputs(function):
    magnitudes = torch.cat([torch.logspace(-30, 8, 400), torch.linspace(0, 12, 400)])
    inputs = torch.cat([magnitudes, -magnitudes, torch.tensor([math.nan])])[:, None]
    actual = InCpp(Scaled(function), F.mse_loss, inputs, inputs).outputs().double()
    # the exact GELU has an absolute error in its factor of x, as torch's has
    absolute = (
        3e-7 * inputs.abs().clamp(max=6)
        if function is F.gelu
        else 1e-10 * inputs.abs().clamp(max=1)
    )
    expected = function(inputs.double())
    is_close = (actual - expected).abs() <= 2e-6 * expected.abs() + absolute + 1e-37
    assert is_close[:-1].all(), inputs[~is_close]
    assert actual[-1].isnan()


@pytest.mark.parametrize("name", ["probabilities", "logits", "l1"])
@pytest.mark.parametrize("logit", [-200.0, -20.0, 0.0, 20.0, 200.0])
def test_saturated_losses_have_the_limits_of_torch(name, logit):
    inputs = torch.full((3, 1), logit)
    targets = torch.tensor([[0.0], [1.0], [0.25]])
    module = Scaled(nn.Identity())
    cpp = InCpp(module, LOSSES[name], inputs, targets)
    gradient, _, loss = by_autograd(module, LOSSES[name], inputs, targets, torch.float32)
    torch.testing.assert_close(cpp.gradient(), gradient, rtol=1e-5, atol=1e-6)
    torch.testing.assert_close(cpp.loss().float(), loss, rtol=1e-5, atol=1e-6)


WEIGHTS = torch.tensor([0.5, 0.0, 3.0, 1.0])

WEIGHTED = {
    "smoothing": lambda y, t: F.cross_entropy(y, t, label_smoothing=0.2),
    "weights": lambda y, t: F.cross_entropy(y, t, WEIGHTS.to(y.dtype)),
    "both": lambda y, t: F.cross_entropy(y, t, WEIGHTS.to(y.dtype), label_smoothing=0.3),
    "mean of terms": lambda y, t: F.cross_entropy(
        y, t, WEIGHTS.to(y.dtype), reduction="none"
    ).mean(),
    "nll": lambda y, t: F.nll_loss(y.log_softmax(1), t, WEIGHTS.to(y.dtype)),
    "positives": lambda y, t: F.binary_cross_entropy_with_logits(y, t, pos_weight=WEIGHTS),
}


@pytest.mark.parametrize("name", WEIGHTED)
@pytest.mark.parametrize("batch", [3, 37])
def test_weighted_losses_are_those_of_torch(name, batch):
    torch.manual_seed(0)
    targets = torch.rand(batch, 4) if name == "positives" else torch.arange(batch) % 4
    assert_as_accurate_as_torch(nn.Linear(5, 4), WEIGHTED[name], torch.randn(batch, 5), targets)


WITH_CONSTANTS = {
    "standardised": lambda x, c: (x - c[:, None]) / (c.view(1, -1, 1) ** 2 + 1e-5),
    "first operand": lambda x, c: c[0] - c.unsqueeze(1) * x,
    "in place": lambda x, c: x.mul_(c[:2]).add_(c[1:], alpha=2),
    "made in forward": lambda x, _: x * torch.tensor([2.0, -1.0]) + torch.arange(2),
    "read in Python": lambda x, c: x * c[0].item() if c.sum() > 0 else x,
}


@pytest.mark.parametrize("name", WITH_CONSTANTS)
def test_arithmetic_with_constants_is_that_of_torch(name):
    class WithBuffer(nn.Linear):
        def forward(self, x):
            function = WITH_CONSTANTS[name]
            return function(super().forward(function(x, self.constant)), self.constant)

    torch.manual_seed(0)
    module = WithBuffer(2, 2)
    module.register_buffer("constant", torch.tensor([1.5, -0.5, 2.0]))
    assert_as_accurate_as_torch(module, F.mse_loss, torch.randn(37, 3, 2), torch.randn(37, 3, 2))


def test_an_operation_in_place_also_changes_the_views_of_its_tensor():
    class Aliased(nn.Module):
        def __init__(self):
            super().__init__()
            self.linear = nn.Linear(6, 6)

        def forward(self, x):
            x *= 2  # C++ must not change its input, which other models use as well
            hidden = self.linear(x)
            view = hidden.view(-1, 2, 3)
            hidden += x
            F.relu(hidden, inplace=True)
            return view.flatten(1)

    torch.manual_seed(0)
    assert_as_accurate_as_torch(Aliased(), F.mse_loss, torch.randn(20, 6), torch.randn(20, 6))


def test_dropout_has_the_masks_of_torch_for_more_numbers_than_the_generator_holds():
    torch.manual_seed(0)
    module = nn.Sequential(nn.Dropout(0.2), nn.Linear(700, 333), nn.Dropout(0.6), nn.Linear(333, 2))
    assert_as_accurate_as_torch(module, F.mse_loss, torch.randn(37, 700), torch.randn(37, 2))
