"""Models equal a plain torch.nn model, for many rows at once and for each row separately.

If the arithmetic is exact (small whole numbers) or identical (the same shapes), results are
compared bit by bit.
"""

import math
from itertools import pairwise

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import ValidationError
from torch import nn
from torch.nn import functional as F

from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import MODELS
from teleport_bench.models import layers

MNIST = (1, 28, 28)
MODULES = ("gn_lenet", "gpt", "pretrained")
"""The models that are torch modules, and no chains of built-in layers."""
REGISTERED = [name for name in MODELS.names() if name not in MODULES]


def plain_lenet():
    return nn.Sequential(
        *(nn.Conv2d(1, 6, 5), nn.ReLU(), nn.MaxPool2d(2), nn.GroupNorm(2, 6)),
        *(nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2), nn.GroupNorm(4, 16)),
        *(nn.Flatten(), nn.Linear(256, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU()),
        nn.Linear(84, 10),
    )


def plain_small_cnn():
    return nn.Sequential(
        *(nn.Conv2d(3, 16, 3), nn.ReLU(), nn.MaxPool2d(2), nn.GroupNorm(2, 16)),
        *(nn.Flatten(), nn.Linear(144, 16), nn.ReLU(), nn.Linear(16, 10)),
    )


def plain_mlp(*widths):
    pairs = [(nn.ReLU(), nn.Linear(a, b)) for a, b in pairwise((784, *widths, 10))]
    return nn.Sequential(nn.Flatten(), *[layer for pair in pairs for layer in pair][1:])


CIFAR = (3, 32, 32)


def plain_vgg11(width=64, n_classes=10):
    """Configuration A of Simonyan and Zisserman, copied from their table."""
    modules, channels = [], 3
    for filters in (1, "M", 2, "M", 4, 4, "M", 8, 8, "M", 8, 8, "M"):
        if filters == "M":
            modules.append(nn.MaxPool2d(2, 2))
            continue
        conv = nn.Conv2d(channels, filters * width, 3, padding=1)
        modules += [conv, nn.GroupNorm(8, filters * width), nn.ReLU()]
        channels = filters * width
    return nn.Sequential(*modules, nn.Flatten(), nn.Linear(channels, n_classes))


class BasicBlock(nn.Module):
    def __init__(self, channels, filters):
        super().__init__()
        self.channels, self.filters = channels, filters
        stride = filters // channels
        self.conv1 = nn.Conv2d(channels, filters, 3, stride=stride, padding=1)
        self.norm1 = nn.GroupNorm(8, filters)
        self.conv2 = nn.Conv2d(filters, filters, 3, padding=1)
        self.norm2 = nn.GroupNorm(8, filters)

    def forward(self, x):
        y = self.norm2(self.conv2(F.relu(self.norm1(self.conv1(x)))))
        if self.filters > self.channels:
            zeros = torch.zeros(len(y), (self.filters - self.channels) // 2, *y.shape[2:])
            x = torch.cat([zeros.to(x), F.max_pool2d(x, 1, stride=2), zeros.to(x)], dim=1)
        return F.relu(x + y)


def plain_resnet20(channels=3, n_classes=10):
    blocks = [BasicBlock(a, b) for a, b in pairwise((16, 16, 16, 16, 32, 32, 32, 64, 64, 64))]
    stem = nn.Conv2d(channels, 16, 3, padding=1), nn.GroupNorm(8, 16), nn.ReLU()
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, n_classes)
    return nn.Sequential(*stem, *blocks, *head)


PLAIN = {
    "logistic": ({"name": "logistic"}, MNIST, plain_mlp),
    "mlp": ({"name": "mlp"}, MNIST, lambda: plain_mlp(64)),
    "lenet": ({"name": "lenet"}, MNIST, plain_lenet),
    "small_cnn": ({"name": "small_cnn"}, (3, 8, 8), plain_small_cnn),
    "vgg11": ({"name": "vgg11", "width": 8}, CIFAR, lambda: plain_vgg11(8)),
    "resnet20": ({"name": "resnet20"}, CIFAR, plain_resnet20),
    "resnet20 in grey": ({"name": "resnet20"}, MNIST, lambda: plain_resnet20(1)),
}


