"""Cuts rounds into stretches, after each of which a fleet can save a checkpoint."""

from __future__ import annotations

import time
from collections.abc import Iterator

from teleport_bench.core.seeds import BLOCK

STRETCH_SECONDS = 1.0
"""Intended duration of a stretch: short next to the interval of checkpoints, and long next to the
cost of returning from an engine."""


class Pacer:
    """Chooses the length of each stretch from the duration of the one before."""

    def __init__(self) -> None:
        self._length = 1  # the first round may take hours

    def stretches(self, first: int, last: int) -> Iterator[tuple[int, int]]:
        """Cut rounds into stretches, which the caller computes between the iterations.

        Args:
            first: The first round.
            last: The round after the last one.

        Yields:
            The first round of each stretch, and the round after its last one.
        """
        while first < last:
            end = min(first + self._length, last)
            began = time.perf_counter()
            yield first, end
            seconds_per_round = (time.perf_counter() - began) / (end - first)
            fitting = STRETCH_SECONDS / max(seconds_per_round, STRETCH_SECONDS / BLOCK)
            self._length = max(1, int(fitting))
            first = end
