"""Times programs in turns, since the speed of a shared machine changes from second to second.

This needs only the standard library, so that the Python of another package can import it.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

Timer = Callable[[], float]
"""Takes one sample, and returns the seconds of one call or one round."""


class Turns(NamedTuple):
    """How often to time each program: `least` times, and up to `most` within the `seconds`."""

    least: int
    most: int = 0
    seconds: float = 0.0


def in_turns[Name, Sample](
    timers: Mapping[Name, Callable[[], Sample]], turns: Turns
) -> dict[Name, list[Sample]]:
    """Call one timer after the other, again and again, and return the samples of each."""
    samples: dict[Name, list[Sample]] = {name: [] for name in timers}
    deadline = time.monotonic() + turns.seconds
    for turn in range(max(turns.least, turns.most)):
        if turn >= turns.least and time.monotonic() >= deadline:
            break
        for name, timer in timers.items():
            samples[name].append(timer())
    return samples


def fastest[Name](timers: Mapping[Name, Timer], turns: int = 3) -> tuple[Name, dict[Name, float]]:
    """Return the fastest program, and the best time of each. Only close ones get further turns."""
    times = {name: timer() for name, timer in timers.items()}
    close = {name: timers[name] for name in times if times[name] < 2 * min(times.values())}
    for name, samples in in_turns(close, Turns(turns if len(close) > 1 else 0)).items():
        times[name] = min([times[name], *samples])
    return min(times, key=times.__getitem__), times


class Ratio(NamedTuple):
    """The ratios of two programs' times in the same turns."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, times: Sequence[float], others: Sequence[float]) -> Ratio:
        """Divide the first times by the others."""
        ratios = [own / other for own, other in zip(times, others, strict=True)]
        return cls(statistics.median(ratios), min(ratios), max(ratios))

    def facts(self, name: str) -> dict[str, Any]:
        """Return the fields under which a benchmark stores it."""
        median, *ends = (float(f"{ratio:.5g}") for ratio in self)
        return {name: median, f"{name}_range": ends}

    def __format__(self, form: str) -> str:
        return f"{self.median:{form}} ({self.low:{form}} to {self.high:{form}})"


def timed[Sample](
    call: Callable[[], Sample], clock: Callable[[], float] = time.process_time
) -> tuple[float, Sample]:
    """Return the seconds of a call, by default of the CPU in all threads, and its result."""
    began = clock()
    result = call()
    return clock() - began, result


def cpu_timer(call: Callable[[], object]) -> Timer:
    """Return a timer of a call's CPU seconds."""
    return lambda: timed(call)[0]
