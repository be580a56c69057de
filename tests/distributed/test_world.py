"""Processes that do not find each other end with an error within the given time."""

from __future__ import annotations

import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from teleport_bench.core.errors import UserError
from teleport_bench.distributed.connections import PeerError
from teleport_bench.distributed.meeting import meet
from teleport_bench.distributed.rendezvous import Rendezvous, _address


def test_the_error_names_a_missing_process() -> None:
    world, store = Rendezvous(0, 3).open(0.3)
    began = time.monotonic()
    with pytest.raises(PeerError, match=r"2 of 3 processes \(number 1, 2\) did not start"):
        world.join(store, "same", 0.3)
    assert time.monotonic() - began >= 0.3


def test_the_wait_for_a_missing_process_0_is_limited(silent_port: int) -> None:
    began = time.monotonic()
    with pytest.raises(PeerError, match="process 0 did not answer at"):
        Rendezvous(1, 2, port=silent_port).open(0.3)
    assert time.monotonic() - began >= 0.3


def test_the_error_names_a_port_in_use() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        with pytest.raises(UserError, match=f"port {port} .*in use.*: choose another port"):
            Rendezvous(0, 2, port=port).open(0.3)


def test_processes_with_different_suites_are_refused_at_both_ends() -> None:
    first, store = Rendezvous(0, 2).open(5)
    errors = []

    def other() -> None:
        second, found = Rendezvous(1, 2, port=first.port).open(5)
        with pytest.raises(UserError) as caught:
            second.join(found, "one suite", 5)
        errors.append(str(caught.value))

    thread = threading.Thread(target=other)
    thread.start()
    with pytest.raises(UserError, match="processes 0 and 1 have different suites"):
        first.join(store, "another", 5)
    thread.join()
    assert len(errors) == 1
    assert errors[0].startswith("processes 1 and 0 have different suites")


def test_the_variables_of_torchrun_are_read_or_reported_as_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("RANK", raising=False)
    assert Rendezvous.of_environment() is None
    monkeypatch.setenv("RANK", "2")
    monkeypatch.setenv("WORLD_SIZE", "4")
    with pytest.raises(
        UserError, match="MASTER_ADDR, MASTER_PORT is not: start the processes with tor"
    ):
        Rendezvous.of_environment()
    monkeypatch.setenv("MASTER_ADDR", "node1")
    monkeypatch.setenv("MASTER_PORT", "29500")
    assert Rendezvous.of_environment() == Rendezvous(2, 4, "node1", 29500)


def test_restarted_processes_only_connect_with_each_other() -> None:
    """torchrun keeps the store, and each of its machines counts restarts separately."""
    first, store = Rendezvous(0, 2).open(20)
    others = [Rendezvous(1, 2, port=first.port).open(20) for _ in range(2)]
    others[0][1].set("came/1", "a process that died before anybody came")
    met = []
    for other, found in others:
        with ThreadPoolExecutor() as pool:
            calls = [(first, store, "0"), (other, found, "1")]
            starts = [pool.submit(meet, s, world.rank, 2, name, 20) for world, s, name in calls]
            (ours, said), (theirs, also) = (start.result() for start in starts)
        assert said == also
        assert said == ["0", "1"]
        ours.set("run", str(len(met)))
        assert theirs.get("run") == str(len(met)).encode()
        met.append(ours)
    assert met[0].get("run") == b"0"


def test_processes_use_addresses_that_other_machines_can_reach() -> None:
    """Also for processes on the machine of the store, whose own name is a loopback address on
    Debian."""
    here, named = ("127.0.0.1", "127.0.1.1"), ("10.0.0.1", "10.0.0.1")
    far = [("10.0.0.2", "10.0.0.1"), ("10.0.0.3", "10.0.0.1")]
    for near in (here, named):
        ends = [near, near, *far]
        found = [_address(rank, ends) for rank in range(4)]
        assert found == ["10.0.0.1", "10.0.0.1", "10.0.0.2", "10.0.0.3"]
    assert _address(1, [("127.0.0.1", "127.0.0.1")] * 2) == "127.0.0.1"


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have one loopback address")
def test_the_store_only_listens_on_the_address_that_the_others_use() -> None:
    world, _store = Rendezvous(0, 2, "127.0.0.2").open(5)
    socket.create_connection(("127.0.0.2", world.port)).close()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", world.port))
