"""`examine`: the one way to learn what a run's step does, before it runs."""

from __future__ import annotations

import functools
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from teleport_bench.algorithms import Algorithm
from teleport_bench.core.errors import UserError
from teleport_bench.core.global_settings import default_settings
from teleport_bench.core.registry import Choice, component_cache
from teleport_bench.models.seeding import GLOBAL_GENERATORS
from teleport_bench.native.step_variables import StepVariables
from teleport_bench.steps.calls import STEADY_ROUND, CallsByRound, RoundCalls
from teleport_bench.steps.dry_run import Step, components_of
from teleport_bench.steps.families import Numbers, find_free_numbers, numbers_of, without_floats
from teleport_bench.steps.rehearsal import PROBED_ROUNDS, SMALL, Doubt, Rehearsal, Seen, StateTensor
from teleport_bench.steps.row_probe import RowFinding, probe_rows

FIRST_ROUNDS = STEADY_ROUND + 2
"""Within so many rounds it shows whether all later ones repeat."""

PROBED_SCALES = (1e-12, 1e-3, 1.0, 1e3, 1e12)
"""A step that reads its values is also rehearsed on random values of each of these sizes."""

KEPT_LENGTHS = 4
"""If the facts of a step depend on the length of its run, they are kept for so many lengths."""

LARGE = 2**22
"""A step that reads the shapes of tensors is tried on the real ones, up to so many entries."""


class UnknownCostError(UserError):
    """A cost cannot be known without training, since the calls of a step cannot be foreseen."""


@dataclass(frozen=True, eq=False)
class StepFacts:
    """What a step does. Later rounds are rehearsed on demand, which changes no earlier answer."""

    calls: Rehearsal
    """The calls of each round, with what each of them waits for."""

    depends_on_weights: bool = False
    """Whether `Round.uneven` decides calls, so that the run's data have been looked at."""

    relative: StepFacts | None = field(default=None, repr=False)
    """The facts of an earlier step of the same family, if they could not be taken as they are."""

    _row_findings: dict[int, RowFinding | None] = field(default_factory=dict, repr=False)

    @property
    def step(self) -> Step:
        """The step that was examined."""
        return self.calls.step

    @functools.cached_property
    def first(self) -> Seen:
        """What the first rounds show: 128 of them, unless the step decides by its values."""
        seen = self.calls.seen(FIRST_ROUNDS)
        if seen.doubt in (Doubt.READS, Doubt.CHANCE) or self.step.n_rounds < FIRST_ROUNDS:
            return seen
        return self.calls.seen(min(self.step.n_rounds, PROBED_ROUNDS))

    @functools.cached_property
    def reason_to_count(self) -> str | None:
        """Why a run must count the calls of all its steps as it goes; None if it need not."""
        if doubt := self.calls.seen(FIRST_ROUNDS).doubt:
            return doubt.value
        if self.calls.is_complete and len(self.calls) < FIRST_ROUNDS:
            return None
        return "reads r.t or variables outside of its state, so that any round may make new calls"

    @property
    def reads_size(self) -> bool:
        """Whether the first rounds ask for the run's number of nodes or of models."""
        return not self.first.used.isdisjoint({"n_nodes", "n_active"})

    @property
    def reads_momentum(self) -> bool:
        """Whether the first rounds ask for the value of the run's momentum."""
        return "beta" in self.first.used

    @functools.cached_property
    def may_hide_late_errors(self) -> bool:
        """Whether a round that is not rehearsed may catch the error that asks for lone runs."""
        may_change = "t" in self.first.used or bool(self.first.changed_variable)
        return may_change and StepVariables(*components_of(self.step.build())).may_hide_errors

    @functools.cached_property
    def free_numbers(self) -> frozenset[str]:
        """The floats of the algorithm whose values change no call of the first rounds."""
        if self.relative:
            return self.relative.free_numbers
        seen = self.first
        # one more round, since a part of the state is still zero when it is first used
        n_rounds = min(len(self.calls) + 1, PROBED_ROUNDS)
        if "n_rounds" in seen.used:
            n_rounds = min(n_rounds, self.step.n_rounds)
        with GLOBAL_GENERATORS, default_settings():
            return find_free_numbers(self.step, seen, n_rounds)

    def states(self, rounds: int) -> set[tuple[StateTensor, ...]]:
        """Return the distinct results of `state` in so many rounds."""
        self.calls.extend_to(rounds)
        return {*map(self.state, range(min(rounds, len(self.calls))))}

    def state(self, t: int) -> tuple[StateTensor, ...]:
        """Describe the tensors of the state after round t."""
        return self.calls.seen(t + 1).state

    @property
    def needs_data(self) -> bool:
        """Whether the examination needs the run's data or long vectors, which a report lacks."""
        is_long = self.first.shape[1] > SMALL
        return self.depends_on_weights or self.step.layers.were_read or is_long

    def ignores(self, setting: str, rounds: int) -> bool:
        """Whether the step is known not to apply a setting of the run within so many rounds."""
        if setting in self.first.applied:
            return False
        seen = self.calls.seen(rounds)
        return setting not in seen.applied and not seen.error

    def row_finding(self, rounds: int | None = None) -> RowFinding | None:
        """Tell why the step cannot get the rows of several runs; by default in its first rounds."""
        seen = self.first if rounds is None else self.calls.seen(rounds)
        if seen.error:
            return RowFinding.FAILS
        if seen.last_new_round not in self._row_findings:
            self._row_findings[seen.last_new_round] = probe_rows(self.step, seen)
        return self._row_findings[seen.last_new_round]

    def alternatives(self, rounds: int) -> list[CallsByRound]:
        """Return each distinct way in which so many rounds may go; none if the step only fails."""
        if not self.calls.seen(rounds).doubt:
            return [self.calls]
        rounds = min(rounds, max(len(self.calls), PROBED_ROUNDS))
        rehearsals = (each for each in (self.calls, *self._probes) if not each.seen(rounds).error)
        return [*{_costs_of(each, rounds): each for each in rehearsals}.values()]

    def certain(self, rounds: int) -> CallsByRound:
        """Return the calls of so many rounds, or raise UnknownCostError if they may vary."""
        alternatives = self.alternatives(rounds)
        if len(alternatives) == 1:
            return alternatives[0]
        cause = "values or chance decide which calls its step makes"
        if not alternatives:
            cause = f"its step {Doubt.FAILS.value} ({self.calls.seen(rounds).error})"
        raise UnknownCostError(
            f"the costs of this run are unknown without training it, since {cause}: run it, and "
            "pass its record"
        )

    @functools.cached_property
    def _probes(self) -> list[Rehearsal]:
        return [Rehearsal(self.step, scale) for scale in PROBED_SCALES]


