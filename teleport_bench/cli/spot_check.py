"""The command `run --check`: trains a sample of stored runs again, and compares their curves."""

from __future__ import annotations

import argparse
import os
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from teleport_bench.analysis.spot_sample import StoredRun, choose_stretches, whole_runs
from teleport_bench.cli import OK, SOME_FAILED, run_command, warn
from teleport_bench.cli.execute import setup_of, stoppable
from teleport_bench.cli.parser import CHECK_SECONDS
from teleport_bench.cli.report import (
    print_wrapped,
    results_of,
    show,
    suites_with_results,
    warn_of_faults,
    warn_of_outdated,
)
from teleport_bench.core.errors import UserError
from teleport_bench.execution.repeats import repeat
from teleport_bench.record import Records
from teleport_bench.record.store import records_folder
from teleport_bench.report import folders
from teleport_bench.report.results import Results, grouped
from teleport_bench.report.spot_summary import SpotSummary
from teleport_bench.suite.keys import Scale
from teleport_bench.suite.sources import read_source
from teleport_bench.suite.suite import Suite

WITHOUT_EFFECT = {
    "--rerun": "rerun",
    "--update": "update",
    "--accept-outdated": "accept_outdated",
    "--keep": "keep",
    "--share-frozen": "share_frozen",
    "--dry-run": "dry_run",
    "--watch": "watch",
    "--style": "styles",
    "--shard": "shard",
    "--slurm-option": "slurm_options",
    "--profile": "profile",
}
"""The options of `run` that a check has no use for, with their names in the parsed options."""


def spot_check(options: argparse.Namespace) -> int:
    """Train a sample of the reported runs of a suite, or of a folder of suites, and compare them.

    Args:
        options: The parsed command line.

    Returns:
        The exit code: `SOME_FAILED` if a run differs, or if a record is damaged or edited.

    Raises:
        UserError: If there are no results, or if not a single run could be trained.
    """
    _refuse_other_options(options)
    setup = setup_of(options)
    setup.apply()
    runs: dict[str, StoredRun] = {}  # by id, since methods and suites may share runs
    without_result: set[str] = set()
    has_faults = False
    for name, scale in suites_with_results(options):
        suite, records = _open(name, scale, options)
        has_faults |= bool(records.faults)
        warn_of_faults(records)
        results = Results.of(suite, records)
        if results.outdated:
            warn_of_outdated(results.outdated, run_command(options, name, scale, suite.overrides))
        for run in _stored_runs(results):
            runs.setdefault(run.spec.id, run)
        without_result |= {r.id for r in results.runs if r.untuned or not records.has_result(r.id)}

    seconds = options.seconds or CHECK_SECONDS
    stretches = choose_stretches(list(runs.values()), seconds)
    whole = whole_runs(runs.values())
    if stretches or whole:
        print(f"Training a sample again, for up to about {seconds:g} s", file=sys.stderr)
    with stoppable():  # so that SIGTERM also ends a second process, and removes its files
        repeats = repeat(stretches, setup, options.compile, seconds, whole)

    left_out = Counter(repeats.obstacles.values())
    untried = runs.keys() - repeats.comparisons.keys() - repeats.obstacles.keys()
    sampled = {stretch.spec.id for stretch in stretches}
    left_out["the time ran out; raise --seconds for more."] = len(untried & sampled)
    left_out["no evaluation is early enough for --seconds."] = len(untried - sampled)
    left_out["there is no stored result."] = len(without_result - runs.keys())
    summary = SpotSummary(runs, repeats.comparisons, +left_out)
    if not repeats.comparisons:
        reasons = summary.omissions() or ["It has no runs: use `report --check` for its tables."]
        raise UserError("\n".join([f"no run of {options.suite} was checked.", *reasons]))
    _print(summary, verbose=options.verbose)
    if has_faults:
        print("Failed: the records that are named above were edited or damaged.")
    return SOME_FAILED if has_faults or summary.different else OK


def _refuse_other_options(options: argparse.Namespace) -> None:
    """Raise UserError for an option that asks to store something, or for other processes."""
    flags = [flag for flag, name in WITHOUT_EFFECT.items() if getattr(options, name)]
    if options.executor != "local":
        flags.append("--executor")
    if flags:
        raise UserError(
            f"--check only trains a sample here, and writes nothing: remove {' and '.join(flags)}"
        )


def _open(name: str, scale: Scale, options: argparse.Namespace) -> tuple[Suite, Records]:
    """Open the report that has the runs of the suite file and of `--set`, or else the main one."""
    folder = results_of(name, scale, options.out)
    is_folder = folder == Path(name)
    if os.path.isdir(folder) and records_folder(folder) == folder and not is_folder:  # noqa: PTH112
        folder = folders.report_of_file(folder, name, scale, options.overrides)
    suite, records = folders.open_report(folder)
    if options.overrides:
        source, _ = read_source(name, options.overrides, scale)
        if changes := folders.differences(suite.source, source):
            raise UserError(
                f"{folder} has no results with these values of --set ({changes}): run them first, "
                "or remove --set"
            )
    elif folders.with_current_items(suite, name, scale)[1]:
        warn(f"{name} no longer gives the runs in {folder}; the stored runs are checked")
    return suite, records


def _stored_runs(results: Results) -> Iterator[StoredRun]:
    """Yield the reported runs that have finished or diverged."""
    recorded = [run for run in results.reported if run.status in ("finished", "diverged")]
    for cell in grouped(recorded, lambda run: run.seed_group).values():
        seeds = [results.records[run.id] for run in cell]
        name = results.name_of(cell[0])
        for run, record in zip(cell, seeds, strict=True):
            yield StoredRun(results.suite.name, run.label, name, run.spec, record, seeds)


def _print(summary: SpotSummary, *, verbose: bool) -> None:
    """Print what was compared and what was not, and last the result."""
    if verbose:
        show([summary.run_table()])
        print()
    for text in (*summary.coverage(), *summary.omissions()):
        print_wrapped(text)
    show([summary.deviation_table()])
    for heading, *items in (summary.changes(), summary.result()):
        print()
        print_wrapped(heading)
        for item in items:
            print(f"  {item}")
