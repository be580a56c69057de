"""The executed PTX of every op has the bits of the reference. These tests find the bugs that
tests/mutations.py plants in the Triton kernels."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from torch import Tensor

import teleport_kernels as tk
from emulated_cuda.device.graphs import counts
from teleport_kernels import torch_ops
from teleport_kernels.backends import sizes, strategies
from teleport_kernels.layouts import find_tiles

pytestmark = pytest.mark.gpu

DTYPES = [torch.float32, torch.bfloat16, torch.float16, torch.float64]
STEP = {"lr": 0.1, "beta": 0.9, "weight_decay": 0.1}
Op = Callable[..., Any]


def _teleport(W: tk.Mixing, x: Tensor, out: Tensor, *_: Tensor) -> Tensor:
    rows = torch.arange(len(x), device=x.device)
    return tk.teleport_mix(x, W, source=rows.roll(1), target=rows.flip(0), out=out)


def _fused(W: tk.Mixing, x: Tensor, out: Tensor, grad: Tensor, momentum: Tensor) -> Tensor:
    rows = torch.arange(len(x), device=x.device)
    moves = {"source": rows.roll(1), "target": rows.flip(0)}
    lr = (rows + 1) / 64
    return tk.sgd_mix(x, grad, W, lr=lr, momentum=momentum, beta=0.9, out=out, **moves)


OPS: dict[str, Op] = {
    "gossip": lambda W, x, out, *_: tk.gossip_mix(x, W, out=out),
    "differences": lambda W, x, out, *_: tk.gossip_mix(x, W, out=out, differences=True),
    "teleport": _teleport,
    "step": lambda W, x, out, grad, m: tk.sgd_mix(x, grad, W, momentum=m, out=out, **STEP),
    "fused": _fused,
    "consensus": lambda _, x, *__: tk.consensus(x, torch.arange(len(x), device=x.device) // 4),
}
"""Each takes the matrix, x, out, a gradient and a momentum."""
PLAIN_OPS = [op for op in OPS if op != "fused"]

CALLS = {
    "streamed": ("gossip", "teleport", "step", "fused"),
    "direct": ("gossip", "teleport"),
    **dict.fromkeys(("on_chip", "two_launches", "scratch"), ("teleport", "step", "fused")),
}
"""The ops with which each strategy is tested."""


def circulant(k: int, hops: list[int]) -> Tensor:
    """Return a directed graph with random weights."""
    return sum(torch.eye(k).roll(hop, 1) for hop in hops) * (torch.rand(k, k) + 0.1)


def irregular(k: int) -> Tensor:
    """Return a graph that has no table: a hub, an empty row, and three equal rows."""
    W = torch.eye(k) * torch.rand(k)
    W[0] = torch.rand(k)
    W[1] = 0
    W[3:5] = W[2]
    return W


def sparse(k: int, degree: int = 8) -> Tensor:
    """Return a directed graph whose rows have from 0 to `degree` entries."""
    degrees = torch.randint(degree + 1, (k, 1))
    degrees[0], degrees[-1] = 0, degree
    return torch.randn(k, k) * (torch.rand(k, k).argsort(1) < degrees)


def small_blocks() -> Tensor:
    """Return blocks of at most 16 rows, of which some fit into one tile together."""
    return torch.block_diag(*(sparse(k, 3) for k in (5, 16, 1, 1, 3, 9, 13)))


def assert_reference_bits(
    op: Op,
    W: Tensor,
    width: int,
    dtype: torch.dtype = torch.float32,
    *,
    stride: int | None = None,
    offset: int = 0,
    in_place: bool = False,
    device: str = "cuda",
    strategy: str | None = None,
    fill: Callable[[int, int], Tensor] = torch.randn,
) -> None:
    """Compare the result and all arguments after a call. offset: elements before the first row."""
    k, stride = len(W), stride or width
    mixing = tk.Mixing.from_dense(W)
    on_the_cpu = [fill(k, width).to(dtype) for _ in range(4)]
    on_device = []
    for tensor in on_the_cpu:  # the memory ends with the last row, so a longer access is a fault
        memory = torch.empty(offset + (k - 1) * stride + width, dtype=dtype, device=device)
        on_device.append(memory.as_strided((k, width), (stride, 1), offset).copy_(tensor))
    if in_place:
        on_the_cpu[1], on_device[1] = on_the_cpu[0], on_device[0]
    with tk.backend("reference"):
        expected = op(mixing, *on_the_cpu)
    with tk.backend("triton"), strategies.force(strategy):
        result = op(mixing.to(device), *on_device)
    assert torch.equal(_bits(result), _bits(expected))
    assert torch.equal(_bits(on_device), _bits(on_the_cpu))


def _bits(tensors: Tensor | Sequence[Tensor]) -> Tensor:
    if not isinstance(tensors, Tensor):
        return torch.cat([_bits(tensor) for tensor in tensors])
    return (
        torch.empty(tensors.shape, dtype=tensors.dtype).copy_(tensors).flatten().view(torch.uint8)
    )


@pytest.fixture(autouse=True)
def _seeded() -> None:
    torch.manual_seed(0)


@pytest.mark.parametrize("dtype", DTYPES, ids=lambda dtype: str(dtype).removeprefix("torch."))
@pytest.mark.parametrize("op", PLAIN_OPS)
def test_op(op: str, dtype: torch.dtype) -> None:
    assert_reference_bits(OPS[op], circulant(6, [0, 1, 3]), 72, dtype)


@pytest.mark.parametrize("strategy", ["on_chip", "scratch"])
def test_the_fused_teleport_in_place(strategy: str) -> None:
    assert_reference_bits(OPS["fused"], sparse(29), 136, in_place=True, strategy=strategy)


def test_rows_on_the_chip_may_exceed_an_estimated_degree() -> None:
    def step(W: tk.Mixing, *rows: Tensor) -> Tensor:
        tiles = find_tiles(W.blocks, 2, may_exceed=True)
        return OPS["step"](tk.Mixing.from_tensors(W.tensors(), None, tiles), *rows)

    W = torch.block_diag(irregular(24), small_blocks())
    assert_reference_bits(step, W, 50, in_place=True, strategy="on_chip")


def test_small_blocks_share_tiles_on_the_chip() -> None:
    assert_reference_bits(OPS["step"], small_blocks(), 50, in_place=True, strategy="on_chip")


@pytest.mark.parametrize(
    ("op", "W", "strategy"),
    [
        ("gossip", circulant(6, [0, 1, 3]), "direct"),
        ("gossip", irregular(24), "direct"),
        ("consensus", torch.eye(6), None),
    ],
    ids=["table", "CSR", "consensus"],
)
def test_sums_of_negative_zeros_keep_their_sign(op: str, W: Tensor, strategy: str | None) -> None:
    def negative_zeros(k: int, width: int) -> Tensor:
        return torch.full((k, width), -0.0)

    width = 75 if len(W) == 24 else 72  # as in other tests, whose kernels are compiled already
    assert_reference_bits(OPS[op], W, width, strategy=strategy, fill=negative_zeros)


def test_a_number_as_step_size_costs_no_launch_and_no_compilation() -> None:
    from teleport_kernels.backends.triton import on_chip_kernel

    mixing = tk.Mixing.from_dense(circulant(6, [0, 1, 3])).to("cuda")
    x, out, grad, momentum = torch.randn(4, 6, 72, device="cuda")
    OPS["step"](mixing, x, out, grad, momentum)
    compiled, *_ = on_chip_kernel.device_caches[0]
    n_compiled = len(compiled)
    for lr, backend in itertools.product((1, 0.0, 0.3), (None, "triton")):  # by a plan, and without
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            how = STEP | {"lr": lr, "backend": backend}
            tk.sgd_mix(x, grad, mixing, momentum=momentum, out=out, **how)
        assert len(graph.kernels) == 1
    assert len(compiled) == n_compiled


def test_irregular_graph() -> None:
    assert_reference_bits(OPS["gossip"], irregular(24), 75)


@pytest.mark.parametrize("shape", [(0, 8), (6, 0)], ids=str)
@pytest.mark.parametrize("op", ["gossip", "differences", "step"])
def test_empty_tensors_launch_nothing(op: str, shape: tuple[int, int]) -> None:
    mixing = tk.Mixing.identity(shape[0]).to("cuda")
    tk.gossip_mix(torch.empty(shape, device="cuda"), mixing)  # a first use launches a trial
    launches = counts["triton launches"]
    result = OPS[op](mixing, *(torch.empty(shape, device="cuda") for _ in range(4)))
    assert result.shape == shape
    assert counts["triton launches"] == launches


@pytest.mark.parametrize("differences", [False, True])
def test_a_backward_pass_has_the_backend_of_the_context(differences: bool) -> None:
    mixing = tk.Mixing.from_dense(circulant(6, [0, 1, 3])).to("cuda")
    x = torch.randn(6, 72, device="cuda", requires_grad=True)
    launches = counts["triton launches"]
    with tk.backend("reference"):
        tk.gossip_mix(x, mixing, differences=differences).sum().backward()
    assert counts["triton launches"] == launches


def test_a_matrix_that_is_on_the_current_device_is_not_moved() -> None:
    mixing = tk.Mixing.identity(2).to("cuda")
    assert mixing.to("cuda") is mixing
    assert mixing.to("cuda:1").to("cuda").device == mixing.device


def test_differences_in_place() -> None:
    assert_reference_bits(OPS["differences"], circulant(6, [0, 1, 3]), 72, in_place=True)


def test_a_step_on_a_complete_graph_of_more_rows_than_a_thread_reads_at_once() -> None:
    k = 2 * sizes.STREAMED
    assert_reference_bits(OPS["step"], torch.full((k, k), 1 / k), 72, in_place=True)


@pytest.mark.parametrize("op", PLAIN_OPS)
def test_tensors_on_another_device_than_the_current_one(op: str) -> None:
    assert_reference_bits(OPS[op], circulant(6, [0, 1, 3]), 72, device="cuda:1")
    assert torch.cuda.current_device() == 0


def test_the_registered_consensus_can_be_captured() -> None:
    """Its checks would wait for the device if they read where the groups start."""
    x = torch.randn(6, 72)
    arguments = x.cuda(), torch.tensor([0, 4, 6], device="cuda"), None
    torch_ops.consensus(*arguments)  # compiles
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        result = torch_ops.consensus(*arguments)
    graph.replay()
    expected = tk.consensus(x, torch.arange(6) // 4, backend="reference")
    assert torch.equal(_bits(result), _bits(expected))


def test_ranges_that_share_a_scratch(monkeypatch: pytest.MonkeyPatch) -> None:
    """With many rows, a thread reads what other warps have staged. On one multiprocessor, each
    program takes several ranges. So both barriers are needed."""
    monkeypatch.setattr(sizes, "multiprocessors", lambda _: 1)
    assert_reference_bits(OPS["gossip"], circulant(128, [0, 1, -1]), 600, in_place=True)


@pytest.mark.slow
def test_a_scratch_of_half_lines_in_a_small_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    k, half_a_line = 128, sizes.NARROWEST // 2
    monkeypatch.setattr(sizes, "multiprocessors", lambda _: 1)
    monkeypatch.setattr(sizes, "second_level_bytes", lambda _: k * sizes.NARROWEST)
    assert sizes.scratch_bytes(k, 72, torch.float32, torch.device("cuda")) == k * half_a_line
    assert_reference_bits(OPS["step"], circulant(k, [0, 1, -1]), 72, in_place=True)


def fleet() -> Tensor:
    """Return blocks of several sizes. Two adjacent rows of different blocks have no entries."""
    reads_an_empty_row = circulant(9, [0, -1])
    reads_an_empty_row[0] = 0
    rings = [circulant(k, [0, 1, -1]) for k in (63, 70, 5, 31)]
    return torch.block_diag(rings[0], torch.zeros(1, 1), reads_an_empty_row, *rings[1:])


@pytest.mark.parametrize(
    ("op", "in_place"),
    [
        ("step", True),
        *((op, False) for op in ("gossip", "teleport")),
        ("teleport", True),
    ],
)
def test_a_fleet_is_divided_by_its_runs(op: str, in_place: bool) -> None:
    assert_reference_bits(OPS[op], fleet(), 50, in_place=in_place)


def test_complete_graphs_are_divided_by_their_runs() -> None:
    W = torch.block_diag(*[torch.full((4, 4), 0.25)] * 40)
    assert_reference_bits(OPS["step"], W, 50, in_place=True)


@pytest.mark.parametrize(
    ("op", "dtype"),
    [
        ("step", torch.float32),
        ("step", torch.bfloat16),
        ("gossip", torch.float64),
        ("teleport", torch.float32),
    ],
)
def test_a_tall_graph_takes_two_launches(
    op: str, dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sizes, "TALL", 128)
    launches = counts["triton launches"]
    assert_reference_bits(OPS[op], circulant(150, [0, 1, -1]), 50, dtype, in_place=True)
    assert counts["triton launches"] == launches + 2


@pytest.mark.parametrize("as_in_a_loop", [False, True])
def test_a_repeated_step_takes_new_numbers_and_addresses(as_in_a_loop) -> None:
    mixing = tk.Mixing.from_dense(circulant(6, [0, 1, 3]))
    on_device = mixing.to("cuda")
    for number, offset in ((0.1, 0), (0.3, 0), (0.0, 0), (0.7, 1)):
        memory = torch.randn(offset + 4 * 6 * 72)
        results = []
        for W, values in ((on_device, memory.cuda()), (mixing, memory)):
            x, out, grad, momentum = values[offset:].view(4, 6, 72)
            numbers = {"lr": number + 0.1, "beta": number, "weight_decay": number}
            if as_in_a_loop:
                x, grad, momentum = (rows.view(6, 8, 9) for rows in (x, grad, momentum))
                out, numbers["lr"] = x.data, x.new_full((), number + 0.1, dtype=torch.float64)
            tk.sgd_mix(x, grad, W, momentum=momentum, out=out, **numbers)
            results.append(_bits(values))
        assert torch.equal(*results)


@pytest.mark.parametrize("op", PLAIN_OPS)
def test_rows_beyond_32_bits(op: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The memory between the rows is reserved, but never touched."""
    monkeypatch.setattr("emulated_cuda.device.memory.MEMORY_BYTES", 80 * 10**9)
    assert_reference_bits(OPS[op], circulant(3, [0, 1]), 70, torch.float16, stride=2**30 + 1)


