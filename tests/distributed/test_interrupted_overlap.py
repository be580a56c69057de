"""Processes that are killed or stopped while messages overlap lose no checkpointed round."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import socket
import sys
import time

import forked
import psutil
import pytest
import torch
from systems import needs_linux
from torch import nn

import teleport_bench as tb
from teleport_bench.distributed.connections import PeerError
from teleport_bench.distributed.rendezvous import Rendezvous
from teleport_bench.distributed.runs import execute
from teleport_bench.engine.fleet import Fleet
from teleport_bench.record import checkpoint

pytestmark = needs_linux

SIZE, ROUNDS, EVERY, LOST = 3, 12, 4, 3
FAILS_IN = 6
"""The round in whose first gradient here, or in the next one, a process gets its signal."""

METHODS = {
    "streaming": {"algorithm": {"name": "streaming_diloco", "fragments": 2, "delay": 3}},
    "eager": {"algorithm": {"name": "eager_diloco", "mean_by": "server"}},
    "ahead": {"algorithm": "teleportation_ahead", "active": SIZE},
}


def with_node(settings, folder, on_gradient):
    module = nn.Linear(20, 1, bias=False)
    nn.init.ones_(module.weight)
    node = tb.Node(module, lr=0.01, checkpoints=folder, every=EVERY, form="fused", **settings)
    began = node.round

    def loss():
        on_gradient(node.round)
        return (module.weight - node.rank**2).square().sum()

    while node.round < ROUNDS:
        node.step(loss)
    node.average()
    node.close()
    return began, node.flat().tolist()


def with_launch(settings, folder, on_gradient):
    problem = {"name": "quadratic", "dim": 20}
    spec = tb.RunSpec(
        nodes=SIZE, rounds=ROUNDS, eval_every=EVERY, lr=0.01, problem=problem, **settings
    )
    checkpoint.EVERY = 0
    kind = type(Fleet([spec]).problem)
    gradient, calls, steps = kind.gradient, itertools.count(), spec.resolve().algorithm.local_steps
    kind.gradient = lambda *arguments: on_gradient(next(calls) // steps) or gradient(*arguments)
    world, store = Rendezvous.of_environment().open()
    wire, store = world.join(store, "")
    ticks = []
    result = execute(spec, wire, form="fused", checkpoints=folder, on_tick=ticks.append)
    wire.drain()
    if wire.rank:
        return None
    return ticks[0].round, (result.outcomes[0][1].curves, result.network.bytes_sent)


def live(rank, port, train, settings, folder, signals):
    os.environ |= {"RANK": str(rank), "WORLD_SIZE": str(SIZE), "GLOO_SOCKET_IFNAME": "lo"}
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    torch.set_num_threads(1)

    def on_gradient(t):
        if t >= FAILS_IN and rank in signals:
            signal.raise_signal(signals.pop(rank))

    try:
        result = train(settings, folder / "checkpoints", on_gradient)
    except PeerError:
        sys.exit(LOST)  # which waits for all threads
    if rank == 0:
        torch.save(result, folder / "result.pt")


def run(train, settings, folder, signals=None, after_stop=None):
    """Train in several processes, and return their exit codes."""
    folder.mkdir(exist_ok=True)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    arguments = port, train, settings, folder, signals or {}
    processes = [forked.start(live, rank, *arguments) for rank in range(SIZE)]
    with contextlib.ExitStack() as cleanup:
        for process in processes:
            cleanup.callback(process.kill)
        if after_stop:
            (victim,) = (psutil.Process(processes[rank].pid) for rank in signals)
            while victim.status() != psutil.STATUS_STOPPED:
                time.sleep(0.02)
            time.sleep(0.3)  # the others go on as far as they can
            victim.send_signal(after_stop)
        return [forked.end(process) for process in processes]


@pytest.mark.parametrize("train", [with_node, with_launch])
@pytest.mark.parametrize("method", METHODS)
def test_only_the_rounds_since_the_last_checkpoint_are_lost(method, train, tmp_path):
    def result(name, *interruption):
        assert run(train, METHODS[method], tmp_path / name, *interruption) == [0] * SIZE
        return torch.load(tmp_path / name / "result.pt")

    _, whole = result("whole")
    assert result("paused", {1: signal.SIGSTOP}, signal.SIGCONT) == (0, whole)
    for victim, first, then in ((0, signal.SIGKILL, None), (2, signal.SIGSTOP, signal.SIGKILL)):
        codes = run(train, METHODS[method], tmp_path / first.name, {victim: first}, then)
        assert codes == [-signal.SIGKILL if rank == victim else LOST for rank in range(SIZE)]
        began, resumed = result(first.name)
        assert began == (EVERY if train is with_node else FAILS_IN)  # launch saves by the clock
        assert resumed == whole


def end_without_closing(settings, *_):
    module = nn.Linear(20, 1)
    node = tb.Node(module, lr=0.01, **settings)
    for _ in range(3):
        node.step(lambda: time.sleep(0.05 * node.rank) or module.weight.sum())


@pytest.mark.parametrize("method", ["streaming", "eager"])
def test_a_script_may_end_while_its_messages_are_under_way(method, tmp_path):
    assert run(end_without_closing, METHODS[method], tmp_path) == [0] * SIZE
