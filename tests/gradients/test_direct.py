"""The direct loop computes what the plain one does, and large modules take it."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from ways import planned

import teleport_bench as tb
from teleport_bench.engine.fleet import Fleet
from teleport_bench.gradients import batching, direct, vmapped
from teleport_bench.gradients.choose import reference_of
from teleport_bench.gradients.direct import Direct
from teleport_bench.gradients.loop import Loop
from teleport_bench.native import masks
from teleport_bench.native.tape import SpareMemory

ROWS, BATCH = 3, 4


class Calling(nn.Module):
    """Calls function(layers, x)."""

    def __init__(self, function, *layers):
        super().__init__()
        self.function, self.layers = function, nn.ModuleList(layers)

    def forward(self, x):
        return self.function(self.layers, x)


def loss(outputs, _):
    flat = outputs.view(-1)
    return (flat.sin() * torch.arange(len(flat)).cos()).mean()


@pytest.fixture(autouse=True)
def _all_are_large(monkeypatch):
    monkeypatch.setattr(vmapped, "MANY_ACTIVATIONS", 0)
    monkeypatch.setattr(direct, "LARGE_WEIGHT", 0)


def way_of(make, *shape, tokens=0):
    """Return the chosen way, after comparing it with the plain loop on other values."""
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(ROWS, BATCH, *shape, generator=generator)
    if tokens:
        inputs = torch.randint(tokens, inputs.shape, generator=generator)
    way = planned(make, loss, inputs[:2], inputs[:2]).way
    x = torch.randn(ROWS, way.model.network.n_params, generator=generator) / 3
    results = []
    for each in (way, Loop(way.model)):
        models = x.clone()
        out = torch.full_like(x, torch.nan)
        assert each.gradients(models, inputs, inputs, range(ROWS), 1, out) is out
        results.append([out, each.values(loss, models, inputs[0], inputs[0]), models])
    torch.testing.assert_close(*results, rtol=1e-4, atol=1e-5)
    return way


def tied():
    table, scores = nn.Embedding(7, 4, padding_idx=0), nn.Linear(4, 7, bias=False)
    scores.weight = table.weight
    return nn.Sequential(table, nn.Linear(4, 4), nn.ReLU(inplace=True), scores)


def renormed(layers, x):
    if layers.training:
        layers[0].weight.data = layers[0].weight.data.clamp(-0.2, 0.2)
    return layers[0](x)


MATRICES = {
    "twice": lambda: Calling(lambda f, x: f[0](f[0](x).tanh()), nn.Linear(5, 5), nn.Linear(2, 2)),
    "also outside": lambda: Calling(lambda f, x: f[0](x) * f[0].weight.sum(), nn.Linear(5, 3)),
    "one sample": lambda: Calling(lambda f, x: f[0](x[0, 0]), nn.Linear(5, 3)),
    "without gradient": lambda: Calling(
        lambda f, x: f[0](x).detach() + f[1](x), nn.Linear(5, 3), nn.Linear(5, 3)
    ),
    "constraint": lambda: Calling(renormed, nn.Linear(5, 3)),
}


@pytest.mark.parametrize("name", MATRICES)
def test_linear_layers_write_their_own_gradients(name):
    assert isinstance(way_of(MATRICES[name], 2, 5), Direct)


@pytest.mark.parametrize(
    "make",
    [
        tied,
        lambda: nn.Embedding(7, 3, max_norm=0.3),
        lambda: nn.Embedding(7, 3, scale_grad_by_freq=True),
    ],
)
def test_embeddings_only_write_the_rows_that_they_use(make):
    assert isinstance(way_of(make, 5, tokens=7), Direct)


IMAGES = {
    "norms": lambda: [nn.BatchNorm2d(4), nn.Conv2d(4, 4, 1), nn.GroupNorm(2, 4), nn.MaxPool2d(2)],
    "dropout": lambda: [nn.Dropout(0.3), nn.Dropout2d(), nn.Dropout(0.2, inplace=True)],
    "view": lambda: [Calling(lambda _, x: x.view(len(x), -1))],
    "many weights": lambda: [nn.MaxPool2d(2), nn.Conv2d(4, 16, 2)],
}


@pytest.mark.parametrize("name", IMAGES)
@pytest.mark.parametrize("channels", [1, 2])
def test_images_have_their_channels_last(name, channels):
    way = way_of(lambda: nn.Sequential(nn.Conv2d(channels, 4, 3), *IMAGES[name]()), channels, 6, 7)
    assert way.describe(ROWS, 1) == "one node at a time in channels_last"


def test_a_norm_may_follow_a_frozen_convolution():
    def make():
        return nn.Sequential(nn.Conv2d(2, 4, 3).requires_grad_(False), nn.GroupNorm(2, 4))

    assert way_of(make, 2, 6, 7).forms


def test_a_module_that_needs_the_usual_layout_keeps_it():
    way = way_of(
        lambda: Calling(lambda f, x: F.alpha_dropout(f[0](x), 0.3, f.training), nn.Conv2d(2, 4, 3)),
        2,
        6,
        7,
    )
    assert isinstance(way, Direct)
    assert not way.forms


LATER = torch.ones(5, 5).triu(1).bool()
"""The mask that hides later positions."""

ENCODER_CALLS = {
    "plain": lambda f, x: f[0](x),
    "causal": lambda f, x: f[0](x, LATER, is_causal=True),
    "padding": lambda f, x: f[0](x, None, (x[..., 0] > 0) & (torch.arange(5) > 0)),
    "with noise": lambda f, x: f[0](f[0](x) + f.training * torch.rand(3).sum()),
}


@pytest.mark.parametrize("name", ENCODER_CALLS)
def test_transformers_draw_their_masks_in_cpp(name, monkeypatch):
    def make():
        return Calling(ENCODER_CALLS[name], nn.TransformerEncoderLayer(6, 2, 8, batch_first=True))

    monkeypatch.setattr(masks, "FEW_ENTRIES", 0)
    assert way_of(make, 5, 6).in_training == batching.FAST_DROPOUT


def test_a_transformer_that_recomputes_its_layers_keeps_the_direct_loop(monkeypatch):
    def make():
        layer = nn.TransformerEncoderLayer(6, 2, 8, batch_first=True)
        return Calling(lambda f, x: checkpoint(f[0], x, use_reentrant=False), layer)

    monkeypatch.setattr(direct, "LARGE_WEIGHT", 2**17)
    assert isinstance(way_of(make, 5, 6), Direct)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"is_causal": True},
        {"scale": 0.7},
        {"attn_mask": LATER},  # the last query sees nothing
        {"attn_mask": torch.arange(5.0).expand(5, 5)},
    ],
)
def test_attention_with_dropout_keeps_the_bits_of_torch(options, monkeypatch):
    monkeypatch.setattr(masks, "FEW_ENTRIES", 0)
    results = []
    for attention in (batching._attention_with_dropout, F.scaled_dot_product_attention):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            x = torch.randn(3, 2, 4, 5, 6, requires_grad=True)
            y = attention(*x, dropout_p=0.2, **options)
            results.append([y, *torch.autograd.grad(y.sin().sum(), x)])
    torch.testing.assert_close(*results, rtol=0, atol=0)


def test_a_module_that_keeps_a_view_of_its_parameter_takes_the_plain_loop():
    class Watching(nn.Linear):
        def __init__(self):
            super().__init__(5, 3)
            self.seen = []

        def forward(self, x):
            self.seen = self.seen or [self.bias.detach()]
            return super().forward(x) * self.seen[0]

    assert type(way_of(Watching, 5)) is Loop


def test_a_relu_that_rounding_switches_is_no_difference_but_a_wrong_slope_is():
    class AtTheKink(nn.Linear):
        offset = 1e-7
        slope = 1.0

        def forward(self, x):
            y = super().forward(x)
            if not hasattr(self, "level"):  # the twin and the trained module get the same
                return y
            return self.slope * y + (y - self.level + self.offset).relu()

    inputs = torch.ones(2, 1, 3)
    way = planned(lambda: AtTheKink(3, 1), lambda y, _: y.sum(), inputs, inputs).way
    weight, bias = reference_of(way.model)._trial.x[0].split([3, 1])
    AtTheKink.level = F.linear(inputs[0], weight[None], bias)
    reference = reference_of(way.model)
    AtTheKink.offset = -1e-7
    assert reference.difference(way.results, rounds_alike=True) == "the gradient of weight"
    assert reference.difference(way.results) is None
    AtTheKink.slope = 9.0
    assert reference.difference(way.results) == "the gradient of weight"


def test_rounds_reuse_the_memory_of_gradients_and_models(monkeypatch):
    data = torch.linspace(-1, 1, 64).view(16, 4), torch.arange(16) % 2
    problem = tb.from_module(lambda: nn.Linear(4, 2), data, data, batch_size=2, metrics="loss")
    spec = tb.RunSpec(algorithm="gradient_tracking", nodes=4, problem=problem, lr=0.1, rounds=20)
    fresh = Fleet([spec])
    fresh.advance()
    monkeypatch.setattr(SpareMemory, "LARGE", 0)
    reusing = Fleet([spec])
    reusing.advance()
    assert torch.equal(reusing.final, fresh.final)
    assert 1 <= len(reusing.problem.backend._spare._buffers) <= 3
    assert 1 <= len(reusing.context.spare._buffers) <= 5


@pytest.mark.parametrize(("width", "way"), [(100, "traced vmap"), (600, "one node at a time")])
def test_vmap_is_only_for_few_parameters(width, way, monkeypatch):
    monkeypatch.undo()
    inputs = torch.ones(2, BATCH, 600)
    assert planned(lambda: nn.Linear(600, width), loss, inputs, inputs).describe(8).startswith(way)


@pytest.mark.parametrize("channels", [1, 3, 4, 15])
def test_a_strided_shortcut_on_few_channels_leaves_the_layout_in_which_torch_crashes(channels):
    generator = torch.Generator().manual_seed(0)
    x, weight = (
        torch.randn(shape, generator=generator).to(memory_format=torch.channels_last)
        for shape in ((6, channels, 8, 8), (8, channels, 1, 1))
    )
    exact = [each.double().contiguous().requires_grad_() for each in (x, weight)]
    expected = torch.autograd.grad(F.conv2d(*exact, stride=2).square().sum(), exact)
    y = batching.CHANNELS_LAST[F.conv2d](x.requires_grad_(), weight.requires_grad_(), None, (2, 2))
    assert y.is_contiguous()
    for own, other in zip(
        torch.autograd.grad(y.square().sum(), (x, weight)), expected, strict=True
    ):
        assert (own - other).norm() < 1e-5 * other.norm()
