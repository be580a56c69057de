"""Lets the processes of a run agree on the rounds after which they save it, without a barrier.

At a poll, about once a second, each process tells process 0 whether it has been asked to end, and
process 0 tells all what to do at the next poll. So every message has until the next poll to
arrive, and a process only waits if it is that far ahead.
"""

from __future__ import annotations

import enum
import time
from collections import deque

import torch

from teleport_bench.core import sigterm
from teleport_bench.distributed.connections import Wire, expect, send
from teleport_bench.engine import pacing
from teleport_bench.record import checkpoint

POLL = 2
"""The tag of the messages."""


class Order(enum.IntEnum):
    """What all processes do at a poll."""

    CONTINUE = 0
    SAVE = 1
    SAVE_AND_END = 2


class _Channel:
    """Pairs of integers between this process and another, each read one poll after it was sent."""

    def __init__(self, wire: Wire, peer: int) -> None:
        self._wire = wire
        self._peer = peer
        self._receives = deque([expect(wire, peer, POLL, torch.tensor([0, 0]))])

    def send(self, first: int, second: int = 0) -> None:
        # With gloo, a sender would wait for a receive that is not posted yet.
        self._receives.append(expect(self._wire, self._peer, POLL, torch.tensor([0, 0])))
        send(self._wire, self._peer, POLL, torch.tensor([first, second]))

    def read(self) -> list[int]:
        numbers: list[int] = self._receives.popleft()()[0].tolist()
        return numbers

    def close(self) -> None:
        """Use up the posted receives of both ends, which would take the next run's messages."""
        send(self._wire, self._peer, POLL, torch.tensor([0, 0]))
        while self._receives:
            self.read()


class Polls:
    """The polls of a process other than 0. The constructor makes the first one.

    Args:
        wire: The connections of this process.
        begin: The number of rounds that were already made.

    Attributes:
        next_round: The number of rounds after which `poll` must be called next.
    """

    def __init__(self, wire: Wire, begin: int) -> None:
        self.next_round = begin + 1
        self._channel = _Channel(wire, 0)
        self._channel.send(False)

    def poll(self) -> Order:
        """Return what all processes do now."""
        order, self.next_round = self._channel.read()
        self._channel.send(sigterm.is_pending())
        return Order(order)

    def close(self) -> None:
        """End the polls. All processes must call it."""
        self._channel.close()


class LeadingPolls:
    """The polls of process 0, with the members of `Polls`. Its clock decides for all.

    Attributes:
        signalled: The first process that is known to have got SIGTERM, if any.
    """

    def __init__(self, wire: Wire, begin: int, saved_in: checkpoint.Checkpoint) -> None:
        self.next_round = begin + 1
        self.signalled: int | None = None
        self._checkpoint = saved_in
        self._channels = {peer: _Channel(wire, peer) for peer in range(1, wire.size)}
        # Two intervals are timed, since a process without a model can be an interval ahead.
        self._passed = deque([(begin, time.monotonic())], maxlen=3)
        """The round and the time of the latest polls."""
        self._announce(Order.SAVE if saved_in.due else Order.CONTINUE, begin + 2)

    def poll(self) -> Order:
        """Return what all processes do now, and announce what they do at the next poll."""
        t = self.next_round
        order, self.next_round = self._announced
        signals = {0: sigterm.is_pending()}
        signals |= {peer: bool(channel.read()[0]) for peer, channel in self._channels.items()}
        if self.signalled is None:
            self.signalled = next((rank for rank in signals if signals[rank]), None)

        now = time.monotonic()
        self._passed.append((t, now))
        seconds_per_round = (now - self._passed[0][1]) / (t - self._passed[0][0])
        interval = self.next_round - t
        seconds = interval * seconds_per_round
        if self.signalled is not None:
            following = Order.SAVE_AND_END
        elif order is Order.SAVE:  # which starts the checkpoint's interval anew
            following = Order.SAVE if seconds >= checkpoint.EVERY else Order.CONTINUE
        else:
            following = Order.SAVE if self._checkpoint.is_due_in(seconds) else Order.CONTINUE
        fitting = pacing.rounds_in(min(pacing.STRETCH_SECONDS, checkpoint.EVERY), seconds_per_round)
        self._announce(following, self.next_round + min(fitting, 2 * interval))
        return order

    def close(self) -> None:
        """End the polls. All processes must call it."""
        for channel in self._channels.values():
            channel.close()

    def _announce(self, order: Order, round_after: int) -> None:
        """Tell all processes what they do at the next poll, and when the one after it is."""
        self._announced = order, round_after
        for channel in self._channels.values():
            channel.send(order, round_after)
