"""World, which connects the processes of a run, and Wire, their connections: by torch.distributed,
or between threads for tests and simulated networks."""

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
"""Its type stubs lack the stores."""

PATIENCE = 60.0
"""Seconds to wait for missing processes."""

SILENCE = 1800.0
"""Seconds that others wait for the message of a process. One that ends is noticed at once."""


class PeerError(UserError):
    """Another process is gone, or has not answered in time."""


class Wire(Protocol):
    """The connections of one process with all others, which are numbered 0 .. size - 1.

    Messages are uint8 tensors of a size that both ends know; messages with the same ends and tag
    arrive in order.
    """

    rank: int
    size: int

    def send(self, to: int, tag: int, message: Tensor) -> None:
        """Send without waiting. Do not change the message afterwards."""

    def receive(self, source: int, tag: int, out: Tensor) -> Wait:
        """Post a receive. Calling the result waits until the message is in `out`."""

    def renew(self) -> None:
        """Cancel all posted receives. All processes must call it at the same place."""


class TorchWire:
    """Messages by torch.distributed, over a process group that sends tensors of the CPU (gloo).

    A message takes the latency of a link once if its receive was posted before, otherwise three
    times.
    """

    def __init__(self, group: dist.ProcessGroup | None = None) -> None:
        self.group, self.rank, self.size = group, dist.get_rank(group), dist.get_world_size(group)
        self._sent: deque[tuple[Any, int]] = deque()

    def send(self, to: int, tag: int, message: Tensor) -> None:
        while self._sent and self._sent[0][0].is_completed():
            self._sent.popleft()
        with _naming(to):
            work = dist.isend(message, group=self.group, group_dst=to, tag=tag)
        self._sent.append((work, to))

    def receive(self, source: int, tag: int, out: Tensor) -> Wait:
        with _naming(source):
            work: Any = dist.irecv(out, group=self.group, group_src=source, tag=tag)

        def wait() -> None:
            with _naming(source):
                work.wait()

        return wait

    def renew(self) -> None:
        self.drain()
        self.group = dist.new_group(backend="gloo")

    def drain(self) -> None:
        """Wait until all sent messages have arrived."""
        while self._sent:
            work, to = self._sent.popleft()
            with _naming(to):
                work.wait()


@contextlib.contextmanager
def _naming(peer: int) -> Iterator[None]:
    """Turn an error of torch.distributed into one that names the process at the other end."""
    try:
        yield
    except RuntimeError as error:
        said = str(error).rpartition("] ")[2].partition(". ")[0]
        raise PeerError(
            f"process {peer} has stopped, or did not answer in time ({said:.200}): see its last "
            "output, and run the command again"
        ) from error


class Post:
    """Messages between threads of this process, one thread for each rank.

    delay: (source, to, bytes, now) -> when a message that is sent now arrives. patience: seconds to
    wait.
    """

    def __init__(
        self,
        size: int,
        delay: Callable[[int, int, int, float], float] | None = None,
        patience: float = 30.0,
    ) -> None:
        self.size, self.delay, self.patience = size, delay, patience
        self.boxes: dict[tuple[int, int, int], deque[tuple[float, Tensor]]] = {}
        self.changed = threading.Condition()
        self.lost: int | None = None
        """A rank that has ended by an error, so that nobody waits for it."""

    def wire(self, rank: int) -> ThreadWire:
        return ThreadWire(self, rank)

    def together(self, function: Callable[[ThreadWire], T]) -> list[T]:
        """Call a function in a thread for each rank; return all results, or raise an error."""
        results, errors = dict[int, T](), list[BaseException]()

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
        with self.changed:
            self.lost = rank if self.lost is None else self.lost
            self.changed.notify_all()


class ThreadWire:
    """The connections of one thread."""

    def __init__(self, post: Post, rank: int) -> None:
        self.post, self.rank, self.size = post, rank, post.size

    def send(self, to: int, tag: int, message: Tensor) -> None:
        post, now = self.post, time.monotonic()
        with post.changed:
            due = post.delay(self.rank, to, message.nbytes, now) if post.delay else now
            post.boxes.setdefault((self.rank, to, tag), deque()).append((due, message))
            post.changed.notify_all()

    def receive(self, source: int, tag: int, out: Tensor) -> Wait:
        post, key = self.post, (source, self.rank, tag)

        def wait() -> None:
            with post.changed:
                ended = post.changed.wait_for(
                    lambda: key in post.boxes or post.lost is not None, post.patience
                )
                if key not in post.boxes:
                    why = "is gone" if ended else f"has sent nothing for {post.patience:g} s"
                    raise PeerError(f"process {source if not ended else post.lost} {why}")
                due, message = post.boxes[key].popleft()
                if not post.boxes[key]:
                    del post.boxes[key]
            if (left := due - time.monotonic()) > 0:
                time.sleep(left)
            out.copy_(message)

        return wait

    def renew(self) -> None:
        """Do nothing, since threads post no receives."""


def send(wire: Wire, to: int, tag: int, *tensors: Tensor) -> int:
    """Send copies of tensors as one message, unless all are empty, and return its bytes."""
    message = torch.cat([tensor.contiguous().view(-1).view(torch.uint8) for tensor in tensors])
    if message.nbytes:
        wire.send(to, tag, message)
    return message.nbytes


Receive = Callable[[], list[Tensor]]
"""Waits for the tensors of a message, and returns them."""


