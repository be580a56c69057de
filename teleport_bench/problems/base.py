"""The interfaces of a problem: `Problem` defines it, and `FleetProblem` computes it.

A *fleet* is a set of runs that are trained together. All of their models are the *rows* of one
tensor. A *world* is a pair (seed, number of nodes), which determines the functions f_i of the
nodes, for example through the partition of the data. Random choices are drawn for a *block* of 64
rounds (`BLOCK`) at a time.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from teleport_bench.core.earlier_names import keep_earlier_names
from teleport_bench.core.errors import ComponentError, UserError, suggest_name
from teleport_bench.core.layers import Layers
from teleport_bench.core.metrics import METRICS, OBJECTIVE
from teleport_bench.native.calls import Call, Rows


class Member(NamedTuple):
    """The settings that determine a run's random choices: its active nodes, batches and noise.

    Runs that agree in them, for example runs that differ only in their step size, see the same
    nodes, samples and noise, so these are drawn only once.
    """

    seed: int
    """The run's seed."""
    nodes: int
    """The number of nodes in the network, n."""
    active: int
    """The number of nodes that are active in a round, k."""
    share: tuple[int, int] | None = None
    """If several runs share one draw of active nodes: the position of this run's first node in it,
    and the number of nodes drawn. None if the run draws its own.
    """


