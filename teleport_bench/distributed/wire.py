"""Connects the processes of a run (`World`), and sends messages between them (`Wire`).

Messages go through torch.distributed, or between threads for tests and simulated networks.
"""

from __future__ import annotations

import contextlib
import datetime
import ipaddress
import json
import os
import socket
import struct
import sys
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any, Protocol, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from teleport_bench.core.errors import UserError, counted

T = TypeVar("T")

Wait = Callable[[], None]
"""Waits until a message has arrived; raises PeerError if it cannot arrive."""

CONNECTING = 20.0
"""Seconds to wait until processes that have found each other are connected."""

LOOPBACK = "127.0.0.1"

c10d: Any = dist
"""`torch.distributed` without types, since its stubs lack the store classes."""

PATIENCE = 60.0
"""Seconds to wait for missing processes."""

SILENCE = 1800.0
"""Seconds to wait for a message from a live process. A process that exits is noticed at once."""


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
        """Post a receive without waiting.

        Args:
            source: The rank of the sender.
            tag: The tag of the message.
            out: The buffer for the message.

        Returns:
            A function that waits until the message is in `out`.
        """

    def renew(self) -> None:
        """Cancel all posted receives. All processes must call it at the same place."""


class TorchWire:
    """A `Wire` that uses torch.distributed.

    A message takes the link's latency once if its receive was posted in time, and otherwise three
    times.

    Args:
        group: A process group that can send CPU tensors (gloo); None for the default group.
    """

    def __init__(self, group: dist.ProcessGroup | None = None) -> None:
        self.group = group
        self.rank = dist.get_rank(group)
        self.size = dist.get_world_size(group)
        self._sent: deque[tuple[Any, int]] = deque()

    def send(self, to: int, tag: int, message: Tensor) -> None:
        while self._sent and self._sent[0][0].is_completed():
            self._sent.popleft()
        with _errors_of_peer(to):
            work = dist.isend(message, group=self.group, group_dst=to, tag=tag)
        self._sent.append((work, to))

    def receive(self, source: int, tag: int, out: Tensor) -> Wait:
        with _errors_of_peer(source):
            work: Any = dist.irecv(out, group=self.group, group_src=source, tag=tag)

        def wait() -> None:
            with _errors_of_peer(source):
                work.wait()

        return wait

    def renew(self) -> None:
        self.drain()
        self.group = dist.new_group(backend="gloo")

    def drain(self) -> None:
        """Wait until all sent messages have arrived."""
        while self._sent:
            work, to = self._sent.popleft()
            with _errors_of_peer(to):
                work.wait()


@contextlib.contextmanager
def _errors_of_peer(peer: int) -> Iterator[None]:
    """Turn an error of torch.distributed into one that names the process at the other end."""
    try:
        yield
    except RuntimeError as error:
        reason = str(error).rpartition("] ")[2].partition(". ")[0]
        raise PeerError(
            f"process {peer} has stopped, or did not answer in time ({reason:.200}): see its last "
            "output, and run the command again"
        ) from error


class Post:
    """Mailboxes through which threads exchange messages, each thread standing in for a process.

    Args:
        size: The number of threads.
        delay: Simulates a network. Takes the sender, the receiver, the number of bytes and the
            present time, and returns the time of arrival. None delivers at once.
        patience: Seconds to wait for a message before raising `PeerError`.
    """

    def __init__(
        self,
        size: int,
        delay: Callable[[int, int, int, float], float] | None = None,
        patience: float = 30.0,
    ) -> None:
        self.size = size
        self.delay = delay
        self.patience = patience
        self.boxes: dict[tuple[int, int, int], deque[tuple[float, Tensor]]] = {}
        """The waiting messages with their times of arrival, by (sender, receiver, tag)."""
        self.changed = threading.Condition()
        self.lost: int | None = None
        """The first rank that has failed, if any; the others then stop waiting."""

    def wire(self, rank: int) -> ThreadWire:
        """Return the connections of one thread."""
        return ThreadWire(self, rank)

    def together(self, function: Callable[[ThreadWire], T]) -> list[T]:
        """Call a function in one thread per rank, and wait for all of them.

        Args:
            function: Takes the thread's connections.

        Returns:
            The results by rank. If a thread raises, the first exception is raised here.
        """
        results: dict[int, T] = {}
        errors: list[BaseException] = []

        def call(rank: int) -> None:
            torch.set_num_threads(1)
            try:
                results[rank] = function(self.wire(rank))
            except BaseException as error:
                errors.append(error)
                self.fail(rank)

        threads = [threading.Thread(target=call, args=(rank,)) for rank in range(self.size)]
        interval = sys.getswitchinterval()
        sys.setswitchinterval(1e-4)  # a thread with a message should not wait for one that computes
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        sys.setswitchinterval(interval)
        if errors:
            raise errors[0]
        return [results[rank] for rank in range(self.size)]

    def fail(self, rank: int) -> None:
        """Note that a thread has failed, and wake up those that wait for messages."""
        with self.changed:
            if self.lost is None:
                self.lost = rank
            self.changed.notify_all()


