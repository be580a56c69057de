"""Time the mixing kernels, next to a copy of the same rows and to the best form of plain torch.

    pytest suites/bench/test_kernels.py --benchmark-json=kernels.json
    teleport-bench kernels --json kernels.json

Every result is checked before it is timed. Each call has the same tensors, as in a training loop,
so small ones are in the cache. Each case of kernel_cases.py is a race of `teleport_kernels` against
the fastest rival of kernel_rivals.py: `eager` without `torch.compile`, and `torch` of all. What
Triton mixes on the chip is also timed through the scratch buffer. The floor of `sgd_mix` is torch's
fused SGD step without any gossip, which moves the same bytes.
"""

from __future__ import annotations

import functools
import math
import statistics
from collections.abc import Callable
from typing import Any

import kernel_cases
import kernel_rivals
import pytest
import torch
from graphs import regular
from kernel_cases import BETA, DIFFERENCES, LR, NEW, ROUND, SHAPES, TELEPORT, Case, check, kernel
from kernel_rivals import COMPILED
from races import Races, Result, Results, entrant
from timing import Ratio, fastest, in_turns

import teleport_kernels as tk
from teleport_kernels import Mixing
from teleport_kernels.backends import cpu
from teleport_kernels.backends.reference import Step
from teleport_kernels.catalog import Operands
from teleport_kernels.roofline import bytes_moved, copier, seconds

pytestmark = pytest.mark.filterwarnings("ignore")  # sparse tensors and the compiler warn a lot

OURS, EAGER, THEIRS = "teleport_kernels", "eager", "torch"
CACHED = 16, 1000
"""Rows and parameters that a core's second-level cache holds, with their gradients and results."""
SAMPLE_SECONDS = 2e-3
"""Shorter calls are repeated until a sample takes this long."""
WARMING_CALLS = 4
"""The untimed calls before a short sample on a CPU. The last cache of an AMD EPYC takes so many to
adapt to an entrant, whose second call may still take three times as long."""
PROBE_CALLS = 20
"""The calls of a CUDA graph whose time tells how many a sample needs."""
SCRATCH = "scratch"
"""The timer of our kernel through the scratch buffer, in cases that it mixes on the chip."""
STEP = "step"
"""The timer of torch's fused SGD step alone, in cases of `sgd_mix` that move no model."""

RIVALS = {
    "gossip_mix": kernel_rivals.gossip,
    "teleport_mix": kernel_rivals.teleport,
    "sgd_mix": kernel_rivals.step,
    "consensus": kernel_rivals.consensus,
    DIFFERENCES: kernel_rivals.differences,
    TELEPORT: kernel_rivals.step_and_teleport,
    ROUND: kernel_rivals.step_and_teleport,
}


def sizes_of(config: pytest.Config) -> str:
    """Return the key of the `SHAPES` that the options ask for."""
    return "small" if config.option.scale == "small" else torch.device(config.option.device).type


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    sizes = sizes_of(metafunc.config)
    file = metafunc.config.option.cases
    raced = kernel_cases.chosen(file) if file else kernel_cases.raced(sizes)
    every = [(case, who) for case in raced for who in (OURS, EAGER, THEIRS)]
    every += [(case, OURS) for case in kernel_cases.unraced(sizes) if not file]
    entrants = [
        entrant(
            case,
            who,
            group=case.name(),
            name=f"{case.name()}-{who}",
            rival=who != OURS,
            compiles=who == THEIRS,
            standard=who != THEIRS and kernel_cases.is_standard(case, sizes),
        )
        for case, who in every
    ]
    metafunc.parametrize(("case", "who"), entrants)


def test_kernel(benchmark, races, case, who, device, pytestconfig):
    races.enter(
        benchmark, who, functools.partial(race, case, device, sizes_of(pytestconfig), races)
    )


