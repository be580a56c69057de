"""Rounds in float64 that C++ computes and replays, against the torch engine."""

from __future__ import annotations

import pytest
import torch

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.core.registry import ALGORITHMS
from teleport_bench.engine.fleet import Fleet

pytestmark = pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")

QUADRATIC = {"name": "quadratic", "dim": 11}
DIGITS = {"name": "logistic_regression", "data": "digits", "positive": [0, 1, 2], "l2": 0.1}


def spec_of(**settings):
    usual = {"algorithm": "dsgd", "nodes": 6, "problem": QUADRATIC, "lr": 0.05, "rounds": 70}
    return tb.RunSpec(**usual | {"precision": "float64", "eval_every": 33} | settings)


def trained(*specs, compiled):
    fleet = Fleet(specs, compiled=compiled)
    fleet.advance()
    assert fleet.engine == ("compiled" if compiled else "torch")
    return fleet


@pytest.mark.parametrize("name", ALGORITHMS.names())
def test_every_algorithm_follows_the_torch_engine(name):
    takes_part = ALGORITHMS[name].component.partial_participation
    spec = spec_of(algorithm=name, **({"active": 3} if takes_part else {}))
    in_cpp = trained(spec, compiled=True)
    atol = 1e-10 if name == "lbfgs" else 1e-11  # its estimate of the curvature magnifies rounding
    torch.testing.assert_close(in_cpp.final, trained(spec, compiled=False).final, rtol=0, atol=atol)
    algorithm = spec.resolve().algorithm
    if not algorithm.compressor and not algorithm.asynchronous:  # torch compresses in float64
        in_float32 = trained(spec.varied(precision="ieee"), compiled=True)
        assert bool(in_cpp.round_engine.tapes) == bool(in_float32.round_engine.tapes)


@pytest.mark.parametrize(
    "settings",
    [
        {"problem": QUADRATIC | {"family": "paper"}, "momentum": 0.5, "nesterov": True},
        {"problem": DIGITS | {"batch_size": 5}, "topology": "dynamic_regular"},
        {"problem": DIGITS, "algorithm": "teleportation", "active": 2, "weight_decay": 0.1},
        {"problem": DIGITS, "schedule": "cosine", "message_loss": 0.2},
        {"optimizer": "adamw"},
    ],
    ids=["scalar_hessians", "drawn_graphs", "moving_models", "lost_messages", "adamw"],
)
def test_runs_follow_the_torch_engine_and_keep_their_bits_among_others(settings):
    spec = spec_of(**settings)
    alone = trained(spec, compiled=True).final
    torch.testing.assert_close(alone, trained(spec, compiled=False).final, rtol=0, atol=1e-12)
    together = trained(spec.varied(seed=1, nodes=8), spec.varied(lr=0.01), spec, compiled=True)
    assert torch.equal(together.final[-len(alone) :], alone)


@pytest.mark.parametrize("precision", ["ieee", "float64"])
@pytest.mark.parametrize("algorithm", ["dsgd", "gradient_tracking"])
def test_pure_consensus_has_the_bits_of_the_torch_engine(algorithm, precision):
    spec = spec_of(algorithm=algorithm, problem="consensus", precision=precision)
    in_cpp = trained(spec, compiled=True)
    assert in_cpp.round_engine.tapes
    assert torch.equal(in_cpp.final, trained(spec, compiled=False).final)


@pytest.mark.parametrize("width", [1, 13, 1030])
def test_sums_round_each_product_as_torch_does(width):
    random = torch.Generator().manual_seed(width)
    a, b, c, d = torch.randn(4, 3, width, dtype=torch.float64, generator=random)
    lr = torch.tensor([0.1, 1 / 3, 7.0], dtype=torch.float64)
    out = torch.empty_like(a)
    native.combine([(0.1, 0, a), (0.3, 1, b), (1.0, -1, c), (-0.7, 0, d)], lr, out, 1)()
    lr = lr[:, None]
    assert torch.equal(out, 0.1 * a + (0.3 * lr) * b + (1 / lr) * c + -0.7 * d)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("width", [1, 13, 32, 512])
@pytest.mark.parametrize("in_place", [False, True])
def test_short_rows_that_are_summed_together_keep_their_own_coefficients(dtype, width, in_place):
    a, b, c = torch.randn(3, 90, width, dtype=dtype, generator=torch.Generator().manual_seed(width))
    # The step size changes after other rows than the factors do.
    lr = torch.tensor([0.1, 0.1, 0.3], dtype=dtype).repeat_interleave(30)
    gamma = torch.tensor([0.5, 0.7], dtype=torch.float64).repeat_interleave(45)[:, None]
    beta = torch.where(torch.arange(90) == 7, 0.2, 0.9).double()[:, None]
    expected = gamma.to(dtype) * a - lr[:, None] * b + c + 0.25 * a + beta.to(dtype) * b
    terms = [(gamma, 0, a), (-1.0, 1, b), (1.0, 0, c), (0.25, 0, a), (beta, 0, b)]
    out = b if in_place else torch.empty_like(a)
    native.combine(terms, lr, out, 1)()
    assert torch.equal(out, expected)
