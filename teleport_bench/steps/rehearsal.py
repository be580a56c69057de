"""Watches a step on made-up values, for as many rounds as are asked for."""

from __future__ import annotations

import bisect
import enum
import itertools
import operator
from collections.abc import Iterator
from typing import NamedTuple

import torch

from teleport_bench.algorithms import State
from teleport_bench.core.errors import summarise_error
from teleport_bench.core.global_settings import default_settings
from teleport_bench.models.seeding import GLOBAL_GENERATORS
from teleport_bench.native.step_variables import StepVariables
from teleport_bench.steps.calls import STEADY_ROUND, CallsByRound, RoundCalls
from teleport_bench.steps.dry_run import DryRound, NeedsRealWidthError, Step, components_of, dry_run
from teleport_bench.steps.torch_watch import EndlessStepError, Place
from teleport_bench.steps.watch import WatchedRound

PROBED_ROUNDS = 128
"""A step that reads values or draws random numbers is rehearsed for at least so many rounds."""

SMALL = 4096
"""A step is rehearsed on tensors of the run's shape if they have at most so many entries."""

SHORT = 61
"""The width of larger tensors in a rehearsal; one that a step is unlikely to choose itself."""


class Doubt(enum.Enum):
    """Why real rounds may make other calls than rehearsed ones, in words that follow a name."""

    FAILS = "fails on made-up values"
    READS = "reads the values of tensors into Python, where they could decide for all runs at once"
    CHANCE = "draws random numbers in Python, where they could decide its calls"
    PICKS = "uses senders= or r.neighbours, whose costs are counted for each run while it runs"
    DIFFERS = "makes other calls in real rounds than on made-up values"


def doubt_of(watched: WatchedRound, *, drew_in_python: bool) -> Doubt | None:
    """Tell why the calls of a step that has just been taken cannot be foreseen, if that is so."""
    if watched.torch.read_values:
        return Doubt.READS
    if drew_in_python:
        return Doubt.CHANCE
    return Doubt.PICKS if watched.picks_messages else None


class StateTensor(NamedTuple):
    """The form of a tensor of the state."""

    name: str
    row: tuple[int, ...] | None
    """The shape of one model's part; None if it does not have a row for each model."""
    dtype: torch.dtype


def layout_of(state: State, n_params: int) -> tuple[StateTensor, ...]:
    """Describe a state, whose tensors of the shape of "x" stand for so many parameters."""
    shape = state["x"].shape
    layout = []
    for name, x in state.items():
        row = (n_params,) if x.shape == shape else tuple(x.shape[1:])
        layout.append(StateTensor(name, row if x.shape[:1] == shape[:1] else None, x.dtype))
    return tuple(layout)


class Seen(NamedTuple):
    """What a step has done in its rounds so far, besides the calls that cost something."""

    shape: tuple[int, int]
    """The shape of the made-up tensors."""
    state: tuple[StateTensor, ...] = ()
    """The state after the last of these rounds."""
    doubt: Doubt | None = None
    """Why real rounds may make other calls; None if they make the same."""
    error: str | None = None
    """The error that the step has raised, in a line."""
    used: frozenset[str] = frozenset()
    """The members of `r` that it has used."""
    applied: frozenset[str] = frozenset()
    """The settings of the run that it has applied."""
    logged: frozenset[str] = frozenset()
    """The names that it has passed to `Round.log`."""
    places: frozenset[Place] = frozenset()
    """Where it has called functions of torch."""
    last_new_round: int = 0
    """The last round that has added one of these places."""
    read_sizes: bool = False
    """Whether it has read the shape of a tensor."""
    draws: bool = False
    """Whether it has used a global generator of torch, NumPy or Python."""
    changed_variable: str | None = None
    """A Python variable that it has changed, such as "Mine.count"."""
    shared_variable: str | None = None
    """One that it keeps changing, and that other instances see too."""
    n_tensors: int = 0
    """The most results of `r` and tensors of the state that an engine holds at once, counting
    those of the models' shape.
    """
    passed_on: tuple[tuple[str, str], ...] = ()
    """The `WatchedRound.passed_on` of the last of these rounds."""


