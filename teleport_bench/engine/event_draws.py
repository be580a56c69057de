"""The random choices of asynchronous runs, and their updates sorted into batches."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

import teleport_kernels as tk
from teleport_bench.core.errors import UserError
from teleport_bench.core.seeds import BLOCK
from teleport_bench.costs.events import Messages
from teleport_bench.engine.draws import Drawn, Draws
from teleport_bench.engine.stack import Stack
from teleport_bench.problems.base import FleetProblem
from teleport_bench.spec.run import Run
from teleport_bench.steps.calls import CallsByRound

Ints = NDArray[np.int64]

ROW, NODE, COLUMN, CHOICE, TARGET, SOURCES = range(6)
"""The rows of `Batch.indices`. For each update: the row of its model in the state; its node; its
index in the flattened `Draws.lr`, and in the flattened `Draws.node`; the row of its peer, or of the
message that it sends; and from there on the rows of the messages that it averages, or 0.
"""


class Batch(NamedTuple):
    """Updates of one round that do not depend on each other, in any of a fleet's runs."""

    indices: Ints
    """(5 + messages, updates), with the most messages that one of the updates averages."""
    weights: NDArray[Any] | None
    """The weights of each update's own model and of these messages, (1 + messages, updates)."""


class EventDraws(Draws):
    """`Draws` whose column a of a run belongs to the a-th update of each round, and not to node a.

    Args:
        runs: The runs of the fleet.
        stack: The layout of their models.
        problem: Their problem.
        calls: The calls of their step.
    """

    data_by_step: Tensor
    """`data` as (batches of an update, updates of the block, ...)."""

    def __init__(
        self, runs: Sequence[Run], stack: Stack, problem: FleetProblem, calls: CallsByRound
    ) -> None:
        super().__init__(runs, stack, problem)
        first_runs = {run.member: run for run in reversed(runs)}
        for run in runs:
            first = first_runs[run.member].spec
            if (run.spec.topology, run.spec.network) != (first.topology, first.network):
                raise UserError("asynchronous runs in one batch need the same graph and network")
        self.timetables = [first_runs[m].account(calls).timetable for m in stack.members]
        # Like placements, they say on whose data each gradient is taken.
        self._placements = self.timetables  # type: ignore[assignment]
        self._only_data_vary = False

        # For each row of the fleet: where its update is among those of all timetables, and its run.
        self._member_row = stack.member_row.cpu().numpy()
        self._run = stack.run.cpu().numpy()
        self._first_row = stack.run_start.cpu().numpy()[self._run]
        self._first_node = np.array(stack.node_offset)[stack.member_of_run][self._run]
        self._n_choices = sum(member.active for member in stack.members)

    def _wait_for_block(self) -> Drawn:
        # Events are simulated in Python and in order, so other threads would gain nothing.
        self._next_block += 1
        return self._draw(self._next_block - 1)

    def take(self) -> list[Ints]:
        holders = super().take()
        by_round = self.data.view(BLOCK, self.n_batches, *self.data.shape[1:])
        by_step = by_round.transpose(0, 1).flatten(1, 2)
        if hasattr(self, "data_by_step"):
            self.data_by_step.copy_(by_step)
        else:
            self.data_by_step = by_step.clone(memory_format=torch.contiguous_format)
        return holders

    def _submit(self) -> None:
        """Draw nothing in advance."""

    def batches(self, t: int) -> tuple[int, Iterator[Batch]]:
        """Return the rows that messages need until the end of round t, and the round's batches."""
        rounds = [timetable.round(t) for timetable in self.timetables]
        columns = self._member_row

        def joined(parts: Sequence[Any]) -> Any:
            return (parts[0] if len(parts) == 1 else np.concatenate(parts, axis=-1))[..., columns]

        nodes = joined([updates.nodes for updates in rounds])
        n_rows = len(nodes)
        i = t % BLOCK
        table = [
            self._first_row + nodes,
            self._first_node + nodes,
            np.arange(i * n_rows, (i + 1) * n_rows),
            i * self._n_choices + columns,
        ]
        messages = [updates.messages for updates in rounds if updates.messages]
        counts = weights = None
        n_message_rows = 0
        if messages:
            n_runs = self._stack.n_runs
            counts = joined([each.counts for each in messages])
            padded = [_padded(each, int(counts.max())) for each in messages]
            slots, weights = (joined(parts) for parts in zip(*padded, strict=True))
            table += [*(n_runs * slots + self._run)]  # the runs' slots alternate
            n_message_rows = n_runs * max(each.n_slots for each in messages)
        else:
            table.append(self._first_row + joined([updates.peers for updates in rounds]))
        numbers = joined([updates.batches for updates in rounds])
        order = numbers.argsort(kind="stable")
        indices = np.array(table)[:, order]
        ends = np.bincount(numbers).cumsum().tolist()

        def split() -> Iterator[Batch]:
            for start, end in zip([0, *ends], ends, strict=False):
                if counts is None or weights is None:
                    yield Batch(indices[:, start:end], None)
                    continue
                updates = order[start:end]
                most = counts[updates].max()
                yield Batch(indices[: SOURCES + most, start:end], weights[: 1 + most, updates])

        return n_message_rows, split()

    def of_updates(
        self, draw: Callable[[int, Sequence[int]], NDArray[Any]], columns: Ints
    ) -> Tensor:
        """Join the rows that `draw` returns for the seed and the number of some updates."""
        stack = self._stack
        rows = [
            draw(self._runs[self._run[row]].spec.seed, [int(row - self._first_row[row])])
            for row in columns % stack.n_rows
        ]
        return torch.from_numpy(np.concatenate(rows)).to(stack.device)


