"""Executes fleets (runs trained together) on a Ray cluster."""

from __future__ import annotations

import os
import secrets
from collections.abc import Sequence
from pathlib import Path

from teleport_bench.core.errors import UserError, counted, first_line
from teleport_bench.execution.progress import Meter, importing_extra
from teleport_bench.execution.work_units import (
    MAX_KILLS,
    Done,
    Unit,
    device_in_words,
    perform_here,
)

_TOKEN = secrets.token_hex(32)  # one for all clusters of this process, since Ray reads it once


class RayExecutor:
    """Executes fleets on a Ray cluster, each on one core and at most one GPU.

    Args:
        meter: Receives the progress whenever a fleet has finished.
        address: The address of the cluster, or "auto" for the cluster that this machine is part of.
            Without one, Ray is started on this machine's loopback address, and admits no other
            client.

    Raises:
        UserError: If Ray is missing or does not start, or if no cluster answers.
    """

    def __init__(self, meter: Meter, address: str = "") -> None:
        if not address:  # Ray reads these as it is imported
            os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # on Linux too: only loopback
            os.environ["RAY_AUTH_MODE"] = "token"
            os.environ["RAY_AUTH_TOKEN"] = _TOKEN
        with importing_extra("ray"):
            import ray
        self._meter = meter
        self._ray = ray
        self._address = address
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
        self._describe(units)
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

    def _describe(self, units: Sequence[Unit]) -> None:
        """Say what the cluster has, and what the fleets use or wait for."""
        resources = self._ray.cluster_resources()
        cores, gpus = (int(resources.get(name, 0)) for name in ("CPU", "GPU"))
        lacks_gpu = not gpus and any(unit.setup.device != "cpu" for unit in units)
        if lacks_gpu and not self._address:
            raise UserError("Ray finds no GPU on this machine: use --device cpu")
        hardware = f"{counted(cores, 'core')} and {counted(gpus, 'GPU')}"
        self._meter.note(f"{hardware} of Ray, {device_in_words(units)}")
        if lacks_gpu:  # a cluster may grow on demand
            self._meter.note("waiting for a node with a GPU: add one, or stop and use --device cpu")

    def close(self) -> None:
        self._ray.shutdown()
