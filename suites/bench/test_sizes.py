"""Time the Triton kernels with one launch size changed at a time, and with the default sizes.

    pytest suites/bench/test_sizes.py --device cuda

A ratio above 1 means that the changed value is slower. Values that win on all devices belong in
kernels/teleport_kernels/backends/sizes.py.
"""

from __future__ import annotations

import contextlib
import copy
import statistics
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from test_kernels import Case, check, inputs, kernel

from teleport_kernels.backends import choose, sizes
from teleport_kernels.catalog import Operands
from teleport_kernels.roofline import seconds

OTHERS: dict[str, tuple[Any, Any]] = {
    "CACHE_BYTES": (96 * 1024, 224 * 1024),
    "PROGRAMS": (2, 8),
    "THREADS": (64, 256),
    "REGISTERS": (64, 255),
    "ACCESSES": (1, 4),
    "NARROWEST": (64, 256),
    "WIDEST": (512, 2048),
    "STREAMED": (4, 16),
    "ONCE": ("", "evict_last"),
}
SHAPES = {"full": [(64, 1_048_576), (1024, 65_536)], "small": [(8, 40)]}


@pytest.mark.parametrize("op", ["gossip_mix", "sgd_mix"])
@pytest.mark.parametrize("place", range(2))
@pytest.mark.parametrize(("name", "value"), [(n, v) for n, pair in OTHERS.items() for v in pair])
def test_size(
    benchmark: Any,
    name: str,
    value: Any,
    place: int,
    op: str,
    device: torch.device,
    scale: str,
    untimed: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if choose(device) != "triton" or place >= len(SHAPES[scale]):
        pytest.skip("only the Triton kernels have sizes")
    shape = SHAPES[scale][place]
    case = Case(op, "ring", shape)
    usual = inputs(case, device)
    other = usual._replace(mixing=copy.copy(usual.mixing))  # it keeps the sizes of its first call
    repeat = 20 if scale == "full" else 1

    @contextlib.contextmanager
    def changed() -> Iterator[None]:
        with monkeypatch.context() as patch:
            patch.setattr(sizes, name, value)
            yield

    def run(operands: Operands) -> float:
        return seconds(kernel(case, operands), device, repeat)

    def compare() -> None:
        with changed():
            taken = run(other)
        ratios.append(taken / run(usual))

    with changed():
        check(case, lambda _: kernel(case, other)(), other, exact=True)
    if untimed:
        return
    ratios: list[float] = []
    run(usual)
    benchmark.pedantic(compare, rounds=9 if repeat > 1 else 1)
    benchmark.extra_info |= {
        "size": name,
        "value": value,
        "instead_of": getattr(sizes, name),
        "op": op,
        "rows": shape[0],
        "params": shape[1],
        "times_default": statistics.median(ratios),
        "times_default_range": [min(ratios), max(ratios)],
    }
