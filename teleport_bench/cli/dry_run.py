"""`--dry-run`: what a command would execute, with its time and memory."""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

import torch
from tqdm import tqdm

from teleport_bench.analysis.tune import (
    choose,
    tuned_runs,
    tuning_runs,
)
from teleport_bench.cli import OK, report, run_command
from teleport_bench.cli.cluster import slurm_jobs
from teleport_bench.core.durations import format_duration
from teleport_bench.core.errors import UserError, counted, first_few
from teleport_bench.core.waiting import with_progress
from teleport_bench.engine.fleet import has_cpp_precision
from teleport_bench.execution import memory
from teleport_bench.execution.duration import core_seconds
from teleport_bench.execution.executors.choice import ExecutorChoice
from teleport_bench.execution.preflight import mistakes_with_data
from teleport_bench.execution.review import review
from teleport_bench.execution.timed_sample import timed_seconds
from teleport_bench.execution.work_units import Setup, Unit, group_into_units
from teleport_bench.native.calls import CPU
from teleport_bench.record import Records, Store
from teleport_bench.report import folders
from teleport_bench.report.table import Cell, Table
from teleport_bench.search.strategies import strategy_of
from teleport_bench.spec.run import family_of
from teleport_bench.suite.keys import depends_on_network
from teleport_bench.suite.networks import describe_ranges, networks_of
from teleport_bench.suite.plan import PlannedRun
from teleport_bench.suite.suite import Suite


def plan(options: argparse.Namespace, setup: Setup, suite: Suite, folder: Path) -> int:
    """Print what a command would execute, with its time and memory, for `--dry-run`.

    Args:
        options: The parsed command line.
        setup: The options of the processes that would execute the runs.
        suite: The suite.
        folder: Its results folder.

    Returns:
        The exit code.
    """
    if not suite.all_runs():
        print(f"{suite.name} has only theory, and no runs: its report would go to {folder}.")
        return OK
    compiled = options.compile != "off"
    records = Records() if options.rerun else folders.load_records(suite, Store(folder))
    report.warn_of_faults(records)
    choice = {"update": options.update, "accept_outdated": setup.accept_outdated}
    decided = review(suite, Store(folder), records, **choice)
    if decided.outdated and decided.must_ask:
        command = run_command(options, options.suite, options.scale, suite.overrides)
        report.warn_of_outdated(decided.outdated, command)
    if decided.replaced:
        print(f"{decided.summary}, and would be set aside{decided.fate}.")
        records = records.without(decided.replaced)
    for aside, returning in () if options.rerun else decided.returning.items():
        print(f"{counted(len(returning), 'run')} would be taken back from {aside}.")
        records.take(returning)
    phases = {"tuning": tuning_runs(suite, records)}
    chosen = choose(suite, records)
    untuned = [run for run in suite.planned() if run.tuned and run.search_key not in chosen]
    if not options.tuning_only:
        # Runs whose tuning is unfinished have no final settings yet, but will cost about the same.
        phases["reported"] = [*tuned_runs(suite, records), *untuned]
    missing = {
        phase: [run for run in runs if not records.has_result(run.id)]
        for phase, runs in phases.items()
    }
    counts = [Counter(run.label for run in runs) for runs in missing.values()]
    labels = dict.fromkeys(run.label for run in suite.all_runs())
    rows: list[list[Cell]] = [[label, *(count[label] for count in counts)] for label in labels]
    rows.append(["all", *map(len, missing.values())])
    heads = ["method", *(f"{phase} runs" for phase in missing)]
    for row in rows:
        row.append(_describe_rounds([run for run in suite.all_runs() if run.label == row[0]]))
    heads.append("rounds")
    report.show([Table("plan", f"{suite.name}: runs without a record", heads, heads, rows)])
    _print_networks(suite)

    growth = 1.0
    if untuned and (tune := suite.spec.tune) and tune.stages > 1:
        n_trials = (tune.trials or 0) * tune.studies
        n_runs = strategy_of(tune).estimate_runs(tune, n_trials)
        n_searches = len({run.search_key for run in untuned})
        growth += max(0, n_searches * n_runs - len(phases["tuning"])) / max(
            1, len(missing["tuning"])
        )
        print(
            f"Each method has up to {n_trials} trials in {tune.stages} stages, which are about "
            f"{n_runs:,} runs{' for each seed' * tune.per_seed}. Later stages depend on results, "
            "so the counts above leave them out, and their time is a guess."
        )
    has_list = any(len(run.space.step_sizes) > 1 for run in suite.planned())
    if untuned and has_list and (tune := suite.spec.tune) and tune.extend:
        print(
            f"Tuning may add up to {counted(tune.extend, 'learning rate')} at each end of a list. "
            "The counts and the time only include those that finished trials already call for."
        )
    if not any(missing.values()):
        print(f"All runs are finished: the results are in {folder}.")
        return OK
    # `run` also checks the runs that have records
    specs = (run.spec for runs in (*missing.values(), suite.all_runs()) for run in runs)
    if mistakes := mistakes_with_data(specs):
        raise UserError("\n".join(f"{suite.name}: {text}" for text in mistakes))
    units: list[Unit] = []
    repeats: list[float] = []
    for phase, runs in missing.items():
        units += group_into_units(runs, setup, alone=suite.run_alone(runs, phase))
        repeats += [growth if phase == "tuning" else 1.0] * (len(units) - len(repeats))
    on_cpu = [unit for unit in units if unit.setup.device != setup.device]
    device = torch.device("cpu" if len(on_cpu) == len(units) else setup.device)
    duration = _describe_time(options, units, repeats, device)
    # Fleets of equal size, cost and settings need the same memory, so only one is estimated.
    distinct_fleets = {
        (len(unit.specs), unit.cost, family_of(unit.specs[0])): unit.specs for unit in units
    }.values()
    peak_bytes = max(
        memory.needed_bytes(specs, device, compiled=compiled)
        for specs in with_progress("estimating memory", distinct_fleets)
    )
    size = tqdm.format_sizeof(peak_bytes, "iB", 1024)
    free = tqdm.format_sizeof(memory.free(device), "iB", 1024)
    print(
        f"Time: {duration}.\nThe largest fleet (runs trained together) needs about {size} of "
        f"memory besides data sets; {free} are free on {device}.\nResults would go to {folder}."
    )
    label_by_id = {run.id: run.label for runs in missing.values() for run in runs}
    if on_cpu:
        print(
            f"The CPU, not the GPU, would execute {counted(len(on_cpu), 'fleet')}: their gradients "
            "are computed on the CPU in any case. --device cuda overrides this."
        )
    for way, methods in _ways_of_modules(units, label_by_id, device, compiled=compiled).items():
        print(f"Gradients of {first_few(methods)}: {way}.")
    if ExecutorChoice.parse(options.executor).name == "slurm":
        print(f"\n{slurm_jobs(options, suite, folder).describe()}")
    return OK


