"""What the examination shows about the user's code that a run's rounds call."""

from __future__ import annotations

import copy
import dataclasses
import functools
import warnings
from typing import Any

import torch

from teleport_bench.algorithms import Algorithm, Round, State
from teleport_bench.algorithms.origin import is_built_in
from teleport_bench.compressors import Compressor
from teleport_bench.core.errors import TeleportRuntimeWarning, UserError
from teleport_bench.core.layers import Layers
from teleport_bench.core.registry import of_this_package
from teleport_bench.mixing import MixingRule
from teleport_bench.native.step_variables import StepVariables
from teleport_bench.optimizers import Optimizer
from teleport_bench.steps.counters import only_counts
from teleport_bench.steps.dry_run import StandIn
from teleport_bench.steps.facts import StepFacts, UnknownCostError
from teleport_bench.steps.rehearsal import PROBED_ROUNDS, Doubt, Rehearsal
from teleport_bench.steps.row_probe import RowFinding, needs_all_rows, remembers_values

PATIENCE = 1024
"""A step that has not used a setting within so many rounds is taken to ignore it."""

DRAWS = (
    "draws from a global random generator, which is seeded anew for each run and round: "
    "r.normal() and r.uniform() are faster, and give the same numbers on all devices and real nodes"
)

DROPPED_BUFFER = (
    'since its `start` leaves out state["momentum"]: return '
    'super().start(x, momentum=momentum) | {..} there, and pass state.get("momentum") to '
    "r.sgd_step or r.sgd_mix"
)


