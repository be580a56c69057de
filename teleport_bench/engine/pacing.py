"""Divides rounds into short ranges, so that a checkpoint can be saved between any two."""

from __future__ import annotations

import time
from collections.abc import Iterator

from teleport_bench.core.seeds import BLOCK

STRETCH_SECONDS = 1.0
"""The intended duration of a range of rounds that is computed without a pause. It is short compared
with the time between checkpoints, and long compared with the cost of a pause.
"""


def rounds_in(seconds: float, seconds_per_round: float) -> int:
    """Return how many rounds fit into some time: at least one, and at most a block."""
    return max(1, min(BLOCK, int(seconds / max(seconds_per_round, 1e-9))))


class Pacer:
    """Chooses how many rounds to compute before the next pause, from the speed so far."""

    def __init__(self) -> None:
        self._length = 1  # the first round may take hours

    def stretches(self, first: int, last: int) -> Iterator[tuple[int, int]]:
        """Divide rounds into ranges, each of which the caller computes before asking for the next.

        Args:
            first: The first round.
            last: The round after the last one.

        Yields:
            The first round of each range, and the round after its last one.
        """
        while first < last:
            end = min(first + self._length, last)
            began = time.perf_counter()
            yield first, end
            seconds_per_round = (time.perf_counter() - began) / (end - first)
            self._length = rounds_in(STRETCH_SECONDS, seconds_per_round)
            first = end