def _describe_time(
    options: argparse.Namespace,
    units: Sequence[Unit],
    repeats: Sequence[float],
    device: torch.device,
) -> str:
    """Say how long the command would take, if each unit stands for so many like it."""
    # Storing and reporting runs takes about as long as the imports and the planning have taken.
    around = 2 * options.stopwatch.lap()
    in_cpp = options.compile != "off" and device == CPU
    fleets = [unit.specs for unit in units]
    costs = [
        core_seconds(specs, compiled=in_cpp) for specs in with_progress("estimating time", fleets)
    ]
    seconds = timed_seconds(fleets, costs, repeats, compiled=in_cpp) if device == CPU else None
    options.stopwatch.lap()  # the next suite begins here
    if seconds is None:
        seconds = sum(cost * n for cost, n in zip(costs, repeats, strict=True)) / 2
        return f"about {format_duration(around + seconds)} on two cores, from the arithmetic alone"
    return f"about {format_duration(around + seconds)} in one process here, from a few timed rounds"


def _print_networks(suite: Suite) -> None:
    """Print the range of each time and bandwidth, so that a wrong unit shows before any run."""
    runs = suite.planned()
    varied = (run.network for run in runs)
    networks = networks_of(suite.spec, varied, decides_runs=depends_on_network(suite.source))
    if lines := describe_ranges(networks, {run.spec.nodes for run in runs}):
        print("The network, as it was read:", *lines, sep="\n  ")


def _describe_rounds(runs: Sequence[PlannedRun]) -> str:
    """Return the range of the rounds that a method's runs get, or "" for no runs."""
    rounds = sorted({run.spec.rounds for run in runs})
    text = " to ".join(f"{count:,}" for count in dict.fromkeys(rounds[:1] + rounds[-1:]))
    return f"at most {rounds[-1]:,}" if any(run.spec.budget for run in runs) else text


def _ways_of_modules(
    units: Sequence[Unit], label_by_id: Mapping[str, str], device: torch.device, *, compiled: bool
) -> dict[str, list[str]]:
    """Group the methods that train torch modules by how their gradients would be computed."""
    labels_by_way: dict[str, dict[str, None]] = {}
    for unit in units:
        first = unit.specs[0]  # runs that are executed together have the same problem
        rows = sum(spec.n_active for spec in unit.specs)
        may_use_cpp = compiled and has_cpp_precision(first)
        if way := first.resolve().problem.describe_gradients(device, rows, compiled=may_use_cpp):
            labels = dict.fromkeys(label_by_id[spec.id] for spec in unit.specs)
            labels_by_way.setdefault(way, {}).update(labels)
    return {way: list(labels) for way, labels in labels_by_way.items()}