class UsersCode:
    """The user's step, optimiser, compressor and mixing rule in a run, as far as it has any.

    They are only examined when a property needs it.

    Args:
        spec: The settings of the run.
        algorithm: Its algorithm.
        optimizer: Its optimiser.
        rule: Its mixing rule.
        facts: The facts of its step.
    """

    def __init__(
        self,
        spec: Any,
        algorithm: Algorithm,
        optimizer: Optimizer,
        rule: MixingRule,
        facts: StepFacts,
    ) -> None:
        self._spec = spec
        self._step = facts
        self._algorithm = None if is_built_in(algorithm) else algorithm
        self._name = f"algorithm '{spec.algorithm['name']}'"
        parts: dict[str, Optimizer | Compressor | MixingRule | None] = {
            f"optimizer '{spec.optimizer['name']}'": optimizer,
            f"compressor {type(algorithm.compressor).__name__}": algorithm.compressor,
            f"mixing rule '{spec.mixing['name']}'": rule,
        }
        self._parts = {
            name: part for name, part in parts.items() if part and not of_this_package(type(part))
        }

    @functools.cached_property
    def _facts(self) -> dict[str, StepFacts]:
        """The facts of each of the user's components, by its description."""
        facts = {self._name: self._step} if self._algorithm else {}
        for name, part in self._parts.items():
            build = functools.partial(_Calling, part, self._step.step.layers)
            step = dataclasses.replace(self._step.step, build=build, has_optimizer_state=False)
            facts[name] = StepFacts(Rehearsal(step))
        return facts

    @functools.cached_property
    def row_findings(self) -> set[RowFinding]:
        """How the code fails to treat each row on its own, in any round.

        This rehearses all rounds of a step that depends on their number, and also calls it on
        values other than zero.
        """
        findings = (facts.row_finding(self._spec.rounds) for facts in self._facts.values())
        return {*filter(None, findings)}

    @property
    def couples_rows(self) -> bool:
        """Whether rows influence each other outside of `r` in any round, as with `x.mean(0)`.

        Real nodes cannot do that, and its messages are not counted.
        """
        return RowFinding.COUPLES in self.row_findings

    def uncounted_messages(self, rounds: int) -> str | None:
        """Say why the bytes and the time of so many rounds are unknown; None if they are known."""
        for name, facts in self._facts.items():
            if facts.row_finding(rounds) is RowFinding.COUPLES:
                return f"{name} {RowFinding.COUPLES.value}"
        return None

    def check_messages(self, rounds: int) -> None:
        """Raise UnknownCostError unless all messages of so many rounds are counted."""
        if reason := self.uncounted_messages(rounds):
            raise UnknownCostError(
                f"the bytes and the time of this run are unknown, since {reason}"
            )

    @property
    def draws(self) -> bool:
        """Whether the first rounds draw from a global generator of torch, NumPy or Python."""
        return any(facts.first.draws for facts in self._facts.values())

    @property
    def may_draw(self) -> bool:
        """Whether any round may draw from a global generator, so that all must be seeded."""
        if self._algorithm and (self._step.reason_to_count or self._step.first.draws):
            return True
        return bool(self._parts)

    @functools.cached_property
    def reason_to_run_alone(self) -> str | None:
        """Why the run cannot share its tensors with other runs; None if it can."""
        for name, facts in self._facts.items():
            if facts.first.draws:
                return f"{name} {DRAWS}"
            if facts is self._step and facts.first.doubt is Doubt.READS:
                return f"{name} {Doubt.READS.value}"
            if finding := facts.row_finding():
                return f"{name} {finding.value}"
        doubt = self._step.first.doubt if self._algorithm else None
        return doubt and f"{self._name} {doubt.value}"

    @property
    def mixes_up_runs(self) -> bool:
        """Whether the runs of a fleet would influence each other, even by a step's decisions."""
        findings = (facts.row_finding() for facts in self._facts.values())
        return any(finding in (RowFinding.COUPLES, RowFinding.COUNTS) for finding in findings)

    def variables(self, joined: Algorithm | None = None) -> StepVariables:
        """Take a snapshot of the Python variables that this code can reach.

        `joined` is the copy of the algorithm that takes the steps of a fleet, if there is one.
        """
        algorithm = joined if joined and self._algorithm else self._algorithm
        return StepVariables(algorithm, *self._parts.values())

    @property
    def changed_variable(self) -> str | None:
        """A Python variable outside of the state that the first rounds change, if there is one."""
        changes = (facts.first.changed_variable for facts in self._facts.values())
        return next(filter(None, changes), None)

    @property
    def hidden_state(self) -> str | None:
        """A Python variable by which values of tensors reach later rounds, if there is one."""
        for facts in self._facts.values():
            seen = facts.calls.seen(self._spec.rounds)
            # long enough for its latest operation to take place in both halves
            n_rounds = min(self._spec.rounds, 2 * seen.last_new_round + PROBED_ROUNDS)
            if seen.changed_variable and remembers_values(facts.step, seen.shape, n_rounds):
                return seen.changed_variable
        return None

    @functools.cached_property
    def _shared_variables(self) -> dict[str, str]:
        """By component, a variable that outlives the run, and that it keeps changing and uses."""
        return {
            name: variable
            for name, facts in self._facts.items()
            if (variable := facts.first.shared_variable)
            and not only_counts(facts.step, facts.first.shape, self._spec.rounds)
        }

    @property
    def shares_variable(self) -> bool:
        """Whether a run may depend on those before it, through a variable."""
        return bool(self._shared_variables)

    def check_variables(self) -> None:
        """Raise UserError if a run may depend on those before it."""
        for name, variable in self._shared_variables.items():
            raise UserError(
                f"{name} changes {variable}, which all runs in a process share, so a run may "
                "depend on those before it: keep it in the state, or use r.t"
            )

    def check_divisible(self) -> None:
        """Raise UserError unless several processes compute what a simulation of the run does."""
        for name, facts in self._facts.items():
            if obstacle := _obstacle_to_division(facts, is_step=facts is self._step):
                raise UserError(f"a process only has its own nodes, but {name} {obstacle}")

    def check_settings(self) -> None:
        """Raise UserError if the step ignores a setting, which its record would state."""
        optimizer = "pass the gradient to r.sgd_step or r.sgd_mix"
        with_buffer = f'{optimizer} with state.get("momentum")'
        remedies = {
            "weight_decay": f"use r.decayed(g, x), or {optimizer}",
            "momentum": f"read r.beta, or {with_buffer}",
            "nesterov": f"read r.nesterov, or {with_buffer}",
            "optimizer": with_buffer,
        }
        for key in self.ignored_settings:
            fault = f"the step of {self._name} never applies the run's {key}"
            if key != "weight_decay" and self._start_drops_buffer:
                raise UserError(f"{fault}, {DROPPED_BUFFER}")
            raise UserError(f"{fault}: {remedies[key]}; or leave {key} out of this method's runs")

    @property
    def ignored_settings(self) -> list[str]:
        """The settings of the optimiser that the run has, but that a user's step never applies."""
        spec = self._spec
        is_set = {key: getattr(spec, key) for key in ("weight_decay", "momentum", "nesterov")}
        is_set["optimizer"] = spec.optimizer["name"] != "sgd"
        keys = [key for key in is_set if is_set[key] and self._algorithm]
        return [key for key in keys if self._step.ignores(key, PATIENCE)]

    @property
    def _start_drops_buffer(self) -> bool:
        """Whether the user's `start` has left out the state of the optimiser."""
        has_own_start = type(self._algorithm).start is not Algorithm.start  # type: ignore[union-attr]
        return has_own_start and all(each.name != "momentum" for each in self._step.state(0))


