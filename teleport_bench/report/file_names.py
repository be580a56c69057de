"""The names of the files that reports have."""

from collections.abc import Iterable, Iterator
from pathlib import Path

from teleport_bench.record.store import ACCEPTED_FILE, CHANGED_DATA_FILE, RECORDS_FILE, SUITE_FILE
from teleport_bench.report.csv_files import RUNS_FILE
from teleport_bench.report.stored_costs import COSTS_FILE
from teleport_bench.suite.checks import added_files
from teleport_bench.suite.suite import Suite

PAGE = "index.html"
OVERVIEW_PAGE = "overview.html"  # the overview of a folder whose PAGE is that of a ranking
SEARCH_FILE = "search.json"
CLAIMS_FILE = "claims.json"
SCORES_FILE = "tables/scores.csv"  # of a ranking
BASELINES = "baselines.json"  # the settings and scores of the methods on the leaderboard
FAILURES = "failures.jsonl"  # the machine and the failed cases of a benchmark, if any failed
CASES = "cases-"  # begins the name of the figure of a claim that no other figure shows
DEFAULT_TABLE = "results"  # what a report shows if its suite has no table

FORMS = {"tables": (".md", ".csv", ".tex"), "figures": (".svg", ".png", ".pdf", ".pgf", ".csv")}
"""The subfolders of a report, each with the endings of its files."""

OF_EVERY_SUITE = (
    *(SUITE_FILE, RECORDS_FILE, CHANGED_DATA_FILE, ACCEPTED_FILE, COSTS_FILE, PAGE, RUNS_FILE),
    *(f"slurm/{job}.sh" for job in ("tuning", "reported", "report")),
)
OF_EVERY_BENCHMARK = ("benchmark.json", "benchmark.csv", PAGE, FAILURES)


def files_of(kind: str, name: str) -> list[str]:
    """Return the paths of all forms of a "table" or a "figure"."""
    endings = (*FORMS[f"{kind}s"], *([".float.tex"] if kind == "table" else []))
    return [f"{kind}s/{name}{ending}" for ending in endings]


def files_of_results(suite: Suite) -> Iterator[str]:
    """Yield the paths of the files that running a suite may write into its folder."""
    yield from OF_EVERY_SUITE
    if suite.spec.claim:
        yield CLAIMS_FILE
    if suite.spec.tune:
        yield SEARCH_FILE
    of_items = [(kind, n) for item in suite.spec.items for kind in item.files for n in item.names]
    if not any(kind == "table" for kind, _ in of_items):
        of_items.append(("table", DEFAULT_TABLE))
    of_items += [("figure", CASES + name) for claim in suite.spec.claim for name in claim.names]
    for kind, name in (*of_items, *added_files(suite.spec)):
        yield from files_of(kind, name)


def files_of_ranking(tasks: Iterable[str], methods: Iterable[str]) -> Iterator[str]:
    """Yield the paths that a ranking may have, given the names of its tasks and new methods."""
    yield PAGE
    for name in ("places", "scores", "tasks", *(f"settings-{name}" for name in methods)):
        yield from files_of("table", name)
    yield from files_of("figure", "ranks")
    for task in tasks:
        yield from files_of("table", task)
        yield from files_of("figure", f"curves-{task}")


def files_of_leaderboard(tasks: Iterable[str]) -> Iterator[str]:
    """Yield the paths that the leaderboard may have, given the names of its tasks."""
    yield from (BASELINES, "README.md", "methods.md", *files_of("table", "overview"))
    yield from files_of_ranking(tasks, ())


def parts_in(folder: Path) -> set[str]:
    """Return the files of a folder that are named like a table, a figure or another part."""
    names = {
        f"{kind}/{path.name}"
        for kind, suffixes in FORMS.items()
        for path in (folder / kind).glob("*")
        if path.suffix in suffixes and not path.name.startswith(".")
    }
    return names | {name for name in (SEARCH_FILE, CLAIMS_FILE) if (folder / name).is_file()}
