"""Tapes: the library calls of an algorithm's steps, recorded once and replayed.

Rounds with the same matrix, and the state in the same memory, make the same calls with other random
choices: they are added to the tape of a block, and replayed without Python. This is correct only if
a round consists of these calls: `Watch` detects other operations of torch and most state that
Python code keeps from round to round, and such rounds are not replayed. If it saves time, a replay
does not wait for the end of each call: each row continues as soon as its neighbours are ready
(stages.hpp), with the same bits.
"""

from __future__ import annotations

import ctypes
import functools
import pickle
import random
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from types import FunctionType
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.overrides import TorchFunctionMode

from teleport_bench.core import trace
from teleport_bench.core.registry import of_this_package
from teleport_bench.native.calls import CALL, COPY, PHASES, WORD, Call, Rows, Steps, Table, library


class Buffers:
    """A pool of (rows, P) tensors.

    A buffer is free again once nothing refers to the tensor that `take` returned, or to anything
    that shares its memory, such as a slice, `detach()` or `numpy()`.
    """

    def __init__(self, rows: int, width: int) -> None:
        self.shape = rows, width
        self._all: dict[int, Tensor] = {}
        self._users: dict[int, weakref.ref[NDArray[np.float32]]] = {}

    def __len__(self) -> int:
        return len(self._all)

    def take(self) -> Tensor:
        """Return a free buffer, with arbitrary content."""
        for address, user in self._users.items():
            if user() is None:
                return self.lend(address)
        buffer = torch.empty(self.shape, dtype=torch.float32, device="cpu")
        self._all[buffer.data_ptr()] = buffer
        return self.lend(buffer.data_ptr())

    def has(self, tensor: Tensor) -> bool:
        """Whether the tensor is one of these buffers as a whole."""
        whole = tensor.data_ptr() in self._all and tensor.shape == self.shape
        return whole and tensor.dtype == torch.float32 and tensor.is_contiguous()

    def lend(self, address: int) -> Tensor:
        """Return the buffer at an address. It stays in use while anything refers to the result."""
        # its own array lives as long as any storage over it
        lent: NDArray[np.float32] = self._all[address].numpy()
        self._users[address] = weakref.ref(lent)
        return torch.from_numpy(lent)

    def alias(self, tensor: Tensor) -> Tensor:
        """Return a tensor with the same memory, for a call to store; the buffer can still be
        reused."""
        return self._all[tensor.data_ptr()] if self.has(tensor) else tensor


CHANGING = (int, float, str, list, dict, set, random.Random, np.random.Generator, np.ndarray)
"""Types of the values that are compared from one round to the next."""


def is_built_in(algorithm: Any, *others: object) -> bool:
    """Whether an algorithm and other functions are those of this package, which keep nothing
    from round to round. Watching them would take a fifth of a short run."""
    parts = type(algorithm), algorithm.start, algorithm.step, *others
    return all(map(of_this_package, parts))


def remembered(algorithm: object, *, built_in: bool = False) -> tuple[object, ...] | None:
    """Return the visible state outside of tensors that a step may have changed.

    It consists of attributes of the algorithm and its class, variables around its methods, and the
    global generators of Python and NumPy. None if a part of this state cannot be compared.
    built_in: the result of `is_built_in`.
    """
    if built_in:
        return ()
    members = [item for kind in type(algorithm).__mro__ for item in vars(kind).items()]
    of_class = [x for name, x in members if isinstance(x, CHANGING) and name[:2] != "__"]
    shared: Any = np.random.get_state()  # noqa: NPY002 - a step may use it
    try:
        around = [_around(value) for _, value in members if isinstance(value, FunctionType)]
        known = pickle.dumps((algorithm.__getstate__(), of_class, around))
    except Exception:  # a user's class may raise anything
        return None
    return known, random.getstate(), shared[1].tobytes(), shared[2:]


def _around(function: FunctionType) -> list[object]:
    """Return the values of outer variables that a function uses, in its module and in enclosing
    functions."""
    of_module, names = function.__globals__, function.__code__.co_names
    values = [of_module[name] for name in names if name in of_module]
    values += [cell.cell_contents for cell in function.__closure__ or ()]
    return [value for value in values if isinstance(value, CHANGING)]


class Watch(TorchFunctionMode):
    """Detects side effects of steps, each in a `with` block: operations of torch, except where
    `engine.native` disables this, and changes of the `remembered` state."""

    def __init__(self, algorithm: object, *, built_in: bool = False) -> None:
        super().__init__()
        self.seen = False
        self._state = functools.partial(remembered, algorithm, built_in=built_in)
        self._known = self._state()

    def __exit__(self, *error: object) -> None:
        super().__exit__(*error)  # type: ignore[no-untyped-call]
        self.seen |= self._known is None or self._state() != self._known

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Any,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        self.seen = True
        return func(*args, **(kwargs or {}))


