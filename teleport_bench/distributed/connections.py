"""The connections between the processes of a run, and messages of tensors over them."""

from __future__ import annotations

import contextlib
import datetime
import numbers
import threading
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from teleport_bench.core.errors import UserError
from teleport_bench.distributed.silence import Watch

Wait = Callable[[], None]
"""A function that blocks until a message has arrived, and raises PeerError if it cannot arrive."""

SILENCE = 1800.0
"""Seconds to wait for a message from a live process. A process that exits is noticed at once."""

FOREVER = 1e8
"""The seconds, three years, that stand for any longer limit, which clocks might not hold."""

KEPT_ROUNDS = 2
"""The number of rounds whose sent messages a process keeps without waiting for their delivery.

gloo only releases a message once its sender has waited for it. Earlier messages have nearly always
arrived, so that the wait takes no time.
"""


class PeerError(UserError):
    """Another process is gone, or has not answered in time."""


class Wire(Protocol):
    """The connections of one process to all others, which have the ranks 0 to `size - 1`.

    A message is a uint8 tensor whose size both ends know. Messages with the same sender, receiver
    and tag arrive in order.

    Attributes:
        rank: The index of this process.
        size: The number of processes.
    """

    rank: int
    size: int

    def send(self, to: int, tag: int, message: Tensor) -> None:
        """Send a message without waiting.

        Args:
            to: The rank of the receiver.
            tag: A number that pairs the message with its receive.
            message: The bytes, which must not be changed afterwards.
        """

    def receive(self, source: int, tag: int, out: Tensor) -> Wait:
        """Start to receive a message, without waiting for it.

        Args:
            source: The rank of the sender.
            tag: The tag of the message.
            out: The buffer for the message.

        Returns:
            A function that waits until the message is in `out`.
        """

    def renew(self) -> None:
        """Cancel all receives that are still pending. All processes must call it together."""


class TorchWire:
    """The connections of one process to all others, over torch.distributed.

    If the receiver is already waiting when a message is sent, it arrives after one latency of the
    link. Otherwise it takes three. Several threads may send, receive and wait at the same time.

    Args:
        group: A process group that can send CPU tensors (gloo); None for the default group.
    """

    def __init__(self, group: dist.ProcessGroup | None = None) -> None:
        self.group = group
        self.rank = dist.get_rank(group)
        self.size = dist.get_world_size(group)
        self._owns_group = False
        self._connecting = SILENCE
        self._timeout = datetime.timedelta(0)  # to torch, this means the limit of the group
        self._watch: Watch | None = None
        self._sent: deque[list[_Send]] = deque([[]])
        """The sends of each round that had any; the last is this round."""
        self._changing = threading.Lock()
        """Guards `_sent`. Nobody waits for a message while holding it."""
        self._releasing = threading.Lock()
        """Held while waiting for sends, so that `drain` also covers those of another thread."""
        self._blocks = threading.local()
        """Its `sends` are those of the calling thread's `delivering` block, if it is in one."""

    @classmethod
    def connect(cls, seconds: float = SILENCE, silence: float | None = None) -> TorchWire:
        """Make new connections among all processes of the default group, which all must call it.

        Args:
            seconds: How long to wait for the other processes.
            silence: How long to wait for each message; by default `seconds`. Long before that, one
                process prints a line that names the silent one.

        Returns:
            Connections that share no messages with the default group, or with other wires.

        Raises:
            UserError: If a limit is not a positive number.
        """
        silence = checked_seconds("silence", seconds if silence is None else silence)
        seconds = checked_seconds("seconds", seconds)
        wire = cls(_new_group(seconds))
        wire._owns_group = True
        wire._connecting = max(seconds, silence)
        wire._timeout = datetime.timedelta(seconds=max(silence, 0.001))
        wire._watch = Watch(_new_group(seconds), silence)
        return wire

    def send(self, to: int, tag: int, message: Tensor) -> None:
        with self._errors_of(to):
            work = dist.isend(message, group=self.group, group_dst=to, tag=tag)
        with self._changing:
            block = getattr(self._blocks, "sends", None)
            (self._sent[-1] if block is None else block).append((work, to))

    def receive(self, source: int, tag: int, out: Tensor) -> Wait:
        with self._errors_of(source):
            pending = [dist.irecv(out, group=self.group, group_src=source, tag=tag)]
        turn = threading.Lock()

        def wait() -> None:
            with turn:  # to gloo, a second wait would be one for a second message
                if pending:
                    self._wait(pending[0], source)
                    pending.clear()

        return wait

    def renew(self) -> None:
        self.drain()
        group = _new_group(self._connecting)  # once it exists, no process uses the earlier one
        if self._owns_group:
            _destroy(self.group)
        self.group = group
        self._owns_group = True

    def abort(self) -> None:
        """Break the connections, so that the waits of all threads raise PeerError."""
        # torch cannot cancel a wait, but gloo closes all connections when one times out
        for peer in set(range(self.size)) - {self.rank}:
            with contextlib.suppress(RuntimeError, ValueError):
                unsent: Any = dist.irecv(
                    torch.empty(1), group=self.group, group_src=peer, tag=2**31 - 1
                )
                unsent.wait(datetime.timedelta(milliseconds=1))

    def end_round(self) -> None:
        """Release the messages of earlier rounds, so that memory does not grow with the rounds."""
        if self._sent[-1]:
            self._release(KEPT_ROUNDS)

    def drain(self) -> None:
        """Wait until all sent messages have arrived."""
        self._release(0)

    @contextlib.contextmanager
    def delivering(self) -> Iterator[None]:
        """Wait at the end of a block until the messages that its thread has sent have arrived."""
        outer = getattr(self._blocks, "sends", None)
        sends: deque[_Send] = deque()
        self._blocks.sends = sends
        try:
            yield
            while sends:
                self._wait(*sends.popleft())
        finally:
            self._blocks.sends = outer
            with self._changing:
                self._sent[-1].extend(sends)

    def disconnect(self) -> None:
        """Close the connections, unless they are the user's. No process may need them any more."""
        if self._watch:
            self._watch.close()
            _destroy(self._watch.group)
            self._watch = None
        if self._owns_group:
            self._owns_group = False
            _destroy(self.group)

    def _release(self, kept_rounds: int) -> None:
        """Wait for the sends of all but some last rounds, and begin a new round."""
        with self._releasing:
            due: list[_Send] = []
            with self._changing:
                self._sent.append([])
                while len(self._sent) > kept_rounds + 1:
                    due += self._sent.popleft()
            for work, to in due:
                self._wait(work, to)

    def _wait(self, work: Any, peer: int) -> None:
        """Wait for a send or a receive."""
        watched = self._watch.waiting_for(peer) if self._watch else contextlib.nullcontext()
        with self._errors_of(peer), watched:
            work.wait(self._timeout)

    @contextlib.contextmanager
    def _errors_of(self, peer: int) -> Iterator[None]:
        """Turn an error of torch.distributed into one that names the process that caused it."""
        try:
            yield
        except RuntimeError as error:
            if self._watch and self._watch.failure:
                raise PeerError(self._watch.failure) from None
            reason = str(error).rpartition("] ")[2].partition(". ")[0]
            raise PeerError(
                f"process {peer} has stopped, or did not answer in time ({reason:.200}): see its "
                "last output, and run the command again"
            ) from error


