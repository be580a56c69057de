"""The project's own rounds as programs that can be timed, and the timer of any such program."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np
import torch
from rivals import now
from torch import Tensor

from teleport_bench import Compressor, RunSpec, native
from teleport_bench.core import references
from teleport_bench.data.in_memory import dataset_of
from teleport_bench.engine.fleet import Fleet
from teleport_kernels.roofline import seconds

SAMPLE_SECONDS = 0.04
"""A timed run has so many rounds that it takes from one to four times this long."""
MOST = 2**14
"""Limit on the rounds of a timed run."""
MOST_WARM_UPS = 8
"""Limit on the runs before the first timed one, since some rounds are never captured."""


class Program(Protocol):
    """A program whose rounds are timed."""

    rows: int
    """Number of node-updates in a round."""
    engine: str

    def advance(self, rounds: int) -> tuple[float, Tensor]:
        """Make two or more rounds from the start. Return the mean seconds of those after the first,
        which allocates memory and draws random choices in advance, and the (rows, P) tokens."""


class RoundTimer:
    """Returns the seconds of one round, as the mean over a run of `rounds` rounds.

    By default these are a power of four. From 64 on, they are whole blocks of random choices.
    """

    def __init__(self, program: Program, rounds: int | None = None, *, brief: bool = False) -> None:
        self.program = program
        self.rounds = rounds or 1
        self._is_brief = brief
        self._warm_up()
        while not rounds and self.rounds < MOST and self() * self.rounds < SAMPLE_SECONDS:
            self.rounds *= 4
            self._warm_up()

    def _warm_up(self) -> None:
        """Run until a run of this length records and captures nothing more."""
        self()
        if self._is_brief or not isinstance(self.program, Ours) or self.program.engine != "graph":
            return
        # Each matrix of a period has a graph for each of two buffers, with which runs may begin in
        # turn. So only two runs in a row without a capture show that none is left.
        counts = [self.program.count_unreplayed()]
        while len(counts) < MOST_WARM_UPS and counts[-3:] != 3 * counts[-1:]:
            self()
            counts.append(self.program.count_unreplayed())

    def __call__(self) -> float:
        return self.program.advance(1 + self.rounds)[0]


class Ours:
    """Rounds of teleport_bench. The first run of a length records a tape, a graph or a module's
    trace, which later ones replay, as a long run does from its 65th round on."""

    def __init__(self, spec: RunSpec, device: torch.device, compiled: bool = True) -> None:
        self.device, self.rows = device, spec.n_active
        self._spec = spec.varied(eval_at=(1,))
        self._compiled = compiled
        self._fleet = self._build(2)
        self.engine = self._fleet.engine
        self.initial = self._fleet.problem.initial(spec.seed)

    def _build(self, rounds: int) -> Fleet:
        fleet = quiet(Fleet([lasting(self._spec, rounds)], self.device, compiled=self._compiled))
        fleet.problem.expect_rounds(MOST)  # a short run would not trace its module
        return fleet

    def count_unreplayed(self) -> int:
        """Count the rounds of this length's runs that had no CUDA graph yet."""
        return self._fleet.round_engine.n_unreplayed

    def describe_gradients(self) -> str:
        """Name the backend of the gradients in a long run, without its reasons."""
        return re.split("[;:,]", self._fleet.problem.backend.plan.describe(self.rows, MOST))[0]

    def advance(self, rounds: int) -> tuple[float, Tensor]:
        if rounds != self._fleet.spec.rounds:
            self._fleet = self._build(rounds)
        ticks: dict[int, list[float]] = defaultdict(list)
        self._fleet.advance(lambda tick: ticks[tick.round].append(now(self.device)))
        assert self._fleet.made == rounds, "the run has diverged, and ended early"
        # an evaluated round has a tick before its evaluation, and one after it
        taken = ticks[rounds][0] - ticks[1][-1]
        return taken / (rounds - 1), self._fleet.final.clone()


class Compressing:
    """Only the compressor of a round."""

    engine = "compiled"

    def __init__(self, compressor: Compressor, x: Tensor) -> None:
        self.rows, self._out = len(x), torch.empty_like(x)
        key = torch.arange(self.rows)
        self._call = native.compress(compressor, x, key, native.Rows(key), self._out)

    def advance(self, rounds: int) -> tuple[float, Tensor]:
        self._call()
        return seconds(self._call, self._out.device, rounds - 1), self._out


class Runs:
    """Fleets of teleport_bench, one after the other. Building them and every round is timed."""

    def __init__(self, parts: Sequence[Sequence[RunSpec]], device: torch.device, compiled=True):
        self.parts, self.device, self.compiled = parts, device, compiled
        self.rows = sum(spec.n_active for part in parts for spec in part)
        fleet = Fleet([spec for part in parts for spec in part], device, compiled=compiled)
        self.engine, self.problem = fleet.engine, fleet.problem

    def advance(self, rounds: int) -> tuple[float, Tensor]:
        tokens, evaluated = [], 0.0
        began = now(self.device)
        for part in self.parts:
            specs = [lasting(spec, rounds) for spec in part]
            fleet = quiet(Fleet(specs, self.device, compiled=self.compiled))
            fleet.advance()
            tokens.append(fleet.final.clone())
            evaluated += fleet.phases["metric"]
        return (now(self.device) - began - evaluated) / rounds, torch.cat(tokens)


def lasting(spec: RunSpec, rounds: int) -> RunSpec:
    """Return the run with another number of rounds, and evaluations only at its start and end."""
    return spec.model_copy(update={"rounds": rounds, "eval_every": rounds})


def quiet(fleet: Fleet) -> Fleet:
    """Return the fleet without evaluations, which would take longer than its rounds."""
    nothing = torch.zeros(len(fleet.runs), device=fleet.stack.device)
    metrics = fleet.spec.resolve().problem.metrics
    fleet.problem.evaluate = lambda *_: dict.fromkeys(metrics, nothing)
    return fleet


def noise(size: tuple[int, ...], count: int = 256) -> Any:
    """Return random images of ten classes as the data set of a run."""
    rng = np.random.default_rng(0)
    pair = rng.integers(256, size=(count, *size), dtype=np.uint8), np.arange(count) % 10
    data = dataset_of(pair, pair, name="noise")
    return references.refer(data, data.name, fixed=True)