def race(
    case: Case, device: torch.device, sizes: str, races: Races, entrants: list[str]
) -> Results:
    """Check and time our kernel, a copy, and the rivals among the entrants."""
    i = kernel_cases.inputs(case, device)
    for _ in range(2):  # the second call repeats the first by its plan, as the timed ones do
        check(case, lambda _: kernel(case, i)(), i, exact=True)
    calls = {OURS: kernel(case, i)}
    backend = tk.backends.choose(device)
    strategy = kernel_cases.strategy(case, i, backend)
    facts: dict[str, dict[str, Any]] = {OURS: {"backend": backend, "strategy": strategy}}
    if strategy == "on_chip":
        calls[SCRATCH] = kernel_cases.through_scratch(calls[OURS])
        check(case, lambda _: calls[SCRATCH](), i, exact=True)
    if case.variant == ROUND:
        calls = {who: kernel_cases.with_new_nodes(call, i) for who, call in calls.items()}
    # at a small scale, one case is enough to try the compiler
    may_compile = sizes != "small" or case == Case("gossip_mix", "ring", SHAPES["small"][0])
    for who in (who for who in entrants if who != OURS):
        if best := best_rival(
            case, i, compiles=may_compile and who == THEIRS, brief=races.is_brief
        ):
            calls[who], facts[who] = best
    if races.is_untimed:
        return {who: Result([], {}) for who in facts}

    (rows, width), k = case.shape, i.mixing.n_rows
    source, *_, result = (each[:k] for each in kernel_cases.buffers(case.shape, case.dtype, device))
    calls = {"copy": copier(source, result), **calls}
    if case.op == "sgd_mix" and not case.variant:
        calls[STEP] = kernel_rivals.step_alone(i)
    how = {"brief": races.is_brief, "least": kernel_cases.least_calls(case, i)}
    timers = {who: CallTimer(call, device, **how) for who, call in calls.items()}
    times = in_turns(timers, races.turns)
    if SCRATCH in times:
        facts[OURS]["scratch_seconds"] = statistics.median(times[SCRATCH])
        facts[OURS] |= Ratio.of(times[SCRATCH], times[OURS]).facts("scratch_times_ours")
    if STEP in times:
        facts[OURS] |= Ratio.of(times[OURS], times[STEP]).facts("times_step")

    moved = bytes_moved(case.op, k, width, case.dtype.itemsize, momentum=True)
    copied = bytes_moved("gossip_mix", k, width, case.dtype.itemsize)
    copy = statistics.median(times["copy"])
    if device.type == "cuda":
        facts[OURS]["host_seconds"] = enqueued(calls[OURS], device, 1 if races.is_brief else 50)
    elif backend == "cpu" and cpu.available() and is_sparse_mix(case, i.mixing):
        of_value = in_cache(case.op, i.mixing, case.dtype)
        facts[OURS]["times_copy_in_cache"] = k * width * of_value / copy

    def describe(who: str) -> dict[str, Any]:
        taken = statistics.median(times[who])
        times_copy = Ratio.of(times[who], times["copy"])
        return {
            "calls_a_round": timers[who].repeat,
            "captured": timers[who].is_captured,
            "op": case.op,
            "who": who,
            "backend": "torch",
            "rows": rows,
            "params": width,
            "graph": case.graph,
            "dtype": str(case.dtype).removeprefix("torch."),
            "variant": case.variant,
            "bytes": moved,
            "operations": operations(case.op, i.mixing, width),
            "swept": case.shape not in SHAPES[sizes] or case.variant == ROUND,
            "seconds": taken,
            "gb_per_s": moved / taken / 1e9,
            "copy_gb_per_s": copied / copy / 1e9,
            **times_copy.facts("times_copy"),
            "share": moved / copied / times_copy.median,
            **facts[who],
            **({} if who == OURS else Ratio.of(times[who], times[OURS]).facts("times_ours")),
            **({} if case.matrix is None else {"chosen": True}),
        }

    return {who: Result(times[who], describe(who)) for who in facts}