def build(name, input_shape=MNIST, n_classes=10, **options):
    return MODELS.build(MODELS.resolve({"name": name, **options}), input_shape, n_classes)


def random(*shape, seed=0):
    return torch.from_numpy(np.random.default_rng(seed).standard_normal(shape))


def whole_numbers(*shape, seed=0):
    """Draw small integers, whose sums of products are exact in float32 in any order."""
    drawn = np.random.default_rng(seed).integers(-3, 4, shape)
    return torch.from_numpy(drawn.astype(np.float32))


def parameters(network, rows, seed=0):
    """Draw (rows, P) of float64, near the initial values but different in each row, norm layers
    included."""
    start = torch.from_numpy(network.init(np.random.default_rng(seed)))
    return start + 0.1 * random(rows, network.n_params, seed=seed)


def fill(plain, row):
    """Copy a flat row into a torch.nn model, whose Linear keeps its weights transposed."""
    at = 0
    with torch.no_grad():
        for p in plain.parameters():
            part = row[at : at + p.numel()]
            p.copy_(part.view(p.shape[::-1]).T if p.ndim == 2 else part.view(p.shape))
            at += p.numel()
    assert at == len(row)
    return plain


NARROW = {"vgg11": {"width": 8}}


@pytest.fixture(params=REGISTERED)
def network(request):
    """A registered model, on images that are large enough for all of them."""
    return build(request.param, (3, 32, 32), 7, **NARROW.get(request.param, {}))


# What every model promises


def test_the_views_of_a_parameter_tensor_cover_each_row_exactly_once(network):
    x = torch.arange(3 * network.n_params, dtype=torch.float64).view(3, -1)
    views = network.views(x)
    assert torch.equal(torch.cat([v.flatten(1) for v in views], dim=1), x)
    for view in views:
        view.fill_(-1)
    assert (x == -1).all()  # views, not copies


@pytest.mark.parametrize("name", ["lenet", "vgg11", "resnet20"])
def test_rows_as_groups_of_one_call_equal_separate_calls(name, monkeypatch):
    """This is how GPUs compute layers: with the images of all rows side by side."""
    network = build(name, (3, 32, 32), **NARROW.get(name, {}))
    params, inputs = network.views(parameters(network, 3)), random(3, 4, 3, 32, 32)
    alone = network.logits(params, inputs)
    monkeypatch.setattr(layers, "GROUPED", ("cpu",))
    torch.testing.assert_close(network.logits(params, inputs), alone)
    with torch.autocast("cpu", torch.bfloat16):
        rounded = network.logits([p.float() for p in params], inputs.float())
    assert (rounded - alone).norm() < 0.05 * alone.norm()


@pytest.mark.parametrize(
    ("name", "shape", "rows"),
    [("small_cnn", (1, 7, 7), 35), ("lenet", (3, 32, 32), 17), ("lenet", (1, 17, 20), 2)],
)
def test_narrow_models_share_convolutions_on_the_cpu_with_the_gradients_of_each(name, shape, rows):
    network = build(name, shape)
    x, inputs = parameters(network, rows), random(rows, 3, *shape)
    labels = torch.arange(3 * rows).view(rows, 3) % 10
    cpu = torch.device("cpu")
    assert network.groups_on_cpu(rows, cpu, torch.float32) == torch.backends.mkldnn.is_available()
    assert not network.groups_on_cpu(rows, cpu, torch.float64)
    for batch in ((inputs, labels), (inputs[0], labels[0])):
        expected = network.gradients(x, *batch)
        found = network.gradients(x.float(), batch[0].float(), batch[1])
        assert ((found - expected).norm(dim=1) < 1e-4 * expected.norm(dim=1)).all()