def expect(wire: Wire, source: int, tag: int, *like: Tensor) -> Receive:
    """Post a receive for the tensors of a `send`. like: tensors of the same shapes and dtypes."""
    message = torch.empty(sum(tensor.nbytes for tensor in like), dtype=torch.uint8)
    wait = wire.receive(source, tag, message) if message.nbytes else None

    def receive() -> list[Tensor]:
        if wait:
            wait()
        found = []
        for x, part in zip(like, torch.split(message, [x.nbytes for x in like]), strict=True):
            # a copy begins where a tensor of any dtype may
            aligned = part.clone() if part.storage_offset() % x.itemsize else part
            found.append(aligned.view(x.dtype).view(x.shape))
        return found

    return receive


@dataclass(frozen=True)
class World:
    """One of the processes of a run.

    host, port: the address of the store through which the processes find each other. It is in
    process 0, or in torchrun if `kept`.
    """

    rank: int
    size: int
    host: str = LOOPBACK
    port: int = 0
    kept: bool = False

    @classmethod
    def of_environment(cls) -> World | None:
        """Return the world that torchrun describes in the environment; None without torchrun."""
        if "RANK" not in os.environ:
            return None
        names = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
        found = {name: os.environ.get(name, "") for name in names}
        if lacking := [key for key, value in found.items() if not value]:
            raise UserError(
                f"RANK is set, but {', '.join(lacking)} is not: start the processes with "
                "torchrun, which sets all of them, or unset RANK"
            )
        one_machine = os.environ.get("LOCAL_WORLD_SIZE") == found["WORLD_SIZE"]
        return cls(
            int(found["RANK"]),
            int(found["WORLD_SIZE"]),
            LOOPBACK if one_machine else found["MASTER_ADDR"],
            int(found["MASTER_PORT"]),
            kept=os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True",
        )

    def open(self, patience: float = PATIENCE) -> tuple[World, Any]:
        """Start the store, or connect to it. Returns this process with the port of the store."""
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
        """Wait for process 0 without torch's long warnings."""
        until = time.monotonic() + patience
        while True:
            try:
                socket.create_connection((self.host, self.port), timeout=patience).close()
            except OSError as error:
                if time.monotonic() < until:
                    time.sleep(0.1)
                    continue
                raise PeerError(
                    f"process 0 did not answer at {self.host}:{self.port} within {patience:g} s "
                    f"({error.strerror or error}): start it; if it runs, start its torchrun with "
                    "the option --local-addr and an address that this machine can reach"
                ) from error
            return

    def join(self, store: Any, settings: str, patience: float = PATIENCE) -> tuple[TorchWire, Any]:
        """Wait for all processes, and connect each pair.

        Returns the connections, and a store of these processes. settings: a digest of all common
        settings. Raises PeerError if a process is missing or cannot be reached, and UserError if it
        has other settings.
        """
        shared, found = self._meet(store, settings, patience)
        for i, other in enumerate(found):
            if other["settings"] != settings:
                raise UserError(
                    f"processes {self.rank} and {i} have different suites, options, plugins or "
                    "versions of this package: start all with the same ones"
                )
        address = _address(self.rank, [other["ends"] for other in found])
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
        """Wait until all processes are there. Returns a common store, and the data that each
        process sent.

        torchrun may keep one store over several restarts, and each machine counts restarts
        separately. So each process sends a new name, and process 0 answers with a name for the
        present start.
        """
        name, until = uuid.uuid4().hex, time.monotonic() + patience
        store.set(f"came/{self.rank}", name)
        while self.rank and not store.check([f"start/{name}"]):
            if time.monotonic() > until:
                raise PeerError(f"process 0 did not start within {patience:g} s: start it")
            time.sleep(0.02)
        start = store.get(f"start/{name}").decode() if self.rank else name
        shared = c10d.PrefixStore(start, store)
        said = {"settings": settings, "ends": self._ends()}
        shared.set(f"process/{self.rank}", json.dumps(said))
        missing = list(range(self.size))
        while missing := [i for i in missing if not shared.check([f"process/{i}"])]:
            if time.monotonic() > until:
                which = ", ".join(map(str, missing[:5])) + (" .." if len(missing) > 5 else "")
                raise PeerError(
                    f"{len(missing)} of {counted(self.size, 'process')} (number {which}) did not "
                    f"start within {patience:g} s: start all of them, or change the number of "
                    "processes"
                )
            for i in missing if self.rank == 0 else ():
                if store.check([f"came/{i}"]):
                    store.set(f"start/{store.get(f'came/{i}').decode()}", start)
            time.sleep(0.02)
        return shared, [json.loads(shared.get(f"process/{i}")) for i in range(self.size)]

    def _ends(self) -> tuple[str, str]:
        """Return the addresses of both ends of a connection from here to the store."""
        with socket.create_connection((self.host, self.port), timeout=CONNECTING) as connection:
            return connection.getsockname()[0], connection.getpeername()[0]


def _address(rank: int, ends: list[tuple[str, str]]) -> str:
    """Return the address at which others reach this process. ends: the results of `World._ends` of
    all processes."""
    far = [pair for pair in ends if pair[0] != pair[1] and not _is_loopback(pair[0])]
    own = ends[rank][0]
    if ends[rank] in far or not far:
        return own
    return far[0][1]  # this machine has the store: the others have seen its address


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback


def _interface(address: str) -> str | None:
    """Return the name of the network interface with an IPv4 address, or None."""
    with contextlib.suppress(ImportError, OSError), socket.socket(type=socket.SOCK_DGRAM) as asked:
        import fcntl  # POSIX only

        names = [name for _, name in socket.if_nameindex()]
        if _is_loopback(address):
            return next((name for name in names if name.startswith("lo")), None)
        for name in names:
            with contextlib.suppress(OSError):  # this interface has no address
                request = struct.pack("256s", name.encode())
                found = fcntl.ioctl(asked, 0x8915, request)  # SIOCGIFADDR of Linux
                if socket.inet_ntoa(found[20:24]) == address:
                    return name
    return None
