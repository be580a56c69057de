"""Chooses the algorithm of a convolution by its shape, from an estimate of each one's time.

Algorithms round differently, so the choice never depends on a clock, the batch or the processor.
Times are those for one sample, in units of the time that the direct algorithm takes for a product.
"""

from __future__ import annotations

import math

from teleport_bench.native.graph import Operation

DIRECT = "direct_convolution"
UNFOLDED = "unfolded_convolution"

WINOGRAD = {"winograd_2_3": (2, 3), "winograd_4_3": (4, 3), "winograd_4_5": (4, 5)}
"""The side of a tile and of the kernel, by the algorithm's name in csrc/convolution.hpp."""

# The time for each product of the matrices of csrc/products.hpp, for transforming each of their
# inputs and outputs, and for transforming each weight. They are rough fits to layers on AVX2.
PER_PRODUCT = 0.9
PER_ACTIVATION = 7.0
PER_WEIGHT = 1.6

LANES = 8
"""The gradient of the weights takes as long for fewer channels as for a register of them."""

FEW_CHANNELS = 3
"""Up to so many input channels, as in a colour image, Winograd's algorithm is avoided. With
AVX-512 they would leave most lanes of its products empty, which the fits above do not show.
"""

SLICES = 4
"""How many registers of samples share one transform of the weights, if the batch has as many."""

KERNEL_ROW = 16
"""The most weights in a row of a kernel, over all channels, for csrc/pooled_convolution.hpp."""

SMALLEST_POOLED = 12_000
"""A convolution with fewer outputs times input channels stays apart from its pooling, since one
step for both would be slower with AVX-512.
"""


def algorithm_of(convolution: Operation) -> str:
    """Return the name of the fastest algorithm that can compute a convolution."""
    times = times_of(convolution, SLICES)
    if DIRECT in times and convolution.input_shape[0] <= FEW_CHANNELS:
        times = {name: time for name, time in times.items() if name not in WINOGRAD}
    return min(times, key=times.__getitem__)


def can_pool(convolution: Operation, pooling: Operation) -> bool:
    """Tell whether one step should compute a first convolution and the max pooling after it."""
    channels = convolution.input_shape[0]
    sides = zip(pooling.input_shape[1:], pooling.output_shape[1:], strict=True)
    are_inside = all((out - 1) * pooling.stride + pooling.size <= side for side, out in sides)
    return (
        algorithm_of(convolution) == DIRECT
        and convolution.size in (3, 5)
        and convolution.size * channels <= KERNEL_ROW
        and channels * math.prod(convolution.output_shape) >= SMALLEST_POOLED
        and pooling.size in (2, 3)
        and pooling.stride > 1  # otherwise, there are as many maxima as places
        and are_inside
        and not pooling.padding
        and not pooling.across
    )


def times_of(convolution: Operation, slices: int) -> dict[str, float]:
    """Estimate the time of each algorithm that can compute a convolution, in passes of `slices`."""
    channels = convolution.input_shape[0]
    filters, height, width = convolution.output_shape

    def by_products(matrices: int, side: int, depth: int) -> float:
        tiles = math.ceil(height / side) * math.ceil(width / side)
        weights = filters * LANES * math.ceil(depth / LANES)
        of_tile = PER_PRODUCT * weights + PER_ACTIVATION * (depth + filters)
        return matrices * (tiles * of_tile + PER_WEIGHT * weights / slices)

    down, across = convolution.windows
    times = {UNFOLDED: by_products(1, 1, channels * down.size * across.size)}
    if down.size != across.size or down.stride > 1 or across.stride > 1:
        return times
    # With a kernel of one place, the direct algorithm uses each input that it loads only once.
    if down == across and down.size > 1 and down.padding < down.size:
        times[DIRECT] = convolution.products
    for name, (side, size) in WINOGRAD.items():
        if size == down.size:
            times[name] = by_products((side + size - 1) ** 2, side, channels)
    return times
