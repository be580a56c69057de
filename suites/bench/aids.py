"""Tries to break a ranking: does a generic aid, which has no idea of its own, beat every baseline?

    python suites/bench/aids.py [DRAFT ..] [--plugin FILE --methods a,b] [--cosine] [--no-overhead]

A draft is a problem of version 1 on the newest network, tuned by a climb, and scored on seeds that
no task reports. Its baselines stand for the families of methods. Each aid is added to D-SGD and to
the best baseline, which are then tuned again with as many trials. The runs resume in --out.

All methods search how late their step size decays. With --cosine they have the fixed schedule of
version 1, and the late decay is one of the aids.
"""

from __future__ import annotations

import argparse
import copy
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from tabulate import tabulate
from tasks import describe
from tuning import CONVEX_CLIMB, run

import teleport_bench as tb
from teleport_bench.benchmark.entries import Entry, entries_of
from teleport_bench.benchmark.own_tasks import OwnTask
from teleport_bench.benchmark.ranks import Standings, advantage
from teleport_bench.benchmark.tasks import all_tasks
from teleport_bench.report.items.claim_tables import format_advantage
from teleport_bench.report.items.trials import format_settings

DRAFTS = {
    "quadratic": ("quadratic-v1", None),
    "logistic": ("logistic-v1", None),
    "logistic_ring": ("logistic-v1", "ring"),
}
"""For each draft, the task whose problem and budget it has, and the only links of its network."""

FAMILIES = ("dsgd", "allreduce", "local_sgd", "teleportation", "teleportation_ahead", "slowmo")
FAMILIES += ("diloco", "exact_diffusion", "momentum_tracking", "choco_sgd", "overlap_sgp")
FAMILIES += ("scaffold", "dsgd_compressed")

ON_SERVER = {"algorithm": {"name": "allreduce", "mean_by": "server"}, "label": "SGD on a server"}

DECAY = {"schedule.decay": {"low": 0.03, "high": 1.0, "log": True}}

TUNING_SEEDS = list(range(100, 101 + CONVEX_CLIMB["stages"]))
SCORED_SEEDS = list(range(200, 205))


def draft(name: str, *, has_overhead: bool, has_cosine: bool) -> OwnTask:
    """Return a draft as a task of its own."""
    earlier, links = DRAFTS[name]
    source = copy.deepcopy(all_tasks()[earlier].fixed)
    network, tune = source["network"], source["tune"]
    network["name"] += "-v2"
    if not has_overhead:
        network["overhead"] = 0.0
    if links:
        network["links"] = links
        tune["topology"] = ["network", "complete"]
    else:
        tune["topology"].append("complete")
    if isinstance(tune["lr"], list):
        tune["lr"] = {"low": tune["lr"][0], "high": 100 * tune["lr"][-1], "log": True}
    tune |= CONVEX_CLIMB | {"strategy": "climb", "seeds": TUNING_SEEDS}
    if has_cosine:
        name += "-cosine"
    else:
        source["run"]["schedule"] = "trapezoid"
        tune |= DECAY
    source["grid"]["seed"] = SCORED_SEEDS
    source["method"] = [*({"algorithm": method} for method in FAMILIES), ON_SERVER]
    return OwnTask.read(source | {"name": name + "-free" * (not has_overhead), "title": name})


def aids(task: OwnTask) -> dict[str, dict[str, Any]]:
    """Return the keys that each aid adds to a `[[method]]`."""
    step_sizes = task.written["tune"]["lr"]
    for_adam = {"low": 1e-4, "high": step_sizes["high"] / 10, "log": True}
    late = {"late-decay": {"schedule": "trapezoid", "tune": DECAY}}
    return (late if task.written["run"]["schedule"] == "cosine" else {}) | {
        "nesterov": {"tune": {"nesterov": [True]}},
        "adamw": {"optimizer": "adamw", "tune": {"lr": for_adam}},
        "clipping": {"tune": {"clip": {"low": 0.03, "high": 100.0, "log": True}}},
        "warm-up": {"tune": {"schedule.warmup": [2, 5, 10, 20, 40]}},
    }


def tuned(task: OwnTask, name: str, changes: Mapping[str, Any], out: Path) -> list[Entry]:
    """Tune and score the methods of a variant of a task."""
    source = dict(task.written) | dict(changes)
    return entries_of(task, run(task, name, source, out / task.name))


def attempts(
    task: OwnTask, standings: Standings, others: Sequence[str], out: Path
) -> Iterator[list[str]]:
    """Yield a row for each aid on D-SGD and on the best baseline, and for some other methods."""
    by_key = {entry.key: entry for entry in standings.entries}
    best = next(entry for entry in standings.entries if not entry.is_reference)
    starts = {name: by_key[name].settings for name in ("dsgd", "allreduce")}
    tune = task.written["tune"] | {"start": starts}
    variants = [
        (f"{base.key}-{aid}", base, {"algorithm": base.method} | keys)
        for base in {each.key: each for each in (by_key["dsgd"], best)}.values()
        for aid, keys in aids(task).items()
    ]
    variants += [(name, by_key["dsgd"], {"algorithm": name}) for name in others]
    for name, base, method in variants:
        try:
            (entry,) = tuned(task, name, {"method": [method], "tune": tune}, out)
        except tb.UserError as error:
            print(f"skipped: {error}", file=sys.stderr)
            continue
        gains = (advantage(task, entry, other) for other in (base, standings.entries[0]))
        beats_all = all(advantage(task, entry, other).exceeds() for other in standings.entries)
        yield [
            *(name, describe(task, entry)),
            *(format_advantage(task.metric, gain) for gain in gains),
            "yes" if beats_all else "no",
            format_settings(entry.settings),
        ]


def main() -> None:
    """Print the standings of each draft, and what the aids gain."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("drafts", nargs="*", help=f"by default all: {', '.join(DRAFTS)}")
    parser.add_argument("--plugin", action="append", default=[])
    parser.add_argument("--methods", type=lambda names: names.split(","), default=[])
    parser.add_argument("--cosine", action="store_true", help="fix the schedule of version 1")
    parser.add_argument("--no-overhead", action="store_true", help="only rank, without overhead")
    parser.add_argument("--out", type=Path, default=Path("out/aids"))
    options = parser.parse_args()
    for path in options.plugin:
        tb.load_plugin(path)
    for name in options.drafts or DRAFTS:
        task = draft(name, has_overhead=not options.no_overhead, has_cosine=options.cosine)
        standings = Standings.of(task, tuned(task, "baselines", {}, options.out))
        rows = [
            [standings.describe(e.label), e.label, describe(task, e), format_settings(e.settings)]
            for e in standings.entries
        ]
        print(f"\n## {task.name}\n")
        headings = ["place", "method", "score", "settings"]
        print(tabulate(rows, headings, tablefmt="github", disable_numparse=True), flush=True)
        if not options.no_overhead:
            rows = [*attempts(task, standings, options.methods, options.out)]
            headings = ["attempt", "score", "over its base", "over the best", "beats all"]
            table = tabulate(rows, [*headings, "settings"], "github", disable_numparse=True)
            print(f"\n{table}", flush=True)


if __name__ == "__main__":
    main()
