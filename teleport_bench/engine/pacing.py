"""Divides rounds into short ranges, so that a checkpoint can be saved between any two."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from teleport_bench.core.seeds import BLOCK

STRETCH_SECONDS = 1.0
"""The intended duration of a range of rounds that is computed without a pause. It is short compared
with the time between checkpoints, and long compared with the cost of a pause.
"""


def rounds_in(seconds: float, seconds_per_round: float) -> int:
    """Return how many rounds fit into some time: at least one, and at most a block."""
    return max(1, min(BLOCK, int(seconds / max(seconds_per_round, 1e-9))))


class Pacer:
    """Chooses how many rounds to compute before the next pause, from the speed so far.

    Attributes:
        length: That number of rounds.
    """

    def __init__(self) -> None:
        self.length = 1  # the first round may take hours

    @contextmanager
    def timing(self, rounds: int) -> Iterator[None]:
        """Measure the speed in a `with` block that computes so many rounds."""
        began = time.perf_counter()
        yield
        self.length = rounds_in(STRETCH_SECONDS, (time.perf_counter() - began) / rounds)
