"""Algorithm, a decentralized optimization method, and Round, which its steps work with."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal, Protocol, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import Field
from torch import Tensor

from teleport_bench.compressors import Compressor
from teleport_bench.core.errors import UserError
from teleport_bench.core.registry import Choice
from teleport_bench.topologies import AnyTopology, of_seed, topology
from teleport_kernels import Mixing

State = dict[str, Tensor]
"""Flat tensors that an algorithm keeps between rounds, by name; "x" holds the parameters."""

Fetched = TypeVar("Fetched", State, Tensor)

LocalSteps = Annotated[int, Field(gt=0, le=10_000)]
"""Number of gradients in a round. The limit bounds the batches that a block of rounds draws."""

BYTES_PER_PARAMETER = 4
"""Size of a parameter without compression."""

Activation = Literal["all", "uniform"]
"""Active nodes: all, token a at node a; or k distinct ones, drawn afresh each round."""

MomentumBuffer = Literal["travels", "stays", "reset"]
"""What happens to the momentum of a token that moves to another node. "travels": it moves too.
"stays": it stays, and the token continues with the one at its new node. "reset": it begins at zero.
"""

Communication = Literal["gossip", "all_reduce", "periodic", "server"]
"""How vectors are sent in a round; `analysis.traffic.sent` counts them. "periodic" is a gossip with
an all-reduce in the rounds that `Topology.reduced` names."""


@dataclass(frozen=True)
class Rate:
    """A multiple of a power of the step size, factor eta^power, where each row has its own eta.

    `Round.lr` is a `Rate`, for coefficients of `Round.combine`: -r.lr, 0.5 * r.lr, 0.1 / r.lr. For
    eta = 0 the inverse 1 / eta is 0.
    """

    factor: float = 1.0
    power: int = 1

    def __neg__(self) -> Rate:
        return -1.0 * self

    def __mul__(self, factor: float) -> Rate:
        if isinstance(factor, Tensor) and factor.ndim:
            raise UserError(
                "each row has its own step size, so r.lr cannot multiply a tensor: pass both to "
                "r.combine, as in r.combine((1, x), (-r.lr, g))"
            )
        return Rate(factor * self.factor, self.power)

    __rmul__ = __mul__

    def __rtruediv__(self, factor: float) -> Rate:
        return Rate(factor / self.factor, -self.power)


class Round(Protocol):
    """One round over stacked rows: row a is token a, at the node that holds it in this round.

    Its methods take float32 tensors (rows, P) on the run's device, whose rows are contiguous;
    anything else is a UserError on every engine.
    """

    @property
    def t(self) -> int:
        """Number of the round, from 0. An algorithm that reads it is called in every round, since
        its calls cannot be replayed."""

    @property
    def lr(self) -> Rate:
        """eta, the step size of this round; each row has its own."""

    @property
    def beta(self) -> float:
        """The run's momentum, 0 by default."""

    @property
    def linear(self) -> bool:
        """Whether the mean of several steps equals a step along the mean gradient, as with SGD."""

    @property
    def uneven(self) -> bool:
        """Whether nodes have different weights w_i, and either take several local steps or report
        to a server. `unweighted` and `weighted` then move the weight from the gradients to the
        result of the steps; otherwise they change nothing."""

    def unweighted(self, grad: Tensor) -> Tensor:
        """Remove the weight of the holder from a gradient.

        Args:
            grad: A result of `gradient`, w_i grad F_i.

        Returns:
            grad F_i, for `sgd_step`.
        """

    def weighted(self, x: Tensor, y: Tensor) -> Tensor:
        """Weight the movement of local steps along unweighted gradients.

        Args:
            x: The rows before the steps.
            y: The rows after them.

        Returns:
            x + w_i (y - x). With a server, w_i is divided by its mean over the active nodes.
        """

    def fetch(self, state: Fetched) -> Fetched:
        """Fetch the state of token a from the node that held it in the last round.

        Takes the whole state, or only state["x"] if an algorithm needs no other tensor.
        `Algorithm.momentum_buffer` decides whether the momentum moves too.
        """

    def gradient(self, x: Tensor, step: int = 0) -> Tensor:
        """Compute the stochastic gradient at x_a on the data of the holder of token a, (rows, P).

        step: the number of the local step, which has its own batch (or noise).
        """

    def sgd_step(self, x: Tensor, grad: Tensor, momentum: Tensor | None) -> Tensor:
        """Return x_a - eta u_a, with u as in `tk.sgd_mix`: weight decay, momentum (updated in
        place), Nesterov."""

    def sgd_mix(
        self, x: Tensor, grad: Tensor, momentum: Tensor | None, *, along: str | None = None
    ) -> Tensor:
        """Return sum_b W[a, b] (x_b - eta u_b), as in `tk.sgd_mix`.

        along: as in `mix`.
        """

    def mix(
        self, x: Tensor, direction: Tensor | None = None, *, along: str | None = None
    ) -> Tensor:
        """Return sum_b W[a, b] x_b, or sum_b W[a, b] (x_b - eta d_b) with a direction d.

        along: the name of one of `Algorithm.relays`, to use instead of W.
        """

    def differences(self, x: Tensor, *, along: str | None = None) -> Tensor:
        """Return sum_b W[a, b] (x_b - x_a): how far a gossip moves each row.

        It sends the same messages as `mix`, and equals `mix(x) - x` up to rounding. But it is
        exactly zero where rows agree, whereas the rounded weights of a row do not sum to 1. Use it
        for everything that a method adds up over the rounds, such as a correction or a tracker.

        Args:
            x: The rows that are sent, (rows, P).
            along: As in `mix`.

        Returns:
            The differences, (rows, P). With a mixing rule, the rule's result minus x.
        """

    def compress(self, x: Tensor) -> Tensor:
        """Return C(x_a), each row compressed by the algorithm's `compressor`. Call it once in a
        round, since another call would make the same random choices."""

    def decayed(self, grad: Tensor, x: Tensor) -> Tensor:
        """Return grad + weight_decay x, for gradients that do not go through `sgd_step` or
        `sgd_mix`."""

    def combine(self, *terms: tuple[float | Rate, Tensor]) -> Tensor:
        """Return c_1 x_1 + c_2 x_2 + .. for terms (c, x), in fp32: coefficient, product and sum are
        each rounded, and sums go from left to right."""


