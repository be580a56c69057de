"""RunSpec, the settings that decide the result of a run, and Run, which is ready to execute."""

from __future__ import annotations

import functools
import hashlib
import itertools
import json
import operator
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray
from pydantic import model_validator

from teleport_bench.algorithms import Algorithm
from teleport_bench.conditions.faults import Losses, Placement, absence, attempts, conditioned
from teleport_bench.core.ambient import default_settings
from teleport_bench.core.errors import UserError
from teleport_bench.core.moved import OfRun, OfRunSpec
from teleport_bench.core.objects import renewed
from teleport_bench.core.registry import MIXINGS, OPTIMIZERS, TOPOLOGIES, Choice
from teleport_bench.core.strict import StrictModel, error_at, python_values
from teleport_bench.mixing import MixingRule
from teleport_bench.optimizers import Optimizer
from teleport_bench.problems import Member, Problem
from teleport_bench.problems.base import usual_metrics
from teleport_bench.spec.checks import CHECKS
from teleport_bench.spec.schedules import Factor
from teleport_bench.spec.settings import (
    CHOSEN_FROM,
    FIRST_CHECKS,
    NO_CONDITIONS,
    Settings,
    graphs_of,
    schedule_of,
    usual_eval_every,
)
from teleport_bench.spec.settings import build_algorithm as build_algorithm  # also found here
from teleport_bench.spec.settings import build_problem as build_problem
from teleport_bench.topologies import AnyTopology, of_seed, topology

_SHARED = operator.itemgetter(*(key for key in Settings.model_fields if key not in ("seed", "lr")))
_ENCODER = json.JSONEncoder(sort_keys=True, separators=(",", ":"))


class RunSpec(Settings, OfRunSpec):
    __doc__ = Settings.__doc__

    @model_validator(mode="after")
    def _complete(self) -> RunSpec:
        """Fill in omitted settings, and remove faults without effect. Raises a validation error for
        the first mistake."""
        method = build_algorithm(self.algorithm)
        filled: dict[str, Any] = {
            "eval_every": self.eval_every or usual_eval_every(self.rounds),
            "losses": "afresh" if self.message_loss else None,
        }
        if self.active is None and not method.partial:
            filled["active"] = self.nodes
        if method.graph:
            filled["topology"] = TOPOLOGIES.resolve(method.graph)
        for key in ("bursts", "away", "byzantine"):
            if (fault := getattr(self, key)) and not fault.share:
                filled[key] = None
        for key, value in filled.items():
            object.__setattr__(self, key, value)  # the model is frozen
        for mistake in itertools.chain.from_iterable(check(self, method) for check in CHECKS):
            raise error_at(mistake)
        return self

    def __repr__(self) -> str:
        """Return the call that makes this run, without settings at their defaults."""
        method = build_algorithm(self.algorithm)
        follows = {
            "active": not method.partial,
            "topology": method.graph,
            "eval_every": self.eval_every == usual_eval_every(self.rounds),
            "losses": True,
        }
        shown = []
        for key, field in type(self).model_fields.items():
            value = getattr(self, key)
            if follows.get(key) or (value == field.default and not field.is_required()):
                continue
            if isinstance(value, StrictModel):
                value = value.model_dump(exclude_defaults=True)
            elif key in CHOSEN_FROM:
                value = CHOSEN_FROM[key].briefly(value)
            if value != field.default:
                shown.append(f"{key}={value!r}")
        return f"RunSpec({', '.join(shown)})"

    __str__ = __repr__

    def varied(self, **changes: Any) -> RunSpec:
        """Return the run with other values, unchecked, since sweeps need thousands of runs."""
        return self.model_copy(update={k: python_values(value) for k, value in changes.items()})

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> RunSpec:
        """Copy as pydantic does; the copy has the id of its own settings."""
        changes = {
            self.earlier_names.get(key, key): Choice(value) if type(value) is dict else value
            for key, value in (update or {}).items()
        }
        other = super().model_copy(update=changes, deep=deep)
        other.__dict__.pop("id", None)
        return other

    def validated(self, seen: dict[int | str, str] | None = None) -> RunSpec:
        """Check the settings again, since `model_copy` does not, and return the run.

        The run refers to the present state of Python objects. seen: the references of other runs;
        see `objects.renewed`.
        """
        settings = {key: getattr(self, key) for key in RunSpec.model_fields}
        settings["problem"] = renewed(self.problem, {} if seen is None else seen)
        return RunSpec.model_validate(settings)

    @functools.cached_property
    def id(self) -> str:
        """12 hex digits that identify the run: a hash of every setting, defaults included."""
        return id_of(self.model_dump(mode="json"))

    @default_settings()
    def check(self) -> None:
        """Raise UserError if the problem does not exist for these nodes, or if the algorithm does
        not support this graph. Reads the data. Records of earlier runs that are refused now can
        still be read."""
        method = build_algorithm(self.algorithm)
        graph = of_seed(self.topology, self.seed)
        if method.balanced and not getattr(topology(graph, self.n_active), "balanced", True):
            raise UserError(
                f"{method.label} needs a graph on which columns of W sum to 1, unlike "
                f"'{self.topology['name']}': use another graph, or the algorithm 'sgp'"
            )
        problem = build_problem(self.problem)
        problem.check(self.nodes)
        labels = self.byzantine and self.byzantine.attack == "label_flip"
        if labels and not getattr(problem, "has_classes", False):
            name = self.problem["name"]
            raise UserError(
                f"byzantine: label_flip needs samples with classes, which '{name}' does not have "
                "here: use another attack"
            )

    def settings(self, exclude: set[str] | None = None) -> dict[str, Any]:
        """Return all settings as plain values, including conditions without effect."""
        return NO_CONDITIONS | self.model_dump(mode="json", exclude={"losses"} | (exclude or set()))

    @default_settings()
    def resolve(self) -> Run:
        """Return the run ready to execute. This takes little time, since runs share equal parts."""
        algorithm = build_algorithm(self.algorithm)
        member = member_of(self)
        return Run(
            spec=self,
            member=member,
            placement=Placement(algorithm.activation, member, self.away),
            algorithm=algorithm,
            problem=build_problem(self.problem),
            graphs_before_faults=graphs_of(self, algorithm),
            schedule=schedule_of(self),
            optimizer=OPTIMIZERS.build(self.optimizer),
            rule=MIXINGS.build(self.mixing),
        )