def examine(step: Step, *, cache: bool = True) -> StepFacts:
    """Find out what a step does, by calling it on made-up values.

    Equal steps share their facts, for as long as no Python variable changes that they can reach.
    So do the steps of a family, if their first rounds show all that they do.

    Args:
        step: The step, as `Run.examine` describes it.
        cache: Whether the facts may be shared, which keeps the run's problem alive.

    Returns:
        Its facts.
    """
    earlier = _earlier_facts(replace(step, n_rounds=0)) if cache else []
    for kept in earlier:
        if _hold_for(kept.facts, step.n_rounds) and kept.is_valid:
            return kept.facts
    algorithm = step.build()
    numbers = numbers_of(algorithm)
    family = _earlier_facts(_family_of(step, numbers)) if cache and numbers else []
    relative = next((kept for kept in family if kept.is_related(numbers)), None)
    if relative and _hold_for_relative(relative.facts, step):
        kept = relative
    else:
        is_users = bool(components_of(algorithm))
        facts = _examine_users_step(step) if is_users else StepFacts(Rehearsal(step))
        # Facts that will be shared need their own test if other settings may have hidden a use.
        if relative and not (is_users and _may_hide_uses(relative.facts)):
            facts = replace(facts, relative=relative.facts.relative or relative.facts)
        kept = _Kept(facts, variables_of(algorithm), numbers)
    earlier[:] = [each for each in earlier if not _hold_for(each.facts, step.n_rounds)]
    if kept.can_be_kept:
        earlier[:] = [kept, *earlier[: KEPT_LENGTHS - 1]]
        if kept is not relative:
            family[:] = [kept, *family[: KEPT_LENGTHS - 1]]
    return kept.facts


