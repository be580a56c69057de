"""Modules compute the same for all rows at once as torch does for each of them."""

import functools

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils._pytree import tree_leaves
from ways import planned

from teleport_bench.gradients import batching, vmapped
from teleport_bench.gradients.loop import Loop
from teleport_bench.gradients.module import ModuleRows
from teleport_bench.models.copying import copy_of

ROWS, BATCH = 5, 3


class Calling(nn.Module):
    """Calls function(layer, x)."""

    def __init__(self, layer, function):
        super().__init__()
        self.layer, self.function = layer, function

    def forward(self, x):
        return self.function(self.layer, x)


def loss(outputs, _):
    """Weigh each output by its place, so that their order matters."""
    flat = torch.cat([t.flatten() for t in tree_leaves(outputs)])
    return (flat.sin() * torch.arange(len(flat)).cos()).mean()


def compared(make, *shape, offset=0.0):
    """Check gradients and values against separate calls, and return the replaced functions."""
    rows, rng = ModuleRows(make), np.random.default_rng(0)
    inputs = torch.from_numpy(rng.standard_normal((ROWS, BATCH, *shape), np.float32)) + offset
    x = torch.from_numpy(np.stack([rows.init(rng) for _ in range(ROWS)]))
    x += torch.from_numpy(rng.standard_normal(x.shape, np.float32)) / 10  # norms begin equal
    way = planned(make, loss, inputs[:2], inputs[:2]).way
    assert way.together(ROWS, BATCH)
    found = []
    for each in (way, Loop(way.model)):
        training = each.losses_and_gradients(loss, x, inputs, inputs, range(ROWS))[1]
        shared, single = (inputs[0], inputs[0]), (inputs[0, :1], inputs[0, :1])
        evaluation = each.losses_and_gradients(loss, x, *shared)[1]
        found.append([training, evaluation, each.values(loss, x, *single)])
        assert copy_of(way.model.network.module).state_dict()
    torch.testing.assert_close(*found, rtol=1e-4, atol=2e-6 * (1 + offset))
    return way.forms


RECURRENT = {
    "gru": nn.GRU,
    "lstm": nn.LSTM,
    "projected": functools.partial(nn.LSTM, proj_size=2),
    "tanh": nn.RNN,
    "relu": functools.partial(nn.RNN, nonlinearity="relu"),
}


@pytest.mark.filterwarnings("ignore:LSTM with projections")
@pytest.mark.parametrize("kind", RECURRENT)
@pytest.mark.parametrize(
    "options",
    [
        {"bias": False},
        {"num_layers": 2, "dropout": 0.4, "batch_first": True},
        {"num_layers": 2, "bidirectional": True, "batch_first": True},
    ],
)
def test_recurrent_layers_equal_torch_s(kind, options):
    def twice(layer, x):
        return layer(x, layer(x)[1])

    assert compared(lambda: Calling(RECURRENT[kind](6, 4, **options), twice), 2, 6)


def test_a_recurrent_layer_may_be_frozen_or_followed_by_dropout():
    def make():
        frozen = Calling(nn.GRU(6, 4).requires_grad_(False), lambda f, x: f(x)[0])
        last = Calling(nn.GRU(4, 4, batch_first=True), lambda f, x: f(x))
        return nn.Sequential(frozen, Calling(last, lambda f, x: [F.dropout(t) for t in f(x)]))

    assert compared(make, 2, 6)


@pytest.mark.parametrize(
    "options",
    [{}, {"is_causal": True}, {"scale": 2.0}, {"dropout_p": 0.3}, {"attn_mask": "below"}],
)
@pytest.mark.parametrize("keys", [5, batching.FEW_KEYS])
def test_attention_equals_torch_s(options, keys):
    if "attn_mask" in options:
        options = {"attn_mask": torch.ones(3, keys).tril(-1).bool()}

    def attend(layer, x):
        query, key, value = layer(x).chunk(3, -1)
        return F.scaled_dot_product_attention(query[:, :, :3], key, value, **options)

    assert compared(lambda: Calling(nn.Linear(4, 12), attend), 2, keys, 4)


LATER = torch.ones(5, 5).triu(1).bool()
"""The mask that hides later positions."""


def padding(x):
    """Hide some positions of each sequence, but never the first."""
    return (x[..., 0] > 0) & (torch.arange(5) > 0)


ENCODER_CALLS = {
    "plain": lambda layer, x: layer(x),
    "causal": lambda layer, x: layer(x, LATER, is_causal=True),
    "mask": lambda layer, x: layer(x, LATER.T),
    "padding": lambda layer, x: layer(x, src_key_padding_mask=padding(x)),
    "causal with padding": lambda layer, x: layer(x, LATER, padding(x), is_causal=True),
}


