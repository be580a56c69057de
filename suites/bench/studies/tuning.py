"""Measures the luck of tuning: how much a ranking changes if it is tuned again on other seeds.

    python suites/bench/studies/tuning.py search [TASK ..] [--strategy box] [--methods a,b]
    python suites/bench/studies/tuning.py table [TASK ..]

search  tunes the methods several times on the problem and network of a task. It resumes in --out.
table   compares the tunings that --out has with each other, and with the best known settings: for
        each method, the choice of any search that is best on seeds that none of them has seen.
"""

from __future__ import annotations

import argparse
import copy
import dataclasses
import itertools
import json
import math
import statistics
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from scipy.stats import kendalltau
from tabulate import tabulate

import teleport_bench as tb
from teleport_bench.analysis.tuning_costs import costs
from teleport_bench.benchmark.entries import Entry, entries_of
from teleport_bench.benchmark.ranks import advantage
from teleport_bench.benchmark.tasks import Task, choose_tasks
from teleport_bench.report.folders import open_report
from teleport_bench.report.ranks import is_ahead
from teleport_bench.report.results import Results
from teleport_bench.suite.spaces import with_search_spaces

TASKS = ("quadratic-v1", "logistic-v1", "mnist_fast_links-v1")

METHODS = ("dsgd", "allreduce", "local_sgd", "gossip_pga", "teleportation", "slowmo", "diloco")
METHODS += ("decentlam",)
ONLY_CONVEX = ("scaffold", "exact_diffusion")

CONTAINS = {"local_sgd": "dsgd", "slowmo": "allreduce", "diloco": "allreduce"}
"""The methods that have another one in their space, at the same cost."""

CONVEX_CLIMB, OTHER_CLIMB = {"trials": 112, "stages": 8}, {"trials": 54, "stages": 6}

FRESH_SEEDS = list(range(1000, 1012))
"""The seeds on which the choices of all searches are compared."""

CHOICES = "choices.json"

Tuning = dict[str, Entry]
"""The result of each method after one search."""


def run(task: Task, name: str, source: dict[str, Any], out: Path) -> Results:
    """Execute a variant of a task, and return its results."""
    tb.run_suite(tb.Suite.from_source(name, source | {"title": task.title}), out, progress=False)
    return Results.of(*open_report(out / name))


def with_spaces_of_box(source: dict[str, Any], task: Task) -> dict[str, Any]:
    """Return a climbing suite whose methods only search what the task's own box gives them."""
    climbing = with_search_spaces(source, is_built_in=True)
    boxed = with_search_spaces(source | {"tune": task.source["tune"]}, is_built_in=True)
    for method, narrow in zip(climbing["method"], boxed["method"], strict=True):
        wide, space = method["tune"], narrow["tune"]
        for key, values in space.items():
            if isinstance(values, dict) and "off" in wide[key]:
                values["off"] = wide[key]["off"]
        usual = {key: value for key, value in wide["usual"].items() if key in space}
        method["tune"] = space | {"simpler": wide["simpler"], "usual": usual}
    return dict(climbing)


def search(task: Task, options: argparse.Namespace, replication: int) -> None:
    """Tune the methods on the seeds of one replication, and write their entries and costs."""
    source = copy.deepcopy(task.fixed)
    methods = options.methods or METHODS + (ONLY_CONVEX if task.is_gap else ())
    source["method"] = [{"algorithm": name} for name in methods]
    if options.accumulate:
        source["run"]["accumulate"] = options.accumulate
    tune = source["tune"]
    n_seeds = len(tune["seeds"])
    kind = options.strategy
    if kind == "climb":
        tune |= CONVEX_CLIMB if task.is_gap else OTHER_CLIMB
        given = {"free_studies": options.free_studies, "pair_sweeps": options.pair_sweeps}
        extras = {key: count for key, count in given.items() if count}
        tune |= {"strategy": "climb", "studies": options.studies} | extras
        n_seeds = tune["stages"] + 1
        kind += f"-{options.studies}" + "".join(f"-{key}-{extras[key]}" for key in extras)
    tune["seeds"] = [100 + 20 * replication + i for i in range(n_seeds)]
    if options.narrow:
        source = with_spaces_of_box(source, task)
    name = f"{kind}_{replication}"
    results = run(task, name, source, options.out / task.name)
    n_runs = [cost["trials"] for cost in costs(results.suite, results.records).values()]
    entries = [dataclasses.asdict(entry) for entry in entries_of(task, results)]
    content = {"kind": kind, "runs": statistics.fmean(n_runs), "entries": entries}
    (options.out / task.name / f"{name}-{CHOICES}").write_text(json.dumps(content), "utf-8")


def on_fresh_seeds(task: Task, entry: Entry, out: Path) -> Entry:
    """Return the entry with its settings run on `FRESH_SEEDS`."""
    method = entry.as_method(task)
    network = tb.Network(**task.source["network"])
    settings = task.source["run"] | method | {"rounds": 1, "eval_every": 1}
    path = out / "fresh.json"
    known = json.loads(path.read_text("utf-8")) if path.is_file() else {}
    if (key := json.dumps(method, sort_keys=True)) not in known:
        budget = task.source["run"]["rounds"]
        specs = [tb.RunSpec(**settings, seed=seed) for seed in FRESH_SEEDS]
        records = tb.run_fleet(
            [tb.with_budget(s, network, budget, eval_every=budget) for s in specs]
        )
        metric = task.score if specs[0].ending == "none" else task.averaged_score
        known[key] = [r.final(metric) if r.status == "finished" else None for r in records]
        path.write_text(json.dumps(known), "utf-8")
    return dataclasses.replace(entry, scores=known[key])


