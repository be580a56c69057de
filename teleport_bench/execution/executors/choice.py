"""Chooses an executor by its name, and has those for this process, Dask and Ray."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from teleport_bench.core.errors import UserError, first_line, nearest
from teleport_bench.core.machine import cores
from teleport_bench.execution.executors import processes
from teleport_bench.execution.progress import Meter, needs
from teleport_bench.execution.runs import execute_fleet
from teleport_bench.execution.units import (
    MAX_KILLS,
    Done,
    Executor,
    Unit,
    perform,
    perform_here,
)
from teleport_bench.record import Record
from teleport_bench.record.store import Store

NAMES = {
    "local": "",
    "processes": "N",
    "slurm": "N",
    "dask": "ADDRESS",
    "ray": "ADDRESS",
}
"""The names of the executors, each with the kind of value that may follow it after a colon."""


class Choice(NamedTuple):
    """An executor as `--executor NAME[:WHERE]` names it."""

    name: str
    """One of `NAMES`."""
    where: str = ""
    """The number of processes or shards, or the address of a cluster; "" for the default."""

    @classmethod
    def parse(cls, text: str) -> Choice:
        """Parse the value of `--executor`.

        Args:
            text: A string such as "local", "processes:4" or "dask:tcp://127.0.0.1:8786".

        Returns:
            The choice.

        Raises:
            UserError: If the name is unknown, or if the executor takes no such value.
        """
        name, _, where = text.partition(":")
        if name not in NAMES:
            raise UserError(f"unknown executor {name!r}{nearest(name, NAMES)}")
        kind = NAMES[name]
        if where and not kind:
            raise UserError(f"--executor {text}: expected {name}")
        if where and kind == "N" and not (where.isdecimal() and int(where) > 0):
            raise UserError(f"--executor {text}: expected {name}:N, as in {name}:4")
        return cls(name, where)

    @property
    def number(self) -> int | None:
        """The number after the name, if there is one."""
        return int(self.where) if self.where else None

    def build(self, meter: Meter) -> Executor:
        """Create the executor, which reports its progress to the meter."""
        if self.name == "processes":
            return processes.ProcessesExecutor(meter, self.number)
        if self.name == "dask":
            return DaskExecutor(meter, self.where)
        if self.name == "ray":
            return RayExecutor(meter, self.where)
        return LocalExecutor(meter)


class LocalExecutor:
    """Executes units one after the other in this process, with live progress and callbacks.

    Args:
        meter: Receives the progress, the evaluations and the records.
        execute: The function that executes a fleet, with the signature of `execute_fleet`.
    """

    def __init__(
        self,
        meter: Meter,
        execute: Callable[..., list[Record]] = execute_fleet,
    ) -> None:
        self._meter = meter
        self._execute = execute

    def map(self, units: Sequence[Unit], folder: Path, done: Done) -> None:
        meter = self._meter
        store = Store(folder)
        for unit in units:
            statuses = perform(unit, folder, meter.fleet, meter.tick, meter.note, self._execute)
            done(unit, statuses)
            if meter.callbacks:  # only callbacks need the records
                saved = store.saved(unit.id)
                for run_id in statuses:
                    meter.record(saved[run_id])

    def close(self) -> None:
        """Do nothing, since nothing was started."""


class DaskExecutor:
    """Executes units on a Dask cluster, one at a time on each worker.

    Args:
        meter: Receives the progress whenever a unit has finished.
        address: The address of the scheduler. Without one, a cluster with a worker for each core is
            started on this machine.

    Raises:
        UserError: If Dask is missing, the cluster does not start, or no scheduler answers.
    """

    def __init__(self, meter: Meter, address: str = "") -> None:
        with needs("dask"):
            import distributed
        self._meter = meter
        self._dask = distributed
        self._address = address
        self._resources = contextlib.ExitStack()
        try:
            cluster = address or self._resources.enter_context(
                distributed.LocalCluster(
                    n_workers=cores(),
                    threads_per_worker=1,
                    memory_limit=0,  # no limit: runs that do not fit are refused with a message
                    host="127.0.0.1",
                    dashboard_address="127.0.0.1:0",  # another cluster may have the usual port
                )
            )
        except Exception as error:  # for instance, if a worker ends while it starts
            self.close()
            raise UserError(
                f"--executor dask cannot start a cluster on this machine ({first_line(error)}): "
                "run the command again, or use --executor processes"
            ) from error
        try:
            self._client = self._resources.enter_context(distributed.Client(cluster))
        except (OSError, ValueError) as error:  # nobody answers, or the address is invalid
            self.close()
            raise UserError(
                f"--executor dask:{address} finds no scheduler ({error}): use the address that it "
                "printed at its start, as in dask:tcp://127.0.0.1:8786"
            ) from error

    def map(self, units: Sequence[Unit], folder: Path, done: Done) -> None:
        dask = self._dask
        connection_errors = (
            dask.CancelledError,
            dask.client.ClosedClientError,
            dask.comm.CommClosedError,
        )
        try:
            self._meter.note(f"{len(self._client.scheduler_info()['workers'])} workers of Dask")
            futures = {
                self._client.submit(perform_here, unit, folder.absolute(), pure=False): unit
                for unit in sorted(units, key=lambda unit: -unit.cost)
            }
            for future in dask.as_completed(futures):
                unit = futures[future]
                statuses = future.result()
                self._meter.ended(unit.specs, statuses)
                done(unit, statuses)
        except dask.KilledWorker as error:
            raise UserError(
                f"workers of Dask keep dying ({first_line(error)}): see their last output, "
                "increase their memory, and run the command again"
            ) from error
        except connection_errors as error:
            where = f" at {self._address}" if self._address else ""
            raise UserError(
                f"the scheduler of Dask{where} has stopped ({first_line(error)}): start it again, "
                "and run the same command to resume"
            ) from error

    def close(self) -> None:
        self._resources.close()


class RayExecutor:
    """Executes units on a Ray cluster, each on one core, and on one GPU if it runs on CUDA.

    Args:
        meter: Receives the progress whenever a unit has finished.
        address: The address of the cluster, or "auto" for the cluster that this machine is part of.
            Without one, Ray is started on this machine.

    Raises:
        UserError: If Ray is missing or does not start, or if no cluster answers.
    """

    def __init__(self, meter: Meter, address: str = "") -> None:
        with needs("ray"):
            import ray
        self._meter = meter
        self._ray = ray
        try:
            ray.init(address or "local", include_dashboard=False, log_to_driver=False)
        except Exception as error:  # Ray raises this class itself if a node does not start
            reason = first_line(error)
            if not address:
                raise UserError(
                    f"--executor ray cannot start Ray on this machine ({reason}): see the logs in "
                    "/tmp/ray/session_latest, or use --executor processes"
                ) from error
            raise UserError(
                f"--executor ray:{address} finds no cluster ({reason}): start one with `ray start "
                "--head`, or remove the address"
            ) from error

    def map(self, units: Sequence[Unit], folder: Path, done: Done) -> None:
        self._meter.note(f"{self._ray.cluster_resources().get('CPU', 0):.0f} cores of Ray")
        tasks = {}
        for unit in sorted(units, key=lambda unit: -unit.cost):
            gpus = int(unit.setup.device.startswith("cuda"))
            task = self._ray.remote(num_gpus=gpus, max_retries=MAX_KILLS + 1)(perform_here)
            tasks[task.remote(unit, folder.absolute())] = unit
        while tasks:
            (ready,), _ = self._ray.wait(list(tasks))
            unit = tasks.pop(ready)
            try:
                statuses = self._ray.get(ready)
            except self._ray.exceptions.RayTaskError as error:  # its text is a traceback
                raise error.cause from None
            self._meter.ended(unit.specs, statuses)
            done(unit, statuses)

    def close(self) -> None:
        self._ray.shutdown()
