"""Executes one run on real nodes. Process 0 evaluates it."""

from __future__ import annotations

import enum
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from teleport_bench.core.earlier_names import keep_earlier_names
from teleport_bench.core.seeds import BLOCK
from teleport_bench.distributed.collectives import barrier
from teleport_bench.distributed.connections import Wire, expect, send
from teleport_bench.distributed.process_rounds import Form, Nodes
from teleport_bench.distributed.reports import merge_reports
from teleport_bench.distributed.run_checkpoints import Part, gather_parts, resume_parts
from teleport_bench.engine.fleet import Fleet, Tick
from teleport_bench.execution.fleets import FleetResult, describe_origin
from teleport_bench.native.tape import is_built_in
from teleport_bench.record.checkpoint import Checkpoint
from teleport_bench.record.schema import Keep, RealNetwork
from teleport_bench.spec.run import RunSpec
from teleport_bench.topologies import means

ROWS = 0
"""The tag of the parameters that each process sends to process 0 for an evaluation."""

VERDICT = 1
"""The tag of the message by which process 0 tells the others what follows an evaluation."""


class _Verdict(enum.IntEnum):
    """What all processes do after an evaluation."""

    CONTINUE = 0
    STOP = 1
    SAVE = 2


def set_up_run(
    spec: RunSpec, wire: Wire, *, compiled: bool = False, **options: Any
) -> tuple[Fleet, Nodes]:
    """Set up a run in this process.

    Args:
        spec: The run.
        wire: The connections of this process.
        compiled: Whether to compute in C++ where that is possible.
        **options: Further arguments of `Nodes`.

    Returns:
        A `Fleet` with only this run, which is used to evaluate it, and the nodes of this process.
    """
    fleet = Fleet([spec], compiled=compiled)
    algorithm = fleet.context.run.algorithm
    if algorithm.communication == "server" and is_built_in(algorithm):
        # The server answers the next clients. A user's step may still need the answer itself.
        options["form"] = "fused"
    return fleet, Nodes(fleet.context, wire, compiled=fleet.engine == "compiled", **options)