class Rehearsal(CallsByRound):
    """The calls that a step makes on made-up values. Rounds are rehearsed when they are needed.

    If the step fails, its last round has the calls before the error, and all of its batches.

    Args:
        step: The run's step.
        scale: The size of the random values; 0 for zeros.
        shrinks: Whether smaller tensors than the run's are tried first.
    """

    def __init__(self, step: Step, scale: float = 0.0, *, shrinks: bool = True) -> None:
        super().__init__()
        self.step = step
        self._scale = scale
        self._shrinks = shrinks
        self._history: list[tuple[int, Seen]] = []
        """What was seen, with each round in which that changed."""
        self._later_rounds = self._rehearse()

    def extend_to(self, rounds: int) -> None:
        if self.is_complete or len(self) >= rounds:
            return
        with GLOBAL_GENERATORS, default_settings():  # threads may share a rehearsal
            try:
                while len(self) < rounds and not self.is_complete:
                    self._add_round()
            except BaseException:  # an interruption has ended the generator
                self._later_rounds = self._rehearse()
                raise

    def seen(self, rounds: int) -> Seen:
        """Return what so many rounds show, at least one, however many have been rehearsed."""
        rounds = max(rounds, 1)
        self.extend_to(rounds)
        position = bisect.bisect_left(self._history, rounds, key=operator.itemgetter(0))
        return self._history[position - 1][1]

    def _add_round(self) -> None:
        rehearsed = next(self._later_rounds, None)
        if rehearsed is None:
            self.is_complete = True
            return
        calls, seen = rehearsed
        if not self._history or self._history[-1][1] != seen:
            self._history.append((len(self), seen))
        self.append(calls)

    def _rehearse(self) -> Iterator[tuple[RoundCalls, Seen]]:
        """Yield each further round. If the step fails, try it with more realistic tensors."""
        for plausible in (False, True):
            for shape in self._shapes():
                r = DryRound(self.step, shape, self._scale, plausible=plausible)
                attempt = _Attempt(r)
                try:
                    yield from itertools.islice(attempt.rounds(), len(self), None)
                except Exception as error:
                    failure = attempt.failure(error)
                else:
                    return
        yield failure

    def _shapes(self) -> Iterator[tuple[int, int]]:
        """Yield the shapes to try: a small one is faster, but some steps need the real one."""
        rows, width = self.step.n_active, self.step.n_params
        layers = self.step.layers
        if self._shrinks and rows * width > SMALL:
            yield min(rows, 4), SHORT
        if layers.were_read:  # callers that need no sizes make up the width
            width = layers.n_params
        if self._shrinks and rows * width > SMALL and rows > 4:
            yield 4, width
        yield rows, width
        if layers.were_read and layers.n_params != width:
            yield rows, layers.n_params


