"""Rounds of a fleet in the compiled library, replayed from a tape if possible."""

from __future__ import annotations

from typing import Any, ClassVar

import torch
from torch import Tensor

import teleport_kernels as tk
from teleport_bench import native
from teleport_bench.algorithms import Rate, State
from teleport_bench.compressors import Compressor
from teleport_bench.core.seeds import BLOCK
from teleport_bench.engine.context import Context
from teleport_bench.engine.round import TorchEngine, TorchRound, unwatched
from teleport_bench.native.tape import is_built_in
from teleport_bench.optimizers.adamw import AdamW
from teleport_bench.problems.base import FleetProblem
from teleport_kernels import checks
from teleport_kernels.backends import cpu
from teleport_kernels.backends.reference import Step

MAX_TAPES = 64
"""Maximum number of tapes of a fleet: one for each place in the period of the topologies where a
block begins."""


Place = tuple[Any, ...]
"""The place of a round in the period of the matrices, and the addresses of the state before it:
rounds with the same ones make the same calls."""


class NativeRound(TorchRound):
    """A round in C++. Each operation is a call of the library, which a tape may record."""

    def __init__(
        self, engine: NativeEngine, t: int, i: int, calls: list[native.Call] | None = None
    ) -> None:
        super().__init__(engine.context, t, i)
        self._engine, self._at, self._buffers = engine, i, engine.buffers
        self._calls = calls
        """Receives the calls of the round, if they are recorded."""

    def _gradient(self, x: Tensor, step: int) -> Tensor:
        context, draws = self._context, self._context.draws
        with unwatched():
            # a call keeps buffers, and not the tensors over them that the algorithm may drop
            alias, gradient = self._buffers.alias, self._buffers.take()
            data = draws.data[self._at * draws.local_steps + step]
            node = draws.node[self._at]
            self._make(context.problem.call(alias(x), alias(gradient), node, data))
            return gradient

    def _mix(self, x: Tensor, mixing: tk.Mixing, **step: Any) -> Tensor:
        with unwatched():
            alias, made = self._buffers.alias, None
            if step:
                grad, momentum = step.pop("grad"), step.get("momentum")
                if momentum is not None:
                    checks.check_apart("momentum", momentum, x=x, grad=grad)
                    step["momentum"] = alias(momentum)
                made = Step(alias(grad), self._context.draws.lr[self._at], **step)
            out = self._buffers.take()
            operands = alias(x), mixing, alias(out), made  # checked by `TorchRound` and `Draws`
            arguments = cpu.arguments(*operands, pool=self._engine.threads)
            self._make(native.Call(cpu.function(), arguments, "mix", operands))
            return out

    def _differences(self, x: Tensor, mixing: tk.Mixing) -> Tensor:
        with unwatched():
            out = self._buffers.take()
            operands = self._buffers.alias(x), mixing, self._buffers.alias(out)
            arguments = cpu.arguments(*operands, pool=self._engine.threads, differences=True)
            self._make(native.Call(cpu.function(), arguments, "mix", operands))
            return out

    def _combine(
        self, terms: list[tuple[float | Rate, Tensor]], factors: Tensor | None = None
    ) -> Tensor:
        with unwatched():
            alias, out = self._buffers.alias, self._buffers.take()
            rates = [(c if isinstance(c, Rate) else Rate(c, 0), x) for c, x in terms]
            products = [(c.factor, c.power, alias(x)) for c, x in rates]
            lr = (self._context.draws.lr if factors is None else factors)[self._at]
            self._make(native.combine(products, lr, alias(out), self._engine.threads))
            return out

    def _compress(self, compressor: Compressor, x: Tensor) -> Tensor:
        if type(compressor) not in native.COMPRESSORS:
            return super()._compress(compressor, x)
        with unwatched():
            alias, out = self._buffers.alias, self._buffers.take()
            key = self._context.draws.key[self._at]
            self._make(native.compress(compressor, alias(x), key, self._engine.rows, alias(out)))
            return out

    def _direction(self, grad: Tensor, kept: Tensor) -> Tensor:
        optimizer = self._context.run.optimizer
        if type(optimizer) is not AdamW:
            return super()._direction(grad, kept)
        with unwatched():
            out = self._buffers.take()
            alias, threads = self._buffers.alias, self._engine.threads
            self._make(native.adamw(optimizer, alias(grad), kept, alias(out), threads))
            return out

    def _make(self, call: native.Call) -> None:
        with self._context.phases(call.phase):
            call()
        if self._calls is not None:
            self._calls.append(call)


