"""Executes runs on this machine and returns their records."""

from __future__ import annotations

import datetime
import gc
import os
import re
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from teleport_bench import native
from teleport_bench.core import trace
from teleport_bench.core.ambient import default_settings
from teleport_bench.core.errors import UserError, brief, counted, nearest
from teleport_bench.core.machine import cores
from teleport_bench.core.registry import refresh_versions, used_versions
from teleport_bench.engine.fleet import Fleet, Tick, fleet_bytes, group
from teleport_bench.engine.recorder import Evaluation, Outcome
from teleport_bench.execution import memory
from teleport_bench.execution.progress import Callback, Meter
from teleport_bench.problems.base import described
from teleport_bench.record.checkpoint import Checkpoint
from teleport_bench.record.provenance import code, environment, loaded
from teleport_bench.record.schema import Keep, Made, Models, RealNetwork, Record, check_keep
from teleport_bench.spec.run import Run, RunSpec


def run(
    spec: RunSpec,
    device: str | torch.device = "auto",
    compile: str = "auto",  # noqa: A002
    *,
    progress: bool = False,
    callbacks: Iterable[Callback] = (),
    keep: Keep | None = None,
) -> Record:
    """Execute one run and return its record, without writing files.

    Args:
        spec: The settings of the run.
        device: "cpu", "cuda", "cuda:N", or "auto" for CUDA if it is available.
        compile: "on" for C++ on the CPU or graphs on CUDA, "off" for plain PyTorch, or "auto" to
            use PyTorch with a warning if the C++ library is missing.
        progress: Whether to show a progress bar, on a terminal or in a notebook.
        callbacks: Objects that receive each evaluation and the record, such as `TensorBoard`.
        keep: The trained models to keep for `Record.state_dict`: "mean" for the mean of all nodes'
            models, "rows" for each active node's model too, or None.

    Returns:
        The record. A run that fails, diverges or is interrupted does not raise: its record has that
        `status`.

    Raises:
        UserError: Before anything runs, if the device or a setting is invalid.

    Example:
        >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
        >>> record = tb.run(spec, "cpu")
        >>> record.status
        'finished'
        >>> int(record.curves["rounds"][-1])
        5
    """
    records = run_fleet(
        [spec], device, compile=compile, progress=progress, callbacks=callbacks, keep=keep
    )
    return records[0]


@default_settings()
def run_fleet(
    specs: Iterable[RunSpec],
    device: str | torch.device = "auto",
    on_tick: Callable[[Tick], None] = lambda _: None,
    compile: str = "auto",  # noqa: A002
    *,
    progress: bool = False,
    callbacks: Iterable[Callback] = (),
    keep: Keep | None = None,
) -> list[Record]:
    """Execute several runs, batching compatible ones into one tensor program (a fleet).

    Args:
        specs: The runs to execute. Duplicates are executed once.
        device: "cpu", "cuda", "cuda:N", or "auto" for CUDA if it is available.
        on_tick: Called with the progress after each block of rounds and each evaluation.
        compile: "on" for C++ on the CPU or graphs on CUDA, "off" for plain PyTorch, or "auto" to
            use PyTorch with a warning if the C++ library is missing.
        progress: Whether to show a progress bar, on a terminal or in a notebook.
        callbacks: Objects that receive each evaluation and each record, such as `TensorBoard`.
        keep: The trained models to keep for `Record.state_dict`: "mean" for the mean of all nodes'
            models, "rows" for each active node's model too, or None.

    Returns:
        One record per spec, in order. A run that fails or diverges does not raise: its record has
        that `status`. After Ctrl-C or a notebook's stop button, unfinished runs have the status
        "interrupted" and their curves so far.

    Raises:
        UserError: Before anything runs, if the device or a setting is invalid, or if a problem
            cannot be built for a run's number of nodes.

    Example:
        >>> spec = tb.RunSpec(algorithm="dsgd", nodes=4, problem="quadratic", lr=0.1, rounds=5)
        >>> records = tb.run_fleet([spec.varied(lr=lr) for lr in (0.1, 0.01)], "cpu")
        >>> [(record.spec["lr"], record.status) for record in records]
        [(0.1, 'finished'), (0.01, 'finished')]
    """
    refresh_versions()
    _check_on_tick(on_tick)
    check_keep(keep)
    requested = _validate_specs(specs)
    distinct = list({spec.id: spec for spec in requested}.values())
    for spec in distinct:
        spec.check()
    torch_device = pick_device(device)
    limit_threads()
    compiled = pick_engine(compile, torch_device)
    records: dict[str, Record] = {}
    evaluations: list[Evaluation] = []  # of the running fleet, in case it is interrupted
    with Meter(show=progress, callbacks=callbacks) as meter:

        def forward_tick(tick: Tick) -> None:
            if tick.evaluation:
                evaluations.append(tick.evaluation)
            meter.tick(tick)
            on_tick(tick)

        meter.start(distinct)
        try:
            for fleet in group(distinct, fleet_bytes(torch_device)):
                meter.fleet(fleet)
                for record in execute_fleet(fleet, torch_device, forward_tick, compiled, keep=keep):
                    records[record.id] = record
                    meter.record(record)
                evaluations.clear()
        except KeyboardInterrupt:
            unfinished = [spec for spec in distinct if spec.id not in records]
            for record in _interrupted_records(unfinished, evaluations, torch_device):
                records[record.id] = record
                meter.record(record)
            n_finished = len(distinct) - len(unfinished)
            print(
                f"interrupted: {n_finished} of {counted(len(distinct), 'run')} had finished, the "
                "others have their curves so far",
                file=sys.stderr,
            )
    return [records[spec.id] for spec in requested]


