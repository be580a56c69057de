"""Time the mixing kernels, next to plain torch and to a copy of equally many bytes.

    pytest suites/bench/test_kernels.py --benchmark-json=kernels.json
    teleport-bench kernels --json kernels.json

Every case is checked before it is timed. Buffers rotate, so that none is in a cache. A plain copy
is timed before each call, and ratios compare the two, since the speed of a shared machine changes.
"""

from __future__ import annotations

import functools
import itertools
import statistics
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from graphs import graph, regular
from torch import Tensor

import teleport_kernels as tk
from teleport_kernels import Mixing
from teleport_kernels.backends import cpu
from teleport_kernels.backends.reference import Step
from teleport_kernels.catalog import OPS, Operands
from teleport_kernels.roofline import bytes_moved, seconds

pytestmark = pytest.mark.filterwarnings("ignore")  # sparse tensors and the compiler warn a lot

SHAPES = {
    "cpu": [(8, 1_000_000), (64, 250_000), (1024, 30_000), (4096, 5_000), (25_000, 50)],
    "cuda": [(8, 8_388_608), (64, 1_048_576), (1024, 65_536), (4096, 16_384), (25, 44_470)],
    "small": [(8, 1000), (64, 250)],
}
SWEPT = {"cpu": 5, "cuda": 6, "small": 2}
"""Number of further sizes of 64 rows on a ring: from 1 MiB on, each four times the last."""
GRAPHS = ("ring", "exponential", "regular", "base", "complete")
ROTATED = 160 * 2**20
"""Bytes that rotating inputs take together, beyond the caches of today's processors."""
CACHED = 16, 1000
"""Rows and parameters that a core's second-level cache holds, with their gradients and results."""
LR, BETA = 0.1, 0.9


Call = Callable[[Operands], Any]


# ---- what a user would write: only mixing ---------------------------------------------------


def dense(i: Operands) -> Call:
    W = i.mixing.dense().to(i.x.dtype)
    return lambda i: W @ i.x


def csr(i: Operands) -> Call:
    m = i.mixing
    weights, shape = m.weights.to(i.x.dtype), (m.n_rows, m.n_rows)
    W = torch.sparse_csr_tensor(m.indptr, m.indices, weights, shape)
    return lambda i: W @ i.x


def embedding_bag(i: Operands) -> Call:
    m, weights = i.mixing, i.mixing.weights.to(i.x.dtype)
    bag = torch.nn.functional.embedding_bag
    return lambda i: bag(m.indices, i.x, m.indptr[:-1], mode="sum", per_sample_weights=weights)


def gather(i: Operands) -> Call:
    columns, weights = padded(i)
    return lambda i: gathered(i.x, columns, weights)


def tuned(function: Callable[..., Any], device: torch.device) -> Callable[..., Any]:
    """Compile a function; on a device with the fastest of several sizes of each kernel."""
    mode = "max-autotune-no-cudagraphs" if device.type == "cuda" else None
    return torch.compile(function, dynamic=False, mode=mode)


def compiled_gather(i: Operands) -> Call:
    columns, weights = padded(i)
    program = tuned(gathered, i.x.device)
    return lambda i: program(i.x, columns, weights)


def state_dicts(i: Operands) -> Call:
    """Mix one dictionary of ten tensors per node."""
    parts = [len(part) for part in torch.arange(i.x.shape[1]).tensor_split(10)]
    m = i.mixing
    bounds, columns, weights = m.indptr.tolist(), m.indices.tolist(), m.weights.tolist()

    def mixed(i: Operands) -> list[dict[int, Tensor]]:
        models = [dict(enumerate(row.split(parts))) for row in i.x]
        result = []
        for first, last in itertools.pairwise(bounds):
            entries = [(models[columns[e]], weights[e]) for e in range(first, last)]
            result.append(
                {name: sum(w * model[name] for model, w in entries) for name in models[0]}
            )
        return result

    return mixed


def padded(i: Operands) -> tuple[Tensor, Tensor]:
    """Return the (degree, rows) neighbours and (degree, rows, 1) weights, padded with zeros."""
    m, degrees = i.mixing, i.mixing.degrees
    slot = torch.arange(m.nnz, device=i.x.device) - m.indptr[:-1][m.rows]
    columns = torch.zeros(int(degrees.max()), m.n_rows, dtype=torch.int64, device=i.x.device)
    weights = torch.zeros(*columns.shape, 1, dtype=i.x.dtype, device=i.x.device)
    columns[slot, m.rows] = m.indices
    weights[slot, m.rows, 0] = m.weights.to(i.x.dtype)
    return columns, weights


