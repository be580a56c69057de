"""The processes of `launch` and `measure`: process 0 announces tasks, and all carry them out."""

from __future__ import annotations

import contextlib
import json
import signal
import socket
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist

from teleport_bench import native
from teleport_bench.core import sigterm
from teleport_bench.core.errors import UserError
from teleport_bench.distributed.agreement import advise_on_tcp
from teleport_bench.distributed.collectives import broadcast
from teleport_bench.distributed.connections import SILENCE, PeerError, TorchWire, checked_seconds
from teleport_bench.distributed.probes import Measurement, probe
from teleport_bench.distributed.rendezvous import PATIENCE, Rendezvous, Terms
from teleport_bench.distributed.runs import compare_machines, execute
from teleport_bench.execution.executors.processes import follow_parent, process_context
from teleport_bench.execution.fleets import FleetResult, with_place
from teleport_bench.execution.work_units import Setup
from teleport_bench.record.own_components import own_components
from teleport_bench.spec.run import RunSpec

LOST = 3
"""The exit code of a process that stops because another process has died."""

TASKS: dict[str, Callable[..., Any]] = {"run": execute, "probe": probe, "compare": compare_machines}
"""What all processes can do together. Each function takes a run, the wire and options."""


class Job:
    """Process 0's handle on all processes. Without torchrun, it starts the others on this machine.

    Args:
        world: The processes.
        setup: The plugins and options that a process which is started here must apply.
        settings: Everything that the processes must agree on.
        patience: Seconds to wait for missing processes.
        silence: Seconds to wait for each message.
        note: Called with lines for the user about the processes and their machines.
    """

    def __init__(
        self,
        world: Rendezvous,
        setup: Setup,
        settings: Terms,
        patience: float,
        silence: float,
        note: Callable[[str], None],
    ) -> None:
        patience = checked_seconds("patience", patience)
        self._setup = setup
        self._terms = settings, patience, silence
        self._note = note
        self._workers: list[Any] = []
        self._running = False
        self._compared: set[str] = set()
        self._said: set[str] = set()
        self._wire: TorchWire | None = None
        self._world, self._store = world.open(patience)
        if Rendezvous.of_environment() is not None:  # the processes are already waiting
            self.join()

    def join(self) -> TorchWire:
        """Connect with the other processes, after starting them unless torchrun did."""
        if self._wire:
            return self._wire
        # importing `datasets` takes seconds, so workers inherit it if it is needed
        forks = process_context(__name__, *({"datasets"} & sys.modules.keys()))
        if Rendezvous.of_environment() is None:
            for rank in range(1, self._world.size):
                arguments = (replace(self._world, rank=rank), self._setup, *self._terms)
                worker = forks.Process(target=_run_worker, args=arguments, daemon=True)
                self._workers.append(worker)
                worker.start()
        self._wire, _ = self._world.join(self._store, *self._terms)
        host = socket.gethostname()
        self._note(
            f"{self._world.size} processes hold the nodes; process 0 writes the files, on {host}"
        )
        if advice := advise_on_tcp(self._wire):
            self._note(advice)
        return self._wire

    def compare(self, spec: RunSpec, *, compiled: bool) -> None:
        """Raise UserError unless all processes have the same data, weights and code for a run."""
        settings = spec.model_dump(mode="json")
        files = json.dumps([settings["problem"], own_components(settings)], sort_keys=True)
        if files not in self._compared:
            self._perform("compare", spec, {"compiled": compiled}, {"note": self._note_once})
            self._compared.add(files)

    def run(self, spec: RunSpec, options: dict[str, Any], **local: Any) -> FleetResult:
        """Execute a run with options of `execute`. Only process 0 gets the `local` ones."""
        result: FleetResult = self._perform("run", spec, options, local)
        return result

    def probe(self, spec: RunSpec, *, compiled: bool, seconds: float) -> Measurement:
        """Measure the processes and their links for about so long, with the gradients of a run."""
        options = {"compiled": compiled, "seconds": seconds}
        measured: Measurement = self._perform("probe", spec, options, {})
        return measured

    def close(self) -> None:
        """Tell the other processes to exit, and end those started here that do not."""
        if self._wire and not self._running:
            with contextlib.suppress(PeerError):
                _announce(self._wire, None)
            for worker in self._workers:
                worker.join(2.0)
        for worker in self._workers:
            worker.kill()  # a stopped process would not react to a request
        for worker in self._workers:
            worker.join()
        if self._wire:
            self._wire.disconnect()
        if dist.is_initialized():
            dist.destroy_process_group()

    def _note_once(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self._note(text)

    def _perform(
        self, task: str, spec: RunSpec, options: dict[str, Any], local: dict[str, Any]
    ) -> Any:
        """Carry out one of `TASKS` with the other processes. An error ends all of them."""
        wire = self.join()
        self._running = True
        try:
            _announce(wire, [task, spec.model_dump(mode="json"), options])
            result = _perform_checked(wire, task, spec, options | local)
        except PeerError as error:
            raise PeerError(f"{error}{self._describe_exit()}") from error
        self._running = False
        return result

    def _describe_exit(self) -> str:
        """Describe the first worker that crashed, as the end of an error message."""
        time.sleep(0.2)  # the system needs a moment to report the end
        for rank, worker in enumerate(self._workers, 1):
            code = worker.exitcode
            if code not in (None, 0, LOST):
                how = f"by {signal.Signals(-code).name}" if code < 0 else f"with exit code {code}"
                return f"; process {rank} ended {how}"
        return ""


def serve(
    world: Rendezvous, settings: Terms, patience: float = PATIENCE, silence: float = SILENCE
) -> None:
    """Take part in the tasks that process 0 announces, until it announces the end.

    Args:
        world: This process, whose rank is not 0.
        settings: Everything that the processes must agree on.
        patience: Seconds to wait for missing processes.
        silence: Seconds to wait for each message.

    Raises:
        PeerError: If another process is gone or silent.
        UserError: If the settings differ, or a run fails.
    """
    patience = checked_seconds("patience", patience)
    world, store = world.open(patience)
    wire, _ = world.join(store, settings, patience, silence)
    advise_on_tcp(wire)
    while command := _await_command(wire):
        task, spec, options = command
        with sigterm.holdable():
            _perform_checked(wire, task, RunSpec.model_validate(spec), options)
    wire.disconnect()
    dist.destroy_process_group()


def _announce(wire: TorchWire, command: list[Any] | None) -> None:
    """Send the next task, its run and its options to the other processes; None ends them."""
    text = torch.frombuffer(bytearray(json.dumps(command).encode()), dtype=torch.uint8)
    with wire.delivering():  # to all at once, which takes as long as the slowest link
        broadcast(wire, torch.tensor(len(text)))
        broadcast(wire, text)


def _await_command(wire: TorchWire) -> Any:
    """Return what process 0 announces next."""
    length = int(broadcast(wire, torch.tensor(0)))
    return json.loads(broadcast(wire, torch.empty(length, dtype=torch.uint8)).numpy().tobytes())


def _perform_checked(wire: TorchWire, task: str, spec: RunSpec, options: dict[str, Any]) -> Any:
    """Carry out a task that process 0 has ordered, and turn any failure into a `UserError`."""
    if options["compiled"] and not native.available():
        raise UserError(
            f"process {wire.rank} lacks the compiled C++ that process 0 has: install the same "
            "package there, or run with --compile off"
        )
    try:
        result = TASKS[task](spec, wire, **options)
        wire.drain()
    except UserError:
        raise
    except Exception as error:  # the user's own algorithm or problem may raise anything
        raise UserError(
            f"run {spec.id} fails with {with_place(error)}; use `teleport-bench run` to record the "
            "failure and continue with the other runs"
        ) from error
    return result


def _run_worker(
    world: Rendezvous, setup: Setup, settings: Terms, patience: float, silence: float
) -> None:
    """The main function of a worker process that process 0 has started on the same machine."""
    follow_parent()
    torch.set_num_threads(max(1, native.cores() // world.size))
    try:
        setup.apply()
        serve(world, settings, patience, silence)
    except PeerError, KeyboardInterrupt:  # process 0 reports it
        sys.exit(LOST)
    except UserError as error:
        print(f"teleport-bench: process {world.rank}: {error}", file=sys.stderr)
        sys.exit(1)
