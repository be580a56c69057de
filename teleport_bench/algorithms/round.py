"""`Round`: the operations with which the `step` of a method carries out one round."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple, Protocol, TypeVar

from torch import Tensor

from teleport_bench.core.errors import UserError
from teleport_bench.core.layers import Layers


class Round(Protocol):
    """The operations with which an algorithm's `step` carries out one round.

    The operations act on all local models at once: each tensor has one row for each model, and one
    column for each parameter. They are implemented in C++, in PyTorch, in a CUDA graph or over
    sockets, so one `step` serves all of them.

    The methods take tensors (models, parameters) with contiguous rows, on the run's device. They
    are float32, or float64 if the run sets that `precision`. Every engine raises a `UserError` for
    any other. `mix`, `differences`, `neighbours`, `mean`, `compress` and `combine` also take
    tensors (models, width) of any width, such as a part of the parameters or one number for each.

    Example:
        A step of D-SGD, written with separate operations:

        >>> def step(state, r):
        ...     x = r.fetch(state["x"])
        ...     y = r.combine((1, x), (-r.lr, r.gradient(x)))
        ...     return {"x": r.mix(y)}
    """

    @property
    def t(self) -> int:
        """The number of this round, from 0.

        Reading it makes a run slower: rounds are normally recorded once and then repeated without
        Python, which is impossible for a step that depends on the round's number.
        """

    @property
    def n_rounds(self) -> int:
        """The number T of rounds of the run, as for a schedule of your own.

        A budget such as "900 s" decides T from the costs of the rounds. So a run with a budget is
        refused if its costs depend on T, or if they are only known while it runs.
        """

    @property
    def n_nodes(self) -> int:
        """The number n of nodes of the run.

        Use it in place of `len(x)`, which counts the rows of all runs of a fleet, or those of one
        process in distributed mode. Runs of the same size still share a fleet.
        """

    @property
    def n_active(self) -> int:
        """The number k of models of the run, over which `mean` averages; n in most methods."""

    @property
    def lr(self) -> Rate:
        """The learning rate eta of this round, as a coefficient for `combine`."""

    def step_sizes(self) -> Tensor:
        """Return this round's learning rate eta as a tensor, for steps that are not linear in it.

        Returns:
            Each model's learning rate, (models, 1). It is 0 at a node that skips this round's step.

        Example:
            >>> def step(state, r):
            ...     y = r.sgd_step(state["x"], r.gradient(state["x"]), None)
            ...     shrunk = y.sign() * (y.abs() - 0.01 * r.step_sizes()).clamp(min=0)
            ...     return {"x": r.mix(shrunk)}
        """

    @property
    def layers(self) -> Layers:
        """The names, shapes and places of the trainable tensors, with `split` and `join`."""

    @property
    def beta(self) -> float:
        """The run's momentum, 0 by default."""

    @property
    def nesterov(self) -> bool:
        """Whether the run asks for Nesterov's momentum, and not the heavy ball."""

    @property
    def linear(self) -> bool:
        """Whether the optimiser is linear in the gradient, as SGD is and AdamW is not.

        Averaging the models after a step is then the same as stepping along the mean gradient.
        """

    @property
    def uneven(self) -> bool:
        """Whether the step must apply the nodes' weights itself, with `unweighted` and `weighted`.

        Nodes with more samples can have a larger weight w_i in the objective, and `gradient`
        includes that factor. If nodes take several local steps or report to a server, the weight
        must multiply their whole movement instead of each gradient. In all other runs this is
        False, and the two methods change nothing.
        """

    def unweighted(self, grad: Tensor) -> Tensor:
        """Divide a gradient by the weight w_i that its node has in the objective.

        Args:
            grad: A result of `gradient`, w_i grad F_i.

        Returns:
            grad F_i, for `sgd_step`.

        Example:
            >>> def step(state, r):
            ...     x = state["x"]
            ...     y = r.sgd_step(x, r.unweighted(r.gradient(x)), None)
            ...     return {"x": r.mix(r.weighted(x, y))}
        """

    def weighted(self, x: Tensor, y: Tensor) -> Tensor:
        """Multiply each node's movement in its local steps by its weight w_i in the objective.

        Args:
            x: The models before the steps.
            y: The models after them.

        Returns:
            x + w_i (y - x). With a server, w_i is divided by its mean over the active nodes, and
            for DiLoCo with `away` by that over the present ones.

        Example:
            >>> def step(state, r):
            ...     x = state["x"]
            ...     y = x
            ...     for h in range(2):  # two local steps
            ...         y = r.sgd_step(y, r.unweighted(r.gradient(y, h)), None)
            ...     return {"x": r.mix(r.weighted(x, y))}
        """

    def fetch(self, state: Fetched) -> Fetched:
        """Move each model to the node that is active for it in this round (the teleport).

        `Algorithm.momentum_buffer` decides whether the momentum moves too.

        Args:
            state: The whole state, or only `state["x"]` if no other tensor has to move.

        Returns:
            The same kind of value, as the new nodes have it.

        Example:
            >>> def step(state, r):
            ...     x = r.fetch(state["x"])
            ...     return {"x": r.sgd_mix(x, r.gradient(x), None)}
        """

    def gradient(self, x: Tensor, step: int = 0) -> Tensor:
        """Compute a stochastic gradient for each model, on the data of its node.

        If the run sets `accumulate`, it is the mean over so many batches, and costs as many.

        Args:
            x: The parameters at which the gradients are taken, (models, parameters).
            step: The number of the local step within the round. Each has its own batch or noise.

        Returns:
            The gradients, (models, parameters).

        Example:
            >>> def step(state, r):
            ...     x = state["x"]
            ...     lookahead = r.combine((1, x), (-r.lr, r.gradient(x, 0)))
            ...     return {"x": r.mix(x, r.gradient(lookahead, 1))}
        """

    def loss(self, x: Tensor, step: int = 0) -> Tensor:
        """Compute the loss of any models, each on a batch of the node in whose row it is.

        It is counted as a forward pass: it adds no gradient, its batch counts towards the epochs,
        and it takes the network's share `forward` of the time of a gradient. With `accumulate`,
        it is the mean over the same batches as `gradient`, and costs a forward pass for each.

        Args:
            x: The parameters, such as a node's own or those of a neighbour, (models, parameters).
            step: The number of the local step, whose batch or noise it shares with `gradient`.

        Returns:
            The function of which `gradient` is the gradient, (models, 1). So it includes the node's
            weight in the objective, and no weight decay.

        Example:
            >>> def step(state, r):
            ...     x = state["x"]
            ...     y = r.sgd_mix(x, r.gradient(x), None)
            ...     return {"x": torch.where(r.loss(y) < r.loss(x), y, x)}
        """

    def sgd_step(self, x: Tensor, grad: Tensor, momentum: Tensor | None) -> Tensor:
        """Take a step of the run's optimiser, without communication.

        Args:
            x: The parameters, (models, parameters).
            grad: The gradients, (models, parameters).
            momentum: `state.get("momentum")`, the optimiser's state. It is updated in place.

        Returns:
            x_a - eta u_a, where u is the gradient after weight decay, momentum and Nesterov's
            correction, as in `tk.sgd_mix`.

        Example:
            >>> def step(state, r):
            ...     x = state["x"]
            ...     y = r.sgd_step(x, r.gradient(x), state.get("momentum"))
            ...     return state | {"x": r.mix(y)}
        """

    def sgd_mix(
        self, x: Tensor, grad: Tensor, momentum: Tensor | None, *, along: str | None = None
    ) -> Tensor:
        """Take a step of the run's optimiser and gossip the result, in one pass over memory.

        Args:
            x: The parameters, (models, parameters).
            grad: The gradients, (models, parameters).
            momentum: `state.get("momentum")`, the optimiser's state. It is updated in place.
            along: The name of a matrix in `Algorithm.relays` to use instead of W.

        Returns:
            sum_b W[a, b] (x_b - eta u_b), with u as in `sgd_step`.

        Example:
            >>> def step(state, r):
            ...     x = state["x"]
            ...     return state | {"x": r.sgd_mix(x, r.gradient(x), state.get("momentum"))}
        """

    def mix(
        self,
        x: Tensor,
        direction: Tensor | None = None,
        *,
        along: str | None = None,
        senders: Tensor | None = None,
    ) -> Tensor:
        """Gossip: replace each model by the weighted sum of its neighbours' models and its own.

        Args:
            x: What is sent, (models, width): the models, a part of them, or any other values. A
                message is counted at that width.
            direction: A direction d, (models, width), along which x steps before it is sent.
            along: The name of a matrix in `Algorithm.relays` to use instead of W.
            senders: Which models are sent, booleans (models,). The others cost nothing, and their
                weight stays with the receiver, as for a lost message. The costs of such a run are
                counted while it runs, and it is executed by itself.

        Returns:
            sum_b W[a, b] x_b, or with a direction sum_b W[a, b] (x_b - eta d_b).

        Example:
            >>> def step(state, r):
            ...     x = state["x"]
            ...     y = r.mix(x, r.gradient(x))  # a step and a gossip
            ...     return {"x": r.mix(y)}  # a second gossip
        """

    def differences(
        self, x: Tensor, *, along: str | None = None, senders: Tensor | None = None
    ) -> Tensor:
        """Return sum_b W[a, b] (x_b - x_a): how far a gossip moves each model.

        It sends the same messages as `mix`, and equals `mix(x) - x` up to rounding. But it is
        exactly zero where models agree, whereas a node's rounded mixing weights do not sum to 1.
        Use it for everything that a method adds up over the rounds, such as a correction or a
        tracker.

        Args:
            x: What is sent, (models, width).
            along: The name of a matrix in `Algorithm.relays` to use instead of W.
            senders: Which models are sent, as in `mix`. The others add nothing to the sum.

        Returns:
            The differences, (models, width). With a mixing rule, the rule's result minus x.

        Example:
            >>> def step(state, r):
            ...     x = state["x"]
            ...     y = r.sgd_step(x, r.gradient(x), None)
            ...     return {"x": r.combine((1, y), (0.5, r.differences(y)))}  # half a gossip
        """

    def neighbours(
        self, x: Tensor, *, along: str | None = None, senders: Tensor | None = None
    ) -> Neighbours:
        """Send the messages of a gossip, and return them one by one, for weights of your own.

        It costs what `mix` does. A run that calls it is executed by itself, since the number of
        places depends on its graph.

        Args:
            x: What is sent, (models, width).
            along: The name of a matrix in `Algorithm.relays` to use instead of W.
            senders: Which models are sent, as in `mix`.

        Returns:
            `values`, (m, models, width): each model's own vector, and then its neighbours'.
            `weights`, (m, models, 1): their entries of W. `arrived`, (m, models, 1): False where a
            message is missing or a model has fewer neighbours; the value there is its own.

        Example:
            >>> def step(state, r):
            ...     y = r.sgd_step(state["x"], r.gradient(state["x"]), None)
            ...     values, _, arrived = r.neighbours(y)
            ...     losses = torch.stack([r.loss(value) for value in values])
            ...     weights = (-losses).masked_fill(~arrived, -torch.inf).softmax(0)
            ...     return {"x": (weights * values).sum(0)}
        """

    def mean(self, x: Tensor) -> Tensor:
        """Average over all models of the run, whatever its graph is.

        It is counted as an all-reduce, or as messages to and from the server if the algorithm has
        one. These are never lost, but noise, Byzantine nodes and a mixing rule apply as in `mix`.

        Args:
            x: What each model contributes, (models, width).

        Returns:
            The mean over its run in each row, (models, width).

        Example:
            >>> def step(state, r):
            ...     g = r.gradient(state["x"])
            ...     norm = r.mean(g.norm(dim=1, keepdim=True))  # one number is sent
            ...     return {"x": r.mix(state["x"], g / (norm / 10).clamp(min=1))}
        """

    def normal(self, width: int | None = None, *, shared: bool = False) -> Tensor:
        """Draw standard normal numbers from the run's seed.

        They depend only on the seed, the round, the model, and how many calls of `normal` and
        `uniform` the round has made before. So they are the same in every engine and fleet, after a
        resume, and in distributed mode.

        Args:
            width: The number of values for each model; by default its number of parameters.
            shared: Whether all models of a run get the same values. That needs no message, since
                the nodes know the seed.

        Returns:
            The numbers, (models, width).

        Example:
            >>> def step(state, r):
            ...     x = state["x"]
            ...     return {"x": r.mix(x, r.gradient(x) + 0.1 * r.normal())}
        """

    def uniform(self, width: int | None = None, *, shared: bool = False) -> Tensor:
        """Draw numbers in [0, 1) from the run's seed, as `normal` does.

        Args:
            width: The number of values for each model; by default its number of parameters.
            shared: Whether all models of a run get the same values.

        Returns:
            The numbers, (models, width).

        Example:
            >>> def step(state, r):
            ...     y = r.sgd_step(state["x"], r.gradient(state["x"]), None)
            ...     part = r.uniform(shared=True).topk(10).indices  # the same at all nodes
            ...     return {"x": y.scatter(1, part, r.mix(y.gather(1, part)))}
        """

    def compress(self, x: Tensor) -> Tensor:
        """Compress each model's vector with the algorithm's `compressor`.

        Each call in a round makes its own random choices.

        Args:
            x: The vectors, (models, width).

        Returns:
            C(x_a) as dense vectors, (models, width). A gossip of this very tensor is counted at its
            compressed size, also from the state in a later round. Once it is changed in place, it
            has the full size, as has anything that is computed from it.

        Example:
            >>> def step(state, r):
            ...     x = state["x"]
            ...     y = r.sgd_step(x, r.gradient(x), None)
            ...     return {"x": r.combine((1, y), (1, r.differences(r.compress(y))))}
        """

    def log(self, name: str, value: Tensor | float, *, spread: bool = False) -> None:
        """Report a number, which records, tables and figures have as the metric "log.NAME".

        Each evaluation records the value that was logged last, and NaN before the first. Logging
        costs nothing, and the step learns nothing from it.

        Args:
            name: Letters, digits and underscores.
            value: A number, or one for each model, (models,) or (models, 1). The run records their
                mean.
            spread: Whether `value` is a vector for each model, (models, width), of which the run
                records mean_a ||v_a - mean(v)||^2. That is the error of a gradient tracker, without
                the costs of `mean`.

        Example:
            >>> def step(state, r):
            ...     g = r.gradient(state["x"])
            ...     r.log("gradient_norm", g.norm(dim=1))  # y = "log.gradient_norm" in a figure
            ...     return {"x": r.mix(state["x"], g)}
        """

    def decayed(self, grad: Tensor, x: Tensor) -> Tensor:
        """Add the run's weight decay to a gradient. `sgd_step` and `sgd_mix` do so themselves.

        Args:
            grad: The gradients, (models, parameters).
            x: The parameters, (models, parameters).

        Returns:
            grad + weight_decay * x.

        Example:
            >>> def step(state, r):
            ...     x = state["x"]
            ...     return {"x": r.mix(x, r.decayed(r.gradient(x), x))}
        """

    def combine(self, *terms: tuple[float | Rate, Tensor]) -> Tensor:
        """Compute a linear combination of tensors, with identical results in C++ and PyTorch.

        Each coefficient, product and sum is rounded to the run's precision, and the terms are added
        from left to right.

        Args:
            *terms: Pairs (c, x) of a coefficient and a tensor (models, width). A coefficient is a
                number or a `Rate`, such as `-r.lr`.

        Returns:
            c_1 x_1 + c_2 x_2 + ..., (models, width).

        Example:
            >>> def step(state, r):
            ...     x = state["x"]
            ...     return {"x": r.combine((1, r.mix(x)), (-r.lr, r.gradient(x)))}
        """