def gathered(x: Tensor, columns: Tensor, weights: Tensor) -> Tensor:
    total = x[columns[0]] * weights[0]
    for d in range(1, columns.shape[0]):
        total = total + x[columns[d]] * weights[d]
    return total


# ---- the whole round in plain torch ---------------------------------------------------------


def unfused(i: Operands) -> Call:
    columns, weights = padded(i)
    return lambda i: round_by_parts(i.x, i.grad, i.momentum, i.source, columns, weights)


def compiled(i: Operands) -> Call:
    columns, weights = padded(i)
    program = tuned(round_by_parts, i.x.device)
    return lambda i: program(i.x, i.grad, i.momentum, i.source, columns, weights)


def fused_sgd(i: Operands) -> Call:
    """torch's fused SGD step, then the fastest mix in torch."""
    columns, weights = padded(i)
    mix = tuned(gathered, i.x.device)

    def round_(i: Operands) -> Tensor:
        y = i.x[i.source]
        y.grad = i.grad
        optimizer = torch.optim.SGD([y], lr=LR, momentum=BETA, fused=True)
        optimizer.state[y]["momentum_buffer"] = i.momentum
        optimizer.step()
        return mix(y, columns, weights)

    return round_


def unfused_csr(i: Operands) -> Call:
    mix = csr(i)

    def round_(i: Operands) -> Tensor:
        i.momentum.mul_(BETA).add_(i.grad)
        return mix(i._replace(x=i.x[i.source] - LR * i.momentum))

    return round_


def round_by_parts(
    x: Tensor, grad: Tensor, momentum: Tensor, source: Tensor, columns: Tensor, weights: Tensor
) -> Tensor:
    momentum.mul_(BETA).add_(grad)
    return gathered(x[source] - LR * momentum, columns, weights)


THEIRS: dict[str, dict[str, Callable[[Operands], Call]]] = {
    "gossip_mix": {
        "dense matmul": dense,
        "sparse CSR": csr,
        "embedding_bag": embedding_bag,
        "gather + sum": gather,
        "gather + sum, compiled": compiled_gather,
        "state dicts": state_dicts,
    },
    "sgd_mix": {
        "unfused, eager": unfused,
        "unfused, sparse CSR": unfused_csr,
        "unfused, compiled": compiled,
        "fused SGD, then gather + sum, compiled": fused_sgd,
    },
    "consensus": {"mean, then distance": lambda _: lambda i: by_parts(i.x)},
}


def by_parts(x: Tensor) -> tuple[Tensor, Tensor]:
    mean = x.mean(0)
    return mean, ((x - mean) ** 2).sum()


def swept(count: int) -> Iterator[Any]:
    """Yield the cases of the figure of bandwidth against size."""
    for shape in ((64, 4096 * 4**i) for i in range(count)):
        for who in ("teleport_kernels", *THEIRS["gossip_mix"]):
            if who not in ("gather + sum", "state dicts"):
                yield "gossip_mix", who, shape, "ring", torch.float32


def cases(shapes: list[tuple[int, int]]) -> Iterator[Any]:
    """Yield the op, package, shape, graph and dtype of each case."""
    f32, bf16, f16, f64 = torch.float32, torch.bfloat16, torch.float16, torch.float64
    for shape in shapes[:4]:
        for name in GRAPHS:
            for dtype in (f32, bf16):
                yield "gossip_mix", "teleport_kernels", shape, name, dtype
                yield "sgd_mix", "teleport_kernels", shape, name, dtype
            yield "teleport_mix", "teleport_kernels", shape, name, f32
        for dtype in (f16, f64):
            yield "gossip_mix", "teleport_kernels", shape, "exponential", dtype
        for dtype in (f32, bf16):
            yield "consensus", "teleport_kernels", shape, "-", dtype
        yield "consensus", "mean, then distance", shape, "-", f32
        for name in ("ring", "exponential"):
            for op in ("gossip_mix", "sgd_mix"):
                for who in THEIRS[op]:
                    yield op, who, shape, name, f32
        for name, dtype in (("complete", f32), ("complete", bf16), ("exponential", bf16)):
            yield "gossip_mix", "dense matmul", shape, name, dtype
    for op in ("gossip_mix", "sgd_mix"):
        for shape in (shapes[place] for place in (1, 3, 4) if place < len(shapes)):
            for dtype in (f32, bf16):
                yield op, "teleport_kernels", shape, "fleet", dtype
            for who in THEIRS[op]:
                if who not in ("dense matmul", "state dicts"):  # too large, and too many parts
                    yield op, who, shape, "fleet", f32