@pytest.mark.parametrize(
    "seed",
    [pytest.param(seed, marks=() if seed < 2 else pytest.mark.slow) for seed in range(150)],
)
def test_random_case(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    choose = random.Random(seed).choice
    torch.manual_seed(seed)
    k = choose([5, 8, 13, 33, 64, 130])
    graphs = [
        circulant(k, [0, 1, -1]),
        circulant(k, [0, *(2**bit for bit in range((k - 1).bit_length()))]),
        irregular(k),
        fleet(),
        torch.eye(k),
        torch.full((k, k), 1 / k),
        torch.block_diag(*(torch.full((n, n), 1 / n) for n in (3, 4, 4, 5))),
        torch.rand(k, k) * (torch.rand(k, k) < 4 / k),
    ]
    multiprocessors = choose([1, 132])
    monkeypatch.setattr(sizes, "multiprocessors", lambda _: multiprocessors)
    monkeypatch.setattr(sizes, "TALL", choose([64, sizes.TALL]))
    width = choose([1, 7, 64, 203, 1032])
    assert_reference_bits(
        OPS[choose([*OPS, "step"])],
        choose(graphs),
        width,
        choose(DTYPES),
        stride=width + choose([0, -width % 8]),
        offset=choose([0, 0, 0, 1]),
        in_place=choose([False, True]),
    )


@pytest.mark.parametrize("strategy", strategies.STRATEGIES)
@pytest.mark.parametrize("seed", [pytest.param(seed, marks=pytest.mark.slow) for seed in range(12)])
def test_random_case_of_a_strategy(strategy: str, seed: int) -> None:
    choose = random.Random(f"{strategy} {seed}").choice
    torch.manual_seed(seed)
    op, k = choose(CALLS[strategy]), choose([1, 2, 3, 8, 13, 16, 17, 32])
    graphs = [sparse(k), circulant(k, [0, 1, -1]), small_blocks()]
    if strategy == "streamed":
        graphs = [torch.block_diag(*[torch.rand(1, k).expand(k, k)] * n) for n in (1, 9)]
    elif strategy != "on_chip":
        graphs += [irregular(33), fleet()]
    W, in_place = choose(graphs), choose([False, True, True])
    moves = op in ("teleport", "fused")
    may_overwrite = {"direct": False, "streamed": not moves, "on_chip": not moves or len(W) <= 32}

    def values(k: int, width: int) -> Tensor:
        x = torch.randn(k, width)
        x[:, 1:2], x[:, 2:3] = -0.0, 1e-40
        return x

    width = choose([1, 50, 129, 520])
    assert_reference_bits(
        OPS[op],
        W,
        width,
        DTYPES[seed % 4],
        stride=width + choose([0, 0, -width % 8]),
        in_place=in_place and may_overwrite.get(strategy, True),
        strategy=strategy,
        fill=values,
    )
