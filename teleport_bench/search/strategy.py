"""What every strategy of tuning implements."""

# ruff: noqa: ARG003 - hooks need not use all of their arguments

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from teleport_bench.core.errors import counted
from teleport_bench.core.registry import Choice
from teleport_bench.core.spaces import Space
from teleport_bench.search.keys import MethodTune, Tune
from teleport_bench.search.races import Loss, Race, Races, Trial, by_preference
from teleport_bench.search.space import SampledSpace, SearchSpace


class Entrant(NamedTuple):
    """A tuned configuration, as another one sees it that looks for its start."""

    search_key: str
    algorithm: str
    point: Mapping[str, Any]
    """Its values of the grid."""
    tuned_for: int | None = None
    """With `per_seed`: the reported seed."""


@dataclass(frozen=True)
class Strategy[S: SearchSpace](ABC):
    """Chooses the trials of one configuration. box.py is a short example.

    Implement `first_race`, `races` and `n_heats`. The other members have defaults. A
    strategy must be a function of its fields and of the rankings that it receives, since several
    processes repeat its decisions and must agree.
    """

    tune: Tune
    """The suite's `[tune]`."""
    own: MethodTune
    """The method's own `tune`."""
    space: S
    """The values that it may try."""

    adds_settings: ClassVar[bool] = False
    """Whether every method searches its schedule, and `accumulate` if gradients are charged."""
    has_start: ClassVar[bool] = False
    """Whether it takes tuned settings of simpler methods from `start` in `[tune]`."""
    skips_unaffordable: ClassVar[bool] = False
    """Whether a first trial whose budget pays for no round is skipped, and is no mistake."""
    refusal_of_k: ClassVar[str | None] = None
    """Why it cannot be combined with `active = "search"` or `"best"`; None if it can."""

    @abstractmethod
    def first_race(self) -> Race:
        """Return the runs of the first heat as one race. They are `Suite.tuning`."""

    @abstractmethod
    def races(self, start: Trial | None) -> Races:
        """Yield all heats, given what `source_of_start` leads to. The last has the final alone."""

    @property
    @abstractmethod
    def n_heats(self) -> int:
        """How often `races` yields, whatever the results are."""

    @classmethod
    def make_space(cls, values: Space, n_nodes: Any) -> SearchSpace:
        """Return the space of these ranges and lists, on so many nodes as the suite writes."""
        return SampledSpace(values)

    @property
    def keys(self) -> tuple[str, ...]:
        """The dotted keys of its trials."""
        return self.space.keys

    def settings_of(self, trial: Trial) -> Mapping[str, Any]:
        """Return the settings that a trial gives to its tuning runs."""
        return trial

    def rank(self, trials: Sequence[Trial], losses: Mapping[Trial, Loss]) -> list[Trial]:
        """Sort the trials of a race, the best first, without those that lack a seed."""
        finished = (trial for trial in by_preference(trials) if not losses[trial].n_unfinished)
        return sorted(finished, key=losses.__getitem__)

    def finalists(self, losses: Mapping[Trial, Loss]) -> list[Trial]:
        """Return those valid trials of the final among which the choice is made."""
        return [*losses]

    def source_of_start(
        self, entrant: Entrant, others: Sequence[Entrant]
    ) -> Entrant | Trial | None:
        """Return the configuration whose choice `races` must wait for, or else its start itself."""
        return None

    @classmethod
    def keys_of_method(
        cls, algorithm: Choice, space: Mapping[str, Any], tune: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Return what is stored in a method's `tune` beside its space; `tune` is not validated."""
        return {}

    @classmethod
    def estimate_runs(cls, tune: Tune, n_combinations: int) -> int:
        """Return about how many tuning runs a configuration has, to refuse a huge suite early."""
        return (tune.trials or n_combinations) * len(tune.seeds)

    @classmethod
    def describe(cls, tune: Tune) -> str:
        """Say what was tried, to follow "The best of"."""
        return counted(tune.trials or 0, "trial")
