"""Fleets that resume from a folder of checkpoints, and are killed before their end."""

from __future__ import annotations

from pathlib import Path

import torch

from teleport_bench import RunSpec
from teleport_bench.engine.fleet import Fleet, Tick
from teleport_bench.engine.recorder import RunOutcome
from teleport_bench.record.checkpoint import Checkpoint


class KilledError(Exception):
    pass


def advance(
    specs: list[RunSpec],
    compiled: bool,
    folder: Path | None = None,
    killed_at: float = float("inf"),
) -> tuple[list[RunOutcome], torch.Tensor | None, list[int]]:
    """Return the outcomes, the last parameters, and the rounds that were reached."""
    reached: list[int] = []

    def on_tick(tick: Tick) -> None:
        reached.append(tick.round)
        if tick.round >= killed_at:
            raise KilledError

    fleet = Fleet(specs, compiled=compiled)
    outcomes = fleet.advance(on_tick, Checkpoint(folder, specs) if folder else None)
    return outcomes, fleet.final, reached