class ThreadWire:
    """A `Wire` for one of the threads of a `Post`."""

    def __init__(self, post: Post, rank: int) -> None:
        self.post = post
        self.rank = rank
        self.size = post.size

    def send(self, to: int, tag: int, message: Tensor) -> None:
        post = self.post
        now = time.monotonic()
        with post.changed:
            due = post.delay(self.rank, to, message.nbytes, now) if post.delay else now
            post.boxes.setdefault((self.rank, to, tag), deque()).append((due, message))
            post.changed.notify_all()

    def receive(self, source: int, tag: int, out: Tensor) -> Wait:
        post = self.post
        key = (source, self.rank, tag)

        def wait() -> None:
            with post.changed:
                was_woken = post.changed.wait_for(
                    lambda: key in post.boxes or post.lost is not None, post.patience
                )
                if key not in post.boxes:
                    if was_woken:
                        raise PeerError(f"process {post.lost} is gone")
                    raise PeerError(f"process {source} has sent nothing for {post.patience:g} s")
                due, message = post.boxes[key].popleft()
                if not post.boxes[key]:
                    del post.boxes[key]
            remaining = due - time.monotonic()
            if remaining > 0:
                time.sleep(remaining)
            out.copy_(message)

        return wait

    def renew(self) -> None:
        """Do nothing, since threads post no receives."""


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
    message = torch.cat([tensor.contiguous().view(-1).view(torch.uint8) for tensor in tensors])
    if message.nbytes:
        wire.send(to, tag, message)
    return message.nbytes


Receive = Callable[[], list[Tensor]]
"""Waits for the tensors of a message, and returns them."""


