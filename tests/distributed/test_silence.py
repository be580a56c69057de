"""A silent process is named early and once, and a late one gets one line."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import forked
import pytest
import torch
import torch.distributed as dist
from systems import needs_linux

import teleport_bench as tb
from teleport_bench.distributed import silence
from teleport_bench.distributed.connections import PeerError, TorchWire, expect, send
from teleport_bench.distributed.rendezvous import connect_node
from teleport_bench.distributed.silence import Cause, Status, find_cause

BYTE = torch.zeros(1, dtype=torch.uint8)


@pytest.mark.parametrize(
    ("waits", "cause"),
    [
        ({0: [1], 1: [2], 2: []}, Cause(2, "busy")),
        ({0: [1], 1: [3], 2: []}, Cause(3, "stopped")),
        ({0: [1, 2], 1: [], 2: [3]}, Cause(3, "stopped")),
        ({0: [1], 1: [0, 2], 2: []}, Cause(2, "busy")),
        ({0: [2], 1: [], 2: [0]}, Cause(2, "waiting")),
    ],
)
def test_the_cause_is_at_the_end_of_the_waits(waits, cause):
    statuses = {rank: Status(dict.fromkeys(others, 9.0)) for rank, others in waits.items()}
    assert find_cause(0, statuses) == cause


@pytest.mark.parametrize("limit", [0, -1.0, float("nan"), "60", None])
def test_a_limit_must_be_a_positive_number(limit):
    with pytest.raises(tb.UserError, match="silence must be a positive number of seconds"):
        connect_node("", 1.0, limit)


def as_process(rank, size, port, folder, script):
    """Run a script as torchrun and Python would, with its standard error in a file."""
    os.environ |= {"RANK": str(rank), "WORLD_SIZE": str(size), "GLOO_SOCKET_IFNAME": "lo"}
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    with (folder / f"{rank}.err").open("w", buffering=1) as sys.stderr:
        os.dup2(sys.stderr.fileno(), 2)
        try:
            script(rank, folder)
        except Exception as error:
            sys.excepthook(type(error), error, error.__traceback__)
            os._exit(1)
        os._exit(0)


def start(script, folder, ranks, size):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    return [forked.start(as_process, rank, size, port, folder, script) for rank in ranks]


def lines(folder):
    """Return what all processes have printed, by rank."""
    return [line for path in sorted(folder.glob("*.err")) for line in path.read_text().splitlines()]


def pass_down(wire):
    """Pass a message from the last process to process 0."""
    if wire.rank + 1 < wire.size:
        expect(wire, wire.rank + 1, 0, BYTE)()
    if wire.rank:
        send(wire, wire.rank - 1, 0, BYTE)
    wire.drain()


def stop_the_last(rank, folder):
    wire = connect_node("", 60, 3)
    if rank == 2:
        signal.raise_signal(signal.SIGSTOP)
    with pytest.raises(PeerError) as caught:
        pass_down(wire)
    (folder / f"{rank}.error").write_text(str(caught.value))


@needs_linux
def test_a_stopped_process_is_named_once_and_in_the_errors_of_all(tmp_path):
    *others, stopped = start(stop_the_last, tmp_path, range(3), 3)
    try:
        assert [forked.end(process) for process in others] == [0, 0], lines(tmp_path)
    finally:
        stopped.kill()
        stopped.join()
    who = rf"process 2 \(pid {stopped.pid} on .+\) has been silent for"
    (line,) = lines(tmp_path)
    assert re.match(rf"teleport-bench: {who} \d+ s: it does not answer", line)
    for rank in (0, 1):  # process 0 only waits for process 1
        assert re.match(rf"{who} 3 s", (tmp_path / f"{rank}.error").read_text())


def be_slow(rank, folder):
    silence.NOTICE = 1.5
    wire = connect_node("", 60)
    began = time.monotonic()
    while rank == 2 and not lines(folder):
        time.sleep(0.05)
    gradient = time.monotonic() - began
    for _ in range(2):
        pass_down(wire)
        time.sleep(gradient if rank == 2 else 0)
    pass_down(wire)


@needs_linux
def test_a_slow_process_is_named_in_its_first_round_only(tmp_path):
    assert [forked.end(process) for process in start(be_slow, tmp_path, range(3), 3)] == [0] * 3
    (line,) = lines(tmp_path)
    assert re.match(r"teleport-bench: process 2 .*: it is alive, but slow .* 1800 s", line)


def talk_in_threads(rank, _):
    wire = connect_node("", 60, 60)

    def talk(tag):
        outs = [BYTE.clone() for _ in range(50)]
        # in advance, as in rounds: `end_round` waits for the receives of all threads
        waits = [wire.receive(1 - rank, tag, out) for out in outs]
        for i, wait in enumerate(waits):
            with wire.delivering() if tag == 0 else contextlib.nullcontext():
                wire.send(1 - rank, tag, BYTE + i + tag)
            wait()
            wait()  # returns at once
            assert outs[i] == i + tag
            wire.end_round()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(talk, range(4)))
    wire.drain()
    TorchWire.connect(60, float("inf")).disconnect()  # both have come this far
    wire.disconnect()
    assert "silence" not in [thread.name for thread in threading.enumerate()]


@needs_linux
def test_several_threads_share_a_wire(tmp_path):
    codes = [forked.end(process) for process in start(talk_in_threads, tmp_path, range(2), 2)]
    assert (codes, lines(tmp_path)) == ([0, 0], [])


def make_a_node(rank, folder):
    (folder / f"{rank}.ready").touch()
    while len(list(folder.glob("*.ready"))) < 2:
        time.sleep(0.01)
    tb.Node(torch.nn.Linear(1, 1), lr=0.1, patience=60 if rank else 1)


def make_a_node_in_a_group(rank, folder):
    dist.init_process_group("gloo")
    if rank < 2:
        make_a_node(rank, folder)


@needs_linux
@pytest.mark.parametrize(("script", "started"), [(make_a_node, 2), (make_a_node_in_a_group, 3)])
def test_a_late_start_gets_one_line_in_each_process(script, started, tmp_path):
    codes = [forked.end(process) for process in start(script, tmp_path, range(started), 3)]
    assert codes[:2] == [1, 1]
    first, second = lines(tmp_path)
    for line in (first, second):
        assert re.match(r"teleport-bench: .*\(number 2\) did not start within 1 s: start all", line)