_Send = tuple[Any, int]
"""The handle of a message that may be on its way, and its receiver."""


def checked_seconds(name: str, seconds: float) -> float:
    """Return a limit on waiting, at most `FOREVER`. Raises UserError unless it is positive."""
    if not isinstance(seconds, numbers.Real) or not seconds > 0:
        raise UserError(f"{name} must be a positive number of seconds, such as 60, got {seconds!r}")
    return min(float(seconds), FOREVER)


def _new_group(seconds: float) -> Any:
    return dist.new_group(backend="gloo", timeout=datetime.timedelta(seconds=seconds))


def _destroy(group: Any) -> None:
    with contextlib.suppress(ValueError):  # the script has destroyed all groups itself
        dist.destroy_process_group(group)


def message_of(*tensors: Tensor) -> Tensor:
    """Copy some tensors into one message, which `Wire.send` may send to several processes."""
    return torch.cat([tensor.contiguous().view(-1).view(torch.uint8) for tensor in tensors])


def send(wire: Wire, to: int, tag: int, *tensors: Tensor) -> int:
    """Send copies of some tensors as one message, without waiting. An empty message is skipped.

    Args:
        wire: The connections of this process.
        to: The rank of the receiver.
        tag: A number that pairs the message with its `expect`.
        *tensors: Tensors of any shapes and dtypes.

    Returns:
        The size of the message in bytes.
    """
    message = message_of(*tensors)
    if message.nbytes:
        wire.send(to, tag, message)
    return message.nbytes


Receive = Callable[[], list[Tensor]]
"""A function that waits for a message and returns its tensors."""


def expect(wire: Wire, source: int, tag: int, *like: Tensor) -> Receive:
    """Start to receive the tensors that another process passes to one `send`.

    Args:
        wire: The connections of this process.
        source: The rank of the sender.
        tag: The tag of the message.
        *like: Tensors with the shapes and dtypes of those that are sent.

    Returns:
        A function that waits for the message and returns its tensors.
    """
    message = torch.empty(sum(tensor.nbytes for tensor in like), dtype=torch.uint8)
    wait = wire.receive(source, tag, message) if message.nbytes else None

    def receive() -> list[Tensor]:
        if wait:
            wait()
        tensors = []
        for x, part in zip(like, torch.split(message, [x.nbytes for x in like]), strict=True):
            # `view` needs memory that is aligned for the dtype, which a fresh copy is
            aligned = part.clone() if part.storage_offset() % x.itemsize else part
            tensors.append(aligned.view(x.dtype).view(x.shape))
        return tensors

    return receive
