"""The random numbers that modules draw from the global generators of torch, NumPy and Python."""

from __future__ import annotations

import functools
import pickle
import random
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import numpy as np
import torch
from torch import Tensor

from teleport_bench.models.dispatch import DispatchMode

GLOBAL_GENERATORS = threading.RLock()
"""Lets one thread at a time seed or read the global generators. Two that read torch's state at once
can also deadlock: one holds the generator's mutex and waits for the GIL, which the other has.
"""


def seeded(make: Callable[[], Any], seed: int) -> Any:
    """Call a function with seeded global generators of torch, NumPy and Python, then restore them.

    Args:
        make: The function. It is called again if the first call initialises CUDA.
        seed: The seed of each generator.

    Returns:
        The function's result.
    """
    generators = torch.cuda.default_generators  # empty until CUDA is first used
    with ExitStack() as stack:
        stack.enter_context(seeding_all(torch.device("cpu"), seed))
        for index in range(len(generators)):
            stack.enter_context(seeding(torch.device("cuda", index), seed))
        result = make()
    if len(torch.cuda.default_generators) > len(generators):  # it may have drawn on a GPU
        return seeded(make, seed)
    return result


@contextmanager
def seeding_all(device: torch.device, seed: int) -> Iterator[None]:
    """Seed the global generators in a block, and restore their states after it.

    Other threads that seed them wait for the end of the block.

    Args:
        device: The device whose generator is seeded, besides those of the CPU, NumPy and Python.
        seed: The seed of each.
    """
    with seeding(torch.device("cpu"), seed), seeding(device, seed):  # first, for their lock
        states = random.getstate(), np.random.get_state()  # noqa: NPY002 - a user's function may
        random.seed(seed)
        np.random.seed(seed % 2**32)  # noqa: NPY002
        try:
            yield
        finally:
            random.setstate(states[0])
            np.random.set_state(states[1])  # noqa: NPY002


def generator_states(device: torch.device) -> dict[str, object]:
    """Read the global generators, to find out later which have been used.

    Args:
        device: The device whose generator is read, besides those of the CPU, NumPy and Python.

    Returns:
        Comparable states, by "python", "numpy" and the type of a device.
    """
    devices = (torch.device("cpu"), device)
    with GLOBAL_GENERATORS:
        return {
            "python": random.getstate(),
            "numpy": pickle.dumps(np.random.get_state()),  # noqa: NPY002
            **{each.type: generator_of(each).get_state().numpy().tobytes() for each in devices},
        }


def generator_of(device: torch.device) -> torch.Generator:
    """Return torch's own generator for a device."""
    if device.type == "cpu":
        return torch.default_generator
    index = torch.cuda.current_device() if device.index is None else device.index
    return torch.cuda.default_generators[index]


@contextmanager
def seeding(device: torch.device, seed: int) -> Iterator[torch.Generator]:
    """Seed torch's own generator for a device in a block, and restore its state after it."""
    generator = generator_of(device)
    with GLOBAL_GENERATORS:
        before = generator.get_state()
        generator.manual_seed(seed)
        try:
            yield generator
        finally:
            generator.set_state(before)


def is_random(operation: Any) -> bool:
    """Whether an operation of `torch.ops` draws random numbers."""
    return torch.Tag.nondeterministic_seeded in operation.tags


class RowGenerators:
    """Draws the random numbers of a vmapped call one model at a time, each model with its own seed.

    `vmap` draws the numbers of all models, (models, ..), in one operation, so that they would
    depend on the other models. Here each model gets the same numbers as in a separate run.

    Args:
        seeds: The seed of each model.
        device: The device on which numbers are drawn.
    """

    def __init__(self, seeds: Sequence[int], device: torch.device) -> None:
        self._device = device
        self._seeds = list(seeds)

    @functools.cached_property
    def _generators(self) -> list[torch.Generator]:
        return self._create_generators()

    def _create_generators(self) -> list[torch.Generator]:
        """Return torch's generator for each model, when it is first needed."""
        return [torch.Generator(self._device).manual_seed(seed) for seed in self._seeds]

    def draw(self, operation: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Call a random operation once for each model.

        Args:
            operation: The operation, from `torch.ops`.
            *args: Its arguments for all models.
            **kwargs: Its named arguments.

        Returns:
            What the operation returns for all models.
        """
        if operation is torch.ops.aten.bernoulli.p and self._is_mask(args[0], kwargs):
            return self._masks(*args)
        # Not all operations take a generator, so torch's global one is set to the state of each
        # model's generator in turn.
        shared = generator_of(self._device)
        parts = []
        # On a GPU, a backward pass has its own thread, for which the holder of the lock may wait.
        with GLOBAL_GENERATORS if self._device.type == "cpu" else nullcontext():
            before = shared.get_state()
            for row, generator in enumerate(self._generators):
                shared.set_state(generator.get_state())
                parts.append(operation(*self._arguments_of_row(operation, args, row), **kwargs))
                generator.set_state(shared.get_state())
            shared.set_state(before)
        if isinstance(parts[0], tuple):  # dropout on CUDA also returns its mask
            return tuple(map(torch.stack, zip(*parts, strict=True)))
        return args[0] if operation._schema.is_mutable else torch.stack(parts)

    def _is_mask(self, like: Tensor, options: dict[str, Any]) -> bool:
        """Whether a call of `bernoulli` is like that of dropout on the CPU."""
        return like.is_cpu and like.shape[:1] == (len(self._seeds),) and not options

    def _masks(self, like: Tensor, probability: float) -> Tensor:
        """Draw the masks of dropout straight into their places, which is twice as fast."""
        masks = like.new_empty(like.shape)
        for mask, generator in zip(masks.unbind(), self._generators, strict=True):
            mask.bernoulli_(probability, generator=generator)
        return masks

    def _arguments_of_row(self, func: Any, args: tuple[Any, ...], row: int) -> tuple[Any, ...]:
        """Return the arguments with which a random operation draws for one model only."""
        rows = len(self._seeds)
        for i, value in enumerate(args):
            if isinstance(value, Tensor) and value.ndim and len(value) == rows:
                return (*args[:i], value[row], *args[i + 1 :])
            if isinstance(value, list | tuple) and value and value[0] == rows:
                return (*args[:i], value[1:], *args[i + 1 :])
        raise RuntimeError(f"{func} draws the same random numbers for all nodes")


MakeGenerators = Callable[[Sequence[int], torch.device], RowGenerators]
"""`RowGenerators`, or a function with its arguments whose result draws the same numbers."""


class RowByRow(DispatchMode):  # type: ignore[no-untyped-call]
    """Lets `RowGenerators` with these seeds draw all random numbers of a `with` block."""

    def __init__(self, seeds: Sequence[int], device: torch.device) -> None:
        super().__init__()
        self._generators = RowGenerators(seeds, device)

    def __torch_dispatch__(
        self,
        func: Any,
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        if is_random(func):
            return self._generators.draw(func, *args, **(kwargs or {}))
        return func(*args, **(kwargs or {}))


def drawing(seeds: Sequence[int] | None, device: torch.device) -> AbstractContextManager[Any]:
    """Return the context of a vmapped call whose models have these seeds, if it draws at all."""
    return nullcontext() if seeds is None else RowByRow(seeds, device)
