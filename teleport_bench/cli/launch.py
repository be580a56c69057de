"""The command `launch`: execute a suite, or its best method, on real nodes."""

from __future__ import annotations

import argparse
import functools
import hashlib
import json
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from teleport_bench.analysis.outdated import note_changed_data, outdated_runs
from teleport_bench.analysis.tune import choose, step_sizes, tuning_runs
from teleport_bench.cli import OK, run_command, warn
from teleport_bench.cli.execute import checked_setup, execute_suite, run, setup_of, stoppable
from teleport_bench.cli.parser import suites_of
from teleport_bench.cli.real_times import RealTime, format_times
from teleport_bench.conditions.network import Network, is_in_seconds
from teleport_bench.core.errors import UserError, counted
from teleport_bench.distributed.executor import NodesExecutor
from teleport_bench.distributed.forms import form_of
from teleport_bench.distributed.job import serve
from teleport_bench.distributed.plan import Form, Moves
from teleport_bench.distributed.refusals import check_moves, check_synchronous
from teleport_bench.distributed.rendezvous import Rendezvous, Terms
from teleport_bench.execution.progress import Meter
from teleport_bench.execution.work_units import Setup
from teleport_bench.record import Store
from teleport_bench.record.provenance import code as present_code
from teleport_bench.suite.keys import Scale
from teleport_bench.suite.plan import PlannedRun
from teleport_bench.suite.single_runs import labels_matching, suite_of_runs
from teleport_bench.suite.stored import to_json
from teleport_bench.suite.suite import Suite

STRAIGHT = "real messages go straight to their receivers, so all times ignore the network's `links`"


def launch(options: argparse.Namespace) -> int:
    """Execute a suite's runs on real nodes in several processes, then write its report.

    Without torchrun, this process starts the others.

    Args:
        options: The parsed command line.

    Returns:
        The exit code.

    Raises:
        UserError: If the options name several suites, an unusable number of processes, or a method
            that the suite lacks, that it has yet to tune, or that real nodes cannot execute.
    """
    name, scale = single_suite(options, "launch")
    options.keep = None if options.keep == "none" else options.keep or "mean"
    setup_of(options).apply()  # a budget is planned from the data
    suite = None
    if options.methods:
        from teleport_bench.benchmark.entries import load_as_ranked  # loads pandas

        suite = load_as_ranked(name, options.overrides, scale)
    suite = suite or Suite.load(name, options.overrides, scale)
    world = find_world(options, "launch")
    labels = labels_matching(suite, options.methods)
    runs = [each for each in suite.all_runs() if each.label in labels or not labels]
    min_nodes = min((each.spec.nodes for each in runs), default=world.size)
    if not 1 <= world.size <= min_nodes:
        raise UserError(
            f"{counted(world.size, 'process')} cannot share {counted(min_nodes, 'node')}, since "
            f"each needs one: use 1 to {min_nodes} processes"
        )
    networks = [{**suite.spec.network, **each.network} for each in runs]
    form = requested_form(options.form, networks)
    settings = terms_of(suite, f"launch --form {form}" if form else "launch")
    limits = options.patience, options.silence
    if world.rank:
        with stoppable():
            serve(world, settings, *limits)
        return OK

    if any(network.get("links") for network in networks):
        warn(STRAIGHT)

    def build_for(runs: Iterable[PlannedRun], meter: Meter, setup: Setup) -> NodesExecutor:
        # It connects first, since the check may read data for longer than the others would wait.
        executor = NodesExecutor(meter, world, setup, settings, form, *limits)
        try:
            _check_methods(runs, form)
        except BaseException:
            executor.close()
            raise
        return executor

    if labels:
        return _launch_methods(options, name, suite, labels, build_for)
    return run(options, functools.partial(build_for, runs))


def requested_form(flag: Form | None, networks: Iterable[Mapping[str, Any]]) -> Form | None:
    """Return the form that `--form` or a suite insists on; None leaves it to each run."""
    return flag or ("simple" if {each.get("form") for each in networks} == {"simple"} else None)


def _check_methods(runs: Iterable[PlannedRun], form: Form | None) -> None:
    """Raise UserError if real nodes cannot execute one of these runs."""
    distinct = {each.spec.varied(lr=1.0, seed=0).id: each for each in runs}
    for each in distinct.values():
        resolved = each.spec.resolve()
        _ = resolved.step_facts  # a mistake in its data or model is no reason to leave it out
        try:
            check_moves(Moves(resolved, resolved.step_facts, form_of(resolved, form)))
        except UserError as error:
            raise UserError(
                f"{each.label} cannot be launched: {error}. To leave it out, choose the others "
                "with --method"
            ) from None