def identity(case: tuple[Any, ...]) -> str:
    """Name a case as in gossip_mix-ring-64x250000-float32-teleport_kernels."""
    op, who, (k, width), name, dtype = case
    parts = op, name, f"{k}x{width}", str(dtype).removeprefix("torch."), who
    written = "-".join(part for part in parts if part != "-")
    return written.replace(", ", "_").replace(" + ", "_and_").replace(" ", "_")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    config = metafunc.config
    scale, device = config.getoption("--scale"), config.getoption("--device")
    chosen = "small" if scale == "small" else device
    every = [*cases(SHAPES[chosen]), *swept(SWEPT[chosen])]
    metafunc.parametrize("case", list(dict.fromkeys(every)), ids=identity)


def test_kernel(benchmark: Any, case: Any, device: torch.device, scale: str, untimed: bool) -> None:
    op, who, (k, width), name, dtype = case
    if who == "state dicts" and device.type == "cuda" and k > 64:
        pytest.skip("takes minutes: one launch for each entry and tensor")
    if who == "dense matmul" and dtype == torch.bfloat16 and device.type == "cpu" and k > 64:
        pytest.skip("takes up to an hour on a processor without AVX-512")
    sets = inputs(k, width, name, dtype, device, rotated=ROTATED if scale == "full" else 1)
    torch.compiler.reset()
    call = OPS[op].call if who == "teleport_kernels" else THEIRS[op][who](sets[0])
    check(op, who, call, sets[0])
    if untimed:
        return

    memory = new_memory(lambda: call(sets[0]), device)
    at = itertools.cycle(sets)
    repeat = 20 if device.type == "cuda" and scale == "full" else 1
    once = seconds(lambda: call(next(at)), device)
    rounds = 1 if scale == "small" else max(3, min(15, int(0.7 / (once * repeat + 1e-9))))

    def copy() -> None:
        i = next(at)
        i.out.copy_(i.x)

    copy_all, _ = together(copy, device, repeat)
    call_all, captured = together(lambda: call(next(at)), device, repeat)
    copies, taken = list[float](), list[float]()

    def before() -> None:
        copies.append(seconds(copy_all, device) / repeat)

    def timed() -> None:
        taken.append(seconds(call_all, device) / repeat)

    benchmark.pedantic(timed, setup=before, rounds=rounds, warmup_rounds=1)
    moved = bytes_moved(op, k, width, dtype.itemsize, momentum=True)
    copied = bytes_moved("gossip_mix", k, width, dtype.itemsize)
    pairs = list(zip(taken, copies, strict=True))[1:] or [(taken[0], copies[0])]
    if device.type == "cuda":
        benchmark.extra_info["host_seconds"] = enqueued(
            lambda: call(next(at)), device, 50 if scale == "full" else 1
        )
    benchmark.extra_info |= {
        "op": op,
        "who": who,
        "backend": tk.backends.choose(device) if who == "teleport_kernels" else "torch",
        "rows": k,
        "params": width,
        "graph": name,
        "nnz": sets[0].mixing.nnz,
        "dtype": str(dtype).removeprefix("torch."),
        "bytes": moved,
        "operations": operations(op, sets[0].mixing, width),
        "calls_a_round": repeat,
        "captured": captured,
        "swept": (k, width) not in SHAPES["small" if scale == "small" else device.type],
        "new_memory": memory / sets[0].x.nbytes,
        "seconds": statistics.median(t for t, _ in pairs),
        "gb_per_s": moved / statistics.median(t for t, _ in pairs) / 1e9,
        "copy_gb_per_s": copied / statistics.median(c for _, c in pairs) / 1e9,
        "times_copy": statistics.median(t / c for t, c in pairs),
        "times_copy_range": [min(t / c for t, c in pairs), max(t / c for t, c in pairs)],
        "share": statistics.median(moved / t / (copied / c) for t, c in pairs),
    }
    in_cpp = benchmark.extra_info["backend"] == "cpu" and cpu.available()
    if in_cpp and op != "consensus" and sets[0].mixing.nnz <= CACHED[0] * k:
        alone = k * width * in_cache(op, sets[0].mixing, dtype)
        benchmark.extra_info["times_copy_in_cache"] = alone / statistics.median(c for _, c in pairs)


def in_cache(op: str, mixing: Mixing, dtype: torch.dtype) -> float:
    """Return the seconds per value, for all cores together, if the rows are in their caches,
    without Python's checks and with the same number of neighbours per row."""
    k, width = CACHED
    hops = torch.arange(round(mixing.nnz / mixing.n_rows))
    near = regular((torch.arange(k)[:, None] + hops) % k)
    x, grad, momentum, out = torch.randn(4, k, width).to(dtype)
    step = Step(grad, torch.full((k,), LR), momentum, BETA) if op == "sgd_mix" else None
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    arguments, call = cpu.prepare(x, near, out, step), cpu.function()
    torch.set_num_threads(threads)
    once = min(seconds(lambda: call(arguments), x.device, 50) for _ in range(9))
    return once / (k * width * threads)


