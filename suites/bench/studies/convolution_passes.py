"""Times the three passes of a network's convolutions, against the measured peak of one core.

Products are counted by the definition of a convolution. Winograd's algorithm needs fewer, so a
share can exceed 1.
"""

from __future__ import annotations

import ctypes
import functools
import math
import statistics
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import torch
from torch import Tensor

from teleport_bench.core.libraries import ROUNDS
from teleport_bench.native.calls import POINTER, WORD
from teleport_bench.native.cost import SAMPLES_PER_REGISTER
from teleport_bench.native.graph import NONE, Graph
from teleport_bench.native.network import _network_of
from teleport_bench.native.plan import plan_of
from teleport_kernels import build

sys.path.append(str(Path(__file__).parents[1]))
from timing import Turns, in_turns, timed

REPEATS = 5
PASSES = ("forward", "by the input", "by the weights")

PEAK = """
#include "vector.hpp"
using namespace teleport;

// Make about a hundred million products in registers, and return their number.
extern "C" int64_t products(float factor, float* result) {
    Vector sums[WIDE_TILE];
    UNROLLED for (int i = 0; i < WIDE_TILE; ++i) sums[i] = splat(i);
    for (int turn = 0; turn < 1000000; ++turn)
        UNROLLED for (int i = 0; i < WIDE_TILE; ++i) sums[i] = sums[i] * factor + factor;
    UNROLLED for (int i = 0; i < WIDE_TILE; ++i) *result += sum(sums[i]);
    return 1000000LL * WIDE_TILE * V;
}
"""


class Pass(ctypes.Structure):
    """As in csrc/layer.hpp."""

    _fields_ = (
        *(("row", POINTER), ("input", POINTER), ("memory", POINTER), ("slices", WORD)),
        *(("masks", POINTER), ("batch", WORD), ("first", WORD)),
        *(("grad", POINTER), ("more", ctypes.c_bool), ("lr", POINTER), ("length", WORD)),
    )


@functools.cache
def _peak_library() -> ctypes.CDLL:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        source = Path(folder) / "peak.cpp"
        source.write_text(PEAK, "utf-8")
        library = build.Library(source, ROUNDS.flags, ROUNDS.includes, ROUNDS.optional)
        return ctypes.CDLL(str(library.compile(build.level())))


def peak() -> float:
    """Return the most products that this core makes in a second, at this moment."""
    function = _peak_library().products
    function.restype = WORD
    call = functools.partial(function, ctypes.c_float(0.5), ctypes.byref(ctypes.c_float()))
    seconds, products = timed(call, time.thread_time)
    return products / seconds


def seconds_by_pass(graph: Graph, parameters: Tensor, batch: int) -> Counter[str]:
    """Time each step of one gradient. Layers that are no convolutions count as "others"."""
    plan = plan_of(graph, backward=True)
    forward, backward, _ = _network_of(graph, backward=True).arrays
    lanes = SAMPLES_PER_REGISTER[build.level()]
    slices = min(plan.slices, math.ceil(batch / lanes))
    inputs = torch.randn(slices, math.prod(graph.operations[0].input_shape), lanes)
    memory, gradient = torch.zeros(plan.registers, slices, lanes), parameters.clone()
    addresses = (tensor.data_ptr() for tensor in (parameters, inputs, memory))
    arguments = Pass(*addresses, slices, None, batch, 0, gradient.data_ptr())

    def seconds_of(layer: ctypes.Structure) -> float:
        function = ctypes.CFUNCTYPE(None, POINTER, POINTER)(layer.run)
        call = functools.partial(function, ctypes.addressof(layer), ctypes.addressof(arguments))
        return timed(call, time.thread_time)[0] * batch / (slices * lanes)

    def sweep(*, only_weights: bool) -> Counter[str]:
        seconds = Counter[str]()
        for step, layer in zip(plan.forward, forward, strict=True):
            seconds["forward" if step.operation.kind == "convolution" else "others"] += seconds_of(
                layer
            )
        memory[plan.d_output :][: graph.n_outputs].normal_()
        for step, layer in zip(plan.backward, backward, strict=True):
            is_convolution = step.operation.kind == "convolution"
            if is_convolution and only_weights:
                shortened = type(layer).from_buffer_copy(layer)
                shortened.dx = NONE
                seconds["by the weights"] += seconds_of(shortened)
            seconds["backward" if is_convolution else "others"] += seconds_of(layer)
        return seconds

    weights = sweep(only_weights=True)["by the weights"]
    seconds = sweep(only_weights=False)
    seconds.update({"by the weights": weights, "by the input": seconds.pop("backward") - weights})
    return seconds


def shares(graph: Graph, parameters: Tensor, batch: int) -> dict[str, str]:
    """Return each pass's products in a second divided by the peak, and the time of other layers."""
    products = [each.products for each in graph.operations if each.kind == "convolution"]
    # the first layer needs no gradient by its input
    counts = dict(zip(PASSES, (sum(products), sum(products[1:]), sum(products)), strict=True))
    timers = {"passes": lambda: seconds_by_pass(graph, parameters, batch), "peak": peak}
    samples = list(zip(*in_turns(timers, Turns(REPEATS)).values(), strict=True))
    row = {"peak, GFLOP/s": f"{2e-9 * statistics.median(most for _, most in samples):.0f}"}
    for name, count in counts.items():
        share = statistics.median(batch * count / seconds[name] / most for seconds, most in samples)
        row[name] = f"{share:.2f}"
    others = statistics.median(seconds["others"] / seconds.total() for seconds, _ in samples)
    return row | {"time in other layers": f"{others:.0%}"}