def _check_on_tick(on_tick: object) -> None:
    """Raise UserError unless it is callable; the third argument of `run` is easily passed here."""
    if callable(on_tick):
        return
    is_mode = isinstance(on_tick, str) and on_tick in COMPILE_MODES
    remedy = f'write compile="{on_tick}"' if is_mode else "leave it out, or pass a function"
    raise UserError(
        f"on_tick, the third argument of run_fleet, must be a function, got {brief(on_tick)}: "
        f"{remedy}"
    )


def _interrupted_records(
    specs: Sequence[RunSpec], evaluations: Sequence[Evaluation], device: torch.device
) -> list[Record]:
    """Build the records of interrupted runs, with the curves of their evaluations so far."""
    curves: dict[str, dict[str, list[float]]] = {}
    for evaluation in evaluations:
        for spec, point in evaluation.points():
            if point["rounds"] == 0:  # also drops the earlier points of a run that started over
                curves[spec.id] = {name: [] for name in point}
            for name, value in point.items():
                curves[spec.id][name].append(value)
    records = []
    for record in failures(specs, "interrupted", device):
        changes = {"status": "interrupted", "error": None, "curves": curves.get(record.id, {})}
        records.append(record.model_copy(update=changes))
    return records


def _validate_specs(specs: object) -> list[RunSpec]:
    """Validate the specs again, since pydantic's `model_copy` and `model_construct` skip that."""
    expected = "expected a list of RunSpecs, as in run_fleet([spec]), got"
    # these can be iterated, too, but over their fields, keys or letters
    if isinstance(specs, RunSpec | Mapping | str) or not isinstance(specs, Iterable):
        raise UserError(f"{expected} {specs!r:.200}")
    valid_specs = []
    cache: dict[int | str, str] = {}  # shared, so that a user's module is hashed only once
    for i, spec in enumerate(specs):
        if not isinstance(spec, RunSpec):
            raise UserError(f"{expected} {type(spec).__name__} {spec!r:.200} at place {i}")
        try:
            valid_specs.append(spec.validated(cache))
        except UserError as error:
            raise UserError(f"run {i}: {error}") from None
    return valid_specs


@default_settings()
def execute_fleet(
    specs: Sequence[RunSpec],
    device: torch.device,
    on_tick: Callable[[Tick], None],
    compiled: bool,
    checkpoints: Path | None = None,
    note: Callable[[str], None] = lambda _: None,
    *,
    keep: Keep | None = None,
) -> list[Record]:
    """Execute one fleet, splitting it in halves if it does not fit into memory.

    Args:
        specs: Runs that can advance together, as `group` returns them.
        device: The device on which they run.
        on_tick: Called with the progress after each block of rounds and each evaluation.
        compiled: Whether to use C++ on the CPU, or graphs on CUDA, where possible.
        checkpoints: The folder in which checkpoints are saved and looked for, or None for none.
        note: Called with the reason if an existing checkpoint cannot be used.
        keep: The trained models that the records keep: "mean", "rows" or None.

    Returns:
        One record per spec, in order. An error is not raised, but stored in the records.
    """

    def execute_separately(parts: Iterable[Sequence[RunSpec]]) -> list[Record]:
        records = []
        for part in parts:
            records += execute_fleet(part, device, on_tick, compiled, checkpoints, note, keep=keep)
        return records

    began = time.perf_counter()
    if keep and specs[0].stop and len(specs) > 1:
        # In a fleet, a run trains on after it has reached its target, which would change its model.
        return execute_separately([spec] for spec in specs)

    result = _advance(specs, device, on_tick, compiled, checkpoints, note, keep)
    if result.short_of_memory:
        gc.collect()  # the failed fleet has reference cycles, which keep its tensors alive
        if len(specs) > 1:
            middle = len(specs) // 2
            # The halves are built anew, since an algorithm object may remember earlier rounds.
            return execute_separately([specs[:middle], specs[middle:]])
    seconds = time.perf_counter() - began
    if tracing := trace.current():
        tracing.add(specs[0].algorithm["name"], began, seconds, 0, runs=[s.id for s in specs])
    return records_of(specs, result, device, seconds)