def together(
    call: Callable[[], object], device: torch.device, repeat: int
) -> tuple[Callable[[], object], bool]:
    """Return a function that makes `repeat` calls, and whether it launches them as one CUDA graph,
    as runs do. Single calls often take longer on the host than on the device."""

    def one_by_one() -> None:
        for _ in range(repeat):
            call()

    if device.type == "cpu":
        return one_by_one, False
    graph, stream = torch.cuda.CUDAGraph(), torch.cuda.current_stream(device)
    try:
        with torch.cuda.graph(graph):
            one_by_one()
    except RuntimeError:  # code that waits for the device cannot be captured
        return one_by_one, False
    finally:
        torch.cuda.set_stream(stream)  # a failed capture does not restore it
    return graph.replay, True


def enqueued(call: Callable[[], object], device: torch.device, repeat: int) -> float:
    """Measure the mean time of a call on the host, without the device's work."""
    torch.cuda.synchronize(device)
    began = time.perf_counter()
    for _ in range(repeat):
        call()
    taken = time.perf_counter() - began
    torch.cuda.synchronize(device)
    return taken / repeat


def new_memory(call: Callable[[], object], device: torch.device) -> int:
    """Return the most bytes that a call holds at once, besides its arguments."""
    if device.type == "cuda":
        torch.cuda.reset_peak_memory_stats(device)
        before = torch.cuda.memory_allocated(device)
        call()
        return torch.cuda.max_memory_allocated(device) - before
    with torch.autograd.profiler.profile(profile_memory=True) as profile:
        call()
    events = [e for e in profile.kineto_results.events() if e.name() == "[memory]"]
    sizes = [event.nbytes() for event in sorted(events, key=lambda event: event.start_ns())]
    return max(itertools.accumulate(sizes, initial=0))


def operations(op: str, mixing: Mixing, width: int) -> int:
    """Count the operations on floats: two for each entry of the matrix's distinct rows, and four
    for each value of a step with momentum or of the consensus."""
    entries = 0 if op == "consensus" else int(mixing.degrees[mixing.runs[:-1]].sum())
    step = 4 * mixing.n_rows * (op in ("sgd_mix", "consensus"))
    return (2 * entries + step) * width


def inputs(
    k: int, width: int, name: str, dtype: torch.dtype, device: torch.device, rotated: int
) -> list[Operands]:
    """Return sets of arguments to use in turn."""
    mixing = graph("ring" if name == "-" else name, k).to(device)
    count = max(2, -(-rotated // (4 * k * width * dtype.itemsize)))
    source, target = torch.randperm(k).to(device), torch.randperm(k).to(device)
    sets = buffers(k, width, dtype, device, count)
    return [Operands(*rows, mixing, source, target, LR, BETA) for rows in sets]


@functools.lru_cache(maxsize=2)
def buffers(
    k: int, width: int, dtype: torch.dtype, device: torch.device, count: int
) -> list[tuple[Tensor, ...]]:
    """Return x, grad, momentum and out of each set. They are cached for the next graph, since
    drawing them takes longer than mixing them."""
    rows = torch.randn(k, width, device=device).to(dtype)
    return [tuple(rows.roll(4 * s + i, 0) for i in range(4)) for s in range(count)]


def check(op: str, who: str, call: Call, i: Operands) -> None:
    """Check the first and last columns of a result: the kernels have the bits of the reference."""
    for columns in (slice(0, 100), slice(-100, None)):
        before = i._replace(momentum=i.momentum.clone())
        result = call(before)
        x, grad, momentum = (t[:, columns].clone() for t in (i.x, i.grad, i.momentum))
        part = i._replace(x=x, grad=grad, momentum=momentum, out=torch.empty_like(x))
        wanted = OPS[op].call(part, backend="reference")
        if who == "state dicts":
            result = torch.stack([torch.cat(list(model.values())) for model in result])
        if isinstance(wanted, tuple):  # the second is a sum over all columns
            result, wanted = result[0], wanted[0]
        found = result[..., columns]
        if who == "teleport_kernels":
            assert torch.equal(found, wanted), "the kernel's bits differ from the reference"
        else:
            bound = 2**-6 if i.x.dtype == torch.bfloat16 else 1e-4
            torch.testing.assert_close(found, wanted, rtol=bound, atol=bound)
