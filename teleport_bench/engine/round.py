"""Rounds of a fleet in torch, one by one."""

from __future__ import annotations

import ctypes
import functools
import operator
from numbers import Real
from typing import Any, ClassVar

import torch
from torch import Tensor

import teleport_kernels as tk
from teleport_bench import native
from teleport_bench.algorithms import Rate, State
from teleport_bench.algorithms.base import Fetched
from teleport_bench.compressors import Compressor
from teleport_bench.core.ambient import multiplied
from teleport_bench.core.errors import UserError
from teleport_bench.core.seeds import BLOCK
from teleport_bench.engine.clipping import clip_rows
from teleport_bench.engine.context import Context
from teleport_bench.engine.draws import at, node_weights

unwatched = torch._C.DisableTorchFunction  # the fastest way, for about forty blocks in a round
"""Hides the operations of torch in a block from `native.Watch`, as they are the engine's own."""


class TorchRound:
    """A `Round` for algorithms, computed in torch.

    t: the round, which decides its matrix. i: the round's place in its block; in a CUDA graph a
    tensor, which is read when the graph runs.
    """

    def __init__(self, context: Context, t: int, i: int | Tensor) -> None:
        self._context, self._t, self._i = context, t, i
        self.asked = False
        """Whether the algorithm has read the number of the round."""
        self._mixes = 0
        """Number of mixes so far, if messages have noise."""
        self._own = True
        """Whether the last gradients were not mixed yet."""

    @property
    def t(self) -> int:
        self.asked = True
        return self._t

    @property
    def lr(self) -> Rate:
        return Rate()

    @property
    def beta(self) -> float:
        return self._context.run.spec.momentum

    @property
    def linear(self) -> bool:
        return bool(self._context.run.spec.optimizer["name"] == "sgd")

    @property
    def uneven(self) -> bool:
        return self._context.draws.weighs_steps

    def unweighted(self, grad: Tensor) -> Tensor:
        grad = self._context.rows("the grad of r.unweighted", grad)
        if not self.uneven:
            return grad
        self._own = False  # an optimiser has no weight to remove and restore
        return self._combine([(1 / Rate(), grad)], self._context.draws.node_weight)

    def weighted(self, x: Tensor, y: Tensor) -> Tensor:
        x = self._context.rows("the x of r.weighted", x)
        y = self._context.rows("the y of r.weighted", y)
        if not self.uneven:
            return y
        movement = self._combine([(1, y), (-1, x)])
        return self._combine([(1, x), (Rate(), movement)], self._context.draws.step_weight)

    def fetch(self, state: Fetched) -> Fetched:
        # tensors other than "x" lie in the rows of their tokens, wherever these are
        if not isinstance(state, dict):
            return self._moved(self._context.rows("the x of r.fetch", state))
        fetched = {"x": self._moved(self._context.rows("the x of r.fetch", state["x"]))}
        buffer = self._context.run.algorithm.momentum_buffer
        if "momentum" in state and buffer != "travels":
            m = state["momentum"]
            fetched["momentum"] = m[self.home] if buffer == "stays" else torch.zeros_like(m)
        return state | fetched

    def gradient(self, x: Tensor, step: int = 0) -> Tensor:
        context, steps = self._context, self._context.draws.local_steps
        x = context.rows("the x of r.gradient", x)
        try:
            step = operator.index(step)
        except TypeError:
            raise UserError(f"a local step must be a whole number, got {step!r:.200}") from None
        if not 0 <= step < steps:
            raise UserError(f"a round has batches for the local steps 0..{steps - 1}, got {step}")
        self._own = True
        gradient = self._gradient(x, step)
        return self._clipped(gradient) if context.run.spec.clip else gradient

    def sgd_step(self, x: Tensor, grad: Tensor, momentum: Tensor | None) -> Tensor:
        return self._sgd("sgd_step", x, grad, momentum, self._matrix(gossip=False))

    def sgd_mix(
        self, x: Tensor, grad: Tensor, momentum: Tensor | None, *, along: str | None = None
    ) -> Tensor:
        return self._sgd("sgd_mix", x, grad, momentum, self._matrix(along=along))

    def mix(
        self, x: Tensor, direction: Tensor | None = None, *, along: str | None = None
    ) -> Tensor:
        mixing, self._own = self._matrix(along=along), self._own and along is not None
        x, step = self._context.rows("the x of r.mix", x), dict[str, Any]()
        if direction is not None:
            direction = self._context.rows("the direction of r.mix", direction)
            step = {"grad": direction, "weight_decay": 0.0}
        return self._exchange(x, mixing, **step)

    def differences(self, x: Tensor, *, along: str | None = None) -> Tensor:
        mixing = self._matrix(along=along)
        self._own = self._own and along is not None
        x = self._context.rows("the x of r.differences", x)
        if self._context.exchange is None:
            return self._differences(x, mixing)
        self._mixes += 1
        sent = self._sent(x, self._node, self._mixes)
        return self._received(x, sent, mixing, differences=True)

    def compress(self, x: Tensor) -> Tensor:
        compressor = self._context.run.algorithm.compressor
        if compressor is None:
            raise UserError(
                "r.compress needs self.compressor, which the algorithm lacks: set it in __init__, "
                'as by COMPRESSORS.build(COMPRESSORS.resolve("sign"))'
            )
        return self._compress(compressor, self._context.rows("the x of r.compress", x))

    def decayed(self, grad: Tensor, x: Tensor) -> Tensor:
        decay = self._context.run.spec.weight_decay
        grad = self._context.rows("the grad of r.decayed", grad)
        x = self._context.rows("the x of r.decayed", x)
        return self._combine([(1, grad), (decay, x)]) if decay else grad

    def combine(self, *terms: tuple[float | Rate, Tensor]) -> Tensor:
        checked = list[tuple[float | Rate, Tensor]]()
        for term in terms:
            if not isinstance(term, tuple | list) or len(term) != 2:
                raise UserError(f"r.combine needs pairs (coefficient, tensor), got {term!r:.200}")
            x = self._context.rows("a tensor of r.combine", term[1])
            checked.append((_coefficient(term[0]), x))
        if not checked:
            raise UserError("r.combine needs at least one pair (coefficient, tensor), got none")
        return self._combine(checked)

    def _clipped(self, gradient: Tensor) -> Tensor:
        """Return the gradients with the run's limit on their norms."""
        context = self._context
        with context.phases("gradient"):
            weights = node_weights(context.problem, context.stack)
            of_rows = None if weights is None else weights[self._node]
            return clip_rows(gradient, context.run.spec.clip, of_rows)

    def _sgd(
        self, name: str, x: Tensor, grad: Tensor, momentum: Tensor | None, mixing: tk.Mixing
    ) -> Tensor:
        """`tk.sgd_mix` with the step sizes of this round and the settings of the run.

        momentum: the state's "momentum"; see `Run.buffer`.
        """
        context, spec = self._context, self._context.run.spec
        x = context.rows(f"the x of r.{name}", x)
        grad = context.rows(f"the gradient of r.{name}", grad)
        step: dict[str, Any] = {"weight_decay": spec.weight_decay}
        if spec.optimizer["name"] != "sgd":
            grad = self._directed(name, grad, momentum)
        elif momentum is not None:
            momentum = context.rows(f"the momentum of r.{name}", momentum)
            step |= {"momentum": momentum, "beta": spec.momentum, "nesterov": spec.nesterov}
        return self._exchange(x, mixing, grad=grad, **step)

    def _directed(self, name: str, grad: Tensor, kept: Tensor | None) -> Tensor:
        """Return the direction of an optimiser other than SGD for a gradient. kept: the optimiser's
        state."""
        context, run = self._context, self._context.run
        shape = context.shape[0], run.optimizer.vectors * context.shape[1] + 1
        choice, device = run.spec.optimizer["name"], context.stack.device
        kept = native.checked(f"the momentum of r.{name} ({choice})", kept, shape, device=device)
        weight = self._weight
        if weight is not None:  # most optimisers divide by the size of gradients: it scales steps
            grad = grad / weight
        direction = self._direction(grad, kept)
        if weight is not None:
            direction = direction * weight
        return context.rows(f"the direction of the optimizer '{choice}'", direction)

    def _exchange(self, x: Tensor, mixing: tk.Mixing, **step: Any) -> Tensor:
        """`_mix` with the run's noise, Byzantine nodes and mixing rule."""
        context = self._context
        # without an exchange, the identity must not be made: operations of torch prevent a replay
        if context.exchange is None or mixing is (alone := context.draws.identity):
            return self._mix(x, mixing, **step)
        if step:
            x = self._mix(x, alone, **step)
        self._mixes += 1
        return self._received(x, self._sent(x, self._node, self._mixes), mixing)

    def _moved(self, x: Tensor) -> Tensor:
        """Return the tokens as their new holders receive them; unchanged if the holder is the
        same."""
        context, draws = self._context, self._context.draws
        if context.exchange is None or not self._t or context.run.algorithm.activation == "all":
            return x
        assert isinstance(self._i, int)  # no graph is captured with an exchange
        last = draws.node[self._i - 1] if self._i else draws.last_of(self._t // BLOCK - 1)
        before = last.to(x.device)[context.stack.member_row]
        return torch.where((before == self._node)[:, None], x, self._sent(x, before, 0))

    def _sent(self, x: Tensor, node: Tensor, number: int) -> Tensor:
        """Return the messages of these nodes; number: as in `message_noise`."""
        context = self._context
        assert context.exchange is not None
        with context.phases("mix"):
            return context.exchange.sent(x, node, context.draws, self._t, number)

    def _received(
        self, own: Tensor, sent: Tensor, mixing: tk.Mixing, *, differences: bool = False
    ) -> Tensor:
        """Return the rows after a gossip with these messages, or how far it moves them."""
        assert self._context.exchange is not None
        with self._context.phases("mix"):
            return self._context.exchange.received(own, sent, mixing, differences=differences)

    # What follows is computed here in torch, and otherwise by other engines.

    def _gradient(self, x: Tensor, step: int) -> Tensor:
        """The gradients at x on the batches of a local step."""
        context = self._context
        products = multiplied(context.run.spec.precision, context.stack.device)
        with context.phases("gradient"), products:
            gradient = context.problem.gradient(x, self._node, self._data(step))
            return context.rows("the gradient of the problem", gradient)

    def _direction(self, grad: Tensor, kept: Tensor) -> Tensor:
        """Return the optimiser's direction for a gradient, and update its state."""
        optimizer = self._context.run.optimizer
        with self._context.phases("mix"):
            *vectors, step = torch.split(kept, [grad.shape[1]] * optimizer.vectors + [1], 1)
            step += 1
            return optimizer.direction(grad, vectors, step)

    def _mix(
        self, x: Tensor, mixing: tk.Mixing, *, out: Tensor | None = None, **step: Any
    ) -> Tensor:
        """W x, or W (x - eta u) with a step, which has the arguments of `tk.sgd_mix` except lr."""
        with self._context.phases("mix"):
            if not step:
                return tk.gossip_mix(x, mixing, out=out)
            lr = at(self._context.draws.lr, self._i)
            return tk.sgd_mix(x, mixing=mixing, lr=lr, out=out, **step)

    def _differences(self, x: Tensor, mixing: tk.Mixing) -> Tensor:
        """sum_b W[a, b] (x_b - x_a) for each row a."""
        with self._context.phases("mix"):
            return tk.gossip_mix(x, mixing, differences=True)

    def _compress(self, compressor: Compressor, x: Tensor) -> Tensor:
        context = self._context
        with context.phases("mix"):
            key = at(context.draws.key, self._i)[context.stack.member_row]
            return context.rows(
                "the result of the compressor", compressor.compress(x, key[:, None])
            )

    def _combine(
        self, terms: list[tuple[float | Rate, Tensor]], factors: Tensor | None = None
    ) -> Tensor:
        """The sum of the terms, from left to right. factors: (BLOCK, rows), the values that a
        `Rate` stands for, if not the step sizes."""
        factors = self._context.draws.lr if factors is None else factors
        with self._context.phases("mix"):
            first, *others = ((self._by_row(c, factors), x) for c, x in terms)
            out = first[0] * first[1]
            for c, x in others:
                out = out + c * x
            return out

    def _matrix(self, *, gossip: bool = True, along: str | None = None) -> tk.Mixing:
        draws = self._context.draws
        with unwatched():
            if along is not None:
                return draws.relay(along)
            return draws.mixing(self._t, self._i) if gossip else draws.identity

    def _by_row(self, c: float | Rate, factors: Tensor) -> float | Tensor:
        """A coefficient as a number, or as (rows, 1) if it depends on the step size."""
        if not isinstance(c, Rate) or not c.power:
            return c.factor if isinstance(c, Rate) else c
        lr = at(factors, self._i).unsqueeze(1)
        factor = torch.full_like(lr, c.factor)
        return factor * lr if c.power > 0 else torch.where(lr == 0, 0.0, factor / lr)

    @functools.cached_property
    def _node(self) -> Tensor:
        """(rows,): the holder of each token, numbered consecutively in all worlds."""
        return at(self._context.draws.node, self._i)[self._context.stack.member_row]

    @property
    def _weight(self) -> Tensor | None:
        """(rows, 1): the factors of the nodes' gradients, for an optimiser that only receives
        gradients of one node; None if gradients are mixed, or if the optimiser's state moves
        between nodes."""
        weights, method = self._context.problem.weights, self._context.run.algorithm
        moves = method.activation != "all" and method.momentum_buffer == "travels"
        return None if weights is None or moves or not self._own else weights[self._node]

    @functools.cached_property
    def home(self) -> Tensor:
        """(rows,): the row of each token's holder in a tensor with a row for every node."""
        return self._node + self._context.stack.home

    def _data(self, step: int) -> Tensor:
        """(rows, ...): the random choices of each row for a local step."""
        draws, stack = self._context.draws, self._context.stack
        data = at(draws.data, self._i * draws.local_steps + step)
        return data[stack.member_row] if stack.shared else data


def _coefficient(c: Any) -> float | Rate:
    """A coefficient of `Round.combine`, in float32."""
    factor, power = (c.factor, c.power) if isinstance(c, Rate) else (c, 0)
    number = isinstance(factor, Real) or (
        isinstance(factor, Tensor) and not factor.ndim and not factor.is_complex()
    )
    if not number or power not in (-1, 0, 1):
        raise UserError(
            f"a coefficient must be a number, or a multiple of r.lr or 1 / r.lr, got {c!r:.200}: "
            "multiply the tensor by values that differ between rows"
        )
    try:
        rounded = ctypes.c_float(float(factor)).value
    except (OverflowError, ValueError, RuntimeError) as error:
        raise UserError(f"a coefficient must be a number, got {c!r:.200} ({error})") from None
    return Rate(rounded, power) if isinstance(c, Rate) else rounded


class TorchEngine:
    """Computes each round in torch."""

    name: ClassVar[str] = "torch"

    busy = False
    """Whether rounds use all cores of this process."""

    def __init__(self, context: Context) -> None:
        self.context = context

    def round(self, t: int, i: int | Tensor) -> TorchRound:
        """Round t, which is round i of its block, for an algorithm."""
        return TorchRound(self.context, t, i)

    def step(self, state: State, round_: TorchRound) -> State:
        """The state after a round of the algorithm."""
        context = self.context
        after = context.checked(context.run.algorithm.step(state, round_), "step")
        if context.run.algorithm.momentum_buffer == "stays" and "momentum" in state:
            with context.phases("mix"):
                state["momentum"][round_.home] = after["momentum"]
            after["momentum"] = state["momentum"]
        return after

    def advance(self, state: State, start: int, first: int, last: int) -> State:
        """Return the state after rounds first .. last - 1 of the block that begins with round
        `start`."""
        for t in range(first, last):
            state = self.step(state, self.round(t, t - start))
        return state

    def consensus(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """(runs, P) mean rows of the runs, and (runs,) sums of squared distances to them."""
        return tk.consensus(x, self.context.stack.run)
