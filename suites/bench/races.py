"""Makes a group of pytest-benchmark a race, whose entrants take turns.

Each entrant is a test, so that pytest can select it and pytest-benchmark can compare it. The first
test of a group times all selected entrants, and each test then hands its own samples to the
library. So the library's table and ours have the same numbers: the seconds of one call or round.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import pytest
from timing import Turns

MOST_TURNS = 15
"""Unless --benchmark-min-rounds asks for more."""

_elapsed = 0.0


def time_of_one_call() -> float:
    """Serve as the library's timer, which `hand_over` advances by each sample.

    With its own timer, the library cannot both repeat a short call and let a rival take a turn. Nor
    can it divide a CUDA graph by its calls, or leave out the start of a run.
    """
    return _elapsed


class Result(NamedTuple):
    """What a race has measured of one entrant."""

    samples: Sequence[float]
    """The seconds of one call or round, in each turn."""
    facts: Mapping[str, Any]
    """What our tables need, which the library stores as `extra_info`."""


Results = dict[str, Result]


def entrant(*values: Any, group: str, name: str | None = None, **marks: bool) -> Any:
    """Return the parameters of a test in a race. The test must have one that is named `who`."""
    chosen = [getattr(pytest.mark, mark) for mark, applies in marks.items() if applies]
    timer = pytest.mark.benchmark(group=group, timer=time_of_one_call)
    return pytest.param(*values, id=name, marks=[timer, *chosen])


def hand_over(benchmark: Any, result: Result) -> None:
    """Give an entrant's samples and facts to pytest-benchmark."""
    samples = itertools.cycle(result.samples)

    def set_timer(seconds: float = 0.0) -> None:
        global _elapsed
        _elapsed = seconds

    benchmark.extra_info.update(result.facts)
    rounds = len(result.samples)
    benchmark.pedantic(lambda: set_timer(next(samples)), setup=set_timer, rounds=rounds)


class Races:
    """The races of the tests that pytest has selected."""

    def __init__(self, config: pytest.Config, items: Iterable[Any]) -> None:
        self._entrants: dict[str, list[str]] = defaultdict(list)
        self._results: dict[str, Results] = {}
        for item in items:
            if "races" in item.fixturenames:
                group = item.get_closest_marker("benchmark").kwargs["group"]
                self._entrants[group].append(item.callspec.params["who"])

        option = config.getoption
        is_disabled = option("benchmark_disable", False) and not option("benchmark_enable")
        self.is_untimed: bool = option("--untimed") or is_disabled
        """Whether results are only checked."""
        self.is_brief: bool = option("--scale") == "small" or self.is_untimed
        """Whether a sample is a single call or round."""
        seconds = float(option("benchmark_max_time", 1))
        self.turns = Turns(option("benchmark_min_rounds", 5), MOST_TURNS, seconds)
        """What the library calls rounds."""
        if self.is_brief:
            words = map(str, config.invocation_params.args)
            is_asked = any(word.startswith("--benchmark-min-rounds") for word in words)
            self.turns = Turns(self.turns.least if is_asked else 1)

    def enter(self, benchmark: Any, who: str, race: Callable[[list[str]], Results]) -> None:
        """Report a test's result. `race` times the entrants, and omits those that cannot run."""
        group = benchmark.group
        if group not in self._results:
            self._results[group] = race(self._entrants[group])
        if who not in self._results[group]:
            pytest.skip(f"{who} cannot run this case")
        if not self.is_untimed:
            hand_over(benchmark, self._results[group][who])
