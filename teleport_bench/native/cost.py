"""Estimates whether C++ would be slower than torch for a graph.

C++ always fills a whole vector register with samples, and saves products in the convolutions that
suit Winograd's algorithm. torch has an overhead for each model, passes over the memory once for
each operation, and rearranges or copies all weights in each step.

The estimate depends on the graph, the batch size and the instruction set, and never on a clock or
on the number of models: C++ and torch round differently, and a run has the same bits in any fleet.
"""

from __future__ import annotations

import math

from teleport_bench.core.earlier_names import keep_earlier_names
from teleport_bench.native.convolutions import algorithm_of, times_of
from teleport_bench.native.graph import Graph
from teleport_bench.native.plan import slices_of
from teleport_kernels import build

SAMPLES_PER_REGISTER = {"x86-64-v4": 16, "x86-64-v3": 8, build.ANY: 4}
"""The number of samples in a vector register, for each instruction set of the processor."""

# What torch spends besides products, in units of the time that C++ takes for a product of a forward
# pass and its gradients. They were fitted to 13 networks with batches of 8 and 16 on AVX2. Wider
# registers only speed up the products, so these costs grow with the number of lanes.
FITTED_LANES = 8
PER_MODEL = 3e7
PER_ACTIVATION = 20
PER_WEIGHT = {"convolution": 40, "linear": 15, "transposed_linear": 15}

PER_PRODUCT = 0.85
"""The time of a product in torch's convolutions, which come nearer to the processor's peak."""


def is_wasteful(graph: Graph, batch_size: int) -> bool:
    """Tell whether torch is expected to compute a gradient faster than C++.

    Args:
        graph: The network in training mode.
        batch_size: The number of samples in a batch.

    Returns:
        True if the products that C++ wastes outweigh the other costs of torch.
    """
    lanes = SAMPLES_PER_REGISTER[build.level()]
    slices = math.ceil(batch_size / lanes)
    computed = 0.0
    needed = 0.0
    other_costs = PER_MODEL
    for operation in graph.operations:
        other_costs += PER_ACTIVATION * batch_size * math.prod(operation.output_shape)
        other_costs += PER_WEIGHT.get(operation.kind, 0) * operation.n_weights
        if operation.kind == "convolution":
            times = times_of(operation, min(slices, slices_of(graph)))
            computed += times[algorithm_of(operation)]
            needed += PER_PRODUCT * operation.products
        elif operation.input_shape[0] > 1:  # on vectors, the time goes into reading the weights
            computed += operation.products
            needed += operation.products
    return computed * slices * lanes > needed * batch_size + other_costs * lanes / FITTED_LANES


keep_earlier_names(__name__)
