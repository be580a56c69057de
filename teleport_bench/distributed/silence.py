"""Finds the process that keeps the others waiting, and says so long before they give up.

A process that has waited for a while asks all others whom they wait for. Following the answers
leads to one that does not answer, or that waits for nobody. The questions have connections of
their own, so that they do not queue behind a large message.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import socket
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

NOTICE = 20.0
"""Seconds of waiting after which a line names the silent process; at most half of the limit."""

UNUSUAL = 3.0
"""A process that is alive is only named if a wait is this many times as long as all earlier ones.
So a slow gradient is reported once, and not in every round.
"""

NAME_BYTES = 96
"""The size of the message with a process's id and machine."""

NAME, QUESTION, ANSWER = range(3)
"""The tags of the messages."""


class Status(NamedTuple):
    """What a process answers."""

    waits: Mapping[int, float]
    """For how many seconds it has waited for each process; empty if it waits for none."""
    longest: float = 0.0
    """The seconds of the longest wait that has ended, in any process that it has heard of."""
    is_reported: bool = False
    """Whether some process has printed the line about its present wait."""


class Cause(NamedTuple):
    """The process at which a chain of waiting processes ends."""

    rank: int
    """Its rank."""
    state: Literal["stopped", "busy", "waiting"]
    """Whether it does not answer, waits for nobody, or is part of a cycle of waits."""


EXPLANATIONS = {
    "stopped": "it does not answer, so it is stopped or cannot be reached",
    "busy": "it is alive, but slow or stuck in its own work",
    "waiting": "it waits for the others in turn, so a message is slow or their calls differ",
}


def find_cause(rank: int, statuses: Mapping[int, Status]) -> Cause:
    """Follow the waits of a process, given the status of each process that answers."""
    reached = [rank]
    for process in reached:  # it grows
        waits = statuses[process].waits if process in statuses else {}
        longest_first = sorted(waits, key=waits.__getitem__, reverse=True)
        reached += [other for other in longest_first if other not in reached]
    for process in reached:
        if process not in statuses:
            return Cause(process, "stopped")
    for process in reached:
        if not statuses[process].waits:
            return Cause(process, "busy")
    return Cause(reached[1], "waiting")


class _Inbox:
    """A pending receive of some numbers. gloo cannot test for its end, so the last one tells."""

    def __init__(self, group: Any, source: int, tag: int, length: int) -> None:
        self._numbers = np.zeros(length + 1)
        self._work = group.recv([torch.from_numpy(self._numbers)], source, tag)

    def take(self) -> NDArray[np.float64] | None:
        """Return the numbers if they have arrived, which uses the receive up."""
        if not self._numbers[-1]:
            return None
        self._work.wait()
        return self._numbers[:-1]


class _Peer:
    """Questions and answers between this process and another. At most one of each is under way."""

    def __init__(self, group: Any, rank: int) -> None:
        self._group = group
        self._rank = rank
        self._question = _Inbox(group, rank, QUESTION, 1)
        self._answer: _Inbox | None = None
        self._sends: dict[int, Any] = {}  # gloo needs them until they have arrived
        self.asked = 0.0
        """When the last question was sent."""
        self.status = Status({})
        """The last answer."""

    @property
    def owes_answer(self) -> bool:
        return self._answer is not None

    def ask(self, now: float, longest: float) -> None:
        self._answer = _Inbox(self._group, self._rank, ANSWER, self._group.size() + 2)
        self._send(QUESTION, [longest])
        self.asked = now

    def listen(self, own: Status) -> float:
        """Read an answer and answer a question, if there are any; return the peer's `longest`."""
        if self._answer and (numbers := self._answer.take()) is not None:
            self._answer = None
            *seconds, longest, is_reported = numbers.tolist()
            waits = {rank: waited for rank, waited in enumerate(seconds) if waited}
            self.status = Status(waits, longest, bool(is_reported))
        question = self._question.take()
        if question is None:
            return self.status.longest
        self._question = _Inbox(self._group, self._rank, QUESTION, 1)
        seconds = [own.waits.get(rank, 0.0) for rank in range(self._group.size())]
        self._send(ANSWER, [*seconds, own.longest, own.is_reported])
        return float(question[0])

    def _send(self, tag: int, numbers: list[float]) -> None:
        message = torch.tensor([*numbers, 1.0], dtype=torch.float64)
        self._sends[tag] = self._group.send([message], self._rank, tag)


