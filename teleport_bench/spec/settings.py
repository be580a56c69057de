"""The settings of a run, the components that they choose, and the settings of tables of theory."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, TypeVar

from pydantic import (
    AfterValidator,
    AliasChoices,
    ConfigDict,
    Field,
    NonNegativeFloat,
    NonNegativeInt,
)

from teleport_bench.algorithms import Algorithm
from teleport_bench.conditions.faults import Away, Bursts, Byzantine, Losses
from teleport_bench.core.ambient import Precision, default_settings
from teleport_bench.core.errors import ComponentError, UserError
from teleport_bench.core.registry import (
    ALGORITHMS,
    MIXINGS,
    OPTIMIZERS,
    PROBLEMS,
    SCHEDULES,
    TOPOLOGIES,
    Choice,
    Registry,
    remember,
)
from teleport_bench.core.strict import ROUNDS, StrictModel
from teleport_bench.problems import Problem
from teleport_bench.spec.schedules import Factor
from teleport_bench.topologies import AnyTopology, checked

MAX_COUNT = 2**31 - 1
"""Upper limit on nodes, and on rounds."""

MAX_SEED = 2**63 - 1

MAX_DRAWN = 2**28
"""Limit on the numbers that conditions draw at once, such as the weights of a block of rounds."""

MAX_EVALUATIONS = 100_000
"""Limit on evaluations, and on checks of a target: each is a number in memory and in the record."""

Count = Annotated[int, Field(gt=0, le=MAX_COUNT, strict=True)]


class SharedDraw(StrictModel):
    """Part of a larger draw of active nodes: a run uses first .. first + k - 1 of `among` distinct
    nodes.

    first: place of the first node of this run. among: number of nodes in the larger draw.

    Runs with the same seed and disjoint parts of the same draw are never active at the same node:
    they can run in one network at the same time. The k nodes of each run are still drawn uniformly.
    """

    first: NonNegativeInt
    among: Count


class Stop(StrictModel):
    """A target at which a run ends: the first check at which the mean of the metric over the last
    `window` checks is at least as good as `value`. The run has reached its target at the first of
    these checks at which the metric itself is at least as good.

    metric: the metric that is checked. value: the target. window: number of averaged checks. every:
    rounds between checks.

    The mean is used, since noise can carry a single value across a target. The metric is checked
    every `every` rounds; without it, after every round up to the 64th, and then at distances of a
    64th of the rounds so far.
    """

    metric: str
    value: float
    window: Count = 10
    every: Annotated[Count, ROUNDS] | None = None


FIRST_CHECKS = 64
"""Rounds after which the target is always checked; later checks are a 64th of the rounds apart."""

EVALUATIONS = 20
"""Evaluations in a run that does not set `eval_every`."""


def usual_eval_every(rounds: int) -> int:
    """Return the default number of rounds between evaluations."""
    return max(1, rounds // EVALUATIONS)


CHOSEN_FROM: dict[str, Registry[Any]] = {
    "algorithm": ALGORITHMS,
    "topology": TOPOLOGIES,
    "problem": PROBLEMS,
    "schedule": SCHEDULES,
    "optimizer": OPTIMIZERS,
    "mixing": MIXINGS,
}
"""The registries of the settings that are components."""

NO_CONDITIONS: dict[str, Any] = {
    "loss": 0.0,
    "away": {"share": 0.0},
    "optimizer": {"name": "sgd"},
    "precision": "ieee",
}
"""Settings that are omitted in runs without such a condition."""


def _is_usual(value: Any) -> bool:
    """Whether a setting has its default. It is then left out of the settings whose hash is the id
    of a run, so that a new setting changes no id."""
    if isinstance(value, dict):
        return value["name"] in ("sgd", "average")
    return not value or value == "ieee"


class Settings(StrictModel):
    """The settings of one run. A component (algorithm, topology, problem, schedule) is a name, or a
    table with a name and options.

    algorithm: how models move, step and mix. problem: the objective of the nodes. schedule: the
    factor on the step size in each round. weight_decay: lambda in x <- x - lr (d + lambda x).
    nesterov: use Nesterov's momentum. seed: the seed of all random choices. nodes: n. active: k,
    the active nodes of a round, for algorithms that choose them. share: the run's part of a larger
    draw of active nodes; see `SharedDraw`. topology: the graph on the k active tokens; an algorithm
    with its own graph replaces it. lr: step size eta. optimizer: SGD, or another rule for steps.
    momentum: beta of heavy ball or Nesterov, only for SGD. rounds: T. eval_every: rounds between
    evaluations; round 0 and the last are always evaluated. eval_at: further rounds after which the
    run is evaluated, such as early ones for a logarithmic axis; those after its end are ignored.
    stop: a target at which the run ends; see `Stop`.
    metrics: further metrics, which the problem only evaluates on request. precision:
    the precision of products in gradients; their sums are always float32. "ieee" multiplies
    float32, "tf32" may round to 10 bits first (on CUDA; a CPU has no TF32), "bf16" rounds them and
    the activations to bfloat16, by torch's autocast. Parameters, momentum, mixing and metrics are
    always float32. storage: has no effect. Runs with either value give the same floats and have
    different ids. message_loss: probability q that a message is lost; suite files and records call
    it `loss`. A lost message of a gossip is not sent again (`conditions.faults.conditioned`); it
    counts as sent, and its receiver waits as long as for other messages. A teleport is sent again
    until it arrives: each attempt counts, and takes as long as the first
    (`conditions.faults.attempts`). bursts: spells in which more messages of a link are lost; see
    `Bursts`. away: spells in which nodes are away; see `Away`. noise: standard deviation of the
    normal noise on each parameter of a message. byzantine: nodes that lie; see `Byzantine`. mixing:
    the rule that combines the messages of neighbours; "average" is W x.

    clip: limit on the norm of each stochastic gradient of a node; 0 for no limit. As with
    `torch.nn.utils.clip_grad_norm_`, a longer gradient is scaled down before momentum and weight
    decay are applied.

    Raises pydantic.ValidationError (a ValueError) that names each key and the expected value.
    """

    model_config = ConfigDict(serialize_by_alias=True)
    earlier_names = {"loss": "message_loss"}

    @classmethod
    def _instead(cls, key: str, data: Mapping[str, Any]) -> str:
        for setting, registry in CHOSEN_FROM.items():
            chosen = data.get(setting)
            name = chosen.get("name") if isinstance(chosen, Mapping) else chosen
            if name in registry.names() and key in registry[name].options.model_fields:
                table = f'{setting} = {{ name = "{name}", {key} = .. }}'
                return f", which is an option of {name}: write {table}"
        return super()._instead(key, data)

    algorithm: ALGORITHMS.field()  # type: ignore[valid-type]
    nodes: Count
    active: Count | None = None
    share: SharedDraw | None = None
    topology: TOPOLOGIES.field() = "ring"  # type: ignore[valid-type]
    problem: PROBLEMS.field()  # type: ignore[valid-type]
    lr: NonNegativeFloat
    schedule: SCHEDULES.field() = "constant"  # type: ignore[valid-type]
    momentum: float = Field(default=0.0, ge=0, lt=1)
    nesterov: bool = False
    weight_decay: NonNegativeFloat = 0.0
    clip: NonNegativeFloat = Field(default=0.0, exclude_if=_is_usual)
    optimizer: OPTIMIZERS.field() = Field(  # type: ignore[valid-type]
        default="sgd", exclude_if=_is_usual
    )
    rounds: Annotated[Count, ROUNDS]
    eval_every: Annotated[Count, ROUNDS] | None = None
    eval_at: tuple[Annotated[Count, ROUNDS], ...] = Field(
        default=(), max_length=MAX_EVALUATIONS, exclude_if=_is_usual
    )
    stop: Stop | None = None
    metrics: tuple[str, ...] = Field(default=(), exclude_if=_is_usual)
    seed: int = Field(default=0, ge=0, le=MAX_SEED, strict=True)
    storage: Literal["slots", "nodes"] = "slots"
    precision: Precision = Field(default="ieee", exclude_if=_is_usual)
    message_loss: float = Field(
        default=0.0,
        ge=0,
        lt=1,
        exclude_if=_is_usual,
        validation_alias=AliasChoices("message_loss", "loss"),
        serialization_alias="loss",
    )
    away: Away | None = Field(default=None, exclude_if=_is_usual)
    bursts: Bursts | None = Field(default=None, exclude_if=_is_usual)
    noise: NonNegativeFloat = Field(default=0.0, exclude_if=_is_usual)
    byzantine: Byzantine | None = Field(default=None, exclude_if=_is_usual)
    mixing: MIXINGS.field() = Field(  # type: ignore[valid-type]
        default="average", exclude_if=_is_usual
    )
    losses: Literal["afresh"] | None = Field(default=None, exclude_if=_is_usual)
    """Follows from `message_loss`: losses are drawn afresh in every round. It is part of the id,
    since records exist of runs whose losses repeated after 64 rounds."""

    @property
    def losing(self) -> Losses:
        """The losses of messages; false if all arrive."""
        return Losses(self.message_loss, self.bursts)

    @property
    def remembers(self) -> bool:
        """Whether the optimiser has a state between steps, such as a momentum."""
        return self.momentum > 0 or self.optimizer["name"] != "sgd"

    @property
    def n_active(self) -> int:
        """k: the number of tokens, and of rows."""
        assert self.active is not None
        return self.active


def build_algorithm(choice: Choice) -> Algorithm:
    """Build the chosen algorithm: each run has its own, since it may keep values between rounds."""
    algorithm: Algorithm = ALGORITHMS.build(choice)
    return algorithm


@remember(maxsize=32)
@default_settings()
def build_problem(choice: Choice) -> Problem:
    """Build the chosen problem; runs share it, and the data that it reads."""
    problem: Problem = PROBLEMS.build(choice)
    return problem


def graphs_of(spec: Settings, method: Algorithm) -> AnyTopology:
    """Return the graphs that the algorithm makes of the run's topology."""
    graphs = method.graphs(spec.topology, spec.n_active, spec.seed)
    what = f"algorithm '{spec.algorithm['name']}': its graph"
    # columns of an algorithm's own graphs may only sum to 1 on average, as in Epidemic Learning
    return checked(graphs, what, spec.n_active, columns=False)