@pytest.mark.parametrize("name", ["mlp", "vgg11", "resnet20"])
def test_other_models_share_no_convolutions_on_the_cpu(name):
    network = build(name, (3, 32, 32), **NARROW.get(name, {}))
    assert not network.groups_on_cpu(8, torch.device("cpu"), torch.float32)


def test_initial_parameters_are_reproducible_and_differ_between_seeds(network):
    first, same, other = (network.init(np.random.default_rng(seed)) for seed in (0, 0, 1))
    assert first.shape == (network.n_params,)
    assert first.dtype == np.float32
    assert (first == same).all()
    assert (first != other).any()


def test_initial_parameters_fill_the_default_bounds_of_pytorch(network):
    views = iter(network.views(torch.from_numpy(network.init(np.random.default_rng(0)))[None]))
    for layer in leaves(network.layers):
        values = [next(views)[0] for _ in layer.shapes]
        if isinstance(layer, layers.GroupNorm):
            scale, shift = values
            assert (scale == 1).all()
            assert (shift == 0).all()
            continue
        for v in values:
            # torch.nn.Linear and Conv2d: U(-1/sqrt(fan_in), 1/sqrt(fan_in)), weight and bias
            fan_in = layer.inputs if isinstance(layer, layers.Linear) else values[0][0].numel()
            bound, m = 1 / math.sqrt(fan_in), v.numel()
            assert v.abs().max() <= np.float32(bound)
            # all m below (1 - 25/m) of the bound: probability under exp(-25)
            assert v.abs().max() >= bound * (1 - 25 / m)
            # Hoeffding: a larger mean has a probability under 2 exp(-25)
            assert abs(v.double().mean()) <= bound * math.sqrt(2 * 25 / m)


def leaves(chain):
    for layer in chain:
        yield from leaves(layer.body) if isinstance(layer, layers.Residual) else [layer]


# Parameter counts


@pytest.mark.parametrize(
    ("name", "shape", "count"),
    [
        *(("vgg11", CIFAR, 9_231_114), ("resnet20", CIFAR, 270_410), ("lenet", MNIST, 44_470)),
        *(("logistic", MNIST, 7_850), ("mlp", MNIST, 784 * 64 + 64 + 64 * 10 + 10)),
    ],
)
def test_models_have_the_expected_number_of_parameters(name, shape, count):
    assert build(name, shape).n_params == count


def test_gn_lenet_has_its_published_size_and_fits_every_image_that_it_accepts():
    assert sum(p.numel() for p in build("gn_lenet", CIFAR).parameters()) == 85_354
    for shape in (CIFAR, MNIST, (2, 15, 22), (1, 23, 16)):
        assert build("gn_lenet", shape, 7)(torch.zeros(2, *shape)).shape == (2, 7)
    with pytest.raises(UserError, match="15x15, got 14x32"):
        build("gn_lenet", (3, 14, 32))


@pytest.mark.parametrize(
    ("name", "least", "advice"), [("lenet", 16, ""), ("vgg11", 32, ": use resnet20")]
)
@settings(deadline=None, max_examples=15)
@given(data=st.data())
def test_images_that_are_too_small_are_refused(name, least, advice, data):
    sides = st.integers(least - 2, 2 * least)
    shape = data.draw(st.tuples(st.integers(1, 3), sides, sides))
    if min(shape[1:]) < least:
        with pytest.raises(UserError, match=f"{least}x{least}, got {shape[1]}x{shape[2]}{advice}"):
            build(name, shape)
        return
    network = build(name, shape, **NARROW.get(name, {}))
    x = parameters(network, 2).float()
    assert network.logits(network.views(x), random(2, 1, *shape).float()).shape == (2, 1, 10)


@pytest.mark.parametrize("width", [0, 4, 12, 64.5])
def test_the_width_of_vgg11_is_in_whole_groups(width):
    with pytest.raises(ValidationError, match="width"):
        build("vgg11", CIFAR, width=width)


