"""Checks the tasks of the benchmark: do methods differ, is a ceiling near, and do ranks hold?

    python suites/bench/studies/tasks.py CHECK [TASK ..]

seeds    compares the differences between good baselines with those between seeds. It runs nothing.
ceiling  gives the best baseline four times the budget, at its tuned settings.
central  trains the model of an image task on one node with all data, until it stops improving.
again    tunes one method of each family again, on other seeds, and compares the two orders.
         If each seed has its own search, the reported seeds are new too.

The runs of `ceiling` and `again` resume in --out.
"""

from __future__ import annotations

import argparse
import copy
import dataclasses
import functools
import itertools
import json
import math
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from scipy.stats import kendalltau
from tabulate import tabulate

import teleport_bench as tb
from teleport_bench.benchmark.entries import Entry, baselines, entries_of
from teleport_bench.benchmark.ranks import Standings, advantage
from teleport_bench.benchmark.tasks import Task, choose_tasks
from teleport_bench.report.folders import open_report, place_of
from teleport_bench.report.ranks import is_ahead
from teleport_bench.report.results import Results
from teleport_bench.report.statistics import format_advantage, t_interval
from teleport_bench.spec.lengths import shortened

FACTOR = 4

NAMES = ("dsgd", "allreduce", "local_sgd", "teleportation", "diloco", "momentum_tracking")
NAMES += ("exact_diffusion", "choco_sgd")
FAMILIES = [{"algorithm": name} for name in NAMES]
"""The methods that stand for the families, as tasks list them."""

ORDER_HEADINGS = ["task", "methods", "Kendall's tau", "largest move", "largest change of a score"]
ORDER_HEADINGS += ["verdicts: of them tied, reversed"]

CENTRAL = {"algorithm": "allreduce", "nodes": 1, "momentum": 0.9, "schedule": "cosine"}
CENTRAL_BATCH = 64
CENTRAL_STEP_SIZES = (0.003, 0.01, 0.03, 0.1)
FIRST_ROUNDS = 100


def run(task: Task, source: dict[str, Any], out: Path) -> list[Entry]:
    """Execute a variant of a task, and return the entries of its methods."""
    suite = tb.Suite.from_source(task.name, source | {"title": task.title})
    tb.run_suite(suite, out, progress=sys.stderr.isatty())
    folder, _ = place_of(suite, out / task.name)
    return entries_of(task, Results.of(*open_report(folder, suite)))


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
    behind = [place for place, gain in enumerate(gains, 1) if is_ahead(gain)]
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
    budget = shortened({"rounds": source["run"]["rounds"]}, FACTOR)["rounds"]
    source["run"] |= dict.fromkeys(("rounds", "eval_every"), budget)
    (longer,) = run(task, source | {"method": [best.as_method(task)]}, out)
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


def families_of(task: Task) -> list[dict[str, Any]]:
    """Return the `[[method]]` of each of the `FAMILIES` that a task lists."""
    return [method for method in task.source["method"] if method in FAMILIES]


def verdicts(task: Task, entries: dict[str, Entry]) -> set[tuple[str, str]]:
    """Return the pairs of methods whose first is ahead, by the paired 95 % interval."""
    pairs = itertools.permutations(entries, 2)
    return {(a, b) for a, b in pairs if is_ahead(advantage(task, entries[a], entries[b]))}


def compare_orders(task: Task, first: Sequence[Entry], second: Sequence[Entry]) -> list[Any]:
    """Return a row under the `ORDER_HEADINGS`, for the methods of a second tuning."""
    new = {entry.label: entry for entry in second}
    old = {entry.label: entry for entry in first if entry.label in new}
    before, after = (Standings.of(task, each.values()).ranks for each in (old, new))
    tau = kendalltau([*before.values()], [after[label] for label in before]).statistic
    moved = max(before, key=lambda label: abs(before[label] - after[label]))
    gains = {label: advantage(task, new[label], old[label]) for label in old}
    changed = max(gains, key=lambda label: _distance(task, new[label], old[label]))
    pairs, new_pairs = verdicts(task, old), verdicts(task, new)
    n_kept = len(pairs & new_pairs)
    n_reversed = sum((b, a) in new_pairs for a, b in pairs)
    return [
        *(task.name, len(old), f"{tau:.2f}"),
        f"{moved}: {before[moved]} to {after[moved]}" if before != after else "none",
        f"{changed}: {format_advantage(task.metric, gains[changed])}",
        f"{len(pairs)}: {len(pairs) - n_kept - n_reversed}, {n_reversed}",
    ]


def _distance(task: Task, a: Entry, b: Entry) -> float:
    """Return by how much two entries differ in the mean, on the scale of their advantage."""
    scale = math.log if task.metric.log else float
    first, second = (statistics.fmean(scale(r.value) for r in e.results(task)) for e in (a, b))
    return abs(first - second)


def again(task: Task, out: Path) -> list[list[Any]]:
    """Tune the families of methods on other seeds, and compare the order with the shipped one."""
    tune = task.source["tune"]
    other_seeds = {"seeds": [seed + len(tune["seeds"]) for seed in tune["seeds"]]}
    source = task.fixed | {"tune": tune | other_seeds, "method": families_of(task)}
    if task.per_seed:
        source["grid"] = {"seed": [seed + len(task.seeds) for seed in task.seeds]}
    first, second = baselines(task), run(task, source, out)
    return [[*compare_orders(task, first, second), *count_outside(task, first, second)]]


def count_outside(task: Task, first: Sequence[Entry], second: Sequence[Entry]) -> list[str]:
    """Count the second mean scores, and then the leads, that miss the first 95 % intervals."""
    scale = math.log if task.metric.log else float
    old, new = (
        {e.label: np.array([scale(r.value) for r in e.results(task)]) for e in entries}
        for entries in (first, second)
    )
    labels = [label for label in new if np.isfinite([old[label], new[label]]).all()]
    scores = [(old[label], new[label]) for label in labels]
    leads = [(old[a] - old[b], new[a] - new[b]) for a, b in itertools.combinations(labels, 2)]

    def is_outside(before: Any, after: Any) -> bool:
        mean, half_width = t_interval(before.tolist())
        return bool(abs(after.mean() - mean) > half_width)

    return [f"{sum(is_outside(*pair) for pair in of)} of {len(of)}" for of in (scores, leads)]


CHECKS = {
    "seeds": (seeds, ["task", "spread", "over the tenth", "first behind", "behind: of ten; all"]),
    "ceiling": (ceiling, ["task", "best", "score", "gain by 4 x the time"]),
    "central": (central, ["task", "best baseline", "central", "gain", "rounds", "step size"]),
    "again": (again, [*ORDER_HEADINGS, "scores outside", "leads outside"]),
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
