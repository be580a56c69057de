"""Trains stored runs again for a limited time, as they were trained then, and stores nothing."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import os
import pickle
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import torch
from torch.backends.cpu import get_cpu_capability

from teleport_bench.analysis.deviations import NUDGES, Comparison, last_round
from teleport_bench.analysis.recount import counted_like
from teleport_bench.analysis.spot_sample import LONGEST, Stretch
from teleport_bench.core.errors import UserError, show_warnings_as_messages
from teleport_bench.core.global_settings import default_settings
from teleport_bench.engine.fleet import Tick
from teleport_bench.execution import memory
from teleport_bench.execution.device import pick_engine, repeatable
from teleport_bench.execution.fleets import EnoughError, execute_fleet
from teleport_bench.execution.work_units import Setup
from teleport_bench.record import Record
from teleport_bench.spec.components import problem_of
from teleport_bench.spec.run import RunSpec, canonical
from teleport_kernels.build import LEVELS

INSTRUCTIONS_VARIABLE = "ATEN_CPU_CAPABILITY"
"""Chooses the instructions of torch, and with them our C++ library, when a process starts."""

PATIENCE = 4.0
"""The first whole run is only given up after so many times the time of its process."""

Job = tuple[Stretch, Setup]
"""What to train, with the device and the engine."""


@dataclass
class Jobs:
    """What one process may train, with one set of instructions."""

    whole: list[Job] = field(default_factory=list)
    """Whole runs, the cheapest first, of which it begins with one."""
    sample: list[Job] = field(default_factory=list)
    """The stretches that follow."""


@dataclass
class Repeats:
    """What came of some stretches. Those that neither dict has were left out for lack of time."""

    comparisons: dict[str, Comparison] = field(default_factory=dict)
    """The stored and the new record of each run that was trained, by its id."""
    obstacles: dict[str, str] = field(default_factory=dict)
    """Why a run cannot be trained here, such as missing data, by its id."""
    seconds: float = 0.0
    """The time of the training, without reading data."""


def repeat(
    stretches: Sequence[Stretch],
    setup: Setup,
    mode: str,
    seconds: float,
    whole: Sequence[Stretch] = (),
) -> Repeats:
    """Train a whole run, and then stretches of runs in their order, until the time is spent.

    A run gets the instructions of its record, if this processor has them. Where the user leaves
    the choice to "auto", a run that was made on a CPU or in torch stays there.

    Args:
        stretches: The stretches.
        setup: The options of this process.
        mode: The value of `--compile`.
        seconds: The time for training. Reading data and starting processes do not count.
        whole: Whole runs, the cheapest first. Each set of instructions begins with one that fits
            into its time, and prefers one that this machine can repeat exactly.

    Returns:
        The comparisons, and the reasons why other runs cannot be trained.

    Raises:
        UserError: If the mode needs the C++ library, and that is missing.
    """
    may_compile = pick_engine(mode, torch.device(setup.device))
    jobs_by_instructions: dict[str, Jobs] = defaultdict(Jobs)
    for index, stretch in enumerate([*whole, *stretches]):
        made = stretch.stored.made
        device = "cpu" if setup.is_auto and made.environment["device"] == "cpu" else setup.device
        compiled = may_compile and (mode == "on" or made.engine != "torch")
        job = stretch, dataclasses.replace(setup, device=device, compiled=compiled)
        jobs = jobs_by_instructions[_available(made.environment.get("instructions"))]
        (jobs.whole if index < len(whole) else jobs.sample).append(job)

    repeats = Repeats()
    # The smaller group comes first, since the other can use the time that it leaves.
    groups = sorted(jobs_by_instructions.items(), key=lambda item: len(item[1].sample))
    for n_done, (instructions, jobs) in enumerate(groups):
        share = max((seconds - repeats.seconds) / (len(groups) - n_done), seconds / len(groups))
        part = None
        if instructions != get_cpu_capability():
            part = _train_apart(instructions, setup, jobs, share)
        part = part or _train(jobs, share)
        repeats.comparisons |= part.comparisons
        repeats.obstacles |= part.obstacles
        repeats.seconds += part.seconds
    return repeats


def _available(instructions: object) -> str:
    """Return the instructions of a record if this processor has them, and otherwise its own."""
    here = get_cpu_capability()
    levels = list(LEVELS)  # each includes those before it
    supported = levels[: levels.index(here)] if here in levels else []
    return str(instructions) if instructions in supported else here


@default_settings()
def _train(jobs: Jobs, seconds: float) -> Repeats:
    """Train in this process one whole run, and each stretch that fits into the remaining time."""
    repeats = Repeats()
    errors_by_data: dict[str, str | None] = {}

    def train(stretch: Stretch, setup: Setup, limit: float) -> None:
        spec = stretch.spec
        data = canonical(stretch.stored.spec["problem"].get("data", spec.problem["name"]))
        # All data are read, so that missing ones are named even if the time does not reach them.
        if data not in errors_by_data:
            errors_by_data[data] = _why_unreadable(spec)
        if error := errors_by_data[data]:
            repeats.obstacles[spec.id] = error
        elif repeats.seconds + stretch.seconds <= seconds:
            began = time.monotonic()
            deadline = began + limit - repeats.seconds
            if _lacks_memory(spec, setup):
                repeats.obstacles[spec.id] = "more memory is needed than is free"
            elif comparison := _compare(stretch, setup, deadline):
                repeats.comparisons[spec.id] = comparison
            repeats.seconds += time.monotonic() - began

    # There are limits, since this machine may be much slower than that of the record.
    for job in sorted(jobs.whole, key=lambda job: not _is_exact(*job)):
        if not repeats.comparisons:
            train(*job, PATIENCE * seconds)
    for job in jobs.sample:
        if job[0].spec.id not in repeats.comparisons:
            train(*job, (1 + LONGEST) * seconds)
    return repeats


def _is_exact(stretch: Stretch, setup: Setup) -> bool:
    """Tell whether this process rounds as a record's did: in C++, with the same instructions."""
    made = stretch.stored.made
    then = made.engine == "compiled", *map(made.environment.get, ("device", "instructions"))
    return then == (True, "cpu", get_cpu_capability()) and setup.compiled and setup.device == "cpu"


