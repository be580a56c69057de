"""The table of real against predicted time, which `measure` and `launch --method` print."""

from __future__ import annotations

import warnings
from collections.abc import Iterable
from typing import NamedTuple

from tabulate import tabulate

from teleport_bench.analysis.simulate import simulate
from teleport_bench.conditions.network import Network
from teleport_bench.core.errors import TeleportRuntimeWarning
from teleport_bench.core.quantities import format_bytes, format_seconds
from teleport_bench.record.schema import RealNetwork, Record


class RealTime(NamedTuple):
    """The seconds of a run on real nodes, and on a simulated network."""

    label: str
    """What the table calls the run."""
    rounds: int
    """The rounds that it has made."""
    network: RealNetwork
    """Their measured time and bytes."""
    predicted: float
    """Their simulated time."""

    @classmethod
    def of(cls, label: str, record: Record, network: Network) -> RealTime:
        """Compare the record of real nodes with the clock, for the form in which they ran."""
        real = record.made.network
        assert real is not None
        with warnings.catch_warnings():  # its advice is about simulated runs
            warnings.simplefilter("ignore", TeleportRuntimeWarning)
            costs = simulate(record, network.model_copy(update={"form": real.form}))
        return cls(label, int(costs.rounds[-1]), real, float(costs.time[-1]))


def format_times(times: Iterable[RealTime], *, with_totals: bool = False) -> str:
    """Return a table with a row for each run; `with_totals` adds evaluations and checkpoints."""
    headings = ["method", "rounds", "real", "predicted", "real / predicted"]
    if with_totals:
        headings += ["whole time", "bytes of rounds", "all bytes"]
    rows = []
    for label, rounds, real, predicted in times:
        row = [
            label,
            str(rounds),
            format_seconds(real.seconds),
            format_seconds(predicted),
            f"{real.seconds / predicted:.2f}" if predicted else "",
            "" if real.total_seconds is None else format_seconds(real.total_seconds),
            format_bytes(real.bytes_sent),
            "" if real.total_bytes is None else format_bytes(real.total_bytes),
        ]
        rows.append(row[: len(headings)])
    return format_table(headings, rows)


def format_table(headings: list[str], rows: list[list[str]]) -> str:
    """Lay out names, followed by columns of numbers, for a terminal."""
    alignment = ["left", *["right"] * (len(headings) - 1)] if rows else None
    return str(tabulate(rows, headings, disable_numparse=True, colalign=alignment))
