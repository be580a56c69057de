"""Executes fleets (runs trained together) on a Dask cluster."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

import torch

from teleport_bench.core.errors import UserError, counted, first_line
from teleport_bench.core.machine import cores
from teleport_bench.execution.progress import Meter, importing_extra
from teleport_bench.execution.work_units import (
    Done,
    Unit,
    device_in_words,
    perform_here,
)
from teleport_bench.record.schema import Status


class DaskExecutor:
    """Executes fleets on a Dask cluster, one at a time on each worker.

    Args:
        meter: Receives the progress whenever a fleet has finished.
        address: The address of the scheduler. Without one, a cluster with a worker for each core is
            started on this machine; on CUDA, one worker for each GPU is used. It admits no other
            client.

    Raises:
        UserError: If Dask is missing, the cluster does not start, or no scheduler answers.
    """

    def __init__(self, meter: Meter, address: str = "") -> None:
        with importing_extra("dask"):
            import distributed

            # TLS with a key that only these processes have: any client could run code on workers
            security = None if address else distributed.Security.temporary()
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
                    security=security,
                    scheduler_kwargs={"dashboard": False},  # it asks for no key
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
            task, names = perform_here, None
            n_workers = len(self._client.nthreads())
            devices = {unit.setup.device for unit in units} - {"cpu"}
            if devices and not self._address:
                n_gpus = torch.cuda.device_count() if devices == {"cuda"} else 1
                n_workers = max(1, min(n_workers, n_gpus))
                task, names = _perform_on_own_gpu, [*range(n_workers)]
            self._meter.note(f"{counted(n_workers, 'worker')} of Dask, {device_in_words(units)}")
            if not n_workers:
                self._meter.note(f"waiting for one: start it with `dask worker {self._address}`")
            futures = {
                self._client.submit(task, unit, folder.absolute(), pure=False, workers=names): unit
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


def _perform_on_own_gpu(unit: Unit, folder: Path) -> dict[str, Status]:
    """Execute a fleet on the GPU with the number of this local worker, unless it names another."""
    from distributed import get_worker

    is_any = unit.setup.device == "cuda"
    return perform_here(unit.on(f"cuda:{get_worker().name}") if is_any else unit, folder)
