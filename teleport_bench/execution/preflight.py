"""Finds the mistakes of runs that only show with their data or graphs, without training a model."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable

from teleport_bench.core.errors import UserError
from teleport_bench.core.global_settings import default_settings
from teleport_bench.core.registry import DATA
from teleport_bench.core.strict_model import Loc
from teleport_bench.core.waiting import with_progress
from teleport_bench.data import load
from teleport_bench.problems.learning import Learning
from teleport_bench.spec.checks import check_declared_values, check_signatures
from teleport_bench.spec.components import problem_of
from teleport_bench.spec.declarations import declarations_key
from teleport_bench.spec.run import (
    RunSpec,
    check_attack,
    check_conditions,
    check_graph,
    check_minimum,
)
from teleport_bench.suite.mistakes import FaultyRun, SuiteError

# The paths of the settings on which checks depend.
NODES: Loc = ("nodes",)
PROBLEM: Loc = ("problem",)
DATA_SET: Loc = ("problem", "data")
MODEL: Loc = ("problem", "model")
LOSS: Loc = ("problem", "loss")


@default_settings()
def mistakes_with_data(specs: Iterable[RunSpec]) -> list[str]:
    """Make the checks of `RunSpec.check` for many runs, and collect all that fail.

    Data sets are read, but no gradient is computed, since that takes minutes for a large model.

    Args:
        specs: The runs.

    Returns:
        A message for each distinct mistake.
    """
    preflight = _Preflight()
    for spec in with_progress("reading data", [*specs]):
        preflight.check(spec)
    return list(preflight.messages)


@default_settings()
def further_mistakes(error: SuiteError) -> list[str]:
    """Make the checks of `mistakes_with_data` for an invalid suite, as far as that is possible.

    Args:
        error: The error with the mistakes that were found without data.

    Returns:
        A message for each distinct mistake that the error does not already report.
    """
    preflight = _Preflight()
    for spec in error.specs:
        preflight.check(spec)
    for run in error.faulty_runs:
        preflight.check_faulty(run)
    return [message for message in preflight.messages if message not in str(error)]


class _Preflight:
    """Checks runs one by one, and makes each distinct check once, since it may take long.

    Attributes:
        messages: A message for each mistake, as an ordered set.
    """

    def __init__(self) -> None:
        self.messages: dict[str, None] = {}
        self._faults: dict[Hashable, str | None] = {}  # by check; None if it has passed

    def check(self, spec: RunSpec, faulty: FaultyRun | None = None) -> None:
        """Check a run. If it has other mistakes, skip the checks that need an invalid setting."""

        def passes(key: Hashable, check: Callable[[], object], *needed: Loc) -> bool:
            if faulty and not faulty.is_as_written(*needed):
                return False
            return self._passes(key, check, faulty)

        passes(("declared", spec.algorithm), lambda: check_declared_values(spec), ("algorithm",))
        parts = ("signatures", spec.algorithm, spec.optimizer, spec.mixing)
        passes(parts, lambda: check_signatures(spec), ("algorithm",))
        graph = ("graph", spec.algorithm, spec.topology, spec.nodes, spec.active)
        passes(graph, lambda: check_graph(spec), ("algorithm",), ("topology",), NODES, ("active",))
        if not faulty:
            passes(("conditions", declarations_key(spec)), lambda: check_conditions(spec))
        problem = problem_of(spec)
        attack = ("attack", spec.problem, spec.byzantine)
        shards = ("shards", spec.problem, spec.precision, spec.nodes)
        if not isinstance(problem, Learning):
            # It reads its data itself. `load` would add a dense copy, which may not fit in memory.
            if passes(shards, lambda: problem.check(spec.nodes), NODES, PROBLEM):
                minimum = ("minimum", spec.problem, spec.nodes, spec.weight_decay)
                passes(minimum, lambda: check_minimum(spec), ("weight_decay",))
            passes(attack, lambda: check_attack(spec), PROBLEM)
            return
        if not passes(problem.data, lambda: load(problem.data), DATA_SET):
            return
        passes(attack, lambda: check_attack(spec), LOSS)
        batches = [("problem", key) for key in ("partition", "batch_size", "batches")]
        passes(shards, lambda: problem.check_data(spec.nodes), NODES, LOSS, *batches)
        # this builds the model, which must fit the samples
        model = ("model", spec.problem, spec.precision)
        passes(model, lambda: problem.n_params, MODEL, LOSS, ("precision",))

    def check_faulty(self, run: FaultyRun) -> None:
        """Check what is valid of a run with mistakes, and at least that its data can be read."""
        if run.spec:
            self.check(run.spec, run)
        was_read = run.spec is not None and run.is_as_written(NODES, PROBLEM)
        if (data := run.data) and not was_read:
            self._passes(data, lambda: DATA.build(data), run)

    def _passes(self, key: Hashable, check: Callable[[], object], faulty: FaultyRun | None) -> bool:
        """Make a check unless one with this key was made, and keep the message if it fails."""
        if key not in self._faults:
            try:
                check()
                self._faults[key] = None
            except UserError as error:
                self._faults[key] = str(error)
        fault = self._faults[key]
        if fault and not (faulty and faulty.explains(fault)):
            self.messages[fault] = None
        return fault is None
