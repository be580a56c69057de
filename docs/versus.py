"""Copies the committed tables of results/versus, and their verdict, into the pages that show them.

A page has `<!-- table SUITE/NAME -->` or `<!-- verdict SUITE/NAME -->`, and `<!-- end -->` below
it. With `--check`, an outdated page is named but not written.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

from methods import update_page  # in this folder

from teleport_bench.report.build import build_item
from teleport_bench.report.folders import open_report

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "results" / "versus"
PAGES = (ROOT / "README.md", RESULTS / "README.md")

INCLUDED = re.compile(r"(<!-- (table|verdict) (\w+)/([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)


def included(kind: str, suite: str, name: str) -> str:
    """Return a table, or its verdict as the terminal prints it, as Markdown."""
    if kind == "table":
        return (RESULTS / suite / "tables" / f"{name}.md").read_text("utf-8")
    (table,), _ = build_item(*open_report(RESULTS / suite), name)
    return f"```text\n{table.headline}\n```\n"


def filled(page: Path) -> str:
    """Return a page with today's tables and verdicts."""
    text = page.read_text("utf-8")
    return INCLUDED.sub(lambda m: f"{m[1]}\n{included(m[2], m[3], m[4])}\n{m[5]}", text)


if __name__ == "__main__":
    sys.exit(max(update_page(page, filled(page), program="versus") for page in PAGES))
