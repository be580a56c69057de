"""The files that `measure` writes: a copy of a suite with the measured network, and its tables."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from teleport_bench.conditions.named_networks import CLOCK
from teleport_bench.conditions.network import Network
from teleport_bench.core.errors import UserError
from teleport_bench.core.files import replacing
from teleport_bench.core.quantities import BYTES_PER_SECOND, format_bandwidth, format_seconds
from teleport_bench.distributed.probes import Measurement
from teleport_bench.suite.inputs import written_out
from teleport_bench.suite.sources import find, is_built_in
from teleport_bench.suite.toml_writer import to_toml

MBIT = BYTES_PER_SECOND["Mbit/s"]


class MeasuredFiles(NamedTuple):
    """The paths of one measurement."""

    suite: Path
    """The copy of the suite."""
    machines: Path
    """The table of `compute`, `upload` and `download`."""
    latencies: Path
    """The matrix of latencies."""


def free_paths(name: str) -> MeasuredFiles:
    """Choose paths that no file has: next to a suite's file, or here for a built-in suite."""
    path = find(name)
    folder = Path() if is_built_in(name) else path.parent
    if not os.access(folder, os.W_OK):
        raise UserError(
            f"measure cannot write its files to {folder.absolute()}: copy the suite to a folder "
            "in which you may write, and measure it there"
        )
    base = re.sub(r"-measured(-\d+)?$", "", path.stem) + "-measured"
    stems = itertools.chain([base], (f"{base}-{number}" for number in itertools.count(2)))
    endings = (".toml", "-machines.csv", "-latencies.csv")
    choices = (MeasuredFiles(*(folder / (stem + end) for end in endings)) for stem in stems)
    return next(files for files in choices if not any(map(os.path.lexists, files)))


def write(files: MeasuredFiles, source: Mapping[str, Any], measured: Measurement) -> Network:
    """Write a suite `without_machines` with the measured ones; return them as `run` reads them."""
    names = [f"{host}/{rank}" for rank, host in enumerate(measured.hosts)]
    rates = zip(measured.compute, measured.upload, measured.download, strict=True)
    machines = ([1e3 * compute, up / MBIT, down / MBIT] for compute, up, down in rates)
    headings = ["compute (ms)", "upload (Mbit/s)", "download (Mbit/s)"]
    _create(files.machines, _to_csv(headings, names, machines))
    latencies = ([1e3 * seconds for seconds in row] for row in measured.latencies)
    _create(files.latencies, _to_csv(names, names, latencies))
    network = dict.fromkeys(("compute", "upload", "download"), files.machines.name) | {
        # the server of real nodes is in process 0
        "server_bandwidth": format_bandwidth(min(measured.upload[0], measured.download[0])),
        "latencies": files.latencies.name,
        "latencies_unit": "ms",
        **CLOCK,
        "mode": "barrier_free",  # a real node only waits for its own messages
        "overhead": format_seconds(measured.overhead),
        **source["network"],
    }
    if "links" in network:  # they decide the form of an all-reduce
        del network["all_reduce"]
    heading = "# Written by `teleport-bench measure`: a suite with the network that it found.\n"
    _create(files.suite, heading + to_toml({**source, "network": network}))
    return Network.model_validate(written_out({"network": network}, files.suite.parent)["network"])


def _to_csv(headings: list[str], names: list[str], rows: Iterable[list[float]]) -> str:
    lines = [["node", *headings]]
    lines += [[name, *(f"{x:.4g}" for x in row)] for name, row in zip(names, rows, strict=True)]
    return "".join(",".join(line) + "\n" for line in lines)


def _create(path: Path, text: str) -> None:
    try:
        with replacing(path, once=True) as file:
            file.write(text.encode())
    except FileExistsError:
        raise UserError(f"another program has created {path}: run the command again") from None