@dataclass
class FleetResult:
    """The runs of a fleet with their outcomes, or the error that ended it."""

    outcomes: list[tuple[Run, Outcome]] | None = None
    """Each run with its curves; None if the fleet failed."""
    models: list[list[dict[str, Any]]] | None = None
    """For each run, the state dicts of its trained models; None unless they are kept."""
    error: str | None = None
    """The message of the error that ended the fleet."""
    short_of_memory: bool = False
    """Whether that error was a lack of memory, so that a smaller fleet may succeed."""
    engine: str | None = None
    """The name of the engine that computed the rounds, such as "compiled" or "torch"."""
    spent: float = 0.0
    """Seconds that earlier processes had spent up to the checkpoint from which the fleet
    resumed."""
    network: RealNetwork | None = None
    """Measurements of the network, if the run was executed on real nodes."""


def _advance(
    specs: Sequence[RunSpec],
    device: torch.device,
    on_tick: Callable[[Tick], None],
    compiled: bool,
    checkpoints: Path | None,
    note: Callable[[str], None],
    keep: Keep | None,
) -> FleetResult:
    """Advance the runs as one fleet; an error is returned in the result instead of raised."""
    result = FleetResult()
    runs: list[Run] = []
    checkpoint: Checkpoint | None = None
    fleet: Fleet | None = None
    try:
        runs = [spec.resolve() for spec in specs]
        memory.check(runs, device, compiled=compiled)
        fleet = Fleet(runs, device, compiled=compiled)
        result.engine = fleet.engine
        if checkpoints:
            checkpoint = Checkpoint(checkpoints, specs, _describe_origin(fleet, device), note)
        outcomes = fleet.advance(on_tick, checkpoint)
        if keep:
            result.models = fleet.models(rows=keep == "rows")
        result.outcomes = list(zip(runs, outcomes, strict=True))
    except Exception as error:  # an outside component, or its data, may raise anything
        result.error = with_place(error)
        if runs and memory.is_shortage(error):
            result.short_of_memory = True
            result.engine = None
            if fleet and len(runs) > 1:  # the halves repeat its rounds: take back the progress
                on_tick(Tick(-fleet.made * fleet.stack.n_rows, 0))
            shortage = memory.shortage(runs, device, compiled=compiled)
            result.error = f"{result.error}: the run {shortage}"
        if device.type == "cuda":  # the user may not know that "auto" has chosen CUDA
            remedy = 'to try the CPU, use --device cpu or device="cpu"'
            result.error += f"; it ran on CUDA ({device}): {remedy}"
    if checkpoint:
        result.spent = checkpoint.spent
    return result


def with_place(error: Exception) -> str:
    """Format an error as "Type: message (file.py:line)", naming the line that raised it."""
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__}: {error} ({Path(frame.filename).name}:{frame.lineno})"


def failures(specs: Sequence[RunSpec], error: str, device: torch.device) -> list[Record]:
    """Build the records of runs that ended without recording their own failure.

    Args:
        specs: The runs, for instance those of a process that was killed.
        error: The message for their records.
        device: The device on which they ran.

    Returns:
        One record per spec, with the status "failed".
    """
    return records_of(specs, FleetResult(error=error), device, 0.0)


def records_of(
    specs: Sequence[RunSpec], result: FleetResult, device: torch.device, seconds: float
) -> list[Record]:
    """Turn the result of a fleet into the records of its runs.

    Args:
        specs: The runs of the fleet.
        result: Their outcomes, in the same order, or the error that ended the fleet.
        device: The device on which they ran.
        seconds: The time that the fleet took in this process.

    Returns:
        One record per spec, in order.
    """
    provenance: dict[str, Any] = {
        "date": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "seconds": seconds + result.spent,
        "fleet": {"runs": len(specs), "rows": sum(spec.n_active for spec in specs)},
        "engine": result.engine,
        "environment": environment(device),
        "network": result.network,
    }
    records = []
    for i, spec in enumerate(specs):
        run_and_outcome = result.outcomes[i] if result.outcomes else None
        record = _build_record(spec, run_and_outcome, result.error, provenance)
        if result.models and record.status == "finished":
            record._models = Models(result.models[i])
        records.append(record)
    return records