class Watch:
    """Watches the waits of this process from a thread. It sends nothing while they are short.

    Args:
        group: A process group of gloo for the watches alone. All processes make one together.
        limit: The seconds after which a wait fails.
    """

    def __init__(self, group: Any, limit: float) -> None:
        self.group = group
        self._rank: int = group.rank()
        self._limit = limit
        self._notice = min(NOTICE, limit / 2)
        self._names = _exchange_names(group)
        self._peers = {rank: _Peer(group, rank) for rank in self._names}
        self._waits: dict[object, tuple[int, float]] = {}
        """The peer and the beginning of each wait that is in progress, in any thread."""
        self._longest = 0.0
        self._awake_since = time.monotonic()
        self._reported_at = -np.inf
        self.failure: str | None = None
        """The error for a wait that fails now, if some process has reached the limit."""
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="silence", daemon=True)
        self._thread.start()
        atexit.register(self.close)  # Python aborts if it ends while a thread is inside gloo

    @contextlib.contextmanager
    def waiting_for(self, peer: int) -> Iterator[None]:
        """Note that the calling thread waits for another process in this block."""
        key = object()
        began = time.monotonic()
        self._waits[key] = peer, began
        try:
            yield
        finally:
            del self._waits[key]
            self._longest = max(self._longest, time.monotonic() - began)

    def close(self) -> None:
        """End the thread."""
        atexit.unregister(self.close)
        self._closed.set()
        self._thread.join(1.0)

    def _run(self) -> None:
        last = time.monotonic()
        while not self._closed.wait(min(0.25, self._notice / 20)):
            now = time.monotonic()
            if now - last > self._notice / 2:  # this process was stopped, so it blames nobody
                self._awake_since = now
            last = now
            self._look(now)

    def _look(self, now: float) -> None:
        """Answer the others, and look for the cause if a wait of this process is long."""
        own = self._status(now)
        waited = max(own.waits.values(), default=0.0)
        is_long = waited >= self._notice / 2
        for peer in self._peers.values():
            with contextlib.suppress(RuntimeError):  # it is gone, which its neighbours notice
                heard = peer.listen(own)
                self._longest = max(self._longest, heard)
                if is_long and not peer.owes_answer and now - peer.asked >= self._notice / 10:
                    peer.ask(now, self._longest)
        if waited >= self._notice:
            self._explain(now, own, waited)
        elif own.waits:  # after a failure there are none, and other threads still need its text
            self.failure = None

    def _status(self, now: float) -> Status:
        waits: dict[int, float] = {}
        for peer, began in self._waits.copy().values():
            waited = now - max(began, self._awake_since)
            if waited > waits.get(peer, 0.0):
                waits[peer] = waited
        is_reported = now - self._reported_at <= max(waits.values(), default=0.0)
        return Status(waits, self._longest, is_reported)

    def _explain(self, now: float, own: Status, waited: float) -> None:
        """Prepare the error, and print the line unless that is another process's turn."""
        statuses = {self._rank: own}
        for rank, peer in self._peers.items():
            if not peer.owes_answer or now - peer.asked < self._notice / 3:
                statuses[rank] = peer.status
        cause = find_cause(self._rank, statuses)
        who = f"process {cause.rank} ({self._names[cause.rank]})"
        why = EXPLANATIONS[cause.state]
        seconds = {rank: max(each.waits.values(), default=0.0) for rank, each in statuses.items()}
        if self.failure is None and max(seconds.values()) >= self._limit - self._notice / 3:
            self.failure = (
                f"{who} has been silent for {self._limit:g} s: {why}; see its last output, and "
                "run the command again, or allow more `silence`"
            )
        if any(status.is_reported for status in statuses.values()):
            self._reported_at = now
            return
        is_usual = cause.state != "stopped" and waited < UNUSUAL * self._longest
        first = min(rank for rank in seconds if seconds[rank] >= self._notice / 2)
        if first == self._rank and not is_usual:
            self._reported_at = now
            print(
                f"teleport-bench: {who} has been silent for {waited:.0f} s: {why}. The run ends "
                f"if that lasts for {self._limit:g} s (`silence`), or if you kill that process",
                file=sys.stderr,
                flush=True,
            )


def _exchange_names(group: Any) -> dict[int, str]:
    """Return how a user finds each other process, by its rank."""
    text = f"pid {os.getpid()} on {socket.gethostname()}".encode()
    own = torch.tensor(list(text[:NAME_BYTES].ljust(NAME_BYTES)), dtype=torch.uint8)
    names = {rank: torch.empty_like(own) for rank in range(group.size()) if rank != group.rank()}
    works = [group.recv([name], rank, NAME) for rank, name in names.items()]
    works += [group.send([own], rank, NAME) for rank in names]
    for work in works:
        work.wait()
    return {
        rank: name.numpy().tobytes().decode(errors="ignore").strip() for rank, name in names.items()
    }