def execute(
    spec: RunSpec,
    wire: Wire,
    *,
    compiled: bool = False,
    form: Form = "simple",
    on_tick: Callable[[Tick], None] = lambda _: None,
    keep: Keep | None = None,
    checkpoints: Path | None = None,
    note: Callable[[str], None] = lambda _: None,
) -> FleetResult:
    """Execute a run together with the other processes, which make the same call.

    Args:
        spec: The run.
        wire: The connections of this process.
        compiled: Whether to compute in C++ where that is possible.
        form: How models move between nodes: "simple" or "fused".
        on_tick: Called in process 0 with the progress.
        keep: The final models to return: "mean" for the mean model, "rows" for each local model
            too, or None.
        checkpoints: The folder in which process 0 saves the state of all processes, and from which
            the run resumes; None for none.
        note: Called in process 0 with the reason if an existing checkpoint cannot be used.

    Returns:
        In process 0 the outcome, the kept models, and the measured time (without evaluations) and
        traffic. In other processes an empty result.
    """
    fleet, nodes = set_up_run(spec, wire, compiled=compiled, form=form)
    nodes.watch_steps()
    evaluator = _Evaluator(fleet, nodes, on_tick) if wire.rank == 0 else None
    evaluation_rounds = {*nodes.run.evaluations(), *nodes.run.target_checks()}
    saved = evaluator.resume(checkpoints, note) if evaluator and checkpoints else None
    begin, first_state = resume_parts(nodes, saved)
    if begin:
        evaluation_rounds.remove(begin)  # the checkpoint has it
    resumed = time.perf_counter()
    for t, tokens, state in nodes.rounds(begin, first_state):
        if t == begin:
            fleet.watch_variables()
        if t in evaluation_rounds:
            nodes.finish(state)
            seconds = time.perf_counter() - resumed
            report = nodes.reports.take()
            costs = torch.tensor([seconds, nodes.sent, len(report)], dtype=torch.float64)
            rows = state["x"] if len(tokens) else torch.empty(0, dtype=spec.dtype)
            parts = costs, rows, report
            verdict = evaluator.take(t, *parts) if evaluator else _report(wire, *parts)
            if verdict is _Verdict.STOP:
                wire.renew()  # cancels the receives that were posted for the next rounds
                break
            if verdict is _Verdict.SAVE:
                saved = gather_parts(fleet, nodes, t, state)
                if evaluator:
                    evaluator.save(t, saved)
                barrier(wire)  # so that saving does not count as the time of a round
            resumed = time.perf_counter()
        if evaluator and (t % BLOCK == 0 or t == begin) and t < spec.rounds:
            evaluator.recorder.count(t - t % BLOCK, [nodes.run.holders(t // BLOCK)])
    return evaluator.result(keep) if evaluator else FleetResult(engine="distributed")


def _report(wire: Wire, costs: Tensor, rows: Tensor, report: Tensor) -> _Verdict:
    """Send this process's costs, models and report to process 0, and return its verdict."""
    send(wire, 0, ROWS, costs, rows)
    send(wire, 0, ROWS, report)
    (verdict,) = expect(wire, 0, VERDICT, torch.empty(1, dtype=torch.uint8))()
    return _Verdict(int(verdict))


class _Evaluator:
    """Evaluates the models of all processes in the same way as the simulator."""

    def __init__(self, fleet: Fleet, nodes: Nodes, on_tick: Callable[[Tick], None]) -> None:
        self._fleet = fleet
        self._nodes = nodes
        self._on_tick = on_tick
        self.recorder = fleet.recorder
        self._counted = self.recorder.tally.count_calls() if nodes.reports.counts_calls else None
        self._last_round = 0
        self._seconds = 0.0
        self._sent = 0.0
        self._checkpoint: Checkpoint | None = None

    def resume(self, folder: Path, note: Callable[[str], None]) -> list[Part] | None:
        """Keep checkpoints in a folder; continue from the one there, and return its parts."""
        origin = describe_origin(self._fleet, torch.device("cpu"))
        origin |= {"processes": self._nodes.wire.size, "fused": self._nodes.fused}
        self._checkpoint = Checkpoint(folder, [self._nodes.spec], origin, note)
        saved = self._checkpoint.load()
        if saved is None:
            return None
        self._fleet.restore_progress(saved, self._on_tick)
        self._last_round = saved["round"]
        self._seconds = saved["seconds"]
        return list(saved["parts"])

    def save(self, t: int, parts: list[Part] | None) -> None:
        """Save the checkpoint that is due after t rounds, or leave it out if it has no parts."""
        assert self._checkpoint is not None
        if parts is None:
            self._checkpoint.postpone()
        else:
            progress = self._fleet.progress(t)
            self._checkpoint.save(progress | {"parts": parts, "seconds": self._seconds})

    def take(self, t: int, spent: Tensor, rows: Tensor, report: Tensor) -> _Verdict:
        """Evaluate after t rounds; tell all processes what follows, and return it."""
        nodes = self._nodes
        wire = nodes.wire
        k = nodes.spec.n_active
        process: NDArray[np.int64] = nodes.process[nodes.holders(max(t - 1, 0))]
        x = torch.empty(k, nodes.run.problem.n_params, dtype=nodes.spec.dtype)
        # for each process: seconds since the last evaluation, total bytes, length of its report
        all_costs = [spent]
        reports = [report]
        x[torch.from_numpy(process == 0)] = rows.view(-1, x.shape[1])
        for other in range(1, wire.size):
            held = torch.from_numpy(process == other)
            their_costs, x[held] = expect(wire, other, ROWS, spent, x[held])()
            all_costs.append(their_costs)
            reports += expect(wire, other, ROWS, report.new_empty(int(their_costs[2])))()
        logged, calls = merge_reports(reports, k)
        self._fleet.context.logged.update(logged)
        if self._counted is not None:
            self._counted.doubt = self._counted.doubt or nodes.facts.calls.seen(t).doubt
            for of_round in calls:
                self._counted.append(of_round)
        if nodes.fused and 0 < t < nodes.spec.rounds:  # the fused form defers this gossip
            x = means.gossip(x, nodes.run.graphs_after_faults.mixing(t - 1))
        self._seconds += max(float(each[0]) for each in all_costs)
        self._sent = sum(float(each[1]) for each in all_costs)
        self._on_tick(Tick((t - self._last_round) * k, t))
        self._last_round = t
        self._fleet.evaluate(t, x, self._on_tick)
        verdict = _Verdict.CONTINUE
        if self.recorder.ended.all():
            verdict = _Verdict.STOP
        elif self._checkpoint and self._checkpoint.due and 0 < t < nodes.spec.rounds:
            verdict = _Verdict.SAVE
        for other in range(1, wire.size):
            send(wire, other, VERDICT, torch.tensor([verdict], dtype=torch.uint8))
        return verdict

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
        rows_per_process = max(1, self._fleet.stack.n_rows // self._nodes.wire.size)
        gradients = self._fleet.describe_gradients(rows_per_process)
        spent = self._checkpoint.spent if self._checkpoint else 0.0
        return FleetResult(
            outcomes,
            models,
            engine="distributed",
            gradients=gradients,
            spent=spent,
            network=network,
        )


keep_earlier_names(__name__)
