"""Suites of ../inputs that are run in a new folder, and the published records."""

import re
from pathlib import Path

import torch

import teleport_bench as tb
from pinned.common import command, content, files_in
from pinned.folders import (
    choices,
    of_pairs,
    origin_of,
)


def convex_anew():
    """The same suite in a new folder: tuning chooses the same, and the same files are written."""
    tb.run_suite("convex.toml", "anew", device="cpu", progress=False, keep="mean")
    return content(Path("anew/convex"))


def budgets_anew():
    tb.run_suite("budgets.toml", "anew", device="cpu", progress=False)
    return content(Path("anew/budgets"))


def short_trials():
    results = tb.run_suite("short_trials.toml", "anew", device="cpu", progress=False)
    values = results.runs["objective_gap"].to_dict()
    return values | {"trials": len(results.tuning), "chosen": choices(results.runs)}


def search_spaces():
    """They decide which runs a search makes, and so whether its stored runs are found."""
    built_in = {name: tb.ALGORITHMS[name].component for name in tb.ALGORITHMS.names()}
    return {name: repr(method.search_space) for name, method in built_in.items()}


def tables_of_algorithms():
    """588b8d65 refused this suite twice: for its algorithms, and for its tuned step size."""
    results = tb.run_suite("tables.toml", "anew", device="cpu", progress=False)
    return results.runs[["objective_gap", "lr"]].to_dict("index") | {"trials": len(results.tuning)}


def pairs_anew():
    """The same in a new folder, whose records name their instructions, and `--set` on a dotted
    key."""
    results = tb.run_suite("pairs.toml", "anew", device="cpu", progress=False)
    made = origin_of(results.records[min(results.records)])
    is_named = made["instructions"] == torch.backends.cpu.get_cpu_capability() and bool(
        made["build"]
    )
    found = of_pairs(results) | {"instructions and build are named": is_named}
    for text in ("grid.problem.dim=[2, 3]", 'grid."problem.dim"=[2, 3]'):
        found[text] = sorted(
            {run.spec.problem["dim"] for run in tb.Suite.load("real.toml", [text]).planned()}
        )
    return found


def own_conditions():
    """d1d3b414 did not test this claim, whose methods each have their own number of nodes."""
    tb.run_suite("alone.toml", "anew", device="cpu", progress=False)
    return re.findall(r'"verdict": "(.+?)"', Path("anew/alone/claims.json").read_text("utf-8"))[0]


def published_records():
    """Outside a clone, and without results, commands read the published ones. Their content is
    free."""
    found = {}
    for name in ("paper/fig3_cifar10", "versus/trained"):
        command("export", name)
        found[name] = files_in(f"results/{name}")
    command("report", "paper/table2", "--to", "mine")
    found["reported"] = any(Path("mine/paper/table2/tables").glob("*.csv"))
    return found | {"are copied": any(Path().rglob("records.*"))}