class Algorithm(ABC):
    """A decentralized optimization method on rows.

    Its attributes say what it needs and supports; docs/extend.md has a table of them. A subclass
    outside of this package should set `lossy`, `fixed`, `balanced` and `at_nodes`: a run warns if
    it relies on the default of one of them.
    """

    label: ClassVar[str]
    """Name in tables and figures."""

    partial: ClassVar[bool] = False
    """True if runs set the number of active nodes (`active = k`)."""

    activation: Activation = "all"
    """Where tokens are: "all" keeps token a at node a, "uniform" draws nodes in each round."""

    local_steps: int = 1
    """Number of gradients that a row takes in a round."""

    momentum_buffer: MomentumBuffer = "travels"
    """The momentum of a token that moves; "stays" keeps a row for each node."""

    momentum: ClassVar[bool] = True
    """True if the method uses the run's `momentum`."""

    optimizers: ClassVar[bool] = False
    """True if runs may choose another `optimizer` than SGD: then each gradient goes through
    `Round.sgd_step` or `sgd_mix` once, together with state["momentum"], which then has the
    optimiser's state."""

    nesterov: ClassVar[bool] = True
    """Whether the algorithm supports Nesterov's momentum."""

    at_nodes: ClassVar[bool] = True
    """True if nodes may be away: steps begin with `fetch` and end with `sgd_mix`, and the state
    consists of parameters and momentum."""

    exact: ClassVar[bool] = False
    """True if all rows converge to the minimum even if the minima of the nodes differ, with a
    constant step size and exact gradients; otherwise a bias remains."""

    ahead: ClassVar[bool] = False
    """True if a token's next holder receives its parameters a round early, and computes a gradient
    while the last holder still does."""

    captured: ClassVar[bool | None] = None
    """True if CUDA graphs may replay `step`: it only depends on tensors on the device, not on
    random numbers or counters of Python. None means True only for the classes of this package."""

    lossy: ClassVar[bool] = True
    """True if messages of the gossip may be lost or changed: by `message_loss`, `bursts`, `noise`,
    Byzantine nodes that lie, or a `mixing` rule. The weight of a lost message stays with the
    receiver's own value, which is only valid if a method mixes one kind of values."""

    balanced: ClassVar[bool] = False
    """True if the columns of W must sum to 1, as its rows do."""

    graph: ClassVar[str | None] = None
    """Topology of all its runs; None if runs choose one."""

    communication: ClassVar[Communication] = "gossip"
    """How vectors are sent; see `analysis.traffic.sent`."""

    vectors: ClassVar[int] = 1
    """Number of gossips in a round. It is only used if a step fails on zeros; otherwise its calls
    are counted in a dry run (`analysis.traffic`)."""

    compressor: Compressor | None = None
    """The compressor that `Round.compress` applies to rows, if any."""

    def message(self, n_params: int) -> int:
        """Return the bytes of this number of rows, compressed if there is a compressor."""
        vector = BYTES_PER_PARAMETER * n_params
        return self.vectors * (self.compressor.size(n_params) if self.compressor else vector)

    fixed: ClassVar[bool] = False
    """True if W must be the same in every round, since nodes keep earlier messages."""

    def graphs(self, choice: Choice, n_tokens: int, seed: int) -> AnyTopology:
        """Return the graphs with which a run mixes, for this topology and seed."""
        graphs = topology(of_seed(choice, seed), n_tokens)
        if self.fixed and graphs.period != 1:
            raise UserError(
                f"{self.label} needs the same links in every round, but those of "
                f"'{choice['name']}' change: use a static graph"
            )
        return graphs

    def relays(self, graphs: AnyTopology) -> Mapping[str, Mixing]:
        """Return further matrices for the mixes of a step, by the names that `Round.mix` accepts;
        they are the same in every round. graphs: the result of `graphs`."""
        return {}

    def finishes(self, n_nodes: int, seed: int) -> NDArray[np.bool_] | None:
        """Return whether each node finishes a gradient in each round, (period, n), the period a
        multiple of BLOCK; None if all do in every round. `Round.lr` is 0 for the others."""
        return None

    def tensors(self, *, momentum: bool) -> tuple[str, ...]:
        """Name the tensors that move with a token: its whole state, except a momentum that does not
        travel."""
        names = self.start(torch.zeros(1, 1), momentum=momentum)
        left = () if self.momentum_buffer == "travels" else ("momentum",)
        return tuple(name for name in names if name not in left)

    def carried(self, *, momentum: bool) -> int:
        """Return the number of parameter vectors that move with a token."""
        return len(self.tensors(momentum=momentum))

    def start(self, x: Tensor, *, momentum: bool) -> State:
        """Return the state before round 0. x: (rows, P), every token's initial parameters."""
        return {"x": x, "momentum": torch.zeros_like(x)} if momentum else {"x": x}

    def descend(self, x: Tensor, momentum: Tensor | None, r: Round) -> Tensor:
        """Take the round's `local_steps` steps from x, each on a fresh batch, and mix after the
        last one.

        The weight of a node multiplies its whole movement: on each gradient, it would only change
        the step size with which the node approaches its own minimum. But a momentum that travels
        has gradients of several nodes, so these keep their weights.
        """
        moves = self.activation != "all" and self.momentum_buffer == "travels"
        if r.uneven and (momentum is None or not moves):
            y = x
            for h in range(self.local_steps):
                y = r.sgd_step(y, r.unweighted(r.gradient(y, h)), momentum)
            return r.mix(r.weighted(x, y))
        last = self.local_steps - 1
        for h in range(last):
            x = r.sgd_step(x, r.gradient(x, h), momentum)
        return r.sgd_mix(x, r.gradient(x, last), momentum)

    @abstractmethod
    def step(self, state: State, r: Round) -> State:
        """Make one round, and return the new state.

        Calls of `r` may be recorded in one round and replayed in later ones. Which calls are made
        may therefore depend on the tensors that the state has (the first round may lack some), and
        on nothing else that changes from round to round. Some code prevents a replay, which is
        detected and costs time: operations of torch, `r.t`, attributes of the algorithm that
        change, and random numbers from the global generators of Python and NumPy. Other changing
        values are not detected, such as a variable of the module, a closure, or a clock."""
