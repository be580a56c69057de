"""The emulator has the limits of a T4, and our code keeps them and its fast kernels."""

import re
from pathlib import Path

import pytest
import torch
from torch.nn import functional as F
from triton.runtime.jit import JITFunction

import teleport_bench as tb
import teleport_kernels as tk
from emulated_cuda.checks.comparison import assert_like_the_cpu, small_run
from emulated_cuda.checks.test_ops import OPS, assert_reference_bits, circulant
from teleport_bench.models import layers
from teleport_kernels import backends
from teleport_kernels.backends import sizes, strategies, trial, triton, triton_kernels

pytestmark = pytest.mark.gpu


@pytest.fixture
def lookups(monkeypatch):
    """The kernel and the arguments of each launch for which Triton has to find the machine code."""
    backends.choose(torch.device("cuda", 0))  # its trial launches too
    seen, run = [], JITFunction.run

    def note_and_run(kernel, *arguments, **named):
        positional = dict(zip(kernel.arg_names, arguments, strict=False))
        seen.append({"kernel": kernel.__name__.removesuffix("_kernel")} | positional | named)
        return run(kernel, *arguments, **named)

    monkeypatch.setattr(JITFunction, "run", note_and_run)
    return seen


def test_the_device_fills_up():
    half = torch.empty(8 * 10**9, dtype=torch.uint8, device="cuda")
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty_like(half)


def test_a_grid_ends_at_65535_groups():
    x = torch.ones(1, 65_536, 2, device="cuda", requires_grad=True)
    with pytest.raises(RuntimeError, match="invalid configuration"):
        F.group_norm(x, 65_536).sum().backward()


def test_more_models_than_a_grid_has_groups_get_their_gradients():
    model = layers.Chain([layers.GroupNorm(2, 2), layers.GroupNorm(2, 2), layers.Flatten()])
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(37_240, model.n_params, generator=generator)
    batch = torch.randn(2, 2, 2, 2, generator=generator), torch.tensor([1, 5])
    on_device = model.gradients(*(each.cuda() for each in (x, *batch)))
    assert torch.equal(on_device.cpu(), model.gradients(x, *batch))


def test_a_block_of_1024_threads_gets_the_registers_that_exist(monkeypatch, lookups):
    monkeypatch.setattr(sizes, "PROGRAMS", 8)
    monkeypatch.setattr(sizes, "multiprocessors", lambda _: 1)
    case = OPS["step"], circulant(1024, [0, 1, 2, 4, 8, 16, 32]), 32
    assert_reference_bits(*case)
    assert lookups[0]["num_warps"] == 32
    options = triton._options
    monkeypatch.setattr(triton, "_options", lambda *a: options(*a) | {"maxnreg": 128})
    with pytest.raises(RuntimeError, match="too many resources"):
        assert_reference_bits(*case)


def test_runs_of_unequal_degrees_are_divided(lookups):
    W = torch.block_diag(circulant(64, [0, 1]), circulant(70, [*range(12)]), circulant(64, [0, 3]))
    assert_reference_bits(OPS["step"], W, 40, in_place=True)
    assert [(each["indptr"] is None, each["n_parts"] > 1) for each in lookups] == [(False, True)]


def test_runs_on_random_graphs_with_other_momenta_are_divided_and_fused(lookups):
    run = {"algorithm": "dsgd", "nodes": 64, "topology": "random_pairs", "lr": 0.001, "rounds": 6}
    run["problem"] = {"name": "quadratic", "family": "paper", "dim": 8}
    specs = [tb.RunSpec(**run, momentum=momentum) for momentum in (0.5, 0.9)]
    on_device, on_cpu = (tb.run_fleet(specs, device) for device in ("cuda", "cpu"))
    for ours, expected in zip(on_device, on_cpu, strict=True):
        assert ours.curves["distance"] == pytest.approx(expected.curves["distance"], rel=1e-6)
    mixes = [each for each in lookups if "n_parts" in each]
    assert {(each["n_parts"] > 1, each["grad"] is not None) for each in mixes} == {(True, True)}


@pytest.mark.parametrize(
    ("topology", "forced", "kernels"),
    [
        ("ring", None, {"on_chip"}),
        ("random_pairs", None, {"on_chip"}),
        pytest.param("ring", "scratch", {"scratch"}, marks=pytest.mark.slow),
        pytest.param("ring", "two_launches", {"step", "direct"}, marks=pytest.mark.slow),
    ],
)
def test_a_fleet_of_small_graphs_replays_its_strategy(topology, forced, kernels, lookups):
    specs = [small_run(momentum=0.9, topology=topology, seed=seed) for seed in range(5)]
    with strategies.force(forced):
        assert_like_the_cpu(*specs)
    assert {each["kernel"] for each in lookups} - {"consensus"} == kernels


@pytest.mark.parametrize(
    ("W", "dtype"),
    [
        (circulant(6, [0, 1, 3]), torch.float64),
        (torch.full((8, 8), 1 / 8), torch.bfloat16),
        (circulant(sizes.TALL, [0, 1]), torch.float32),
    ],
    ids=["on_chip", "streamed", "two_launches"],
)
def test_each_row_has_its_own_beta(W, dtype):
    def step(W, x, out, grad, momentum):
        beta = torch.linspace(0, 0.99, len(x), dtype=torch.float64).to(x.device)
        return tk.sgd_mix(x, grad, W, lr=0.1, momentum=momentum, beta=beta, nesterov=True, out=out)

    assert_reference_bits(step, W, 24, dtype)


@pytest.mark.parametrize("compiles", [False, True])
def test_a_call_through_the_dispatcher_keeps_the_table_and_the_launch(lookups, compiles):
    dense = circulant(6, [0, 1, 3])
    W = tk.Mixing.from_dense(dense).to("cuda:0")
    x = torch.ones(6, 72, device="cuda:0", requires_grad=not compiles)
    for _ in range(3):
        if compiles:  # the call that torch.compile leaves in its graph
            torch.ops.teleport_kernels.teleport_mix(x, W.tensors(), None, False, None)
        else:
            (gradient,) = torch.autograd.grad(tk.gossip_mix(x, W).sum(), x)
            torch.testing.assert_close(gradient[:, 0].cpu(), dense.sum(0))
    assert [each["indptr"] is None for each in lookups] == [True] * (1 if compiles else 2)


def test_the_trial_notices_a_broken_cached_launch(monkeypatch):
    monkeypatch.setattr("triton.compiler.CompiledKernel.__getitem__", lambda *_: lambda *_: None)
    monkeypatch.setattr(backends, "_defaults", {})
    with pytest.warns(RuntimeWarning, match="does not have the bits"):
        assert backends.choose(torch.device("cuda", 0)) == "reference"


def test_the_trial_launches_every_kernel(lookups):
    assert trial.triton_fault(torch.device("cuda", 0)) is None
    files = Path(triton_kernels.__file__).parent.glob("*.py")
    kernels = {name for file in files for name in re.findall(r"def (\w+)_kernel", file.read_text())}
    assert {each["kernel"] for each in lookups} == kernels