def _why_unreadable(spec: RunSpec) -> str | None:
    """Read the data of a run, and return the message of the error if that fails."""
    try:
        problem_of(spec).check(spec.nodes)
    except UserError as error:
        return str(error)
    return None


def _lacks_memory(spec: RunSpec, setup: Setup) -> bool:
    """Tell whether a run is too large for this machine."""
    with contextlib.suppress(Exception):  # other errors recur in training, which records them
        try:
            memory.check([spec.resolve()], torch.device(setup.device), compiled=setup.compiled)
        except memory.NoRoomError:
            return True
    return False


def _compare(stretch: Stretch, setup: Setup, deadline: float) -> Comparison | None:
    """Train a stretch; return None if the deadline passes before it is evaluated."""
    spec = stretch.spec
    repeated = _train_one(spec, setup, stretch.until, deadline)
    is_interrupted = repeated.status == "interrupted"
    if is_interrupted and not last_round(repeated):
        return None
    stored = counted_like(stretch.stored, repeated)
    comparison = Comparison(stored, repeated, seeds=stretch.seeds)
    until = last_round(repeated) if is_interrupted else stretch.until
    for nudge in NUDGES:
        if comparison.needs_nudge:
            nudged = _train_one(spec.varied(lr=spec.lr * (1 + nudge)), setup, until, math.inf)
            comparison = dataclasses.replace(comparison, nudged=nudged)
    return comparison


def _train_one(spec: RunSpec, setup: Setup, until: int | None, deadline: float) -> Record:
    """Train a run to its end, to its evaluation in round `until`, or to the deadline."""

    def stop_if_due(tick: Tick) -> None:
        is_far_enough = tick.evaluation and until and tick.round >= until
        if is_far_enough or time.monotonic() > deadline:
            raise EnoughError

    device = torch.device(setup.device)
    with repeatable(device, deterministic=setup.deterministic):
        (record,) = execute_fleet([spec], device, stop_if_due, setup.compiled)
    return record


def _train_apart(instructions: str, setup: Setup, jobs: Jobs, seconds: float) -> Repeats | None:
    """Train in a new process with other instructions; return None if that process fails."""
    variables = {
        INSTRUCTIONS_VARIABLE: instructions.lower(),
        "PYTHONPATH": os.pathsep.join(sys.path),
    }
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "jobs.pickle")
        with path.open("wb") as file:
            pickle.dump(setup, file)  # apart from the jobs, which may need its plugins
            pickle.dump((jobs, seconds), file)
        # not with multiprocessing, which would execute the caller's script again
        command = [sys.executable, "-P", "-c", f"import {__name__} as m; m.serve()", str(path)]
        if subprocess.run(command, env=os.environ | variables, check=False).returncode:
            return None
        repeats: Repeats = pickle.loads(path.read_bytes())
        return repeats


def serve() -> None:
    """Train the jobs in the file that `_train_apart` has named, and put the results there."""
    show_warnings_as_messages()
    path = Path(sys.argv[1])
    with contextlib.suppress(KeyboardInterrupt):  # the parent gets it too, and reports it
        with path.open("rb") as file:
            pickle.load(file).apply()
            jobs, seconds = pickle.load(file)
        path.write_bytes(pickle.dumps(_train(jobs, seconds)))
        return
    sys.exit(1)