def expect(wire: Wire, source: int, tag: int, *like: Tensor) -> Receive:
    """Post a receive for the tensors of one `send`.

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


@dataclass(frozen=True)
class World:
    """This process's place among those of a run, and the address at which they meet.

    The processes find each other through a `torch.distributed.TCPStore`, the rendezvous store.
    """

    rank: int
    """The index of this process."""
    size: int
    """The number of processes."""
    host: str = LOOPBACK
    """The address of the store."""
    port: int = 0
    """The port of the store; 0 lets process 0 choose a free one."""
    kept: bool = False
    """Whether torchrun hosts the store. Otherwise process 0 does."""

    @classmethod
    def of_environment(cls) -> World | None:
        """Return the world that torchrun describes in the environment; None without torchrun."""
        if "RANK" not in os.environ:
            return None
        names = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
        variables = {name: os.environ.get(name, "") for name in names}
        missing = [key for key, value in variables.items() if not value]
        if missing:
            raise UserError(
                f"RANK is set, but {', '.join(missing)} is not: start the processes with "
                "torchrun, which sets all of them, or unset RANK"
            )
        one_machine = os.environ.get("LOCAL_WORLD_SIZE") == variables["WORLD_SIZE"]
        return cls(
            int(variables["RANK"]),
            int(variables["WORLD_SIZE"]),
            LOOPBACK if one_machine else variables["MASTER_ADDR"],
            int(variables["MASTER_PORT"]),
            kept=os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True",
        )

    def open(self, patience: float = PATIENCE) -> tuple[World, Any]:
        """Start the rendezvous store in process 0, or connect to it from another process.

        Args:
            patience: Seconds to wait for the store.

        Returns:
            This world with the store's actual port, and the store.

        Raises:
            UserError: If the port is in use.
            PeerError: If the store does not answer.
        """
        options: dict[str, Any] = {"is_master": False}
        port = self.port
        if self.rank == 0 and not self.kept:
            listening = self._listen()
            port = listening.getsockname()[1]
            options = {"is_master": True, "master_listen_fd": listening.detach()}
        else:
            self._find(patience)
        if os.name == "nt":
            options["use_libuv"] = False  # torch for Windows is built without it
        seconds = datetime.timedelta(seconds=patience)
        store = c10d.TCPStore(self.host, port, timeout=seconds, wait_for_workers=False, **options)
        return replace(self, port=port), c10d.PrefixStore("nodes", store)

    def _listen(self) -> socket.socket:
        """Return a socket for the store. Other machines can only reach it if the run needs them."""
        listening = socket.socket()
        if os.name != "nt":  # where the option would allow a port that is in use
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listening.bind((LOOPBACK if self.host == LOOPBACK else "", self.port))
        except OSError as error:
            listening.close()
            raise UserError(
                f"process 0 cannot listen on port {self.port} ({error.strerror}): choose another "
                "port"
            ) from error
        listening.listen()
        return listening

    def _find(self, patience: float) -> None:
        """Wait until the store accepts connections; torch would print long warnings meanwhile."""
        deadline = time.monotonic() + patience
        while True:
            try:
                socket.create_connection((self.host, self.port), timeout=patience).close()
            except OSError as error:
                if time.monotonic() < deadline:
                    time.sleep(0.1)
                    continue
                raise PeerError(
                    f"process 0 did not answer at {self.host}:{self.port} within {patience:g} s "
                    f"({error.strerror or error}): start it; if it runs, start its torchrun with "
                    "the option --local-addr and an address that this machine can reach"
                ) from error
            return

    def join(self, store: Any, settings: str, patience: float = PATIENCE) -> tuple[TorchWire, Any]:
        """Wait for all processes, and connect each pair of them.

        Args:
            store: The store from `open`.
            settings: A digest of everything that the processes must agree on.
            patience: Seconds to wait for missing processes.

        Returns:
            The connections, and a part of the store that belongs to this start of the processes.

        Raises:
            PeerError: If a process is missing or cannot be reached.
            UserError: If a process has different settings.
        """
        shared, greetings = self._meet(store, settings, patience)
        for i, other in enumerate(greetings):
            if other["settings"] != settings:
                raise UserError(
                    f"processes {self.rank} and {i} have different suites, options, plugins or "
                    "versions of this package: start all with the same ones"
                )
        address = _address(self.rank, [other["ends"] for other in greetings])
        # by itself, gloo takes the address of this machine's name, which is a loopback on Debian
        if name := _interface(address):
            os.environ.setdefault("GLOO_SOCKET_IFNAME", name)
        try:
            dist.init_process_group(
                "gloo",
                store=c10d.PrefixStore("group", shared),
                rank=self.rank,
                world_size=self.size,
                timeout=datetime.timedelta(seconds=CONNECTING),
            )
        except RuntimeError as error:
            raise PeerError(
                f"process {self.rank} and others cannot reach each other (its address is "
                f"{address}, its network interface {os.environ.get('GLOO_SOCKET_IFNAME', '?')}): "
                "set GLOO_SOCKET_IFNAME on each machine to the interface that the others can "
                "reach, and allow their connections in firewalls"
            ) from error
        silence = datetime.timedelta(seconds=SILENCE)
        return TorchWire(dist.new_group(backend="gloo", timeout=silence)), shared

    def _meet(self, store: Any, settings: str, patience: float) -> tuple[Any, list[dict[str, Any]]]:
        """Wait for all processes; return a store for this start, and each process's greeting.

        torchrun may keep one store across restarts, and each machine counts restarts separately, so
        stale keys cannot be recognised by a counter. Instead every process announces a fresh random
        name, and process 0 answers it with the key prefix of the present start.
        """
        name = uuid.uuid4().hex
        deadline = time.monotonic() + patience
        store.set(f"came/{self.rank}", name)
        while self.rank and not store.check([f"start/{name}"]):
            if time.monotonic() > deadline:
                raise PeerError(f"process 0 did not start within {patience:g} s: start it")
            time.sleep(0.02)
        start = store.get(f"start/{name}").decode() if self.rank else name
        shared = c10d.PrefixStore(start, store)
        greeting = {"settings": settings, "ends": self._ends()}
        shared.set(f"process/{self.rank}", json.dumps(greeting))
        missing = list(range(self.size))
        while missing := [i for i in missing if not shared.check([f"process/{i}"])]:
            if time.monotonic() > deadline:
                listed = ", ".join(map(str, missing[:5])) + (" .." if len(missing) > 5 else "")
                raise PeerError(
                    f"{len(missing)} of {counted(self.size, 'process')} (number {listed}) did not "
                    f"start within {patience:g} s: start all of them, or change the number of "
                    "processes"
                )
            if self.rank == 0:
                for i in missing:
                    if store.check([f"came/{i}"]):
                        announced = store.get(f"came/{i}").decode()
                        store.set(f"start/{announced}", start)
            time.sleep(0.02)
        return shared, [json.loads(shared.get(f"process/{i}")) for i in range(self.size)]

    def _ends(self) -> tuple[str, str]:
        """Return the addresses of both ends of a connection from here to the store."""
        with socket.create_connection((self.host, self.port), timeout=CONNECTING) as connection:
            return connection.getsockname()[0], connection.getpeername()[0]


def _address(rank: int, ends: list[tuple[str, str]]) -> str:
    """Return the address at which others can reach a process, given everyone's `World._ends`."""
    remote = [pair for pair in ends if pair[0] != pair[1] and not _is_loopback(pair[0])]
    local_address = ends[rank][0]
    if ends[rank] in remote or not remote:
        return local_address
    return remote[0][1]  # this machine has the store: the others have seen its address


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback


def _interface(address: str) -> str | None:
    """Return the name of the network interface with an IPv4 address, or None."""
    with contextlib.suppress(ImportError, OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
        import fcntl  # POSIX only

        names = [name for _, name in socket.if_nameindex()]
        if _is_loopback(address):
            return next((name for name in names if name.startswith("lo")), None)
        for name in names:
            with contextlib.suppress(OSError):  # this interface has no address
                request = struct.pack("256s", name.encode())
                answer = fcntl.ioctl(probe, 0x8915, request)  # SIOCGIFADDR of Linux
                if socket.inet_ntoa(answer[20:24]) == address:
                    return name
    return None