class FleetProblem(ABC):
    """Computes a problem's gradients and metrics for all models of a fleet, on one device.

    A fleet is a set of runs that are trained together. Its models are the rows of one tensor,
    (rows, P). A subclass implements `initial`, `draw`, `gradient` and `evaluate`, and
    `Problem.fleet` builds it. The other methods are optional.

    Example:
        >>> from teleport_bench.problems.base import Member
        >>> from teleport_bench.problems.quadratic import Quadratic
        >>> problem = Quadratic(dim=3, sigma2=0.0)
        >>> fleet = problem.fleet([Member(seed=0, nodes=4, active=4)], torch.device("cpu"))
        >>> x = fleet.initial(seed=0).repeat(4, 1)
        >>> fleet.gradient(x, node=torch.arange(4), data=torch.empty(4, 0)).shape
        torch.Size([4, 3])
    """

    in_order: bool = True
    """True if the random choices of later rounds depend on those of earlier ones, as with shuffled
    epochs. A run that resumes from a checkpoint must then draw them all again.
    """

    captured: bool | None = None
    """True if CUDA graphs may replay `gradient`: it only depends on tensors on the device, and does
    not read them on the host. None means True only for the classes of this package."""

    weights: Tensor | None = None
    """The factor by which `gradient` multiplies each node's gradient, (nodes, 1), with the nodes of
    all seeds and network sizes one after the other; None if all are 1.
    """

    @abstractmethod
    def initial(self, seed: int) -> Tensor:
        """Create the model with which all nodes start.

        Args:
            seed: The run's seed, on which alone the result may depend.

        Returns:
            The parameters, (parameters,).

        Example:
            >>> from teleport_bench.problems.base import Member
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> fleet = Quadratic(dim=2).fleet([Member(0, 4, 4)], torch.device("cpu"))
            >>> fleet.initial(seed=0).shape
            torch.Size([2])
        """

    @abstractmethod
    def draw(self, member: int, block: int, holders: NDArray[np.int64]) -> NDArray[Any]:
        """Draw the randomness of the gradients, such as sample ids or noise, for a block of rounds.

        If the algorithm takes s local steps per round, each round appears s times. The first step
        must draw from the same random stream for every s.

        Args:
            member: The index of the seed and network size to draw for, in the list `members` that
                `Problem.fleet` received.
            block: The number of the block, from 0. Blocks are requested in order.
            holders: The k active nodes of each step, (BLOCK * s, k).

        Returns:
            The random choices, (BLOCK * s, k, ...), which `gradient` later receives as `data`.

        Example:
            >>> from teleport_bench.problems.base import Member
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> fleet = Quadratic(dim=2).fleet([Member(0, 4, 4)], torch.device("cpu"))
            >>> holders = np.tile(np.arange(4), (64, 1))  # all four nodes in each of 64 rounds
            >>> fleet.draw(member=0, block=0, holders=holders).shape
            (64, 4, 2)
        """

    @abstractmethod
    def gradient(self, x: Tensor, node: Tensor, data: Tensor) -> Tensor:
        """Compute a stochastic gradient for each model.

        Args:
            x: The models, (models, parameters).
            node: The node whose function each model uses, (models,). The nodes of all seeds and
                network sizes are numbered consecutively.
            data: Each model's random choices from `draw`, (models, ...).

        Returns:
            The gradient of f_node[a] at x[a] for each model a, (models, parameters).

        Example:
            >>> from teleport_bench.problems.base import Member
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> fleet = Quadratic(dim=2).fleet([Member(0, 4, 4)], torch.device("cpu"))
            >>> noise = torch.zeros(4, 2)
            >>> fleet.gradient(torch.ones(4, 2), torch.arange(4), noise).shape
            torch.Size([4, 2])
        """

    def batch_loss(self, x: Tensor, node: Tensor, data: Tensor) -> Tensor:
        """Compute the function of which `gradient` is the gradient, for steps that call `r.loss`.

        Args:
            x: The models, (models, parameters).
            node: The node whose function each model uses, as in `gradient`.
            data: Each model's random choices from `draw`, (models, ...).

        Returns:
            The loss of each model, (models,).

        Example:
            >>> from teleport_bench.problems.base import Member
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> fleet = Quadratic(dim=2).fleet([Member(0, 4, 4)], torch.device("cpu"))
            >>> fleet.batch_loss(torch.ones(4, 2), torch.arange(4), torch.zeros(4, 2)).shape
            torch.Size([4])
        """
        raise NotImplementedError

    def initial_of_nodes(self, seed: int, n_nodes: int) -> Tensor:
        """Create a model for each node, in place of `initial`, if the problem `starts_apart`.

        Args:
            seed: The run's seed.
            n_nodes: The run's number of nodes.

        Returns:
            The parameters, (n_nodes, P).

        Example:
            >>> from teleport_bench.problems.base import Member
            >>> from teleport_bench.problems.consensus import Consensus
            >>> fleet = Consensus(dim=2).fleet([Member(0, 4, 4)], torch.device("cpu"))
            >>> fleet.initial_of_nodes(seed=0, n_nodes=4).shape
            torch.Size([4, 2])
        """
        raise NotImplementedError

    def use_float64(self) -> None:
        """Take and return models and gradients in float64, if the problem `supports_float64`.

        It is called before any other method, for runs with `precision = "float64"`.

        Raises:
            UserError: If the class does not implement it, which is the default.

        Example:
            >>> from teleport_bench.problems.base import Member
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> fleet = Quadratic(dim=2).fleet([Member(0, 4, 4)], torch.device("cpu"))
            >>> fleet.use_float64()
            >>> fleet.initial(seed=0).dtype
            torch.float64
        """
        raise UserError(
            f"{type(self).__name__} only computes in float32: remove precision, or implement its "
            "method use_float64"
        )

    def flip_labels(self, nodes: Sequence[NDArray[np.bool_]]) -> None:
        """Let some nodes learn from wrong labels; called before anything is drawn or compiled.

        Args:
            nodes: A mask of those nodes, (n,), for each distinct pair of seed and number of nodes.

        Raises:
            UserError: If the problem has no class labels, which is the default.

        Example:
            >>> problem = {"name": "classification", "model": "logistic", "data": "digits"}
            >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem=problem, lr=0.1, rounds=5)
            >>> run = spec.resolve()
            >>> fleet = run.problem.fleet([run.member], torch.device("cpu"))
            >>> fleet.flip_labels([np.array([True, False, False, False])])  # only node 0
        """
        raise UserError(
            "label_flip needs samples with one class each, which this problem does not have"
        )

    def expect_rounds(self, rounds: int) -> None:  # noqa: B027 - optional
        """Learn how long the runs are, to decide whether a faster way is worth its preparation.

        It is called once, before the first round, and must not change any result.

        Args:
            rounds: The number of rounds of each run.

        Example:
            >>> from teleport_bench.problems.base import Member
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> fleet = Quadratic(dim=2).fleet([Member(0, 4, 4)], torch.device("cpu"))
            >>> fleet.expect_rounds(1000)
        """

    def add_weight_decay(self, decay: float) -> None:  # noqa: B027 - optional
        """Make the metrics refer to the objective with weight decay, f(x) + decay/2 ||x||^2.

        It is called once, before the first round, if the runs have a weight decay. `gradient` must
        not change, since the algorithm adds the decay.

        Args:
            decay: The weight decay of the runs, greater than 0.

        Example:
            >>> from teleport_bench.problems.base import Member
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> problem = Quadratic(family="paper", dim=2, zeta2=1.0)
            >>> fleet = problem.fleet([Member(0, 4, 4)], torch.device("cpu"))
            >>> mean = fleet.initial(seed=0)[None]
            >>> world = torch.tensor([0])
            >>> before = fleet.distance(mean, world)
            >>> fleet.add_weight_decay(1.0)  # it moves the minimum
            >>> bool(fleet.distance(mean, world) != before)
            True
        """

    def compile(self, rows: Rows) -> bool:
        """Prepare to compute gradients in C++, through `call`.

        It may only be called if the C++ library is available.

        Args:
            rows: The layout of the runs' models, for the C++ library.

        Returns:
            False if the library does not implement this problem, which is the default.

        Example:
            >>> from teleport_bench import native
            >>> from teleport_bench.problems.base import Member
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> fleet = Quadratic(dim=2).fleet([Member(0, 4, 4)], torch.device("cpu"))
            >>> if native.available():
            ...     assert fleet.compile(native.Rows(torch.arange(4)))
        """
        return False

    def call(self, x: Tensor, grad: Tensor, node: Tensor, data: Tensor) -> Call:
        """Describe the C++ call that does the work of `gradient`. `compile` must have succeeded.

        Args:
            x: The models, (models, parameters).
            grad: The buffer into which the call writes the gradients, (models, parameters).
            node: The active nodes. Runs that share their random choices are listed only once.
            data: The random choices of each of these nodes, from `draw`.

        Returns:
            The call, which the engine records and replays.

        Example:
            >>> from teleport_bench import native
            >>> from teleport_bench.problems.base import Member
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> fleet = Quadratic(dim=2, sigma2=0.0).fleet([Member(0, 4, 4)], torch.device("cpu"))
            >>> x, grad = torch.ones(4, 2), torch.zeros(4, 2)
            >>> node, no_noise = torch.arange(4), torch.empty(4, 0)
            >>> if native.available() and fleet.compile(native.Rows(torch.arange(4))):
            ...     call = fleet.call(x, grad, node, no_noise)
            ...     call()  # fills grad
            ...     assert torch.allclose(grad, fleet.gradient(x, node, no_noise))
        """
        raise NotImplementedError

    def drop_outdated_call(self) -> bool:
        """Stop using C++ if it no longer computes the same as `gradient`.

        That happens if a callback changes a variable that a user's module reads.

        Returns:
            Whether the engine must use `gradient` in place of `call` from now on.

        Example:
            >>> from teleport_bench.problems.base import Member
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> fleet = Quadratic(dim=2).fleet([Member(0, 4, 4)], torch.device("cpu"))
            >>> fleet.drop_outdated_call()  # a quadratic reads no variables of the user
            False
        """
        return False

    @abstractmethod
    def evaluate(self, x: Tensor, mean: Tensor, run: Tensor, world: Tensor) -> dict[str, Tensor]:
        """Compute the metrics of each run.

        Args:
            x: The models of all runs, (models, parameters).
            mean: The mean model of each run, (runs, parameters).
            run: The run to which each model belongs, (models,), in ascending order.
            world: The index of each run's pair of seed and number of nodes, (runs,).

        Returns:
            A tensor (runs,) for each name in `Problem.metrics`.

        Example:
            >>> from teleport_bench.problems.base import Member
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> fleet = Quadratic(dim=2).fleet([Member(0, 4, 4)], torch.device("cpu"))
            >>> x = torch.ones(4, 2)  # the four models of one run
            >>> run = torch.zeros(4, dtype=torch.int64)
            >>> list(fleet.evaluate(x, x[:1], run, world=torch.tensor([0])))
            ['objective_gap', 'gradient_norm2']
        """

    def at_mean(self, metric: str, mean: Tensor) -> Tensor | None:
        """Compute one metric from the mean models alone, so that checking a target is cheap.

        Args:
            metric: The metric's name.
            mean: The mean model of each run, (runs, parameters).

        Returns:
            Exactly the values that `evaluate` gives, (runs,); None if the metric needs all models.

        Example:
            >>> problem = {"name": "classification", "model": "logistic", "data": "digits"}
            >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem=problem, lr=0.1, rounds=5)
            >>> run = spec.resolve()
            >>> fleet = run.problem.fleet([run.member], torch.device("cpu"))
            >>> mean = fleet.initial(seed=0)[None]
            >>> fleet.at_mean("test_accuracy", mean).shape
            torch.Size([1])
        """
        return None

    def objective_from(
        self, metrics: Mapping[str, Tensor], mean: Tensor, world: Tensor, decay: float
    ) -> Tensor:
        """Compute the metric `objective`, by default as the first metric plus decay/2 ||x||^2.

        Args:
            metrics: Values of `evaluate` in the order of `Problem.metrics`, at least the first.
            mean: The mean model of each run, (runs, parameters).
            world: The index of each run's pair of seed and number of nodes, (runs,).
            decay: The weight decay of the runs.

        Returns:
            The function that each run minimises, at its mean model, (runs,), in float64.

        Example:
            >>> problem = {"name": "classification", "model": "logistic", "data": "digits"}
            >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem=problem, lr=0.1, rounds=5)
            >>> run = spec.resolve()
            >>> fleet = run.problem.fleet([run.member], torch.device("cpu"))
            >>> mean = fleet.initial(seed=0)[None]
            >>> metrics = {"train_loss": fleet.at_mean("train_loss", mean)}
            >>> fleet.objective_from(metrics, mean, torch.tensor([0]), decay=0.0).dtype
            torch.float64
        """
        first = next(iter(metrics.values()))
        return first.double() + penalty(mean, decay)

    def distance(self, mean: Tensor, world: Tensor) -> Tensor:
        """Compute the squared distance to the minimum, if the problem `knows_optimum`.

        Args:
            mean: The mean model of each run, (runs, parameters).
            world: The index of each run's pair of seed and number of nodes, (runs,).

        Returns:
            ||mean - x*||^2 of each run, (runs,), in float64.

        Example:
            >>> from teleport_bench.problems.base import Member
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> fleet = Quadratic(dim=2).fleet([Member(0, 4, 4)], torch.device("cpu"))
            >>> mean = fleet.initial(seed=0)[None]
            >>> fleet.distance(mean, world=torch.tensor([0])).shape
            torch.Size([1])
        """
        raise NotImplementedError

    def requested(
        self, name: str, x: Tensor, mean: Tensor, run: Tensor, world: Tensor, decay: float
    ) -> Tensor:
        """Compute an expensive metric, by default with the method of the same name.

        Args:
            name: One of `Problem.on_request`.
            x: The models of all runs, (models, parameters).
            mean: The mean model of each run, (runs, parameters).
            run: The run to which each model belongs, (models,), in ascending order.
            world: The index of each run's pair of seed and number of nodes, (runs,).
            decay: The weight decay of the runs.

        Returns:
            The metric of each run, (runs,).

        Example:
            >>> problem = {"name": "classification", "model": "logistic", "data": "digits"}
            >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem=problem, lr=0.1, rounds=5)
            >>> run = spec.resolve()
            >>> fleet = run.problem.fleet([run.member], torch.device("cpu"))
            >>> mean = fleet.initial(seed=0)[None]
            >>> first = torch.tensor([0])
            >>> fleet.requested("gradient_norm2", mean, mean, first, first, decay=0.0).shape
            torch.Size([1])
        """
        value: Tensor = getattr(self, name)(mean, decay)
        return value

    def gradient_norm2(self, mean: Tensor, decay: float) -> Tensor:
        """Compute the squared norm of the full gradient, if `Problem.on_request` names this metric.

        Args:
            mean: The mean model of each run, (runs, parameters).
            decay: The weight decay of the runs.

        Returns:
            ||grad f(x) + decay x||^2 on all data at each mean model, (runs,).

        Example:
            >>> problem = {"name": "classification", "model": "logistic", "data": "digits"}
            >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem=problem, lr=0.1, rounds=5)
            >>> run = spec.resolve()
            >>> fleet = run.problem.fleet([run.member], torch.device("cpu"))
            >>> mean = fleet.initial(seed=0)[None]
            >>> bool(fleet.gradient_norm2(mean, decay=0.0) > 0)
            True
        """
        raise NotImplementedError

    def state_dicts(self, x: Tensor) -> list[dict[str, Any]]:
        """Convert models to the form in which they are saved.

        Args:
            x: The models, (rows, P).

        Returns:
            A `state_dict` on the CPU for each row; by default {"x": row}.

        Example:
            >>> from teleport_bench.problems.base import Member
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> fleet = Quadratic(dim=2).fleet([Member(0, 4, 4)], torch.device("cpu"))
            >>> fleet.state_dicts(torch.ones(1, 2))
            [{'x': tensor([1., 1.])}]
        """
        return [{"x": row} for row in x.cpu()]


