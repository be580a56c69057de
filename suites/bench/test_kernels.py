"""Time the mixing kernels, next to a copy of the same rows and to the best form of plain torch.

    pytest suites/bench/test_kernels.py --benchmark-json=kernels.json
    teleport-bench kernels --json kernels.json

Every result is checked before it is timed. Each call has the same tensors, as in a training loop,
so small ones are in the cache. What is compared is timed in turns, since the speed of a shared
machine changes: a copy before the kernel, and both before the best rival of kernel_rivals.py.
"""

from __future__ import annotations

import functools
import math
import statistics
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import kernel_rivals
import pytest
import torch
from graphs import graph, regular
from kernel_rivals import COMPILED, Call
from torch import Tensor

import teleport_kernels as tk
from teleport_kernels import Mixing
from teleport_kernels.backends import cpu
from teleport_kernels.backends.reference import Step
from teleport_kernels.catalog import OPS, Operands
from teleport_kernels.roofline import bytes_moved, seconds

pytestmark = pytest.mark.filterwarnings("ignore")  # sparse tensors and the compiler warn a lot

OURS, THEIRS = "teleport_kernels", "torch"
SHAPES = {
    # wide; the MLP of the suites; the most nodes of `versus`; a fleet of quadratics; tiny
    "cpu": [(64, 250_000), (64, 25_450), (1024, 2_900), (20_000, 50), (16, 1_000)],
    "cuda": [(64, 1_048_576), (1024, 65_536), (1024, 25_450), (20_000, 50), (25, 44_470)],
    "small": [(8, 1000), (64, 250)],
}
SWEPT = {"cpu": 4, "cuda": 6, "small": 2}
"""Number of further sizes of 64 rows on a ring: from 1 MiB on, each four times the last."""
CACHED = 16, 1000
"""Rows and parameters that a core's second-level cache holds, with their gradients and results."""
LR, BETA = 0.1, 0.9
SAMPLE_SECONDS = 2e-3
"""Shorter calls are repeated until a sample takes this long."""

DIFFERENCES, NEW = "differences", "new result"
RIVALS = {
    "gossip_mix": kernel_rivals.gossip,
    "teleport_mix": kernel_rivals.teleport,
    "sgd_mix": kernel_rivals.step,
    "consensus": kernel_rivals.consensus,
    DIFFERENCES: kernel_rivals.differences,
}


class Case(NamedTuple):
    """What is computed."""

    op: str
    graph: str
    shape: tuple[int, int]
    dtype: torch.dtype = torch.float32
    variant: str = ""
    """`DIFFERENCES`, `NEW` for a call without `out=`, or nothing."""

    def name(self) -> str:
        """Return a name such as gossip_mix-ring-64x250000-float32."""
        shape, dtype = "x".join(map(str, self.shape)), str(self.dtype).removeprefix("torch.")
        parts = self.op, self.graph, shape, dtype, self.variant.replace(" ", "_")
        return "-".join(part for part in parts if part not in ("", "-"))


def raced(shape: tuple[int, int]) -> Iterator[Case]:
    """Yield the cases of a shape in which the kernels race against torch."""
    rows, _ = shape
    # a matrix with all its entries stores the square of the rows
    graphs = ["ring", "exponential", *["complete"] * (rows <= 1024), *["dense"] * (rows <= 64)]
    for dtype in (torch.float32, torch.bfloat16):
        for op in ("gossip_mix", "sgd_mix"):
            for name in (*graphs, *["fleet"] * (rows > 1024)):
                yield Case(op, name, shape, dtype)
        yield Case("teleport_mix", "ring", shape, dtype)
    yield Case("consensus", "-", shape)
    for op in ("gossip_mix", "sgd_mix"):
        yield Case(op, "ring", shape, variant=NEW)
    if rows <= 64:
        yield Case("gossip_mix", "complete", shape, variant=DIFFERENCES)


def unraced(shape: tuple[int, int]) -> Iterator[Case]:
    """Yield the cases of a shape that are only compared with a copy."""
    for name in ("regular", "base"):
        yield Case("gossip_mix", name, shape)
        yield Case("sgd_mix", name, shape)
    for dtype in (torch.float16, torch.float64):
        yield Case("gossip_mix", "exponential", shape, dtype)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    config = metafunc.config
    scale, device = config.getoption("--scale"), config.getoption("--device")
    chosen = "small" if scale == "small" else device
    races = [case for shape in SHAPES[chosen] for case in raced(shape)]
    races += [Case("gossip_mix", "ring", (64, 4096 * 4**i)) for i in range(SWEPT[chosen])]
    every = [(case, who) for case in dict.fromkeys(races) for who in (OURS, THEIRS)]
    every += [(case, OURS) for shape in SHAPES[chosen][:3] for case in unraced(shape)]
    metafunc.parametrize(("case", "who"), every, ids=[f"{c.name()}-{who}" for c, who in every])


