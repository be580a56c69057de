"""The exchanges that a process has started and not finished, and the threads that advance them."""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, cast

from torch import Tensor

from teleport_bench.distributed.connections import Wait, Wire

MAX_ROUNDS = 4
"""The most rounds whose exchanges are unfinished at once, which bounds their memory."""

MAX_EXCHANGES = 64
"""The most exchanges that are unfinished at once, each of which may occupy a thread."""

MAX_DEPTH = 32
"""The longest chain of results that wait for each other, which bounds the recursion."""


class CountingWire:
    """A wire that counts the bytes which any thread sends over it."""

    def __init__(self, wire: Wire) -> None:
        self.rank = wire.rank
        self.size = wire.size
        self.sent = 0
        self.inner = wire
        self._lock = threading.Lock()

    def add(self, size: int) -> None:
        """Count bytes that were sent in another way."""
        with self._lock:
            self.sent += size

    def send(self, to: int, tag: int, message: Tensor) -> None:
        self.inner.send(to, tag, message)
        self.add(message.nbytes)

    def receive(self, source: int, tag: int, out: Tensor) -> Wait:
        return self.inner.receive(source, tag, out)

    def renew(self) -> None:
        self.inner.renew()


class TwoWayCountingWire(CountingWire):
    """A wire whose `sent` also has the bytes that other processes send to this one."""

    def receive(self, source: int, tag: int, out: Tensor) -> Wait:
        self.add(out.nbytes)
        return super().receive(source, tag, out)


class Later[T]:
    """A value that the first thread which calls for it computes. Nobody may change it."""

    def __init__(self, compute: Callable[[], T], depth: int = 0) -> None:
        self.depth = depth
        """The length of the longest chain of unfinished values that it is computed from."""
        self.is_done = False
        self._compute: Callable[[], T] | None = compute
        self._value: T | None = None
        self._error: BaseException | None = None
        self._lock = threading.Lock()

    def __call__(self) -> T:
        with self._lock:
            if self._compute is not None:
                compute, self._compute = self._compute, None  # which releases its inputs
                try:
                    self._value = compute()
                    self.is_done = True
                except BaseException as error:
                    self._error = error
        if self._error is not None:
            raise self._error
        return cast(T, self._value)


class InFlight:
    """The unfinished work of a process's rounds. Only the thread of the rounds may use it.

    Work that only receives or computes is left to the thread that first needs its result. Work that
    still has to send gets a thread, since other processes wait for it. Work only depends on what
    was started before it, here or in another process, so no threads wait for each other in a cycle.

    Args:
        wire: The connections, which are closed if an error would leave threads waiting on them.
        is_built_in: Whether the step is one of ours, whose use of views is known.
    """

    def __init__(self, wire: Wire, *, is_built_in: bool) -> None:
        self.is_built_in = is_built_in
        self.waiting: Callable[[], contextlib.AbstractContextManager[Any]] = contextlib.nullcontext
        """The context in which the thread of the rounds waits."""
        self._wire = wire
        self._round = 0
        self._exchanges: list[tuple[int, Later[Any]]] = []
        self._results: list[tuple[int, weakref.ref[Later[Any]]]] = []
        """What is computed from the exchanges, for as long as anything refers to it."""
        self._running: list[Later[Any]] = []
        self._threads: ThreadPoolExecutor | None = None
        self._errors: list[Exception] = []

    def exchange[T](
        self, finish: Callable[[], T], *, sends: bool = False, depth: int = 0
    ) -> Later[T]:
        """Note the rest of an exchange. If it `sends`, a thread begins with it at once."""
        self._exchanges = [entry for entry in self._exchanges if not entry[1].is_done]
        if len(self._exchanges) >= MAX_EXCHANGES:
            self.wait(self._exchanges[0][1])
        later = Later(finish, depth)
        self._exchanges.append((self._round, later))
        if sends:
            self._start(later)
        return later

    def result[T](self, compute: Callable[[], T], depth: int) -> Later[T]:
        """Note a computation that needs the result of an exchange."""
        later = Later(compute, depth)
        self._results.append((self._round, weakref.ref(later)))
        return later

    def wait[T](self, later: Later[T]) -> T:
        """Return a value, or raise the first error of any thread."""
        if later.is_done:
            return later()
        try:
            with self.waiting():
                return later()
        except Exception as error:
            self._fail(error)
        raise self._errors[0]

    def begin_round(self, t: int) -> None:
        """Finish the work of the rounds that are too long ago."""
        self._round = t
        self._finish_before(t + 1 - MAX_ROUNDS)

    def finish(self) -> None:
        """Wait until all work is done."""
        self._finish_before(self._round + 1)

    def hand_over(self) -> None:
        """Let threads finish all exchanges, which also keeps the process from exiting before."""
        for _, later in self._exchanges:
            if not later.is_done and later not in self._running:
                self._start(later)

    def close(self) -> None:
        """End the threads as soon as they have done their work."""
        if self._threads:
            self._threads.shutdown(wait=False)
            self._threads = None

    def _finish_before(self, t: int) -> None:
        for started, later in self._exchanges:
            if started < t:
                self.wait(later)
        for started, reference in self._results:
            if started < t and (result := reference()):
                self.wait(result)
        self._exchanges = [entry for entry in self._exchanges if not entry[1].is_done]
        self._results = [entry for entry in self._results if entry[0] >= t]
        self._running = [later for later in self._running if not later.is_done]

    def _start(self, later: Later[Any]) -> None:
        def run() -> None:
            try:
                later()
            except Exception as error:
                self._fail(error)

        # It only makes a thread if none is idle. One that is just ending its work is not yet idle.
        self._threads = self._threads or ThreadPoolExecutor(2 * MAX_EXCHANGES, "teleport-bench")
        self._running = [*(each for each in self._running if not each.is_done), later]
        self._threads.submit(run)

    def _fail(self, error: Exception) -> None:
        """Note an error, and wake all threads: they may wait for answers to unsent messages."""
        self._errors.append(error)
        if self._errors[0] is error and self._running and hasattr(self._wire, "abort"):
            self._wire.abort()
