"""`tb.Node` in processes that are connected by gloo, as under torchrun."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import forked
import psutil
import pytest
import torch
import torch.distributed as dist
from systems import needs_linux
from torch import nn

import teleport_bench as tb
from teleport_bench.distributed.connections import PeerError

MIB = 2**20


def as_process(rank: int, size: int, port: int, script: Callable[..., None], *more: Any) -> None:
    os.environ |= {"RANK": str(rank), "WORLD_SIZE": str(size), "GLOO_SOCKET_IFNAME": "lo"}
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    torch.set_num_threads(1)
    script(*more)


def launch(size: int, script: Callable[..., None], *arguments: Any, code: int = 0) -> None:
    """Call a function in several processes, with the variables that torchrun sets."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    processes = [
        forked.start(as_process, rank, size, port, script, *arguments) for rank in range(size)
    ]
    assert [forked.end(process) for process in processes] == [code] * size


pytestmark = needs_linux  # for the name of the loopback, and to count open files


def node_towards(target: float, **settings: Any) -> tuple[tb.Node, Callable[[], torch.Tensor]]:
    """Return a node and its loss. The mean loss of two nodes is smallest at `target`."""
    module = nn.Linear(1, 1, bias=False)
    node = tb.Node(module, lr=0.25, **settings)
    return node, lambda: (module.weight - target + 1 - 2 * node.rank).square().sum()


def train_to(target: float, **settings: Any) -> None:
    node, loss = node_towards(target, **settings)
    for _ in range(30):
        node.step(loss)
    node.close()
    node.average()
    assert node.flat().item() == pytest.approx(target, abs=1e-3)


def release_freed_memory() -> None:
    """Empty the caches that glibc keeps for each thread, which take many rounds to fill."""
    with contextlib.suppress(AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


def train_for_long() -> None:
    moving = {"algorithm": "teleportation", "active": 1}  # a node is idle in most rounds
    for settings in ({"algorithm": "dsgd"}, {"algorithm": "allreduce"}, moving):
        module = nn.Linear(512, 512, bias=False)  # 1 MiB
        node = tb.Node(module, lr=0.01, **settings)
        sizes = []
        for rounds in (20, 220):
            while node.round < rounds:
                node.step(module.weight.sum)
            release_freed_memory()
            sizes.append(psutil.Process().memory_info().rss)
        node.close()
        assert sizes[1] - sizes[0] < 25 * MIB, settings  # a process sends 50 MiB or more


def test_memory_does_not_grow_with_the_rounds() -> None:
    launch(2, train_for_long)


def fall_silent(released: Path) -> None:
    node, loss = node_towards(0.0, silence=1)
    node.step(loss)
    if node.rank == 0:
        with pytest.raises(PeerError, match=r"process 1 .* has been silent for 1 s"):
            node.step(loss)
        released.touch()
    while not released.exists():
        time.sleep(0.05)


def test_a_node_gives_up_after_its_silence(tmp_path: Path) -> None:
    launch(2, fall_silent, tmp_path / "released")


def train_one_after_the_other() -> None:
    open_files = []
    for target, algorithm in enumerate(["dsgd", "gradient_tracking", "allreduce"] * 2):
        train_to(target, algorithm=algorithm)
        gc.collect()
        open_files.append(psutil.Process().num_fds())
    assert open_files[-1] <= open_files[1] + 2  # the store may still see a probe
    dist.barrier()  # scripts may use the default group that the first node has made,
    dist.destroy_process_group()  # and destroy it
    train_to(7.0)


def test_a_script_can_make_one_node_after_the_other() -> None:
    launch(2, train_one_after_the_other)


def train_side_by_side(store: Path) -> None:
    rank = int(os.environ.pop("RANK"))  # the script's group is all that a node needs
    dist.init_process_group("gloo", store.as_uri(), rank=rank, world_size=2)
    nodes = {target: node_towards(target) for target in (3.0, -5.0)}
    for _ in range(30):
        for node, loss in nodes.values():
            node.step(loss)
        total = torch.tensor(rank + 1)
        dist.all_reduce(total)
        assert total == 3
    for target, (node, _) in nodes.items():
        node.average()
        node.close()
        assert node.flat().item() == pytest.approx(target, abs=1e-3)
    with pytest.raises(tb.UserError, match="processes 0 and 1 pass different settings"):
        node_towards(0.0, seed=rank)
    if rank == 0:
        with pytest.raises(PeerError, match=r"could not connect to all others within 0\.3 s"):
            node_towards(0.0, patience=0.3)
    dist.barrier()
    dist.destroy_process_group()


def test_nodes_work_beside_each_other_and_the_group_of_the_script(tmp_path: Path) -> None:
    launch(2, train_side_by_side, tmp_path / "store")


def exit_after_the_average() -> None:
    node = tb.Node(nn.Linear(2048, 2048, bias=False), lr=0.1)  # more than a socket buffers
    node.close()
    node.average()
    os._exit(0)


def test_a_process_may_exit_right_after_the_average() -> None:
    launch(2, exit_after_the_average)


def train_until_killed(folder, victim, delay):
    """Resume, and train until one process is killed; without a victim, end right after a step."""
    progress = folder / f"progress{os.environ['RANK']}"
    settings = {"algorithm": "teleportation", "active": 1, "every": 1}
    node, loss = node_towards(1.0, checkpoints=folder / os.environ["RANK"], **settings)
    assert node.round >= max((int(path.name) for path in progress.glob("*")), default=0)
    node.step(loss)
    if victim is None:
        return
    if node.rank == victim:
        threading.Timer(delay, signal.raise_signal, [signal.SIGKILL]).start()
    with contextlib.suppress(PeerError):
        while True:
            (progress / str(node.round)).mkdir(parents=True)
            node.step(loss)
    signal.raise_signal(signal.SIGKILL)


def test_no_finished_round_is_lost_whenever_a_process_is_killed(tmp_path):
    for attempt in range(6):
        launch(3, train_until_killed, tmp_path, attempt % 3, 0.03 * attempt, code=-signal.SIGKILL)
    launch(3, train_until_killed, tmp_path, None, 0)
    assert len([*tmp_path.glob("[012]/*")]) == 3 * 2