class Problem(ABC):
    """An objective f = (1/n) sum_i f_i that n nodes minimise together.

    A problem holds its options, and is independent of the seed, the number of nodes and the device.
    `fleet` builds the object that computes gradients and metrics. To add a problem, subclass this
    class, and register it with `tb.PROBLEMS.register`; the keyword arguments of its constructor are
    its options in a suite.

    Example:
        >>> from teleport_bench.problems.quadratic import Quadratic
        >>> problem = Quadratic(dim=3)
        >>> isinstance(problem, tb.Problem), problem.n_params
        (True, 3)
        >>> problem.metrics
        ('objective_gap', 'gradient_norm2')
        >>> problem.epochs(n_nodes=4, gradients=100)
        25.0
    """

    @property
    @abstractmethod
    def n_params(self) -> int:
        """The number of trained parameters of a model, P."""

    @property
    def planned_n_params(self) -> int:
        """`n_params` for planning budgets. Override it if that is possible without the data."""
        return self.n_params

    @property
    @abstractmethod
    def metrics(self) -> tuple[str, ...]:
        """The names of the metrics that `FleetProblem.evaluate` returns.

        The first is the function that nodes minimise, without weight decay. The second is the main
        result, which the progress bar shows. Runs also have the metric `objective`; see
        `FleetProblem.objective_from`.
        """

    on_request: tuple[str, ...] = ()
    """Expensive metrics, which are only evaluated for runs that list them in their setting
    `metrics`, or that stop at a target value of them.
    """

    knows_optimum: bool = False
    """Whether `FleetProblem.distance` is defined. Runs then have the metrics `distance` and
    `distance_rows`."""

    supports_float64: bool = False
    """Whether runs may set `precision = "float64"`, since `FleetProblem.use_float64` is defined."""

    compiles_float64: bool = False
    """Whether `FleetProblem.compile` may be called in float64. If not, such runs use torch."""

    starts_apart: bool = False
    """Whether each node starts from its own model, from `FleetProblem.initial_of_nodes`."""

    @abstractmethod
    def check(self, n_nodes: int) -> None:
        """Check that the problem is defined for a number of nodes.

        Args:
            n_nodes: The number of nodes.

        Raises:
            UserError: If it is not, for example because there are fewer samples than nodes.

        Example:
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> Quadratic(dim=2).check(n_nodes=4)  # it would raise if it were not defined
        """

    @abstractmethod
    def operations(self) -> int:
        """Return the floating-point operations of one stochastic gradient.

        Example:
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> Quadratic(dim=10).operations()
            220
        """

    def operations_at(self, n_nodes: int) -> int:
        """Count the operations of one gradient, for a problem where they depend on the network.

        Args:
            n_nodes: The run's number of nodes. A full gradient costs less the more nodes share the
                samples.

        Returns:
            The floating-point operations, by default those of `operations`.

        Example:
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> Quadratic(dim=10).operations_at(n_nodes=4)
            220
        """
        return self.operations()

    def parameter_layers(self) -> Layers:
        """Say which tensors the parameters consist of, for `r.layers`. By default they are one.

        Example:
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> Quadratic(dim=10).parameter_layers().shapes
            ((10,),)
        """
        return Layers.of({"x": (self.n_params,)})

    def drawn(self) -> int:
        """Estimate the size of a node's batch indices or noise in a round, in 4-byte values.

        Example:
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> Quadratic(dim=10, sigma2=1.0).drawn()  # the noise of each coordinate
            10
        """
        return 0

    def memory(
        self, members: Sequence[Member], rows: int, device: torch.device, *, compiled: bool
    ) -> int:
        """Estimate the memory that `fleet(members, device)` needs.

        Args:
            members: The distinct random settings of the runs.
            rows: The number of models of all runs.
            device: The device of the runs.
            compiled: Whether the compiled engine will be used.

        Returns:
            The bytes of the problem's tensors, and of the temporary tensors of a gradient or an
            evaluation. Tensors of shape (models, parameters) are counted by the caller.

        Example:
            >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
            >>> run = spec.resolve()
            >>> run.problem.memory([run.member], 4, torch.device("cpu"), compiled=False) > 0
            True
        """
        return 0

    @abstractmethod
    def fleet(self, members: Sequence[Member], device: torch.device) -> FleetProblem:
        """Build the object that computes gradients and metrics for a fleet (runs trained together).

        Args:
            members: The distinct random settings of the runs: seed, nodes and active nodes.
            device: The device on which it computes.

        Returns:
            A new object, whose `draw` takes an index into `members`.

        Example:
            >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
            >>> run = spec.resolve()
            >>> isinstance(run.problem.fleet([run.member], torch.device("cpu")), tb.FleetProblem)
            True
        """

    def count_samples(self, seed: int, n_nodes: int) -> NDArray[np.int64]:
        """Count the training samples of each class at each node, for methods that use them.

        Args:
            seed: The run's seed.
            n_nodes: Its number of nodes.

        Returns:
            The counts, (n_nodes, classes), with one column if there are no classes. By default,
            each node has one sample.

        Example:
            >>> tb.PROBLEMS["quadratic"].component().count_samples(0, 2).tolist()
            [[1], [1]]
        """
        return np.ones((n_nodes, 1), dtype=np.int64)

    @abstractmethod
    def describe(self, seed: int, n_nodes: int) -> dict[str, Any]:
        """Describe the problem for a run's record, such as its data and partition, or constants.

        Args:
            seed: The run's seed.
            n_nodes: The run's number of nodes.

        Returns:
            A dict that JSON can represent.

        Example:
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> Quadratic(dim=2).describe(seed=0, n_nodes=4)["parameters"]
            2
        """

    def describe_gradients(self, device: torch.device, rows: int, *, compiled: bool) -> str | None:
        """Say how the gradients of a torch module are computed, and what prevents a faster way.

        Args:
            device: The device of the run.
            rows: The number of models that are trained together.
            compiled: Whether the run may use C++.

        Returns:
            A short text for `--dry-run` and for records, such as "C++"; None without a module.

        Example:
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> Quadratic(dim=2).describe_gradients(torch.device("cpu"), 4, compiled=True) is None
            True
        """
        return None

    def model_origin(self) -> dict[str, Any]:
        """Return the hash of pretrained weights and the libraries' versions, for the record.

        Example:
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> Quadratic(dim=2).model_origin()  # it loads no weights
            {}
        """
        return {}

    @abstractmethod
    def epochs(self, n_nodes: int, gradients: int) -> float:
        """Convert a number of stochastic gradients into passes over the data.

        Args:
            n_nodes: The run's number of nodes.
            gradients: The number of gradients that all nodes have computed together.

        Returns:
            The number of epochs.

        Example:
            >>> from teleport_bench.problems.quadratic import Quadratic
            >>> Quadratic(dim=2).epochs(n_nodes=4, gradients=100)
            25.0
        """


