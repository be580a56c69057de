"""Fleets: runs stacked as blocks of rows of one tensor and advanced together, round by round."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from teleport_bench import native
from teleport_bench.algorithms import State
from teleport_bench.core.ambient import default_settings, on
from teleport_bench.core.errors import UserError
from teleport_bench.core.objects import objects_of
from teleport_bench.core.seeds import BLOCK
from teleport_bench.engine.capturable import can_capture
from teleport_bench.engine.context import Context, Exchange, Phases
from teleport_bench.engine.cuda_graphs import GraphEngine
from teleport_bench.engine.draws import Draws, Stack
from teleport_bench.engine.evaluation_time import EvaluationWatch
from teleport_bench.engine.native import NativeEngine, computes
from teleport_bench.engine.pacing import Pacer
from teleport_bench.engine.recorder import Evaluation, Outcome, Recorder
from teleport_bench.engine.round import TorchEngine
from teleport_bench.problems.base import FleetProblem, worlds_of
from teleport_bench.record.checkpoint import Checkpoint
from teleport_bench.spec.run import Run, RunSpec, canonical, family_of


@dataclass(frozen=True)
class Tick:
    """Progress: the row rounds since the last tick, the present round, and the mean of a metric
    over the runs.

    evaluation: the values of all runs, if they have just been evaluated.
    """

    updates: int
    round: int
    metric: str | None = None
    value: float | None = None
    evaluation: Evaluation | None = None


class Fleet:
    """Runs as one tensor program; `fleet.group` finds runs that can advance together.

    runs: each a `Run` or its spec. compiled: compute rounds in C++ on the CPU, replayed from a
    tape, and as graphs on CUDA; otherwise in torch, also if the library lacks the problem. replay:
    False calls every round from Python.
    """

    @default_settings()
    def __init__(
        self,
        runs: Sequence[Run] | Sequence[RunSpec],
        device: torch.device | str = "cpu",
        *,
        compiled: bool = False,
        replay: bool = True,
    ) -> None:
        self.runs = [run.resolve() for run in runs]
        run = self.runs[0]
        self.spec = run.spec
        """The settings of the first run, for settings that all runs share."""
        self.stack = Stack.of([each.member for each in self.runs], torch.device(device))
        self.problem = run.problem.fleet(self.stack.members, self.stack.device)
        if not isinstance(self.problem, FleetProblem):
            kind = type(self.problem).__name__
            raise UserError(f"fleet of a problem must return a FleetProblem, got {kind}")
        if (wrong := self.spec.byzantine) and wrong.attack == "label_flip":
            self.problem.flip_labels([wrong.nodes(*w) for w in worlds_of(self.stack.members)])
        if run.objective_decay:
            self.problem.add_weight_decay(run.objective_decay)
        self.context = Context(
            run=run,
            problem=self.problem,
            stack=self.stack,
            draws=Draws(self.runs, self.stack, self.problem),
            phases=Phases(self.stack.device),
            shape=(self.stack.n_rows, run.problem.n_params),
            exchange=Exchange.of(self.runs, self.stack),
        )
        self.rounds = _engine(self.context, compiled=compiled, replay=replay)
        """The engine, which computes the rounds."""
        self.engine = self.rounds.name
        """Kind of the engine: "compiled", "graph" or "torch"."""
        self.made = 0
        """Number of rounds so far."""
        self.final: Tensor | None = None
        """(rows, P): the tokens when they were last evaluated."""
        self._due, self._checks = set(run.evaluations()), set(run.target_checks())
        self._stops = self._due | self._checks
        self._pacer = Pacer()
        self._slow_evaluations = EvaluationWatch(run, sorted(self._stops))

    @functools.cached_property
    def recorder(self) -> Recorder:
        """The metrics and costs of the runs."""
        return Recorder(self.runs, self.context, self.rounds.consensus)

    @property
    def phases(self) -> dict[str, float]:
        """Seconds spent so far, by phase."""
        return self.context.phases.seconds

    @default_settings()
    def advance(
        self,
        on_tick: Callable[[Tick], None] = lambda _: None,
        checkpoint: Checkpoint | None = None,
    ) -> list[Outcome]:
        """Compute all rounds, or the remaining ones after a checkpoint. Calls on_tick after each
        block of rounds and each evaluation."""
        draws, n_rounds, n_rows = self.context.draws, self.spec.rounds, self.stack.n_rows
        recorder = self.recorder
        with ExitStack() as around:
            around.enter_context(on(self.stack.device))
            if self.engine == "compiled":  # the library has its own threads
                around.enter_context(native.pool_alone())
            if saved := checkpoint.load() if checkpoint else None:
                begin, state = saved["round"], self._resume(saved)
                self.made = begin
                on_tick(Tick(begin * n_rows, begin))
                for earlier in recorder.evaluations:
                    on_tick(Tick(0, begin, evaluation=earlier))
            else:
                begin, state = 0, self.start()
                self.evaluate(0, state["x"], on_tick)
            around.enter_context(draws.drawing(begin // BLOCK, busy=self.rounds.busy))
            for start in range(begin // BLOCK * BLOCK, n_rounds, BLOCK):
                with self.context.phases("data"):
                    recorder.count(start, draws.take())
                resumed, end = max(start, begin), min(start + BLOCK, n_rounds)
                stops = self._stops & set(range(resumed + 1, end))
                for first, last in itertools.pairwise(sorted({resumed, end} | stops)):
                    if checkpoint is None:
                        state = self.rounds.advance(state, start, first, last)
                    else:
                        for stretch in self._pacer.stretches(first, last):
                            state = self.rounds.advance(state, start, *stretch)
                            if stretch[1] < last:
                                self._save_if_due(checkpoint, stretch[1], state)
                    self.made = last
                    on_tick(Tick((last - first) * n_rows, last))
                    self.evaluate(last, state["x"], on_tick)
                    self._slow_evaluations.check(last, self.phases)
                    if recorder.over.all():
                        on_tick(Tick((n_rounds - last) * n_rows, n_rounds))
                        return recorder.outcomes()
                    if checkpoint and last < n_rounds:
                        self._save_if_due(checkpoint, last, state)
        return recorder.outcomes()

    def _save_if_due(self, checkpoint: Checkpoint, t: int, state: State) -> None:
        """Save the state after t rounds, whose evaluation must be done, if it is time for that."""
        if checkpoint.due:
            saved = {"round": t, "state": state, "phases": self.phases}
            checkpoint.save(saved | {"recorder": self.recorder.keep()})

    def models(self, *, rows: bool = False) -> list[list[dict[str, Any]]]:
        """Return the trained models of each run as state dicts, after `advance`: the mean model,
        then with `rows` the model of each row."""
        assert self.final is not None, "the fleet has not advanced"
        assert self.recorder.mean is not None
        mean, n_runs = self.recorder.mean, len(self.runs)
        # in one call, so that all models share the tensors that are not trained
        states = self.problem.state_dicts(torch.cat([mean, self.final]) if rows else mean)
        models = [[state] for state in states[:n_runs]]
        if rows:
            for run, state in zip(self.stack.run.tolist(), states[n_runs:], strict=True):
                models[run].append(state)
        return models

    def evaluate(self, t: int, x: Tensor, on_tick: Callable[[Tick], None]) -> None:
        """Evaluate metrics after t rounds, if they are due or if a run has just reached its target.
        x: (rows, P), the tokens."""
        due = t in self._due
        if not due and t not in self._checks:
            return
        self.final, recorder = x, self.recorder
        known = recorder.look(t, x) if t in self._checks else {}
        if due or recorder.ending.any():
            metric, value = recorder.evaluate(t, x, known, all_runs=due) or (None, None)
            on_tick(Tick(0, t, metric, value, recorder.evaluations[-1]))

    def start(self) -> State:
        """The state before round 0."""
        context, stack = self.context, self.stack
        specs = [run.spec for run in self.runs]
        initial = dict[int, Tensor]()
        for seed in {spec.seed for spec in specs}:
            named, width = f"initial({seed}) of the problem", context.shape[1:]
            x = native.checked(named, self.problem.initial(seed), width, device=stack.device)
            if not bool(x.isfinite().all()):
                raise UserError(f"{named} must be finite, got {x[~x.isfinite()][0].item()}")
            initial[seed] = x
        x0 = torch.stack([initial[spec.seed] for spec in specs])
        state = context.run.algorithm.start(x0[stack.run], momentum=self.spec.remembers)
        state = context.checked(state, "start")
        nodes = [spec.nodes for spec in specs]
        if shape := context.run.buffer(stack.n_rows, sum(nodes)):
            state["momentum"] = x0.new_zeros(shape)
        return state

    def _resume(self, saved: Mapping[str, Any]) -> State:
        """Continue from a checkpoint, and return the state of the algorithm in it."""
        self.recorder.restore(saved["recorder"])
        self.context.phases.seconds = saved["phases"]
        state = {name: x.to(self.stack.device) for name, x in saved["state"].items()}
        return self.context.checked(state, "the checkpoint")


def _engine(context: Context, *, compiled: bool, replay: bool) -> TorchEngine:
    """Return the fastest engine for the device and the problem, or torch if not compiled."""
    problem = context.problem
    if compiled and context.stack.device.type == "cuda":
        if replay and can_capture(context):
            return GraphEngine(context)
    elif compiled and context.run.spec.precision != "bf16":
        rows = native.Rows(context.stack.member_row)
        if native.available() and computes(problem) and problem.compile(rows):
            # torch clips the gradients, and a tape only holds calls of the library
            return NativeEngine(context, rows, replay=replay and not context.run.spec.clip)
    return TorchEngine(context)


FLEET_BYTES = 4 * 2**20
"""Parameters advanced together, so that a fleet's tensors stay in cache: measured on two cores with
32 MiB of cache, 4 MiB is three times as fast as 64 MiB. A single run may be larger."""

CUDA_FLEET_BYTES = 2**31
"""The same on a GPU. Gradient, momentum, the mixed rows and activations take several times as much;
if they do not fit, runs advance by halves."""

MAX_PERIOD = 64
"""Rounds after which the graphs of a fleet repeat: each of them needs a matrix for all runs."""

OWN = {"nodes", "active", "share", "topology", "lr", "schedule", "seed", "message_loss", "losses"}
"""Settings in which the runs of a fleet may differ."""


def fleet_bytes(device: torch.device) -> int:
    """Upper limit on the parameters of a fleet. It does not depend on the machine, so that every
    machine cuts a suite into the same fleets."""
    return FLEET_BYTES if device.type == "cpu" else CUDA_FLEET_BYTES


@dataclass
class _OpenFleet:
    """A fleet that is being filled, with the bytes of its parameters and its period."""

    specs: list[RunSpec] = field(default_factory=list)
    size: int = 0
    period: int = 1


def group(specs: Sequence[RunSpec], most: int | None = None) -> list[list[RunSpec]]:
    """Group runs into fleets.

    The runs of a fleet have the same settings except OWN, and their graphs repeat after at most
    MAX_PERIOD rounds. most: upper limit on the bytes of its parameters, FLEET_BYTES if None; a
    single run may have more.
    """
    most = FLEET_BYTES if most is None else most
    alike: dict[tuple[str, tuple[int, ...]], list[_OpenFleet]] = {}
    needs: dict[object, tuple[list[_OpenFleet], int, int]] = {}
    keys: dict[object, object] = {}
    for spec in specs:
        # a run needs as much with any seed and step size
        if (family := family_of(spec)) not in keys:
            shared = canonical(spec.model_dump(mode="json", exclude={"seed", "lr"}))
            keys[family] = shared, objects_of(spec.problem)
        if (like := keys[family]) not in needs:
            run = spec.resolve()
            period = run.graphs_after_faults.period
            settings = canonical(spec.model_dump(mode="json", exclude=OWN))
            # a row counts at least as much as its part of the matrices of a period, or of a block
            size = spec.n_active * max(run.problem.n_params, period or BLOCK) * 4
            fleets = alike.setdefault((settings, objects_of(spec.problem)), [])
            needs[like] = fleets, size, period or 1
        fleets, size, period = needs[like]
        for fleet in fleets:
            together = math.lcm(fleet.period, period)
            if fleet.size + size <= most and together <= max(MAX_PERIOD, fleet.period, period):
                break
        else:
            fleet, together = _OpenFleet(), period
            fleets.append(fleet)
        fleet.specs.append(spec)
        fleet.size, fleet.period = fleet.size + size, together
    return [fleet.specs for fleets in alike.values() for fleet in fleets]
