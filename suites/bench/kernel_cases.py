"""The cases of test_kernels.py: their names, their tensors, and the check of a result.

Users compare saved benchmarks by name, so a case whose work changes must get a new name.
"""

from __future__ import annotations

import ctypes
import functools
import itertools
import math
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import torch
from graphs import graph
from kernel_rivals import Call
from torch import Tensor

from teleport_kernels import Mixing
from teleport_kernels.backends import cpu, strategies
from teleport_kernels.backends.reference import Step
from teleport_kernels.backends.sizes import second_level_bytes
from teleport_kernels.catalog import OPS, Operands, moving_rows
from teleport_kernels.tensors import accumulation_dtype

SHAPES = {
    # wide; the MLP of the suites; the most nodes of `versus`; a fleet of quadratics; tiny
    "cpu": [(64, 250_000), (64, 25_450), (1024, 2_900), (20_000, 50), (16, 1_000)],
    "cuda": [(64, 1_048_576), (1024, 65_536), (1024, 25_450), (20_000, 50), (25, 44_470)],
    "small": [(8, 1000), (64, 250)],
}
SWEPT = {"cpu": 4, "cuda": 6, "small": 2}
"""Number of further sizes of 64 rows on a ring: from 1 MiB on, each four times the last."""
BY_NODES = {
    "cpu": [(n, 25_450) for n in (16, 64, 256, 1024)],
    "cuda": [(n, 25_450) for n in (16, 64, 256, 1024, 4096)],
    "small": [(16, 250), (64, 250)],
}
"""The shapes at which a round of D-SGD is compared with one of TELEPORTATION."""
ON_CHIP = {"cuda": [(16, 1_048_576), (32, 1_048_576)]}
"""Further shapes of the fused teleport, at which the chip is compared with the scratch."""
ACTIVE = 16
TARGET_SETS = 1024
"""The number of calls after which the targets of a round repeat."""
LR, BETA = 0.1, 0.9

DIFFERENCES = "differences"
NEW = "new result"
"""A call without `out=`."""
TELEPORT = "teleport"
"""`sgd_mix` with `source` and `target`, in place."""
ROUND = f"{ACTIVE} active"
"""The same as in a round of TELEPORTATION: each call moves the last one's rows to new ones."""


class WrongResultError(AssertionError):
    """A call has run, and its result is not that of the reference."""


class Case(NamedTuple):
    """What is computed."""

    op: str
    graph: str
    shape: tuple[int, int]
    dtype: torch.dtype = torch.float32
    variant: str = ""
    """One of the four above, or nothing."""
    matrix: Mixing | None = None
    """That of a topology which the user has chosen. Other graphs come from graphs.py."""

    def name(self) -> str:
        """Return a name such as gossip_mix-ring-64x250000-float32."""
        shape, dtype = "x".join(map(str, self.shape)), str(self.dtype).removeprefix("torch.")
        origin = "" if self.matrix is None else "chosen"
        parts = origin, self.op, self.graph, shape, dtype, self.variant.replace(" ", "_")
        return "-".join(part for part in parts if part not in ("", "-"))


def raced(sizes: str) -> list[Case]:
    """List the cases in which the kernels race against torch. sizes: a key of `SHAPES`."""
    cases = [case for shape in SHAPES[sizes] for case in _raced_at(shape)]
    cases += [Case("gossip_mix", "ring", (64, 4096 * 4**i)) for i in range(SWEPT[sizes])]
    for shape, name in itertools.product(BY_NODES[sizes], ("ring", "exponential")):
        cases += [Case("sgd_mix", name, shape, variant=variant) for variant in ("", ROUND)]
    for shape, name in itertools.product(ON_CHIP.get(sizes, ()), ("ring", "exponential")):
        cases.append(Case("sgd_mix", name, shape, variant=TELEPORT))
    return list(dict.fromkeys(cases))


def _raced_at(shape: tuple[int, int]) -> Iterator[Case]:
    rows, _ = shape
    # a matrix with all its entries stores the square of the rows
    graphs = ["ring", "exponential", "base-2", "irregular"]
    graphs += ["complete"] * (rows <= 1024) + ["dense"] * (rows <= 64)
    for dtype in (torch.float32, torch.bfloat16):
        for op in ("gossip_mix", "sgd_mix"):
            for name in (*graphs, *["fleet"] * (rows > 1024)):
                yield Case(op, name, shape, dtype)
        yield Case("teleport_mix", "ring", shape, dtype)
        yield Case("sgd_mix", "ring", shape, dtype, TELEPORT)
    yield Case("sgd_mix", "exponential", shape, variant=TELEPORT)
    yield Case("consensus", "-", shape)
    for op in ("gossip_mix", "sgd_mix"):
        yield Case(op, "ring", shape, variant=NEW)
    if rows <= 64:
        yield Case("gossip_mix", "nearly-dense", shape)
        yield Case("gossip_mix", "complete", shape, variant=DIFFERENCES)


def unraced(sizes: str) -> Iterator[Case]:
    """Yield the cases that are only compared with a copy."""
    for shape in SHAPES[sizes][:3]:
        for name in ("regular", "base"):
            yield Case("gossip_mix", name, shape)
            yield Case("sgd_mix", name, shape)
        for dtype in (torch.float16, torch.float64):
            yield Case("gossip_mix", "exponential", shape, dtype)


def is_standard(case: Case, sizes: str) -> bool:
    """Tell whether `pytest --benchmark-only` times a case."""
    is_usual = case.dtype == torch.float32 and case.variant in ("", TELEPORT)
    is_sparse = case.graph in ("ring", "exponential", "-")
    return is_usual and is_sparse and case.shape in SHAPES[sizes][1:3]