def schedule_of(spec: Settings) -> Factor:
    """Return the factor on the step size, by round."""
    factor: Factor = SCHEDULES.build(spec.schedule, spec.rounds)
    if not callable(factor):
        raise ComponentError(
            f"schedule '{spec.schedule['name']}' returns {factor!r:.80}, expected a function "
            "of the round that returns the factor of the step size"
        )
    return factor


T = TypeVar("T")


# every graph of these sizes is built, while numbers of rounds are taken as floats
Listed = Annotated[
    list[T], Field(min_length=1, max_length=100), AfterValidator(lambda values: sorted(set(values)))
]
Sizes = Listed[Annotated[int, Field(gt=0, le=2**20)]]
Rounds = Listed[Annotated[int, Field(gt=0, le=10**18)]]


def _moderate(value: float) -> float:
    if value > 1e50:  # products of several are floats
        raise UserError(f"expected at most 1e50, got {value}")
    return value


Positive = Annotated[float, Field(gt=0), AfterValidator(_moderate)]
NonNegative = Annotated[float, Field(ge=0), AfterValidator(_moderate)]


class Constants(StrictModel):
    """Constants of the problem.

    L: smoothness of each node's objective. r0: f(x0) - min f. sigma2: variance of a stochastic
    gradient. zeta2: heterogeneity of the nodes' gradients.
    """

    L: Positive = 1.0
    r0: Positive = 1.0
    sigma2: NonNegative = 1.0
    zeta2: NonNegative = 1.0


ONES = Constants()


class TheorySpec(Constants):
    """Settings of the tables and the figure of the theory.

    nodes: numbers of nodes n. rounds: numbers of rounds T. topologies: graphs.
    """

    nodes: Sizes = [8, 32, 128]
    rounds: Rounds = [100, 10_000, 1_000_000]
    topologies: Annotated[list[TOPOLOGIES.field()], Field(min_length=1, max_length=100)] = [  # type: ignore[valid-type]
        "ring",
        "torus",
        "exponential",
        "complete",
    ]
