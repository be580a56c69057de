"""Draws the masks of dropout in C++, for modules whose gradients torch computes.

The masks are exactly those of torch, which takes several times as long for them. C++ is only used
after a self-test has shown that it agrees with the installed torch.
"""

from __future__ import annotations

import ctypes
import functools
import math
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional as F

from teleport_bench.models.seeding import RowGenerators
from teleport_bench.native.calls import CPU, POINTER, WORD, library

STATE_BYTES = 5056
"""The size of the state of torch's generator, whose layout csrc/dropout.hpp mirrors."""

FEW_ENTRIES = 2**12
"""For a smaller mask, the call of C++ takes as long as it saves."""


def threshold_of(probability: float) -> int:
    """Return the number below which 53 random bits lie with this probability."""
    return math.ceil(probability * 2**53)


def fastest_generators(seeds: Sequence[int], device: torch.device) -> RowGenerators:
    """Create the random generators of some models, with masks from C++ where that is possible.

    Args:
        seeds: The seed of each model.
        device: The device on which numbers are drawn.

    Returns:
        Generators that draw the same numbers as `RowGenerators(seeds, device)`.
    """
    if device.type == "cpu" and _has_masks_of_torch():
        return NativeGenerators(seeds)
    return RowGenerators(seeds, device)


def dropout(x: Tensor, p: float = 0.5, training: bool = True, inplace: bool = False) -> Tensor:
    """Compute `F.dropout` for one model, with the same bits and the same use of the generator."""
    is_dense = type(x) is Tensor and x.layout is torch.strided and not x.is_nested
    is_usual = is_dense and x.is_cpu and not torch._C._are_functorch_transforms_active()
    if is_usual and training and 0 < p < 1 and x.numel() >= FEW_ENTRIES and x.is_floating_point():
        mask = _next_mask(x, 1 - p, torch.default_generator) if _continues_torch() else None
        if mask is not None:
            factors = mask.to(x.dtype).div_(1 - p)
            return x.mul_(factors) if inplace else x * factors
    return F.dropout(x, p, training, inplace)


def _next_mask(like: Tensor, probability: float, generator: torch.Generator) -> Tensor | None:
    """Draw a mask of uint8 from torch's generator; None if C++ cannot continue from its state."""
    loaded = library()
    assert loaded is not None
    state = generator.get_state()
    mask = torch.empty_like(like, dtype=torch.uint8)  # torch also draws in the order of its memory
    arguments = WORD(threshold_of(probability)), WORD(mask.numel()), POINTER(mask.data_ptr())
    if not loaded.teleport_next_mask(POINTER(state.data_ptr()), *arguments):
        return None
    generator.set_state(state)
    return mask


@functools.cache
def _continues_torch() -> bool:
    """Tell whether the library exists, and draws from a generator of torch as torch does."""
    ours, torchs = (torch.Generator(CPU).manual_seed(7) for _ in range(2))
    if library() is None or ours.get_state().nbytes != STATE_BYTES:
        return False
    for size in (500, 124, 1):  # the second ends with the generator's words
        expected = torch.empty(size, device=CPU).bernoulli_(0.7, generator=torchs)
        mask = _next_mask(expected, 0.7, ours)
        if mask is None or not torch.equal(mask, expected.byte()):
            return False
    return torch.equal(ours.get_state(), torchs.get_state())


class NativeGenerators(RowGenerators):
    """Draws masks in C++, until a module needs other random numbers. Then torch takes over.

    Args:
        seeds: The seed of each model.
    """

    def __init__(self, seeds: Sequence[int]) -> None:
        super().__init__(seeds, CPU)
        loaded = library()
        assert loaded is not None
        self._library = loaded
        self._n_drawn = 0
        """The number of decisions that C++ has drawn for each model."""
        shape = len(seeds), loaded.teleport_twister_words()
        self._states: Tensor | None = torch.empty(shape, dtype=torch.int64, device=CPU)
        """The generators of C++, (models, words); None once torch has taken over."""
        low_bits = (ctypes.c_uint32 * len(seeds))(*seeds)  # which are all that torch uses
        loaded.teleport_twisters(POINTER(self._states.data_ptr()), low_bits, WORD(len(seeds)))

    def _masks(self, like: Tensor, probability: float) -> Tensor:
        if self._states is None or not 0 <= probability <= 1:  # torch explains the latter
            return super()._masks(like, probability)
        n_rows = len(self._states)
        size = like.numel() // n_rows
        masks = torch.empty(like.shape, dtype=torch.uint8, device=CPU)
        self._library.teleport_masks(
            POINTER(self._states.data_ptr()),
            WORD(n_rows),
            WORD(threshold_of(probability)),
            WORD(size),
            POINTER(masks.data_ptr()),
        )
        self._n_drawn += size
        return masks.to(like.dtype)

    def _create_generators(self) -> list[torch.Generator]:
        self._states = None
        generators = super()._create_generators()
        skipped = torch.empty(self._n_drawn, dtype=torch.uint8, device=CPU)
        for generator in generators:
            skipped.bernoulli_(0.5, generator=generator)
        return generators


@functools.cache
def _has_masks_of_torch() -> bool:
    """Tell whether the library exists, and draws masks and what follows them as torch does."""
    if library() is None:
        return False
    seeds = [0, 2**40 + 7]
    like = torch.empty(2, 500, dtype=torch.float32, device=CPU)
    mask = torch.ops.aten.bernoulli.p
    draws = [
        (mask, like, 0.9),
        (mask, like.double(), 0.3),
        (torch.ops.aten.rand_like.default, like),
    ]
    in_cpp = NativeGenerators(seeds)
    in_torch = RowGenerators(seeds, CPU)
    return all(torch.equal(in_cpp.draw(*each), in_torch.draw(*each)) for each in draws)
