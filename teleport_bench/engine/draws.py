"""The rows of a fleet, and the random choices, step sizes and mixing matrices of its rounds."""

from __future__ import annotations

import functools
import itertools
import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

import teleport_kernels as tk
from teleport_bench import native
from teleport_bench.conditions.faults import Placement, message_noise
from teleport_bench.core.errors import UserError
from teleport_bench.core.seeds import BLOCK, generator
from teleport_bench.problems.base import FleetProblem, Member, worlds_of
from teleport_bench.spec.run import Run
from teleport_bench.spec.schedules import constant_factor
from teleport_bench.topologies.rounds import Diagonal


@dataclass(frozen=True, eq=False)
class Stack:
    """Index of the rows of a fleet. Runs are blocks of rows; row a of a run is its token a.

    Runs with the same seed, nodes and active nodes make the same random choices: they are one
    member. Members with the same seed and nodes have the same local functions: they are one world.
    The nodes of all worlds are numbered consecutively.
    """

    device: torch.device
    """Where the rows are, with its number."""
    n_rows: int
    n_runs: int
    members: list[Member]
    """The distinct members."""
    member_of_run: list[int]
    """Index into `members`, by run."""
    node_offset: list[int]
    """Number of the first node of each member's world."""
    run: Tensor
    """(rows,): the run of each row, ascending."""
    run_start: Tensor
    """(runs + 1,): the first row of each run, and the end of the last."""
    world: Tensor
    """(runs,): index into `worlds_of(members)`."""
    member_row: Tensor
    """(rows,): the row of the members' random choices that each row uses."""
    home: Tensor
    """(rows,): add it to a node's number to get the node's row, if all nodes of a run have one."""

    @classmethod
    def of(cls, runs: Sequence[Member], device: torch.device) -> Stack:
        """Stack runs, given the member of each."""
        members = list(dict.fromkeys(runs))
        worlds = worlds_of(members)
        place = {member: i for i, member in enumerate(members)}
        world = {key: i for i, key in enumerate(worlds)}
        member_of_run = [place[m] for m in runs]
        node_start = _starts(nodes for _, nodes in worlds)
        node_offset = [int(node_start[world[m.seed, m.nodes]]) for m in members]

        active = [m.active for m in runs]
        run = np.repeat(np.arange(len(runs)), active)
        member = np.array(member_of_run)[run]
        token = np.arange(len(run)) - _starts(active)[run]
        rows = {
            "run": run,
            "run_start": np.cumsum([0, *active]),
            "world": np.array([world[m.seed, m.nodes] for m in runs]),
            "member_row": _starts(m.active for m in members)[member] + token,
            "home": _starts(m.nodes for m in runs)[run] - np.array(node_offset)[member],
        }
        tensors = {name: torch.from_numpy(index).to(device) for name, index in rows.items()}
        return cls(
            device=tensors["run"].device,
            n_rows=len(run),
            n_runs=len(runs),
            members=members,
            member_of_run=member_of_run,
            node_offset=node_offset,
            **tensors,
        )

    @property
    def shared(self) -> bool:
        """Whether several runs share their random choices."""
        return len(self.members) < self.n_runs


def _starts(sizes: Iterable[int]) -> NDArray[np.int64]:
    """Return the starts of consecutive blocks with these sizes."""
    return np.cumsum([0, *sizes], dtype=np.int64)[:-1]


def node_weights(problem: FleetProblem, stack: Stack) -> Tensor | None:
    """Find the factors that a problem puts on the gradients of its nodes.

    Args:
        problem: The problem of a fleet. A plugin may use its `weights` for something else.
        stack: The rows of the fleet.

    Returns:
        (nodes of all worlds, 1), or None if the problem does not weigh its nodes.
    """
    weights = problem.weights
    if not isinstance(weights, Tensor):
        return None
    n_nodes = sum(nodes for _, nodes in worlds_of(stack.members))
    return weights if weights.shape == (n_nodes, 1) else None


Drawn = tuple[list[NDArray[np.int64]], dict[str, NDArray[Any]]]
"""The random choices of a block on the host: its holders, (BLOCK, k) by member, and the values of
the tensors of `Draws`, by name."""


def at(block: Tensor, i: int | Tensor) -> Tensor:
    """Return entry i of a block. In a CUDA graph i is a tensor, which is read when the graph
    runs."""
    return block.index_select(0, i).squeeze(0) if isinstance(i, Tensor) else block[i]


def block_bytes(numbers: int, n_active: int) -> int:
    """Return the bytes of a block in which each active node draws `numbers` values of four bytes in
    a round; the node's own number takes eight."""
    return 4 * BLOCK * (numbers + 2) * n_active


