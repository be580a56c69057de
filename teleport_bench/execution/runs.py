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

    `RunSpec` has the settings, `run_fleet` the options.
    """
    options: Any = {"progress": progress, "callbacks": callbacks, "keep": keep}
    return run_fleet([spec], device, compile=compile, **options)[0]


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
    """Execute runs, compatible ones in lockstep, and return their records in the order of the
    specs.

    specs: any iterable; equal specs are one run. device: as in `pick_device`. on_tick: called with
    the progress. compile: as in `pick_engine`. progress: show a bar, on a terminal or in a
    notebook. callbacks: follow the curves, see `Callback`. keep: the trained models that
    `Record.state_dict` then returns: "mean" for the mean model, "rows" for the models of all rows,
    too.

    The record of a run has a status, such as "failed" or "diverged". After an interrupt (Ctrl-C, or
    the notebook's stop button) all records are returned as well: unfinished runs have the status
    "interrupted" and their curves so far. Raises UserError, before anything runs, for an unknown
    device, invalid settings or a problem that does not exist for these nodes.
    """
    refresh_versions()
    _check_on_tick(on_tick)
    check_keep(keep)
    wanted = _validated(specs)
    distinct = list({spec.id: spec for spec in wanted}.values())
    for spec in distinct:
        spec.check()
    on = pick_device(device)
    limit_threads()
    compiled = pick_engine(compile, on)
    records: dict[str, Record] = {}
    seen: list[Evaluation] = []
    with Meter(show=progress, callbacks=callbacks) as meter:

        def tick(step: Tick) -> None:
            if step.evaluation:
                seen.append(step.evaluation)
            meter.tick(step)
            on_tick(step)

        meter.start(distinct)
        try:
            for fleet in group(distinct, fleet_bytes(on)):
                meter.fleet(fleet)
                for record in execute_fleet(fleet, on, tick, compiled, keep=keep):
                    records[record.id] = record
                    meter.record(record)
                seen.clear()
        except KeyboardInterrupt:
            left = [spec for spec in distinct if spec.id not in records]
            for record in _interrupted(left, seen, on):
                records[record.id] = record
                meter.record(record)
            ended = f"{len(distinct) - len(left)} of {counted(len(distinct), 'run')} had finished"
            print(f"interrupted: {ended}, the others have their curves so far", file=sys.stderr)
    return [records[spec.id] for spec in wanted]


def _check_on_tick(on_tick: object) -> None:
    """Refuse what cannot be called, such as the mode that is the third argument of `run`."""
    if callable(on_tick):
        return
    is_mode = isinstance(on_tick, str) and on_tick in COMPILE_MODES
    remedy = f'write compile="{on_tick}"' if is_mode else "leave it out, or pass a function"
    raise UserError(
        f"on_tick, the third argument of run_fleet, must be a function, got {brief(on_tick)}: "
        f"{remedy}"
    )


def _interrupted(
    specs: Sequence[RunSpec], seen: Sequence[Evaluation], device: torch.device
) -> list[Record]:
    """Return the records of interrupted runs. seen: the evaluations of the runs."""
    curves: dict[str, dict[str, list[float]]] = {}
    for spec, point in (pair for evaluation in seen for pair in evaluation.points()):
        if point["rounds"] == 0:  # also if a run started over
            curves[spec.id] = {name: [] for name in point}
        for name, value in point.items():
            curves[spec.id][name].append(value)
    changes = {"status": "interrupted", "error": None}
    return [
        record.model_copy(update=changes | {"curves": curves.get(record.id, {})})
        for record in failures(specs, "interrupted", device)
    ]


def _validated(specs: object) -> list[RunSpec]:
    """Return the specs of any iterable, validated again, since `model_copy` and `model_construct`
    do not."""
    expected = "expected a list of RunSpecs, as in run_fleet([spec]), got"
    # these can be iterated, too, but over their fields, keys or letters
    if isinstance(specs, RunSpec | Mapping | str) or not isinstance(specs, Iterable):
        raise UserError(f"{expected} {specs!r:.200}")
    found, seen = [], dict[int | str, str]()
    for i, spec in enumerate(specs):
        if not isinstance(spec, RunSpec):
            raise UserError(f"{expected} {type(spec).__name__} {spec!r:.200} at place {i}")
        try:
            found.append(spec.validated(seen))
        except UserError as error:
            raise UserError(f"run {i}: {error}") from None
    return found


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
    """Execute runs that advance in lockstep (see `group`), by halves if they do not fit into memory
    together, and return their records. checkpoints: the folder for them; None to make none. note:
    called with the reason if a checkpoint cannot be used. keep: see `run_fleet`."""
    began = time.perf_counter()
    options = device, on_tick, compiled, checkpoints, note
    if keep and specs[0].stop and len(specs) > 1:  # in a fleet, a run trains on after its target
        return [record for spec in specs for record in execute_fleet([spec], *options, keep=keep)]

    result = _advance(specs, device, on_tick, compiled, checkpoints, note, keep)
    if result.short_of_memory:
        gc.collect()  # the fleet's tensors refer to each other: free them before there are others
        if len(specs) > 1:
            middle = len(specs) // 2
            # built again, since an algorithm may keep values of the rounds that it has made
            first = execute_fleet(specs[:middle], *options, keep=keep)
            return first + execute_fleet(specs[middle:], *options, keep=keep)
    seconds = time.perf_counter() - began
    if tracing := trace.current():
        tracing.add(specs[0].algorithm["name"], began, seconds, 0, runs=[s.id for s in specs])
    return records_of(specs, result, device, seconds)


@dataclass
class FleetResult:
    """The runs of a fleet with their outcomes, or the error that ended it."""

    outcomes: list[tuple[Run, Outcome]] | None = None
    models: list[list[dict[str, Any]]] | None = None  # from `Fleet.models`, if kept
    error: str | None = None
    short_of_memory: bool = False
    engine: str | None = None
    spent: float = 0.0  # seconds that the fleet had taken at the checkpoint from which it resumes
    network: RealNetwork | None = None


def _advance(
    specs: Sequence[RunSpec],
    device: torch.device,
    on_tick: Callable[[Tick], None],
    compiled: bool,
    checkpoints: Path | None,
    note: Callable[[str], None],
    keep: Keep | None,
) -> FleetResult:
    """Advance the runs as one fleet. The result contains any error."""
    result, runs, checkpoint, fleet = FleetResult(), list[Run](), None, None
    try:
        runs = [spec.resolve() for spec in specs]
        memory.check(runs, device, compiled=compiled)
        fleet = Fleet(runs, device, compiled=compiled)
        result.engine = fleet.engine
        if checkpoints:
            checkpoint = Checkpoint(checkpoints, specs, _made_by(fleet, device), note)
        outcomes = fleet.advance(on_tick, checkpoint)
        result.models = fleet.models(rows=keep == "rows") if keep else None
        result.outcomes = list(zip(runs, outcomes, strict=True))
    except Exception as error:  # an outside component, or its data, may raise anything
        result.error = with_place(error)
        if runs and memory.is_shortage(error):
            result.short_of_memory, result.engine = True, None
            if fleet and len(runs) > 1:  # its rounds are made again
                on_tick(Tick(-fleet.made * fleet.stack.n_rows, 0))
            shortage = memory.shortage(runs, device, compiled=compiled)
            result.error = f"{result.error}: the run {shortage}"
        if device.type == "cuda":  # "auto" chooses it without a word
            remedy = 'to try the CPU, use --device cpu or device="cpu"'
            result.error += f"; it ran on CUDA ({device}): {remedy}"
    if checkpoint:
        result.spent = checkpoint.spent
    return result


def with_place(error: Exception) -> str:
    """Return an error with its type and place."""
    where = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__}: {error} ({Path(where.filename).name}:{where.lineno})"


def failures(specs: Sequence[RunSpec], error: str, device: torch.device) -> list[Record]:
    """Return the records of runs whose processes were killed before they could record a failure."""
    return records_of(specs, FleetResult(error=error), device, 0.0)


def records_of(
    specs: Sequence[RunSpec], result: FleetResult, device: torch.device, seconds: float
) -> list[Record]:
    """Return the records of a fleet. seconds: the fleet's time in this process."""
    made: dict[str, Any] = {
        "date": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "seconds": seconds + result.spent,
        "fleet": {"runs": len(specs), "rows": sum(spec.n_active for spec in specs)},
        "engine": result.engine,
        "environment": environment(device),
        "network": result.network,
    }
    records = [
        _record(spec, result.outcomes[i] if result.outcomes else None, result.error, made)
        for i, spec in enumerate(specs)
    ]
    for record, models in zip(records, result.models or (), strict=False):
        if record.status == "finished":
            record._models = Models(models)
    return records


def _record(
    spec: RunSpec, ended: tuple[Run, Outcome] | None, error: str | None, made: Mapping[str, Any]
) -> Record:
    """Return the record of one run. made: the common fields of `Made` for the run's fleet."""
    settings = spec.model_dump(mode="json")
    by = code() | ({"plugins": used} if (used := used_versions(settings)) else {})
    if ended:
        by |= ended[0].problem.model_origin()
    common = {
        "id": spec.id,
        "spec": settings,
        "made": Made(phases=ended[1].phases if ended else {}, code=by, **made),
    }
    if ended is None:
        return Record(status="failed", error=error, **common)
    run, outcome = ended
    try:
        problem = described(run.problem, spec.seed, spec.nodes)
    except UserError as fault:  # raised by a problem from outside the package
        return Record(status="failed", error=str(fault), **common)
    return Record(
        status="finished" if outcome.diverged_at is None else "diverged",
        problem=problem,
        curves=outcome.curves,
        diverged_at=outcome.diverged_at,
        reached_at=outcome.reached_at,
        **common,
    )


def _made_by(fleet: Fleet, device: torch.device) -> dict[str, Any]:
    """Return everything that determines a fleet's floats, except the settings of its runs."""
    spec, machine = fleet.spec, environment(device)
    if fleet.engine == "compiled":  # its results have the same bits with any number of threads
        machine = {k: v for k, v in machine.items() if k not in ("id", "cores", "threads")}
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
    """Return the device with this name: auto (cuda if it exists), cpu, cuda or cuda:N. Raises
    UserError for another name, and for a missing GPU."""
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
    """Limit torch's threads to the cores that this process may use. By default torch ignores the
    limits of the control group and the Slurm task, and threads would wait for each other."""
    if torch.get_num_threads() > cores():
        torch.set_num_threads(cores())


def be_deterministic() -> None:
    """Restrict torch to deterministic algorithms from now on. Runs on the CPU always use
    deterministic ones; on CUDA, a run fails if torch has none."""
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # torch requires this
    torch.use_deterministic_algorithms(True)
    torch.backends.cudnn.benchmark = False


def pick_engine(mode: str, device: torch.device) -> bool:
    """Return whether rounds are compiled: as C++ on the CPU, as graphs on CUDA. mode: "on", "off"
    or "auto"; without the C++ library, "on" raises UserError, and "auto" warns and uses torch."""
    if mode not in COMPILE_MODES:
        raise UserError(f"unknown compile mode '{mode}'{nearest(str(mode), COMPILE_MODES)}")
    if mode == "on" and device.type == "cpu" and not native.available():
        raise UserError(
            "--compile on needs the compiled C++, which is missing: run python -m "
            "teleport_kernels.compile, or use --compile auto"
        )
    return mode != "off"
