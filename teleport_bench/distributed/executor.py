"""Executes the runs of a suite on real nodes. Process 0 announces and records them."""

from __future__ import annotations

import contextlib
import datetime
import itertools
import json
import signal
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from teleport_bench import native
from teleport_bench.core.earlier_names import keep_earlier_names
from teleport_bench.core.errors import UserError
from teleport_bench.distributed.connections import SILENCE, PeerError, TorchWire
from teleport_bench.distributed.process_rounds import Form
from teleport_bench.distributed.rendezvous import PATIENCE, Rendezvous
from teleport_bench.distributed.runs import execute
from teleport_bench.engine.fleet import Tick
from teleport_bench.execution.executors.local import LocalExecutor
from teleport_bench.execution.executors.processes import follow_parent, process_context
from teleport_bench.execution.fleets import FleetResult, records_of, with_place
from teleport_bench.execution.progress import Meter
from teleport_bench.execution.work_units import Done, Setup, Unit
from teleport_bench.record.schema import Keep, Record
from teleport_bench.spec.run import RunSpec

LOST = 3
"""The exit code of a process that stops because another process has died."""


class NodesExecutor:
    """Runs in process 0: tells the other processes what to run, takes part, and stores the result.

    Args:
        meter: Shows the progress.
        world: The processes. Without torchrun, this executor starts the others on this machine.
        setup: The plugins and options that a process which is started here must apply.
        settings: A digest of everything that the processes must agree on.
        form: How models move between nodes: "simple" or "fused".
        patience: Seconds to wait for missing processes.
    """

    def __init__(
        self,
        meter: Meter,
        world: Rendezvous,
        setup: Setup,
        settings: str,
        form: Form = "simple",
        patience: float = PATIENCE,
    ) -> None:
        self._meter = meter
        self._form = form
        self._patience = patience
        self._setup = setup
        self._settings = settings
        self._workers: list[Any] = []
        self._n_commands = 0
        self._running = False
        self._wire: TorchWire | None = None
        self._world, self._store = world.open(patience)
        if Rendezvous.of_environment() is not None:  # the processes are already waiting
            self._join()

    def _join(self) -> TorchWire:
        """Connect with the other processes, after starting them unless torchrun did."""
        if self._wire:
            return self._wire
        arguments = self._settings, self._patience
        # importing `datasets` takes seconds, so workers inherit it if it is needed
        forks = process_context(__name__, *({"datasets"} & sys.modules.keys()))
        if Rendezvous.of_environment() is None:
            for rank in range(1, self._world.size):
                worker_arguments = (replace(self._world, rank=rank), self._setup, *arguments)
                worker = forks.Process(target=_run_worker, args=worker_arguments, daemon=True)
                self._workers.append(worker)
                worker.start()
        self._wire, self._store = self._world.join(self._store, *arguments)
        self._meter.note(f"{self._world.size} processes hold the nodes")
        return self._wire

    def map(self, units: Sequence[Unit], folder: Path, done: Done) -> None:
        # each run has its record before the next begins
        alone = [replace(unit, specs=(spec,)) for unit in units for spec in unit.specs]
        LocalExecutor(self._meter, execute=self._execute).map(alone, folder, done)

    def close(self) -> None:
        """Tell the other processes to exit, and terminate those started here that do not."""
        if self._wire and not self._running:
            with contextlib.suppress(RuntimeError):
                self._announce(None)
            for worker in self._workers:
                worker.join(2.0)
        for worker in self._workers:
            worker.terminate()
        for worker in self._workers:
            worker.join()
        if dist.is_initialized():
            dist.destroy_process_group()

    def _announce(self, command: dict[str, Any] | None) -> None:
        """Publish the next run for the other processes; None tells them to exit."""
        self._store.set(f"run/{self._n_commands}", json.dumps(command))
        self._n_commands += 1

    def _execute(
        self,
        specs: Sequence[RunSpec],
        device: torch.device,
        on_tick: Callable[[Tick], None],
        compiled: bool,
        checkpoints: Path,
        note: Callable[[str], None],
        *,
        keep: Keep | None = None,
    ) -> list[Record]:
        """Compute a run with the other processes. An error ends all processes."""
        wire = self._join()
        (spec,) = specs
        began = time.perf_counter()
        options = {"compiled": compiled, "form": self._form, "keep": keep}
        self._announce({"spec": spec.model_dump(mode="json"), "options": options})
        self._running = True
        local = {"on_tick": on_tick, "checkpoints": checkpoints, "note": note}
        try:
            result = _execute_checked(wire, spec, options | local)
            self._running = False
        except PeerError as error:
            raise PeerError(f"{error}{self._describe_exit()}") from error
        return records_of(specs, result, device, time.perf_counter() - began)

    def _describe_exit(self) -> str:
        """Describe the first worker that crashed, as the end of an error message."""
        time.sleep(0.2)  # the system needs a moment to report the end
        for rank, worker in enumerate(self._workers, 1):
            code = worker.exitcode
            if code not in (None, 0, LOST):
                how = f"by {signal.Signals(-code).name}" if code < 0 else f"with exit code {code}"
                return f"; process {rank} ended {how}"
        return ""


def serve(world: Rendezvous, settings: str, patience: float = PATIENCE) -> None:
    """Take part in the runs that process 0 announces, until it announces the end.

    Args:
        world: This process, whose rank is not 0.
        settings: A digest of everything that the processes must agree on.
        patience: Seconds to wait for missing processes.

    Raises:
        PeerError: If another process is gone.
        UserError: If the settings differ, or a run fails.
    """
    world, store = world.open(patience)
    wire, store = world.join(store, settings, patience)
    store.set_timeout(datetime.timedelta(seconds=SILENCE))
    for index in itertools.count():
        try:
            command = json.loads(store.get(f"run/{index}"))
        except RuntimeError as error:
            raise PeerError("process 0 has stopped: see its last output") from error
        if command is None:
            break
        _execute_checked(wire, RunSpec.model_validate(command["spec"]), command["options"])
    dist.destroy_process_group()


def _execute_checked(wire: TorchWire, spec: RunSpec, options: dict[str, Any]) -> FleetResult:
    """Execute a run that process 0 has ordered, and turn any failure into a `UserError`."""
    if options["compiled"] and not native.available():
        raise UserError(
            f"process {wire.rank} lacks the compiled C++ that process 0 has: install the same "
            "package there, or run with --compile off"
        )
    try:
        result = execute(spec, wire, **options)
        wire.drain()
    except UserError:
        raise
    except Exception as error:  # the user's own algorithm or problem may raise anything
        raise UserError(
            f"run {spec.id} fails with {with_place(error)}; use `teleport-bench run` to record the "
            "failure and continue with the other runs"
        ) from error
    return result


def _run_worker(world: Rendezvous, setup: Setup, settings: str, patience: float) -> None:
    """The main function of a worker process that process 0 has started on the same machine."""
    follow_parent()
    torch.set_num_threads(max(1, native.cores() // world.size))
    try:
        setup.apply()
        serve(world, settings, patience)
    except PeerError:  # process 0 reports it
        sys.exit(LOST)
    except UserError as error:
        print(f"teleport-bench: process {world.rank}: {error}", file=sys.stderr)
        sys.exit(1)


keep_earlier_names(__name__)
