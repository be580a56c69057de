"""The numbers of tables with blocks and differences, as values that JSON can hold."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pandas as pd
from pinned_results import BLOCKS, Values

import teleport_bench as tb


def cells(frame: pd.DataFrame) -> Values:
    """Return the numbers of a table by their settings and column. The order of both is free."""
    names = [key for key in ("nodes", "topology", "topology.name", "method") if key in frame]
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