State = dict[str, Tensor]
"""The tensors (models, parameters) that an algorithm keeps between rounds, by name. "x" is the
parameters.
"""

Fetched = TypeVar("Fetched", State, Tensor)


@dataclass(frozen=True)
class Rate:
    """A coefficient that depends on the learning rate: `factor * eta ** power`.

    Runs with different learning rates advance together, so each model has its own eta. `Round.lr`
    is therefore a `Rate` and not a float. Negate it, scale it or divide a number by it, and pass
    the result to `Round.combine`. Where eta is 0, 1 / eta counts as 0. For other formulas,
    `Round.step_sizes` returns the values.

    Example:
        >>> from teleport_bench.algorithms import Rate
        >>> lr = Rate()
        >>> -0.5 * lr
        Rate(factor=-0.5, power=1)
        >>> 2 / lr
        Rate(factor=2.0, power=-1)
    """

    factor: float = 1.0
    """The constant factor."""

    power: int = 1
    """The power of the learning rate: 1 or -1."""

    def __neg__(self) -> Rate:
        return -1.0 * self

    def __mul__(self, factor: float) -> Rate:
        _refuse_tensor(factor, "multiply", "(-r.lr, g)")
        return Rate(factor * self.factor, self.power)

    __rmul__ = __mul__

    def __rtruediv__(self, factor: float) -> Rate:
        _refuse_tensor(factor, "divide", "(1 / r.lr, v)")
        return Rate(factor / self.factor, -self.power)

    def __truediv__(self, divisor: float) -> Rate:
        _refuse_tensor(divisor, "be divided by", "(-r.lr, 1 / v)")
        return Rate(self.factor / divisor, self.power)


def _refuse_tensor(operand: object, verb: str, term: str) -> None:
    if isinstance(operand, Tensor) and operand.ndim:
        raise UserError(
            f"each row has its own step size, so r.lr cannot {verb} a tensor: pass both to "
            f"r.combine, as in r.combine((1, x), {term}), or use r.step_sizes()"
        )


class Neighbours(NamedTuple):
    """The messages of one gossip before they are averaged, as `Round.neighbours` returns them.

    Each model has m places: first its own, then those of its neighbours by ascending number. m is
    the most that any model of the run needs in this round. Where no message has arrived, or a model
    has fewer neighbours, it finds its own vector. So `(weights * values).sum(0)` is the gossip.
    """

    values: Tensor
    """The vectors, (m, models, width)."""

    weights: Tensor
    """Their entries of W, (m, models, 1); 0 for a spare place or a lost message."""

    arrived: Tensor
    """Whether a place is the model's own or has a neighbour's message, (m, models, 1)."""
