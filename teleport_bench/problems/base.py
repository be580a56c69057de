"""Problem, which the nodes minimise, and FleetProblem, its functions for the rows of many runs.

A world is a pair (seed, number of nodes), which determines the functions f_i of the nodes, for
example the partition of the data.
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

from teleport_bench.core.errors import ComponentError, UserError, nearest
from teleport_bench.core.metrics import METRICS, OBJECTIVE
from teleport_bench.native.calls import Call, Rows


class Member(NamedTuple):
    """The settings on which the random choices of a run depend: active nodes, batches and noise.

    Runs of a fleet with the same member make the same choices, which are drawn once: two step sizes
    have the same nodes, samples and noise. share: (first, among), the part of a larger draw of
    nodes that the run takes; None for a separate draw.
    """

    seed: int
    nodes: int
    active: int
    share: tuple[int, int] | None = None


class FleetProblem(ABC):
    """The functions of a problem for the stacked rows of a fleet, on one device."""

    in_order: bool = True
    """True if a block of random choices depends on earlier ones, so that a run resumed from a
    checkpoint must draw them again."""

    captured: bool | None = None
    """True if CUDA graphs may replay `gradient`: it only depends on tensors on the device, and does
    not read them on the host. None means True only for the classes of this package."""

    weights: Tensor | None = None
    """(nodes of all worlds, 1): the factors of each node's gradients in `gradient`; None if all are
    1."""

    @abstractmethod
    def initial(self, seed: int) -> Tensor:
        """Return the initial parameters of all nodes, (P,), which depend only on the seed."""

    @abstractmethod
    def draw(self, member: int, block: int, holders: NDArray[np.int64]) -> NDArray[Any]:
        """Draw the random choices of one member for a block of rounds, (BLOCK s, k, ...).

        Blocks come in order, from 0. holders: (BLOCK s, k), the active nodes; each round comes s
        times, once for each local step of the algorithm. Step 0 draws from the same stream for any
        s.
        """

    @abstractmethod
    def gradient(self, x: Tensor, node: Tensor, data: Tensor) -> Tensor:
        """Return the stochastic gradient of f_node[a] at x[a] for each row a, (rows, P).

        data: (rows, ...), the random choices."""

    def flip_labels(self, nodes: Sequence[NDArray[np.bool_]]) -> None:
        """Let some nodes learn from wrong labels, before anything is drawn or compiled.

        nodes: which ones, (n,) for each of `worlds_of(members)`.
        """
        raise UserError(
            "label_flip needs samples with one class each, which this problem does not have"
        )

    def add_weight_decay(self, decay: float) -> None:  # noqa: B027 - optional
        """Let gaps, gradient norms and distances refer to f(x) + decay/2 ||x||^2.

        It is called once, before the first round, if the runs have a weight decay. `gradient` must
        not change, since the algorithm adds the decay.

        Args:
            decay: The weight decay of the runs, greater than 0.
        """

    def compile(self, rows: Rows) -> bool:
        """Prepare `call` for these rows; return False if the C++ library lacks the problem."""
        return False

    def call(self, x: Tensor, grad: Tensor, node: Tensor, data: Tensor) -> Call:
        """Return the C++ call that writes the result of `gradient` into grad. Requires `compile`.

        node: (member rows,), data: (member rows, ...), as drawn.
        """
        raise NotImplementedError

    @abstractmethod
    def evaluate(self, x: Tensor, mean: Tensor, run: Tensor, world: Tensor) -> dict[str, Tensor]:
        """Return the values of each metric, (runs,).

        x: (rows, P). run: (rows,), the run of each row, ascending. mean: (runs, P), the mean row of
        each run. world: (runs,), the index of each run's world."""

    def at_mean(self, metric: str, mean: Tensor) -> Tensor | None:
        """Return a metric that depends only on the mean rows, (runs,), with the same bits as
        `evaluate`; None for other metrics. So the check of a target needs no pass over all rows."""
        return None

    def objective_from(
        self, metrics: Mapping[str, Tensor], mean: Tensor, world: Tensor, decay: float
    ) -> Tensor:
        """Compute the metric `objective`, by default as the first metric plus decay/2 ||x||^2.

        Args:
            metrics: Values of `evaluate` in the order of `Problem.metrics`, at least the first.
            mean: The mean model of each run, (runs, P).
            world: The index of each run's world, (runs,).
            decay: The weight decay of the runs.

        Returns:
            The function that each run minimises, at its mean model, (runs,), in float64.
        """
        first = next(iter(metrics.values()))
        return first.double() + penalty(mean, decay)

    def distance(self, mean: Tensor, world: Tensor) -> Tensor:
        """Compute the squared distance to the minimum, if the problem `knows_optimum`.

        Args:
            mean: The mean model of each run, (runs, P).
            world: The index of each run's world, (runs,).

        Returns:
            ||mean - x*||^2 of each run, (runs,), in float64.
        """
        raise NotImplementedError

    def requested(
        self, name: str, x: Tensor, mean: Tensor, run: Tensor, world: Tensor, decay: float
    ) -> Tensor:
        """Return a metric of `on_request`, (runs,). Arguments: as for `evaluate`, and the weight
        decay."""
        value: Tensor = getattr(self, name)(mean, decay)
        return value

    def gradient_norm2(self, mean: Tensor, decay: float) -> Tensor:
        """Return ||grad f(x) + decay x||^2 at the rows of mean, (runs,), for problems whose
        `on_request` names it: the gradient of the objective on all data, l2 regulariser decay/2
        ||x||^2 included."""
        raise NotImplementedError

    def state_dicts(self, x: Tensor) -> list[dict[str, Any]]:
        """Return each row of parameters as a `state_dict` of the model, on the CPU."""
        return [{"x": row} for row in x.cpu()]