def test_kernel(
    benchmark: Any, case: Case, who: str, device: torch.device, scale: str, untimed: bool
) -> None:
    i = inputs(case, device)
    (rows, width), k = case.shape, i.mixing.n_rows
    check(case, lambda _: kernel(case, i)(), i, exact=True)
    source, result = i.x[:k], i.out[:k]
    calls = {"copy": lambda: result.copy_(source), OURS: kernel(case, i)}
    if who == THEIRS:
        # at a small scale, one case is enough to try the compiler
        compiles = scale == "full" or case == Case("gossip_mix", "ring", SHAPES["small"][0])
        calls[THEIRS], benchmark.extra_info = best_rival(case, i, compiles=compiles)
    if untimed:
        return

    benchmark.group = case.name()
    times = timed_in_turns(benchmark, calls, device, small=scale == "small")
    moved = bytes_moved(case.op, k, width, case.dtype.itemsize, momentum=True)
    copied = bytes_moved("gossip_mix", k, width, case.dtype.itemsize)
    taken, copy = statistics.median(times[who]), statistics.median(times["copy"])
    facts = benchmark.extra_info
    facts |= {
        "op": case.op,
        "who": who,
        "backend": tk.backends.choose(device) if who == OURS else "torch",
        "rows": rows,
        "params": width,
        "graph": case.graph,
        "dtype": str(case.dtype).removeprefix("torch."),
        "variant": case.variant,
        "bytes": moved,
        "operations": operations(case.op, i.mixing, width),
        "swept": case.shape not in SHAPES["small" if scale == "small" else device.type],
        "seconds": taken,
        "gb_per_s": moved / taken / 1e9,
        "copy_gb_per_s": copied / copy / 1e9,
        **ratio("times_copy", times[who], times["copy"]),
    }
    facts["share"] = moved / copied / facts["times_copy"]
    if who == THEIRS:
        facts |= ratio("times_ours", times[THEIRS], times[OURS])
    elif device.type == "cuda":
        facts["host_seconds"] = enqueued(calls[OURS], device, 50 if scale == "full" else 1)
    elif facts["backend"] == "cpu" and cpu.available() and is_sparse_mix(case, i.mixing):
        facts["times_copy_in_cache"] = k * width * in_cache(case.op, i.mixing, case.dtype) / copy


def kernel(case: Case, i: Operands, **how: Any) -> Callable[[], Any]:
    """Return the call of our op."""
    if case.variant == DIFFERENCES:
        how["differences"] = True
    return functools.partial(
        OPS[case.op].call, i._replace(out=None) if case.variant == NEW else i, **how
    )


def best_rival(
    case: Case, i: Operands, *, compiles: bool
) -> tuple[Callable[[], Any], dict[str, Any]]:
    """Try all rivals. Return the fastest, and facts: its name, all times, and those that fail."""
    torch.compiler.reset()
    calls, times, failed = {}, {}, []
    rivals = RIVALS.get(case.variant) or RIVALS.get(case.op)
    for name, prepare in rivals(i).items() if rivals else ():
        if COMPILED in name and not compiles:
            continue
        try:
            call = prepare()
            check(case, call, i, exact=False)
        except NotImplementedError:  # it does not apply
            continue
        except Exception:  # as without a compiler, or if torch computes a wrong result
            failed.append(name)
            continue
        if case.variant == NEW:  # in huge pages, like ours
            calls[name] = lambda call=call: call(cpu.new_rows(i.x, len(i.x)))
        else:
            calls[name] = functools.partial(call, i.out)
        times[name] = seconds(calls[name], i.x.device)
    if not calls:
        pytest.skip("torch has no rival here")
    for name in 3 * [name for name in calls if times[name] < 2 * min(times.values())]:
        repeat = math.ceil(SAMPLE_SECONDS / times[name])
        times[name] = min(times[name], seconds(calls[name], i.x.device, repeat))
    best = min(times, key=times.__getitem__)
    tried = "; ".join(f"{name}: {taken * 1e6:.0f}" for name, taken in times.items())
    return calls[best], {"rival": best, "microseconds_tried": tried, "failed": "; ".join(failed)}