def mean_loss(task: Task, entry: Entry) -> float:
    """Return the geometric mean of the scores, for which lower is better."""
    values = [result.value for result in entry.results(task)]
    return math.exp(-task.metric.sign * statistics.fmean(map(math.log, values)))


def verdicts(task: Task, tuning: Tuning) -> set[tuple[str, str]]:
    """Return the pairs of methods whose first is ahead, by the paired 95 % interval."""
    pairs = itertools.permutations(tuning, 2)
    return {(a, b) for a, b in pairs if is_ahead(advantage(task, tuning[a], tuning[b]))}


def share(count: int, total: int) -> str:
    """Write a count as `3 of 120 (2.5 %)`."""
    return f"{count} of {total} ({100 * count / max(1, total):.1f} %)"


def table(task: Task, out: Path) -> Iterator[tuple[list[Any], dict[str, str]]]:
    """Yield a row for each kind of search, and how far it leaves each method behind its best."""
    tunings: dict[str, list[Tuning]] = defaultdict(list)
    n_runs: dict[str, list[float]] = defaultdict(list)
    for path in sorted(out.glob(f"*-{CHOICES}")):
        content = json.loads(path.read_text("utf-8"))
        tunings[content["kind"]].append({e["method"]: Entry(**e) for e in content["entries"]})
        n_runs[content["kind"]].append(content["runs"])

    def fresh_loss(entry: Entry) -> float:
        return mean_loss(task, on_fresh_seeds(task, entry, out))

    entries = [e for tuning in itertools.chain(*tunings.values()) for e in tuning.values()]
    best = {e.method: e for e in sorted(entries, key=fresh_loss, reverse=True)}
    on_same = verdicts(task, best)
    on_fresh = verdicts(task, {name: on_fresh_seeds(task, e, out) for name, e in best.items()})
    for kind, of_kind in tunings.items():
        methods = sorted(of_kind[0])
        means = [[mean_loss(task, tuning[name]) for name in methods] for tuning in of_kind]
        taus = [kendalltau(a, b).statistic for a, b in itertools.combinations(means, 2)]
        found = [pair for tuning in of_kind for pair in verdicts(task, tuning)]
        containing = [name for name in methods if CONTAINS.get(name) in methods]
        n_behind = sum(CONTAINS.get(b) == a for a, b in found)
        row = [
            *(task.name, kind, len(methods), len(of_kind), f"{statistics.fmean(n_runs[kind]):.0f}"),
            f"{statistics.fmean(taus):.2f}" if taus else "",
            share(sum(pair not in on_same for pair in found), len(found)),
            share(sum(pair not in on_fresh for pair in found), len(found)),
            share(sum((b, a) in on_fresh for a, b in found), len(found)),
            f"{n_behind} of {len(containing) * len(of_kind)}",
        ]
        regrets = {
            name: statistics.geometric_mean(fresh_loss(tuning[name]) for tuning in of_kind)
            / fresh_loss(best[name])
            for name in methods
        }
        yield row, {"task": task.name, "search": kind} | {k: f"{v:.2f}" for k, v in regrets.items()}


def print_tables(tasks: Sequence[Task], out: Path) -> None:
    """Print the agreement of tunings, and each method's score over that of its best setting."""
    rows, regrets = zip(*(pair for t in tasks for pair in table(t, out / t.name)), strict=True)
    headings = ["task", "search", "methods", "tunings", "runs for a method", "Kendall's tau"]
    headings += ["verdicts tied or reversed", "the same on fresh seeds", "reversed there"]
    headings += ["behind a contained method"]
    print(tabulate(rows, headings, tablefmt="github", disable_numparse=True), end="\n\n")
    print(tabulate(regrets, "keys", tablefmt="github", disable_numparse=True))


def main() -> None:
    """Run the searches, or print the tables."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("command", choices=("search", "table"))
    parser.add_argument("tasks", nargs="*", default=TASKS)
    parser.add_argument("--strategy", choices=("climb", "box"), default="climb")
    parser.add_argument("--studies", type=int, default=1)
    parser.add_argument("--free-studies", type=int, default=0)
    parser.add_argument("--pair-sweeps", type=int, default=0)
    parser.add_argument("--accumulate", type=int, help="fix it for all methods; use another --out")
    parser.add_argument(
        "--narrow", action="store_true", help="climb in the spaces of version 1; use another --out"
    )
    parser.add_argument("--replications", type=int, default=4)
    parser.add_argument("--methods", type=lambda names: tuple(names.split(",")))
    parser.add_argument("--out", type=Path, default=Path("out/tuning"))
    options = parser.parse_args()
    tasks = choose_tasks(options.tasks)
    if options.command == "table":
        print_tables(tasks, options.out)
        return
    for replication, task in itertools.product(range(options.replications), tasks):
        search(task, options, replication)


if __name__ == "__main__":
    main()