class _Attempt:
    """The rounds of a new instance of the algorithm on one `DryRound`."""

    def __init__(self, r: DryRound) -> None:
        self._r = r
        self._algorithm = r.step.build()
        self._unused = components_of(r.step.build()) if components_of(self._algorithm) else ()
        """Another instance of a user's algorithm: what it can reach is not the first one's own."""
        self._watched = WatchedRound(r, r.step)
        self._calls: RoundCalls | None = None
        self._seen = Seen(r.buffers.shape)
        self._n_added = 0
        self._n_replaced = 0

    def rounds(self) -> Iterator[tuple[RoundCalls, Seen]]:
        """Yield each round, until nothing changes that the calls can depend on.

        They may depend on the round's number, the form of the state, and variables in Python.
        """
        r = self._r
        n_params = r.step.n_params
        states = dry_run(self._algorithm, r, self._step)
        layout = layout_of(next(states), n_params)
        first_names = {tensor.name for tensor in layout}
        for t in itertools.count():
            before = layout, self._calls.kept_compressed if self._calls else ()
            self._n_added = sum(tensor.name not in first_names for tensor in layout)
            try:
                layout = layout_of(next(states), n_params)
            except EndlessStepError:
                self._observe(layout)
                yield self._watched.calls(self._n_added), self._seen._replace(doubt=Doubt.READS)
                return
            self._check_width(layout)
            self._observe(layout)
            keeps_values = bool(self._seen.changed_variable)
            self._calls = self._watched.calls(self._n_added, keeps_values=keeps_values)
            yield self._calls, self._seen
            if self._is_last(t, keeps_form=(layout, self._calls.kept_compressed) == before):
                return

    def failure(self, error: Exception) -> tuple[RoundCalls, Seen]:
        """Return the round that has raised an error, as far as it came."""
        calls = self._watched.calls(self._n_added)
        seen = self._seen._replace(
            doubt=Doubt.FAILS, error=summarise_error(error), n_tensors=len(self._r.buffers)
        )
        return calls._replace(batches=self._algorithm.local_steps * self._r.step.accumulate), seen

    def _step(self, state: State) -> State:
        """Take and watch the next step."""
        r = self._r
        self._watched = WatchedRound(r, r.step, self._calls)
        shared = StepVariables(*self._unused) if self._unused and r.t == STEADY_ROUND else None
        after = self._watched.step(self._algorithm, state)
        if shared:
            self._seen = self._seen._replace(shared_variable=shared.change(growth=False))
        self._n_replaced = sum(x is not state.get(name) for name, x in after.items())
        return after

    def _check_width(self, layout: tuple[StateTensor, ...]) -> None:
        """Raise NeedsRealWidthError if the sizes of messages do not follow from a short vector."""
        n_params = self._r.step.n_params
        if self._r.buffers.shape[1] == SHORT != n_params:
            form_of_x = (n_params,), self._r.step.dtype
            has_other_forms = any((tensor.row, tensor.dtype) != form_of_x for tensor in layout)
            moves = self._algorithm.activation != "all"
            if self._watched.depends_on_width or (moves and has_other_forms):
                raise NeedsRealWidthError

    def _observe(self, layout: tuple[StateTensor, ...]) -> None:
        """Add the latest step to what has been seen."""
        r, watched, seen = self._r, self._watched, self._seen
        doubt = doubt_of(watched, drew_in_python=bool(r.generators & {"python", "numpy"}))
        self._seen = seen._replace(
            state=layout,
            passed_on=watched.passed_on,
            doubt=next((each for each in Doubt if each in (doubt, seen.doubt)), None),
            used=seen.used | watched.used,
            applied=seen.applied | watched.applied,
            logged=seen.logged | watched.logged,
            places=seen.places | watched.torch.places,
            last_new_round=seen.last_new_round if watched.torch.places <= seen.places else r.t,
            read_sizes=seen.read_sizes or watched.torch.read_sizes,
            draws=bool(r.generators),
            changed_variable=r.changed_variable or seen.changed_variable,
            # an engine also keeps the state with which a block of 64 rounds began
            n_tensors=len(r.buffers) + self._n_replaced,
        )

    def _is_last(self, t: int, *, keeps_form: bool) -> bool:
        """Whether the run ends with round t, or all later rounds repeat it."""
        r = self._r
        if "n_rounds" in self._seen.used and t + 1 >= r.step.n_rounds:
            return True
        # `captured` declares that nothing unseen, such as a logger, influences the step
        has_no_unseen_state = r.sees_all_variables or bool(self._algorithm.captured)
        repeats = keeps_form and has_no_unseen_state and not r.changed_variable
        is_probed = not self._seen.doubt or t + 1 >= PROBED_ROUNDS
        return repeats and is_probed and "t" not in self._watched.used