@pytest.mark.parametrize("name", ENCODER_CALLS)
@pytest.mark.parametrize("options", [{}, {"dropout": 0.0, "bias": False, "norm_first": True}])
def test_a_transformer_layer_equals_torch_s(name, options, monkeypatch):
    def make():
        layer = nn.TransformerEncoderLayer(6, 2, 8, batch_first=True, **options)
        return Calling(layer, ENCODER_CALLS[name])

    calls = []
    attention = batching._attention
    monkeypatch.setattr(
        batching, "_attention", lambda *a, **k: calls.append(a) or attention(*a, **k)
    )
    assert F.multi_head_attention_forward in compared(make, 5, 6)
    assert calls


def attend_to_itself(layer, x):
    return layer(x, x, x, need_weights=False)[0]


MULTI_HEAD = {
    "positions first": ({}, attend_to_itself),
    "one sequence": ({}, lambda layer, x: attend_to_itself(layer, x[0])),
    "learned key": ({"add_bias_kv": True}, attend_to_itself),
    "zero key": ({"add_zero_attn": True}, attend_to_itself),
    "weights": ({}, lambda layer, x: layer(x, x, x)),
    "other keys": ({}, lambda layer, x: layer(x, x.sin(), x.cos(), need_weights=False)[0]),
    "mask of each head": (
        {"batch_first": True},
        lambda layer, x: layer(x, x, x, None, False, LATER.expand(2 * len(x), 5, 5))[0],
    ),
}


@pytest.mark.parametrize("name", MULTI_HEAD)
def test_multi_head_attention_equals_torch_s(name):
    options, call = MULTI_HEAD[name]
    forms = compared(lambda: Calling(nn.MultiheadAttention(6, 2, 0.3, **options), call), 5, 6)
    assert F.multi_head_attention_forward in forms


IMAGES = {
    "usual": lambda: [nn.Conv2d(2, 4, 3, padding="same"), nn.GroupNorm(2, 4), nn.MaxPool2d(2)],
    "options": lambda: [
        nn.Conv2d(2, 6, (2, 3), 2, 2, 2, groups=2, bias=False, padding_mode="reflect"),
        nn.ReLU(inplace=True),
        nn.GroupNorm(3, 6, affine=False),
        nn.MaxPool2d(3, 2, 1, ceil_mode=True),
    ],
    "norm first": lambda: [nn.GroupNorm(1, 2), nn.Conv2d(2, 1, 3), nn.GroupNorm(1, 1)],
    "one place": lambda: [nn.Conv2d(2, 8, (6, 7)), nn.GroupNorm(1, 8)],
    "frozen": lambda: [
        *(nn.Conv2d(2, 4, 2).requires_grad_(False), nn.MaxPool2d(2), nn.Conv2d(4, 4, 1)),
        nn.GroupNorm(2, 4).requires_grad_(False),
    ],
    "view": lambda: [Calling(nn.Conv2d(2, 4, 3), lambda f, x: f(x).view(len(x), -1))],
    "one image": lambda: [Calling(nn.Conv2d(2, 4, 3), lambda f, x: F.max_pool2d(f(x[0]), 2))],
    "dropout of channels": lambda: [nn.Conv2d(2, 4, 3), nn.Dropout2d()],
    "dropout": lambda: [nn.Conv2d(2, 4, 3), nn.Dropout()],
}


@pytest.mark.parametrize("name", IMAGES)
def test_layers_on_images_equal_torch_s(name):
    assert compared(lambda: nn.Sequential(*IMAGES[name]()), 2, 6, 7)


def test_a_norm_is_accurate_far_from_zero():
    assert compared(lambda: nn.Sequential(*IMAGES["norm first"]()), 2, 6, 7, offset=300.0)


def test_functions_are_not_replaced_if_that_changes_the_gradients():
    def write_to_a_view(layer, x):
        y = layer(x)
        y.view(len(y), -1).mul_(2)
        return y

    assert not compared(lambda: Calling(nn.Conv2d(2, 4, 3), write_to_a_view), 2, 6, 7)


def test_a_module_whose_trial_is_too_large_for_vmap_is_always_computed_row_by_row(monkeypatch):
    """The last batch of an evaluation may be small enough, but nothing has checked `vmap`."""

    def make():
        return Calling(nn.Conv2d(2, 4, 3), lambda layer, x: layer(x) * layer.bias[0].item())

    monkeypatch.setattr(vmapped, "MANY_ACTIVATIONS", 200)
    inputs = torch.ones(2, BATCH, 2, 6, 7)
    way = planned(make, loss, inputs, inputs).way
    assert way.model.activations < vmapped.MANY_ACTIVATIONS <= BATCH * way.model.activations
    x, last = torch.ones(ROWS, way.model.network.n_params), inputs[0, :1]
    torch.testing.assert_close(
        way.values(loss, x, last, last), loss(torch.full((4, 4, 5), 19.0), None).expand(ROWS)
    )


@pytest.mark.parametrize("limit", [1, 100])
def test_rows_keep_their_samples_and_seeds_in_several_passes(limit, monkeypatch):
    monkeypatch.setattr(vmapped, "PASS", limit)
    compared(lambda: nn.Sequential(nn.Linear(6, 5), nn.Dropout(), nn.Linear(5, 2)), 6)