@dataclass(frozen=True)
class Recorded:
    """A round that was computed: its calls, its place i in the block, and the addresses of the
    state after it."""

    calls: list[tuple[Call, Steps]]
    i: int
    after: dict[str, int]


class Tape:
    """The calls of the rounds of one block, and the addresses of the state between them.

    table: the tensors with the random choices of a block, a row for each round. moves: whether they
    include matrices, so that rows have other neighbours in another block.
    """

    def __init__(
        self,
        state: Mapping[str, Tensor],
        buffers: Buffers,
        rows: Rows,
        table: Table,
        *,
        moves: bool = False,
    ) -> None:
        self._moves = moves
        self._buffers, self._rows, self._choices = buffers, rows, table
        self.rounds = 0
        """Number of rounds on the tape."""
        self.after = addresses(state)
        """The addresses of the state after the last round."""
        self._states, self._ends = [self.after], [0]
        """For each round, and for the end: the state before it, and the number of calls."""
        self._calls: list[Call] = []
        self._whole: ctypes.c_void_p | None = None
        """The library's own tape of these calls, once it is needed."""

    @property
    def staged(self) -> bool:
        """Whether replays run row by row (stages.hpp), and not call by call."""
        loaded = library()
        return loaded is not None and bool(self._whole and loaded.teleport_staged(self._whole))

    def record(self, calls: Sequence[Call], state: Mapping[str, Tensor]) -> Recorded:
        """Add a round that was computed by these calls. state: after it."""
        steps = [(call, call.steps(self._choices)) for call in calls]
        recorded = Recorded(steps, self.rounds, addresses(state))
        self.repeat(recorded)
        return recorded

    def repeat(self, recorded: Recorded) -> None:
        """Add the calls of an earlier round, with the random choices of the next one."""
        ahead = self.rounds - recorded.i
        self._calls += [call.moved(steps, ahead) for call, steps in recorded.calls]
        self.rounds, self.after = self.rounds + 1, recorded.after
        self._states.append(self.after)
        self._ends.append(len(self._calls))
        self._whole = None

    def replay(
        self, state: dict[str, Tensor], first: int, last: int, phases: dict[str, float]
    ) -> dict[str, Tensor]:
        """Replay rounds first .. last - 1 of the block. Returns the state after them."""
        loaded = library()
        assert loaded is not None
        if self._whole is None:
            self._whole = self._make(loaded)
        begins, ends = self._states[first], self._states[last]
        moved = {name: t for name, t in state.items() if t.data_ptr() != begins[name]}
        places = {begins[name] for name in moved}
        if any(tensor.data_ptr() in places for tensor in moved.values()):
            moved = {name: tensor.clone() for name, tensor in moved.items()}
        # the library copies, as torch would release the interpreter to the threads that draw
        shape = self._buffers.shape
        copies = (COPY * len(moved))(
            *(
                COPY(*shape, tensor.data_ptr(), begins[name], self._rows.threads)
                for name, tensor in moved.items()
            )
        )
        seconds = (ctypes.c_double * len(PHASES))()
        start, stop = self._ends[first], self._ends[last]
        tracing = trace.current()
        # to note when each call ends, the library makes them one by one, which is also faster for a
        # single round
        one_by_one = tracing is not None or last - first == 1
        spans = (ctypes.c_double * (stop - start))() if one_by_one else None
        began = time.perf_counter()
        loaded.teleport_replay(
            self._whole, copies, WORD(len(copies)), WORD(start), WORD(stop), seconds, spans
        )
        if tracing and spans:
            tracing.add_calls([call.phase for call in self._calls[start:stop]], began, list(spans))
        for name, spent in zip(PHASES, seconds, strict=True):
            phases[name] += spent
        return self._lend(ends)

    def _lend(self, state: dict[str, int]) -> dict[str, Tensor]:
        """Return the tensors at these addresses; two names may share one."""
        lent = {address: self._buffers.lend(address) for address in set(state.values())}
        return {name: lent[address] for name, address in state.items()}

    def _make(self, loaded: ctypes.CDLL) -> ctypes.c_void_p:
        entries = [
            CALL(
                ctypes.cast(call.function, ctypes.c_void_p).value,
                ctypes.addressof(call.arguments),
                PHASES.index(call.phase),
            )
            for call in self._calls
        ]
        table, rows = (CALL * len(entries))(*entries), self._rows
        n, order = len(rows.order), ctypes.c_void_p(rows.order.data_ptr())
        whole = loaded.teleport_tape(table, WORD(len(entries)), order, WORD(n), WORD(rows.threads))
        made = ctypes.c_void_p(whole)
        if self._moves:
            loaded.teleport_moves(made)
        weakref.finalize(self, loaded.teleport_forget, made)
        return made


def addresses(state: Mapping[str, Tensor]) -> dict[str, int]:
    """Return the address of each tensor."""
    return {name: tensor.data_ptr() for name, tensor in state.items()}
