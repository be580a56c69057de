"""Time the Triton kernels with one launch size changed at a time, and with the default sizes.

    pytest suites/bench/test_sizes.py --device cuda

A ratio above 1 means that the changed value is slower. Values that win on all devices belong in
kernels/teleport_kernels/backends/sizes.py.
"""

from __future__ import annotations

import copy
import itertools
from typing import Any

import pytest
from kernel_cases import Case, check, inputs, kernel
from races import Result, Results, entrant
from timing import Ratio, in_turns

from teleport_kernels.backends import choose, sizes
from teleport_kernels.roofline import seconds

pytestmark = pytest.mark.filterwarnings("ignore:Benchmark fixture was not used")  # if untimed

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
CHANGES = [(name, value) for name, pair in OTHERS.items() for value in pair]


@pytest.mark.parametrize(
    ("name", "value", "place", "op", "who"),
    [
        entrant(name, value, place, op, who, group=f"size-{name}-{value}-{place}-{op}")
        for (name, value), place, op, who in itertools.product(
            CHANGES, range(2), ("gossip_mix", "sgd_mix"), ("changed", "default")
        )
    ],
)
def test_size(benchmark, races, name, value, place, op, who, device, scale, monkeypatch):
    if choose(device) != "triton" or place >= len(SHAPES[scale]):
        pytest.skip("only the Triton kernels have sizes")
    rows, width = SHAPES[scale][place]
    case = Case(op, "ring", (rows, width))
    repeat = 1 if races.is_brief else 20

    def race(entrants: list[str]) -> Results:
        usual = inputs(case, device)
        other = usual._replace(mixing=copy.copy(usual.mixing))  # it keeps its first call's sizes

        def changed() -> float:
            with monkeypatch.context() as patch:
                patch.setattr(sizes, name, value)
                return seconds(kernel(case, other), device, repeat)

        with monkeypatch.context() as patch:
            patch.setattr(sizes, name, value)
            check(case, lambda _: kernel(case, other)(), other, exact=True)
        if races.is_untimed:
            return {each: Result([], {}) for each in entrants}
        default = kernel(case, usual)
        seconds(default, device)  # compiles it
        timers = {"changed": changed, "default": lambda: seconds(default, device, repeat)}
        times = in_turns(timers, races.turns)
        facts = {"size": name, "value": value, "instead_of": getattr(sizes, name)}
        facts |= {"op": op, "rows": rows, "params": width}
        facts |= Ratio.of(times["changed"], times["default"]).facts("times_default")
        return {"changed": Result(times["changed"], facts), "default": Result(times["default"], {})}

    races.enter(benchmark, who, race)