def drawn_ahead(size: int, threads: int) -> tuple[int, int]:
    """Return the number of threads that draw, and the number of blocks that each draws. size: bytes
    of a block.

    Up to four threads draw, as long as their blocks fit into 256 MiB. Each draws up to four blocks
    that fit into 256 KiB, since waking a thread takes as long as drawing a small block.
    """
    at_once = min(4, max(1, 2**18 // size))
    return min(4, threads, max(1, 2**28 // (at_once * size))), at_once


class Draws:
    """Choices, step sizes and matrices of one block of rounds after the other, on the device.

    The tensors have the same memory in every block, so that a tape or a graph can refer to them. A
    few threads draw in advance, during the rounds of earlier blocks, or between them if that is
    faster.
    """

    node: Tensor
    """(BLOCK, member rows): the holder of each token, numbered consecutively in all worlds."""
    data: Tensor
    """(BLOCK local steps, member rows, ...): the result of `FleetProblem.draw`."""
    lr: Tensor
    """(BLOCK, rows): step sizes; 0 for a node that is away."""
    key: Tensor
    """(BLOCK, member rows): 32 random bits for each token, or zeros if the algorithm's compressor
    is not random; only with a compressor."""
    node_weight: Tensor
    """(BLOCK, rows): the weight w_i of each token's holder; only if `weighs_steps`."""
    step_weight: Tensor
    """(BLOCK, rows): the factor of each row's movement in its local steps; only if `weighs_steps`.
    It is w_i, which a server divides by its mean over the active nodes."""
    indptr: Tensor
    indices: Tensor
    weights: Tensor
    """The matrices of the block as `Diagonal.block` returns them, if some are drawn afresh."""
    weighs_steps = False
    """Whether nodes have weights, which apply to the result of their local steps."""

    def __init__(self, runs: Sequence[Run], stack: Stack, problem: FleetProblem) -> None:
        spec, method = runs[0].spec, runs[0].algorithm
        self._runs, self._stack, self._problem = runs, stack, problem
        self.local_steps = method.local_steps
        self._has_server = method.communication == "server"
        weights = node_weights(problem, stack)
        if (method.local_steps > 1 or self._has_server) and weights is not None:
            self._node_weights = weights[:, 0].float().cpu().numpy()
            self.weighs_steps = True
        self._n_blocks = math.ceil(spec.rounds / BLOCK)
        self._placements = [Placement(method.activation, m, spec.away) for m in stack.members]
        presence = [columns for run in runs if (columns := run.presence()) is not None]
        self.presence = np.concatenate(presence, axis=1) if presence else None
        """(period, rows): whether the node of each row is present; None if no node is ever away."""

        self.topologies = [run.graphs_after_faults for run in runs]
        self._scales = [getattr(topology, "scale", None) for topology in self.topologies]
        """For each run, the function that returns the factors of its rows' step sizes, if it has
        one."""
        schedules = {run.spec.schedule: run.schedule for run in runs}
        self._schedules = list(schedules.values())
        """The distinct schedules, since runs often share one."""
        self._schedule = np.array([list(schedules).index(run.spec.schedule) for run in runs])
        self._base = np.array([run.spec.lr for run in runs])
        constant = all(factor is constant_factor for factor in self._schedules)
        self._constant = constant and self.presence is None and not any(self._scales)
        """Whether all step sizes stay the same."""
        periods = [topology.period for topology in self.topologies]
        self.drawn_matrices = None in periods
        """Whether matrices of some run are drawn anew in every block."""
        self._diagonal = Diagonal(self.topologies) if self.drawn_matrices else None
        self.period = 1 if self._diagonal else math.lcm(*filter(None, periods))
        """Rounds after which all matrices repeat; 1 if they are drawn."""
        self._mixings: dict[int, tk.Mixing] = {}
        """The matrices of a period."""
        self._relays: dict[str, tk.Mixing] = {}
        self._each_row = torch.arange(stack.n_rows + 1, device=stack.device)

        self._threads = torch.get_num_threads()
        # arrays to draw into: new memory costs as much as drawing
        self._spare: list[NDArray[Any]] = []
        self._drawn_as = dict[str, tuple[np.dtype[Any], tuple[int, ...]]]()
        """dtype and inner shape of the problem's random choices in the first block."""
        self._numbers = runs[0].problem.drawn() * method.local_steps

    @contextmanager
    def drawing(self, first: int = 0, *, busy: bool = False) -> Iterator[None]:
        """Allow `take` in this block, from block `first` on, in order. busy: rounds use all
        cores."""
        size = block_bytes(self._numbers, sum(m.active for m in self._stack.members))
        threads, self._at_once = drawn_ahead(size, self._threads)
        self._ahead = 1 if self._problem.in_order else threads
        # Threads that draw for a long time slow down the rounds on their cores, and the other cores
        # wait. A single thread still draws during rounds: between them, other cores would be idle.
        self._beside = not busy or self._ahead == 1 or self._at_once > 1
        self._queue: deque[Future[list[Drawn]]] = deque()
        self._drawn: deque[Drawn] = deque()
        with ThreadPoolExecutor(self._ahead) as self._pool:
            self._first = self._next = first
            if self._problem.in_order:
                for earlier in range(first):
                    self._draw(earlier)
            try:
                yield
            finally:
                for drawn in self._queue:
                    drawn.cancel()

    def take(self) -> list[NDArray[np.int64]]:
        """Copy the next block into the tensors, and return its holders, (BLOCK, k) by member."""
        if self._next == self._first:  # rounds wait for it: starting a thread would only delay them
            self._drawn.append(self._draw(self._next))
            self._next += 1
        if not self._drawn:
            if not self._queue:
                self._submit()
            for _ in range(1 if self._beside else len(self._queue)):
                self._drawn.extend(self._queue.popleft().result())
        holders, arrays = self._drawn.popleft()
        for name, values in arrays.items():
            tensor = torch.as_tensor(values)
            if hasattr(self, name):
                getattr(self, name).copy_(tensor)
            else:
                setattr(self, name, tensor.to(self._stack.device, copy=True))
        self._spare.append(arrays["data"])
        if self.drawn_matrices:
            self._entries = arrays["indptr"][:, -1].tolist()
        if self._beside:
            self._submit()
        return holders

    def _submit(self) -> None:
        """Start drawing the next blocks."""
        while self._next < self._n_blocks and len(self._queue) < self._ahead:
            blocks = range(self._next, min(self._next + self._at_once, self._n_blocks))
            self._queue.append(self._pool.submit(lambda b: list(map(self._draw, b)), blocks))
            self._next = blocks.stop

    def last_of(self, block: int) -> Tensor:
        """(member rows,): the holders in the last round of a block, numbered consecutively in all
        worlds."""
        places = zip(self._placements, self._stack.node_offset, strict=True)
        last = [placement.holders(block)[-1] + offset for placement, offset in places]
        return torch.from_numpy(np.concatenate(last))

    def noise(self, t: int, number: int, size: int) -> Tensor:
        """(rows, size): standard normal noise on a message of each row; see `message_noise`."""
        members = self._stack.members
        drawn = [
            message_noise(m.seed, token, t, number, size)
            for m in members
            for token in range(m.active)
        ]
        return torch.from_numpy(np.stack(drawn)).to(self._stack.device)[self._stack.member_row]

    def _draw(self, block: int) -> Drawn:
        holders, members = [p.holders(block) for p in self._placements], self._stack.members
        node = [h + offset for h, offset in zip(holders, self._stack.node_offset, strict=True)]
        data = [
            self._checked(
                self._problem.draw(i, block, h.repeat(self.local_steps, axis=0)), h.shape[1]
            )
            for i, h in enumerate(holders)
        ]
        try:
            spare = self._spare.pop()
        except IndexError:  # another thread has taken the last block
            spare = None
        found: dict[str, NDArray[Any]] = {
            "node": np.concatenate(node, axis=1),
            "data": np.concatenate(data, axis=1, out=spare),
        }
        if not self._constant or block == self._first:
            found["lr"] = self._step_sizes(block)
        if self.weighs_steps:
            found |= self._weights_of(node)
        if compressor := self._runs[0].algorithm.compressor:
            keys = [
                generator(
                    m.seed, "compression", nodes=m.nodes, active=m.active, block=block
                ).integers(2**32 if compressor.random else 1, size=(BLOCK, m.active))
                for m in members
            ]
            found["key"] = np.concatenate(keys, axis=1)
        if self._diagonal:
            found |= self._diagonal.block(block)._asdict()
        return holders, found

    def _weights_of(self, node: list[NDArray[np.int64]]) -> dict[str, NDArray[np.float32]]:
        """Return `node_weight` and `step_weight` for the holders, (BLOCK, k) by member."""
        of_nodes = [self._node_weights[holders] for holders in node]
        of_steps = of_nodes
        if self._has_server:
            of_steps = [w / w.mean(1, dtype=np.float64, keepdims=True) for w in of_nodes]
        members = self._stack.member_of_run
        return {
            name: np.concatenate([weights[m] for m in members], axis=1, dtype=np.float32)
            for name, weights in (("node_weight", of_nodes), ("step_weight", of_steps))
        }

    def _step_sizes(self, block: int) -> NDArray[np.float32]:
        """(BLOCK, rows): step sizes in a block; 0 for a node that is away."""
        rounds = range(block * BLOCK, (block + 1) * BLOCK)
        values = [[factor(t) for factor in self._schedules] for t in rounds]
        try:
            factors = np.array(values, dtype=np.float64)
        except (TypeError, ValueError):
            bad = next(v for v in itertools.chain(*values) if not isinstance(v, int | float))
            raise UserError(f"the factors of a schedule must be numbers, got {bad!r:.80}") from None
        if not ((factors >= 0) & (factors < np.inf)).all():
            bad = factors[~((factors >= 0) & (factors < np.inf))][0]
            raise UserError(f"the factors of a schedule must be finite and not negative, got {bad}")
        with np.errstate(over="ignore"):  # an infinite step size makes the run diverge
            sizes = (factors[:, self._schedule] * self._base).astype(np.float32)
        rows = [topology.size for topology in self.topologies]
        lr: NDArray[np.float32] = np.repeat(sizes, rows, axis=1)
        for scale, end, n in zip(self._scales, np.cumsum(rows), rows, strict=True):
            if scale:
                lr[:, end - n : end] *= scale(block).astype(np.float32)
        if self.presence is not None:
            start = block * BLOCK % len(self.presence)
            lr *= self.presence[start : start + BLOCK]
        return lr

    def _checked(self, drawn: object, active: int) -> NDArray[Any]:
        """Return the problem's choices for a member. Raises UserError unless they have the right
        shape and dtype."""
        rounds = BLOCK * self.local_steps
        if not isinstance(drawn, np.ndarray):
            kind = type(drawn).__name__
            raise UserError(f"draw of the problem must return a NumPy array, got {kind}")
        kind, rest = drawn.dtype, drawn.shape[2:]
        wanted, inner = self._drawn_as.setdefault("data", (kind, rest))
        numbers = kind.kind in "biuf" and kind.isnative
        if drawn.shape[:2] != (rounds, active) or (kind, rest) != (wanted, inner) or not numbers:
            like = (rounds, active, *inner)
            raise UserError(
                f"draw of the problem must return numbers of shape {like} and of one dtype, "
                f"{wanted}, in every block, got {kind} of shape {drawn.shape}"
            )
        return np.ascontiguousarray(drawn)

    def table(self) -> native.Table:
        """Return the addresses of a block's tensors, and the bytes from one round to the next."""
        each = [(self.node, 1), (self.data, self.local_steps), (self.lr, 1)]
        if hasattr(self, "key"):
            each.append((self.key, 1))
        if self.weighs_steps:
            each += [(self.node_weight, 1), (self.step_weight, 1)]
        if self._diagonal:
            each += [(self.indptr, 1), (self.indices, 1), (self.weights, 1)]
        return [
            (x.data_ptr(), x.data_ptr() + x.nbytes, rows * x.stride(0) * x.element_size())
            for x, rows in each
        ]

    def mixing(self, t: int, i: int | Tensor = 0) -> tk.Mixing:
        """The block-diagonal matrix of all runs in round t, which is round i of its block."""
        if self._diagonal:
            return self._drawn_mixing(i)
        phase = t % self.period
        if phase not in self._mixings:
            blocks = [topology.mixing(t) for topology in self.topologies]
            self._mixings[phase] = tk.block_diag(blocks).to(self._stack.device)
        return self._mixings[phase]

    @functools.cached_property
    def identity(self) -> tk.Mixing:
        """The matrix of a step without gossip."""
        return tk.Mixing.identity(self._stack.n_rows).to(self._stack.device)

    def relay(self, name: str) -> tk.Mixing:
        """Return the block-diagonal matrix of all runs for one of `Algorithm.relays`."""
        if name not in self._relays:
            known = [run.algorithm.relays(run.graphs_before_faults) for run in self._runs]
            if name not in known[0]:
                among = f"known: {', '.join(known[0])}" if known[0] else "it has none"
                raise UserError(f"r.mix needs one of the algorithm's relays, got '{name}'; {among}")
            matrix = tk.block_diag([matrices[name] for matrices in known])
            if (expected := self._stack.n_rows) != matrix.n_rows:
                raise UserError(
                    f"relay '{name}' must have {expected} rows, got {matrix.n_rows}: return a "
                    "matrix on all tokens"
                )
            self._relays[name] = matrix.to(self._stack.device)
        return self._relays[name]

    def _drawn_mixing(self, i: int | Tensor) -> tk.Mixing:
        indptr, indices, weights = (at(x, i) for x in (self.indptr, self.indices, self.weights))
        if not isinstance(i, Tensor):  # the number of entries is unknown when a graph is captured
            indices, weights = indices[: self._entries[i]], weights[: self._entries[i]]
        # all weights are float32, and it is not known which rows are equal
        parts = [indptr, indices, weights, weights, self._each_row, self._stack.run_start]
        return tk.Mixing.from_tensors(parts)