def _build_record(
    spec: RunSpec,
    run_and_outcome: tuple[Run, Outcome] | None,
    error: str | None,
    provenance: Mapping[str, Any],
) -> Record:
    """Build one run's record, given the fields of `Made` that its whole fleet shares."""
    settings = spec.model_dump(mode="json")
    versions = dict(code())
    if plugins := used_versions(settings):
        versions["plugins"] = plugins
    if run_and_outcome is None:
        origin = Made(phases={}, code=versions, **provenance)
        return Record(id=spec.id, spec=settings, made=origin, status="failed", error=error)

    run, outcome = run_and_outcome
    versions |= run.problem.model_origin()
    origin = Made(phases=outcome.phases, code=versions, **provenance)
    try:
        problem = described(run.problem, spec.seed, spec.nodes)
    except UserError as fault:  # raised by a problem from outside the package
        return Record(id=spec.id, spec=settings, made=origin, status="failed", error=str(fault))
    return Record(
        id=spec.id,
        spec=settings,
        made=origin,
        status="finished" if outcome.diverged_at is None else "diverged",
        problem=problem,
        curves=outcome.curves,
        diverged_at=outcome.diverged_at,
        reached_at=outcome.reached_at,
    )


def _describe_origin(fleet: Fleet, device: torch.device) -> dict[str, Any]:
    """Describe all that decides a fleet's results besides its settings; a checkpoint must match."""
    spec = fleet.spec
    machine = environment(device)
    if fleet.engine == "compiled":  # its results have the same bits with any number of threads
        irrelevant = ("id", "cores", "threads")
        machine = {key: value for key, value in machine.items() if key not in irrelevant}
    return {
        "code": code(),
        "loaded": loaded(),
        "plugins": [used_versions(run.spec.model_dump(mode="json")) for run in fleet.runs],
        "model": fleet.runs[0].problem.model_origin(),
        "environment": machine,
        "engine": fleet.engine,
        "libraries": native.identity() if fleet.engine == "compiled" else None,
        "data": described(fleet.runs[0].problem, spec.seed, spec.nodes).get("data"),
    }


COMPILE_MODES = ("auto", "on", "off")


def pick_device(device: str | torch.device) -> torch.device:
    """Turn the name of a device into a device that exists on this machine.

    Args:
        device: "cpu", "cuda", "cuda:N", or "auto" for CUDA if it is available.

    Returns:
        The device.

    Raises:
        UserError: If the name is none of these, or the GPU does not exist.
    """
    name = str(device)
    if name == "auto":
        return torch.device("cuda" if torch.cuda.is_available() else "cpu")
    if name.partition(":")[0] == "mps":
        raise UserError(
            "the device 'mps', the GPU of a Mac, is not supported, since it has no float64, in "
            "which metrics are summed: use --device cpu"
        )
    match = re.fullmatch(r"cpu|cuda(?::([0-9]+))?", name)
    if not match:
        raise UserError(
            f"unknown device '{name}'{nearest(name, ['auto', 'cpu', 'cuda', 'cuda:0'])}"
        )
    if name != "cpu":
        count = torch.cuda.device_count() if torch.cuda.is_available() else 0
        if int(match[1] or 0) >= count:
            raise UserError(
                f"the device '{name}' does not exist: torch {torch.__version__} finds {count} "
                "CUDA devices; use --device cpu, or install a CUDA build of torch and its driver"
            )
    return torch.device(name)


def limit_threads() -> None:
    """Limit torch's threads to the cores that this process may use.

    By default torch ignores the limits of the control group and the Slurm task, so its threads
    would wait for each other.
    """
    if torch.get_num_threads() > cores():
        torch.set_num_threads(cores())


def be_deterministic() -> None:
    """Restrict torch to deterministic algorithms from now on.

    Runs on the CPU always use deterministic ones. On CUDA, a run then fails if it needs an
    operation for which torch has none.
    """
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # torch requires this
    torch.use_deterministic_algorithms(True)
    torch.backends.cudnn.benchmark = False


def pick_engine(mode: str, device: torch.device) -> bool:
    """Decide whether rounds should be compiled: as C++ on the CPU, as graphs on CUDA.

    Args:
        mode: "on", "off" or "auto". Without the C++ library, "auto" later falls back to PyTorch
            with a warning.
        device: The device of the runs.

    Returns:
        False for "off", otherwise True.

    Raises:
        UserError: If the mode is unknown, or if it is "on" on a CPU without the C++ library.
    """
    if mode not in COMPILE_MODES:
        raise UserError(f"unknown compile mode '{mode}'{nearest(str(mode), COMPILE_MODES)}")
    if mode == "on" and device.type == "cpu" and not native.available():
        raise UserError(
            "--compile on needs the compiled C++, which is missing: run python -m "
            "teleport_kernels.compile, or use --compile auto"
        )
    return mode != "off"
