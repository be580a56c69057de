"""Executes the runs of a suite on real nodes; process 0 evaluates and records them."""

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

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import Tensor

import teleport_kernels as tk
from teleport_bench import native
from teleport_bench.core.errors import UserError
from teleport_bench.core.seeds import BLOCK
from teleport_bench.distributed.nodes import Form, Nodes
from teleport_bench.distributed.wire import (
    PATIENCE,
    SILENCE,
    PeerError,
    TorchWire,
    Wire,
    World,
    expect,
    send,
)
from teleport_bench.engine.fleet import Fleet, Tick
from teleport_bench.execution.executors.choice import LocalExecutor
from teleport_bench.execution.executors.processes import follow_parent, forking
from teleport_bench.execution.progress import Meter
from teleport_bench.execution.runs import FleetResult, records_of, with_place
from teleport_bench.execution.units import Done, Setup, Unit
from teleport_bench.record.schema import Keep, RealNetwork, Record
from teleport_bench.spec.run import RunSpec

ROWS, VERDICT = 0, 1
"""Tags at an evaluation: rows for process 0, and its answer, whether the run is over."""


def begin(
    spec: RunSpec, wire: Wire, *, compiled: bool = False, **options: Any
) -> tuple[Fleet, Nodes]:
    """Return a fleet that evaluates the run, and this process's nodes. options: arguments of
    `Nodes`."""
    fleet = Fleet([spec], compiled=compiled)
    return fleet, Nodes(fleet.context, wire, compiled=fleet.engine == "compiled", **options)