def follows_gradient(problem: FleetProblem, method: str, also: Sequence[str] = ()) -> bool:
    """Tell whether a method is defined no higher among the classes than `gradient` and `also`.

    Otherwise a subclass has changed the function, and the inherited method computes another one.
    """
    classes = type(problem).__mro__

    def depth_of(name: str) -> int:
        return next(depth for depth, kind in enumerate(classes) if name in vars(kind))

    return depth_of(method) <= min(map(depth_of, ("gradient", *also)))


def usual_metrics(problem: Problem) -> tuple[str, ...]:
    """Name the metrics that every run of a problem has, except `consensus`."""
    distances = ("distance", "distance_rows") if problem.knows_optimum else ()
    objective = (OBJECTIVE,) if adds_objective(problem) else ()
    return tuple(dict.fromkeys((*problem.metrics, *distances, *objective)))


def adds_objective(problem: Problem) -> bool:
    """Tell whether runs add the metric `objective` to those of a problem.

    Args:
        problem: Any problem.

    Returns:
        False if the problem has a metric of that name itself.
    """
    return OBJECTIVE not in (*problem.metrics, *problem.on_request)


def penalty(x: Tensor, decay: float) -> Tensor:
    """Compute the term of the weight decay in the objective.

    Args:
        x: Models, (models, parameters).
        decay: The weight decay.

    Returns:
        decay/2 ||x||^2 of each model, (models,), in float64. For a model that is not finite it is
        not finite either, even without decay.
    """
    return decay / 2 * x.double().square().sum(1)


