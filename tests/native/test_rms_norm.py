"""RMSNorm in C++, in the ways in which people write it: against autograd in float64."""

from __future__ import annotations

import pytest
import torch
from in_cpp import assert_as_accurate_as_torch
from torch import nn
from torch.nn import functional as F

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.native.builder import UnsupportedError
from teleport_bench.native.module_graph import trace
from teleport_bench.problems.losses import next_token

pytestmark = pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")

WIDTH, EPS = 6, 0.01


def mean_square(x):
    return x.pow(2).mean(-1, keepdim=True)


def of_hugging_face(x, weight):
    y = x.to(weight.dtype)
    return weight * (y * torch.rsqrt(mean_square(y) + EPS)).to(x.dtype)


def of_gemma(x, weight):
    y = x.float() * torch.rsqrt(mean_square(x.float()) + EPS)
    return (y * (1.0 + weight.float())).type_as(x)


NORMS = {
    "torch": lambda x, w: F.rms_norm(x, (WIDTH,), w, EPS),
    "torch's defaults": lambda x, _: F.rms_norm(x + 1, [WIDTH]),
    "Hugging Face": of_hugging_face,
    "Meta": lambda x, w: (x.float() * (mean_square(x.float()) + EPS).rsqrt()).type_as(x) * w,
    "Gemma": of_gemma,
    "quotient": lambda x, _: x / torch.sqrt(torch.mean(x * x, dim=-1, keepdim=True) + EPS),
    "powers": lambda x, w: w * x * ((x**2).mean([-1]).unsqueeze(-1) + EPS) ** -0.5,
    "sum": lambda x, w: x * (1 / (x.square().sum(-1, True) / WIDTH + EPS).sqrt()) * w,
    "norm": lambda x, w: w * x / (x.norm(2, dim=-1, keepdim=True) * WIDTH**-0.5 + EPS),
    # These only resemble it.
    "other numerator": lambda x, w: w * x.tanh() * (mean_square(x) + EPS).rsqrt(),
    "square of the mean": lambda x, w: w * x * (x.mean(-1, keepdim=True).pow(2) + 1).rsqrt(),
    "no root": lambda x, w: x * (mean_square(x) + 1).reciprocal() * w,
    "weight inside": lambda x, w: x * (mean_square(x * w) + EPS).rsqrt() * (w + 1 + 2),
}


class Normed(nn.Module):
    """Has a norm of the whole features, or of each of several heads."""

    def __init__(self, norm, first, heads=1):
        super().__init__()
        self.norm, self.first, self.heads = norm, first, heads
        self.weight = nn.Parameter(torch.randn(WIDTH))
        self.last = nn.Linear(WIDTH * heads, 11)

    def forward(self, inputs):
        x = self.first(inputs)
        if self.heads == 1:
            return self.last(self.norm(x, self.weight) + x)
        by_head = x.unflatten(-1, (self.heads, WIDTH))
        if inputs.is_floating_point():
            return self.last(self.norm(by_head, self.weight).flatten(-2))
        return self.last(self.norm(by_head.transpose(1, 2), self.weight).transpose(1, 2).flatten(2))


def of_tokens(norm, heads=1):
    # token 0 fills the lanes that are left, and has no length
    module = Normed(norm, nn.Embedding(11, WIDTH * heads, padding_idx=0), heads)
    return module, next_token, *torch.randint(1, 11, (2, 3, 21))


def of_vectors(norm, heads=1):
    module = Normed(norm, nn.Linear(5, WIDTH * heads), heads)
    return module, F.cross_entropy, torch.randn(37, 5), torch.randint(11, (37,))


@pytest.mark.parametrize("case", [of_tokens, of_vectors])
@pytest.mark.parametrize("heads", [1, 3])
@pytest.mark.parametrize("name", NORMS)
def test_a_norm_has_the_gradients_of_autograd(name, heads, case):
    torch.manual_seed(0)
    assert_as_accurate_as_torch(*case(NORMS[name], heads))


def test_a_vector_of_zeros_only_has_an_infinite_slope_where_it_has_in_torch():
    torch.manual_seed(0)
    assert_as_accurate_as_torch(*of_tokens(lambda x, w: w * x / (mean_square(x).sqrt() + EPS)))
    module, loss, inputs, targets = of_tokens(lambda x, w: NORMS["norm"](x * w, w))
    assert_as_accurate_as_torch(module, loss, inputs.index_fill(1, torch.tensor(2), 0), targets)


@pytest.mark.parametrize("case", [of_tokens, of_vectors])
@pytest.mark.parametrize(
    "norm",
    [
        lambda x, _: x * x.pow(2).mean(0, keepdim=True).rsqrt(),
        lambda x, _: x * x.pow(2).mean().rsqrt(),
        lambda x, _: x * mean_square(x).detach().rsqrt(),
        lambda x, _: x * mean_square(x.half()).float().rsqrt(),
        lambda x, _: x / x.norm(1, dim=-1, keepdim=True),
        lambda x, _: x * mean_square(x) ** -0.25,
        lambda x, w: x * (1 + w).mul_(2),
        lambda x, w: x * (1 - w),
        lambda x, w: F.rms_norm(x, (WIDTH,), 1 + w),
    ],
)
def test_a_variant_that_cpp_lacks_is_refused(norm, case):
    with pytest.raises(UnsupportedError):
        trace(*case(norm))


@pytest.mark.parametrize("case", [of_tokens, of_vectors])
@pytest.mark.parametrize("name", ["torch", "Gemma"])
def test_a_run_has_the_curves_of_torch(name, case):
    torch.manual_seed(0)
    module, _, *data = case(NORMS[name])
    loss = "next_token" if case is of_tokens else "cross_entropy"
    problem = tb.from_module(
        module, tuple(data), tuple(data), validation=0, loss=loss, batch_size=2
    )
    spec = tb.RunSpec(algorithm="dsgd", nodes=1, problem=problem, lr=0.1, rounds=5)
    in_cpp, in_torch = (tb.run(spec, "cpu", compile=mode) for mode in ("on", "off"))
    assert in_cpp.made.gradients == "C++"
    assert in_cpp.curves["train_loss"] == pytest.approx(in_torch.curves["train_loss"], rel=1e-5)
