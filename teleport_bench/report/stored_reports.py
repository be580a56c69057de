"""The kinds of reports, and the report that a folder has by the results that it stores."""

import contextlib
import csv
import enum
import json
import os
import warnings
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import ModuleType

from teleport_bench.core.errors import UserError
from teleport_bench.record.store import SUITE_FILE, Store
from teleport_bench.report import benchmarks
from teleport_bench.report.file_names import (
    BASELINES,
    OF_EVERY_BENCHMARK,
    OF_EVERY_SUITE,
    SCORES_FILE,
    files_of_leaderboard,
    files_of_ranking,
    files_of_results,
)
from teleport_bench.suite.stored import from_json

UNREADABLE = (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError)
"""The errors of looking into a stored file that is missing or damaged."""

RANKED_RUNS = ("methods/*/*", "methods/*/*/*", "baselines/*")
"""Where the folder of a ranking has the results of suites."""


class Report(enum.Enum):
    """A kind of report, with what messages call it. Lists of written files store its name."""

    SUITE = "the results of a suite"
    RANKING = "a ranking"
    LEADERBOARD = "the leaderboard"
    BENCHMARK = "a benchmark"
    EXPORT = "an exported report"
    OVERVIEW = "an overview"
    THEORY = "the tables of the theory"
    FRAMES = "exported data frames"


def suite_or_export(results: Path, folder: Path) -> Report:
    """Return what a suite's report is in a folder: a part of its results, or a copy elsewhere."""
    is_same = os.path.realpath(results) == os.path.realpath(folder)
    return Report.SUITE if is_same else Report.EXPORT


def stored_report(folder: Path) -> Report | None:
    """Return the kind of results that a folder opens as, whichever release wrote them."""
    if not os.path.isdir(folder):  # noqa: PTH112 - pathlib raises for a name that is too long
        return None
    if _has_suite(folder):
        return Report.SUITE
    if _tasks_of_leaderboard(folder):
        return Report.LEADERBOARD
    if (folder / SCORES_FILE).is_file() and any(ranked_suites(folder)):
        return Report.RANKING
    if (folder / "benchmark.csv").is_file() and any(_samples_by_benchmark(folder).values()):
        return Report.BENCHMARK
    return None


def other_names(folder: Path, report: Report, names: Iterable[str]) -> list[str]:
    """Return those of some names that the report which `stored_report` has found does not have."""
    others = set(names)
    for name in _stored_names(folder, report):
        others.discard(name)
        if not others:  # the later names may require planning a whole suite
            break
    return sorted(others)


def _stored_names(folder: Path, report: Report) -> Iterator[str]:
    """Yield the names of a stored report, first those that are known at once."""
    if report is Report.SUITE:
        yield from OF_EVERY_SUITE
        yield from _names_of_suite(folder)
    elif report is Report.LEADERBOARD:
        yield from files_of_leaderboard(_tasks_of_leaderboard(folder))
    elif report is Report.RANKING:
        methods = [path.name for path in folder.glob("methods/*")]
        yield from files_of_ranking(_tasks_of_ranking(folder), methods)
    else:
        yield from OF_EVERY_BENCHMARK
        yield from _names_of_benchmark(folder)


def ranked_suites(folder: Path) -> Iterator[Path]:
    """Yield the results folders of the methods and baselines of a ranking."""
    for place in RANKED_RUNS:
        yield from (path.parent for path in folder.glob(f"{place}/{SUITE_FILE}"))


def _has_suite(folder: Path) -> bool:
    path = folder / SUITE_FILE
    with contextlib.suppress(*UNREADABLE):
        if path.is_file():  # a pipe might never end
            content = json.loads(path.read_bytes())
            if content["name"] and "title" in content["suite"]:
                return True
    # Records vouch for a damaged suite.json, also those of the folder above a variant.
    store = Store(folder)
    return (store.folder == folder or path.is_file()) and len(store.read()) > 0


def _names_of_suite(folder: Path) -> set[str]:
    # whoever opens the suite shows its warnings
    with contextlib.suppress(UserError, *UNREADABLE), warnings.catch_warnings(action="ignore"):
        return {*files_of_results(from_json((folder / SUITE_FILE).read_text("utf-8")))}
    return set()


def _samples_by_benchmark(folder: Path) -> dict[ModuleType, list[Path]]:
    from teleport_bench.report.benchmarks import kernels, rounds  # they load matplotlib

    return {each: benchmarks.samples_in(folder, each.SOURCE) for each in (kernels, rounds)}


def _names_of_benchmark(folder: Path) -> Iterator[str]:
    for benchmark, paths in _samples_by_benchmark(folder).items():
        # Several files may form one report, or be measurements of the same cases.
        for chosen in {tuple(paths), *zip(paths)}:
            with contextlib.suppress(UserError):
                yield from benchmarks.report(benchmark, chosen)[1]


def _tasks_of_leaderboard(folder: Path) -> set[str]:
    with contextlib.suppress(*UNREADABLE):
        if (folder / BASELINES).is_file():
            return {row["task"] for row in json.loads((folder / BASELINES).read_bytes())["entries"]}
    return set()


def _tasks_of_ranking(folder: Path) -> set[str]:
    """Return the tasks that a ranking shows. It may store the runs on others too."""
    with (folder / SCORES_FILE).open(encoding="utf-8", errors="replace", newline="") as file:
        columns = next(csv.reader(file), [])
    return {place.name for place in ranked_suites(folder) if f"{place.name}_mean" in columns}