def timed_in_turns(
    benchmark: Any, calls: dict[str, Callable[[], Any]], device: torch.device, *, small: bool
) -> dict[str, list[float]]:
    """Return the seconds of each call in each round. pytest-benchmark gets those of the last."""
    *others, last = calls
    once = min(seconds(calls[last], device) for _ in range(2))
    repeat = 1 if small else 20 if device.type == "cuda" else math.ceil(SAMPLE_SECONDS / once)
    samples = {name: together(call, device, repeat) for name, call in calls.items()}
    times: dict[str, list[float]] = {name: [] for name in calls}

    def time_one(name: str) -> None:
        times[name].append(seconds(samples[name][0], device) / repeat)

    def warm(name: str) -> None:
        if once < 5 * SAMPLE_SECONDS:  # the tensors may fit into a cache, which has other ones now
            seconds(calls[name], device)

    def before() -> None:
        for name in others:
            warm(name)
            time_one(name)
        warm(last)

    rounds = 1 if small else max(5, min(15, int(0.3 / (once * repeat))))
    benchmark.pedantic(lambda: time_one(last), setup=before, rounds=rounds)
    benchmark.extra_info |= {"calls_a_round": repeat, "captured": samples[last][1]}
    return times


def ratio(name: str, times: list[float], others: list[float]) -> dict[str, Any]:
    """Return the median and the range of the ratios of times from the same rounds."""
    ratios = [round(a / b, 4) for a, b in zip(times, others, strict=True)]
    return {name: statistics.median(ratios), f"{name}_range": [min(ratios), max(ratios)]}


def is_sparse_mix(case: Case, mixing: Mixing) -> bool:
    """Tell whether `in_cache` can imitate the arithmetic of a case."""
    is_plain = case.op in ("gossip_mix", "sgd_mix") and not case.variant
    return is_plain and mixing.nnz < CACHED[0] * mixing.n_rows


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


def operations(op: str, mixing: Mixing, width: int) -> int:
    """Count the operations on floats: two for each entry of the matrix's distinct rows, and four
    for each value of a step with momentum or of the consensus."""
    entries = 0 if op == "consensus" else int(mixing.degrees[mixing.runs[:-1]].sum())
    step = 4 * mixing.n_rows * (op in ("sgd_mix", "consensus"))
    return (2 * entries + step) * width


def inputs(case: Case, device: torch.device) -> Operands:
    """Return the arguments of a case. An eighth of the rows teleport, or all of a few."""
    rows, _ = case.shape
    teleports = case.op == "teleport_mix"
    k = rows // 8 if teleports and rows > 32 else rows
    mixing = graph("ring" if case.graph == "-" else case.graph, k).to(device)
    source, target = (torch.randperm(rows)[:k].to(device) if teleports else None for _ in range(2))
    return Operands(*buffers(case.shape, case.dtype, device), mixing, source, target, LR, BETA)


@functools.lru_cache(maxsize=1)
def buffers(shape: tuple[int, int], dtype: torch.dtype, device: torch.device) -> list[Tensor]:
    """Return x, grad, momentum and out. They are kept for the next case, since drawing them takes
    longer than mixing them."""
    rows = torch.randn(shape, device=device).to(dtype)
    return [rows.roll(i, 0) for i in range(4)]


def check(case: Case, call: Call, i: Operands, *, exact: bool) -> None:
    """Compare the first and last columns of a result with the reference. exact: bit for bit."""
    columns = torch.arange(i.x.shape[1], device=i.x.device)
    columns = torch.cat([columns[:20], columns[-20:]])
    for rows in (i.x, i.momentum):  # many steps in place have made their values large
        rows[:, columns] = torch.randn_like(rows[:, columns])
    part = Operands(*(rows[:, columns].contiguous() for rows in i[:4]), *i[4:])
    wanted, result = kernel(case, part, backend="reference")(), call(i.out)
    if isinstance(wanted, tuple):  # the second is a sum over all columns
        result, wanted = result[0], wanted[0]
    bound = 0 if exact else 2**-4 if case.dtype == torch.bfloat16 else 1e-4
    torch.testing.assert_close(result[..., columns], wanted, rtol=bound, atol=bound)