def _launch_methods(
    options: argparse.Namespace,
    name: str,
    suite: Suite,
    labels: Collection[str],
    build_for: Callable[[Iterable[PlannedRun], Meter, Setup], NodesExecutor],
) -> int:
    """Execute the reported runs of some methods in a folder of their own, and print their times."""
    options.tuning_only = False
    setup = checked_setup(options)
    runs = _tuned_runs(options, name, suite, labels)
    for planned in runs:  # a suite without the network could not even plan such a run
        check_synchronous(planned.spec.resolve())
    build = functools.partial(build_for, runs)
    chosen = suite_of_runs(suite, runs, f"{suite.name}-real")
    with stoppable():
        code = execute_suite(options, setup, name, chosen, build, is_derived=True)
    records = Store(options.out / chosen.name).read()
    times = []
    for planned, single in zip(runs, chosen.planned(), strict=True):
        network = {**suite.spec.network, **planned.network, "links": None}
        record = records[single.spec.id]
        if is_in_seconds(network) and record.made.network:
            times.append(RealTime.of(single.label, record, Network.model_validate(network)))
    if times:
        print(f"\n{format_times(times, with_totals=True)}")
    return code


def _tuned_runs(
    options: argparse.Namespace, name: str, suite: Suite, labels: Collection[str]
) -> list[PlannedRun]:
    """Return the distinct reported runs of some methods, as the stored trials have tuned them."""
    from teleport_bench.report.folders import place_of, with_stored_tuning  # loads pandas

    folder = options.out / suite.name
    suite = with_stored_tuning(suite, place_of(suite, folder)[0])
    records = Store(folder).read()
    choices = choose(suite, records)
    command = run_command(options, name, options.scale, options.overrides)
    searches = {trial.search_key: trial.label for trial in suite.tuning if trial.label in labels}
    for key, label in searches.items():
        if key not in choices:
            raise UserError(
                f"{folder} lacks the trials that tune {label}: make them first, with `{command}`"
            )
        if not choices[key].chosen:
            raise UserError(
                f"all trials of {label} have diverged or failed: tune it with other values"
            )
    if searches and not options.accept_outdated:
        note_changed_data(suite, records)
        outdated = outdated_runs(suite, records)
        trials = {run.id for run in tuning_runs(suite, records) if run.label in labels}
        if outdated and not trials.isdisjoint(outdated.faults):
            flag = " --update" if outdated.needs_update else ""
            raise UserError(
                f"the trials in {folder} are outdated by {outdated.cause}: make them again with "
                f"`{command}{flag}`, or keep their choice with --accept-outdated"
            )
    reported = suite.reported(step_sizes(choices))
    return list({each.spec.id: each for each in reported if each.label in labels}.values())


def single_suite(options: argparse.Namespace, command: str) -> tuple[str, Scale]:
    """Return the suite that the command line names, and its scale; refuse a folder of several."""
    chosen = suites_of(options)
    if len(chosen) > 1:
        raise UserError(
            f"{command} runs one suite, but {options.suite} is a folder of {len(chosen)}: choose "
            "one of them"
        )
    return chosen[0]


def terms_of(suite: Suite, command: str) -> Terms:
    """Return what the processes compare, to be sure that they run the same suite and code."""
    content = json.loads(to_json(suite))
    plugins = content.pop("plugins", {})
    lengths = [content.pop(key, None) for key in ("lengths", "epoch_lengths")]
    parts = {
        "the suite or --set": content,
        "the rounds that its budgets allow, which also depend on data and model": lengths,
        "the names of the plugins": sorted(plugins),
    }
    terms = {"the command": command, "the code of teleport-bench": present_code()["sources"]}
    terms |= {f"the plugin {name}": version for name, version in plugins.items()}
    for description, part in parts.items():
        terms[description] = hashlib.sha256(json.dumps(part).encode()).hexdigest()
    return terms


def find_world(options: argparse.Namespace, command: str) -> Rendezvous:
    """Return this process's rank and the number of processes, from torchrun or --processes."""
    world = Rendezvous.of_environment()
    requested = options.processes
    if world is None and not requested:
        raise UserError(
            f"{command} needs a number of processes: add --processes, as in --processes 8, or use "
            "torchrun"
        )
    if world is not None and requested and world.size != requested:
        raise UserError(
            f"torchrun has started {counted(world.size, 'process')}, but --processes is "
            f"{requested}: remove --processes"
        )
    return world or Rendezvous(0, requested)