class NativeEngine(TorchEngine):
    """Computes rounds in C++. The first rounds are recorded, and later ones replayed from a tape.

    Blocks of rounds that begin at the same place in the period of the topologies, with the same
    tensors in the state, have one tape, since they make the same calls. Nothing is replayed if a
    step has side effects (`native.Watch`).
    """

    name: ClassVar[str] = "compiled"

    def __init__(self, context: Context, rows: native.Rows, *, replay: bool) -> None:
        super().__init__(context)
        self.threads = torch.get_num_threads()
        self.buffers = native.Buffers(*context.shape)
        self.rows = rows
        self.busy = rows.threads >= native.cores()
        self.tapes: dict[tuple[Any, ...], native.Tape] | None = {} if replay else None
        """Recorded blocks; None if rounds are not replayed."""
        self._kept: State = {}
        """The momentum, if its shape is not that of "x" (`Run.buffer`). It is updated in place,
        and is therefore not in the state that a tape moves between buffers."""
        self._built_in = is_built_in(context.run.algorithm, context.problem.call)
        self._tape: native.Tape | None = None
        self._recorded: dict[Place, native.Recorded] = {}

    def round(self, t: int, i: int | Tensor) -> TorchRound:
        return NativeRound(self, t, int(i))

    def step(self, state: State, round_: TorchRound) -> State:
        after = super().step(state | self._kept, round_)
        for name, kept in self._kept.items():
            if (made := after.pop(name, kept)) is not kept:
                kept.copy_(made)  # an operation of torch, so that the round is not replayed
        return after

    def advance(self, state: State, start: int, first: int, last: int) -> State:
        if self.context.run.buffer(0, 0) is not None:
            kept = self._kept.setdefault("momentum", state["momentum"])
            if kept is not state["momentum"]:
                kept.copy_(state["momentum"])
            state = {name: tensor for name, tensor in state.items() if name != "momentum"}
        if first == start and self.tapes is not None:
            state = self._choose_tape(state, start)
        tape, watch, seconds = self._tape, None, self.context.phases.seconds
        while first < last and tape and self.tapes is not None:
            place = self._repeat(tape, start)
            if (end := min(start + tape.rounds, last)) > first:
                state, first = tape.replay(state, first - start, end - start, seconds), end
            else:  # a new round: the tape can contain it only after it was computed
                watch = watch or native.Watch(self.context.run.algorithm, built_in=self._built_in)
                state, first = self._record(state, tape, first, place, watch), first + 1
        for t in range(first, last):
            state = self.step(state, self.round(t, t - start))
        return state | self._kept

    def _repeat(self, tape: native.Tape, start: int) -> Place:
        """Add known rounds to the tape of the block that begins with round `start`, and return the
        place of the next round."""
        end = min(start + BLOCK, self.context.run.spec.rounds)
        while True:
            t = start + tape.rounds
            place = t % self.context.draws.period, *tape.after.items()
            if t >= end or place not in self._recorded:
                return place
            tape.repeat(self._recorded[place])

    def _record(
        self, state: State, tape: native.Tape, t: int, place: Place, watch: native.Watch
    ) -> State:
        """Compute round t, the next one of the tape, and add it."""
        calls: list[native.Call] = []
        with watch:
            round_ = NativeRound(self, t, tape.rounds, calls)
            state = self.step(state, round_)
        if watch.seen or round_.asked or not all(map(self.buffers.has, state.values())):
            self.tapes = None  # a replay would leave out a part of the round
        else:
            self._recorded[place] = tape.record(calls, state)
        return state

    def _choose_tape(self, state: State, start: int) -> State:
        """Choose the tape of the block that begins with round `start`. For a new tape, return the
        same state in buffers, to which the tape can refer."""
        assert self.tapes is not None
        draws, places = self.context.draws, [(x.data_ptr(), *x.stride()) for x in state.values()]
        # The first round of an algorithm may differ from the others. That shows in the state, which
        # then lacks some tensors or has one under two names.
        names = ((name, places.index(place)) for name, place in zip(state, places, strict=True))
        key = start % draws.period, *names
        self._tape = self.tapes.get(key)
        if self._tape or len(self.tapes) >= MAX_TAPES:
            return state
        distinct = dict(zip(places, state.values(), strict=True))
        storages = {x.untyped_storage().data_ptr() for x in distinct.values()}
        kinds = {(x.shape, x.dtype) for x in distinct.values()}
        # what is written to a tensor may change others in its storage
        if len(storages) < len(distinct) or kinds != {(self.buffers.shape, torch.float32)}:
            self.tapes = None
            return state
        for place, tensor in distinct.items():
            if not self.buffers.has(tensor):
                distinct[place] = self.buffers.take()
                distinct[place].copy_(tensor)
        state = {name: distinct[place] for name, place in zip(state, places, strict=True)}
        tape = native.Tape(
            state, self.buffers, self.rows, draws.table(), moves=draws.drawn_matrices
        )
        self._tape = self.tapes[key] = tape
        return state

    def consensus(self, x: Tensor) -> tuple[Tensor, Tensor]:
        # on the threads of the pool, as torch has only one while rounds are made
        return cpu.consensus(x, self.context.stack.run_start, pool=self.threads)


def computes(problem: FleetProblem) -> bool:
    """Whether `call` matches `gradient` and `draw`: a subclass may override only those."""
    classes = type(problem).__mro__
    call, *others = (
        next(i for i, kind in enumerate(classes) if name in vars(kind))
        for name in ("call", "gradient", "draw")
    )
    return call <= min(others)
