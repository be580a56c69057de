"""The numbers of tables with blocks and differences, as values that JSON can hold."""

from __future__ import annotations

import re
import shutil
import tomllib
from pathlib import Path

import pandas as pd
from pinned_results import BLOCKS, Values, command, files_in

import teleport_bench as tb

SETTINGS = ("nodes", "topology", "topology.name", "problem.data", "rounds", "method")
"""The columns that identify a row of a pinned table."""


def cells(frame: pd.DataFrame) -> Values:
    """Return the numbers of a table by their settings and column. The order of both is free."""
    names = [key for key in SETTINGS if key in frame]
    return {str(name): row.dropna().to_dict() for name, row in frame.set_index(names).iterrows()}


def blocks_folder(release: Path) -> Values:
    """Make tables with lists as `rows` and `pivot`: from stored runs, and anew from a dict."""
    source = tomllib.loads(BLOCKS) | {"name": "blocks"}
    stored = tb.load_results(release / "blocks")
    tb.run_suite(source, "anew", device="cpu", progress=False)
    values: Values = {"figure": Path("anew/blocks/figures/curves.svg").is_file()}
    for name in (table["name"] for table in source["table"]):
        values[f"stored {name}"] = cells(stored.table(name).to_frame())
        values[f"{name}.csv"] = cells(pd.read_csv(f"anew/blocks/tables/{name}.csv"))
    return values


def labels_folder(release: Path) -> Values:
    """Report and export a folder with a data set's label, budgets, and a difference of three."""
    folder = shutil.copytree(release / "labels", Path("out/labels"))
    stored = tb.load_results(folder)
    values = {
        "runs": stored.runs[["objective_gap", "rounds", "active", "limit"]].to_dict("index"),
        "stored": cells(stored.table("gap").to_frame()),
    }
    command("report", folder, "--to", "paper")
    assert " 0 of them new" in command("run", "labels.toml", "--out", "out", "--device", "cpu")
    latex = (folder / "tables/gap.float.tex").read_text("utf-8")
    markdown = (folder / "tables/gap.md").read_text("utf-8")
    return values | {
        "gap.csv": cells(pd.read_csv(folder / "tables/gap.csv")),
        # users' papers refer to these
        "labels of floats": dict.fromkeys(re.findall(r"\\label\{(.+?)\}", latex), True),
        "the label is shown": "Tiny, 24 samples" in markdown,
        "files": files_in(folder),
        "exported": files_in(Path("paper")),
    }