def check_metrics(problem: Problem) -> tuple[str, ...]:
    """Return the problem's metrics. Raises UserError unless they are two or more known names."""
    names = problem.metrics
    if not isinstance(names, tuple | list) or len(set(names)) != len(names) or len(names) < 2:
        raise UserError(
            f"the metrics of a problem must be at least two different names, got {names!r}: first "
            "the objective, then the one for the progress bar"
        )
    for name in names:
        if name not in METRICS or name == "consensus":
            raise UserError(
                f"unknown metric '{name}' of the problem{suggest_name(str(name), METRICS)}; add "
                "your own to teleport_bench.core.metrics.METRICS"
            )
    return tuple(names)


def checked_description(problem: Problem, seed: int, n_nodes: int) -> dict[str, Any]:
    """Call a problem's `describe`, and check that a record can store the result.

    Args:
        problem: Any problem, possibly a user's.
        seed: The run's seed.
        n_nodes: The run's number of nodes.

    Returns:
        The description.

    Raises:
        ComponentError: If `describe` fails, or returns anything except a dict of JSON values.
    """
    context = f"problem '{type(problem).__name__}': describe"
    try:
        description = problem.describe(seed, n_nodes)
    except (UserError, MemoryError):
        raise
    except Exception as error:
        raise ComponentError(f"{context} raises {type(error).__name__}: {error}") from error
    if not isinstance(description, dict):
        raise ComponentError(f"{context} returns a {type(description).__name__}, expected a dict")
    fault = _find_non_json(description)
    if fault:
        raise ComponentError(
            f"{context} returns {fault}, expected strings, numbers, booleans, None, and lists "
            "and dicts of them, as in JSON: convert it, as by float(..) or .tolist()"
        )
    expected = {"data": dict, "parameters": int, "label_histogram": list}
    for key, kind in expected.items():
        if key in description and not isinstance(description[key], kind):
            message = f"{description[key]!r:.80} as {key}, expected: {kind.__name__}"
            raise ComponentError(f"{context} returns {message}")
    for row in description.get("label_histogram", ()):
        if not isinstance(row, list | tuple) or not all(isinstance(n, int) for n in row):
            message = f"{row!r:.80} in label_histogram, expected lists of integers"
            raise ComponentError(f"{context} returns {message}")
    return description


def _find_non_json(value: Any, key: str = "", depth: int = 0) -> str | None:
    """Name the first value that JSON cannot represent, or return None."""
    location = f" as {key}" if key else ""
    if isinstance(value, float) and not math.isfinite(value):
        return f"{value}{location}"
    if value is None or isinstance(value, str | int | float):
        return None
    if depth > MAX_DEPTH or not isinstance(value, dict | list | tuple):
        return f"{type(value).__name__} {value!r:.80}{location}"
    if isinstance(value, dict):
        for name, item in value.items():
            if not isinstance(name, str):
                return f"the key {name!r:.80}{location}"
            fault = _find_non_json(item, f"{key}.{name}" if key else name, depth + 1)
            if fault:
                return fault
        return None
    for item in value:
        fault = _find_non_json(item, key, depth + 1)
        if fault:
            return fault
    return None


MAX_DEPTH = 20
"""Limit on the depth of a problem's description, since a list may contain itself."""


def worlds_of(members: Sequence[Member]) -> list[tuple[int, int]]:
    """Return the distinct pairs (seed, number of nodes) of runs, in order of first appearance."""
    return list(dict.fromkeys((m.seed, m.nodes) for m in members))


keep_earlier_names(__name__)