def products(plain, shape):
    """Count the multiplications by weights where torch makes them: one for each output and
    input."""
    counts = []

    def count(module, _, y):
        counts.append(y[0].numel() * module.weight[0].numel())

    for module in plain.modules():
        if isinstance(module, nn.Conv2d | nn.Linear):
            module.register_forward_hook(count)
    plain(torch.zeros(1, *shape))
    return counts


@pytest.mark.parametrize("name", sorted(PLAIN))
def test_operations_count_three_passes_but_two_in_the_first_layer(name):
    choice, shape, plain = PLAIN[name]
    first, *others = products(plain(), shape)
    assert build(**choice, input_shape=shape).operations(shape) == 4 * first + 6 * sum(others)


# Against torch.nn


@pytest.mark.parametrize("name", sorted(PLAIN))
def test_logits_and_gradients_equal_those_of_torch_nn(name):
    """For each row, with its own parameters and images."""
    choice, shape, plain = PLAIN[name]
    network, rows, batch = build(**choice, input_shape=shape), 2, 3
    x = parameters(network, rows).requires_grad_()
    inputs = random(rows, batch, *shape, seed=1)
    labels = torch.from_numpy(np.random.default_rng(2).integers(10, size=(rows, batch)))
    logits = network.logits(network.views(x), inputs)
    F.cross_entropy(logits.flatten(0, 1), labels.flatten(), reduction="sum").backward()
    for a in range(rows):
        other = fill(plain().double(), x[a].detach())
        expected = other(inputs[a])
        F.cross_entropy(expected, labels[a], reduction="sum").backward()
        gradient = torch.cat(
            [(p.grad.T if p.ndim == 2 else p.grad).flatten() for p in other.parameters()]
        )
        # float64 loses 1e-13 here; a layer that is wrong anywhere moves the first digits
        for found, wanted in ((logits[a], expected), (x.grad[a], gradient)):
            assert (found - wanted).norm() <= 1e-10 * wanted.norm()


@settings(deadline=None, max_examples=25)
@given(
    hidden=st.lists(st.integers(1, 20), max_size=2),
    rows=st.integers(1, 4),
    batch=st.integers(1, 6),
    seed=st.integers(0, 2**32),
)
def test_fully_connected_models_are_exact_in_whole_numbers(hidden, rows, batch, seed):
    """So single rows, rows among others, and permuted batches have the same bits."""
    network = build("mlp", (2, 3, 4), 5, hidden=hidden)
    x = whole_numbers(rows, network.n_params, seed=seed)
    inputs = whole_numbers(rows, batch, 2, 3, 4, seed=seed + 1)
    logits = network.logits(network.views(x), inputs)

    widths = [24, *hidden, 5]
    for a in range(rows):
        y, at = inputs[a].flatten(1).long().numpy(), 0
        flat = x[a].long().numpy()
        for layer, (m, n) in enumerate(pairwise(widths)):
            y = np.maximum(y, 0) if layer else y
            y = y @ flat[at : at + m * n].reshape(m, n) + flat[at + m * n : at + m * n + n]
            at += m * n + n
        assert logits[a].long().tolist() == y.tolist()
        assert torch.equal(logits[a], logits[a].round())
        alone = network.logits(network.views(x[a : a + 1]), inputs[a : a + 1])[0]
        assert torch.equal(logits[a], alone)
    assert torch.equal(network.logits(network.views(x), inputs.flip(1)), logits.flip(1))


# Layers, each against torch.nn


def apply(layer, x, seed=0, draw=whole_numbers):
    """Apply a layer to x, (rows, batch, ...), with separate parameters for each row, and return
    both."""
    params = [draw(len(x), *s, seed=seed + i).double() for i, s in enumerate(layer.shapes)]
    return layer(x, *params), params


sizes = st.integers(1, 4)


