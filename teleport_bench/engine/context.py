"""The common context of a fleet's rounds, gossip under conditions, and time by phase."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from teleport_bench import native
from teleport_bench.algorithms import State
from teleport_bench.conditions.faults import Byzantine
from teleport_bench.core import trace
from teleport_bench.core.errors import UserError, type_in_words
from teleport_bench.engine.draws import Draws, Stack
from teleport_bench.mixing import MixingRule, mixed
from teleport_bench.native.calls import PHASES
from teleport_bench.problems.base import FleetProblem, worlds_of
from teleport_bench.spec.run import Run
from teleport_kernels import Mixing


class Phases:
    """Seconds by phase: "data" (random choices), "gradient", "mix" and "metric"."""

    def __init__(self, device: torch.device) -> None:
        self.seconds = dict.fromkeys(PHASES, 0.0)
        self._device = device

    @contextmanager
    def __call__(self, name: str) -> Iterator[None]:
        """Add the time of this block to a phase."""
        began = time.perf_counter()
        yield
        if self._device.type == "cuda" and not torch.cuda.is_current_stream_capturing():
            torch.cuda.synchronize(self._device)
        seconds = time.perf_counter() - began
        self.seconds[name] += seconds
        if tracing := trace.current():
            tracing.add(name, began, seconds)


@dataclass(frozen=True, eq=False)
class Exchange:
    """The messages of a gossip step, and the rule that combines them."""

    rule: MixingRule
    noise: float
    """Standard deviation of the noise on each parameter of a message."""
    byzantine: Byzantine | None
    liars: Tensor
    """(nodes of all worlds,): which nodes are Byzantine."""

    @classmethod
    def of(cls, runs: Sequence[Run], stack: Stack) -> Exchange | None:
        """Return the exchange of a fleet, or None if its gossip is W x."""
        run, spec, byzantine = runs[0], runs[0].spec, runs[0].spec.byzantine
        lies = byzantine is not None and byzantine.attack != "label_flip"
        if not (spec.noise or lies or spec.mixing["name"] != "average"):
            return None
        worlds = worlds_of(stack.members)
        liars = [byzantine.nodes(*w) if byzantine else np.zeros(w[1], bool) for w in worlds]
        chosen = torch.from_numpy(np.concatenate(liars)).to(stack.device)
        return cls(run.rule, spec.noise, byzantine, chosen)

    def sent(self, x: Tensor, node: Tensor, draws: Draws, t: int, number: int) -> Tensor:
        """Return the messages of the holders of some rows, (rows, P).

        node: (rows,), the holders, numbered consecutively in all worlds. draws: the random choices
        of these rows. number: the message in round t, as in `message_noise`.
        """
        if self.byzantine:
            x = torch.where(self.liars[node][:, None], self.byzantine.lie(x), x)
        return x + self.noise * draws.noise(t, number, x.shape[1]) if self.noise else x

    def received(
        self, own: Tensor, sent: Tensor, W: Mixing, *, differences: bool = False
    ) -> Tensor:
        """Return the rows after the gossip, (rows, P): see `mixing.mixed`."""
        return mixed(self.rule, own, sent, W, differences=differences)


@dataclass(frozen=True, eq=False)
class Context:
    """The common context of a fleet's rounds."""

    run: Run
    """One of the runs, for the settings that they share: algorithm, optimiser constants,
    problem."""
    problem: FleetProblem
    stack: Stack
    draws: Draws
    phases: Phases
    shape: tuple[int, int]
    """(rows, P), of the tokens."""
    exchange: Exchange | None = None
    """None if a gossip is W x."""

    def rows(self, name: str, value: object) -> Tensor:
        """Return the value if it is a tensor of rows that every engine reads in the same way."""
        device = self.stack.device
        return native.checked(name, value, self.shape, device=device, rows=True)

    def checked(self, state: object, source: str) -> State:
        """Return the state of the algorithm if rounds can continue with it. source: the method that
        returned it."""
        if not isinstance(state, dict) or "x" not in state:
            keys = f" with {sorted(map(str, state))}" if isinstance(state, dict) else ""
            raise UserError(
                'a state must be a dict of tensors with an "x", got '
                f'{type_in_words(state)}{keys:.200} from {source}: return state | {{"x": ..}}'
            )
        checked = {}
        for name, tensor in state.items():
            named = f'state["{name}"] from {source}'
            if name != "x":
                checked[name] = native.dense(named, tensor, self.stack.device)
            else:
                checked[name] = self.rows(named, tensor)
        return checked