def execute(
    spec: RunSpec,
    wire: Wire,
    *,
    compiled: bool = False,
    form: Form = "simple",
    on_tick: Callable[[Tick], None] = lambda _: None,
    keep: Keep | None = None,
) -> FleetResult:
    """Make a run together with the other processes, which call this with the same arguments.

    Only process 0 has outcomes in the result, and the models of `keep` (see `run_fleet`).
    `RealNetwork.seconds` does not include evaluations.
    """
    fleet, nodes = begin(spec, wire, compiled=compiled, form=form)
    evaluator = _Evaluator(fleet, nodes, on_tick) if wire.rank == 0 else None
    evaluated = {*nodes.run.evaluations(), *nodes.run.target_checks()}
    since = time.perf_counter()
    for t, tokens, state in nodes.rounds():
        if t in evaluated:
            spent = torch.tensor([time.perf_counter() - since, nodes.sent], dtype=torch.float64)
            rows = state["x"] if len(tokens) else torch.empty(0)
            over = evaluator.take(t, spent, rows) if evaluator else _report(wire, spent, rows)
            if over:
                wire.renew()  # the next rounds, whose receives are posted, will not happen
                break
            since = time.perf_counter()
        if evaluator and t % BLOCK == 0 and t < spec.rounds:
            evaluator.recorder.count(t, [nodes.run.holders(t // BLOCK)])
    return evaluator.result(keep) if evaluator else FleetResult(engine="distributed")


def _report(wire: Wire, spent: Tensor, rows: Tensor) -> bool:
    """Send the rows to process 0; returns whether the run is over."""
    send(wire, 0, ROWS, spent, rows)
    (over,) = expect(wire, 0, VERDICT, torch.empty(1, dtype=torch.bool))()
    return bool(over)


class _Evaluator:
    """Evaluates the rows of all processes in the same way as the simulator."""

    def __init__(self, fleet: Fleet, nodes: Nodes, on_tick: Callable[[Tick], None]) -> None:
        self._fleet, self._nodes, self._on_tick = fleet, nodes, on_tick
        self.recorder, self._last = fleet.recorder, 0
        self._seconds, self._sent = 0.0, 0.0

    def take(self, t: int, spent: Tensor, rows: Tensor) -> bool:
        """Evaluate after t rounds; tell all processes whether the run is over, and return it."""
        nodes, wire, k = self._nodes, self._nodes.wire, self._nodes.spec.n_active
        process: NDArray[np.int64] = nodes.process[nodes.holders(max(t - 1, 0))]
        x, spents = torch.empty(k, nodes.run.problem.n_params), [spent]
        x[torch.from_numpy(process == 0)] = rows.view(-1, x.shape[1])
        for other in range(1, wire.size):
            mine = torch.from_numpy(process == other)
            theirs, x[mine] = expect(wire, other, ROWS, spent, x[mine])()
            spents.append(theirs)
        if nodes.fused and 0 < t < nodes.spec.rounds:  # the next holders would mix
            x = tk.gossip_mix(x, nodes.run.graphs_after_faults.mixing(t - 1))
        self._seconds += max(float(each[0]) for each in spents)
        self._sent = sum(float(each[1]) for each in spents)
        self._on_tick(Tick((t - self._last) * k, t))
        self._last = t
        self._fleet.evaluate(t, x, self._on_tick)
        over = bool(self.recorder.over.all())
        for other in range(1, wire.size):
            send(wire, other, VERDICT, torch.tensor([over]))
        return over

    def result(self, keep: Keep | None) -> FleetResult:
        """Return the outcome of the run, which has ended."""
        (outcome,) = self.recorder.outcomes()
        phases = outcome.phases  # the rest of the time was spent on messages, and waiting for them
        phases["mix"] = max(0.0, self._seconds - phases["data"] - phases["gradient"])
        network = RealNetwork(
            processes=self._nodes.wire.size,
            form="fused" if self._nodes.fused else "simple",
            seconds=self._seconds,
            bytes_sent=int(self._sent),
        )
        models = self._fleet.models(rows=keep == "rows") if keep else None
        outcomes = [(self._fleet.runs[0], outcome)]
        return FleetResult(outcomes, models, engine="distributed", network=network)


LOST = 3
"""Exit code of a process that ends since another one is gone."""


class NodesExecutor:
    """Process 0 of a world: announces the next run, computes it with the others, and saves its
    record.

    world: the world of torchrun, or a world on this machine, for which this process starts the
    others. settings: see `World.join`. form: how tokens move.
    """

    def __init__(
        self,
        meter: Meter,
        world: World,
        setup: Setup,
        settings: str,
        form: Form = "simple",
        patience: float = PATIENCE,
    ) -> None:
        self._meter, self._form, self._patience = meter, form, patience
        self._setup, self._settings = setup, settings
        self._others: list[Any] = []
        self._told, self._running = 0, False
        self._wire: TorchWire | None = None
        self._world, self._store = world.open(patience)
        if World.of_environment() is not None:  # the processes are already waiting
            self._join()

    def _join(self) -> TorchWire:
        """Connect with the other processes, after starting them unless torchrun did."""
        if self._wire:
            return self._wire
        arguments = self._settings, self._patience
        # forked with `datasets` if the run's data have imported it: that takes seconds
        forks = forking(__name__, *({"datasets"} & sys.modules.keys()))
        for rank in range(1, self._world.size) if World.of_environment() is None else ():
            others = replace(self._world, rank=rank), self._setup, *arguments
            self._others.append(forks.Process(target=_other, args=others, daemon=True))
            self._others[-1].start()
        self._wire, self._store = self._world.join(self._store, *arguments)
        self._meter.note(f"{self._world.size} processes hold the nodes")
        return self._wire

    def map(self, units: Sequence[Unit], folder: Path, done: Done) -> None:
        # each run has its record before the next begins
        alone = [replace(unit, specs=(spec,)) for unit in units for spec in unit.specs]
        LocalExecutor(self._meter, execute=self._execute).map(alone, folder, done)

    def close(self) -> None:
        """Let the other processes end."""
        if self._wire and not self._running:
            with contextlib.suppress(RuntimeError):
                self._tell(None)
            for other in self._others:
                other.join(2.0)
        for other in self._others:
            other.terminate()
        for other in self._others:
            other.join()
        if dist.is_initialized():
            dist.destroy_process_group()

    def _tell(self, command: dict[str, Any] | None) -> None:
        self._store.set(f"run/{self._told}", json.dumps(command))
        self._told += 1

    def _execute(
        self,
        specs: Sequence[RunSpec],
        device: torch.device,
        on_tick: Callable[[Tick], None],
        compiled: bool,
        *_: object,
        keep: Keep | None = None,
    ) -> list[Record]:
        """Compute a run with the other processes. An error ends all processes."""
        wire, (spec,), began = self._join(), specs, time.perf_counter()
        options = {"compiled": compiled, "form": self._form, "keep": keep}
        self._tell({"spec": spec.model_dump(mode="json"), "options": options})
        self._running = True
        try:
            result = _make(wire, spec, options, on_tick)
            self._running = False
        except PeerError as error:
            raise PeerError(f"{error}{self._ends()}") from error
        return records_of(specs, result, device, time.perf_counter() - began)

    def _ends(self) -> str:
        """Describe how the processes ended that this one had started."""
        time.sleep(0.2)  # the system needs a moment to report the end
        for i, other in enumerate(self._others, 1):
            if (code := other.exitcode) not in (None, 0, LOST):
                how = f"by {signal.Signals(-code).name}" if code < 0 else f"with exit code {code}"
                return f"; process {i} ended {how}"
        return ""


def serve(world: World, settings: str, patience: float = PATIENCE) -> None:
    """Compute the runs that process 0 announces, until it announces the end."""
    world, store = world.open(patience)
    wire, store = world.join(store, settings, patience)
    store.set_timeout(datetime.timedelta(seconds=SILENCE))
    for told in itertools.count():
        try:
            command = json.loads(store.get(f"run/{told}"))
        except RuntimeError as error:
            raise PeerError("process 0 has stopped: see its last output") from error
        if command is None:
            break
        _make(wire, RunSpec.model_validate(command["spec"]), command["options"])
    dist.destroy_process_group()


def _make(
    wire: TorchWire,
    spec: RunSpec,
    options: dict[str, Any],
    on_tick: Callable[[Tick], None] = lambda _: None,
) -> FleetResult:
    if options["compiled"] and not native.available():
        raise UserError(
            f"process {wire.rank} lacks the compiled C++ that process 0 has: install the same "
            "package there, or run with --compile off"
        )
    try:
        result = execute(spec, wire, on_tick=on_tick, **options)
        wire.drain()
    except UserError:
        raise
    except Exception as error:  # the user's own algorithm or problem may raise anything
        raise UserError(
            f"run {spec.id} fails with {with_place(error)}; use `teleport-bench run` to record the "
            "failure and continue with the other runs"
        ) from error
    return result


def _other(world: World, setup: Setup, settings: str, patience: float) -> None:
    follow_parent()
    torch.set_num_threads(max(1, native.cores() // world.size))
    try:
        setup.apply()
        serve(world, settings, patience)
    except PeerError:  # process 0 says so
        sys.exit(LOST)
    except UserError as error:
        print(f"teleport-bench: process {world.rank}: {error}", file=sys.stderr)
        sys.exit(1)