def variables_of(algorithm: Algorithm) -> StepVariables:
    """Take a snapshot of the Python variables that can decide what a user's algorithm does."""
    if components := components_of(algorithm):
        return StepVariables(*components, algorithm.start, type(algorithm).__init__)
    return StepVariables()


class _Kept(NamedTuple):
    """The facts of an earlier step, with what tells for which later ones they hold."""

    facts: StepFacts
    variables: StepVariables
    numbers: Numbers | None

    @property
    def can_be_kept(self) -> bool:
        """Whether a change would be noticed, and the facts hold no large tensors."""
        calls = self.facts.calls
        rows, width = calls.seen(FIRST_ROUNDS).shape
        holds_memory = not calls.is_complete and rows * width > SMALL
        return self.variables.is_complete and not (self.facts.depends_on_weights or holds_memory)

    @property
    def is_valid(self) -> bool:
        """Whether the variables are still those of the examination."""
        return not self.variables.change()

    def is_related(self, numbers: Numbers | None) -> bool:
        """Tell whether a step with these numbers differs at most in free ones."""
        if not (numbers and self.numbers and self.is_valid):
            return False
        free = () if numbers == self.numbers else self.facts.free_numbers
        return numbers.without(free) == self.numbers.without(free)


@component_cache(maxsize=256)
def _earlier_facts(_: Step) -> list[_Kept]:
    """Return the list that keeps the facts of a step, or of its family."""
    return []


def _family_of(step: Step, numbers: Numbers) -> Step:
    """Return a key that is equal for steps that differ at most in floats and in their length."""
    options = Choice(without_floats(step.options))
    origin = *step.origin, numbers.others
    return replace(step, options=options, origin=origin, n_rounds=0, beta=float(step.beta > 0))


def _hold_for_relative(facts: StepFacts, step: Step) -> bool:
    """Tell whether these are also the facts of another step of their family."""
    if facts.reason_to_count or not _hold_for(facts, step.n_rounds):
        return False
    return step.beta == facts.step.beta or not facts.first.used & {"beta", "uneven"}


def _may_hide_uses(facts: StepFacts) -> bool:
    """Tell whether a step's length or momentum may decide how it uses its numbers."""
    return not facts.reason_to_count and bool(facts.first.used & {"beta", "n_rounds"})


def _hold_for(facts: StepFacts, n_rounds: int) -> bool:
    """Tell whether these are also the facts of the same step in a run of so many rounds."""
    if n_rounds == facts.step.n_rounds:
        return True
    if min(n_rounds, facts.step.n_rounds) < FIRST_ROUNDS or facts.reason_to_count:
        return False
    # a user's step may only read the length of the run if its nodes are uneven
    return facts.first.used.isdisjoint({"n_rounds", "uneven"})


def _examine_users_step(step: Step) -> StepFacts:
    """Examine a step on small tensors and nodes of equal weight, unless that changes its calls."""
    facts = StepFacts(Rehearsal(step))
    seen = facts.first
    shrinks = True
    is_shrunk = seen.shape != (step.n_active, step.n_params)
    if seen.read_sizes and is_shrunk and step.n_active * step.n_params <= LARGE:
        real = Rehearsal(step, shrinks=False)
        if _costs_of(real, FIRST_ROUNDS) != _costs_of(facts.calls, FIRST_ROUNDS):
            shrinks = False
            facts = StepFacts(real)
    if step.is_uneven and "uneven" in seen.used:
        uneven = Rehearsal(replace(step, uneven=True), shrinks=shrinks)
        rounds = min(step.n_rounds, PROBED_ROUNDS)
        has_other_state = uneven.seen(rounds).state != facts.calls.seen(rounds).state
        if has_other_state or _costs_of(uneven, rounds) != _costs_of(facts.calls, rounds):
            return StepFacts(uneven if step.is_uneven() else facts.calls, depends_on_weights=True)
    return facts


def _costs_of(calls: CallsByRound, rounds: int) -> tuple[RoundCalls, ...]:
    """Return what each of the first rounds costs."""
    indices = calls.indices(0, max(rounds, 1))
    costs = [kind.costs for kind in calls.kinds]
    return tuple(costs[i] for i in indices)
