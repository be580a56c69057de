"""What the search `strategy = "climb"` tries and chooses, as values that JSON can hold."""

from __future__ import annotations

import shutil
from pathlib import Path

import pandas as pd
from pinned_results import Values, command, content_of

import teleport_bench as tb
from teleport_bench.cli import WAITING

TUNED = (
    "lr",
    "momentum",
    "accumulate",
    "active",
    "topology",
    "algorithm.lazy",
    "algorithm.outer_lr",
)


def choices(runs: pd.DataFrame) -> Values:
    """Return the settings of each method's reported runs."""
    first = runs.sort_values("seed").groupby("method").head(1).set_index("method")
    first["topology"] = first["topology"].str.split().str[0]  # without the list of edges
    return {str(name): dict(row.reindex(TUNED).dropna().map(str)) for name, row in first.iterrows()}


def climb_folder(release: Path) -> Values:
    """Use a finished climb on a file of links, and finish one that has only its first trials."""
    as_stored = content_of(shutil.copytree(release / "climb", Path("out/climb")))
    assert " 0 of them new" in command("run", "climb.toml", "--out", "out", "--device", "cpu")
    folder = shutil.copytree(release / "begun/climb", Path("begun/climb"))
    command("status", folder, code=WAITING)
    begun = tb.load_results(folder).tuning["objective_gap"].dropna().to_dict()
    results = tb.run_suite("climb.toml", "begun", device="cpu", progress=False)
    return {
        "as stored": as_stored,
        "begun": begun,
        "resumed": content_of(folder),
        "chosen": choices(results.runs),
    }


def short_trials(_: Path) -> Values:
    """Climb with short trials from a given start."""
    results = tb.run_suite("short_trials.toml", "anew", device="cpu", progress=False)
    gaps: Values = results.runs["objective_gap"].to_dict()
    return gaps | {"trials": len(results.tuning), "chosen": choices(results.runs)}


def per_seed_folder(release: Path) -> Values:
    """Use a search with `choices` in its suite.json, and finish one that has only begun."""
    as_stored = content_of(shutil.copytree(release / "per_seed", Path("out/per_seed")))
    assert " 0 of them new" in command("run", "per_seed.toml", "--out", "out", "--device", "cpu")
    command("report", "per_seed.toml", "--out", "out", "--check")
    folder = shutil.copytree(release / "begun/per_seed", Path("begun/per_seed"))
    command("status", folder, code=WAITING)
    results = tb.run_suite("per_seed.toml", "begun", device="cpu", progress=False)
    chosen = results.runs[["seed", "lr", "active", "accumulate", "rounds"]].to_dict("index")
    return {"as stored": as_stored, "resumed": content_of(folder), "chosen": chosen}
