"""Tells the files that this package wrote from a user's files with the same names.

Folders are copied, committed in part and written by earlier releases, so files are recognised by
their content and not by a list.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePosixPath

from teleport_bench.core.errors import UserError, first_few
from teleport_bench.record.store import (
    ACCEPTED_FILE,
    CHANGED_DATA_FILE,
    FLEET,
    RECORDS_FILE,
    SUITE_FILE,
    records_folder,
)
from teleport_bench.report.csv_files import RUNS_FILE
from teleport_bench.report.menu_costs import MENU_FILE
from teleport_bench.suite.checks import added_files
from teleport_bench.suite.suite import Suite

PAGE = "index.html"
SEARCH_FILE = "search.json"
CLAIMS_FILE = "claims.json"
DEFAULT_TABLE = "results"  # what a report shows if its suite has no table

FORMS = {"tables": (".md", ".csv", ".tex"), "figures": (".svg", ".png", ".pdf", ".pgf", ".csv")}
"""The subfolders of a report, each with the endings of its files."""

FOLDER_SIGNS = {
    SUITE_FILE: rb'(?s)(?=.*"name": ?")(?=.*"suite": ?\{).*"title": ?"',
    RECORDS_FILE: rb"\xfd7zXZ\x00",
    f"runs/{FLEET}.*.jsonl": rb'\{"',
    "baselines.json": rb'\{("corrections": \d+, )?"entries": \[',
    "benchmark.csv": rb"(?=.*\bwho\b).*\b(copy_gb_per_s|updates_per_second)\b",
}
"""Files that make a whole folder ours, each with how it begins: the results of a suite, the
leaderboard, and a benchmark of speed. The records vouch for a damaged suite.json."""

PAGE_SIGN = (
    rb'(?s)<!doctype html>.*(<meta name="generator" content="teleport-bench">'
    # the pages of releases up to 0.7.0 do not name us
    rb"|body \{ font: 16px/1\.5 system-ui, sans-serif; color: [^}]* max-width: 62rem;)"
)
LATEX_SIGN = rb"(?s)% .*\\toprule"
SVG_SIGN = rb"(?s).*</dc:format>\s*</cc:Work>"  # matplotlib's, without its date and creator
FILE_SIGNS = {
    PAGE: PAGE_SIGN,
    RUNS_FILE: rb"method,.*\bstatus\b.*,id\r?\n",
    "failures.jsonl": rb'\{"machine": \{',
}

RANKED_RUNS = ("methods/*/*", "methods/*/*/*", "baselines/*")
"""Where the folder of a ranking has the results of suites."""


def refuse_foreign(folder: Path, names: Iterable[str]) -> None:
    """Make sure that a command would only replace files that this package wrote.

    Args:
        folder: The folder into which the command writes. It need not exist.
        names: The paths of the files that it may write, within the folder.

    Raises:
        UserError: If one of these files exists and is not ours.
    """
    # os.path: pathlib raises for a name that is too long
    present = sorted({name for name in names if os.path.isfile(folder / name)})  # noqa: PTH113
    if not present or _is_our_folder(folder):
        return
    if foreign := [name for name in present if not is_our_file(folder, name)]:
        them = "it" if len(foreign) == 1 else "them"
        raise UserError(
            f"{folder} has {first_few(foreign)}, which teleport-bench did not write and would "
            f"replace: move {them} away, or choose another folder"
        )


def _is_our_folder(folder: Path) -> bool:
    folder = records_folder(folder)
    return any(
        _begins_with(path, sign)
        for pattern, sign in FOLDER_SIGNS.items()
        for path in folder.glob(pattern)
    )


def is_our_file(folder: Path, name: str) -> bool:
    """Tell whether we wrote a file of a report, judging by itself and by its other forms."""
    if name in FILE_SIGNS:
        return _begins_with(folder / name, FILE_SIGNS[name])
    if name.endswith(".parquet"):
        return _is_our_frame(folder / name)
    if name in linked_files(folder):
        return True
    kind = PurePosixPath(name).parent.name
    stem = name.removesuffix(PurePosixPath(name).suffix).removesuffix(".float")
    if kind == "tables" and (folder / f"{stem}.md").is_file():
        is_ours = _begins_with(folder / f"{stem}.tex", LATEX_SIGN)
    else:
        is_ours = kind == "figures" and _begins_with(folder / f"{stem}.svg", SVG_SIGN)
    # A committed ranking has neither its page nor its LaTeX.
    suites = (path for place in RANKED_RUNS for path in folder.glob(f"{place}/{SUITE_FILE}"))
    return is_ours or (kind in FORMS and any(suites) and (folder / "tables/scores.csv").is_file())


def linked_files(folder: Path) -> set[str]:
    """Return the files of the report whose page is in a folder; none if the page is not ours."""
    page = folder / PAGE
    if page.is_symlink() or not _begins_with(page, PAGE_SIGN):
        return set()
    text = page.read_text("utf-8", errors="replace")
    names = set(re.findall(r'href="((?:tables|figures)/[^"/]+)"', text))
    for table, name in (("claims", CLAIMS_FILE), ("search", SEARCH_FILE)):
        if f"tables/{table}.md" in names:
            names.add(name)
    return names


def _begins_with(path: Path, sign: bytes) -> bool:
    with contextlib.suppress(OSError):
        return path.is_file() and re.match(sign, path.read_bytes()) is not None
    return False


def _is_our_frame(path: Path) -> bool:
    """Tell whether a Parquet file has the columns that all frames of `LoadedResults` have."""
    from pyarrow import parquet

    with contextlib.suppress(OSError, ValueError):
        return {"id", "method", "algorithm", "nodes"} <= set(parquet.read_schema(path).names)
    return False


def files_of(kind: str, name: str) -> list[str]:
    """Return the paths of all forms of a "table" or a "figure"."""
    endings = (*FORMS[f"{kind}s"], *([".float.tex"] if kind == "table" else []))
    return [f"{kind}s/{name}{ending}" for ending in endings]


def files_of_results(suite: Suite) -> Iterator[str]:
    """Yield the paths of the files that running a suite may write into its folder."""
    yield from (SUITE_FILE, RECORDS_FILE, CHANGED_DATA_FILE, MENU_FILE, PAGE, RUNS_FILE)
    yield from (CLAIMS_FILE, SEARCH_FILE, ACCEPTED_FILE)
    yield from (f"slurm/{job}.sh" for job in ("tuning", "reported", "report"))
    of_items = [(kind, n) for item in suite.spec.items for kind in item.files for n in item.names]
    if not any(kind == "table" for kind, _ in of_items):
        of_items.append(("table", DEFAULT_TABLE))
    for kind, name in (*of_items, *added_files(suite.spec)):
        yield from files_of(kind, name)
