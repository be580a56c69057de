"""Executes fleets (runs trained together) in this process."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path

import torch

from teleport_bench.execution.fleets import execute_fleet
from teleport_bench.execution.progress import Meter
from teleport_bench.execution.work_units import (
    Done,
    Unit,
    perform,
)
from teleport_bench.record import Record
from teleport_bench.record.store import Store

MANY_CORES = 4
"""On two cores, processes were no faster than the threads of one."""
WATCHED_SECONDS = 20.0
"""The time of training after which idle cores are worth a note."""


class LocalExecutor:
    """Executes fleets one by one in this process, with live progress and callbacks.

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
        self._may_suggest = execute is execute_fleet

    def map(self, units: Sequence[Unit], folder: Path, done: Done) -> None:
        meter = self._meter
        store = Store(folder)
        began = time.monotonic(), time.process_time()
        for i, unit in enumerate(units):
            if unit.setup.device == "cpu":
                self._suggest_processes(*began, n_left=len(units) - i)
            statuses = perform(unit, folder, meter.fleet, meter.tick, meter.note, self._execute)
            done(unit, statuses)
            if meter.callbacks:  # only callbacks need the records
                saved = store.saved(unit.id)
                for run_id in statuses:
                    meter.record(saved[run_id])

    def _suggest_processes(self, began: float, cpu_began: float, n_left: int) -> None:
        """Say once if most of many cores have been idle, and there is a fleet left for each."""
        threads, seconds = torch.get_num_threads(), time.monotonic() - began
        if self._may_suggest and MANY_CORES <= threads <= n_left and seconds > WATCHED_SECONDS:
            busy = (time.process_time() - cpu_began) / seconds
            if busy < threads / 2:
                self._may_suggest = False
                self._meter.note(
                    f"only {busy:.1f} of {threads} cores are busy: `run --executor processes` "
                    "may be faster, and resumes from here"
                )

    def close(self) -> None:
        """Do nothing, since nothing was started."""