@settings(deadline=None)
@given(
    rows=sizes,
    batch=sizes,
    channels=sizes,
    filters=sizes,
    kernel=st.integers(1, 3),
    padding=st.integers(0, 2),
    stride=st.integers(1, 3),
    height=st.integers(3, 7),
    width=st.integers(3, 7),
    seed=st.integers(0, 2**32),
)
def test_conv2d_equals_torch_s_for_every_row_in_whole_numbers(
    rows, batch, channels, filters, kernel, padding, stride, height, width, seed
):
    x = whole_numbers(rows, batch, channels, height, width, seed=seed).double()
    layer = layers.Conv2d(channels, filters, kernel, padding, stride)
    y, (weight, bias) = apply(layer, x, seed + 1)
    assert y.shape[2:] == layer.output((channels, height, width))
    assert torch.equal(layer.grouped(x, weight, bias), y)
    assert torch.equal(layer.row_by_row(x, weight, bias), y)
    for a in range(rows):
        expected = F.conv2d(x[a], weight[a], bias[a], padding=padding, stride=stride)
        assert torch.equal(y[a], expected)


@settings(deadline=None)
@given(
    rows=sizes,
    batch=sizes,
    channels=sizes,
    more=st.integers(0, 3),
    stride=st.integers(1, 3),
    height=st.integers(3, 7),
    width=st.integers(3, 7),
    seed=st.integers(0, 2**32),
)
def test_a_residual_adds_its_input_at_every_stride_and_zero_to_new_channels(
    rows, batch, channels, more, stride, height, width, seed
):
    x = whole_numbers(rows, batch, channels, height, width, seed=seed).double()
    body = layers.Conv2d(channels, channels + more, 3, 1, stride)
    residual = layers.Residual([body], stride)
    y, params = apply(residual, x, seed + 1)
    assert y.shape[2:] == residual.output((channels, height, width))
    added = y - body(x, *params)
    for r in range(added.shape[3]):
        for c in range(added.shape[4]):
            expected = torch.zeros(rows, batch, channels + more)
            first = more // 2
            expected[..., first : first + channels] = x[..., r * stride, c * stride]
            assert torch.equal(added[..., r, c], expected.double())


@settings(deadline=None, max_examples=20)
@given(rows=sizes, batch=sizes, channels=sizes, side=st.sampled_from([1, 2, 4, 8]))
def test_the_mean_of_a_channel_is_exact_in_whole_numbers(rows, batch, channels, side):
    x = whole_numbers(rows, batch, channels, side, side)
    y = layers.GlobalAvgPool2d()(x)
    assert y.shape == (rows, batch, channels)
    assert (y.numpy() == x.numpy().sum((3, 4)) / side**2).all()


@settings(deadline=None)
@given(
    rows=sizes,
    batch=sizes,
    channels=sizes,
    size=st.integers(1, 3),
    height=st.integers(3, 7),
    width=st.integers(3, 7),
)
def test_max_pool_equals_torch_s_for_every_row(rows, batch, channels, size, height, width):
    x = random(rows, batch, channels, height, width)
    y, _ = apply(layers.MaxPool2d(size), x)
    for a in range(rows):
        assert torch.equal(y[a], nn.MaxPool2d(size)(x[a]))


@settings(deadline=None)
@given(
    rows=sizes,
    batch=sizes,
    groups=sizes,
    per_group=sizes,
    side=st.integers(2, 6),
    offset=st.floats(-10, 10),
    seed=st.integers(0, 2**32),
)
def test_group_norm_equals_torch_s_for_every_row(
    rows, batch, groups, per_group, side, offset, seed
):
    channels = groups * per_group
    x = random(rows, batch, channels, side, side, seed=seed) + offset
    y, (scale, shift) = apply(layers.GroupNorm(groups, channels), x, seed + 1, random)
    for a in range(rows):
        norm = nn.GroupNorm(groups, channels).double()
        fill(norm, torch.cat([scale[a], shift[a]]))
        torch.testing.assert_close(y[a], norm(x[a]))
