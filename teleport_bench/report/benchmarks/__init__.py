"""Builds the report of a speed benchmark from the files of pytest-benchmark."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import pandas as pd

from teleport_bench.core.errors import UserError, counted
from teleport_bench.record.schema import digest_of
from teleport_bench.report.csv_files import frame_to_csv
from teleport_bench.report.file_names import PAGE
from teleport_bench.report.table import Table

MAX_SPREAD = 0.5
"""A measurement is marked as noisy if its slowest sample exceeds the fastest by this share."""
SPREAD_NOTE = f"~ the pairs differ by more than {MAX_SPREAD:.0%}."


def report(benchmark: Any, paths: Sequence[Path]) -> tuple[list[Table], dict[str, bytes], str]:
    """Build the report of a benchmark from its measurements.

    Args:
        benchmark: A module of this package. It defines SOURCE, the file in suites/bench that was
            run; NEEDS, fields that only its samples have; CASE, the fields that identify a case,
            which must not be repeated; TITLE, that of its page; and `build`, which returns its
            tables and figures.
        paths: The files with the measurements. Copies of them become part of the report.

    Returns:
        The tables, the content of all files by path, and the name of the machine.

    Raises:
        UserError: If a file is damaged or belongs to another benchmark, if a case occurs twice, or
            if the files come from different machines.
    """
    from teleport_bench.report.page import render_page  # loads matplotlib

    data, machine = _load(paths, benchmark.SOURCE, benchmark.NEEDS, benchmark.CASE)
    try:
        tables, figures = benchmark.build(data, machine)
    except (LookupError, TypeError, ValueError) as error:  # for example, a file without a digest
        names = ", ".join(map(str, paths))
        raise UserError(
            f"{names}: cannot read benchmarks ({type(error).__name__}: {error}); use files that "
            "the benchmarks of this version wrote"
        ) from None
    warning = ""
    if fault := fallback_cause(machine):
        warning = f"WARNING: plain torch was timed in place of our kernels, since {fault}."
        tables = [dataclasses.replace(t, caption=f"{warning} {t.caption}") for t in tables]
    files = {"benchmark.csv": frame_to_csv(data)}
    for part in (*tables, *figures):
        files |= part.files()
    files[PAGE] = render_page(
        "benchmark.html.j2",
        files,
        figures,
        note=f"{warning} {machine_line(machine)}.".lstrip(),
        title=benchmark.TITLE,
        machine=machine_line(machine),
        warning=warning,
        result=[table.headline for table in tables if table.headline],
        tables=tables,
        figures=figures,
    )
    for path in paths:
        others = (f"{path.stem}-{i}{path.suffix}" for i in range(2, 2 + len(paths)))
        files[next(name for name in (path.name, *others) if name not in files)] = path.read_bytes()
    return tables, files, machine_name(machine)


def samples_in(folder: Path, source: str) -> list[Path]:
    """Return the files of a folder with measurements of a file in suites/bench."""
    paths = []
    for path in sorted([*folder.glob("*.json"), *folder.glob("*.jsonl")]):
        with contextlib.suppress(UserError):
            if path.is_file() and _read(path, source)[1]:
                paths.append(path)
    return paths


def _load(
    paths: Sequence[Path], source: str, needs: Collection[str], key: Sequence[str]
) -> tuple[pd.DataFrame, dict[str, Any]]:
    """Read benchmark files; return a frame of the measurements, and the machine's facts."""
    rows: list[dict[str, Any]] = []
    machines: dict[str, dict[str, Any]] = {}
    files = ", ".join(map(str, paths))
    for path in paths:
        machine, entries = _read(path, source)
        machines[machine_line(machine)] = machine
        rows += entries
        if any(not facts.keys() >= set(needs) for facts in entries):
            raise UserError(f"{path} has benchmarks of other files than {source}")
    if not rows:
        raise UserError(f"{files} has no benchmarks of {source}: use another file")
    cases = Counter(tuple(str(facts.get(name)) for name in key) for facts in rows)
    (case, times), *_ = cases.most_common(1)
    if times > 1:
        names = ", ".join(part for part in case if part not in ("None", "-"))
        raise UserError(
            f"{names} occurs more than once in {files}: remove one of the files, or draw them into "
            "separate folders with --out"
        )
    if len(machines) > 1:
        raise UserError(
            f"a table needs files of one machine, got {', '.join(sorted(machines))}: draw them "
            "into separate folders with --out"
        )
    return pd.DataFrame(rows), machine


