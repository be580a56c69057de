"""Tries to break a ranking: does a generic aid, which has no idea of its own, beat every baseline?

    python suites/bench/studies/aids.py [TASK ..] [--plugin FILE --methods a,b] [--no-overhead]

Each aid is added to D-SGD and to the task's best baseline. These keep their tuned options and
graph, and climb once more in the step size, the momentum, the schedule and the aid's values. That
is more tuning than the baselines had, so the row "nothing" shows what it gains alone. With
--methods, those are tried instead, tuned as `rank` tunes them. --no-overhead tunes some baselines
on a network whose messages have no overhead, and compares their order.

All scores are of seeds that no task reports. The runs resume in --out.
"""

from __future__ import annotations

import argparse
import dataclasses
import sys
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from tabulate import tabulate
from tasks import ORDER_HEADINGS, compare_orders, describe, families_of, run

import teleport_bench as tb
from teleport_bench.algorithms import Round, State
from teleport_bench.benchmark.entries import Entry, baselines
from teleport_bench.benchmark.ranks import Standings, advantage
from teleport_bench.benchmark.tasks import Task, choose_tasks
from teleport_bench.report.items.trials import format_settings
from teleport_bench.report.ranks import is_ahead
from teleport_bench.report.statistics import format_advantage

SCORED_SEEDS = {"seed": list(range(200, 205))}

SEARCHED_AGAIN = ("lr", "momentum", "nesterov", "schedule.warmup", "schedule.decay")

ONE_CLIMB: dict[str, Any] = {"studies": 1, "free_studies": 0, "sweeps": 0, "pair_sweeps": 0}

AIDS: dict[str, dict[str, Any]] = {
    "nothing": {},
    "Nesterov": {"tune": {"nesterov": [True]}},
    "AdamW": {"optimizer": "adamw", "tune": {"lr": {"low": 0.001, "high": 4.0, "log": True}}},
    "clipping": {"tune": {"clip": {"low": 0.03, "high": 100.0, "log": True}}},
    "warm-up": {"tune": {"schedule.warmup": [1, 2, 4, 8, 16]}},
    "late decay": {"tune": {"schedule.decay": [0.0, 0.01, 0.03, 0.07]}},
}
"""The keys that each aid adds to a `[[method]]`. Muon is AdamW for a model without a matrix."""

AVERAGING_RATE = 0.2


def with_average_of_iterates(name: str) -> str:
    """Register a variant of an algorithm that reports a moving average, and return its name."""
    base: Any = tb.ALGORITHMS[name].component

    class Averaged(base):  # type: ignore[misc]
        """The method, whose model is a moving average of its iterates."""

        needs_static_graph = needs_doubly_stochastic = False  # as the base has passed

        def start(self, x: Any, **options: Any) -> State:
            state: State = super().start(x, **options)
            return state | {"iterate": x.clone()}

        def step(self, state: State, r: Round) -> State:
            new: State = super().step(state | {"x": state["iterate"]}, r)
            mean = r.combine((1 - AVERAGING_RATE, state["x"]), (AVERAGING_RATE, new["x"]))
            return new | {"iterate": new["x"], "x": mean}

    variant = f"{name}_averaged"
    if variant not in tb.ALGORITHMS:
        tb.ALGORITHMS.register(variant)(Averaged)
    return variant


def rescored(task: Task, out: Path) -> list[Entry]:
    """Run the baselines with their shipped settings on the `SCORED_SEEDS`."""
    shipped = baselines(task)
    methods = [entry.as_method(task) | {"label": entry.label} for entry in shipped]
    source = {"network": task.source["network"], "run": task.source["run"], "grid": SCORED_SEEDS}
    again = run(task, source | {"method": methods}, out / "baselines")
    return [
        dataclasses.replace(old, scores=new.scores, states=new.states)
        for old, new in zip(shipped, again, strict=True)
    ]


def aided(task: Task, base: Entry) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name and the `[[method]]` of each variant of a baseline."""
    kept = {key: base.settings[key] for key in base.settings if key not in SEARCHED_AGAIN}
    method = dataclasses.replace(base, settings=kept).as_method(task)
    for aid, keys in AIDS.items():
        if aid != "Nesterov" or "nesterov" not in task.source["tune"]:
            yield aid, method | keys
    averaged = method["algorithm"] | {"name": with_average_of_iterates(base.method)}
    yield "averaging", method | {"algorithm": averaged}


def attempts(standings: Standings, plugins: Sequence[str], out: Path) -> Iterator[list[str]]:
    """Yield a row for each aid on D-SGD and on the best baseline, or for each plugin."""
    task = standings.task
    by_key = {entry.key: entry for entry in standings.entries}
    best = next(entry for entry in standings.entries if not entry.is_reference)
    starts = {name: by_key[name].settings for name in ("dsgd", "allreduce")}
    starts = task.source["tune"].get("start", starts)
    variants = [
        (f"{base.key}-{aid}", base, method, ONE_CLIMB | {"start": {"dsgd": base.settings}})
        for base in {each.key: each for each in (by_key["dsgd"], best)}.values()
        for aid, method in aided(task, base)
    ]
    if plugins:
        variants = [(p, by_key["dsgd"], {"algorithm": p}, {"start": starts}) for p in plugins]
    for name, base, method, search in variants:
        changes = {"method": [method], "tune": task.source["tune"] | search, "grid": SCORED_SEEDS}
        try:
            (entry,) = run(task, task.fixed | changes, out / name)
        except tb.UserError as error:
            print(f"{name} cannot run: {error}", file=sys.stderr)
            continue
        gains = (advantage(task, entry, other) for other in (base, standings.entries[0]))
        beats_all = all(is_ahead(advantage(task, entry, other)) for other in standings.entries)
        yield [
            *(task.name, name, describe(task, entry)),
            *(format_advantage(task.metric, gain) for gain in gains),
            "yes" if beats_all else "no",
            format_settings(entry.settings),
        ]


def without_overhead(standings: Standings, out: Path) -> list[Any]:
    """Tune the families of methods without overhead, and compare the two orders."""
    task = standings.task
    network = task.source["network"] | {"overhead": 0.0}
    changes = {"network": network, "method": families_of(task), "grid": SCORED_SEEDS}
    retuned = run(task, task.fixed | changes, out / "no-overhead")
    return compare_orders(task, standings.entries, retuned)


def main() -> None:
    """Print what the aids gain on each task."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("tasks", nargs="*", help="by default those that need no download")
    parser.add_argument("--plugin", action="append", default=[])
    parser.add_argument("--methods", type=lambda names: names.split(","), default=[])
    parser.add_argument("--no-overhead", action="store_true")
    parser.add_argument("--out", type=Path, default=Path("out/aids"))
    options = parser.parse_args()
    warnings.filterwarnings("ignore", ".*(is not searched|does not hold)")  # meant for all methods
    for path in options.plugin:
        tb.load_plugin(path)
    for task in choose_tasks(options.tasks):
        standings = Standings.of(task, rescored(task, options.out))
        if options.no_overhead:
            headings, rows = ORDER_HEADINGS, [without_overhead(standings, options.out)]
        else:
            headings = ["task", "attempt", "score", "over its base", "over the best", "beats all"]
            headings += ["settings"]
            rows = [*attempts(standings, options.methods, options.out)]
        print(tabulate(rows, headings, "github", disable_numparse=True), end="\n\n", flush=True)


if __name__ == "__main__":
    main()