def best_rival(
    case: Case, i: Operands, *, compiles: bool, brief: bool = False
) -> tuple[Callable[[], Any], dict[str, Any]] | None:
    """Time all rivals as a race does. Return the fastest, with its name, all times and failures."""
    if compiles:
        torch.compiler.reset()
    calls, wrong, unsupported = {}, [], []
    rivals = RIVALS.get(case.variant) or RIVALS.get(case.op)
    for name, prepare in rivals(i).items() if rivals else ():
        if COMPILED in name and not compiles:
            continue
        try:
            call = prepare()
            check(case, call, i, exact=False)
        except kernel_rivals.NotApplicableError:
            continue
        except kernel_cases.WrongResultError:
            wrong.append(name)
            continue
        except Exception as error:  # as without a compiler, or for a dtype that the device lacks
            unsupported.append(f"{name} ({type(error).__name__})")
            continue
        calls[name] = functools.partial(call, i.out)
        if case.variant == NEW:  # in huge pages, like ours
            calls[name] = lambda call=call: call(cpu.new_rows(i.x, len(i.x)))
        elif case.variant == ROUND:
            calls[name] = kernel_cases.with_new_nodes(calls[name], i)
    if not calls:
        return None
    how = {"brief": brief, "least": kernel_cases.least_calls(case, i)}
    timers = {name: CallTimer(call, i.x.device, **how) for name, call in calls.items()}
    best, times = fastest(timers, turns=0 if brief else 3)
    tried = "; ".join(f"{name}: {taken * 1e6:.0f}" for name, taken in times.items())
    left_out = {"failed": "; ".join(wrong), "not_supported": "; ".join(unsupported)}
    return calls[best], {"rival": best, "microseconds_tried": tried} | left_out


class CallTimer:
    """Returns the seconds of one call, as a mean of `repeat` calls: 1 if `brief`, and else enough
    for `SAMPLE_SECONDS`, but no fewer than `least`."""

    def __init__(
        self, call: Callable[[], object], device: torch.device, *, brief: bool, least: int = 1
    ) -> None:
        self._call = call
        self._device = device
        if device.type == "cuda" and not brief:
            seconds(call, device)  # the first call of a kernel loads it
        once = seconds(call, device)
        self._is_short = once < 5 * SAMPLE_SECONDS
        self._warming = 1 if brief or device.type == "cuda" else WARMING_CALLS
        if brief:
            self.repeat = 1
        elif not self._is_short:
            self.repeat = least
        else:
            if device.type == "cuda":  # a single call takes much longer than one in a graph
                probe, _ = together(call, device, PROBE_CALLS)
                once = min(seconds(probe, device) for _ in range(2)) / PROBE_CALLS
            else:
                once = min(once, seconds(call, device))
            self.repeat = max(least, math.ceil(SAMPLE_SECONDS / once))
        self._sample, self.is_captured = together(call, device, self.repeat)

    def __call__(self) -> float:
        if self._is_short:  # the tensors may fit into a cache, which has a rival's now
            seconds(self._call, self._device, self._warming)
        return seconds(self._sample, self._device) / self.repeat


def is_sparse_mix(case: Case, mixing: Mixing) -> bool:
    """Tell whether `in_cache` can imitate the arithmetic of a case."""
    is_plain = case.op in ("gossip_mix", "sgd_mix") and not case.variant and case.matrix is None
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
    taken = seconds(call, torch.device("cpu"), repeat)
    torch.cuda.synchronize(device)
    return taken


def operations(op: str, mixing: Mixing, width: int) -> int:
    """Count the operations on floats: two for each entry of the matrix's distinct rows, and four
    for each value of a step with momentum or of the consensus."""
    entries = 0 if op == "consensus" else int(mixing.degrees[mixing.runs[:-1]].sum())
    step = 4 * mixing.n_rows * (op in ("sgd_mix", "consensus"))
    return (2 * entries + step) * width
