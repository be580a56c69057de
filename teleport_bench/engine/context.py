"""What all rounds of a fleet share: its components, its faulty gossip, and its timers."""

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
    """Measures the time of a fleet by phase, as in `with phases("mix"):`.

    Args:
        device: The fleet's device. A GPU is synchronised at the end of each measurement.

    Attributes:
        seconds: The time so far in "data" (random choices), "gradient", "mix" and "metric".
    """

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
    """A gossip that is not simply W x, because of noise, Byzantine nodes or a mixing rule."""

    rule: MixingRule
    """How a node combines the messages that it receives."""
    noise: float
    """Standard deviation of the noise on each parameter of a message."""
    byzantine: Byzantine | None
    """The attack of the Byzantine nodes, or None if all nodes are honest."""
    liars: Tensor
    """(nodes of all worlds,): which nodes are Byzantine."""

    @classmethod
    def of(cls, runs: Sequence[Run], stack: Stack) -> Exchange | None:
        """Build the exchange of a fleet, if it needs one.

        Args:
            runs: The runs of the fleet, which share their noise, attack and mixing rule.
            stack: The layout of their rows.

        Returns:
            The exchange, or None if a gossip is simply W x.
        """
        spec = runs[0].spec
        byzantine = spec.byzantine
        forges_messages = byzantine is not None and byzantine.attack != "label_flip"
        if not (spec.noise or forges_messages or spec.mixing["name"] != "average"):
            return None
        masks = [
            byzantine.nodes(seed, nodes) if byzantine else np.zeros(nodes, bool)
            for seed, nodes in worlds_of(stack.members)
        ]
        is_byzantine = torch.from_numpy(np.concatenate(masks)).to(stack.device)
        return cls(runs[0].rule, spec.noise, byzantine, is_byzantine)

    def sent(self, x: Tensor, node: Tensor, draws: Draws, t: int, number: int) -> Tensor:
        """Turn rows into the messages that arrive: forged by Byzantine senders, and with noise.

        Args:
            x: The rows that honest nodes would send, (rows, P).
            node: The sender of each row, (rows,), numbered consecutively in all worlds.
            draws: The source of the noise for these rows.
            t: The number of the round.
            number: The message within the round: 0 for the teleport, and 1, 2, ... for the gossips.

        Returns:
            The messages, (rows, P).
        """
        if self.byzantine:
            x = torch.where(self.liars[node][:, None], self.byzantine.lie(x), x)
        return x + self.noise * draws.noise(t, number, x.shape[1]) if self.noise else x

    def received(
        self, own: Tensor, sent: Tensor, W: Mixing, *, differences: bool = False
    ) -> Tensor:
        """Combine each node's row with the messages of its neighbours, by the mixing rule.

        Args:
            own: The rows as their own nodes know them, without noise or forgery, (rows, P).
            sent: The rows as the neighbours receive them, (rows, P).
            W: The mixing matrix.
            differences: Whether to return how far each row moves, instead of the new row.

        Returns:
            The new rows or their movements, (rows, P).
        """
        return mixed(self.rule, own, sent, W, differences=differences)


@dataclass(frozen=True, eq=False)
class Context:
    """The components and buffers that all rounds of a fleet use."""

    run: Run
    """One of the runs, for the settings that they share: algorithm, optimiser constants,
    problem."""
    problem: FleetProblem
    """Computes gradients and metrics for all rows at once."""
    stack: Stack
    """The layout of the rows."""
    draws: Draws
    """The random choices, step sizes and matrices of the current block of rounds."""
    phases: Phases
    """The timers."""
    shape: tuple[int, int]
    """The shape of the parameters of all runs, (rows, P)."""
    exchange: Exchange | None = None
    """Noise, Byzantine nodes and the mixing rule; None if a gossip is simply W x."""

    def rows(self, name: str, value: object) -> Tensor:
        """Check that a value is a tensor that every engine reads in the same way.

        Args:
            name: What the value is, for the error message.
            value: A value from an algorithm, a problem or another component.

        Returns:
            The value as a float32 tensor (rows, P) with contiguous rows, on the fleet's device.

        Raises:
            UserError: If it is no such tensor.
        """
        device = self.stack.device
        return native.checked(name, value, self.shape, device=device, rows=True)

    def checked(self, state: object, source: str) -> State:
        """Check that rounds can continue from a state of the algorithm.

        Args:
            state: The state, which should be a dict of tensors with the parameters as "x".
            source: Where it comes from, such as "step", for the error message.

        Returns:
            A new dict with the checked tensors.

        Raises:
            UserError: If the state or one of its tensors is invalid.
        """
        if not isinstance(state, dict) or "x" not in state:
            keys = f" with {sorted(map(str, state))}" if isinstance(state, dict) else ""
            raise UserError(
                'a state must be a dict of tensors with an "x", got '
                f'{type_in_words(state)}{keys:.200} from {source}: return state | {{"x": ..}}'
            )
        checked = {}
        for name, tensor in state.items():
            description = f'state["{name}"] from {source}'
            if name != "x":
                checked[name] = native.dense(description, tensor, self.stack.device)
            else:
                checked[name] = self.rows(description, tensor)
        return checked