class Problem(ABC):
    """A problem with its options."""

    @property
    @abstractmethod
    def n_params(self) -> int:
        """P, the length of a parameter row."""

    @property
    @abstractmethod
    def metrics(self) -> tuple[str, ...]:
        """Metrics that `evaluate` returns: first the function that nodes minimise, without weight
        decay, then the main result, which the progress bar shows. Runs also have the metric
        `objective`; see `FleetProblem.objective_from`."""

    on_request: tuple[str, ...] = ()
    """Metrics that take long, and so are evaluated only for runs whose target they are, or that ask
    for them (`metrics`). See `FleetProblem.requested`."""

    knows_optimum: bool = False
    """Whether `FleetProblem.distance` is defined. Runs then have the metrics `distance` and
    `distance_rows`."""

    @abstractmethod
    def check(self, n_nodes: int) -> None:
        """Raise UserError if the problem does not exist for n nodes."""

    @abstractmethod
    def operations(self) -> int:
        """Return the floating-point operations of one stochastic gradient."""

    def drawn(self) -> int:
        """Return the approximate number of four-byte values that an active node draws in a
        round."""
        return 0

    def memory(
        self, members: Sequence[Member], rows: int, device: torch.device, *, compiled: bool
    ) -> int:
        """Estimate the bytes that `fleet(members, device)` needs for a number of rows: the
        problem's own tensors, and the tensors of a gradient of all rows or an evaluation, except
        (rows, P) ones."""
        return 0

    @abstractmethod
    def fleet(self, members: Sequence[Member], device: torch.device) -> FleetProblem:
        """Build the functions of the problem for the distinct members of a fleet."""

    @abstractmethod
    def describe(self, seed: int, n_nodes: int) -> dict[str, Any]:
        """Describe the problem for a record: data and partition, or constants."""

    def model_origin(self) -> dict[str, Any]:
        """Return the `weights` and `libraries` of the last fleet's model, for its records."""
        return {}

    @abstractmethod
    def epochs(self, n_nodes: int, gradients: int) -> float:
        """Convert a number of gradients into epochs."""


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
        x: Models, (rows, P).
        decay: The weight decay.

    Returns:
        decay/2 ||x||^2 of each row, (rows,), in float64. For a model that is not finite it is not
        finite either, even without decay.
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
                f"unknown metric '{name}' of the problem{nearest(str(name), METRICS)}; add your "
                "own to teleport_bench.core.metrics.METRICS"
            )
    return tuple(names)


def described(problem: Problem, seed: int, n_nodes: int) -> dict[str, Any]:
    """Return the problem's description, which records contain.

    Raises ComponentError if `describe` fails, or returns anything except a table of plain values.
    """
    what = f"problem '{type(problem).__name__}': describe"
    try:
        said = problem.describe(seed, n_nodes)
    except (UserError, MemoryError):
        raise
    except Exception as error:
        raise ComponentError(f"{what} raises {type(error).__name__}: {error}") from error
    if not isinstance(said, dict):
        raise ComponentError(f"{what} returns a {type(said).__name__}, expected a dict")
    if fault := _not_plain(said):
        raise ComponentError(
            f"{what} returns {fault}, expected texts, numbers, truth values, None, and lists and "
            "dicts of them, as in JSON: convert it, as by float(..) or .tolist()"
        )
    expected = {"data": dict, "parameters": int, "label_histogram": list}
    for key, kind in expected.items():
        if key in said and not isinstance(said[key], kind):
            message = f"{said[key]!r:.80} as {key}, expected: {kind.__name__}"
            raise ComponentError(f"{what} returns {message}")
    for row in said.get("label_histogram", ()):
        if not isinstance(row, list | tuple) or not all(isinstance(n, int) for n in row):
            message = f"{row!r:.80} in label_histogram, expected lists of whole numbers"
            raise ComponentError(f"{what} returns {message}")
    return said


def _not_plain(value: Any, key: str = "", depth: int = 0) -> str | None:
    """Name the first value that JSON cannot represent, or return None."""
    at = f" as {key}" if key else ""
    if isinstance(value, float) and not math.isfinite(value):
        return f"{value}{at}"
    if value is None or isinstance(value, str | int | float):
        return None
    if depth > MAX_DEPTH or not isinstance(value, dict | list | tuple):
        return f"{type(value).__name__} {value!r:.80}{at}"
    if isinstance(value, dict):
        for inner, one in value.items():
            if not isinstance(inner, str):
                return f"the key {inner!r:.80}{at}"
            if fault := _not_plain(one, f"{key}.{inner}" if key else inner, depth + 1):
                return fault
        return None
    return next((f for one in value if (f := _not_plain(one, key, depth + 1))), None)


MAX_DEPTH = 20
"""Limit on the depth of a problem's description, since a list may contain itself."""


def worlds_of(members: Sequence[Member]) -> list[tuple[int, int]]:
    """Return the distinct worlds, (seed, nodes), of the members, in order of first appearance."""
    return list(dict.fromkeys((m.seed, m.nodes) for m in members))