def _padded(messages: Messages, most: int) -> tuple[Ints, NDArray[np.float64]]:
    """Return the slot that each update writes and those it reads, and its own and their weights.

    Both are (1 + most, n). Spare places have slot 0 and weight 0.
    """
    is_read = np.arange(most) < messages.counts[:, None]
    slots = np.zeros((len(is_read), 1 + most), np.int64)
    weights = np.zeros(slots.shape)
    slots[:, 0] = messages.written
    slots[:, 1:][is_read] = messages.read
    weights[:, 1:][is_read] = messages.weights
    # Unlike a sum, this adds in one order with any number of spare places.
    weights[:, 0] = 1 - weights.cumsum(1)[:, -1]
    return slots.T, weights.T


class BatchDraws:
    """What a round reads of `Draws`, for one batch of updates: it is round 0 of a block of its own.

    Args:
        draws: The choices of all updates.
        indices: Where each batch of this size has its `Batch.indices`, on the device.

    Attributes:
        sources: For each tensor with a value for each update: the values of all updates in the
            block, their indices, and the tensor. These must be copied for each batch.
    """

    by_round = False

    def __init__(self, draws: EventDraws, indices: Tensor) -> None:
        size = indices.shape[1]
        self._draws = draws
        self._indices = indices
        self.n_batches = draws.n_batches
        self.weighs_steps = draws.weighs_steps
        self.identity = tk.Mixing.identity(size).to(indices.device)
        self.node = indices[NODE][None]
        self.sources: list[tuple[Tensor, Tensor, Tensor]] = []
        by_update = {"lr": COLUMN, "node_weight": COLUMN, "step_weight": COLUMN, "key": CHOICE}
        for name, kind in by_update.items():
            if (values := getattr(draws, name, None)) is not None:
                setattr(self, name, values.new_empty(1, size))
                self.sources.append((values.view(-1), indices[kind], getattr(self, name)[0]))
        self.data = draws.data.new_empty(self.n_batches, size, *draws.data.shape[2:])
        by_step = draws.data_by_step
        self.sources += [(by_step[h], indices[CHOICE], self.data[h]) for h in range(len(by_step))]

    def of_step(self, draw: Callable[[int, Sequence[int]], NDArray[Any]]) -> Tensor:
        """Draw a step's random numbers, with a stream for each update of the round."""
        return self._draws.of_updates(draw, self._indices[COLUMN].cpu().numpy())
