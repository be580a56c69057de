"""ResNet-20 with BatchNorm or EvoNorm."""

from __future__ import annotations

import numpy as np
import pytest
import torch

import teleport_bench as tb
from teleport_bench.core.registry import MODELS
from teleport_bench.models.resnet import EvoNorm


def build(norm):
    return MODELS.build(MODELS.resolve({"name": "resnet20", "norm": norm}), (3, 32, 32), 10)


@pytest.mark.parametrize(("norm", "n_evonorms"), [("batch", 0), ("evonorm", 10)])
def test_the_networks_have_the_size_of_those_of_lin_et_al(norm, n_evonorms):
    """The numbers were counted in github.com/epfml/quasi-global-momentum."""
    network = build(norm)
    assert sum(parameter.numel() for parameter in network.parameters()) == 272_474
    assert len(list(network.parameters())) == 65
    assert sum(isinstance(layer, EvoNorm) for layer in network.modules()) == n_evonorms
    assert network.features(torch.zeros(2, 3, 32, 32)).shape == (2, 64, 8, 8)


@pytest.mark.parametrize(("channels", "group_size"), [(16, 1), (64, 2)])
def test_evonorm_follows_its_formula(channels, group_size):
    rng = np.random.default_rng(0)
    x = rng.standard_normal((2, channels, 3, 3))
    weight, bias = rng.standard_normal((2, channels, 1, 1))
    expected = np.empty_like(x)
    for image, channel in np.ndindex(2, channels):
        first = channel - channel % group_size
        deviation = np.sqrt(x[image, first : first + group_size].var(ddof=1) + 1e-5)
        values = x[image, channel]
        swish = values / (1 + np.exp(-values))
        expected[image, channel] = swish / deviation * weight[channel] + bias[channel]
    layer = EvoNorm(channels).double()
    layer.load_state_dict({"weight": torch.from_numpy(weight), "bias": torch.from_numpy(bias)})
    np.testing.assert_allclose(layer(torch.from_numpy(x)).detach(), expected, atol=1e-12)


def test_stored_runs_with_groupnorm_keep_their_ids():
    assert MODELS.resolve({"name": "resnet20", "norm": "group"}) == {"name": "resnet20"}


@pytest.mark.parametrize("norm", ["batch", "evonorm"])
def test_the_networks_learn(norm):
    model = {"name": "resnet20", "norm": norm}
    problem = {"name": "classification", "model": model, "data": "digits", "eval_samples": 100}
    spec = tb.RunSpec(
        algorithm="dsgd", nodes=2, problem=problem, lr=0.1, rounds=8, eval_every=8, momentum=0.5
    )
    first, last = tb.run(spec, device="cpu").curves["train_loss"]
    assert last < first
