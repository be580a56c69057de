"""Tests that need a CUDA device; test_lanes.py runs those of test_ops.py there too.

With TEST_SCALE=small they have sizes for the emulated device (tests/emulated_cuda).
"""

from __future__ import annotations

import itertools

import pytest
import torch
from lanes import SMALL
from torch import Tensor

import teleport_kernels as tk
from teleport_kernels.backends import reference, strategies

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device"),
]
DEVICE = "cuda"
SHAPES = [
    (k, width, gap) for k, width in ((8, 100_003), (64, 20_003), (1024, 699)) for gap in (5, 0)
]
"""Rows, columns, and elements between rows: with a gap they are read 16 bytes at a time, and the
last columns by themselves."""
CASES = [
    *itertools.product(("ring", "complete"), SHAPES, (torch.float32, torch.bfloat16)),
    *itertools.product(("exponential", "star"), SHAPES[2:3], (torch.float16, torch.float64)),
]
if SMALL:
    CASES = [("complete", (8, 75, 5), torch.bfloat16)]
LAUNCHES = 3 if SMALL else 200
GROUPS = 70 if SMALL else 70_000
"""More than a grid's second dimension counts."""


def graph(name: str, k: int) -> tk.Mixing:
    i = torch.arange(k)
    if name == "complete":
        return tk.Mixing.from_dense(torch.full((k, k), 1 / k))
    if name == "star":
        return tk.Mixing.from_edges(
            k, torch.cat([i * 0, i[1:]]), torch.cat([i, i[1:] * 0]), torch.full((2 * k - 1,), 0.3)
        )
    hops = [0, 1, k - 1] if name == "ring" else [0, *(2**b for b in range((k - 1).bit_length()))]
    columns = torch.stack([(i + hop) % k for hop in dict.fromkeys(hop % k for hop in hops)], 1)
    weight = torch.full((columns.numel(),), 1 / columns.shape[1])
    return tk.Mixing.from_edges(k, i.repeat_interleave(columns.shape[1]), columns.flatten(), weight)


def normal(*shape: int, dtype: torch.dtype, seed: int = 0) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed)).to(dtype)


def same(a: Tensor, b: Tensor) -> bool:
    return torch.equal(*(t.cpu().flatten().view(torch.uint8) for t in (a, b)))


def test_triton_passes_its_trial() -> None:
    """Otherwise the tests below would pass in plain torch."""
    assert tk.backends.choose(torch.device("cuda", torch.cuda.current_device())) == "triton"


@pytest.mark.parametrize(("name", "shape", "dtype"), CASES, ids=str)
def test_a_device_has_the_bits_of_the_cpu(
    name: str, shape: tuple[int, int, int], dtype: torch.dtype
) -> None:
    k, width, gap = shape
    mixing = graph(name, k)
    x, grad, momentum = (normal(k, width, dtype=dtype, seed=seed) for seed in range(3))
    # `to` would close the gaps between rows
    there = [torch.zeros(k, width + gap, dtype=dtype, device=DEVICE)[:, :width] for _ in range(3)]
    for on_device, t in zip(there, (x, grad, momentum), strict=True):
        on_device.copy_(t)
    W, how = mixing.to(DEVICE), {"lr": 0.1, "beta": 0.9, "weight_decay": 1e-4}
    with tk.backend("cpu"):
        mixed = tk.gossip_mix(x, mixing)
        mean = tk.consensus(x)
        stepped = tk.sgd_mix(x, grad, mixing, momentum=momentum, **how)
    assert same(tk.gossip_mix(there[0], W), mixed)
    assert same(tk.sgd_mix(*there[:2], W, momentum=there[2], **how), stepped)
    assert same(there[2], momentum)
    assert all(map(same, tk.consensus(there[0]), mean, strict=True))
    assert same(tk.gossip_mix(there[0], W, out=there[0]), mixed), "in place"


@pytest.mark.parametrize("strategy", ["on_chip", "scratch"])
def test_the_fused_teleport_in_place_has_the_bits_of_the_cpu(strategy: str) -> None:
    n, k, width = (12, 8, 76) if SMALL else (64, 32, 100_002)
    order = torch.randperm(n, generator=torch.Generator().manual_seed(0))
    results = []
    for device in ("cpu", DEVICE):
        x, grad, momentum = (normal(n, width, dtype=torch.float32, seed=s) for s in range(3))
        x, grad, momentum = x.to(device), grad[:k].to(device), momentum[:k].to(device)
        moves = {"source": order[:k].to(device), "target": order[-k:].to(device), "out": x}
        W = graph("exponential", k).to(device)
        with strategies.force(strategy):
            tk.sgd_mix(x, grad, W, lr=0.1, momentum=momentum, beta=0.9, **moves)
        results.append((x, momentum))
    assert all(map(same, *results, strict=True))