@dataclass(frozen=True, eq=False)
class Run(OfRun):
    """A run that is ready to execute, with all components of its spec.

    member: the settings on which its random choices depend. placement: the settings by which its
    tokens are placed at nodes. graphs_before_faults: the graphs that its algorithm makes of the
    topology, before messages are lost or nodes are away. schedule: the factor on the step size, by
    round.
    """

    spec: RunSpec
    member: Member
    placement: Placement
    algorithm: Algorithm
    problem: Problem
    graphs_before_faults: AnyTopology
    schedule: Factor
    optimizer: Optimizer
    rule: MixingRule

    def resolve(self) -> Run:
        """Return the run itself: functions that take specs take runs as well."""
        return self

    @property
    def carried(self) -> int:
        """Number of parameter vectors that move with a token."""
        spec, method = self.spec, self.algorithm
        more = self.optimizer.vectors if method.momentum_buffer == "travels" else 0
        return method.carried(momentum=spec.momentum > 0) + more

    @property
    def objective_decay(self) -> float:
        """lambda of the term lambda/2 ||x||^2 in the function that the run minimises.

        It is the weight decay of SGD. Other optimisers decouple the decay from the gradient, so
        that it is not the gradient of a term of the objective (Loshchilov and Hutter 2019).
        """
        return self.spec.weight_decay if self.spec.optimizer["name"] == "sgd" else 0.0

    def buffer(self, rows: int, nodes: int) -> tuple[int, int] | None:
        """Return the shape of state["momentum"] if it differs from that of "x".

        A buffer that stays at its node has a row for each node. For other optimisers than SGD, a
        row has the optimiser's vectors and the number of steps.
        """
        sgd, stays = self.spec.optimizer["name"] == "sgd", self.algorithm.momentum_buffer == "stays"
        if not self.spec.remembers or (sgd and not stays):
            return None
        width = self.problem.n_params if sgd else self.optimizer.vectors * self.problem.n_params + 1
        return (nodes if stays else rows), width

    @functools.cached_property
    @default_settings()
    def graphs_after_faults(self) -> AnyTopology:
        """The matrices that the run mixes with, after its conditions were applied."""
        return conditioned(self.graphs_before_faults, self.spec.losing, self.placement)

    @functools.cached_property
    @default_settings()
    def graphs_before_losses(self) -> AnyTopology:
        """Matrices whose entries are the sent messages: absences are applied, losses are not."""
        return conditioned(self.graphs_before_faults, Losses(0.0), self.placement)

    def evaluations(self) -> list[int]:
        """Rounds after which metrics are evaluated: 0, every eval_every, eval_at, and the last."""
        rounds, every = self.spec.rounds, self.spec.eval_every
        assert every is not None
        further = (t for t in self.spec.eval_at if t < rounds)
        return sorted({*range(0, rounds + 1, every), *further, rounds})

    def target_checks(self) -> list[int]:
        """Rounds after which the target is checked, ascending; empty without a target."""
        last, stop = self.spec.rounds, self.spec.stop
        if stop is None:
            return []
        if stop.every:
            return [*range(0, last + 1, stop.every)]
        rounds = [0]
        while rounds[-1] < last:
            rounds.append(rounds[-1] + max(1, rounds[-1] // FIRST_CHECKS))
        return rounds if rounds[-1] == last else rounds[:-1]

    def known_metrics(self) -> tuple[str, ...]:
        """The metrics that are evaluated along the run."""
        asked = {*self.spec.metrics, self.spec.stop and self.spec.stop.metric}
        on_request = (m for m in self.problem.on_request if m in asked)
        return (*usual_metrics(self.problem), *on_request, "consensus")

    def holders(self, block: int) -> NDArray[np.int64]:
        """(BLOCK, k): the node that holds token a in each round of the block."""
        return self.placement.holders(block)

    def attempts(self, block: int) -> NDArray[np.int64] | None:
        """(BLOCK, k): the number of times that each token is sent until it arrives, in each round
        of the block; None if all messages arrive, or if no token moves."""
        if not self.spec.losing or self.algorithm.activation == "all":
            return None
        return attempts(self.spec.losing, self.member, block)

    def presence(self) -> NDArray[np.bool_] | None:
        """(period, k): whether each row's node is present and finishes a gradient; None if rows
        move, or if all nodes always do. The period is a multiple of BLOCK."""
        if (done := self.algorithm.finishes(self.spec.n_active, self.spec.seed)) is not None:
            return done
        away = self.spec.away
        if away is None or self.algorithm.activation != "all":
            return None
        absent = absence(away, self.spec.seed, self.spec.nodes)
        presence: NDArray[np.bool_] = absent[:, : self.spec.n_active] == 0
        return presence


def member_of(spec: RunSpec) -> Member:
    """Return the settings on which the random choices of a run depend."""
    share = (spec.share.first, spec.share.among) if spec.share else None
    return Member(spec.seed, spec.nodes, spec.n_active, share)


def family_of(spec: RunSpec) -> tuple[int, ...]:
    """Return a key that a run shares with its copies for other seeds and step sizes, as long as
    they exist. It has the addresses of all other settings, since sweeps would wait for hashes."""
    return tuple(map(id, _SHARED(spec.__dict__)))


def flat(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return the values of nested tables by dotted key."""
    found: dict[str, Any] = {}
    for key, value in table.items():
        place = f"{prefix}{key}"
        found |= flat(value, f"{place}.") if isinstance(value, dict) else {place: value}
    return found


def canonical(value: Any) -> str:
    """Write a value as JSON with sorted keys: equal values have equal text."""
    return _ENCODER.encode(value)


def id_of(settings: dict[str, Any]) -> str:
    """Return the id of a run from all of its settings."""
    return hashlib.sha256(canonical(settings).encode()).hexdigest()[:12]
