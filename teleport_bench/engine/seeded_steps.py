"""Seeds the global random generators for each step that calls a user's code."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator

import numpy as np
import torch

from teleport_bench.core.seeds import seed_for
from teleport_bench.models.seeding import generator_states, seeding_all


class SeededSteps:
    """Gives each step global generators whose numbers only depend on the run's seed and the round.

    So nothing of them has to be kept in a checkpoint. Their states are restored after each step.

    Args:
        seed: The run's seed; None to leave the generators alone.
        device: The device on which the steps compute.
        watch: Whether to find out if they draw.

    Attributes:
        have_drawn: Whether a watched step has drawn random numbers.
    """

    def __init__(self, seed: int | None, device: torch.device, *, watch: bool = False) -> None:
        self._seed = seed
        self._device = device
        self._watch = watch
        self.have_drawn = False
        self._held = contextlib.ExitStack()

    @contextlib.contextmanager
    def round(self, t: int, first_row: int = 0) -> Iterator[None]:
        """Seed the generators for round t, or for `start` if t is -1.

        `first_row` gives each process of a run on real nodes its own numbers.
        """
        if self._seed is None:
            yield
            return
        with self._held:
            self._acquire(seed_for(self._seed, "step", round=t, row=first_row) % 2**63)
            seeded = generator_states(self._device) if self._watch else None
            yield
            if seeded is not None:
                self.have_drawn |= generator_states(self._device) != seeded

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Leave the generators to other threads within a round, while waiting for messages."""
        if self._seed is None:
            yield
            return
        states = random.getstate(), np.random.get_state(), torch.get_rng_state()  # noqa: NPY002
        self._held.close()
        yield
        self._acquire(0)
        random.setstate(states[0])
        np.random.set_state(states[1])  # noqa: NPY002
        torch.set_rng_state(states[2])

    def _acquire(self, seed: int) -> None:
        self._held.enter_context(seeding_all(self._device, seed))
