"""Checks the tasks of the benchmark: do methods differ, is a ceiling near, and do ranks hold?

    python suites/bench/tasks.py CHECK [TASK ..]

seeds    compares the differences between good baselines with those between seeds. It runs nothing.
ceiling  gives the best baseline four times the budget, at its tuned settings.
central  trains the model of an image task on one node with all data, until it stops improving.
trials   tunes three methods with four times the trials, and ranks each among the other baselines.

The runs of `ceiling` and `trials` resume in --out.
"""

from __future__ import annotations

import argparse
import copy
import dataclasses
import functools
import json
import math
import statistics
from pathlib import Path
from typing import Any

from tabulate import tabulate

import teleport_bench as tb
from teleport_bench.benchmark.entries import Entry, baselines, entries_of
from teleport_bench.benchmark.ranks import Standings, advantage
from teleport_bench.benchmark.tasks import Task, choose_tasks
from teleport_bench.report.folders import open_report
from teleport_bench.report.items.claim_tables import format_advantage
from teleport_bench.report.results import Results
from teleport_bench.spec.lengths import read_length

FACTOR = 4

METHODS = ("dsgd", "teleportation", "scaffold")
"""A method with three settings to tune, one with five, and one with a server and four."""

CENTRAL = {"algorithm": "allreduce", "nodes": 1, "momentum": 0.9, "schedule": "cosine"}
CENTRAL_BATCH = 64
CENTRAL_STEP_SIZES = (0.003, 0.01, 0.03, 0.1)
FIRST_ROUNDS = 100


def run(task: Task, source: dict[str, Any], out: Path) -> list[Entry]:
    """Execute a variant of a task, and return the entries of its methods."""
    tb.run_suite(tb.Suite.from_source(task.name, source | {"title": task.title}), out)
    return entries_of(task, Results.of(*open_report(out / task.name)))


def describe(task: Task, entry: Entry) -> str:
    """Return the mean score of an entry."""
    mean = entry.summary().mean
    return "diverged" if mean is None else task.metric.format.format(mean)


def spread(task: Task, entries: list[Entry]) -> str:
    """Return the median of the entries' standard deviations over seeds, as advantages are given."""
    scale = math.log if task.metric.log else float
    median = statistics.median(
        statistics.stdev(scale(result.value) for result in entry.results(task)) for entry in entries
    )
    return f"×{math.exp(median):.3g}" if task.metric.log else task.metric.format.format(median)


def seeds(task: Task, _: Path) -> list[list[Any]]:
    """Compare the best baseline with the tenth, and find the first that is surely behind it."""
    entries = list(Standings.of(task, baselines(task)).entries)
    best, good = entries[0], entries[:10]
    gains = [advantage(task, best, entry) for entry in entries]
    behind = [place for place, gain in enumerate(gains, 1) if gain.exceeds()]
    over_tenth, over_first = (
        format_advantage(task.metric, gains[place - 1]) for place in (len(good), behind[0])
    )
    counts = f"{sum(place <= len(good) for place in behind)} of {len(good) - 1}"
    counts += f"; {len(behind)} of {len(entries) - 1}"
    return [[task.name, spread(task, good), over_tenth, f"{behind[0]}: {over_first}", counts]]


def ceiling(task: Task, out: Path) -> list[list[Any]]:
    """Compare the best baseline with itself at a larger budget."""
    best = Standings.of(task, baselines(task)).entries[0]
    source = copy.deepcopy({key: task.fixed[key] for key in ("network", "run", "grid")})
    length = read_length(source["run"]["rounds"])
    assert length is not None
    source["run"] |= dict.fromkeys(("rounds", "eval_every"), f"{FACTOR * length.amount} s")
    (longer,) = run(task, source | {"method": [best.as_method()]}, out)
    gain = format_advantage(task.metric, advantage(task, longer, best))
    return [[task.name, best.label, describe(task, best), gain]]


@functools.cache
def train_centrally(problem: str, rounds: int, *trials: tuple[float, int]) -> list[tb.Record]:
    """Train on a problem, given as JSON, with each pair of a step size and a seed."""
    common = CENTRAL | {"problem": json.loads(problem), "rounds": rounds, "eval_every": rounds}
    return tb.run_fleet([tb.RunSpec(**common, lr=lr, seed=seed) for lr, seed in trials])


def central(task: Task, _: Path) -> list[list[Any]]:
    """Compare the best baseline with central training, lengthened until validation is no better."""
    if task.is_gap or task.needs_optimizer:
        return []  # the minimum is known, or SGD would set the ceiling too low
    changes = {"partition": "iid", "batch_size": CENTRAL_BATCH}
    problem = json.dumps(task.source["run"]["problem"] | changes, sort_keys=True)
    tune = task.source["tune"]
    metric = tune["metric"].removesuffix("_rows")

    def tuned(rounds: int) -> tuple[float, float]:
        """Return the best validation score, for which higher is better, and its step size."""
        pairs = [(lr, tune["seeds"][0]) for lr in CENTRAL_STEP_SIZES]
        return max(
            (task.metric.sign * record.final(metric), record.spec["lr"])
            for record in train_centrally(problem, rounds, *pairs)
            if record.status == "finished"
        )

    rounds = FIRST_ROUNDS
    while tuned(FACTOR * rounds)[0] > tuned(rounds)[0]:
        rounds *= FACTOR
    lr = tuned(rounds)[1]
    records = train_centrally(problem, rounds, *((lr, s) for s in task.source["grid"]["seed"]))
    best = Standings.of(task, baselines(task)).entries[0]
    limit = dataclasses.replace(best, scores=[r.final(task.averaged_score) for r in records])
    gain = format_advantage(task.metric, advantage(task, limit, best))
    return [[task.name, describe(task, best), describe(task, limit), gain, rounds, lr]]


def trials(task: Task, out: Path) -> list[list[Any]]:
    """Rank some methods after more trials, each in place of its baseline."""
    known = {entry.method: entry for entry in baselines(task)}
    source = copy.deepcopy(task.fixed)
    source["tune"]["trials"] *= FACTOR
    source["method"] = [{"algorithm": name} for name in METHODS if name in known]
    ranks = Standings.of(task, known.values()).ranks
    rows = []
    for entry in run(task, source, out):
        before = known[entry.method]
        retuned = dataclasses.replace(entry, label=before.label)
        rank = Standings.of(task, (known | {entry.method: retuned}).values()).ranks[before.label]
        gain = format_advantage(task.metric, advantage(task, entry, before))
        rows.append([task.name, before.label, ranks[before.label], rank, gain])
    return rows


CHECKS = {
    "seeds": (seeds, ["task", "spread", "over the tenth", "first behind", "behind: of ten; all"]),
    "ceiling": (ceiling, ["task", "best", "score", "gain by 4 x the time"]),
    "central": (central, ["task", "best baseline", "central", "gain", "rounds", "step size"]),
    "trials": (trials, ["task", "method", "rank", "with 4 x the trials", "gain"]),
}


def main() -> None:
    """Print the table of a check."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("check", choices=CHECKS)
    parser.add_argument("tasks", nargs="*", help="by default those that need no download")
    parser.add_argument("--out", type=Path, default=Path("out/tasks"))
    options = parser.parse_args()
    check, headings = CHECKS[options.check]
    tasks = choose_tasks(options.tasks)
    rows = [row for task in tasks for row in check(task, options.out / options.check)]
    print(tabulate(rows, headings, tablefmt="github", disable_numparse=True))


if __name__ == "__main__":
    main()
