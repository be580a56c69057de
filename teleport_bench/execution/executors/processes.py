"""Executes units in several processes of this machine. Each may be killed without loss."""

from __future__ import annotations

import contextlib
import dataclasses
import multiprocessing
import os
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Sequence
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

import torch

from teleport_bench import native
from teleport_bench.core.errors import UserError
from teleport_bench.engine.fleet import Tick
from teleport_bench.execution.progress import Meter
from teleport_bench.execution.units import MAX_KILLS, Done, Unit, perform

EVERY = 0.5  # seconds from one message about progress to the next
PATIENCE = 20.0  # seconds that a process has to end on request, before it is killed
VISIBLE = "CUDA_VISIBLE_DEVICES"  # environment variable with the GPUs that a process may use


class ProcessesExecutor:
    """Each process executes one unit at a time, on its part of the cores and at most one GPU. If it
    dies, another one resumes its unit. number: how many processes; None for one per core or GPU."""

    def __init__(self, meter: Meter, number: int | None = None) -> None:
        self._meter, self._number = meter, number
        self._workers: list[_Worker] = []

    def map(self, units: Sequence[Unit], folder: Path, done: Done) -> None:
        if not units:
            return
        places = _places(units[0].setup.device, self._number)[: len(units)]
        self._workers += [_Worker(folder, gpu) for gpu in places[len(self._workers) :]]
        workers, threads = self._workers[: len(places)], max(1, native.cores() // len(places))
        self._meter.note(f"{len(places)} processes, {threads} threads each")
        ahead = deque(sorted(units, key=lambda unit: -unit.cost))
        while ahead or any(worker.unit for worker in workers):
            for worker in workers:
                if ahead and not worker.unit:
                    worker.begin(ahead.popleft(), threads)
            busy = {worker.connection: worker for worker in workers if worker.unit}
            for ready in wait(list(busy)):
                self._receive(busy[ready], ahead, done)

    def close(self) -> None:
        """End the processes, and their children."""
        for worker in self._workers:
            worker.process.terminate()
        for worker in self._workers:
            worker.end()
        self._workers.clear()

    def _receive(self, worker: _Worker, ahead: deque[Unit], done: Done) -> None:
        """Handle a message of a process, or its death."""
        unit = worker.unit
        assert unit is not None
        try:
            kind, value = worker.connection.recv()
        except (EOFError, OSError):
            self._meter.moved(-worker.moved)
            self._meter.note(f"{worker.replace()}; another one continues with its fleet")
            ahead.append(unit)  # executed last, when more memory may be free
            return
        if kind == "moved":
            worker.moved += value
            self._meter.moved(value)
        elif kind == "note":
            self._meter.note(value)
        elif kind == "error":
            raise value if isinstance(value, UserError) else RuntimeError(value)
        else:
            self._meter.ended(unit.specs, value, worker.moved)
            worker.unit = None
            done(unit, value)


def _places(device: str, number: int | None) -> list[str | None]:
    """Return the GPU of each process, None for units on the CPU."""
    if not device.startswith("cuda"):
        return [None] * (number or native.cores())
    seen = os.environ.get(VISIBLE)
    gpus = seen.split(",") if seen else [str(i) for i in range(torch.cuda.device_count())]
    if ":" in device:
        gpus = [gpus[int(device.partition(":")[2])]]
    if number and number > len(gpus):
        raise UserError(
            f"{number} processes need a GPU each, but there are {len(gpus)}: remove the number"
        )
    return [*gpus[:number]]


class _Worker:
    """A process, and the unit that it executes."""

    def __init__(self, folder: Path, gpu: str | None) -> None:
        self._arguments = (folder, gpu)
        self._in_vain = 0
        self._start()

    def _start(self) -> None:
        self.unit: Unit | None = None
        self.moved = 0
        context = forking(__name__)
        self.connection, theirs = context.Pipe()
        self.process: Any = context.Process(
            target=_work, args=(theirs, *self._arguments), daemon=True
        )
        self.process.start()
        theirs.close()

    def begin(self, unit: Unit, threads: int) -> None:
        self.unit, self.moved = unit, 0
        with contextlib.suppress(OSError):  # it has died, which `recv` reports
            self.connection.send((unit, threads))

    def replace(self) -> str:
        """Replace a process that died, and return how it died."""
        self.end()
        number, code = self.process.pid, self.process.exitcode
        self._in_vain = 0 if self.moved else self._in_vain + 1
        if self._in_vain > MAX_KILLS + 1:  # then a unit counts as failed, unless none has begun
            raise UserError(f"processes end before they execute anything, with exit code {code}")
        self._start()
        how = signal.Signals(-code).name if code and code < 0 else f"exit code {code}"
        return f"process {number} ended by {how}"

    def end(self) -> None:
        self.process.join(PATIENCE)
        if self.process.is_alive():
            self.process.kill()
            self.process.join()
        self.connection.close()


def forking(*modules: str) -> Any:
    """Return a context of multiprocessing. On Linux it forks from a process without threads, in
    which these modules are imported: so starts are quick, and CUDA works. Other systems spawn, as
    is their default: the libraries of macOS are not safe after a fork."""
    if sys.platform != "linux":
        return multiprocessing.get_context("spawn")
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(list(modules))
    return context


def _work(connection: Connection, folder: Path, gpu: str | None) -> None:
    """Execute the units that come through the connection."""
    follow_parent()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # so that it does not count as killed
    if gpu is not None:
        os.environ[VISIBLE] = gpu
    told, moved, ready = time.monotonic(), 0, False

    def on_tick(tick: Tick) -> None:
        nonlocal told, moved
        moved += tick.updates
        if time.monotonic() - told >= EVERY:
            connection.send(("moved", moved))
            told, moved = time.monotonic(), 0

    while True:
        unit, threads = connection.recv()
        torch.set_num_threads(threads)
        moved = 0
        if gpu is not None:  # the only one that is visible to it
            unit = dataclasses.replace(unit, setup=dataclasses.replace(unit.setup, device="cuda"))
        try:
            if not ready:
                unit.setup.apply()
                ready = True
            ran = perform(
                unit, folder, on_tick=on_tick, note=lambda text: connection.send(("note", text))
            )
        except Exception as error:
            connection.send(("error", error if isinstance(error, UserError) else repr(error)))
        else:
            connection.send(("done", ran))


def follow_parent() -> None:
    """Ignore Ctrl-C, which the parent handles, and end as soon as the parent has ended."""

    def wait() -> None:
        parent = multiprocessing.parent_process()
        assert parent is not None
        parent.join()
        os.kill(os.getpid(), signal.SIGTERM)

    signal.signal(signal.SIGINT, signal.SIG_IGN)
    threading.Thread(target=wait, daemon=True).start()
