"""`examine`: the one way to learn what a run's step does, before it runs."""

from __future__ import annotations

import functools
from dataclasses import dataclass, field, replace

from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import component_cache
from teleport_bench.native.step_variables import StepVariables
from teleport_bench.steps.calls import STEADY_ROUND, CallsByRound, RoundCalls
from teleport_bench.steps.dry_run import Step, components_of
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

    Args:
        step: The step, as `Run.examine` describes it.
        cache: Whether the facts may be shared, which keeps the run's problem alive.

    Returns:
        Its facts.
    """
    earlier = _earlier_facts(replace(step, n_rounds=0)) if cache else []
    for facts, variables in earlier:
        if _hold_for(facts, step.n_rounds) and not (variables and variables.change()):
            return facts
    algorithm = step.build()
    if components := components_of(algorithm):
        facts = _examine_users_step(step)
        variables = StepVariables(*components, algorithm.start, type(algorithm).__init__)
    else:
        facts, variables = StepFacts(Rehearsal(step)), None
    rows, width = facts.calls.seen(FIRST_ROUNDS).shape
    holds_memory = not facts.calls.is_complete and rows * width > SMALL
    stays_valid = not facts.depends_on_weights and (not variables or variables.is_complete)
    earlier[:] = [each for each in earlier if not _hold_for(each[0], step.n_rounds)]
    if stays_valid and not holds_memory:
        earlier[:] = [(facts, variables), *earlier[: KEPT_LENGTHS - 1]]
    return facts


@component_cache(maxsize=128)
def _earlier_facts(_: Step) -> list[tuple[StepFacts, StepVariables | None]]:
    """Return the list that keeps the facts of a step, with the variables for which they hold."""
    return []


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