def test_every_launch_has_the_same_bits() -> None:
    k, width = (8, 76) if SMALL else (64, 100_000)
    x, grad, start = (normal(k, width, dtype=torch.float32, seed=s).to(DEVICE) for s in range(3))
    mixing, wanted = graph("exponential", k).to(DEVICE), None
    for _ in range(LAUNCHES):
        momentum = start.clone()
        found = tk.sgd_mix(x, grad, mixing, lr=0.1, momentum=momentum, beta=0.9), momentum
        wanted = wanted or found
        assert all(map(torch.equal, found, wanted, strict=True))


def test_more_groups_than_the_second_dimension_of_a_grid_work() -> None:
    x = normal(GROUPS, 3, dtype=torch.float32)
    groups = torch.arange(GROUPS)
    found = tk.consensus(x.to(DEVICE), groups.to(DEVICE))
    assert all(map(same, found, tk.consensus(x, groups, backend="cpu"), strict=True))


@pytest.mark.skipif(SMALL, reason="it has no small size")
def test_more_elements_than_32_bits_can_count_work() -> None:
    k, width = 5, 2**29 + 1000
    torch.cuda.empty_cache()
    if torch.cuda.mem_get_info()[0] < 13 * 2**30:
        pytest.skip("it needs 13 GiB of free memory")
    x = torch.empty(k, width, dtype=torch.bfloat16, device="cuda").normal_()
    mixing = graph("ring", k).to("cuda")
    out = torch.full_like(x, float("nan"))
    tk.gossip_mix(x, mixing, out=out)
    for first in range(0, width, 2**24):
        cut = slice(first, first + 2**24)
        assert torch.equal(out[:, cut], reference.gossip(x[:, cut], mixing).bfloat16())


def test_a_cuda_graph_replays_the_bits_of_eager_calls() -> None:
    k, width = 8, 76 if SMALL else 10_000
    x, grad, momentum = (normal(k, width, dtype=torch.float32, seed=s).cuda() for s in range(3))
    mixing, lr = graph("exponential", k).to("cuda"), torch.full((k,), 0.1, device="cuda")
    source = torch.randperm(k).cuda()
    out, m = torch.empty_like(x), momentum.clone()

    def step() -> None:
        tk.sgd_mix(x, grad, mixing, lr=lr, momentum=m, beta=0.9, source=source, out=out)

    step()  # compiles
    m.copy_(momentum)
    captured = torch.cuda.CUDAGraph()
    with torch.cuda.graph(captured):
        step()
    for _ in range(3):
        x.add_(1.0)
        captured.replay()
    expected_momentum = momentum.clone()
    for back in (2.0, 1.0, 0.0):
        expected = tk.sgd_mix(
            x - back, grad, mixing, lr=lr, momentum=expected_momentum, beta=0.9, source=source
        )
    assert same(out, expected)
    assert same(m, expected_momentum)


def test_switching_matrices_neither_waits_for_the_device_nor_compiles_again() -> None:
    from teleport_kernels.backends import triton

    x = normal(16, 76 if SMALL else 5000, dtype=torch.float32).cuda()
    # the number of neighbours is compiled in, so the other matrix is a ring in another order
    ring, order = graph("ring", 16), torch.arange(16) * 5 % 16
    mixings = [ring.to("cuda"), tk.Mixing.from_dense(ring.dense()[order][:, order]).to("cuda")]
    source = torch.randperm(16).cuda()
    tk.teleport_mix(x, mixings[0], source=source)
    cache, *_ = triton.direct_kernel.device_caches[torch.cuda.current_device()]
    before = len(cache)
    torch.cuda.synchronize()
    torch.cuda.set_sync_debug_mode("error")
    try:
        for mixing in mixings:
            tk.teleport_mix(x, mixing, source=source, validate=False)
    finally:
        torch.cuda.set_sync_debug_mode("default")
    assert len(cache) == before