def _read(path: Path, source: str) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Return machine_info and the extra_info of each benchmark."""
    try:
        text = path.read_text("utf-8-sig")
        if path.suffix == ".jsonl":
            return _parse_lines(text, source)
        content = json.loads(text)
        machine = content["machine_info"]
        entries = [dict(entry["extra_info"]) for entry in content["benchmarks"]]
        machine_name(machine)
    except (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError) as e:
        raise UserError(
            f"{path} is not what `pytest suites/bench/{source} --benchmark-json={path}` "
            f"writes ({type(e).__name__}: {str(e)[:200]})"
        ) from None
    if "digest" in content and content["digest"] != digest_of(content):  # earlier files have none
        raise UserError(f"{path} was changed after it was measured: measure again")
    return machine, entries


def _parse_lines(text: str, source: str) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Read the machine and the passed tests of `source` from the output of `make gpu`."""
    machine, *lines = map(json.loads, text.splitlines())
    passed = {
        line["test"]: line["extra_info"]
        for line in lines
        if line.get("outcome") == "passed"
        and f"/{source}::" in line["test"]
        and "extra_info" in line
    }
    return machine["machine"], list(passed.values())


def machine_name(machine: Mapping[str, Any]) -> str:
    """Return a name for the folder of a machine's results: the device that was measured.

    A trial with `--scale small` has its own folder, so that it replaces no full measurement.
    """
    device, _, _ = machine_line(machine).rpartition("; torch ")
    name = re.sub(r"[^a-z0-9]+", "-", device.lower()).strip("-")[:100] or "machine"
    return f"{name}-small" if machine.get("scale") == "small" else name


def machine_line(machine: Mapping[str, Any]) -> str:
    """Describe a machine in one line: its device, threads and version of torch.

    A CPU's vector instructions are named too, since processors with and without AVX-512 may have
    the same name.
    """
    torch_version = f"torch {machine.get('torch')}"
    cpu = machine.get("cpu", {}).get("brand_raw", "unknown processor")
    if gpu := machine.get("gpu"):
        return f"{gpu}; {torch_version}"
    threads = machine.get("threads")
    line = f"{cpu}, {threads} {'thread' if threads == 1 else 'threads'}; {torch_version}"
    vectors = machine.get("vectors")
    return f"{line}, {vectors}" if vectors else line


def fallback_cause(machine: Mapping[str, Any]) -> str | None:
    """Return why Triton or the C++ did not run on the device that was measured, if it did not."""
    return machine.get("triton_fault") or machine.get("cpp_fault")


def describe_speed_up(rival: str, ratios: pd.Series) -> str:
    """Sum up how many times as long a rival takes as our code; "" if that was never measured."""
    ratios = ratios.dropna()
    if ratios.empty:
        return ""
    text = f"Against {rival}: {_factor(ratios.median())} times as fast"
    if len(ratios) == 1:
        return f"{text}."
    span = f"from {_factor(ratios.min())} to {_factor(ratios.max())}"
    return f"{text} in the median of {counted(len(ratios), 'case')}, {span}."


def _factor(value: float) -> str:
    """Write a ratio of times with about two digits, since more would be noise."""
    return f"{value:,.0f}" if value >= 10 else f"{value:.1f}" if value >= 1 else f"{value:.2g}"


def ratio(row: Any, name: str, form: str = "{:.1f}", parts: int = 1) -> str:
    """Format a measured ratio of times.

    Args:
        row: The fields of one measurement.
        name: The field with the ratio. Its smallest and largest sample are in `NAME_range`.
        form: The format of the number.
        parts: A number by which the ratio is divided.

    Returns:
        The ratio, after a ~ if its samples differ by more than `MAX_SPREAD`. Empty if it was not
        measured.
    """
    if pd.isna(row.get(name)):
        return ""
    low, high = row[f"{name}_range"]
    return ("~" if high > (1 + MAX_SPREAD) * low else "") + form.format(row[name] / parts)