def chosen(file: Path) -> list[Case]:
    """Read the cases that `teleport-bench kernels` has made of its options."""
    return [Case(**fields) for fields in torch.load(file, weights_only=True)]


def inputs(case: Case, device: torch.device) -> Operands:
    """Return the arguments of a case."""
    rows, _ = case.shape
    is_fused = case.variant in (TELEPORT, ROUND)
    k, source, target = rows, None, None
    if is_fused or case.op == "teleport_mix":
        k = ACTIVE if case.variant == ROUND else moving_rows(rows)
        source, target = _draw_nodes(rows, k, 2, device)
    mixing = case.matrix
    if mixing is None:
        mixing = graph("ring" if case.graph == "-" else case.graph, k)
    x, grad, momentum, out = buffers(case.shape, case.dtype, device)
    tensors = x, grad[:k], momentum[:k], x if is_fused else out
    return Operands(*tensors, mixing.to(device), source, target, LR, BETA)


def _draw_nodes(n: int, k: int, count: int, device: torch.device) -> list[Tensor]:
    """Draw k of n nodes `count` times, alike in every process."""
    generator = torch.Generator().manual_seed(0)
    return [torch.randperm(n, generator=generator)[:k].to(device) for _ in range(count)]


@functools.lru_cache(maxsize=1)
def buffers(shape: tuple[int, int], dtype: torch.dtype, device: torch.device) -> list[Tensor]:
    """Return x, grad, momentum and out. They are kept for the next case, since drawing them takes
    longer than mixing them."""
    rows = torch.randn(shape, device=device).to(dtype)
    return [rows.roll(i, 0) for i in range(4)]


def kernel(case: Case, i: Operands, **how: Any) -> Callable[[], Any]:
    """Return the call of our op."""
    if case.variant == DIFFERENCES:
        how["differences"] = True
    return functools.partial(
        OPS[case.op].call, i._replace(out=None) if case.variant == NEW else i, **how
    )


def has_strategies(case: Case) -> bool:
    """Tell whether our backends have several ways to compute a case."""
    return case.op != "consensus" and case.variant != DIFFERENCES


def prepared(case: Case, i: Operands) -> ctypes.Structure:
    """Return the arguments that the C++ gets for a case with strategies."""
    lr = torch.full((len(i.grad),), i.lr, dtype=accumulation_dtype(case.dtype))
    step = Step(i.grad, lr, i.momentum, i.beta) if case.op == "sgd_mix" else None
    return cpu.prepare(i.x, i.mixing, i.out, step, i.source, i.target)


def strategy(case: Case, i: Operands, backend: str) -> str | None:
    """Return Triton's strategy for a case, or the path of the C++, which runs the case to tell."""
    if not has_strategies(case):
        return None
    if backend != "triton":
        return cpu.mix_by(prepared(case, i)) if backend == "cpu" and cpu.available() else None
    mix = strategies.Mix(i.mixing, i.x, case.op == "sgd_mix", i.out is i.x, i.source is not None)
    return strategies.choose(mix).name


def through_scratch(call: Callable[[], Any]) -> Callable[[], Any]:
    """Let Triton compute a call through the scratch buffer, whatever it would choose."""
    return strategies.force("scratch")(call)


def least_calls(case: Case, i: Operands) -> int:
    """Count the calls of a CUDA graph whose targets together exceed the cache several times.

    Each replay has the same targets, so fewer would find them in the cache.
    """
    if case.variant != ROUND or not i.x.is_cuda:
        return 1
    return min(TARGET_SETS, math.ceil(4 * second_level_bytes(i.x.device) / i.grad.nbytes))


def with_new_nodes(call: Callable[[], Any], i: Operands) -> Callable[[], Any]:
    """Let a call move the models on each time, so that it only finds a target in the cache as often
    as a run would."""
    # each entrant draws its own, or it would find the rows that its rival has just written
    drawn = torch.rand(TARGET_SETS, len(i.x)).argsort(1)[:, : len(i.target)]
    targets = itertools.cycle(drawn.to(i.x.device).contiguous().unbind())

    def move() -> Any:
        i.source.copy_(i.target)
        i.target.copy_(next(targets))
        return call()

    return move


def check(case: Case, call: Call, i: Operands, *, exact: bool) -> None:
    """Compare columns from all over a result with the reference. exact: bit for bit."""
    columns = torch.arange(i.x.shape[1], device=i.x.device)
    gap = len(columns) // (4096 if exact and i.x.is_cuda else 24) | 1  # odd, to meet every lane
    columns = torch.cat([columns[:20], columns[20:-20:gap], columns[20:][-20:]])
    for rows in (i.x, i.momentum):  # many steps in place have made their values large
        rows[:, columns] = torch.randn_like(rows[:, columns])
    part = Operands(*(rows[:, columns].contiguous() for rows in i[:4]), *i[4:])
    wanted, result = kernel(case, part, backend="reference")(), call(i.out)
    if isinstance(wanted, tuple):  # the second is a sum over all columns
        result, wanted = result[0], wanted[0]
    result = result[..., columns]
    if i.out is i.x and not exact:  # a rival may overwrite the rows that it reads
        result, wanted = result[i.target], wanted[i.target]
    bound = 0 if exact else {torch.bfloat16: 2**-4, torch.float16: 2**-7}.get(case.dtype, 1e-4)
    try:
        torch.testing.assert_close(result, wanted, rtol=bound, atol=bound)
    except AssertionError as error:
        raise WrongResultError(error) from None