def _obstacle_to_division(facts: StepFacts, *, is_step: bool) -> str | None:
    """Say why code may compute something else if it only gets the rows of one process.

    An optimiser, compressor or mixing rule may draw random numbers, since it treats each row on its
    own. A step could take one number as a coin that all nodes share.
    """
    finding = facts.row_finding()
    seen = facts.first
    if finding is RowFinding.COUNTS and (seen.draws or not needs_all_rows(facts.step, seen)):
        finding = None
    if finding:
        return finding.value
    if is_step and seen.draws:
        return "draws from a global random generator: use r.normal() or r.uniform()"
    if is_step and seen.doubt is Doubt.READS:
        return "reads values into Python, where they could decide for all nodes: use torch.where"
    return None


class _Calling(StandIn):
    """A step that only calls an optimiser, a compressor or a mixing rule, to rehearse that."""

    label = "Calling"

    def __init__(self, component: Optimizer | Compressor | MixingRule, layers: Layers) -> None:
        own_layers = getattr(component, "layers", None)  # they refer to the problem and its data
        replaced = {id(own_layers): layers} if isinstance(own_layers, Layers) else {}
        try:
            self.component = copy.deepcopy(component, replaced)
        except TypeError:  # it has a lock or a file, for example
            self.component = copy.copy(component)

    def step(self, state: State, r: Round) -> State:
        x = r.gradient(state["x"])
        match self.component:
            case Optimizer() as optimizer:
                kept = {str(i): state.get(str(i), 0 * x) for i in range(optimizer.vectors)}
                count = state.get("count", 0 * x[:, :1]) + 1
                return kept | {"count": count, "x": optimizer.direction(x, [*kept.values()], count)}
            case Compressor() as compressor:
                key = (x[:, :1] * 2**20).long() % 2**32 * compressor.random
                return {"x": compressor.compress(x.to(compressor.dtype), key).to(x.dtype)}
            case rule:
                others = (r.gradient(x) for _ in range(max(rule.min_values, 3) - 1))
                values = torch.stack([x, *others], 1)
                weights = values[:, :, 0].sigmoid() + 1
                return {"x": rule.combine(x, values, weights / weights.sum(1, keepdim=True))}


def warn(message: str) -> None:
    """Warn about the user's code, from one place, so that Python shows each text once."""
    warnings.warn(f"teleport_bench: {message}", TeleportRuntimeWarning, stacklevel=1)
